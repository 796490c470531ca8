"""The key indexes of one node.  They follow the logs, and `apply` does not know them.

Each tick indexes the partitions that have changed, on followers too, so a new leader has its
indexes.  A call by key indexes whatever is still missing in its partition.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain

from distlog.base.config_names import KEY_INDEX
from distlog.base.runtime import Worker
from distlog.base.tasks import Tasks
from distlog.base.throttle import Throttle
from distlog.cluster.keys.runs import ROW_SIZE, KeyIndex, run_of_one, runs_of
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.replica import Replica
from distlog.errors import DistlogError, InvalidRequest, KeyIndexFull, causes
from distlog.records.partitions import TopicPartition
from distlog.state.topics import Partition

logger = logging.getLogger("distlog.consensus.keys")

# One step reads about this many bytes, which holds up the event loop for a few milliseconds.
STEP_SIZE = 64 << 10
# The worker decodes a step with more offsets: a single batch can have any size.
AT_ONCE_COUNT_MAX = 10_000
# Indexing this many offsets takes a few reads at most.  More are a backlog.
SHORT_LAG_MAX = 100
# A partition remembers the progress of this many searches.
SEARCH_COUNT_MAX = 8
WARNING_INTERVAL_S = 60.0


class IndexedPartition:
    """A partition with its index."""

    def __init__(self, partition: Partition) -> None:
        self.partition = partition
        self.index = KeyIndex()
        # The clean log at the time when `index` began.  A later pass leaves needless rows.
        self.clean = partition.clean
        # Held during one step.
        self.turn = asyncio.Lock()
        # For the keys whose last record took too long to find: offsets that have no record of the
        # key.  That stays true, because an offset never gets another record.  The oldest is first.
        self.searched: dict[bytes, range] = {}

    def note_search(self, key: bytes, offsets: range) -> None:
        """Let later searches for a key skip these offsets."""
        self.searched.pop(key, None)
        self.searched[key] = offsets
        if len(self.searched) > SEARCH_COUNT_MAX:
            del self.searched[next(iter(self.searched))]

    def candidates_backward(self, key: bytes) -> Iterator[int]:
        """Return the offsets that may have a key's last record, the highest first."""
        start = self.partition.start_offset
        searched = self.searched.get(key)
        if searched is None:
            return self.index.candidates(key, start, is_backward=True)
        later = self.index.candidates(key, max(start, searched.stop), is_backward=True)
        earlier = self.index.candidates(key, start, searched.start, is_backward=True)
        return chain(later, earlier)


class KeyIndexes:
    def __init__(
        self, attachment: Attachment, reads: TopicReads, worker: Worker, size_max: int
    ) -> None:
        """Begin without indexes.  They stop growing when they have `size_max` bytes together."""
        self._attachment = attachment
        self._reads = reads
        self._worker = worker
        self._size_max = size_max
        # By partition id.
        self._indexed: dict[int, IndexedPartition] = {}
        # The bytes of these indexes.
        self.size = 0
        # The ids of the partitions that have changed since the last round, with an index or not.
        self._changed_ids: set[int] = set()
        reads.changed.append(self._changed_ids.update)
        # Whether a round has indexed all records that the node had when it caught up.
        self.is_built = False
        # Held during one step in a backlog, and until the event loop has run its other work.
        self._backlog_turn = asyncio.Lock()
        self._tasks = Tasks()
        self._warnings = Throttle(WARNING_INTERVAL_S)

    def attach(self, replica: Replica) -> None:
        """Begin anew, with the logs of another replica."""
        self._tasks.cancel()
        self._indexed = {}
        self.size = 0
        self._changed_ids.update(replica.state_machine.topic_table.partitions)
        self.is_built = False

    def close(self) -> None:
        self._tasks.cancel()

    @property
    def lag(self) -> int:
        """The number of offsets that wait for their index."""
        if self._attachment.attached is None:
            return 0
        lag = 0
        for topic in self._attachment.state.topics():
            if topic.settings.configs.has_key_index:
                lag += sum(map(self.lag_of, topic.own_partitions))
        return lag

    def lag_of(self, partition: Partition) -> int:
        found = self._indexed.get(partition.partition_id)
        end = found.index.end if found and found.partition is partition else 0
        return partition.log.next_offset - max(end, partition.start_offset)

    # --- In the background ---------------------------------------------------------------------

    def tick(self) -> None:
        """Begin a round for the changed partitions, unless one is running."""
        if self._tasks.is_running:
            return
        has_caught_up = self._attachment.replica.raft.has_caught_up
        if due := list(self._take_due()):
            self._tasks.start(self._run_round(due, has_caught_up))
        else:
            self.is_built = self.is_built or has_caught_up

    def _take_due(self) -> Iterator[IndexedPartition]:
        """Yield the changed partitions whose indexes need work, and forget needless indexes."""
        partitions = self._attachment.state.topic_table.partitions
        while self._changed_ids:
            partition_id = self._changed_ids.pop()
            partition = partitions.get(partition_id)
            if partition is None or not partition.topic.settings.configs.has_key_index:
                self._forget(partition_id)
                continue
            indexed = self._of(partition)
            self._trim(indexed)
            # Conditional writes index their own records.
            is_whole = indexed.index.end >= partition.log.next_offset
            if not is_whole or indexed.clean is not partition.clean:
                yield indexed

    def _trim(self, indexed: IndexedPartition) -> None:
        self.size -= indexed.index.size
        indexed.index.trim(indexed.partition.start_offset)
        self.size += indexed.index.size

    async def _run_round(self, due: list[IndexedPartition], has_caught_up: bool) -> None:
        for indexed in due:
            # The partition's next change, or a call by key, tries again.  A call gets the error.
            with suppress(DistlogError):
                if indexed.clean is not indexed.partition.clean:
                    await self._rebuild(indexed)
                await self.catch_up(indexed)
            await asyncio.sleep(0)
        self.is_built = self.is_built or has_caught_up

    async def _rebuild(self, indexed: IndexedPartition) -> None:
        """Drop the rows of compacted records.  Calls use the old index meanwhile."""
        clean = indexed.partition.clean
        index = KeyIndex()
        index.trim(indexed.partition.start_offset)
        while index.end < indexed.index.end and self.is_current(indexed):
            await self._step(indexed.partition, index)
            await asyncio.sleep(0)
        async with indexed.turn:
            # A step of the old index may have ended just now.
            while index.end < indexed.index.end and self.is_current(indexed):
                await self._step(indexed.partition, index)
            if self.is_current(indexed):
                self.size += index.size - indexed.index.size
                indexed.index = index
                indexed.clean = clean

    # --- For calls -----------------------------------------------------------------------------

    def find(self, name: TopicPartition) -> IndexedPartition:
        """Return a partition with its index, which may lag.

        Raises InvalidRequest, TopicNotFound and WrongShard.
        """
        partition = self._attachment.partition(name)
        if not partition.topic.settings.configs.has_key_index:
            problem = f"{name.topic!r} has no key index: create the topic with {KEY_INDEX}=true"
            raise InvalidRequest("topic", problem, cause=causes.KEY_INDEX_MISSING)
        return self._of(partition)

    def is_current(self, indexed: IndexedPartition) -> bool:
        """Tell whether the node still serves a partition with this index."""
        partition = indexed.partition
        is_served = self._attachment.state.partition_by_id(partition.partition_id) is partition
        return is_served and self._indexed.get(partition.partition_id) is indexed

    async def catch_up(self, indexed: IndexedPartition) -> None:
        """Index the records that the partition has now, uncommitted ones too.

        This does not yield if only a few recent records are missing.  It returns early if the index
        is no longer current.  Raises KeyIndexFull, and the errors of a read.
        """
        end = indexed.partition.log.next_offset
        while self.is_current(indexed):
            self._trim(indexed)
            if indexed.index.end >= end:
                return
            if self.size >= self._size_max:
                raise self._logged_refusal()
            if end - indexed.index.end <= SHORT_LAG_MAX:
                await self._extend(indexed)
                if indexed.index.end < end:
                    await asyncio.sleep(0)
            else:
                # After a start, calls may wait for hundreds of partitions.  A step for each of them
                # in one turn of the event loop would delay heartbeats and all other calls.
                async with self._backlog_turn:
                    await self._extend(indexed)
                    await asyncio.sleep(0)

    def _logged_refusal(self) -> KeyIndexFull:
        refusal = KeyIndexFull(self._attachment.node_id, self._size_max)
        # Otherwise only the callers would learn of the limit, and not the operator.
        if self._warnings.allows(asyncio.get_running_loop().time()):
            logger.warning("calls by key fail problem=%s", refusal)
        return refusal

    async def _extend(self, indexed: IndexedPartition) -> None:
        async with indexed.turn:
            if not self.is_current(indexed):
                return
            added_size = await self._step(indexed.partition, indexed.index)
            if self._indexed.get(indexed.partition.partition_id) is indexed:
                self.size += added_size

    def note_record(self, indexed: IndexedPartition, key: bytes, offset: int) -> None:
        """Index a record that the caller has just appended, if it is next.  That saves a read."""
        index = indexed.index
        is_next = index.end == offset and not indexed.turn.locked()
        if is_next and self.size < self._size_max and self.is_current(indexed):
            index.add([run_of_one(key, offset)], offset + 1)
            self.size += ROW_SIZE

    async def _step(self, partition: Partition, index: KeyIndex) -> int:
        """Index some records, if any are missing.  Return the bytes of their rows."""
        start = max(index.end, partition.start_offset)
        if start >= partition.log.next_offset:
            index.end = start
            return 0
        batches = await self._reads.read_uncounted(partition.name, start, STEP_SIZE)
        end = batches[-1].next_offset
        if end - start > AT_ONCE_COUNT_MAX:
            runs = await self._worker.submit(runs_of, batches, start)
        else:
            runs = runs_of(batches, start)
        size = index.size
        # A trim may have moved the index's end meanwhile.
        index.add(runs, max(end, index.end))
        return index.size - size

    def _of(self, partition: Partition) -> IndexedPartition:
        found = self._indexed.get(partition.partition_id)
        if found is None or found.partition is not partition:
            # A partition that moves away and back has a new log.
            self._forget(partition.partition_id)
            found = IndexedPartition(partition)
            self._indexed[partition.partition_id] = found
        return found

    def _forget(self, partition_id: int) -> None:
        if forgotten := self._indexed.pop(partition_id, None):
            self.size -= forgotten.index.size
