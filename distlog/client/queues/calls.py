"""The `Work` calls of a worker, with their requests and responses, in the session's loop.

- A stream's `held` has every job whose lock the leader should renew.  A new call names these jobs,
  and repeats the unconfirmed outcomes.
- If a worker crashes, the leader counts an attempt only for the jobs whose start it knows.  The
  session reports a start after the job has begun, which costs no time.
- A job whose last worker was lost may crash this worker before that report.  So such a job is
  "announced": it waits until a caller is free, and then until the leader has confirmed its start.
- A job may have been on its way for long: on a slow or hanging line, or in the socket of a frozen
  process.  An ordered queue announces such a job too, and the leader says whether its lock holds.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.client.consuming.job import ACCEPT, REJECT, RETRY, RETURNED, Confirmation, Job, Outcome
from distlog.client.consuming.reasons import headline
from distlog.client.queues.dead_letters import create_dead_letters
from distlog.client.queues.flow import JobFlow
from distlog.client.queues.handover import Outbox, WorkerState, WorkerStatus
from distlog.client.queues.program import ProgramJobs
from distlog.client.queues.streams import DOUBT_S, JobLocks, QueueStream, Sent, SessionClock
from distlog.client.transport.attempts import is_retried, read_error
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.routing import Routing
from distlog.client.transport.streams import read_response, write_request
from distlog.errors import DistlogError, GroupMemberUnknown, TopicNotFound, Unreachable

logger = logging.getLogger("distlog.client.queues")

# The worker looks for another leader if a confirmation takes longer than this.
SILENCE_MAX_S = 4.0
# The same limit for a join, which may have to create the queue.
JOIN_TIMEOUT_S = 12.0
# A stream that fails sooner than this after its start goes on with the earlier failures' backoff.
STEADY_S = 1.0
# The most outcomes of a request.  The leader accepts 10,000 jobs in one request.
OUTCOME_COUNT_MAX = 5000
# The most different outcomes of a request, because their reasons make the request large.
REASON_COUNT_MAX = 200


@dataclass(eq=False, repr=False)
class WorkCalls:
    """Makes one `Work` call after the other for each stream, and ends those to silent nodes."""

    _status: WorkerStatus
    _locks: JobLocks
    _clock: SessionClock
    _flow: JobFlow
    _outbox: Outbox
    _messages: WorkMessages
    _routing: Routing
    _data_shard_tasks: asyncio.TaskGroup = field(default_factory=asyncio.TaskGroup)

    async def run(self) -> None:
        """Run all streams until the worker has left.  Raises final errors as an ExceptionGroup."""
        async with self._data_shard_tasks:
            await self._run_stream(self._flow.streams[CONTROLLER])

    def _follow_shards(self, shards: Sequence[int]) -> None:
        """Open a stream to each of the shards that has none."""
        if tuple(shards) == self._flow.job_shards:
            return
        self._flow.follow(shards)
        self._clock.needs_tick.set()
        self._outbox.wake_senders()
        for shard in shards:
            if shard not in self._flow.streams:
                stream = QueueStream(shard, self._routing.of_shard(shard))
                self._flow.streams[shard] = stream
                self._data_shard_tasks.create_task(self._run_stream(stream))

    async def _run_stream(self, stream: QueueStream) -> None:
        """Keep a stream connected until the worker has left, or the time for leaving is up."""
        if self._status.state is WorkerState.LEAVING:
            return
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None) as stream.timeout:
                    await self._stay_connected(stream)
        finally:
            stream.timeout = None

    async def _stay_connected(self, stream: QueueStream) -> None:
        """Make one call after the other, until the worker has left.  Raises a final error."""
        settings = self._status.settings
        pauses = stream.routing.retry_pauses()
        connected_s = self._clock.now_s
        created = set[str]()
        while True:
            called_s = self._clock.now_s
            try:
                await self._call(stream, await stream.routing.leader())
            except DistlogError as failure:
                error = failure
            else:
                return
            if stream.is_connected:
                stream.is_connected = False
                connected_s = self._clock.now_s
                if connected_s - called_s >= STEADY_S:
                    pauses.reset()
                self._clock.needs_tick.set()
                self._status.on_change()
            if (
                isinstance(error, TopicNotFound)
                and settings.sources_of(error.topic)
                and error.topic not in created
            ):
                created.add(error.topic)
                await create_dead_letters(self._routing, settings, error.topic)
                continue
            stream.routing.note_failure(error)
            if self._flow.is_former(stream):
                await self._stay_away(stream)
                if self._status.state is WorkerState.LEAVING:
                    return
                connected_s = self._clock.now_s
                pauses.reset()
                continue
            if self._gives_up(error, self._clock.now_s - connected_s):
                raise error
            await asyncio.sleep(pauses.next_pause_s(error))

    async def _stay_away(self, stream: QueueStream) -> None:
        """Make no call to a former shard, which may have been removed, until it has jobs again.

        The shard's locks have ended, so no outcome can count there.
        """
        if any(job.confirmation is None for job in stream.held.values()):
            self._locks.has_lost_lock = True
        stream.held.clear()
        self._status.on_change()
        while self._flow.is_former(stream):
            stream.work.clear()
            while stream.outcomes:
                self._outbox.lose(*stream.outcomes.popleft())
            if self._status.state is WorkerState.LEAVING:
                return
            await stream.work.wait()

    def _gives_up(self, error: DistlogError, outage_s: float) -> bool:
        """Tell whether the error of one stream ends the worker."""
        if not (is_retried(error) or isinstance(error, GroupMemberUnknown)):
            return True
        if not self._flow.streams[CONTROLLER].has_joined:
            return outage_s >= self._status.settings.timeout_s
        can_work = any(self._flow.streams[each].is_connected for each in self._flow.job_shards)
        needs_stream = self._status.settings.until_empty or not can_work
        return needs_stream and outage_s >= self._status.settings.outage_timeout_s

    async def _call(self, stream: QueueStream, node: RemoteNode) -> None:
        """Use one call until the worker has left.  If the call breaks, raise the reason."""
        call = node.work()
        stream.latest_call = node, call
        sending = asyncio.create_task(self._messages.send(stream, call))
        checking = asyncio.create_task(self._check_leader(stream, node))
        try:
            await self._receive(stream, call, node)
        except grpc.aio.AioRpcError as failure:
            node.connections.learn_from(call, failure)
            raise read_error(failure, node.title) from None
        except asyncio.CancelledError:
            # Unless the stream's own task was cancelled, `_cut_call` has cancelled the call.
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            raise Unreachable(node.title, "it does not confirm the worker's requests") from None
        finally:
            sending.cancel()
            checking.cancel()
            call.cancel()
            self._flow.rotation.leave(stream.shard)
            # The next call does not name these jobs, so the leader takes them back.
            for job in self._flow.drain_ready(stream):
                stream.release(job)
            while stream.sent:
                outcomes, announced, _ = stream.sent.pop()
                stream.outcomes.extendleft(reversed(outcomes))
                self._flow.announced_count -= len(announced)
                for job in announced:
                    stream.release(job)

    async def _receive(self, stream: QueueStream, call: Any, node: RemoteNode) -> None:
        while (response := await read_response(call)) is not grpc.aio.EOF:
            node.connections.heard(call)
            if response.HasField("confirmation") and stream.sent:
                self._messages.confirm(stream, response.confirmation)
                if stream.shard == CONTROLLER:
                    # A cluster names no shards after its last data shard was removed.
                    self._follow_shards(response.confirmation.shards or (CONTROLLER,))
                if stream.has_sent_leave and not stream.sent:
                    return
            if response.shards:
                self._follow_shards(response.shards)
            self._messages.receive_jobs(stream, response)
        raise Unreachable(node.title, "it ended the stream")

    def reconnect(self) -> None:
        """End the current calls, so that the worker joins again and names its jobs."""
        for stream in self._flow.streams.values():
            if stream.latest_call is not None:
                _, call = stream.latest_call
                call.cancel()

    def check_silence(self, stream: QueueStream) -> None:
        silence_max_s = SILENCE_MAX_S if stream.is_connected else JOIN_TIMEOUT_S
        silent_s = self._clock.now_s - stream.heard_s
        if stream.sent and stream.is_overdue(silent_s, silence_max_s):
            self._cut_call(stream)
        elif stream.held and (stream.sent or not stream.is_connected) and silent_s > DOUBT_S:
            stream.doubt.set()
            self._status.on_change()

    @staticmethod
    def _cut_call(stream: QueueStream) -> None:
        """End the current call, because its node is silent."""
        assert stream.latest_call is not None, "only a call can be silent"
        node, call = stream.latest_call
        node.connections.give_up_if_silent(call, SILENCE_MAX_S)
        call.cancel()

    async def _check_leader(self, stream: QueueStream, node: RemoteNode) -> None:
        """End the stream to a silent node as soon as the other nodes name another leader."""
        while True:
            stream.doubt.clear()
            await stream.doubt.wait()
            with contextlib.suppress(DistlogError):
                leader = stream.routing.leader_in(await stream.routing.ask_all())
                if leader not in (None, node.name):
                    self._cut_call(stream)
            await asyncio.sleep(DOUBT_S / 2)


@dataclass(eq=False, repr=False)
class WorkMessages:
    """Sends the outcomes, starts, renewals and demand of a stream, and applies the responses."""

    _status: WorkerStatus
    _locks: JobLocks
    _clock: SessionClock
    _flow: JobFlow
    _outbox: Outbox
    _program: ProgramJobs
    _member_id: str
    # By topic.  The leader prefers higher numbers.
    priorities: Mapping[str, int] = field(default_factory=dict)
    # How many of the program's outcomes the cluster has stored.
    confirmed_count: int = 0

    async def send(self, stream: QueueStream, call: Any) -> None:
        settings = self._status.settings
        stream.received_count = 0
        stream.asked_count = 0
        stream.heard_s = self._clock.now_s
        stream.has_sent_leave = False
        configs = settings.queue_configs()
        request = log_pb2.WorkRequest(renews=True)
        request.join.MergeFrom(
            log_pb2.JoinQueue(
                group=settings.group,
                member_id=self._member_id,
                topics=settings.topics,
                configs=configs,
                # The defaults are sent too, because an older leader has other ones.
                default_configs=sorted(configs.keys() - settings.chosen_configs),
                is_rejoin=stream.has_joined,
                held=_ids(stream.held),
                reports_empty=settings.until_empty and stream.shard == CONTROLLER,
                reports_starts=True,
                shard=stream.shard,
                priorities=self.priorities,
            )
        )
        # Report all starts again, because a new leader does not know them.
        stream.started += [job for job in stream.held.values() if job.is_taken]
        # `WorkCalls._receive` reports the end of the call.
        with contextlib.suppress(grpc.aio.AioRpcError):
            await call.wait_for_connection()
            while True:
                stream.work.clear()
                if self._fill(stream, request):
                    self._outbox.begin_collecting()
                    if stream.outcomes:
                        # These did not fit into the request.
                        stream.work.set()
                    is_sent = await write_request(call, request.SerializeToString())
                    if request.leaves or not is_sent:
                        return
                if not stream.outcomes or self._outbox.is_collecting:
                    await stream.work.wait()
                if settings.linger_s and self._flow.ready:
                    await asyncio.sleep(settings.linger_s)
                elif self._flow.is_manual and stream.held:
                    await self._linger(stream)
                request = log_pb2.WorkRequest()

    async def _linger(self, stream: QueueStream) -> None:
        """Collect outcomes and starts while the leader can send further jobs without a request."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._status.settings.linger_s):
                while stream.asked_count > stream.received_count and not self._outbox.is_urgent:
                    stream.work.clear()
                    await stream.work.wait()

    def _fill(self, stream: QueueStream, request: log_pb2.WorkRequest) -> bool:
        """Add the pending outcomes, starts and demand to a request; return whether to send it."""
        settled = self._fill_outcomes(stream, request)
        if self._status.is_open and not any(each.outcomes for each in self._flow.streams.values()):
            self._outbox.is_urgent = False
        announced = [] if self._status.is_stopped else self._flow.announce(stream)
        started = self._new_starts(stream) + announced
        request.started.extend(_ids({job.id: None for job in started}))
        if announced or self._clock.now_s >= self._locks.renewal_s(stream):
            request.renews = True
            stream.renewed_s = self._clock.now_s
        request.leaves = self._status.state is WorkerState.LEAVING and not stream.outcomes
        old_asked_count = stream.asked_count
        wanted_count = 0 if self._status.is_stopped else self._flow.wanted_count(stream)
        stream.asked_count = stream.received_count + wanted_count
        request.job_count_max = stream.asked_count
        old_flags = stream.lost_job_flags
        if self._flow.lost_jobs:
            others = self._flow.lost_elsewhere(stream)
            request.has_lost_job = bool(others)
            request.has_trial_job = any(job.is_trial for job in others)
        stream.lost_job_flags = request.has_lost_job, request.has_trial_job
        # The leader confirms only requests with outcomes, a renewal, or the leave.
        if not (settled or request.renews or request.leaves):
            has_new_demand = stream.asked_count != max(old_asked_count, stream.received_count)
            return has_new_demand or bool(request.started) or stream.lost_job_flags != old_flags
        if not stream.sent:
            stream.heard_s = self._clock.now_s
        stream.sent.append(Sent(settled, announced, asyncio.get_running_loop().time()))
        stream.has_sent_leave = request.leaves
        return True

    def _fill_outcomes(
        self, stream: QueueStream, request: log_pb2.WorkRequest
    ) -> list[tuple[Job, Confirmation]]:
        """Move as many waiting outcomes as fit into a request, and return them."""
        settled: list[tuple[Job, Confirmation]] = []
        by_outcome: dict[Outcome, list[tuple[int, int]]] = {}
        while (
            stream.outcomes
            and len(settled) < OUTCOME_COUNT_MAX
            and len(by_outcome) < REASON_COUNT_MAX
        ):
            job, confirmation = stream.outcomes.popleft()
            # Another delivery of the record may have the lock by now.  Only an acceptance counts
            # without the lock.
            is_too_late = job.is_sent_back and confirmation is job.confirmation
            is_held = stream.held.get(job.id) is job and not is_too_late
            if not is_held and confirmation.outcome.action != ACCEPT:
                self._outbox.lose(job, confirmation)
                continue
            settled.append((job, confirmation))
            outcome = confirmation.outcome
            if not is_held and self._locks.is_ordered and _is_lock_over(stream, job):
                outcome = outcome._replace(is_lock_over=True)
            if outcome.action == RETRY:
                outcome = outcome._replace(delivery_count=job.attempt)
            by_outcome.setdefault(outcome, []).append(job.id)
            has_spanned_tick = job.seen is not None and job.seen.is_taken
            if job.is_taken and not has_spanned_tick:
                self._flow.quick_count += 1
        for outcome, ids in by_outcome.items():
            for jobs in _ids(ids):
                request.outcomes.add(jobs=jobs, **outcome._asdict())
        return settled

    def _new_starts(self, stream: QueueStream) -> list[Job]:
        """Return the jobs that the program has begun since the last request, and still works on."""
        jobs = [stream.started.popleft() for _ in range(len(stream.started))]
        return [job for job in jobs if job.confirmation is None and stream.held.get(job.id) is job]

    def receive_jobs(self, stream: QueueStream, response: log_pb2.WorkResponse) -> None:
        takes_turns = self._flow.is_spread and stream.shard in self._flow.job_shards
        for each in response.jobs:
            origin = each.topic, each.partition, each.partition_id
            jobs = [
                Job(self._program, *origin, message, stream.shard, each.is_of_several)
                for message in each.jobs
            ]
            stream.received_count += len(jobs)
            self._flow.job_size = each.ByteSize() // max(1, len(jobs))
            if self._status.is_open:
                stream.held.update({job.id: job for job in jobs})
                if takes_turns:
                    jobs = self._flow.keep(stream, jobs, self._outbox.return_early)
                if self._locks.guards_order and self._locks.may_be_stale(stream):
                    stream.unannounced += jobs
                else:
                    self._flow.ready += [job for job in jobs if not job.was_lost]
                    stream.unannounced += [job for job in jobs if job.was_lost]
        if takes_turns and response.HasField("has_jobs"):
            rotation = self._flow.rotation
            note = rotation.enter if response.has_jobs else rotation.leave
            note(stream.shard)
        changes_turn = takes_turns and (response.jobs or response.HasField("has_jobs"))
        if stream.unannounced or (changes_turn and not self._outbox.is_collecting):
            self._outbox.wake_senders()
        if response.is_empty:
            self._status.is_stopped = True
        if response.jobs or response.is_empty:
            self._clock.needs_tick.set()
            self._status.changed()

    def confirm(self, stream: QueueStream, message: log_pb2.WorkConfirmation) -> None:
        was_in_doubt = self._locks.is_in_doubt(stream.shard)
        stream.heard_s = self._clock.now_s
        self._locks.lock_s = message.lock_ms / 1000
        self._locks.attempts = message.delivery_count_max or self._status.settings.attempts
        self._locks.is_ordered = message.is_ordered
        self._locks.guards_order = message.is_ordered and not self._status.settings.is_embedded
        stream.has_joined = True
        stream.is_connected = True
        if message.warning:
            logger.warning(
                "options of a worker do not apply, because its queue also reads other topics "
                "group=%r problem=%r",
                self._status.settings.group,
                message.warning,
            )
        lost = {(each.partition_id, offset) for each in message.lost for offset in each.offsets}
        outcomes, announced, stream.fresh_at = stream.sent.popleft()
        self._flow.announced_count -= len(announced)
        if announced and self._status.is_open:
            for job in reversed(announced):
                is_stale = job.id in lost or stream.fresh_at < self._clock.thawed_at
                if self._locks.guards_order and is_stale:
                    self._outbox.return_early(job)
                else:
                    self._flow.ready.appendleft(job)
            self._status.on_change()
        for job, confirmation in outcomes:
            stream.release(job)
            if job.id in lost:
                self._outbox.lose(job, confirmation)
            else:
                if confirmation is job.confirmation and confirmation.outcome is not RETURNED:
                    self.confirmed_count += 1
                self._report_last_failure(job, confirmation.outcome)
                confirmation.end()
        if any(stream.held[each].confirmation is None for each in lost & stream.held.keys()):
            self._locks.has_lost_lock = True
        if was_in_doubt:
            self._status.on_change()
        self._status.progress.set()

    def _report_last_failure(self, job: Job, outcome: Outcome) -> None:
        is_last_attempt = outcome.action == RETRY and job.attempt >= self._locks.attempts
        if is_last_attempt or outcome.action == REJECT:
            logger.error(
                "a job has exhausted its retries or was rejected: fix the cause, and redrive its "
                "dead letter group=%r job=%r reason=%r",
                self._status.settings.group,
                job,
                headline(outcome.reason),
            )


def _is_lock_over(stream: QueueStream, job: Job) -> bool:
    """Tell whether a lock of this worker on a job's record must belong to a later delivery."""
    return stream.held.get(job.id) is not job or (job.is_sent_back and job.held_retry is None)


def _ids(ids: Iterable[tuple[int, int]]) -> Sequence[log_pb2.JobIds]:
    offsets: dict[int, list[int]] = {}
    for partition_id, offset in ids:
        offsets.setdefault(partition_id, []).append(offset)
    return [log_pb2.JobIds(partition_id=key, offsets=each) for key, each in offsets.items()]
