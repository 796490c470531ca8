"""The record size in the metadata of a `Produce` call.

With it, the node can reserve memory before it receives the record.
"""

from collections.abc import Iterable

NAME = "distlog-record-size"
# All small records send the same size, which HTTP/2 compresses to one byte.
SMALL_SIZE_MAX = 64 << 10
SMALL = ((NAME, str(SMALL_SIZE_MAX)),)


def size_metadata(size: int) -> tuple[tuple[str, str], ...]:
    """Return the metadata for a record of `size` bytes."""
    return SMALL if size <= SMALL_SIZE_MAX else ((NAME, str(size)),)


def told_size(metadata: Iterable[tuple[str, str | bytes]]) -> int | None:
    """Return the upper limit of the record's size in a call's metadata; None if there is none."""
    for name, value in metadata:
        if name == NAME:
            return int(value) if isinstance(value, str) and value.isdecimal() else None
    return None
