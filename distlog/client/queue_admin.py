"""The calls that describe and change queues, and their values."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.client.group_values import OffsetReset, reset_of
from distlog.client.transaction_admin import values_of
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.nodes import feature_attempt
from distlog.client.transport.routing import Routing
from distlog.errors import GroupNotFound

# The most jobs in one page.
JOB_COUNT_MAX = 200

_attempt = partial(feature_attempt, stub="queues", feature="Queues")


@dataclass(frozen=True, slots=True)
class QueueSummary:
    """A queue, with the totals of its partitions.

    Attributes:
        name: The name of the queue.
        topics: The names of the topics.
        worker_count: The number of workers.
        waiting_count: The number of jobs that wait for a worker.
        locked_count: The number of jobs that workers have locked.
        delayed_count: The number of jobs that are not due yet.
        dead_count: The dead letters that were not sent back.
        oldest_age_ms: How long the oldest waiting or locked job has been due.
        fullness: The used share of the limit of retries.  At 1, the queue hands out no new jobs.
            For an ordered queue, it is the share of the look-ahead in the fullest partition.
        problem: Why the last dead letter could not be written; "" if it was written.  An ordered
            queue also reports a job that it cannot read.
        delay_fullness: The used share of the limit of delayed jobs.  From 1 on, new delayed jobs
            are refused, and the delayed jobs of Kafka's producers may come late.
        is_ordered: Whether the queue runs the jobs of each key in order.
        blocked_count: How many of the waiting jobs are behind an earlier job of their key.
    """

    name: str
    topics: tuple[str, ...]
    worker_count: int
    waiting_count: int
    locked_count: int
    delayed_count: int
    dead_count: int
    oldest_age_ms: int
    fullness: float
    problem: str
    delay_fullness: float = field(default=0.0, kw_only=True)
    is_ordered: bool = field(default=False, kw_only=True)
    blocked_count: int = field(default=0, kw_only=True)


@dataclass(frozen=True, slots=True)
class QueuePartition:
    """The jobs of a queue in one partition.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
        start_offset: All jobs before this offset are finished.
        end_offset: One past the last job.
        waiting_count: The number of jobs that wait for a worker.  It includes gaps.
        locked_count: The number of jobs that workers have locked.
        delayed_count: The number of jobs that are not due yet.
        dead_count: The dead letters that were not sent back.
        oldest_age_ms: How long the oldest waiting or locked job has been due.
        blocked_count: How many of the waiting jobs are behind an earlier job of their key.  It
            counts only the jobs that the leader has read, which it does while a worker asks.
    """

    topic: str
    partition: int
    start_offset: int
    end_offset: int
    waiting_count: int
    locked_count: int
    delayed_count: int
    dead_count: int
    oldest_age_ms: int
    blocked_count: int = field(default=0, kw_only=True)


@dataclass(frozen=True, slots=True)
class QueueMember:
    """A worker of a queue.

    Attributes:
        member_id: The id of the member.
        client_id: The name that the client gave itself.
        host: The host that the member connects from.
        locked_count: The number of jobs that this worker has locked.
    """

    member_id: str
    client_id: str
    host: str
    locked_count: int


@dataclass(frozen=True, slots=True)
class QueueDescription(QueueSummary):
    """A queue with all its settings, its workers and its partitions.

    Attributes:
        configs: The settings, by Kafka's names.
        workers: The workers of the queue.
        partitions: The jobs in each partition.
    """

    configs: Mapping[str, str]
    workers: tuple[QueueMember, ...]
    partitions: tuple[QueuePartition, ...]


@dataclass(frozen=True, slots=True)
class UnfinishedJob:
    """A job that is running, retried or delayed, or that blocks its key.

    Attributes:
        topic: The name of the topic.
        partition: The number of the partition.
        offset: The offset of the job's record.
        state: "running" while a worker has locked the job, "retried" before its next attempt, or
            "delayed" by its producer.  A "failed" job waits for its dead letter.  A "waiting" job
            waits for a worker, and blocks other jobs.
        attempt_count: The number of its deliveries, including the one that is running.
        due_ms: The earliest time of the next attempt, in milliseconds since the Unix epoch; 0 if
            there is none.
        member_id: The id of the worker that has locked the job, or "".
        error: The reason of its last failure; "" if the worker gave none, or the leader has
            forgotten it.
        blocked_count: The number of later jobs of its key, in an ordered queue.
        task_name: The name of a Celery task; otherwise "".
        task_id: The id of a Celery task; otherwise "".
    """

    topic: str
    partition: int
    offset: int
    state: str
    attempt_count: int
    due_ms: int
    member_id: str
    error: str
    blocked_count: int
    task_name: str
    task_id: str


@dataclass(frozen=True, slots=True)
class JobPage:
    """One page of the unfinished jobs of a queue.

    Attributes:
        jobs: The jobs of this page.
        cursor: Pass it to `list_jobs` for the next page; "" on the last page.
        time_ms: The leader's time, with which it compares `due_ms`.
    """

    jobs: tuple[UnfinishedJob, ...]
    cursor: str
    time_ms: int


@dataclass(frozen=True, slots=True)
class RedriveResult:
    """The numbers of dead letters that were sent back, and that were skipped.

    The counts may miss a step whose response was lost.

    Attributes:
        sent_count: The number of letters that were sent back.
        skipped_count: The number of letters that were skipped.
        refusal: Names the first dead letter that cannot go back, and the cause; "" if there is
            none.
    """

    sent_count: int
    skipped_count: int
    refusal: str


class QueueAdmin:
    """Sends the calls about queues, which `Client` documents.  Each call is safe to retry."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing

    async def _call(self, method: str, request: object, deadline: Deadline) -> Any:
        return await retries.at_leader(self._routing, _attempt(method, request), deadline)

    async def list(self, deadline: Deadline) -> Sequence[QueueSummary]:
        response = await self._call("ListQueues", log_pb2.ListQueuesRequest(), deadline)
        return [QueueSummary(**_summary(each)) for each in response.queues]

    async def describe(self, group: str, deadline: Deadline) -> QueueDescription:
        found = await self._call(
            "DescribeQueue", log_pb2.DescribeQueueRequest(group=group), deadline
        )
        return QueueDescription(
            **_summary(found.queue),
            configs=dict(sorted(found.configs.items())),
            workers=tuple(QueueMember(**values_of(QueueMember, each)) for each in found.workers),
            partitions=tuple(
                QueuePartition(**values_of(QueuePartition, each)) for each in found.partitions
            ),
        )

    async def list_jobs(self, request: log_pb2.ListJobsRequest, deadline: Deadline) -> JobPage:
        attempt = _attempt("ListJobs", request, feature="Lists of jobs")
        page = await retries.at_leader(self._routing, attempt, deadline)
        jobs = tuple(UnfinishedJob(**values_of(UnfinishedJob, each)) for each in page.jobs)
        return JobPage(jobs, page.cursor, page.time_ms)

    async def configure(self, group: str, configs: Mapping[str, str], deadline: Deadline) -> bool:
        request = log_pb2.ConfigureQueueRequest(group=group, configs=configs)
        return bool((await self._call("ConfigureQueue", request, deadline)).is_new)

    async def reset(
        self, request: log_pb2.ResetOffsetsRequest, deadline: Deadline
    ) -> Sequence[OffsetReset]:
        response = await self._call("ResetQueue", request, deadline)
        return [reset_of(each) for each in response.resets]

    async def delete(self, group: str, deadline: Deadline) -> None:
        request = log_pb2.DeleteQueueRequest(group=group)
        await retries.change(
            self._routing, _attempt("DeleteQueue", request), deadline, already_done=GroupNotFound
        )

    async def redrive(
        self, group: str, skips: bool, deadline: Callable[[], Deadline]
    ) -> RedriveResult:
        """Send the dead letters back in steps.  `deadline` returns the deadline of one step."""
        total = RedriveResult(0, 0, "")
        ends = dict[int, int]()
        while True:
            request = log_pb2.RedriveQueueRequest(group=group, ends=ends, skips=skips)
            step = await self._call("RedriveQueue", request, deadline())
            total = RedriveResult(
                total.sent_count + step.sent_count,
                total.skipped_count + step.skipped_count,
                total.refusal or step.refusal,
            )
            ends = dict(step.ends)
            if not ends:
                return total


def _summary(message: log_pb2.QueueSummary) -> dict[str, Any]:
    return values_of(QueueSummary, message) | {"topics": tuple(message.topics)}
