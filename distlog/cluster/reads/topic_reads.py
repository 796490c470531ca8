"""Reads the records and the descriptions of topics, and waits for new records.

Any node serves the records that it has at once, because logs hold only committed records.
A node reports a record as missing only after a read index has confirmed that it is missing.
So a read is linearizable unless the caller asks for LOCAL, except that a lagging node still serves
records that were trimmed or deleted.

Readers see no records of open or aborted transactions, unless they ask for `uncommitted`.
Without `uncommitted`, a log ends at its stable offset.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from distlog.base.listeners import Listeners
from distlog.base.runtime import Worker
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.read_worker import ReadWorker
from distlog.cluster.reads.remote_reads import Downloading, RemoteReads
from distlog.cluster.reads.searches import Searches
from distlog.cluster.reads.served_reads import ServedReads
from distlog.cluster.reads.spills import Spills
from distlog.cluster.reads.status import (
    Consistency,
    LogExtent,
    TopicDescription,
    describe,
    described_pages,
)
from distlog.cluster.reads.tails import Tails
from distlog.cluster.reads.waiting_records import WaitingRecords
from distlog.cluster.replica.attachment import STOP_RETRY_DELAY_S, Attachment, not_found
from distlog.cluster.replica.commit_notifier import AWAIT_TIMEOUT_S
from distlog.cluster.replica.isolation import CUT_OFF, Isolation
from distlog.errors import (
    CorruptBatch,
    DistlogError,
    OffsetOutOfRange,
    ShuttingDown,
    TopicNotFound,
)
from distlog.records.partitions import TopicPartition
from distlog.state.machine import DEFAULT_TOPIC
from distlog.state.settings import (
    NO_SETTINGS,
    TopicConfiguration,
    TopicSettings,
)
from distlog.state.topics import Partition
from distlog.state.transactions.aborted import Aborted, committed_batches
from distlog.storage.log import StoredBatch
from distlog.storage.read_plan import ReadPlan, run_each


class TopicReads:
    """The topics as this node has applied them.

    Its methods raise NoLeader while the node has no state.
    """

    def __init__(
        self,
        attachment: Attachment,
        worker: Worker,
        remote: RemoteReads,
        isolation: Isolation,
        waiting_max: int,
    ) -> None:
        self._attachment = attachment
        self._isolation = isolation
        self._worker = ReadWorker(attachment, worker)
        self.remote = remote
        self.tails = Tails(waiting_max)
        # Called with the ids of the partitions that applied entries have changed.
        self.changed: Listeners[[set[int]]] = Listeners()
        # Read counters since the node started.
        self.served = ServedReads()
        self._spills = Spills(self._worker, remote)
        read = partial(self._read, uncommitted=False, past_open=True)
        searches = Searches(
            self._worker, remote, attachment.partition, read, self._has_aborts, self.confirm
        )
        self.offset_for_time = searches.offset_for_time
        self.latest_record = searches.latest_record
        self._waiting = WaitingRecords(partial(self._read, uncommitted=False))

    async def confirm(self) -> None:
        """Wait until this node has applied all writes acknowledged before the call.

        Raises NoLeader.
        """
        await self._attachment.replica.reads.wait()

    async def await_commit(self) -> None:
        """Wait a moment for the commit of the last entry, which the leader may be holding back.

        Call it before answering a client from this node's state without `confirm`.  It asks no
        other node, and raises nothing.
        """
        if (replica := self._attachment.attached) is not None:
            await replica.reads.await_last_entry(AWAIT_TIMEOUT_S)

    # --- Descriptions --------------------------------------------------------------------------

    def extent(self, partition: TopicPartition) -> LogExtent:
        """Return the readable range of a partition as this node has applied it.

        Raises TopicNotFound.
        """
        found = self._attachment.partition(partition)
        first_open = self._attachment.state.transactions.partitions.first_open(found.partition_id)
        extent = LogExtent(
            found.start_offset,
            found.log.next_offset,
            found.partition_id,
            first_open,
            found.ownership.leader_epoch_offset,
        )
        if found.archive is None:
            return extent
        return extent._replace(
            archived_end=found.archive.end_offset, remote_end=found.log.start_offset
        )

    def is_on_disk(self, partition: TopicPartition, offset: int) -> bool:
        """Tell whether a read of this offset waits for neither the cluster nor the object store."""
        found = self._attachment.state.partition_by_name(partition)
        if type(found) is not Partition or found.archive is not None:
            return False
        return offset < self._end(found, uncommitted=False)

    def settings(self, name: str) -> TopicSettings:
        """Return the settings for checking writes to a topic, or the defaults for a missing one."""
        if self._attachment.attached is None:
            return NO_SETTINGS
        topic = self._attachment.attached.state_machine.topic_by_name(name or DEFAULT_TOPIC)
        return NO_SETTINGS if topic is None else topic.settings

    def append_time_ms(self, partition: TopicPartition, offset: int) -> int:
        """Return the time that a record got because of LogAppendTime, for the response to a retry.

        Return -1 for other topics, and if compaction, retention or tiering has taken the record out
        of the partition's own log.
        """
        if not self.settings(partition.topic).configs.has_append_time:
            return -1
        try:
            return self._attachment.partition(partition).log.batch_of(offset).timestamp_ms
        except DistlogError, OSError:
            return -1

    def end_of_term(self, partition: TopicPartition, term: int) -> int:
        """Return an offset from which on all records are of later terms than `term`.

        The result is the lowest such offset in the partition's own log, unless the search meets
        damage.  Raises TopicNotFound.
        """
        log = self._attachment.partition(partition).log

        def is_later(offset: int) -> bool:
            try:
                return log.batch_of(offset).term > term
            except CorruptBatch:
                return False

        offsets = range(log.start_offset, log.next_offset)
        return offsets.start + bisect_left(offsets, True, key=is_later)

    def configuration(self, topic: str) -> TopicConfiguration:
        """Return all settings of a topic, as this node has applied them.  Raises TopicNotFound."""
        return self._attachment.topic(topic).configuration

    def partition_count(self, topic: str) -> int:
        """Return how many partitions a topic has, as this node has applied it.

        Raises TopicNotFound.
        """
        return self._attachment.topic(topic).partition_count

    def placement(self, topic: str) -> tuple[int, ...]:
        """Return the shard of each partition of a topic.  Raises TopicNotFound."""
        return tuple(each.shard for each in self._attachment.topic(topic).partitions)

    def shard_of(self, partition: TopicPartition) -> int:
        """Return the shard that stores a partition; the controller for a missing one."""
        found = self._attachment.state.partition_by_name(partition)
        return CONTROLLER if found is None else found.shard

    def owner_of(self, partition_id: int) -> int:
        """Return the shard that owns a partition; the first owner for a deleted one."""
        return self._attachment.state.ownership.shard_of(partition_id)

    def epoch_offset(self, partition: TopicPartition) -> int:
        """Return a partition's leader epoch offset; 0 for a missing partition."""
        found = self._attachment.state.partition_by_name(partition)
        return 0 if found is None else found.ownership.leader_epoch_offset

    def term_of(self, partition: TopicPartition, leader_epoch: int) -> int:
        """Return the term of this shard that a client's leader epoch stands for.

        Raises TopicNotFound and WrongShard.
        """
        ownership = self._attachment.partition(partition).ownership
        term = leader_epoch - ownership.leader_epoch_offset
        # Tools send the epoch 0, or none, for offsets of any age.
        return max(term, ownership.first_term) if leader_epoch > 0 else term

    def epoch_offsets(self, topic: str) -> tuple[int, ...]:
        """Return the leader epoch offset of each partition of a topic.  Raises TopicNotFound."""
        partitions = self._attachment.topic(topic).partitions
        if not self._attachment.state.ownership.rows:
            return (0,) * len(partitions)
        return tuple([each.ownership.leader_epoch_offset for each in partitions])

    def shards(self, name: str) -> tuple[int, ...]:
        """Return the shards that store partitions of a topic; none for an unknown topic."""
        topic = self._attachment.state.topic_by_name(name or DEFAULT_TOPIC)
        return () if topic is None else topic.shards

    def topic_id(self, name: str) -> int:
        """Return the id of a topic, as this node has applied it.  Raises TopicNotFound."""
        return self._attachment.topic(name).topic_id

    def partition_ids(self, topic: str) -> list[int]:
        """Return the ids of all partitions of a topic.  Raises TopicNotFound."""
        return [each.partition_id for each in self._attachment.topic(topic).partitions]

    def partition_name(self, partition_id: int) -> TopicPartition:
        """Return the name of an own partition.  Raises TopicNotFound and WrongShard."""
        found = self._attachment.state.partition_by_id(partition_id)
        if found is None:
            raise self._attachment.state.not_found(partition_id)
        return found.name

    def kafka_window(self, topic: str, producer_id: int) -> tuple[int, int] | None:
        """Return the first partition that remembers a Kafka producer, and the epoch it has stored.

        Raises TopicNotFound.
        """
        log_ids = (each.partition_id for each in self._attachment.topic(topic).partitions)
        state = self._attachment.state
        return state.kafka_producers.find(producer_id, log_ids, state.now_ms)

    def advanced_ms(self, group: str, name: TopicPartition) -> int | None:
        """Return when a group's offset in a partition last changed; None if it has none."""
        state = self._attachment.state
        topic = state.topic_by_name(name.topic)
        if topic is None:
            return None
        return state.groups.advanced_ms(group, topic.topic_id, name.partition)

    def topic_name(self, topic_id: int) -> str | None:
        """Return the name of the topic with this id, as this node has applied it, or None."""
        topic = self._attachment.state.topic_by_id(topic_id)
        return None if topic is None else topic.name

    def partition_counts(self) -> dict[str, int]:
        """Return how many partitions each topic has, as this node has applied it."""
        return {topic.name: topic.partition_count for topic in self._attachment.state.topics()}

    def topic(self, name: str) -> TopicDescription:
        """Describe a topic as this node has applied it; "" means the default topic.

        Raises TopicNotFound.
        """
        return describe(self._attachment.topic(name), self._attachment.state)

    def topics(self) -> tuple[TopicDescription, ...]:
        """Describe all topics as this node has applied them, sorted by name."""
        return tuple(
            describe(topic, self._attachment.state)
            for topic in sorted(self._attachment.state.topics(), key=lambda topic: topic.name)
        )

    async def confirmed_topic(self, name: str) -> TopicDescription:
        """Describe a topic with everything that was acknowledged before the call.

        Raises TopicNotFound, NoLeader.
        """
        await self._attachment.replica.reads.wait()
        return self.topic(name)

    def topic_pages(self, count: int) -> Iterator[tuple[TopicDescription, ...]]:
        """Like `topics`, but in pages of about `count` partitions.

        The caller should yield to the event loop between pages.
        Raises NoLeader, before the first page, while this node has no state.
        """
        return described_pages(self._attachment.state, count)

    # --- Records -------------------------------------------------------------------------------

    async def read(
        self,
        partition: TopicPartition,
        offset: int,
        *,
        size_max: int,
        consistency: Consistency = Consistency.LINEARIZABLE,
        uncommitted: bool = False,
        waits: bool = True,
        wanted: Sequence[int] = (),
        past_open: bool = False,
    ) -> list[StoredBatch]:
        """Return whole batches, starting with the batch that holds `offset`.

        The caller must set a timeout.

        Args:
            size_max: The result has about this many bytes at most, but at least one batch.
            consistency: Unless it is LOCAL, a read index confirms that the topic or the offset does
                not exist yet.
            uncommitted: Return aborted batches too.  Otherwise control batches replace them.
            waits: Wait for the object store.  Otherwise a read that needs it raises Downloading.
            wanted: The few offsets that the caller needs, from `offset` on.  With them, the first
                batch may be cut to the record at `offset`.
            past_open: Go beyond the stable offset, and so return open transactions too.

        Raises OffsetOutOfRange, TopicNotFound, CorruptBatch, ObjectStoreFailed, and NoLeader if no
        leader can confirm the read.
        """
        found = self._attachment.state.partition_by_name(partition)
        if consistency is Consistency.LINEARIZABLE:
            seems_missing = type(found) is not Partition or offset >= self._end(found, uncommitted)
            if seems_missing:
                await self._attachment.replica.reads.wait()
        while True:
            try:
                batches = await self._read(
                    partition, offset, size_max, uncommitted, past_open, waits, wanted
                )
                if batches:
                    self.served.add(batches)
                    return batches
            except Downloading as downloading:
                if not waits:
                    raise
                await downloading.wait()

    async def read_each(
        self, partition: TopicPartition, offsets: Sequence[int], size_max: int
    ) -> list[StoredBatch]:
        """Return the batches with the first offsets, as local reads of one record do.

        The batches may belong to open transactions: call `open_firsts` just before.
        Offsets in sealed segments share a trip to the worker, which costs more than a small read.
        The result has at least one batch, and ends once it has `size_max` bytes.
        """
        if len(offsets) > 1 and (plans := self._plan_each(partition, offsets)):
            run = partial(run_each, plans, size_max)
            batches = await self._worker.submit(run) if plans[0].blocking else run()
            self.served.add(batches)
            return batches
        batches = await self.read(
            partition,
            offsets[0],
            size_max=0,
            consistency=Consistency.LOCAL,
            wanted=tuple(offsets),
            past_open=True,
        )
        return batches[:1]

    def _plan_each(self, name: TopicPartition, offsets: Sequence[int]) -> list[ReadPlan]:
        """Plan reads of the first offsets, while they need the same thread and no filter."""
        partition = self._attachment.partition(name)
        if partition.archive is not None or self._has_aborts(partition):
            return []
        end = partition.log.next_offset
        plans: list[ReadPlan] = []
        for offset in offsets:
            if not partition.start_offset <= offset < end:
                break
            plan = partition.log_at(offset).plan_read(offset, 0)
            if plans and plan.blocking != plans[0].blocking:
                plan.release()
                break
            plans.append(plan)
        return plans

    async def read_uncounted(
        self, partition: TopicPartition, offset: int, size_max: int
    ) -> list[StoredBatch]:
        """Read local batches for this node itself, uncommitted ones too."""
        return await self._read(partition, offset, size_max, uncommitted=True)

    async def _read(
        self,
        partition: TopicPartition,
        offset: int,
        size_max: int,
        uncommitted: bool,
        past_open: bool = False,
        waits: bool = True,
        wanted: Sequence[int] = (),
    ) -> list[StoredBatch]:
        """Try a read once, and return no batches if the read must be repeated.

        Args:
            past_open: Go on beyond the first record of an open transaction.
        """
        found = self._attachment.partition(partition)
        end = self._end(found, uncommitted or past_open)
        if offset < found.start_offset or offset >= end:
            raise OffsetOutOfRange(offset, found.start_offset, end)
        # Take the aborted ranges first: a trim or a compaction may drop them while the read waits.
        ranges = self._attachment.state.transactions.partitions.aborted(found.partition_id)
        # A clean log has only committed records, and the spills for its offsets may be gone.
        may_hide = not uncommitted and offset >= found.uncleaned_offset
        is_filtered = may_hide and (ranges is not None or end < found.log.next_offset)
        if found.is_remote(offset):
            batches = self.remote.read(found, offset, size_max, is_stream=not waits)
        else:
            plan = found.log_at(offset).plan_read(offset, size_max)
            run = partial(plan.run_one, wanted) if wanted else plan.run
            batches = await self._worker.submit(run) if plan.blocking else run()
        if is_filtered:
            aborted = Aborted(ranges, batches[0].base_offset, batches[-1].next_offset)
            if not await self._spills.complete(found, aborted):
                return []
            batches = committed_batches(batches, aborted, end)
        return batches

    async def waiting_since_ms(self, name: TopicPartition, offset: int) -> int | None:
        """As `WaitingRecords.since_ms`."""
        partition = self._attachment.partition(name)
        aborted = self._attachment.state.transactions.partitions.aborted(partition.partition_id)
        return await self._waiting.since_ms(partition, offset, self._end(partition, False), aborted)

    async def aborted(self, partition: Partition, first: int, end: int) -> Aborted:
        """Return the aborted ranges between two offsets below the stable offset.

        Raises CorruptBatch.
        """
        while True:
            ranges = self._attachment.state.transactions.partitions.aborted(partition.partition_id)
            # A trim may have passed `first`, and removed a spill to which a later spill still
            # points.
            aborted = Aborted(ranges, max(first, partition.uncleaned_offset), end)
            if await self._spills.complete(partition, aborted):
                return aborted

    def holder(self, partition: TopicPartition, offset: int) -> str | None:
        """Return the id of the open transaction that hides a stored record; None if none does."""
        state = self._attachment.state
        found = state.partition_by_name(partition)
        if not isinstance(found, Partition) or offset >= found.log.next_offset:
            return None
        # The oldest transaction comes first.
        for producer_id, first in state.transactions.partitions.open_in(found.partition_id).items():
            if first <= offset:
                return self.transactional_id(producer_id)
        return None

    def transactional_id(self, producer_id: int) -> str:
        """Return the transactional id of a producer; "" if this shard does not know it."""
        row = self._attachment.state.transactions.by_producer(producer_id)
        return row.transactional_id if row else ""

    def open_firsts(self, partition: Partition) -> dict[int, int]:
        """Return the first offset of each transaction that is open now, by producer id."""
        return dict(self._attachment.state.transactions.partitions.open_in(partition.partition_id))

    async def wait_for_transaction(
        self, name: TopicPartition, producer_id: int, offset: int
    ) -> None:
        """Wait for the end of the transaction in which a producer has written `offset`.

        Raises the errors of a LOCAL `wait_for`.
        """
        while True:
            partition = self._attachment.partition(name)
            first = self.open_firsts(partition).get(producer_id)
            if first is None or first > offset:
                return
            if self._attachment.is_closing:
                raise ShuttingDown(retry_delay_s=STOP_RETRY_DELAY_S)
            # The high watermark is beyond `offset`, so each change of the partition ends this wait.
            with suppress(TopicNotFound):
                await self.tails.wait_for_any({partition.partition_id: offset})

    def _has_aborts(self, partition: Partition) -> bool:
        partitions = self._attachment.state.transactions.partitions
        return partitions.aborted(partition.partition_id) is not None

    def _end(self, partition: Partition, uncommitted: bool) -> int:
        return self._attachment.state.readable_end(partition, committed=not uncommitted)

    async def wait_for(
        self,
        partition: TopicPartition,
        offset: int,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> None:
        """Wait until the stable offset of the log exceeds `offset`.  Waiting uses no CPU.

        Raises TopicNotFound, ShuttingDown if this node stops, and Overloaded if too many readers
        wait.  Unless the wait is LOCAL, raises NoLeader if this node is cut off: the record may
        exist on the other nodes, and would never arrive.
        """
        found = self._attachment.state.partition_by_name(partition)
        if type(found) is not Partition:
            await self._attachment.replica.reads.wait()
            found = self._attachment.partition(partition)
        try:
            await self._wait({found.partition_id: offset}, consistency, uncommitted=False)
        except TopicNotFound:
            # `Tails` knows only the partition's id, so raise the error again with the name.
            raise not_found(partition) from None

    async def wait_for_any(self, offsets: Mapping[TopicPartition, int]) -> None:
        """Wait until the stable offset of any of the partitions exceeds its offset in `offsets`.

        Raises the errors of `wait_for`, for any of the partitions.
        """
        by_id = {
            self._attachment.partition(name).partition_id: offset
            for name, offset in offsets.items()
        }
        await self._wait(by_id, Consistency.LINEARIZABLE, uncommitted=False)

    async def _wait(
        self, offsets: Mapping[int, int], consistency: Consistency, *, uncommitted: bool
    ) -> None:
        # `Tails` knows only the high watermark.
        # So while a transaction is open, it wakes a reader at every change of the partition.
        while True:
            for partition_id, offset in offsets.items():
                partition = self._attachment.state.partition_by_id(partition_id)
                if partition is None:
                    raise self._attachment.state.not_found(partition_id)
                if self._end(partition, uncommitted) > offset:
                    return
            if self._attachment.is_closing:
                raise ShuttingDown(retry_delay_s=STOP_RETRY_DELAY_S)
            if self._isolation.is_cut_off and consistency is not Consistency.LOCAL:
                raise no_leader(CUT_OFF)
            # The next round tells a deleted partition from one that moves.
            with suppress(TopicNotFound):
                await self.tails.wait_for_any(offsets)

    def wake_changed(self) -> None:
        """Wake the readers of the logs that have changed since the last call."""
        changed = self._attachment.state.take_changed()
        self.changed.notify(changed)
        if self.tails.waiting or self.tails.watched:
            self.tails.wake(changed, self._high_watermark)

    def wake_all(self) -> None:
        """Let all readers check their logs again, after the node has replaced its state."""
        self.tails.wake_all(self._high_watermark)

    def _high_watermark(self, partition_id: int) -> int | None:
        partition = self._attachment.state.partition_by_id(partition_id)
        return None if partition is None else partition.log.next_offset
