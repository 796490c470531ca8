"""Fetches the records at the offsets that a key index has named.

A producer's batch may hold thousands of records of one key, so it is unpacked once for all of them.

Unlike a consumer, this reader goes beyond the stable offset.  Only the records of an open
transaction are undecided there, so only they make it wait.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import NamedTuple

from distlog.base.runtime import Worker
from distlog.cluster.keys.wait_limit import WaitLimit
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.errors import NoLeader
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.fetching import native_reader
from distlog.records.kafka.header import ATTRIBUTES_POSITION, TRANSACTIONAL
from distlog.records.kafka.reading import LazyBatch, kafka_batches
from distlog.state.topics import Partition
from distlog.state.transactions.aborted import ATTRIBUTES_AND_PRODUCER
from distlog.storage.stored_batch import StoredBatch

# The worker unpacks a batch with more offsets.
AT_ONCE_COUNT_MAX = 2000


class _UnpackedBatch(NamedTuple):
    """One producer's batch, of which a stored batch may join several."""

    offsets: range
    # Returns the record at one of these offsets; None if it was aborted or compacted.
    read: Callable[[int], KafkaRecord | None]
    # None if the batch belongs to no transaction.
    producer_id: int | None = None


NO_BATCH = _UnpackedBatch(range(0), lambda _offset: None)


class Candidates:
    """The candidates of one search, which the caller takes in order."""

    def __init__(
        self,
        partition: Partition,
        offsets: Iterator[int],
        reads: TopicReads,
        worker: Worker,
        read_size_max: int,
    ) -> None:
        self._partition = partition
        self._offsets = offsets
        self._reads = reads
        self._worker = worker
        self._read_size_max = read_size_max
        # The next offsets, which one read may fetch together.
        self._unread: deque[int] = deque()
        # The result of the last read, and the transactions that were open when that read began.
        self._batches: list[StoredBatch] = []
        self._open_firsts: Mapping[int, int] = {}
        self._unpacked = NO_BATCH

    def peek(self, read_count_max: int) -> int | None:
        """Return the offset of the next candidate; None after the last one."""
        if not self._unread:
            self._unread.extend(islice(self._offsets, read_count_max))
        return self._unread[0] if self._unread else None

    async def take(self, key: bytes, limit: WaitLimit) -> KafkaRecord | None:
        """Return the record at the offset from `peek`, if it is committed and has the key."""
        offset = self._unread[0]
        while True:
            if offset not in self._unpacked.offsets:
                await self._unpack(offset)
            record = self._unpacked.read(offset)
            if record is None or record.key != key:
                record = None
                break
            producer_id = self._unpacked.producer_id
            if producer_id is None or producer_id not in self._open_firsts:
                break
            if offset < self._open_firsts[producer_id]:
                # The record belongs to an earlier transaction of this producer.
                break
            await self._wait_for_end(producer_id, offset, limit)
        self._unread.popleft()
        return record

    async def _unpack(self, offset: int) -> None:
        for batch in self._batches:
            if batch.base_offset <= offset < batch.next_offset:
                break
        else:
            # The read hides the batches of all transactions that were aborted before this line.
            self._open_firsts = self._reads.open_firsts(self._partition)
            self._batches = await self._reads.read_each(
                self._partition.name, self._unread, self._read_size_max
            )
            batch = self._batches[0]
        if batch.record_count > AT_ONCE_COUNT_MAX:
            self._unpacked = await self._worker.submit(_unpacked_at, batch, offset)
        else:
            self._unpacked = _unpacked_at(batch, offset)

    async def _wait_for_end(self, producer_id: int, offset: int, limit: WaitLimit) -> None:
        """Wait for the transaction that has written `offset`, and forget what it may change."""
        self._batches = []
        self._unpacked = NO_BATCH
        ended = self._reads.wait_for_transaction(self._partition.name, producer_id, offset)
        await limit.wait_for(ended, partial(self._held_back, producer_id))

    def _held_back(self, producer_id: int) -> NoLeader:
        topic = self._partition.name.topic
        error = no_leader(f"a key of {topic} has a record in an open transaction")
        error.transactional_id = self._reads.transactional_id(producer_id)
        return error


def _unpacked_at(batch: StoredBatch, offset: int) -> _UnpackedBatch:
    """Unpack the producer's batch that has `offset`.  Pure.  Raises CorruptBatch."""
    with batch.guard():
        if not batch.attributes & ATTRIBUTE_KAFKA:
            offsets = range(batch.base_offset, batch.next_offset)
            read = partial(_guarded, batch, native_reader(batch))
            return _UnpackedBatch(offsets, read) if offset in offsets else NO_BATCH
        for first, end, start, stop in kafka_batches(batch):
            if first <= offset < end:
                data = bytes(batch.frames[start:stop])
                read = partial(_guarded, batch, partial(_record_at, LazyBatch(data, first)))
                flags, producer_id = ATTRIBUTES_AND_PRODUCER.unpack_from(data, ATTRIBUTES_POSITION)
                is_transactional = flags & TRANSACTIONAL
                offsets = range(first, end)
                return _UnpackedBatch(offsets, read, producer_id if is_transactional else None)
    return NO_BATCH


def _record_at(batch: LazyBatch, offset: int) -> KafkaRecord | None:
    rows = batch.rows(range(offset, offset + 1))
    return batch.record(rows[0]) if rows else None


def _guarded(
    batch: StoredBatch, read: Callable[[int], KafkaRecord | None], offset: int
) -> KafkaRecord | None:
    with batch.guard():
        return read(offset)
