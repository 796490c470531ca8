"""Decides where a queue begins in the partitions of a topic.

Only shard 0 adds a topic to a queue.  Unless the queue needs all records, it first asks the other
shards for offsets, and metadata records these as cursors.  Every shard also gets a time, from which
it finds the cursors that it still lacks.

Invariant: a queue skips no record that is acknowledged after its start.  So no shard ever begins at
its own present end: a metadata record may arrive late.
"""

import asyncio
from bisect import bisect_left
from functools import partial

from distlog.base.concurrency import map_concurrently
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.queues.capacity import CLOCK_SKEW_MS
from distlog.cluster.queues.changes import (
    CheckNewTopic,
    refuse_new_topic,
    start_on_shards,
    start_queue,
)
from distlog.cluster.reads.searches import SEARCH_COUNT_MAX
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.shards.owners import Owners
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError, WrongShard
from distlog.state.commands import StartOnShards, StartQueue
from distlog.state.metadata.queue_metadata import FROM_BEGINNING, topics_of
from distlog.state.moves.queue_cutover import check_change, moving
from distlog.state.queues.settings import EARLIEST, LATEST, QueueSettings
from distlog.state.queues.table import StoredQueue
from distlog.state.shards.records import TopicStart
from distlog.state.topics import Partition, Topic


class Starts:
    """Stores the first cursors of queues.  The methods raise the errors of a write."""

    def __init__(
        self,
        attachment: Attachment,
        reads: TopicReads,
        writes: Writes,
        clock: LeaderClock,
        owners: Owners,
    ) -> None:
        self._attachment = attachment
        self._reads = reads
        self._writes = writes
        self._clock = clock
        self._owners = owners

    async def begin(
        self,
        name: str,
        queue: StoredQueue,
        settings: QueueSettings,
        topic: Topic,
        check: CheckNewTopic,
    ) -> None:
        """Add a topic to a queue if this is shard 0, and store this shard's missing cursors."""
        try:
            if topic.topic_id in queue.starts:
                await self._fill(name, queue, topic, check)
            elif self._attachment.state.shards.is_data_shard:
                return
            elif any(each.partition_id in queue.positions for each in topic.own_partitions):
                await self._fill(name, queue, topic, check)
            else:
                await self._add(name, settings, topic, check)
        except WrongShard as error:
            # A partition has moved during the search for its cursor.
            raise moving(error.shard, f"a partition of {topic.name}") from None

    async def complete(self, name: str) -> None:
        """Store this shard's missing cursors in a queue's topics, as in added partitions."""
        state = self._attachment.state
        if queue := state.queues.by_name.get(name):
            # By id, because a topic may be deleted while an earlier one gets its cursors.
            topic_ids = [topic.topic_id for topic in topics_of(state, queue)]
            for topic in filter(None, map(state.topic_by_id, topic_ids)):
                await self._fill(name, queue, topic, refuse_new_topic)

    async def _fill(
        self, name: str, queue: StoredQueue, topic: Topic, check: CheckNewTopic
    ) -> None:
        """Store the missing cursors in a topic that the queue reads already."""
        # Without a start, the partitions were added later, or a reset has left them out.
        # So the queue needs all their records.
        start = queue.starts.get(topic.topic_id, FROM_BEGINNING)
        missing = [
            each for each in topic.own_partitions if each.partition_id not in queue.positions
        ]
        if missing:
            cursors = [(each.partition_id, await self._cursor(each, start)) for each in missing]
            command = StartQueue(name, tuple(cursors))
            await start_queue(self._attachment, self._writes, command, check)

    async def _add(
        self, name: str, settings: QueueSettings, topic: Topic, check: CheckNewTopic
    ) -> None:
        # A sealed partition would get no cursor.
        if refused := check_change(self._attachment.state, name, [topic]):
            raise refused
        start = self._start_in(topic, settings)
        foreign = {
            each.partition_id: each.name for each in topic.partitions if each.shard != CONTROLLER
        }
        committed = settings.reads_committed
        own = list(topic.own_partitions)
        if settings.start_age_ms == LATEST:
            end_of = partial(self._attachment.state.readable_end, committed=committed)
            offsets = list(map(end_of, own))
        elif start.timestamp_ms is None:
            offsets = [each.start_offset for each in own]
        else:
            search = partial(self._reads.offset_for_time, timestamp_ms=start.timestamp_ms)
            found = await map_concurrently(search, [each.name for each in own], SEARCH_COUNT_MAX)
            offsets = [each.offset for each in found]
        cursors = [(each.partition_id, offset) for each, offset in zip(own, offsets, strict=True)]
        if not foreign:
            await start_queue(
                self._attachment, self._writes, StartQueue(name, tuple(cursors)), check
            )
            return
        if settings.start_age_ms != EARLIEST:
            for partition_id, ends in (await self._owners.foreign(foreign)).items():
                cursor = ends.stable_offset if committed else ends.high_watermark
                if start.timestamp_ms is not None:
                    partition_name = foreign[partition_id]
                    cursor = (
                        await self._owners.offset_for_time(partition_name, start.timestamp_ms)
                    ).offset
                cursors.append((partition_id, cursor))
        command = StartOnShards(name, ((topic.topic_id, start),), tuple(cursors))
        await start_on_shards(self._attachment, self._writes, command, check)

    def _start_in(self, topic: Topic, settings: QueueSettings) -> TopicStart:
        if settings.start_age_ms == EARLIEST:
            return FROM_BEGINNING
        since_ms = self._clock.wall_ms()
        timestamp_ms = None
        if settings.start_age_ms != LATEST:
            timestamp_ms = max(0, since_ms - settings.start_age_ms)
        if settings.reads_committed:
            # The records of an open transaction become jobs only with its commit.
            for each in self._attachment.state.transactions.open_rows():
                since_ms = min(since_ms, each.began_ms)
        since_ms = max(0, since_ms - CLOCK_SKEW_MS)
        return TopicStart(topic.partition_count, since_ms, timestamp_ms)

    async def _cursor(self, partition: Partition, start: TopicStart) -> int:
        if partition.name.partition >= start.partition_count:
            return partition.start_offset
        # A bisection reads from the disk, so let the event loop run between two of them.
        await asyncio.sleep(0)
        cursor = first_appended_since(partition, start.since_ms)
        if start.timestamp_ms is None:
            return cursor
        found = await self._reads.offset_for_time(partition.name, start.timestamp_ms)
        return min(cursor, found.offset)


def first_appended_since(partition: Partition, since_ms: int) -> int:
    """Return the offset of the first record that was appended at that time or later.

    A record whose time is unreadable counts as such a record.
    """

    def time_at(offset: int) -> int:
        # The gap at the start of a mirror topic has the time 0.
        time_ms = appended_ms(partition, offset)
        return since_ms if time_ms is None else time_ms

    offsets = range(partition.start_offset, partition.log.next_offset)
    index = bisect_left(offsets, since_ms, key=time_at)
    return offsets.start + index


def appended_ms(partition: Partition, offset: int) -> int | None:
    """Return when the leader appended a record; None if that time is unreadable.

    For a record that only the object store has, return the time of its segment's last batch.
    """
    archive = partition.archive
    if archive is not None and partition.is_remote(offset):
        return archive.segments[archive.number_at(offset)].last_ms
    try:
        return partition.log_at(offset).batch_of(offset).timestamp_ms
    except DistlogError:
        return None
