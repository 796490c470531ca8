"""Retries or cancels single jobs, for an operator or a program.

    read the records -> check each job -> propose -> applied

A change is an ordinary outcome of a job that has no lock.  Nothing awaits between the checks and
the proposals, so no take comes between them.  After that, `Dispatcher.settling` keeps takes away.
The callers check permissions, and set timeouts.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, NamedTuple

from distlog.cluster.queues.coordinator import QueueCoordinator
from distlog.cluster.queues.dispatch import Dispatcher, is_for_another
from distlog.cluster.queues.running_queues import RunningQueue
from distlog.cluster.queues.shard_calls import SHARD_TIMEOUT_S, call_shards
from distlog.cluster.queues.task_names import task_in
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment, not_found
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.shards import Shards
from distlog.errors import DistlogError, InvalidRequest, NoLeader, OutcomeUnknown
from distlog.records.delays import due_ms_of
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition
from distlog.state.moves.queue_cutover import check_stayed
from distlog.state.queues.rows import Row, Status
from distlog.state.queues.table import Position
from distlog.state.topics import ForeignPartition, Partition

logger = logging.getLogger("distlog.consensus.queues")

# From this share of its limit of retries on, an unordered queue refuses changes that add rows.
RETRY_FULLNESS_MAX = 0.5
RETRY_DELAY_S = 0.5
# The start of the reason in the dead letter of a cancelled job.
CANCELLED = "The job was cancelled."
PENDING_TASK = (
    "the result of this Celery task stays pending: "
    "if a caller or a chord waits for a task, use Celery's `revoke` instead"
)


class Change(Enum):
    RETRY = "retry"
    CANCEL = "cancel"
    DEAD_LETTER = "dead_letter"


@dataclass(frozen=True, slots=True)
class NamedJob:
    """A job in a request.  `JobRef` in log.proto explains the fields."""

    partition: TopicPartition
    offset: int
    key: bytes | None = None
    attempt_count: int | None = None

    def __str__(self) -> str:
        return f"{self.partition.topic}:{self.partition.partition}:{self.offset}"


@dataclass(frozen=True, slots=True)
class ChangeRequest:
    queue: str
    change: Change
    # No job is named twice.
    jobs: Sequence[NamedJob]
    # The caller, for the log.
    subject: str = ""
    is_dry_run: bool = False


@dataclass(frozen=True, slots=True)
class JobAnswer:
    """`ChangedJob` in log.proto explains the fields."""

    result: str
    attempt_count: int = 0
    warning: str = ""


class RecordFacts(NamedTuple):
    """The parts of a job's record that the checks need.  Whole records could fill the memory."""

    # False for a gap, and for a dead letter that was sent back to another queue.
    is_job: bool = True
    due_ms: int = 0
    # True for a Celery task, whose `due_ms` is its eta.
    is_task: bool = False


CHANGE_JOBS = Method("ChangeJobs", ChangeRequest, list[JobAnswer])


class JobChanges:
    """Both ends of a change: shard 0's leader passes each job to the leader of its shard."""

    def __init__(
        self,
        attachment: Attachment,
        reads: TopicReads,
        shards: Shards,
        coordinator: QueueCoordinator,
        clock: LeaderClock,
    ) -> None:
        self._attachment = attachment
        self._reads = reads
        self._shards = shards
        self._coordinator = coordinator
        self._clock = clock
        shards.links.serve(CHANGE_JOBS, self._serve)

    async def change(self, request: ChangeRequest) -> list[JobAnswer]:
        """Change jobs of any shards, and answer for each, in order.

        After OutcomeUnknown some jobs may have changed; after any other error, none has.
        """
        self._coordinator.queue(request.queue)
        by_shard: defaultdict[int, list[NamedJob]] = defaultdict(list)
        for job in request.jobs:
            by_shard[self._partition(job).shard].append(job)
        if by_shard.keys() == {self._shards.number}:
            return await self._change_here(request)
        links = self._shards.links
        parts = {shard: replace(request, jobs=jobs) for shard, jobs in by_shard.items()}
        if len(parts) > 1:
            checks = {shard: replace(part, is_dry_run=True) for shard, part in parts.items()}
            await call_shards(links, CHANGE_JOBS, checks)
        answers: dict[NamedJob, JobAnswer] = {}
        for shard, part in parts.items():
            try:
                found = await links.call(shard, CHANGE_JOBS, part, SHARD_TIMEOUT_S)
            except DistlogError as error:
                raise _after_others(error) if answers else error from None
            answers.update(zip(part.jobs, found, strict=True))
        return [answers[job] for job in request.jobs]

    async def _serve(self, _origin: Origin, request: ChangeRequest) -> list[JobAnswer]:
        await self._shards.catch_up()
        await self._reads.confirm()
        return await self._change_here(request)

    async def _change_here(self, request: ChangeRequest) -> list[JobAnswer]:
        await self._coordinator.starts.complete(request.queue)
        facts = await self._read(request)
        queue = self._coordinator.queue(request.queue)
        if request.change is Change.DEAD_LETTER and not queue.settings.dead_letter_topic:
            raise InvalidRequest("dead_letter", "the queue has no dead-letter topic")
        answers = []
        changed = []
        rows: defaultdict[Dispatcher, list[Row]] = defaultdict(list)
        for job in request.jobs:
            dispatcher = self._dispatcher(request.queue, job)
            record = facts.get((dispatcher, job.offset))
            answer, row = self._decide(queue, dispatcher, job, request.change, record)
            answers.append(answer)
            if row is not None:
                changed.append(job)
                rows[dispatcher].append(row)
        if changed and not request.is_dry_run:
            logger.info(
                "changing jobs of a queue group=%r change=%s subject=%r jobs=%s",
                request.queue,
                request.change.value,
                request.subject,
                ",".join(map(str, changed)),
            )
            pending = []
            for dispatcher, own in rows.items():
                pending += self._propose(queue, dispatcher, own, request.change)
            await self._stored(pending)
        return answers

    # --- Checking --------------------------------------------------------------------------------

    def _partition(self, job: NamedJob) -> Partition | ForeignPartition:
        """Return the partition of a job, which may be on another shard."""
        partitions = self._attachment.topic(job.partition.topic).partitions
        if job.partition.partition >= len(partitions):
            raise not_found(job.partition)
        return partitions[job.partition.partition]

    def _dispatcher(self, name: str, job: NamedJob) -> Dispatcher:
        """Return the dispatcher of a job, or raise unless this leader knows the job's state."""
        running = self._coordinator.running
        queue = running.queue(name)
        partition = self._partition(job)
        if refused := check_stayed(self._attachment.state, [partition.partition_id]):
            raise refused
        dispatcher = running.dispatcher(name, queue, partition.partition_id)
        if dispatcher is None:
            raise _refusal(job, "is in a partition that the queue has not begun to read")
        if job.offset >= dispatcher.partition.log.next_offset:
            raise _refusal(job, "is beyond the end of its partition")
        if job.offset >= running.readable_end(queue, dispatcher.partition):
            refusal = _not_yet(f"the job {job} is behind an open transaction")
            refusal.transactional_id = self._reads.holder(job.partition, job.offset) or ""
            raise refusal
        if running.is_held_back(queue):
            raise _not_yet("the queue's new leader does not know yet which jobs are running")
        return dispatcher

    async def _read(self, request: ChangeRequest) -> dict[tuple[Dispatcher, int], RecordFacts]:
        """Describe the records that can be read, and refuse a record with another key."""
        jobs: defaultdict[Dispatcher, dict[int, NamedJob]] = defaultdict(dict)
        for job in request.jobs:
            jobs[self._dispatcher(request.queue, job)][job.offset] = job
        committed = self._coordinator.queue(request.queue).settings.reads_committed
        read_each = self._coordinator.records.read_each
        facts = {}
        for dispatcher, own in jobs.items():
            async for offset, record in read_each(dispatcher.partition, own, committed=committed):
                if record is not None and own[offset].key not in (None, record.key):
                    raise _refusal(own[offset], "has another key")
                facts[dispatcher, offset] = _facts_of(record, request.queue)
        return facts

    def _decide(
        self,
        queue: RunningQueue,
        dispatcher: Dispatcher,
        job: NamedJob,
        change: Change,
        record: RecordFacts | None,
    ) -> tuple[JobAnswer, Row | None]:
        """Return the answer for a job, and its present row if the job must change.

        Args:
            record: None if the record could not be read.
        """
        if (lock := dispatcher.locks.get(job.offset)) is not None:
            return JobAnswer("running", lock.row.delivery_count + 1), None
        row = dispatcher.position.row_at(job.offset)
        if row is None or job.offset < dispatcher.partition.start_offset:
            return JobAnswer("finished"), None
        if row.status == Status.FOLDED:
            # Such a row also covers finished jobs.
            raise _refusal(job, "is among the delayed jobs beyond the limit of the queue")
        if job.offset in dispatcher.settling:
            return JobAnswer("running", row.delivery_count), None
        if record is None and (job.key is not None or change is not Change.CANCEL):
            raise _not_yet(f"cannot read the job {job}; only a cancel without a key needs no read")
        record = record or RecordFacts()
        if row.is_new and not record.is_job:
            return JobAnswer("finished"), None
        answer = JobAnswer("done", row.delivery_count)
        if change is Change.RETRY:
            if not self._needs_retry(queue, job, row, record):
                return answer, None
        elif record.is_task:
            answer = replace(answer, warning=PENDING_TASK)
        # Retrying the jobs that have failed is the way out of a full queue.
        if not (change is Change.RETRY and row.delivery_count):
            self._check_room(queue, dispatcher.position, job)
        return answer, row

    def _needs_retry(
        self, queue: RunningQueue, job: NamedJob, row: Row, record: RecordFacts
    ) -> bool:
        """Tell whether a retry changes a job.  Raises InvalidRequest if the job would not run."""
        if job.attempt_count is not None and row.delivery_count > job.attempt_count:
            return False
        if row.status == Status.FAILED:
            raise _refusal(
                job, "has exhausted its retries or was rejected, and waits for its dead letter"
            )
        now_ms = self._clock.wall_ms()
        if record.is_task and record.due_ms > now_ms and not row.delivery_count:
            raise _refusal(job, "is a Celery task, which its worker would hold until its eta")
        due_ms = record.due_ms if row.is_new and queue.settings.has_delays else row.due_ms
        return due_ms > now_ms

    def _check_room(self, queue: RunningQueue, position: Position, job: NamedJob) -> None:
        """Keep scattered changes from reaching the limit at which the queue begins no jobs."""
        is_crowded = self._coordinator.capacity.retry_fullness(queue.stored) >= RETRY_FULLNESS_MAX
        if is_crowded and not queue.settings.is_ordered and _adds_row(position, job.offset):
            problem = "cannot change until workers have caught up: the queue has used half of its"
            raise _refusal(job, f"{problem} limit of retries")

    # --- Storing ---------------------------------------------------------------------------------

    def _propose(
        self, queue: RunningQueue, dispatcher: Dispatcher, rows: list[Row], change: Change
    ) -> list[asyncio.Future[Any]]:
        settling = self._coordinator.settling
        if change is Change.RETRY:
            # With the time 0 a row could be new, and the record's header would delay it again.
            now_ms = self._clock.wall_ms()
            return settling.store(dispatcher, [row._replace(due_ms=now_ms) for row in rows])
        if change is Change.CANCEL:
            return settling.cancel(dispatcher, rows)
        pending = []
        for row in rows:
            reason = f"{CANCELLED} {settling.errors.find(dispatcher, row.first)}".rstrip()
            pending.append(settling.fail(dispatcher, queue.settings, row, reason, is_final=False))
        return pending

    async def _stored(self, pending: Sequence[asyncio.Future[Any]]) -> None:
        try:
            await self._coordinator.stored(pending)
        except DistlogError as error:
            if all(map(_was_refused, pending)) or isinstance(error, OutcomeUnknown):
                raise
            raise _after_others(error) from None


def _facts_of(record: KafkaRecord | None, queue: str) -> RecordFacts:
    if record is None or (record.headers and is_for_another(record, queue)):
        return RecordFacts(is_job=False)
    is_task = task_in(record.value or b"") is not None
    return RecordFacts(due_ms=due_ms_of(record.headers), is_task=is_task)


def _adds_row(position: Position, offset: int) -> bool:
    """Tell whether a change of one job adds a row that counts towards the limit of retries."""
    if offset >= position.cursor:
        return offset > position.cursor
    (row,) = position.rows.between(offset, offset + 1)
    return row.first < offset < row.end - 1 and not row.is_delayed


def _was_refused(done: asyncio.Future[Any]) -> bool:
    return not done.cancelled() and not isinstance(done.exception(), OutcomeUnknown | None)


def _refusal(job: NamedJob, problem: str) -> InvalidRequest:
    return InvalidRequest("jobs", f"{job} {problem}")


def _not_yet(problem: str) -> NoLeader:
    """Return the error that every client retries."""
    return NoLeader(problem=problem, retry_delay_s=RETRY_DELAY_S)


def _after_others(error: DistlogError) -> OutcomeUnknown:
    return OutcomeUnknown(cause=f"some jobs may have changed, but then this failed: {error}")
