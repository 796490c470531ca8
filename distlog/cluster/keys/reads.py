"""Reads the records of a key: each candidate of the index, whose key is then compared.

That hides collisions, and the records that were aborted, trimmed or compacted.
"""

import asyncio
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

from distlog.base.runtime import Worker
from distlog.cluster.keys.candidates import Candidates
from distlog.cluster.keys.indexes import SHORT_LAG_MAX, IndexedPartition, KeyIndexes
from distlog.cluster.keys.wait_limit import WaitLimit
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment
from distlog.errors import InvalidRequest, NoLeader, OffsetOutOfRange
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition, partition_of_key
from distlog.state.topics import Partition

# The event loop hashes the key, which takes several milliseconds at this size.
KEY_SIZE_MAX = 64 << 10
PAGE_COUNT_MAX = 500
PAGE_SIZE_MAX = 1 << 20
# One step of a read takes this many candidates, and then lets other tasks run.
STEP_COUNT = 16


class KeyPage(NamedTuple):
    """Some records of a key, in the order of their offsets."""

    records: list[KafkaRecord]
    # Where the next page begins; None if no record follows.
    next_offset: int | None


def home_of(key: bytes, partition_count: int) -> int:
    """Return the partition of a key that a call names.  Raises InvalidRequest."""
    if len(key) > KEY_SIZE_MAX:
        raise InvalidRequest("key", f"a call by key takes at most {KEY_SIZE_MAX} bytes")
    return partition_of_key(key, partition_count)


class KeyReads:
    """Reads committed records that this node has applied.

    The methods raise InvalidRequest, KeyIndexFull, and the errors of `TopicReads.read` and of
    their `WaitLimit`.
    """

    def __init__(
        self, attachment: Attachment, reads: TopicReads, indexes: KeyIndexes, worker: Worker
    ) -> None:
        self._attachment = attachment
        self._reads = reads
        self._indexes = indexes
        self._worker = worker

    def limit(self, names: Sequence[TopicPartition], timeout_s: float) -> WaitLimit:
        """Return the limit for a call that concerns these partitions.

        It raises NoLeader, which a client retries.  The error names an open transaction to anybody.
        """
        return WaitLimit(timeout_s, partial(self._cause_of_wait, names))

    def _cause_of_wait(self, names: Sequence[TopicPartition]) -> NoLeader:
        for name in names:
            if lag := self._indexes.lag_of(self._attachment.partition(name)):
                return no_leader(f"the key index of {name.topic} is still missing {lag} records")
        return no_leader("the call by key did not finish in time")

    async def catch_up(self, indexed: IndexedPartition, limit: WaitLimit) -> None:
        """Like `KeyIndexes.catch_up`, but within a limit."""
        lag = self._indexes.lag_of(indexed.partition)
        # A short lag needs no timer.
        if lag > SHORT_LAG_MAX or (lag and indexed.turn.locked()):
            await limit.wait_for(self._indexes.catch_up(indexed))
        else:
            await self._indexes.catch_up(indexed)

    async def _indexed(
        self, name: TopicPartition, key: bytes, limit: WaitLimit
    ) -> IndexedPartition:
        """Return a key's partition, once its index has all records from before the call."""
        while True:
            found = self._indexes.find(name)
            partition = found.partition
            home = home_of(key, partition.topic.partition_count)
            if name.partition != home:
                problem = f"the key belongs to partition {home}, not to {name.partition}"
                raise InvalidRequest("partition", problem)
            if found.index.end >= partition.log.next_offset:
                return found
            start_offset = partition.start_offset
            clean = partition.clean
            await self.catch_up(found, limit)
            # If a key's record was removed meanwhile, its successor may lie beyond the index.
            is_whole = partition.start_offset == start_offset and partition.clean is clean
            if is_whole and self._indexes.is_current(found):
                return found
            limit.check()

    async def last_record(
        self, name: TopicPartition, key: bytes, limit: WaitLimit
    ) -> KafkaRecord | None:
        """Return the last record of a key, which may be a tombstone."""
        record, _, _ = await self.last_record_before_end(name, key, limit)
        return record

    async def last_record_before_end(
        self, name: TopicPartition, key: bytes, limit: WaitLimit
    ) -> tuple[KafkaRecord | None, IndexedPartition, int]:
        """Return the last record of a key, its partition, and the offset up to which it is that."""
        while True:
            indexed = await self._indexed(name, key, limit)
            end = indexed.index.end
            page = await self._page(indexed, key, indexed.candidates_backward(key), 1, limit)
            if page is not None:
                last = next(iter(page.records), None)
                if last is not None or page.next_offset is None:
                    if key in indexed.searched:
                        indexed.note_search(key, range(page.next_offset or 0, end))
                    return last, indexed, end
                # The time is up, as after many records of a key with the same hash.  A retry would
                # be no faster, so it must continue here.
                indexed.note_search(key, range(page.next_offset + 1, end))
            limit.check()

    async def history(
        self, name: TopicPartition, key: bytes, start: int | None, limit: WaitLimit
    ) -> KeyPage:
        """Return a page of a key's records from `start` on; None means the partition's start.

        The page may be empty although records follow.
        Raises OffsetOutOfRange if records from `start` on may have been trimmed.
        """
        while True:
            indexed = await self._indexed(name, key, limit)
            partition = indexed.partition
            if start is not None and start < partition.start_offset:
                raise OffsetOutOfRange(start, partition.start_offset, partition.log.next_offset)
            offsets = indexed.index.candidates(key, start or partition.start_offset)
            page = await self._page(indexed, key, offsets, PAGE_COUNT_MAX, limit)
            if page is not None:
                return page
            limit.check()

    async def _page(
        self,
        indexed: IndexedPartition,
        key: bytes,
        offsets: Iterator[int],
        count_max: int,
        limit: WaitLimit,
    ) -> KeyPage | None:
        """Read candidates.  Return None if some were removed meanwhile, so the result has holes."""
        partition = indexed.partition
        clean = partition.clean
        try:
            page = await self._collect(partition, key, offsets, count_max, limit)
        except OffsetOutOfRange:
            return None
        is_whole = partition.clean is clean and self._indexes.is_current(indexed)
        return page if is_whole else None

    async def _collect(
        self,
        partition: Partition,
        key: bytes,
        offsets: Iterator[int],
        count_max: int,
        limit: WaitLimit,
    ) -> KeyPage:
        """Return the candidates that have the key, until they fill a page or the time is up."""
        candidates = Candidates(partition, offsets, self._reads, self._worker, PAGE_SIZE_MAX)
        records: list[KafkaRecord] = []
        size = 0
        read_count = 0
        fetch_count = min(count_max, STEP_COUNT)
        while (offset := candidates.peek(fetch_count)) is not None:
            # If the first candidate is wrong, many others may be.  They can share their batches.
            fetch_count = STEP_COUNT
            if read_count >= STEP_COUNT:
                read_count = 0
                await asyncio.sleep(0)
                # A retry would be no faster, so a slow read must keep its progress.
                if limit.is_over:
                    return KeyPage(records, offset)
            read_count += 1
            record = await candidates.take(key, limit)
            if record is not None:
                records.append(record)
                size += len(key) + len(record.value or b"")
                size += sum(len(name) + len(value or b"") for name, value in record.headers)
            if len(records) >= count_max or size >= PAGE_SIZE_MAX:
                return KeyPage(records, offset + 1)
        return KeyPage(records, None)
