"""Draws the names, numbers and texts of one request."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import NamedTuple

# A topic with many partitions, which the cluster has from the start.
WIDE_TOPIC = "wide"
# A group that has committed offsets for all partitions of WIDE_TOPIC from the start.
IDLE_GROUP = "idle"
TOPIC_NAME_SIZE_MAX = 249
GROUP_NAME_SIZE_MAX = 255
TEXT_SIZE_MAX = 32_767
# The long texts of one request together.  The rest of 1 MiB is for the other fields.
LONG_TEXTS_SIZE_MAX = 900_000
# One character each of one, two and four bytes, and one that no name may have.
CHARACTERS = "xxé😀\n"
# Fills new names up to `Draw.name_size`.  No other text has runs of it.
PADDING = "z"


class Names(StrEnum):
    """How the elements of a request choose their topics, partitions and groups."""

    # Different ones that exist, as far as there are enough.
    KNOWN = "known"
    # The largest one that exists, again and again.
    REPEATED = "repeated"
    # Different ones that do not exist yet.
    NEW = "new"


class Member(NamedTuple):
    """The sender of a request about a group."""

    group: str
    member_id: str = ""
    generation: int = -1


@dataclass
class Draw:
    """The shape of one request, and the source of its values."""

    random: Random
    # The number of elements in its main list.
    count: int
    # The number of partitions of the wide topic.
    partition_count: int
    names: Names = Names.KNOWN
    # Texts and numbers often lie at the ends of their ranges.
    is_extreme: bool = False
    # New names have at least this many bytes.
    name_size: int = 0
    member: Member = Member(IDLE_GROUP)  # noqa: RUF009 (immutable)
    # The transactional id and the producer id of an open transaction, or of none.
    producer: tuple[str, int] = ("id", 1)

    def __post_init__(self) -> None:
        self._prefix = f"new-{self.random.getrandbits(32):x}"
        self._size_left = LONG_TEXTS_SIZE_MAX

    def each[Element](
        self, make: Callable[[int], Element], count_max: int = 1 << 31
    ) -> list[Element]:
        """Return the main list of a request.  count_max: the limit of this list."""
        return [make(number) for number in range(min(self.count, count_max))]

    # --- Values ---

    def choice[Element](self, usual: Element, *others: Element) -> Element:
        """Return `usual`; in an extreme request, sometimes one of the others."""
        is_unusual = self.is_extreme and self.random.random() < 0.3
        return self.random.choice(others) if is_unusual else usual

    def flag(self) -> bool:
        return self.choice(False, True, True)

    def signed(self, usual: int, bits: int = 32) -> int:
        return self.choice(usual, 0, -1, -2, -(1 << bits - 1), (1 << bits - 1) - 1)

    def unsigned(self, usual: int, bits: int = 32) -> int:
        return self.choice(usual, 0, 1, 1 << bits - 1, (1 << bits) - 1)

    def size(self, usual: int, size_max: int) -> int:
        """Return the usual size in bytes, or a size at a limit if the request has room for it."""
        size = self.choice(usual, 0, size_max - 1, size_max, size_max)
        if size > self._size_left:
            return usual
        self._size_left -= size
        return size

    def text(self, usual: str, size_max: int = TEXT_SIZE_MAX) -> str:
        size = self.size(len(usual), size_max)
        character = self.random.choice(CHARACTERS) if self.is_extreme else "x"
        return usual[:size] + character * ((size - len(usual)) // len(character.encode()))

    def data(self, usual: bytes, size_max: int) -> bytes:
        size = self.size(len(usual), size_max)
        return usual[:size].ljust(size, b"x")

    # --- Names ---

    def new_name(self, number: int, size_max: int = TOPIC_NAME_SIZE_MAX) -> str:
        """Return a name that the cluster does not have at its start."""
        name = f"{self._prefix}-{0 if self.names is Names.REPEATED else number}".ljust(
            self.name_size, PADDING
        )
        return self.text(name, self.choice(size_max, size_max + 1, TEXT_SIZE_MAX))

    def topic(self, number: int = 0) -> str:
        return self.new_name(number) if self.names is Names.NEW else WIDE_TOPIC

    def group(self, number: int = 0) -> str:
        if self.names is Names.NEW:
            return self.new_name(number, GROUP_NAME_SIZE_MAX)
        return self.member.group

    def partition(self, number: int = 0) -> int:
        return number % self.partition_count if self.names is Names.KNOWN else 0

    def topics(self) -> list[tuple[str, list[int]]]:
        """Return topics with their partitions, `count` partitions in all."""
        if self.names is Names.NEW:
            return self.each(lambda number: (self.topic(number), [self.signed(0)]))
        return [(WIDE_TOPIC, self.each(lambda number: self.signed(self.partition(number))))]
