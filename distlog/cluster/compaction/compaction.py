"""Compaction on the leader.

The leader finds the partitions that are due, runs the cleaner on one partition at a time, and
proposes the cleaner's output.

    tick -> survey: measure each compacted partition [worker]
         -> the queue of due partitions, oldest first
         -> pass: cleaner [another process] -> BeginCleaning, AppendCleaned ..., FinishCleaning

Only the leader decides, by its own clock.  If it loses leadership, the pass ends, and the next
leader deletes the output and starts again.  A pass needs room for a second copy of the live
records, so the leader abandons the pass when any member is short of disk space.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import Any, Protocol

from distlog.base.backoff import Backoff
from distlog.base.disk import Disk
from distlog.base.runtime import Worker
from distlog.base.tasks import Tasks
from distlog.cluster.compaction.cleaner import (
    BATCH_SIZE,
    CleanBatch,
    CleaningJob,
    PassEnd,
    SegmentSource,
    Step,
    clean,
)
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.retention.retention import SLACK_PART, topic_cutoff_ms
from distlog.cluster.rounds import Job, paced
from distlog.errors import CorruptBatch, DistlogError, Overloaded
from distlog.records.block import PREFIX_SIZE
from distlog.records.kafka.append_time import append_time_of
from distlog.state.checkpoint import Role
from distlog.state.commands import (
    AbandonCleaning,
    AppendCleaned,
    BeginCleaning,
    Command,
    FinishCleaning,
)
from distlog.state.configs import Compaction
from distlog.state.machine import StateMachine
from distlog.state.topics import Partition
from distlog.state.transactions.aborted import Aborted
from distlog.storage.backlog import Backlog, measure_backlog
from distlog.storage.log import Log

logger = logging.getLogger("distlog.consensus.compaction")

# The dirty ratio counts only from this many dirty bytes on, or from the size of a segment if that
# is smaller.
DIRTY_SIZE_MIN = 1 << 20
# A pass rewrites the whole clean log.  Passes that `segment.ms` or tombstones ask for rewrite at
# most this many bytes a second on average.
IDLE_RATE_MAX = 256 << 10
# The longest pause before a partition's next pass after a failure.
# The first pause is one interval, and each further failure doubles it.
PAUSE_MAX_S = 600.0
# While clients write, a pass rests after each batch, for this multiple of the batch's commit time.
REST_FACTOR = 3
# The pass must keep up with the clients, so it rests only if it has written this many times as much
# as they have.  At the default dirty ratio, a pass needs to write up to twice as much.
LEAD_MIN = 4
# A pass that does not rest proposes the batches of this many steps together.
# These batches fit into one entry, and share its syncs.
STEP_COUNT_MAX = 7
# With LogAppendTime, each time has its own batch, often of one record.
# This many such batches count as one step.
APPEND_TIMES_PER_STEP = 32
# A pass waits this often for an overloaded node, with this pause, before the pass fails.
OVERLOADED_COUNT_MAX = 600
OVERLOADED_PAUSE_S = 0.1
# The partitions that a survey examines in one step of the event loop.
PARTITIONS_PER_STEP = 256


class Cleaner(Protocol):
    """Runs the passes of cleaner.py, one at a time."""

    def steps(self, job: CleaningJob) -> Iterator[Step]:
        """Return the steps of a pass.

        Take each step in the worker.  A step may raise DistlogError or OSError.
        """

    def interrupt(self) -> None:
        """Make a step that is running end soon."""

    def release(self) -> None:
        """Free everything that passes have used.  Call it in the worker."""


class LocalCleaner:
    """Runs passes in the worker's thread.

    That slows the event loop down, because the two threads share the interpreter's lock.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def steps(self, job: CleaningJob) -> Iterator[Step]:
        return clean(self._disk, job)

    def interrupt(self) -> None:
        """Do nothing, because steps are short."""

    def release(self) -> None:
        """Do nothing, because only the generator holds memory between two steps."""


@dataclass(frozen=True, slots=True)
class CompactionInterfaces:
    """The parts of a node that the `Compactor` uses."""

    cleaner: Cleaner
    # Called at most once, for the first pass.
    make_worker: Callable[[], Worker]
    # The bytes that a pass may still write to this node's disk.
    free_size: Callable[[], int]


class _ShortOfSpace(Exception):
    """A member's disk has no room for the output."""


class _Outcome(Enum):
    DONE = auto()
    # The pass has ended early, usually because its map was full.
    PARTIAL = auto()
    FAILED = auto()


@dataclass(slots=True)
class _Due:
    """A partition that waits for a pass, or is being cleaned.  Times are monotonic."""

    since: float
    dirty_size: int
    # The pauses after failures, and the end of the last one.
    backoff: Backoff
    retry_at: float = 0.0


class Compactor:
    """Compacts the partitions that this node leads.  It lives as long as the node."""

    def __init__(
        self,
        *,
        tasks: Tasks,
        interfaces: CompactionInterfaces,
        clock: LeaderClock,
        read_worker: Worker,
        propose: Callable[[Command], asyncio.Future[Any]],
        aborted: Callable[[Partition, int, int], Awaitable[Aborted]],
        short_members: Callable[[], list[str]],
        interval_s: float,
        rate_max: int,
    ) -> None:
        """Schedule the surveys.

        Args:
            propose: Proposes a command, and returns a future of its result, or raises at once.
            aborted: Returns the aborted ranges of a partition between two offsets.
            short_members: Returns the members whose disks are full.
            interval_s: The time between two surveys.
            rate_max: The bytes a second that passes may propose.
        """
        self._interfaces = interfaces
        self._clock = clock
        self._read_worker = read_worker
        self._propose = propose
        self._aborted = aborted
        self._short_members = short_members
        self._interval_s = interval_s
        self._rate_max = rate_max
        self._surveys = Job(tasks, clock, interval_s)
        self._passes = Job(tasks, clock, 0)
        # The due partitions by id, in the order in which they get their passes.
        self._queue: dict[int, _Due] = {}
        # By partition id: the start offset and the result of the last measurement.
        # If the measurement still reaches the stable offset, the partition is not read again.
        self._measured: dict[int, tuple[int, Backlog]] = {}
        # By partition id: the end of a dirty range in which a pass found no committed record.
        self._fruitless: dict[int, int] = {}
        # The partition that is in a pass, or None.
        self._current: Partition | None = None
        # Whether the cleaner has run since its last release, and so may hold a process.
        self._is_cleaner_used = False
        self.pass_counts: Counter[str] = Counter(finished=0, failed=0)
        # Totals of the finished passes: records examined and kept, and bytes written.
        self.read_count = 0
        self.kept_count = 0
        self.written_size = 0

    @cached_property
    def _worker(self) -> Worker:
        return self._interfaces.make_worker()

    @property
    def backlog_size(self) -> int:
        """The dirty bytes of the partitions that are due."""
        return sum(each.dirty_size for each in self._queue.values())

    @property
    def backlog_age_s(self) -> float:
        """The longest time for which a partition has been due."""
        now = self._clock.monotonic()
        return now - min((each.since for each in self._queue.values()), default=now)

    def tick(self, state: StateMachine) -> None:
        """Start a survey or the passes when they are due.  Call it often while this node leads."""
        self._surveys.tick(lambda: self._survey(state))
        self._passes.tick(lambda: None if self._next_due() is None else self._clean_all(state))

    def stop(self) -> None:
        """Forget the survey and the pass, because this node does not lead any more."""
        self._current = None
        self._queue.clear()
        self._release_cleaner()

    def _release_cleaner(self) -> None:
        if self._is_cleaner_used:
            self._is_cleaner_used = False
            self._interfaces.cleaner.interrupt()
            self._worker.submit(self._interfaces.cleaner.release)

    # --- Which partitions are due ----------------------------------------------------------------

    async def _survey(self, state: StateMachine) -> None:
        partitions = [
            partition
            for topic in state.topics()
            for partition in topic.own_partitions
            if topic.settings.compaction is not None or Role.CLEANING in partition.hidden
        ]
        known = {partition.partition_id for partition in partitions}
        for table in (self._queue, self._measured, self._fruitless):
            for partition_id in table.keys() - known:
                del table[partition_id]
        async for partition in paced(partitions, PARTITIONS_PER_STEP):
            if partition is not self._current:
                await self._abandon(partition)
            try:
                backlog = await self._backlog_if_due(state, partition)
            except DistlogError:
                # The pass reports the problem.
                backlog = Backlog(0, partition.log.size)
            if backlog is None:
                self._queue.pop(partition.partition_id, None)
            else:
                due = self._queue.setdefault(
                    partition.partition_id,
                    _Due(self._clock.monotonic(), 0, Backoff(self._interval_s, PAUSE_MAX_S)),
                )
                due.dirty_size = backlog.size

    async def _backlog_if_due(self, state: StateMachine, partition: Partition) -> Backlog | None:
        """Return the backlog that a pass may clean now, or None if no pass is due.

        Raises CorruptBatch and the errors of the disk.
        """
        settings = partition.topic.settings.compaction
        start = partition.log.start_offset
        if settings is None or not _may_clean(state, partition):
            return None
        backlog = await self._measure(partition, settings, state.stable_offset(partition))
        if not _may_clean(state, partition) or partition.log.start_offset != start:
            # The partition was trimmed or deleted meanwhile.  The next survey measures it again.
            return None
        return backlog if self._is_due(partition, settings, backlog) else None

    async def _measure(self, partition: Partition, settings: Compaction, end: int) -> Backlog:
        log = partition.log
        partition_id = partition.partition_id
        start = log.start_offset
        lag_ms = settings.min_lag_ms
        before_ms = topic_cutoff_ms(partition.topic, self._clock, lag_ms) if lag_ms else None
        is_paused = lag_ms and before_ms is None
        if start >= end or is_paused:
            return Backlog(start)
        known_start, backlog = self._measured.get(partition_id, (-1, Backlog(0)))
        is_old = before_ms is None or log.last_timestamp_ms <= before_ms
        if (known_start, backlog.end_offset) != (start, end) or not is_old:
            with log.hold(start, end):
                backlog = await self._read_worker.submit(
                    measure_backlog, log.frozen_segments(), start, end, before_ms
                )
            self._measured[partition_id] = start, backlog
        if self._fruitless.get(partition_id) == backlog.end_offset:
            return Backlog(start)
        return backlog

    def _is_due(self, partition: Partition, settings: Compaction, backlog: Backlog) -> bool:
        clean_size = partition.clean.size if partition.clean is not None else 0
        rest_ms = 1000 * clean_size // IDLE_RATE_MAX
        is_rested = not clean_size or self._has_passed(rest_ms, partition.tombstones.finished_ms)
        if is_rested and self._tombstone_horizon(partition):
            return True
        if not backlog.size:
            return False
        is_dirty = backlog.size >= settings.dirty_ratio * (backlog.size + clean_size)
        size_min = min(DIRTY_SIZE_MIN, partition.topic.limits.store_size_max)
        if is_dirty and backlog.size >= size_min:
            return True
        if (is_dirty or is_rested) and self._has_passed(settings.segment_ms, backlog.first_ms):
            return True
        return self._has_passed(settings.max_lag_ms, backlog.first_ms)

    def _has_passed(self, duration_ms: int, since_ms: int) -> bool:
        # A pass that comes early does no harm, so this needs no other node's clock.
        return since_ms + duration_ms <= self._clock.wall_ms()

    def _tombstone_horizon(self, partition: Partition) -> int:
        """Return the offset below which tombstones have expired, or 0 if none has expired."""
        settings = partition.topic.settings.compaction
        tombstones = partition.tombstones
        if settings is None:
            return 0
        cutoff_ms = topic_cutoff_ms(partition.topic, self._clock, settings.delete_retention_ms)
        horizon = 0 if cutoff_ms is None else tombstones.horizon(cutoff_ms)
        return horizon if horizon > max(tombstones.first_offset, partition.start_offset) else 0

    # --- Passes ----------------------------------------------------------------------------------

    def _next_due(self) -> int | None:
        now = self._clock.monotonic()
        return next((each for each, due in self._queue.items() if due.retry_at <= now), None)

    async def _clean_all(self, state: StateMachine) -> None:
        while (partition_id := self._next_due()) is not None:
            partition = state.partition_by_id(partition_id)
            self._current = partition
            outcome = _Outcome.DONE if partition is None else await self._try_pass(state, partition)
            self._current = None
            due = self._queue.pop(partition_id, None)
            if due is not None and outcome is not _Outcome.DONE:
                # The other partitions come first.
                self._queue[partition_id] = due
                if outcome is _Outcome.FAILED:
                    due.retry_at = self._clock.monotonic() + due.backoff.next_s()
        self._release_cleaner()

    async def _try_pass(self, state: StateMachine, partition: Partition) -> _Outcome:
        """Run a pass if it is still due."""
        try:
            backlog = await self._backlog_if_due(state, partition)
            if backlog is None:
                return _Outcome.DONE
            before = partition.log.start_offset
            await self._pass(state, partition, backlog.end_offset)
            is_partial = before < partition.log.start_offset < backlog.end_offset
            return _Outcome.PARTIAL if is_partial else _Outcome.DONE
        except (DistlogError, OSError, _ShortOfSpace) as error:
            self._release_cleaner()
            if isinstance(error, CorruptBatch):
                state.note_damaged(error.path)
            if _may_clean(state, partition) and partition.topic.settings.compaction is not None:
                self.pass_counts["failed"] += 1
                logger.warning(
                    "compaction failed and will be retried: fix the reported problem if it lasts "
                    "topic=%s partition=%d problem=%s",
                    *partition.name,
                    error,
                )
        await self._abandon(partition)
        return _Outcome.FAILED

    async def _pass(self, state: StateMachine, partition: Partition, end_offset: int) -> None:
        began_at = self._clock.monotonic()
        self._require_space(partition.clean.size if partition.clean is not None else 0)
        aborted = await self._aborted(partition, partition.log.start_offset, end_offset)
        if not _may_clean(state, partition):
            return
        job = plan_pass(partition, end_offset, self._tombstone_horizon(partition), aborted)
        with ExitStack() as held:
            for log in partition.logs:
                held.enter_context(log.hold(0, log.next_offset))
            log_id, end, size = await self._write_output(state, partition, job)
        if not log_id:
            self._fruitless[partition.partition_id] = end_offset
            return
        await self._commit(
            FinishCleaning(partition.partition_id, log_id, end.end_offset, end.tombstone_offset)
        )
        self.pass_counts["finished"] += 1
        self.read_count += end.read_count
        self.kept_count += end.kept_count
        self.written_size += size
        logger.info(
            "compacted topic=%s partition=%d end_offset=%d records=%d kept=%d size=%d "
            "duration_s=%.3f",
            *partition.name,
            end.end_offset,
            end.read_count,
            end.kept_count,
            size,
            self._clock.monotonic() - began_at,
        )

    async def _write_output(
        self, state: StateMachine, partition: Partition, job: CleaningJob
    ) -> tuple[int, PassEnd, int]:
        """Return the id of the output log or 0, the end of the pass, and the bytes written."""
        steps = self._interfaces.cleaner.steps(job)
        partition_id = partition.partition_id
        log_id = 0
        offset = job.start_offset
        size = 0
        appended_size = state.appended_size
        next_steps = self._worker.submit(_take, steps, 1)
        self._is_cleaner_used = True
        end = None
        try:
            while end is None:
                batches, end = await next_steps
                added_size = sum(each.block.size for each in batches)
                size += added_size
                client_size = state.appended_size - appended_size
                is_ahead = client_size > 0 and size >= LEAD_MIN * client_size
                if end is None:
                    # The cleaner continues while these batches are replicated.
                    next_steps = self._worker.submit(
                        _take, steps, 1 if is_ahead else STEP_COUNT_MAX
                    )
                if not batches:
                    continue
                self._require_space(added_size)
                if not log_id:
                    begun = await self._commit(BeginCleaning(partition_id, offset))
                    log_id = begun.log_id
                commands = []
                for block, time_ms, term in batches:
                    commands.append(
                        AppendCleaned(partition_id, log_id, offset, time_ms, term, block)
                    )
                    offset += block.record_count
                began_at = self._clock.monotonic()
                await self._commit(*commands)
                commit_s = self._clock.monotonic() - began_at
                rest_s = REST_FACTOR * commit_s if is_ahead else 0
                await asyncio.sleep(max(rest_s, added_size / self._rate_max - commit_s))
        finally:
            next_steps.cancel()
        return log_id, end, size

    async def _commit(self, *commands: Command) -> Any:
        """Propose commands together, and return the result of the last command.

        Raises the error of the first command that fails.
        """
        results: list[asyncio.Future[Any]] = []
        try:
            for command in commands:
                results.append(await self._admitted(command))
            return [await each for each in results][-1]
        finally:
            for each in results:
                each.cancel()

    async def _admitted(self, command: Command) -> asyncio.Future[Any]:
        """Propose a command.

        Wait while the node is overloaded, because failing would waste the pass.
        """
        for _ in range(OVERLOADED_COUNT_MAX):
            with suppress(Overloaded):
                return self._propose(command)
            await asyncio.sleep(OVERLOADED_PAUSE_S)
        return self._propose(command)

    def _require_space(self, size: int) -> None:
        if short := self._short_members():
            raise _ShortOfSpace(f"the disk of {', '.join(short)} is full")
        if self._interfaces.free_size() < size:
            raise _ShortOfSpace(
                "the leader's disk has no room for a second copy of the live records"
            )

    async def _abandon(self, partition: Partition) -> None:
        """Delete the output of an unfinished pass, if there is one.

        If that fails, the next survey tries again.
        """
        output = partition.hidden.get(Role.CLEANING)
        if output is not None:
            with suppress(DistlogError):
                await self._propose(AbandonCleaning(partition.partition_id, output.log_id))


def _take(steps: Iterator[Step], count: int) -> tuple[list[CleanBatch], PassEnd | None]:
    """Take up to `count` steps.

    Return their batches, and the end of the pass if a step has reached it.  Blocks.
    """
    batches: list[CleanBatch] = []
    size = 0
    left = count * APPEND_TIMES_PER_STEP
    for step in steps:
        if isinstance(step, PassEnd):
            return batches, step
        if step is not None:
            batches.append(step)
            size += step.block.size
        has_append_time = (
            step is not None and append_time_of(step.block.frames, PREFIX_SIZE) is not None
        )
        left -= 1 if has_append_time else APPEND_TIMES_PER_STEP
        # One batch with a large record is enough, because several would take much memory.
        if left <= 0 or size >= count * BATCH_SIZE:
            break
    return batches, None


def plan_pass(
    partition: Partition, end_offset: int, tombstone_horizon: int, aborted: Aborted
) -> CleaningJob:
    """Return the job of a pass up to `end_offset`.

    Raises CorruptBatch if a segment is set aside.
    """
    topic = partition.topic
    age_ms = topic.retention.age_ms if topic.settings.retention_deletes else 0
    return CleaningJob(
        clean=_sources(partition.clean) if partition.clean is not None else (),
        dirty=_sources(partition.log),
        start_offset=partition.start_offset,
        dirty_offset=partition.log.start_offset,
        end_offset=end_offset,
        tombstone_horizon=tombstone_horizon,
        period_ms=max(1, age_ms // SLACK_PART) if age_ms else 0,
        aborted=aborted.encoded(),
        has_append_time=topic.settings.configs.has_append_time,
    )


def _sources(log: Log) -> list[SegmentSource]:
    sources = []
    for each in log.frozen_segments():
        if each.quarantine is not None:
            raise CorruptBatch(**each.quarantine.fields())
        counts = (each.store_size, each.batch_count, each.unindexed_count)
        sources.append(SegmentSource(log.path, each.base_offset, each.next_offset, *counts))
    return sources


def _may_clean(state: StateMachine, partition: Partition) -> bool:
    """Tell whether this shard still has a partition, and no move copies its clean log."""
    is_moving = partition.partition_id in state.moves.moving_ids
    return state.partition_by_id(partition.partition_id) is partition and not is_moving
