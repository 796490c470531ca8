"""The rows of Kafka producers' windows, in the order of eviction and by log.

The order is replicated state: a checkpoint stores it, and a full table evicts the first row.  A row
enters at the end when its window is used.  A deletion or a move may also insert rows by their
times.  The result is then that of a stable sort of the whole table, which released versions run.

    _rows       the rows that entered at the end, in their order
    _inserted   the rows that entered by time since the last `values`

Each row has a *rank*, and the order is that of the ranks.  So both parts merge without a sort.
"""

import heapq
import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

# {producer_id, log_id}, packed as bytes.
# Clients choose the producer id, and could pick integers whose hashes collide.
# The hash of bytes is unpredictable.
KEY = struct.Struct("<QQ")
LOG_ID_POSITION = 8
# The time of a row's last use.
LAST_USED = struct.Struct("<8xq")
# A rank is a time, and below it this many bits of a serial number.
SERIAL_BITS = 64


class WindowRows:
    """An ordered mapping from `KEY` to rows.  A change costs only the rows that it concerns."""

    def __init__(self, rows: Mapping[bytes, bytes]) -> None:
        self._reset(rows.items())

    def _reset(self, items: Iterable[tuple[bytes, bytes]]) -> None:
        self._rows: dict[bytes, bytes] = {}
        self._inserted: dict[bytes, bytes] = {}
        # The rank and the key of each row of `_inserted`, ascending.
        self._inserted_order: list[tuple[int, bytes]] = []
        # The log id's bytes -> key -> rank.  Invariant: no log is empty.
        self._ranks: dict[bytes, dict[bytes, int]] = {}
        self._serial = 0
        # The greatest time in any rank so far.
        self._latest_ms = -(1 << 63)
        # Whether each rank has the time of its row.  Rows from a shard whose clock is ahead end
        # that, because this shard then appends rows with earlier times.
        self._is_by_time = True
        for key, row in items:
            self.append(key, row)

    def __len__(self) -> int:
        return len(self._rows) + len(self._inserted)

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key) or self._inserted.get(key)

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the keys and rows in order.  Change nothing while the iterator is in use."""
        if not self._inserted:
            return iter(self._rows.items())
        inserted = ((key, self._inserted[key]) for _, key in self._inserted_order)
        return heapq.merge(self._rows.items(), inserted, key=lambda item: self._rank(item[0]))

    def values(self) -> list[bytes]:
        """Return all rows in order."""
        if self._inserted:
            self._merge_inserted()
        return list(self._rows.values())

    def row_at(self, index: int) -> bytes | None:
        """Return the row with this index; None if there are too few rows."""
        if self._inserted:
            # Otherwise each call would run Python code for all rows before the index.
            self._merge_inserted()
        return next(islice(self._rows.values(), index, None), None)

    def newest_first(self) -> Iterator[bytes]:
        """Return the rows in reverse order.  Change nothing while the iterator is in use."""
        if self._inserted:
            self._merge_inserted()
        return reversed(self._rows.values())

    def _merge_inserted(self) -> None:
        """Move the inserted rows to their places.  Python code runs only for those rows."""
        keys = list(self._rows)
        items = iter(self._rows.items())
        merged: dict[bytes, bytes] = {}
        start = 0
        for rank, key in self._inserted_order:
            end = bisect_left(keys, rank, lo=start, key=self._rank)
            merged.update(islice(items, end - start))
            merged[key] = self._inserted[key]
            start = end
        merged.update(items)
        self._rows = merged
        self._inserted = {}
        self._inserted_order = []

    def append(self, key: bytes, row: bytes) -> None:
        """Add a row at the end.  If the key has a row, the new row takes its place instead."""
        part = self._inserted if key in self._inserted else self._rows
        if key in part:
            self._is_by_time = False
        else:
            used_ms = last_used_ms(row)
            if used_ms < self._latest_ms:
                self._is_by_time = False
            self._give_rank(key, max(used_ms, self._latest_ms))
        part[key] = row

    def insert_by_time(self, rows: Mapping[bytes, bytes]) -> None:
        """Add or replace rows as `append` does, and then sort all rows by time, stably."""
        if not self._is_by_time or any(map(self.get, rows)):
            merged = dict(self.items()) | dict(rows)
            self._reset(sorted(merged.items(), key=lambda item: last_used_ms(item[1])))
            return
        for key, row in rows.items():
            self._inserted[key] = row
            self._inserted_order.append((self._give_rank(key, last_used_ms(row)), key))
        self._inserted_order.sort()

    def pop(self, key: bytes) -> bytes | None:
        """Remove a row and return it; None if there is none."""
        row = self._rows.pop(key, None) or self._inserted.get(key)
        if row is None:
            return None
        of_log = self._ranks[key[LOG_ID_POSITION:]]
        rank = of_log.pop(key)
        if not of_log:
            del self._ranks[key[LOG_ID_POSITION:]]
        if self._inserted.pop(key, None):
            del self._inserted_order[bisect_left(self._inserted_order, (rank, key))]
        return row

    def keys_of(self, log_ids: Iterable[int]) -> list[bytes]:
        """Return the keys of these logs in order."""
        ranks: dict[bytes, int] = {}
        for log_id in log_ids:
            ranks |= self._ranks.get(KEY.pack(0, log_id)[LOG_ID_POSITION:], {})
        return sorted(ranks, key=ranks.__getitem__)

    def _rank(self, key: bytes) -> int:
        return self._ranks[key[LOG_ID_POSITION:]][key]

    def _give_rank(self, key: bytes, time_ms: int) -> int:
        """Rank a key after all keys whose ranks have this time, or an earlier one."""
        self._latest_ms = max(self._latest_ms, time_ms)
        self._serial += 1
        rank = (time_ms << SERIAL_BITS) + self._serial
        self._ranks.setdefault(key[LOG_ID_POSITION:], {})[key] = rank
        return rank


def last_used_ms(row: bytes) -> int:
    return int(LAST_USED.unpack_from(row)[0])
