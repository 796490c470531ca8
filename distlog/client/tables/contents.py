"""The latest record of each key.

Within a partition the last record counts.  A key can also be in several partitions, because
partitions were added, or because a Kafka client hashes keys differently.  Partitions have no common
order, so then the times of their last records decide.  The result does not depend on the order in
which the partitions are read.
"""

from collections.abc import Callable, Iterable, Mapping
from itertools import repeat
from operator import is_, itemgetter
from typing import Final

from distlog.client.values import NULL, Headers, Record, offset_in
from distlog.records.pieces import RecordColumns

# The fields of a Record, and its partition.  The garbage collector stops visiting a plain tuple of
# plain values.  With Records, its visits would take as long as the rest of a table's load.
Row = tuple[int, bytes, bytes, Headers, int, int]
OFFSET: Final = 0
VALUE: Final = 1
PARTITION: Final = 5
# Called with a key, its previous value and its new value.  None means that the key has no value.
OnChange = Callable[[bytes, bytes | None, bytes | None], None]


class Contents:
    """The records of a table, merged from the records of its partitions."""

    def __init__(self, prefix: bytes = b"") -> None:
        """Begin empty.  Only the keys that begin with `prefix` are kept."""
        self._prefix = prefix
        # The latest record of each key, unless it is a tombstone.
        self.rows: dict[bytes, Row] = {}
        # Observes the changes while lookups see these contents; None while they are loading.
        self.on_change: OnChange | None = None
        self.has_partitions = False
        # By key and partition: the last record.  Only for keys that are in several partitions, and
        # for tombstones, whose older values may still arrive from another partition.
        self._copies: dict[bytes, dict[int, Record]] = {}
        # The keys of `_copies` that `settle` has to look at.
        self._unsettled: set[bytes] = set()

    def apply(self, partition: int, records: Iterable[Record]) -> int:
        """Add the next records of a partition, and count them.  Those without a key are ignored."""
        rows = self.rows
        count = 0
        for record in records:
            count += 1
            offset, value, key, headers, timestamp_ms = record
            if key is None or not key.startswith(self._prefix):
                continue
            old = rows.get(key)
            is_elsewhere = key in self._copies or (old is not None and old[PARTITION] != partition)
            if self.has_partitions and (is_elsewhere or value is NULL):
                self._merge(key, record)
            elif value is NULL or self.on_change is not None:
                self._set(key, record)
            else:
                rows[key] = int(offset), value, key, headers, timestamp_ms, partition
        return count

    def apply_columns(self, partition: int, columns: RecordColumns) -> int:
        """Like `apply`, and twice as fast if each record only sets the row of its key."""
        if not self._only_set_rows(partition, columns):
            offset_type = offset_in(partition, of_several=self.has_partitions)
            return self.apply(partition, columns.records(Record, offset_type))
        self.rows.update(zip(columns.keys, zip(*columns, repeat(partition)), strict=True))
        return len(columns.keys)

    def _only_set_rows(self, partition: int, columns: RecordColumns) -> bool:
        keys = columns.keys
        if self.on_change is not None or self._prefix or not all(keys):
            return False
        if any(map(is_, columns.values, repeat(NULL))):
            return False
        if not self.has_partitions:
            return True
        holders = set(map(itemgetter(PARTITION), filter(None, map(self.rows.get, keys))))
        return holders <= {partition} and self._copies.keys().isdisjoint(keys)

    def _merge(self, key: bytes, record: Record) -> None:
        """Add a record that must be compared with other partitions' records, now or later."""
        copies = {each.partition: each for each in self.copies_of(key)}
        self._copies[key] = copies
        copies[record.partition] = record
        self._unsettled.add(key)
        self._set(key, max(copies.values(), key=_rank))

    def record(self, key: bytes) -> Record | None:
        """Return the latest record of a key; None if the key has no value."""
        if (row := self.rows.get(key)) is None:
            return None
        offset, value, key, headers, timestamp_ms, partition = row
        offset_type = offset_in(partition, of_several=self.has_partitions)
        return Record(offset_type(offset), value, key, headers, timestamp_ms)

    def copies_of(self, key: bytes) -> list[Record]:
        """Return the last record of a key in each partition."""
        if key in self._copies:
            return list(self._copies[key].values())
        return [] if (record := self.record(key)) is None else [record]

    def hidden_copies_of(self, key: bytes) -> list[Record]:
        """Return the values of a key that a later record in another partition hides."""
        row = self.rows.get(key)
        shown = None if row is None else row[PARTITION]
        copies = self.copies_of(key)
        return [each for each in copies if not each.is_null and each.partition != shown]

    def settle(self, ends: Mapping[int, int]) -> None:
        """Forget tombstones that hide nothing.

        Args:
            ends: The partitions' end offsets at one moment.  All are read up to these offsets.
        """
        for key in tuple(self._unsettled):
            copies = self.copies_of(key)
            if all(each.offset < ends.get(each.partition, 0) for each in copies):
                self._unsettled.remove(key)
                if not self.hidden_copies_of(key):
                    self._copies.pop(key, None)

    def trim(self, starts: Mapping[int, int]) -> None:
        """Forget the records before the start offsets of their partitions."""
        for key, copies in self._copies.items():
            kept = {at: each for at, each in copies.items() if each.offset >= starts.get(at, 0)}
            if len(kept) < len(copies):
                self._copies[key] = kept
                self._unsettled.add(key)
                self._set(key, max(kept.values(), key=_rank, default=None))
        rows = self.rows.items()
        for key in [key for key, row in rows if row[OFFSET] < starts.get(row[PARTITION], 0)]:
            self._set(key, None)

    def _set(self, key: bytes, record: Record | None) -> None:
        old = self.rows.get(key)
        if record is None or record.is_null:
            new = None
            self.rows.pop(key, None)
        else:
            offset, value, _, headers, timestamp_ms = record
            new = int(offset), value, key, headers, timestamp_ms, record.partition
            self.rows[key] = new
        if self.on_change is not None and new != old:
            self.on_change(key, old[VALUE] if old else None, new[VALUE] if new else None)


def _rank(record: Record) -> tuple[int, bool, int]:
    """Return the sort key of a key's records in several partitions: the latest is the greatest."""
    return record.timestamp_ms, not record.is_null, record.partition
