"""For each partition, the offsets that open transactions have written, and the aborted ranges.

This table knows producers only by their ids.
The table of transactional ids reports the end of a transaction through one function, `end`.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping

from distlog.errors import DistlogError, InvalidRequest, Overloaded
from distlog.state.transaction_commands import PARTITION_ID, SpillAborted
from distlog.state.transactions.aborted import ROW, AbortedRanges, split_rows
from distlog.state.transactions.limits import TransactionLimits

# partition_id, producer_id, first offset, end offset
OPEN_ROW = struct.Struct("<QQQQ")


class PartitionTransactions:
    """The open and the aborted ranges of all partitions."""

    def __init__(self, limits: TransactionLimits) -> None:
        self._limits = limits
        # Partition id -> producer id -> the first offset of its open transaction.
        # Invariant: each partition here has at least one producer, and its offsets ascend.
        self._firsts: dict[int, dict[int, int]] = {}
        # Producer id -> partition id -> first and end offset.
        # Invariant: this mapping has the same (producer, partition) pairs as `_firsts`.
        self._written: dict[int, dict[int, tuple[int, int]]] = {}
        self.open_count = 0
        # Partition id -> its aborted ranges, of which there is at least one.
        # Removing a range replaces the whole object, because readers may hold the old object.
        self._aborted: dict[int, AbortedRanges] = {}
        self.aborted_count = 0
        # The partitions that have enough rows for a whole spill.
        self._crowded: set[int] = set()
        # The partitions whose stable offset may have moved since `take_changed`.
        self._changed: set[int] = set()

    def restore(self, open_rows: Iterable[bytes], aborted_rows: Iterable[bytes]) -> None:
        """Fill an empty table with the rows of `capture`.

        Raises struct.error or ValueError for invalid rows.
        """
        for row in open_rows:
            self.appended(*OPEN_ROW.unpack(row))
        for row in aborted_rows:
            (partition_id,) = PARTITION_ID.unpack_from(row)
            self.put_aborted(partition_id, split_rows(row[PARTITION_ID.size :]))

    def capture(self) -> tuple[list[bytes], list[bytes]]:
        """Return a row for each open range, and a row for each partition with aborted ranges."""
        open_rows = [
            OPEN_ROW.pack(partition_id, producer_id, *self._written[producer_id][partition_id])
            for partition_id in sorted(self._firsts)
            for producer_id in self._firsts[partition_id]
        ]
        aborted_rows = [
            b"".join((PARTITION_ID.pack(partition_id), *self._aborted[partition_id].rows()))
            for partition_id in sorted(self._aborted)
        ]
        return open_rows, aborted_rows

    # --- Lookups ---------------------------------------------------------------------------------

    def first_open(self, partition_id: int) -> int | None:
        """Return the lowest offset of any open transaction in a partition, or None."""
        firsts = self._firsts.get(partition_id)
        return None if firsts is None else next(iter(firsts.values()))

    def open_in(self, partition_id: int) -> Mapping[int, int]:
        """Return the first offset of each open transaction in a partition, by producer id."""
        return self._firsts.get(partition_id, {})

    def written_by(self, producer_id: int) -> Mapping[int, tuple[int, int]]:
        """Return first and end offset of a producer's open transaction, by partition id."""
        return self._written.get(producer_id, {})

    def aborted(self, partition_id: int) -> AbortedRanges | None:
        """Return the aborted ranges of a partition.

        The result stays valid for the offsets below the partition's present stable offset.
        """
        return self._aborted.get(partition_id)

    def take_changed(self) -> set[int]:
        """Return the partitions in which a transaction has ended since the last call."""
        changed = self._changed
        self._changed = set()
        return changed

    # --- Transactions ----------------------------------------------------------------------------

    def check_append(self, partition_id: int, producer_id: int) -> DistlogError | None:
        limit = self._limits.open_range_count_max
        if self.open_count < limit or producer_id in self.open_in(partition_id):
            return None
        return Overloaded("partitions of open transactions", limit)

    def appended(self, partition_id: int, producer_id: int, first: int, end: int) -> None:
        """Add the offsets [first, end) to a producer's open transaction."""
        written = self._written.setdefault(producer_id, {})
        if partition_id not in written:
            self.open_count += 1
        first = self._firsts.setdefault(partition_id, {}).setdefault(producer_id, first)
        written[partition_id] = first, end

    def end(self, producer_id: int, *, is_commit: bool) -> None:
        """End a producer's transaction in all its partitions."""
        for partition_id, (first, end) in self._written.pop(producer_id, {}).items():
            firsts = self._firsts[partition_id]
            del firsts[producer_id]
            if not firsts:
                del self._firsts[partition_id]
            self.open_count -= 1
            self._changed.add(partition_id)
            if not is_commit:
                ranges = self._aborted.setdefault(partition_id, AbortedRanges())
                ranges.add(ROW.pack(producer_id, first, end))
                self.aborted_count += 1
                self._note_size(partition_id, ranges)

    def trimmed(self, partition_id: int, start_offset: int) -> None:
        """Drop the aborted ranges below an offset, after a trim or a compaction has passed it."""
        ranges = self._aborted.get(partition_id)
        if ranges is not None and ranges.lowest_end <= start_offset:
            rows = [row for row in ranges.rows() if ROW.unpack(row)[2] > start_offset]
            self.put_aborted(partition_id, rows)

    def deleted(self, partition_id: int) -> None:
        """Drop all rows of a partition.  Its open transactions go on without it."""
        self.put_aborted(partition_id, ())
        for producer_id in self._firsts.pop(partition_id, ()):
            del self._written[producer_id][partition_id]
            self.open_count -= 1

    def take_aborted(self, partition_id: int) -> list[bytes]:
        """Drop all rows of a partition, and return its aborted ones.  Open ranges count as such."""
        ranges = self._aborted.get(partition_id)
        rows = ranges.rows() if ranges else []
        for producer_id in self.open_in(partition_id):
            rows.append(ROW.pack(producer_id, *self._written[producer_id][partition_id]))
        self.deleted(partition_id)
        return rows

    def put_aborted(self, partition_id: int, rows: Iterable[bytes]) -> None:
        """Replace the aborted rows of a partition."""
        ranges = AbortedRanges(rows)
        self.aborted_count += len(ranges) - len(self._aborted.pop(partition_id, ()))
        if ranges:
            self._aborted[partition_id] = ranges
        self._note_size(partition_id, ranges)

    def _note_size(self, partition_id: int, ranges: AbortedRanges) -> None:
        if max(len(ranges.ranges), len(ranges.pointers)) >= self._limits.spill_count:
            self._crowded.add(partition_id)
        else:
            self._crowded.discard(partition_id)

    # --- Spills ----------------------------------------------------------------------------------

    def due_spills(self) -> Iterator[SpillAborted]:
        """Yield the spills that the leader should propose, the most useful first."""
        excess = self.aborted_count - self._limits.aborted_count_target
        candidates = self._aborted if excess > 0 else self._crowded
        for partition_id in sorted(candidates, key=lambda each: (-len(self._aborted[each]), each)):
            ranges = self._aborted[partition_id]
            # Pointers are spilled apart from ranges.
            # Otherwise the spills would form a chain, which a reader has to follow.
            rows = max(ranges.ranges, ranges.pointers, key=len)[: self._limits.spill_count]
            if len(rows) > 1 and (excess > 0 or partition_id in self._crowded):
                excess -= len(rows) - 1
                yield SpillAborted(partition_id, b"".join(rows))

    def check_spill(self, command: SpillAborted) -> DistlogError | None:
        """Refuse a spill unless its rows are the partition's first ranges or its first pointers.

        A trim may have dropped the rows since the leader proposed the spill.
        """
        ranges = self._aborted.get(command.partition_id)
        rows = split_rows(command.rows)
        if ranges and rows and rows in (ranges.ranges[: len(rows)], ranges.pointers[: len(rows)]):
            return None
        return InvalidRequest("rows", "the aborted ranges of the partition have changed")

    def spilled(self, command: SpillAborted, offset: int) -> None:
        """Replace the rows of a spill by a pointer to its control batch at `offset`."""
        _, firsts, ends = zip(*ROW.iter_unpack(command.rows), strict=True)
        gone = set(split_rows(command.rows))
        rows = [row for row in self._aborted[command.partition_id].rows() if row not in gone]
        self.put_aborted(command.partition_id, [*rows, ROW.pack(~offset, min(firsts), max(ends))])
