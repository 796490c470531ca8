"""Lists the unfinished jobs of a queue that are running, retried or delayed, or that block a key.

The list has three *ranks*, so that a million delayed jobs cannot hide nine failing ones.  Each rank
is in the order of topics, partitions and offsets.  The leader keeps nothing between two pages, so a
job whose rank changes meanwhile can be missed.
"""

import asyncio
import contextlib
import heapq
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import chain, groupby
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from distlog.cluster.queues.coordinator import QueueCoordinator
from distlog.cluster.queues.dispatch import Dispatcher
from distlog.cluster.queues.task_names import task_in
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.rounds import paced
from distlog.errors import InvalidRequest
from distlog.state.queues.rows import RowArray, Status, are_delayed, are_folded
from distlog.state.queues.table import Position
from distlog.state.topics import Partition

# One step of the event loop looks at this many partitions, rows or single jobs.
PARTITIONS_PER_STEP = 256
ROWS_PER_STEP = 16_000
JOBS_PER_STEP = 500
# A page spends at most this time on the records of its jobs.
READING_S_MAX = 2.0
# A page leaves out longer keys.
KEY_SIZE_MAX = 4096
CURSOR = re.compile(r"([0-2]):([A-Za-z0-9._-]{1,249}):([0-9]{1,9}):([0-9]{1,19})")


class Rank(IntEnum):
    # An earlier delivery of the job has failed.
    HAS_FAILED = 0
    # The job runs for the first time, or blocks other jobs.
    IS_BUSY = 1
    IS_DELAYED = 2


class JobCursor(NamedTuple):
    """A position in the list."""

    rank: int = 0
    topic: str = ""
    partition: int = 0
    offset: int = 0

    @classmethod
    def parse(cls, text: str) -> JobCursor:
        """Return the cursor of `text`; "" is the start of the list.  Raises InvalidRequest."""
        if not text:
            return cls()
        if (found := CURSOR.fullmatch(text)) is None:
            raise InvalidRequest("cursor", "must be that of an earlier page of jobs")
        return cls(int(found[1]), found[2], int(found[3]), int(found[4]))

    def text(self) -> str:
        return f"{self.rank}:{self.topic}:{self.partition}:{self.offset}"


@dataclass(slots=True)
class JobView:
    """An unfinished job.  `UnfinishedJob` in log.proto explains the fields."""

    cursor: JobCursor
    state: str
    attempt_count: int
    due_ms: int
    member_id: str
    error: str
    blocked_count: int
    task_name: str = ""
    task_id: str = ""
    key: bytes | None = None
    is_key_known: bool = False


@dataclass(frozen=True, slots=True)
class JobQuery:
    queue: str
    topics: Sequence[str]
    # The page begins here.
    cursor: JobCursor
    count_max: int


class PartitionQueue(NamedTuple):
    """A queue in one partition."""

    partition: Partition
    position: Position
    # None until a worker has asked this leader for the partition's jobs.
    dispatcher: Dispatcher | None


class JobList:
    """This shard's part of the list.  `QueuesAcrossShards` joins the parts."""

    def __init__(self, coordinator: QueueCoordinator, clock: LeaderClock) -> None:
        self._coordinator = coordinator
        self._clock = clock

    async def page(self, query: JobQuery) -> list[JobView]:
        """Return the first jobs from the cursor on.  Raises QueueNotFound."""
        found = await self._find(query)
        local: defaultdict[Partition, dict[int, JobView]] = defaultdict(dict)
        for partition, job in found:
            # A key is not worth a download from the object store.
            if not partition.is_remote(job.cursor.offset):
                local[partition][job.cursor.offset] = job
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(READING_S_MAX):
                for partition, jobs in local.items():
                    await self._add_records(partition, jobs)
        return [job for _, job in found]

    async def _find(self, query: JobQuery) -> list[tuple[Partition, JobView]]:
        parts = self._partition_queues(query)
        found: list[tuple[Partition, JobView]] = []
        for rank in Rank:
            async for part in paced(parts, PARTITIONS_PER_STEP):
                start = JobCursor(rank, *part.partition.name)
                if start[:3] >= query.cursor[:3]:
                    first = max(start, query.cursor).offset
                    jobs = await self._jobs(part, rank, first, query.count_max - len(found))
                    found += [(part.partition, job) for job in jobs]
                if len(found) == query.count_max:
                    return found
        return found

    def _partition_queues(self, query: JobQuery) -> list[PartitionQueue]:
        queue = self._coordinator.queue(query.queue)
        parts = []
        for topic in self._coordinator.find_topics(query.topics):
            for partition in topic.own_partitions:
                position = queue.stored.positions.get(partition.partition_id)
                if position is not None:
                    dispatcher = queue.current_dispatcher(partition.partition_id)
                    parts.append(PartitionQueue(partition, position, dispatcher))
        return sorted(parts, key=lambda each: each.partition.name)

    async def _jobs(
        self, part: PartitionQueue, rank: Rank, first: int, count_max: int
    ) -> list[JobView]:
        """Return the first jobs of one rank in one partition, from an offset on."""
        jobs = []
        for offsets in self._candidates(part, rank, max(first, part.partition.start_offset)):
            for count, offset in enumerate(offsets, 1):
                job = self._job_at(part, offset)
                if job is not None and job.cursor.rank == rank:
                    jobs.append(job)
                if len(jobs) == count_max:
                    return jobs
                if count % JOBS_PER_STEP == 0:
                    await asyncio.sleep(0)
            await asyncio.sleep(0)
        return jobs

    def _candidates(self, part: PartitionQueue, rank: Rank, first: int) -> Iterator[Iterable[int]]:
        """Yield the offsets that may have a rank, ascending, and in parts that are quick to find.

        The position may change between two parts.
        """
        position = part.position
        dispatcher = part.dispatcher
        if rank is Rank.HAS_FAILED and position.rows.usage.retry_row_count:
            for rows, within in _parts_of(position, first, position.cursor):
                yield _offsets_of(rows[_have_failed(rows)], within)
        elif rank is Rank.IS_BUSY and dispatcher is not None:
            heads = () if dispatcher.lines is None else dispatcher.lines.blocking_heads()
            if busy := {*dispatcher.locks, *heads}:
                yield sorted([each for each in busy if each >= first])
        elif rank is Rank.IS_DELAYED:
            yield from self._delayed_candidates(position, first)

    def _delayed_candidates(self, position: Position, first: int) -> Iterator[Iterable[int]]:
        """As `_candidates`.  Unread jobs may lie between the jobs that have delayed rows."""
        now_ms = self._clock.wall_ms()
        pending_offsets = self._coordinator.unread_delays.pending_offsets
        if position.rows.usage.delayed_count:
            for rows, within in _parts_of(position, first, position.cursor):
                read = _offsets_of(rows[are_delayed(rows) & (rows["due_ms"] > now_ms)], within)
                unread = pending_offsets(position, within, now_ms, ROWS_PER_STEP)
                # A job that a worker has just reached is in both.
                merged = heapq.merge(read, chain.from_iterable(unread))
                yield (offset for offset, _ in groupby(merged))
                first = within.stop
        yield from pending_offsets(position, range(first, 1 << 64), now_ms, ROWS_PER_STEP)

    def _job_at(self, part: PartitionQueue, offset: int) -> JobView | None:
        """Describe a job; None if it is finished, or only waits for a worker."""
        partition, position, dispatcher = part
        lock = None if dispatcher is None else dispatcher.locks.get(offset)
        # In an embedded log, the position has the row that a locked job would have after a crash.
        row = position.row_at(offset) if lock is None else lock.row
        if row is None or row.status == Status.FOLDED:
            return None
        error = ""
        blocked_count = 0
        if dispatcher is not None:
            error = self._coordinator.settling.errors.find(dispatcher, offset)
            blocked_count = 0 if dispatcher.lines is None else dispatcher.lines.count_behind(offset)
        due_ms = row.due_ms
        if row.is_new:
            due_ms = self._coordinator.unread_delays.due_ms(position, offset)
        if lock is not None:
            state = "running"
            due_ms = 0
        elif row.status == Status.FAILED:
            state = "failed"
        elif row.delivery_count:
            state = "retried"
        elif due_ms > self._clock.wall_ms():
            state = "delayed"
        elif blocked_count:
            state = "waiting"
        else:
            return None
        if row.delivery_count or state == "failed":
            rank = Rank.HAS_FAILED
        elif state == "running" or blocked_count:
            rank = Rank.IS_BUSY
        else:
            rank = Rank.IS_DELAYED
        return JobView(
            cursor=JobCursor(int(rank), *partition.name, offset),
            state=state,
            attempt_count=row.delivery_count if lock is None else row.delivery_count + 1,
            due_ms=due_ms,
            member_id="" if lock is None else lock.member.member_id,
            error=error,
            blocked_count=blocked_count,
        )

    async def _add_records(self, partition: Partition, jobs: dict[int, JobView]) -> None:
        """Give jobs their keys, and Celery's tasks their names and ids."""
        records = self._coordinator.records.read_each(partition, jobs, committed=False)
        has_tasks = True
        async for offset, record in records:
            if record is None:
                continue
            job = jobs[offset]
            if len(record.key or b"") <= KEY_SIZE_MAX:
                job.key = record.key
                job.is_key_known = True
            if has_tasks and (task := task_in(record.value or b"")):
                job.task_name = task.name
                job.task_id = task.id
            else:
                has_tasks = False


def _have_failed(rows: RowArray) -> npt.NDArray[np.bool_]:
    has_failed: npt.NDArray[np.bool_] = rows["status"] == Status.FAILED
    return has_failed | ((rows["delivery_count"] > 0) & ~are_folded(rows))


def _parts_of(position: Position, first: int, end: int) -> Iterator[tuple[RowArray, range]]:
    """Yield the rows of [first, end) in parts, each with its share of that range."""
    while first < end and len(rows := position.rows.next_rows(first, ROWS_PER_STEP)):
        stop = min(end, int(rows["end"][-1]))
        yield rows, range(first, stop)
        first = stop


def _offsets_of(rows: RowArray, within: range) -> Iterable[int]:
    firsts = np.maximum(rows["first"], within.start).tolist()
    ends = np.minimum(rows["end"], within.stop).tolist()
    return chain.from_iterable(map(range, firsts, ends, strict=False))
