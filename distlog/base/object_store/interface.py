"""The interface of an object store, and the rules that all implementations share."""

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from distlog.base.backoff import Backoff
from distlog.base.display import count_text
from distlog.errors import DistlogError, ObjectStoreFailed

# No part of a key begins with a dot, so no key leads out of a directory.
KEY = re.compile(r"[\w-][\w.=-]{0,199}(/[\w-][\w.=-]{0,199}){0,15}", re.ASCII)
RANGE_SIZE = 4 << 20
PAUSE_MIN_S = 0.5
PAUSE_MAX_S = 10.0
# After this many deletions in a row without a verdict, the store counts as unavailable.
FAILED_DELETIONS_MAX = 3

# The values of `ObjectStoreFailed.cause`.
CREDENTIALS = "credentials"
NO_BUCKET = "no_bucket"
MISSING = "missing"
DAMAGED = "damaged"
UNAVAILABLE = "unavailable"


class DeletionRefused(ObjectStoreFailed):
    """The store works, but keeps one object.  It may still delete others."""


class ObjectInfo(NamedTuple):
    key: str
    size: int


@dataclass(slots=True)
class RetryPolicy:
    """How a caller waits for a server.

    A node does not repeat calls: its readers have deadlines, and its archiver tries again in its
    next round.
    """

    # A call is repeated for this long after its first failure, if the failure may be temporary.
    retry_s: float = 0.0
    # Called with each failure that is followed by another attempt.
    retrying: Callable[[DistlogError], None] = lambda _error: None
    # Called every few seconds while a call waits.
    # The function may use the store, and its errors end the call.
    waiting: Callable[[], None] = lambda: None

    def pauses_s(self, now: Callable[[], float]) -> Iterator[float]:
        """Yield growing pauses, until `retry_s` have passed since the first pause was asked for."""
        deadline = now() + self.retry_s
        backoff = Backoff(PAUSE_MIN_S, PAUSE_MAX_S)
        while now() < deadline:
            yield backoff.next_s()

    @contextlib.contextmanager
    def while_waiting(self, call: Callable[[], None]) -> Iterator[None]:
        """Replace `waiting` for the body."""
        before = self.waiting
        self.waiting = call
        try:
            yield
        finally:
            self.waiting = before


@dataclass(frozen=True, slots=True)
class Chunks:
    """The chunks of an upload that can begin again.

    Each call of `produce` yields the same bytes.
    """

    produce: Callable[[], Iterator[bytes]]

    def __iter__(self) -> Iterator[bytes]:
        return self.produce()


class ObjectStore(Protocol):
    """Named byte strings.  Keys match KEY.  All calls block, and raise ObjectStoreFailed."""

    # The location, without credentials.
    url: str
    # The remedy for a listing that lacks objects, if the user has given an endpoint; otherwise "".
    endpoint_advice: str

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        """Write or replace an object.

        If `chunks` raises an error, nothing is written, and the error passes through.

        The store may read `chunks` several times.  An iterator gets only one attempt.
        """

    def get(self, key: str, position: int, size: int) -> bytes:
        """Return exactly `size` bytes from `position`."""

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix`, which is empty or ends with a slash, in any order.

        The result may include objects of other programs, and the remains of interrupted uploads.
        Both have keys of their own.
        """

    def delete(self, key: str) -> None:
        """Delete an object, if it exists.  Raises DeletionRefused if the store keeps it."""


class Deletions:
    """Deletes objects one by one, so that an object which must stay keeps no other."""

    def __init__(self, delete: Callable[[str], None]) -> None:
        self._delete = delete
        # The first key that could not be deleted, with its error.
        self._first: tuple[str, ObjectStoreFailed] | None = None
        self._kept_count = 0
        # The last deletions that have failed without a refusal.
        self._failed_count = 0

    def delete(self, key: str) -> bool:
        """Delete an object, and tell whether that has worked.  Blocks.

        Raises ObjectStoreFailed if the whole store fails.
        """
        try:
            self._delete(key)
        except ObjectStoreFailed as error:
            is_refusal = isinstance(error, DeletionRefused)
            self._failed_count = 0 if is_refusal else self._failed_count + 1
            if self._failed_count >= FAILED_DELETIONS_MAX:
                raise
            self._first = self._first or (key, error)
            self._kept_count += 1
            return False
        self._failed_count = 0
        return True

    def check(self) -> None:
        """Raise ObjectStoreFailed if an object has stayed.  The error names the first one."""
        if self._first is not None:
            key, error = self._first
            others = self._kept_count - 1
            more = f" and {count_text(others, 'other object')}" if others else ""
            problem = f"cannot delete {key}{more}: {error.problem}"
            raise ObjectStoreFailed(error.url, error.cause, problem)


def read_chunks(store: ObjectStore, key: str, size: int, position: int = 0) -> Iterator[bytes]:
    """Yield `size` bytes of an object from `position`, one range at a time."""
    end = position + size
    for start in range(position, end, RANGE_SIZE):
        yield store.get(key, start, min(RANGE_SIZE, end - start))


def checked_key(key: str) -> str:
    assert KEY.fullmatch(key), f"{key!r} is not a valid key"
    return key


def missing_object(url: str, key: str) -> ObjectStoreFailed:
    return ObjectStoreFailed(url, MISSING, f"the object {key} is missing")


def damaged_object(url: str, key: str, problem: str) -> ObjectStoreFailed:
    return ObjectStoreFailed(url, DAMAGED, f"the object {key} is damaged: {problem}")


def short_object(url: str, key: str, end: int) -> ObjectStoreFailed:
    return damaged_object(url, key, f"it ends before byte {end}")


def is_damage(error: ObjectStoreFailed) -> bool:
    """Tell whether an error is about one object, and not about the store."""
    return error.cause in (MISSING, DAMAGED)


def is_intact(check: Callable[..., object], *arguments: object) -> bool:
    """Run a check of an object, and tell whether it found no damage.

    Raises any other failure of the store.
    """
    try:
        check(*arguments)
    except ObjectStoreFailed as error:
        if not is_damage(error):
            raise
        return False
    return True
