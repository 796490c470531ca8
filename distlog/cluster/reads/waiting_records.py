"""Finds the first record that a consumer at an offset could read, and tells when it was appended.

Aborted transactions, compaction and mirrors leave gaps, so a lag does not prove that a record
waits.  Monitoring asks about the same offsets again and again, so the answers are cached.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from distlog.records.kafka.reading import has_records
from distlog.records.partitions import TopicPartition
from distlog.state.topics import Partition
from distlog.state.transactions.aborted import AbortedRanges
from distlog.storage.log import StoredBatch

# The bytes of each read of one call.  The next call continues the search through a longer gap.
READ_SIZES = (4 << 10, 256 << 10, 1 << 20, 1 << 20)
SEARCH_COUNT_MAX = 4096


@dataclass(slots=True)
class _Search:
    # The offsets from the first of the search up to this one are a gap.
    next_offset: int
    # When the record after the gap was appended; None until it is found.
    appended_ms: int | None = None


class WaitingRecords:
    """The searches of one node."""

    def __init__(
        self, read: Callable[[TopicPartition, int, int], Awaitable[list[StoredBatch]]]
    ) -> None:
        """`read(name, offset, size_max)` returns committed batches, or none if it must repeat."""
        self._read = read
        # By partition id and first offset, the oldest first.
        self._searches: dict[tuple[int, int], _Search] = {}

    async def since_ms(
        self, partition: Partition, offset: int, stable_offset: int, aborted: AbortedRanges | None
    ) -> int | None:
        """Return when the first record from `offset` on was appended; None if none is found.

        Raises the errors of a read.
        """
        search = self._search(partition.partition_id, offset)
        for size_max in READ_SIZES:
            if search.appended_ms is not None or search.next_offset >= stable_offset:
                break
            if partition.is_remote(search.next_offset):
                _search_archive(search, partition, aborted)
                continue
            for batch in await self._read(partition.name, search.next_offset, size_max):
                with batch.guard():
                    if has_records(batch, search.next_offset):
                        search.appended_ms = batch.timestamp_ms
                        break
                search.next_offset = max(search.next_offset, batch.next_offset)
        return search.appended_ms

    def _search(self, partition_id: int, offset: int) -> _Search:
        if len(self._searches) > SEARCH_COUNT_MAX:
            del self._searches[next(iter(self._searches))]
        return self._searches.setdefault((partition_id, offset), _Search(offset))


def _search_archive(search: _Search, partition: Partition, aborted: AbortedRanges | None) -> None:
    """Take a step without a download.  An archived record is as old as its segment's last batch."""
    assert partition.archive is not None
    gap_end = aborted.run_end(search.next_offset) if aborted else search.next_offset
    if gap_end == search.next_offset:
        number = partition.archive.number_at(gap_end)
        search.appended_ms = partition.archive.segments[number].last_ms
    search.next_offset = gap_end
