"""One `Work` call: the stream of one worker of a queue.

    requests -> _read -> settle -> _confirm -> confirmations, in the order of the requests
                  +-> credit -> _deliver -> take -> jobs

A member outlives its broken stream by `LINGER_S`.  The member's next stream names the jobs that the
worker has received, and the node returns its other locked jobs to the queue.

A worker joins at shard 0, whose confirmations name the shards of its topics.  The worker keeps
another stream to each data shard among them.  After a move, shard 0 names the shards at once.

A move that ends a worker's locks also ends its stream.  The worker then drops its prefetched jobs,
and learns from its next stream which locks it has lost.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER, data_shards_in
from distlog.base.tasks import Tasks, left_to_caller
from distlog.cluster.queues.coordinator import TOPIC_COUNT_MAX
from distlog.cluster.queues.dispatch import Delivery, Member
from distlog.cluster.queues.outcomes import Action, Outcome
from distlog.cluster.queues.record_cache import size_of
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import GroupMemberUnknown, InvalidRequest, NoLeader
from distlog.security.operations import Operation
from distlog.server.common.deadlines import (
    RETRY_DELAY_S,
    confirm,
    confirm_leadership,
    write_deadline,
)
from distlog.server.common.gate import DEFAULT_TOPIC, Access
from distlog.server.common.limits import ServerLimits
from distlog.server.common.queue_rights import check_new_topic
from distlog.server.common.quotas import RECORD_S, ROUND_S, QuotaWait
from distlog.server.grpc.groups.group_service import host_of
from distlog.server.grpc.handling.context import StreamContext
from distlog.server.grpc.handling.read_budget import Reader
from distlog.server.grpc.handling.requests import check_topic, parse, several_partitions
from distlog.server.grpc.handling.throttling import MESSAGE_S, stream_meter
from distlog.server.grpc.log.rendering import READ_SIZE, headers_of
from distlog.server.grpc.queues.worker_configs import (
    WorkerOffer,
    check_default_dead_letters,
    choose_dead_letters,
    offer_configs,
    warn_of_conflicts,
)
from distlog.state.groups.stored import NAME_SIZE_MAX, check_group_name, is_group_name
from distlog.state.metadata.queue_metadata import shards_of
from distlog.state.moves.queue_cutover import moving
from distlog.state.queues.settings import CONFIGS
from distlog.state.topics import ForeignPartition

LINGER_S = 3.0
# A stream ends if no request comes for this time, plus the time of a lock.
SILENCE_S = 10.0
# Limit of the jobs that one request names.
NAMED_COUNT_MAX = 10_000
# Limit of the jobs that one response carries.
DELIVERED_COUNT_MAX = 500
# With this many unconfirmed requests, the node stops reading the stream.
UNCONFIRMED_COUNT_MAX = 64
# The length of one wait for jobs.
WAIT_S = 10.0
# The same for a worker that wants to know when the queue is empty.
EMPTY_WAIT_S = 0.05
ACTIONS = {
    log_pb2.JOB_ACTION_ACCEPT: Action.ACCEPT,
    log_pb2.JOB_ACTION_RETRY: Action.RETRY,
    log_pb2.JOB_ACTION_REJECT: Action.REJECT,
    log_pb2.JOB_ACTION_RETURN: Action.RETURN,
}


class Unconfirmed(NamedTuple):
    """A request whose outcomes are on their way to a majority."""

    # The proposals that must be stored before the request is confirmed.
    pending: Sequence[asyncio.Future[Any]]
    # The jobs of the request whose locks the worker had lost.
    lost: Sequence[tuple[int, int]]
    # Whether the worker may begin jobs of an ordered queue on this confirmation.
    grants_starts: bool
    # Whether the worker leaves with this request.
    is_last: bool


class WorkCall:
    """The state of one stream."""

    def __init__(
        self,
        log: ReplicatedLog,
        limits: ServerLimits,
        calls: dict[Member, WorkCall],
        access: Access,
        context: StreamContext,
        reader: Reader,
    ) -> None:
        """Prepare one stream.  `calls` holds the current stream of each member."""
        self._log = log
        self._limits = limits
        self._calls = calls
        self._access = access
        self._context = context
        self._reader = reader
        self._member: Member
        self._tasks = Tasks(left_to_caller)
        self._unconfirmed: asyncio.Queue[Unconfirmed] = asyncio.Queue(UNCONFIRMED_COUNT_MAX)
        # gRPC allows one write at a time.
        self._writing = asyncio.Lock()
        # How many jobs this stream has delivered, and how many the worker has asked for in total.
        self._delivered_count = 0
        self._delivered_count_max = 0
        # The time of the last request.
        self._heard_s = 0.0
        # Set by each request.
        self._heard = asyncio.Event()
        # From the queue's settings at the last request.
        self._lock_s = 0.0
        self._is_ordered = False
        self._attempts = 0
        # Whether the worker opens streams to data shards, and the shards of its topics.
        self._knows_shards = False
        self._shards: Sequence[int] = ()
        # A warning about the worker's settings, which the first confirmation carries.
        self._warning = ""
        # The jobs of earlier streams whose locks are lost, for the first confirmation too.
        self._unlocked: Sequence[tuple[int, int]] = ()

    async def run(self) -> None:
        """Serve the stream to its end.  Raises the error that it ends with."""
        producing = self._access.for_operation(Operation.WRITE_RECORDS)
        async with self._access.watched(), producing.watched():
            if (request := await self._next_request()) is None:
                return
            if not request.HasField("join"):
                raise InvalidRequest("join", "the first request must have it")
            held = _named(request.join.held)
            offer = await self._check(request.join, producing)
            # As in `ConsumeCalls._send_records`.
            await self._context.send_initial_metadata(())
            async with write_deadline(self._limits.write_timeout_s):
                self._member = await self._join(request.join, offer, producing)
            await self._serve(request, held)

    # --- Joining ---

    async def _check(self, join: log_pb2.JoinQueue, producing: Access) -> WorkerOffer:
        """Check a request to join, and return its topics and settings.

        Raises InvalidRequest and NotAuthorized, without looking up any topic.
        """
        check_group_name(join.group)
        if not is_group_name(join.member_id) or not is_group_name(join.client_id or "none"):
            problem = f"its ids are 1 to {NAME_SIZE_MAX} bytes of UTF-8 without control characters"
            raise InvalidRequest("member", problem)
        if not 0 < len(join.topics) <= TOPIC_COUNT_MAX:
            raise InvalidRequest("topics", f"name 1 to {TOPIC_COUNT_MAX}")
        if max(len(join.configs), len(join.default_configs)) > len(CONFIGS):
            raise InvalidRequest("configs", f"a queue has only {len(CONFIGS)} settings")
        topics = [each or DEFAULT_TOPIC for each in join.topics]
        offer = WorkerOffer.of(join, topics)
        dead_letters = offer.named_dead_letters or ""
        for each in (*topics, dead_letters):
            check_topic(each)
        self._access.check_group(join.group)
        await self._access.check_each(topics)
        if dead_letters:
            producing.check(dead_letters)
        if dead_letters in topics:
            raise InvalidRequest("dead_letters", "must not be a topic of the jobs")
        return offer

    async def _join(self, join: log_pb2.JoinQueue, offer: WorkerOffer, producing: Access) -> Member:
        log = self._log
        topics = offer.topics
        self._knows_shards = join.HasField("shard")
        if join.shard != log.shards.number:
            if join.shard == CONTROLLER:
                log.shards.require_controller()
            problem = f"this node is of shard {log.shards.number}, not of {join.shard}"
            raise NoLeader(problem, RETRY_DELAY_S)
        await confirm_leadership(log, self._limits.read_timeout_s)
        offers_configs = False
        if join.shard == CONTROLLER:
            for each in topics:
                # Raises TopicNotFound.
                log.reads.partition_count(each)
            offers_configs = not join.is_rejoin or log.queue_admin.configs(join.group) is None
        elif not join.is_rejoin:
            # The worker has just given its settings to shard 0.  No job may run under older ones.
            await log.shards.catch_up()
        if log.shards.is_sharded:
            self._find_shards(topics)
        if offers_configs:
            await offer_configs(log, self._access, producing, offer)
        elif join.shard == CONTROLLER:
            check_default_dead_letters(producing, offer, log.queue_admin.configs(join.group) or {})
        member = await log.queues.join(
            join.group,
            join.member_id,
            topics,
            subject=self._access.subject,
            client_id=join.client_id,
            client_host=host_of(self._context.peer()),
            session_s=LINGER_S,
            check_new_topic=partial(check_new_topic, self._access),
        )
        if join.shard == CONTROLLER:
            await choose_dead_letters(log, self._access, offer)
        if offers_configs:
            # Compare only after the join: a worker of another topic may have started at the same
            # time.
            self._warning = warn_of_conflicts(log, offer)
        return member

    def _find_shards(self, names: Sequence[str]) -> None:
        """Note the shards of the topics.  Raises WrongShard if the worker would miss jobs."""
        topics = self._log.queues.find_topics(names)
        self._shards = shards_of(topics)
        if not self._knows_shards and data_shards_in(self._shards):
            partitions = (each for topic in topics for each in topic.partitions)
            foreign = next(each for each in partitions if isinstance(each, ForeignPartition))
            raise foreign.refusal(self._log.shards.number)

    async def _serve(self, first: log_pb2.WorkRequest, held: Sequence[tuple[int, int]]) -> None:
        queues = self._log.queues
        member = self._member
        if (earlier := self._calls.get(member)) is not None:
            earlier._cancel()
        self._calls[member] = self
        try:
            member.reports_starts = first.join.reports_starts
            member.priorities = {each: first.join.priorities.get(each, 0) for each in member.topics}
            self._return(_locked(member).difference(held))
            self._resume(held, first)
            self._unconfirmed.put_nowait(self._settle(first))
            tasks = [self._tasks.start(self._confirm())]
            if not first.leaves:
                tasks.append(self._tasks.start(self._read()))
                tasks.append(self._tasks.start(self._deliver(first.join.reports_empty)))
                tasks.append(self._tasks.start(self._follow_moves()))
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if self._calls.get(member) is not self:
                raise GroupMemberUnknown(member.queue, member.member_id)
            for task in done:
                task.result()
        finally:
            self._cancel()
            if self._calls.get(member) is self:
                del self._calls[member]
                queues.linger(member, LINGER_S)
            await self._tasks.wait()

    async def _follow_moves(self) -> None:
        """Tell the worker of new shards at once.  Raises ShardUnavailable if it has lost locks.

        The error ends the stream, so the worker drops its reserved jobs, even those of partitions
        that stay.  Its next stream names the lost locks.
        """
        while not self._member.has_revoked_lock:
            await self._log.queues.cutover.moved.wait()
            if not (self._shards or self._log.shards.is_sharded):
                continue
            old_shards = self._shards
            self._find_shards(self._member.topics)
            self._member.isolation.is_spread = len(self._shards) > 1
            if self._shards != old_shards and self._log.shards.is_controller:
                await self._write(log_pb2.WorkResponse(shards=self._shards))
        raise moving(self._log.shards.number, "a partition with jobs of this worker")

    def _resume(self, held: Sequence[tuple[int, int]], first: log_pb2.WorkRequest) -> None:
        """Lock the jobs of the worker's earlier streams, and note those that it has lost."""
        resumed = self._log.queues.resume(self._member, held)
        settled = set(_named([each.jobs for each in first.outcomes]))
        self._unlocked = [
            job
            for job, has_lock in zip(held, resumed, strict=True)
            if not has_lock and job not in settled
        ]

    def _cancel(self) -> None:
        self._tasks.cancel()

    # --- Outcomes ---

    async def _next_request(self) -> log_pb2.WorkRequest | None:
        """Return the next request; None if the worker has closed the stream, or is silent."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._lock_s + SILENCE_S):
                data = await self._context.read()
            return None if data is grpc.aio.EOF else parse(log_pb2.WorkRequest, data)
        return None

    async def _read(self) -> None:
        while (request := await self._next_request()) is not None:
            if request.HasField("join"):
                raise InvalidRequest("join", "only the first request may have it")
            unconfirmed = self._settle(request)
            if (meter := stream_meter()) is not None:
                # Outcomes and renewals are charged but never wait, so a quota cannot cost a lock.
                round_s = ROUND_S if unconfirmed.pending else 0.0
                meter.worked(MESSAGE_S + round_s)
            if request.outcomes or request.renews or request.leaves:
                await self._unconfirmed.put(unconfirmed)
            if request.leaves:
                break
        self._delivered_count_max = 0
        await self._unconfirmed.join()

    def _settle(self, request: log_pb2.WorkRequest) -> Unconfirmed:
        queues = self._log.queues
        member = self._member
        outcomes = _outcomes(request.outcomes)
        started = _named(request.started)
        counted, pending = queues.settle(member, outcomes, accepts_late=True)
        if started:
            pending = [*pending, *queues.begin(member, started)]
        settings = queues.queue(member.queue).settings
        self._lock_s = settings.lock_ms / 1000
        self._is_ordered = settings.is_ordered
        self._attempts = settings.delivery_count_max
        member.session_s = self._lock_s + SILENCE_S + LINGER_S
        if self._log.shards.is_sharded:
            if request.renews:
                # A topic may have gained partitions on another shard.
                self._find_shards(member.topics)
            member.isolation.is_spread = len(self._shards) > 1
            queues.note_foreign_jobs(
                member, has_lost=request.has_lost_job, has_trial=request.has_trial_job
            )
        if request.renews:
            queues.renew(member)
        self._delivered_count_max = request.job_count_max
        self._heard_s = self._log.clock.monotonic()
        self._heard.set()
        if request.leaves:
            # The jobs that are still locked were on their way to the worker.
            pending = [*pending, *self._return(_locked(member))]
            queues.leave(member)
        lost = [each[:2] for each, counts in zip(outcomes, counted, strict=True) if not counts]
        grants_starts = self._is_ordered and request.renews and bool(started) and not request.leaves
        if grants_starts:
            lost += [each for each in started if not queues.has_lock(member, *each)]
        return Unconfirmed(pending, lost, grants_starts, request.leaves)

    def _return(self, jobs: Iterable[tuple[int, int]]) -> Sequence[asyncio.Future[Any]]:
        outcomes = [Outcome(*each, Action.RETURN) for each in jobs]
        _, futures = self._log.queues.settle(self._member, outcomes)
        return futures

    async def _confirm(self) -> None:
        while True:
            pending, lost, grants_starts, is_last = await self._unconfirmed.get()
            if pending:
                async with write_deadline(self._limits.write_timeout_s):
                    await self._log.queues.stored(pending)
            elif grants_starts:
                # A successor of this leader may have finished these jobs.
                await confirm_leadership(self._log, self._limits.read_timeout_s)
            response = log_pb2.WorkResponse()
            response.confirmation.lock_ms = int(self._lock_s * 1000)
            response.confirmation.is_ordered = self._is_ordered
            response.confirmation.delivery_count_max = self._attempts
            response.confirmation.warning = self._warning
            self._warning = ""
            if self._shards and self._log.shards.is_controller:
                response.confirmation.shards.extend(self._shards)
            for partition_id, offset in (*lost, *self._unlocked):
                response.confirmation.lost.add(partition_id=partition_id, offsets=[offset])
            self._unlocked = ()
            await self._write(response)
            self._unconfirmed.task_done()
            if is_last:
                return

    # --- Jobs ---

    @property
    def _credit(self) -> int:
        """The number of further jobs that the worker wants.

        A worker that has missed its renewals gets no credit, because it would only lose the jobs.
        """
        is_silent = self._log.clock.monotonic() - self._heard_s > self._lock_s * 2 / 3
        return 0 if is_silent else max(0, self._delivered_count_max - self._delivered_count)

    async def _until_credit(self) -> None:
        while not self._credit:
            self._heard.clear()
            await self._heard.wait()

    async def _deliver(self, reports_empty: bool) -> None:
        queues = self._log.queues
        member = self._member
        quota_wait = QuotaWait()
        wait_s = EMPTY_WAIT_S if reports_empty else WAIT_S
        # A worker of several shards believes that this shard has jobs, and waits for an answer.
        is_awaited = False
        with contextlib.suppress(GroupMemberUnknown):
            while True:
                await self._until_credit()
                if (meter := stream_meter()) is not None:
                    await quota_wait.wait(meter)
                    await self._until_credit()
                taken = await queues.take(
                    member,
                    count_max=min(self._credit, DELIVERED_COUNT_MAX),
                    size_max=READ_SIZE if meter is None else meter.read_size_max(READ_SIZE),
                    wait_s=0.0 if is_awaited else wait_s,
                )
                if taken:
                    is_awaited = member.isolation.is_spread
                    await self._send(taken)
                elif is_awaited:
                    is_awaited = False
                    await self._write(log_pb2.WorkResponse(has_jobs=False))
                elif reports_empty and queues.is_empty(member):
                    await confirm(self._log, self._limits.read_timeout_s)
                    is_empty = queues.is_empty(member)
                    if is_empty and self._log.shards.is_sharded:
                        is_empty = await self._log.queues_across_shards.is_empty(member)
                    await self._write(log_pb2.WorkResponse(is_empty=is_empty))
                del taken
        # The member has left.
        # Wait until its last confirmation ends the stream, or its next request fails.
        await asyncio.Event().wait()

    async def _send(self, taken: list[Delivery]) -> None:
        """Send the jobs for which the worker still has credit and its connection has room.

        Return the others to the queue.
        """
        count = min(len(taken), self._credit)
        size = sum([size_of(each.record) for each in taken[:count]])
        # An idle worker must hold no room, so the room is asked for only now.
        has_room = self._reader.try_resize(size)
        if not has_room:
            count = 0
        if count < len(taken):
            self._return([(each.partition_id, each.record.offset) for each in taken[count:]])
            del taken[count:]
        if not has_room:
            await self._reader.room_for(size)
        elif taken:
            self._delivered_count += count
            if (meter := stream_meter()) is not None:
                meter.read(size, ROUND_S + RECORD_S * count)
            response = response_with(taken)
            for entry in response.jobs:
                entry.is_of_several = several_partitions(self._log, entry.topic) > 0
            await self._write(response)
        elif self._member.isolation.is_spread:
            await self._write(log_pb2.WorkResponse(has_jobs=True))
        self._reader.release()

    async def _write(self, response: log_pb2.WorkResponse) -> None:
        async with self._writing:
            await self._context.write(response)


def _locked(member: Member) -> set[tuple[int, int]]:
    return {(each.dispatcher.partition.partition_id, each.row.first) for each in member.locks}


def _named(lists: Sequence[log_pb2.JobIds]) -> list[tuple[int, int]]:
    _check_count(lists)
    return [(each.partition_id, offset) for each in lists for offset in each.offsets]


def _check_count(lists: Sequence[log_pb2.JobIds]) -> None:
    if len(lists) > NAMED_COUNT_MAX or sum([len(each.offsets) for each in lists]) > NAMED_COUNT_MAX:
        raise InvalidRequest("request", f"lists more than {NAMED_COUNT_MAX} jobs")


def _outcomes(messages: Sequence[log_pb2.JobOutcomes]) -> list[Outcome]:
    _check_count([each.jobs for each in messages])
    outcomes = []
    for each in messages:
        if each.action not in ACTIONS:
            raise InvalidRequest("action", f"{each.action} is not known: 1 to {len(ACTIONS)} are")
        partition_id = each.jobs.partition_id
        action = ACTIONS[each.action]
        if action is Action.ACCEPT and each.outlasts_lock:
            action = Action.STALE_ACCEPT if each.is_lock_over else Action.LASTING_ACCEPT
        outcomes += [
            Outcome(partition_id, offset, action, each.delay_ms, each.reason, each.delivery_count)
            for offset in each.jobs.offsets
        ]
    return outcomes


def response_with(deliveries: Sequence[Delivery]) -> log_pb2.WorkResponse:
    """Return a response with jobs.  Consecutive jobs of one partition share one entry."""
    response = log_pb2.WorkResponse()
    last_id = None
    for (topic, partition), partition_id, record, delivery_count, was_lost, is_trial in deliveries:
        if partition_id != last_id:
            last_id = partition_id
            entry = response.jobs.add(topic=topic, partition=partition, partition_id=partition_id)
            add_job = entry.jobs.add
        add_job(
            offset=record.offset,
            value=record.value,
            key=record.key,
            headers=headers_of(record) if record.headers else None,
            timestamp_ms=record.timestamp_ms,
            is_null=record.value is None,
            delivery_count=delivery_count,
            was_lost=was_lost,
            is_trial=is_trial,
        )
    return response
