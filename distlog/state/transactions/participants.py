"""The partitions and groups that open transactions have added.

A transaction refuses writes to all other partitions and groups.
The data shards that have a copy of a transaction are its participants, too.
"""

from collections.abc import Collection, Iterable, Set

from distlog.errors import DistlogError, InvalidRequest, Overloaded, causes
from distlog.state.ids import SHARD_COUNT_MAX
from distlog.state.transaction_commands import (
    GROUP,
    PRODUCER_ID,
    Participant,
    decode_participants,
    encode_participants,
)
from distlog.state.transactions.limits import TransactionLimits

# No topic and no group has a longer name.
NAME_SIZE_MAX = 255


def shard_participant(shard: int) -> Participant:
    """Return the participant that stands for a data shard.  No topic has an empty name."""
    return Participant("", shard)


SHARDS = frozenset(map(shard_participant, range(1, SHARD_COUNT_MAX)))


class Participants:
    """The participants of all open transactions."""

    def __init__(self, limits: TransactionLimits) -> None:
        self._limits = limits
        # Producer id -> its participants, as a set and as a row for the checkpoint.
        # Invariant: no set is empty.
        self._added: dict[int, set[Participant]] = {}
        self._rows: dict[int, bytearray] = {}
        self._count = 0

    def restore(self, rows: Iterable[bytes]) -> None:
        """Fill an empty table with the rows of `capture`.

        Raises struct.error or ValueError for invalid rows.
        """
        for row in rows:
            (producer_id,) = PRODUCER_ID.unpack_from(row)
            self.add(producer_id, decode_participants(row[PRODUCER_ID.size :]))

    def capture(self) -> list[bytes]:
        return [bytes(row) for row in self._rows.values()]

    def of(self, producer_id: int) -> Set[Participant]:
        return self._added.get(producer_id, frozenset())

    def partitions_of(self, producer_id: int) -> set[Participant]:
        return {each for each in self.of(producer_id) if each.name and each.partition != GROUP}

    def shards_of(self, producer_id: int) -> list[int]:
        """Return the data shards that have a copy of a producer's transaction, sorted."""
        return sorted(shard for _, shard in SHARDS & self.of(producer_id))

    def check(self, producer_id: int, added: Collection[Participant]) -> DistlogError | None:
        if any(len(each.name.encode()) > NAME_SIZE_MAX for each in added):
            return InvalidRequest(
                "group",
                f"a name has at most {NAME_SIZE_MAX} bytes",
                cause=causes.GROUP_NOT_STORABLE,
            )
        limit = self._limits.participant_count_max
        if self._count + len(set(added) - self.of(producer_id)) > limit:
            return Overloaded("partitions and groups that open transactions have added", limit)
        return None

    def add(self, producer_id: int, added: Iterable[Participant]) -> None:
        known = self.of(producer_id)
        new = [each for each in dict.fromkeys(added) if each not in known]
        if new:
            self._added.setdefault(producer_id, set()).update(new)
            row = self._rows.setdefault(producer_id, bytearray(PRODUCER_ID.pack(producer_id)))
            row += encode_participants(new)
            self._count += len(new)

    def end(self, producer_id: int) -> None:
        self._count -= len(self._added.pop(producer_id, ()))
        self._rows.pop(producer_id, None)
