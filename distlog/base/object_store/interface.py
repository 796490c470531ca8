"""The interface of an object store, and the rules that all implementations share."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

from distlog.errors import ObjectStoreFailed

# No part of a key begins with a dot, so no key leads out of a directory.
KEY = re.compile(r"[\w-][\w.-]{0,199}(/[\w-][\w.-]{0,199}){0,15}", re.ASCII)
RANGE_SIZE = 4 << 20

# The values of `ObjectStoreFailed.cause`.
CREDENTIALS = "credentials"
NO_BUCKET = "no_bucket"
MISSING = "missing"
DAMAGED = "damaged"
UNAVAILABLE = "unavailable"


class ObjectInfo(NamedTuple):
    key: str
    size: int


class ObjectStore(Protocol):
    """Named byte strings.  Keys match KEY.  All calls block, and raise ObjectStoreFailed."""

    # The location, without credentials.
    url: str

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        """Write or replace an object.  If `chunks` raises an error, nothing is written, and the error passes through."""

    def get(self, key: str, position: int, size: int) -> bytes:
        """Return exactly `size` bytes from `position`."""

    def copy(self, key: str, new_key: str) -> None:
        """Copy an object within this store."""

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects below `prefix`, which is empty or ends with a slash, in any order.

        The result may include objects of other programs, and the remains of interrupted uploads.  Both have keys of their own.
        """

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""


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


def short_object(url: str, key: str, end: int) -> ObjectStoreFailed:
    return ObjectStoreFailed(
        url, DAMAGED, f"the object {key} is damaged: it ends before byte {end}"
    )
