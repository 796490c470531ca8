"""The leader's periodic work on queues: it sweeps, folds, reads ahead, and looks for changes."""

import contextlib
from itertools import islice

from distlog.base.concurrency import shielded
from distlog.cluster.queues.capacity import Capacity
from distlog.cluster.queues.folding import Folding
from distlog.cluster.queues.read_ahead import read_ahead
from distlog.cluster.queues.record_cache import RecordCache
from distlog.cluster.queues.running_queues import RunningQueue, RunningQueues, feed_stamp
from distlog.cluster.queues.settling import Settling
from distlog.cluster.queues.starts import Starts
from distlog.cluster.queues.unread_delays import Unread, UnreadDelays
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.rounds import Job, paced
from distlog.errors import DistlogError
from distlog.state.queues.rows import Row, Status

# How often the leader drops the rows of trimmed records.
SWEEP_INTERVAL_S = 5.0
# How many positions a sweep checks in one step of the event loop.
SWEPT_PER_STEP = 256
# One command drops at most this many rows of trimmed records.
SWEPT_ROW_COUNT_MAX = 10_000
# How often the leader looks for new topics and partitions, and for delayed jobs to fold or read.
LOOK_INTERVAL_S = 1.0


class QueueUpkeep:
    """Runs the work that no member asks for."""

    def __init__(
        self,
        attachment: Attachment,
        running: RunningQueues,
        starts: Starts,
        records: RecordCache,
        unread_delays: UnreadDelays,
        folding: Folding,
        settling: Settling,
        capacity: Capacity,
        clock: LeaderClock,
    ) -> None:
        self._attachment = attachment
        self._running = running
        self._starts = starts
        self._records = records
        self._unread_delays = unread_delays
        self._folding = folding
        self._settling = settling
        self._capacity = capacity
        self._clock = clock
        tasks = attachment.term_tasks
        self._sweeps = Job(tasks, clock, SWEEP_INTERVAL_S)
        self._looks = Job(tasks, clock, LOOK_INTERVAL_S)
        self._folds = Job(tasks, clock, LOOK_INTERVAL_S)
        self._reads_ahead = Job(tasks, clock, LOOK_INTERVAL_S)
        self._searches = Job(tasks, clock, LOOK_INTERVAL_S)

    def tick(self) -> None:
        """Begin the work that is due."""
        self._records.disk_cache.tick(is_needed=self._scheduled_count() > 0)
        if self._attachment.state.queues.by_name:
            self._sweeps.tick(self._sweep)
        if self._running.by_name:
            self._looks.tick(self._look_for_changes)
            self._folds.tick(self._fold)
            self._reads_ahead.tick(self._read_ahead)
            self._searches.tick(self._search_unread)

    def _look_for_changes(self) -> None:
        """Wake takes for the changes of topics, settings and limits, which no event reports."""
        state = self._attachment.state
        self._capacity.all_look_ahead = sum(
            lines.weight for queue in self._running.by_name.values() for lines in queue.all_lines()
        )
        self._capacity.active_head_count = sum(
            len(dispatcher.active_heads())
            for queue in self._running.by_name.values()
            for dispatcher in queue.dispatchers.values()
        )
        for name in list(self._running.by_name):
            if name not in state.queues.by_name:
                self._running.forget(name)
                continue
            queue = self._running.queue(name)
            for topic, feed in queue.wakeups.feeds.items():
                if feed.sleepers and feed.stamp != feed_stamp(queue, state.topic_by_name(topic)):
                    oldest_waiter = next(iter(feed.sleepers))
                    oldest_waiter.wake()
                queue.wakeups.pass_on(feed)

    async def _fold(self) -> None:
        """Fold the surplus of the queues that are beyond their limit of delayed jobs."""
        for queue in list(self._running.by_name.values()):
            has_surplus = self._capacity.room(queue.stored).has_surplus
            for each in list(queue.dispatchers.values()):
                if not has_surplus:
                    each.surplus_from = None
                elif each.surplus_from is not None:
                    await self._folding.fold(each, committed=queue.settings.reads_committed)
                    queue.wakeups.update(each)

    async def _read_ahead(self) -> None:
        readers = [
            (dispatcher, queue.settings.reads_committed)
            for queue in self._running.by_name.values()
            if queue.members
            for dispatcher in queue.dispatchers.values()
            if dispatcher.position.rows.usage.delayed_count
        ]
        await read_ahead(self._records, readers, self._clock.wall_ms(), self._scheduled_count())

    def _scheduled_count(self) -> int:
        """Return the number of delayed and retried jobs of all queues."""
        usage = self._attachment.state.queues.usage
        return usage.delayed_count + usage.retry_row_count

    async def _search_unread(self) -> None:
        backlogs = [
            each for queue in self._running.by_name.values() for each in self.unread_of(queue)
        ]
        self._unread_delays.keep_only(backlogs)
        await self._unread_delays.search(backlogs)

    def unread_of(self, queue: RunningQueue) -> list[Unread]:
        """Return the partitions in which a queue may have unread delayed jobs or aborted ones."""
        state = self._attachment.state
        reads_committed = queue.settings.reads_committed
        has_delays = queue.settings.has_delays
        backlogs = []
        for partition_id, position in queue.stored.positions.items():
            has_aborts = reads_committed and state.transactions.partitions.aborted(partition_id)
            # A trim drops its aborted ranges, but the sweep still needs their gaps.
            if not (has_delays or has_aborts or self._unread_delays.has_gaps(position)):
                continue
            partition = state.partition_by_id(partition_id)
            if partition is not None and position.first_unfinished < (
                end := self._running.readable_end(queue, partition)
            ):
                backlogs.append(Unread(partition, position, end, reads_committed, has_delays))
        return backlogs

    async def _sweep(self) -> None:
        """Finish and report the unfinished records that were trimmed.

        Also drop the locks of deleted topics, and store missing cursors.  Without a cursor, the
        jobs of a partition are not counted, so an autoscaler would start no worker for them.
        """
        self._settling.clear_problems()
        self._capacity.sweep()
        state = self._attachment.state
        for name, running in self._running.by_name.items():
            for partition_id in running.dispatchers.keys() - running.stored.positions.keys():
                self._running.dispatcher(name, running, partition_id)
            running.wakeups.drop_unused_feeds()
        queue_partitions = [
            (name, each) for name, queue in state.queues.by_name.items() for each in queue.positions
        ]
        async for name, partition_id in paced(queue_partitions, SWEPT_PER_STEP):
            with contextlib.suppress(DistlogError):
                while await self._finish_trimmed(name, partition_id):
                    pass
        async for name in paced(list(state.queues.by_name), SWEPT_PER_STEP):
            with contextlib.suppress(DistlogError):
                await self._starts.complete(name)

    async def _finish_trimmed(self, name: str, partition_id: int) -> bool:
        """Finish the first trimmed records of a position.  Tell whether there were any."""
        position = self._attachment.state.queues.position(name, partition_id)
        partition = self._attachment.state.partition_by_id(partition_id)
        if position is None or partition is None:
            return False
        if position.first_unfinished >= partition.start_offset:
            return False
        rows = list(islice(position.unfinished(0, partition.start_offset), SWEPT_ROW_COUNT_MAX))
        gone = Row(0, rows[-1].end, status=Status.FINISHED)
        gap_count = self._unread_delays.delays_in(position, range(gone.end), 0).gap_count
        await shielded(self._settling.propose_rows(name, partition, position.version, [gone]))
        if lost_count := sum(each.job_count for each in rows) - gap_count:
            self._settling.report_loss(name, partition, lost_count)
        queue = self._running.by_name.get(name)
        if queue is not None and (dispatcher := queue.current_dispatcher(partition_id)):
            self._settling.offer_next(dispatcher, [gone])
        return True
