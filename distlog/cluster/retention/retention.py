"""Retention: the leader checks the size and age limits of each partition, and proposes trims.

The leader decides by its clock and its files, and proposes an ordinary TrimTopic.  So every node
trims the same records, and a later leader with a different clock cannot undo a trim.  Retention by
size trims only whole segments.  Retention by age also trims within a segment, but only once the
oldest record exceeds the age limit by a tenth.  Otherwise every check would trim one interval's
records.  Each node deletes the trimmed files after a checkpoint, once no reader holds them.
An age counts only as far as the clocks of a majority confirm it (leader_clock.py).

Restored records, and those that a promoted mirror has copied, stay for one more period of each
limit.  Their age counts from the config `MIRROR_PROMOTED`.  The size limit waits until the later
records alone exceed it, because a copy may be larger than its source.

    tick -> a round is due: list the partitions with limits -> plan a few of these partitions
         -> [worker] find their start offsets -> TrimTopic

The leader checks only a few partitions at a time, because the first check of a segment opens it.
It skips a partition whose trim is in flight until the outcome is known, so trims do not pile up
while the cluster cannot commit.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple

from distlog.base.concurrency import shielded
from distlog.base.runtime import Clock, Worker
from distlog.base.tasks import Tasks
from distlog.base.throttle import Throttle
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.rounds import Job, Round
from distlog.errors import DistlogError
from distlog.state.commands import Command, TrimTopic
from distlog.state.machine import StateMachine
from distlog.state.results import TopicTrimmed
from distlog.state.topics import Partition, Topic
from distlog.storage.log import RetentionPlan

logger = logging.getLogger("distlog.consensus.retention")

# The number of partitions checked in one step of the event loop, and in one job of the worker.
PARTITIONS_PER_STEP = 32
# The oldest record may exceed the age limit by 1 / SLACK_PART of that limit.
SLACK_PART = 10


class Planned(NamedTuple):
    """A planned search for the new start offset of a partition."""

    partition_id: int
    plan: RetentionPlan
    # The start of the log that is searched.  A compacted partition has two logs, each with a plan.
    start_offset: int
    # If this is set, the result of `plan` counts only if it is beyond the result of this plan.
    threshold: RetentionPlan | None = None

    @property
    def is_blocking(self) -> bool:
        return self.plan.blocking or (self.threshold is not None and self.threshold.blocking)


class Answered(NamedTuple):
    """The new start offset of a partition, or the error with which the search failed."""

    partition_id: int
    start_offset: int | DistlogError


def plan_partitions(partitions: Sequence[Partition], clock: LeaderClock) -> list[Planned]:
    """Return a retention plan for each of `partitions` that has records and a retention limit."""
    planned = []
    for partition in partitions:
        retention = partition.topic.retention
        if not _is_limited(partition) or partition.start_offset == partition.log.next_offset:
            continue
        before_ms = _cutoff_ms(partition.topic, clock)
        promoted_ms = partition.topic.settings.configs.promoted_ms
        # After a jump of the clock, the cutoff lags behind for a while.
        # The records before the cutoff have then used up their slack.
        overdue_ms = clock.wall_ms() - retention.age_ms - retention.age_ms // SLACK_PART
        slack_ms = 0 if before_ms is None else max(0, before_ms - overdue_ms)
        size = retention.size
        for log in reversed(partition.logs):
            plain_size = 0 if promoted_ms else size
            plan = log.plan_retention(size=plain_size, before_ms=before_ms, slack_ms=slack_ms)
            planned.append(Planned(partition.partition_id, plan, log.start_offset))
            if size and promoted_ms:
                by_size = log.plan_retention(size=size)
                copied = log.plan_retention(before_ms=promoted_ms + 1)
                planned.append(Planned(partition.partition_id, by_size, log.start_offset, copied))
            if size and partition.clean is not None:
                # The clean log may keep the rest of the size limit.
                # A segment that is partly compacted does not count towards the limit.
                whole = [each for each in log.describe() if each.base_offset >= log.start_offset]
                size = max(1, size - sum(each.store_size for each in whole))
    return planned


def remote_trims(partitions: Sequence[Partition], clock: LeaderClock) -> list[Answered]:
    """Return the trims within the segments that only the object store has.

    These segments are trimmed only as a whole, and the archive's rows decide.
    """
    answered = []
    for partition in partitions:
        archive = partition.archive
        retention = partition.topic.retention
        if archive is None or not _is_limited(partition):
            continue
        before_ms = _cutoff_ms(partition.topic, clock)
        promoted_ms = partition.topic.settings.configs.promoted_ms
        size = partition.size
        start_offset = 0
        for each in islice(archive.segments, archive.number_at(partition.log.start_offset)):
            size -= each.listing.store_size
            is_old = before_ms is not None and each.last_ms < before_ms
            is_beyond_size = 0 < retention.size <= size
            if not is_old and not is_beyond_size:
                break
            if is_old or not promoted_ms or each.last_ms > promoted_ms:
                start_offset = each.listing.next_offset
        answered.append(Answered(partition.partition_id, start_offset))
    return answered


def _cutoff_ms(topic: Topic, clock: LeaderClock) -> int | None:
    """Return the time before which records have expired; None if no record expires now."""
    age_ms = topic.retention.age_ms
    return topic_cutoff_ms(topic, clock, age_ms) if age_ms else None


def topic_cutoff_ms(topic: Topic, clock: LeaderClock, age_ms: int) -> int | None:
    """Return the time before which a topic's records are older than `age_ms`; None if none is."""
    before_ms = clock.cutoff_ms(age_ms)
    promoted_ms = topic.settings.configs.promoted_ms
    if before_ms is None or (promoted_ms and before_ms <= promoted_ms):
        return None
    return before_ms


def _is_limited(partition: Partition) -> bool:
    settings = partition.topic.settings
    if settings.mirror_source is not None:
        # A mirror follows the trims of its source, which may keep records beyond the same limits.
        return False
    return bool(partition.topic.retention) and settings.retention_deletes


def answer_plans(planned: Sequence[Planned]) -> list[Answered]:
    """Run the plans, and return the trims that they ask for, and their errors.

    Blocks.  A plan that fails does not stop the other plans.
    """
    answered = []
    for partition_id, plan, before, threshold in planned:
        try:
            least = before if threshold is None else threshold.run()
            start_offset = plan.run()
            if start_offset > least:
                answered.append(Answered(partition_id, start_offset))
        except DistlogError as error:
            answered.append(Answered(partition_id, error))
    return answered


class Trimmer:
    """Proposes trims while this node leads.  It lives as long as the node."""

    def __init__(
        self,
        *,
        tasks: Tasks,
        clock: LeaderClock,
        worker: Worker,
        propose: Callable[[Command], asyncio.Future[Any]],
        interval_s: float,
    ) -> None:
        """Schedule the rounds.

        Args:
            propose: Proposes a command, and returns a future of its result, or raises at once.
            interval_s: The time between two rounds.
        """
        self._clock = clock
        self._worker = worker
        self._propose = propose
        self._job = Job(tasks, clock, interval_s)
        self._clock_watch = ClockWatch(clock)
        # Ids of the partitions with a proposed trim that has neither been applied nor failed.
        self._in_flight: set[int] = set()

    def tick(self, state: StateMachine, *, is_leader: bool) -> None:
        """Start a round when it is due.  Call it often, on every node."""

        def begin() -> Round | None:
            self._clock_watch.refresh(state.producers.now_ms)
            return self._run_round(state) if is_leader else None

        self._job.tick(begin)

    async def _run_round(self, state: StateMachine) -> None:
        ids = [each.partition_id for each in state.partitions() if _is_limited(each)]
        for first in range(0, len(ids), PARTITIONS_PER_STEP):
            if first:
                await self._job.next_tick()
            found = map(state.partition_by_id, ids[first : first + PARTITIONS_PER_STEP])
            partitions = [
                each
                for each in found
                if each is not None and each.partition_id not in self._in_flight
            ]
            planned = plan_partitions(partitions, self._clock)
            remote = remote_trims(partitions, self._clock)
            if any(each.is_blocking for each in planned):
                # A plan holds its segments until it has run, so it must not be cancelled.
                local = await shielded(self._worker.submit(answer_plans, planned))
            else:
                local = answer_plans(planned)
            # A local trim goes further, so it comes first.
            self._trim(state, [*local, *remote])

    def _trim(self, state: StateMachine, answered: Sequence[Answered]) -> None:
        for partition_id, start_offset in answered:
            # The partition may have been deleted or its policy changed meanwhile.
            partition = state.partition_by_id(partition_id)
            if partition is None or not _is_limited(partition):
                continue
            if isinstance(start_offset, DistlogError):
                logger.warning(
                    "retention failed and will be retried: fix the reported problem topic=%s "
                    "partition=%d problem=%s",
                    *partition.name,
                    start_offset,
                )
            elif start_offset > partition.start_offset and partition_id not in self._in_flight:
                self._trim_partition(partition, start_offset)

    def _trim_partition(self, partition: Partition, start_offset: int) -> None:
        try:
            proposed = self._propose(TrimTopic(partition.partition_id, start_offset))
        except DistlogError as error:
            # The next round tries again.
            logger.info(
                "trim not proposed topic=%s partition=%d problem=%s", *partition.name, error
            )
            return
        self._in_flight.add(partition.partition_id)
        proposed.add_done_callback(lambda done: self._log_outcome(partition, done))

    def _log_outcome(self, partition: Partition, done: asyncio.Future[Any]) -> None:
        self._in_flight.discard(partition.partition_id)
        if done.cancelled():
            return
        error = done.exception()
        result = None if error else done.result()
        if isinstance(result, TopicTrimmed):
            logger.info(
                "trimmed topic=%s partition=%d start_offset=%d",
                *partition.name,
                result.start_offset,
            )
        else:
            logger.info(
                "trim not confirmed topic=%s partition=%d problem=%s", *partition.name, error
            )


# --- Clock skew -----------------------------------------------------------------------------------
#
# If the log's timestamps are ahead of this node's clock, either this clock or a leader's is wrong.
#
# Timestamps in a log never decrease.
# So once a leader has accepted a clock that is a year ahead (leader_clock.py), every later record
# gets that timestamp, and retention by age keeps all these records for a year.


# Clocks of a cluster without NTP differ by seconds.
AHEAD_MAX_MS = 60_000
WARN_INTERVAL_S = 3600.0


class ClockWatch:
    """Warns, at most once an hour, when the log's timestamps are ahead of this node's clock."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._throttle = Throttle(WARN_INTERVAL_S)

    def refresh(self, log_ms: int) -> None:
        """Compare the clock with `log_ms`, the highest timestamp of any applied entry."""
        ahead_ms = log_ms - self._clock.wall_ms()
        if ahead_ms <= AHEAD_MAX_MS or not self._throttle.allows(self._clock.monotonic()):
            return
        logger.warning(
            "the clock of this node or of a leader is wrong: record timestamps are in the "
            "future, so retention by age keeps them longer. Set the clocks; to free space now, "
            "use --retention-size or `distlog topic trim` ahead_s=%d",
            ahead_ms // 1000,
        )
