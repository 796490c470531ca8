"""The latest record of each key.

Within a partition the last record counts.  A key can also be in several partitions, because
partitions were added, or because a Kafka client hashes keys differently.  Partitions have no common
order, so then the times of their last records decide.  The result does not depend on the order in
which the partitions are read.
"""

from collections.abc import Callable, Iterable, Mapping

from distlog.client.values import Record

# Called with a key, its previous record and its new record.  None means that the key has no value.
OnChange = Callable[[bytes, Record | None, Record | None], None]


class Contents:
    """The records of a table, merged from the records of its partitions."""

    def __init__(self, prefix: bytes = b"") -> None:
        """Begin empty.  Only the keys that begin with `prefix` are kept."""
        self._prefix = prefix
        # The latest record of each key, unless it is a tombstone.
        self.records: dict[bytes, Record] = {}
        # Observes the changes while lookups see these contents; None while they are loading.
        self.on_change: OnChange | None = None
        self.has_partitions = False
        # By key and partition: the last record.  Only for keys that are in several partitions, and
        # for tombstones, whose older values may still arrive from another partition.
        self._copies: dict[bytes, dict[int, Record]] = {}
        # The keys of `_copies` that `settle` has to look at.
        self._unsettled: set[bytes] = set()

    def apply(self, records: Iterable[Record]) -> None:
        """Add the next records of a partition.  Records without a key are ignored."""
        for record in records:
            key = record.key
            if key is None or not key.startswith(self._prefix):
                continue
            if self.has_partitions and self._has_rivals(key, record):
                copies = {each.partition: each for each in self.copies_of(key)}
                self._copies[key] = copies
                copies[record.partition] = record
                self._unsettled.add(key)
                self._set(key, max(copies.values(), key=_rank))
            else:
                self._set(key, record)

    def copies_of(self, key: bytes) -> list[Record]:
        """Return the last record of a key in each partition."""
        if key in self._copies:
            return list(self._copies[key].values())
        return [self.records[key]] if key in self.records else []

    def settle(self, ends: Mapping[int, int]) -> None:
        """Forget tombstones that hide nothing.

        Args:
            ends: The partitions' end offsets at one moment.  All are read up to these offsets.
        """
        for key in tuple(self._unsettled):
            copies = self.copies_of(key)
            if all(each.offset < ends.get(each.partition, 0) for each in copies):
                self._unsettled.remove(key)
                if all(each.is_null or each is self.records.get(key) for each in copies):
                    self._copies.pop(key, None)

    def trim(self, starts: Mapping[int, int]) -> None:
        """Forget the records before the start offsets of their partitions."""

        def is_kept(record: Record) -> bool:
            return record.offset >= starts.get(record.partition, 0)

        for key, copies in self._copies.items():
            kept = {partition: each for partition, each in copies.items() if is_kept(each)}
            if len(kept) < len(copies):
                self._copies[key] = kept
                self._unsettled.add(key)
                self._set(key, max(kept.values(), key=_rank, default=None))
        for key in [key for key, record in self.records.items() if not is_kept(record)]:
            self._set(key, None)

    def _has_rivals(self, key: bytes, record: Record) -> bool:
        """Tell whether a record must be compared with other partitions' records, now or later."""
        return (
            record.is_null
            or key in self._copies
            or self.records.get(key, record).partition != record.partition
        )

    def _set(self, key: bytes, record: Record | None) -> None:
        old = self.records.get(key)
        if record is None or record.is_null:
            record = None
            self.records.pop(key, None)
        else:
            self.records[key] = record
        if self.on_change is not None and record is not old:
            self.on_change(key, old, record)


def _rank(record: Record) -> tuple[int, bool, int]:
    """Return the sort key of a key's records in several partitions: the latest is the greatest."""
    return record.timestamp_ms, not record.is_null, record.partition
