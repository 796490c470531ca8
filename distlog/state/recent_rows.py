"""Counts the rows of a table that are in use.  A table that is full of older rows is healthy."""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice

# Python code runs once for this many rows.
ROWS_PER_STEP = 1024


def used_since(
    newest_first: Iterator[bytes], used_ms: Callable[[bytes], int], since_ms: int
) -> list[bytes]:
    """Return the rows that were used at a time or later.  The older rows cost nothing."""
    found: list[bytes] = []
    while rows := list(islice(newest_first, ROWS_PER_STEP)):
        if used_ms(rows[-1]) < since_ms:
            count = bisect_left(rows, True, key=lambda row: used_ms(row) < since_ms)
            return found + rows[:count]
        found += rows
    return found
