"""The calls of `log.v1.Queues` for workers without a stream, such as those of the HTTP API.

Shard 0's leader answers them for all shards (job_locks.py).  The jobs of one take come from one
shard.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER, data_shards_in
from distlog.base.tasks import Tasks, left_to_caller
from distlog.cluster.queues.changes import CheckNewTopic
from distlog.cluster.queues.outcomes import Action
from distlog.cluster.queues.shard_calls import SHARD_TIMEOUT_S, call_shard, call_shards
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest, JobLockUnknown, ShardUnavailable
from distlog.security.operations import Operation
from distlog.server.common.deadlines import (
    after_change,
    confirm_leadership,
    read_deadline,
    write_deadline,
)
from distlog.server.common.default_dead_letters import provide_dead_letters
from distlog.server.common.gate import DEFAULT_TOPIC, Access
from distlog.server.common.limits import ServerLimits
from distlog.server.common.queue_rights import check_new_topic
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.read_budget import ReadBudget
from distlog.server.grpc.handling.requests import check_topic
from distlog.server.grpc.queues.job_locks import (
    CHECK,
    HAS_JOB,
    JOB_ACTIONS,
    SETTLE,
    TAKE,
    JobLocks,
    Receipt,
    Settlement,
    Taking,
)

JOB_COUNT_MAX = 100
WAIT_MAX_MS = 10_000
# How long a take waits for the shard whose turn it is, before it asks all shards.
TURN_TIMEOUT_S = 0.25
# A shard goes on waiting after another shard has found a job, or has got its partitions.
# So it waits only this long at a time.
WAIT_SLICE_S = 1.0


class JobCalls:
    """One method for each rpc."""

    def __init__(
        self,
        log: ReplicatedLog,
        limits: ServerLimits,
        read_budget: ReadBudget,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._log = log
        self._limits = limits
        self._read_budget = read_budget
        self._random_bytes = random_bytes
        self._locks = JobLocks(log, random_bytes)

    # --- Taking ---

    async def take_jobs(
        self, request: log_pb2.TakeJobsRequest, call: Call
    ) -> log_pb2.TakeJobsResponse:
        """Lock jobs of an existing queue.  If there are none, wait for the first job."""
        if not 0 < request.count_max <= JOB_COUNT_MAX or request.wait_ms > WAIT_MAX_MS:
            raise InvalidRequest(
                "request", f"may take 1 to {JOB_COUNT_MAX} jobs, and wait up to {WAIT_MAX_MS} ms"
            )
        check_topic(request.topic)
        queues = self._log.queues
        topic = request.topic or DEFAULT_TOPIC
        await confirm_leadership(self._log, self._limits.read_timeout_s)
        settings = queues.queue(request.group).settings
        # Raises TopicNotFound.
        self._log.reads.partition_count(topic)
        if topic in self._log.queue_admin.dead_letter_topics(request.group):
            raise InvalidRequest(
                "topic", "has the dead letters of this queue: use another queue for them"
            )
        wait_s = request.wait_ms / 1000
        if call.access is not None and (left_s := call.access.left_s) is not None:
            wait_s = min(wait_s, left_s)
        subject = call.access.subject if call.access else ""
        taking = Taking(request.group, topic, subject, request.count_max, wait_s)
        check = partial(check_new_topic, call.access)
        async with read_deadline(wait_s + self._limits.read_timeout_s):
            await provide_dead_letters(self._log, call.access, request.group, [topic])
            if self._log.shards.is_sharded:
                response = await self._take_from_owners(taking, check)
            else:
                response = await self._locks.take(taking, check)
        response.lock_ms = settings.lock_ms
        reader = self._read_budget.reader_until_sent(call) if response.receipts else None
        if reader is None or reader.try_resize(response.ByteSize()):
            return response
        receipts = list(response.receipts)
        # The jobs must not stay in memory while they return to their queue.
        del response
        await self._settle(
            Settlement(taking.queue, subject, receipts, log_pb2.JOB_ACTION_RETURN), None
        )
        raise self._read_budget.refusal()

    async def _take_from_owners(
        self, taking: Taking, check: CheckNewTopic
    ) -> log_pb2.TakeJobsResponse:
        """Take jobs of a topic whose partitions may move during the wait."""
        left_s = taking.wait_s
        deadline_s = self._log.clock.monotonic() + left_s
        while True:
            shards = self._log.reads.shards(taking.topic)
            if data_shards_in(shards):
                await self._log.queues.start(taking.queue, [taking.topic], check)
                response = await self._take_from_any(shards, taking, deadline_s)
            else:
                brief = replace(taking, wait_s=min(left_s, WAIT_SLICE_S))
                response = await self._locks.take(brief, check)
            left_s = deadline_s - self._log.clock.monotonic()
            if response.receipts or left_s <= 0:
                return response

    async def _take_from_any(
        self, shards: Sequence[int], taking: Taking, deadline_s: float
    ) -> log_pb2.TakeJobsResponse:
        at_once = replace(taking, wait_s=0.0)
        response = log_pb2.TakeJobsResponse()
        if (shard := await self._shard_with_job(shards, at_once, deadline_s)) is not None:
            encoded = await self._log.links.call(shard, TAKE, at_once, SHARD_TIMEOUT_S)
            response.ParseFromString(encoded)
        return response

    async def _shard_with_job(
        self, shards: Sequence[int], taking: Taking, deadline_s: float
    ) -> int | None:
        """Return a shard that has a job; None at the deadline, or after a move.

        Raises ShardUnavailable if none of the shards answers.
        """
        links = self._log.links
        shards = [each for each in shards if links.view(each).leader_id] or shards
        if len(shards) > 1:
            # Without turns, the nearest shard would always win.
            turn = shards[self._random_bytes(1)[0] % len(shards)]
            with contextlib.suppress(ShardUnavailable):
                if await call_shard(links, turn, HAS_JOB, taking, TURN_TIMEOUT_S):
                    return turn
        tasks = Tasks(left_to_caller)
        waits = [tasks.start(self._await_job(each, taking, deadline_s)) for each in shards]
        failures = []
        try:
            for task in asyncio.as_completed(waits):
                try:
                    if (shard := await task) is not None:
                        return shard
                except ShardUnavailable as error:
                    failures.append(error)
        finally:
            await tasks.close()
        if len(failures) == len(shards):
            raise failures[0]
        return None

    async def _await_job(self, shard: int, taking: Taking, deadline_s: float) -> int | None:
        """Return the shard once it has a job; None at the deadline, or after a move."""
        shards = self._log.reads.shards(taking.topic)
        while not await call_shard(self._log.links, shard, HAS_JOB, taking, awaits_election=True):
            left_s = deadline_s - self._log.clock.monotonic()
            if left_s <= 0 or self._log.reads.shards(taking.topic) != shards:
                return None
            taking = replace(taking, wait_s=min(left_s, WAIT_SLICE_S))
        return shard

    # --- Settling ---

    async def settle_jobs(
        self, request: log_pb2.SettleJobsRequest, call: Call
    ) -> log_pb2.SettleJobsResponse:
        """Give jobs one outcome, or renew their locks.  Either all jobs are settled, or none.

        For jobs of several shards, OutcomeUnknown may mean that some are settled.
        """
        action = JOB_ACTIONS.get(request.action)
        if action is None or not 0 < len(request.receipts) <= JOB_COUNT_MAX:
            raise InvalidRequest("request", f"needs an action, and 1 to {JOB_COUNT_MAX} receipts")
        if request.delay_ms and action is not Action.RETRY:
            raise InvalidRequest("delay_ms", "only a retry has a delay")
        await confirm_leadership(self._log, self._limits.read_timeout_s)
        settings = self._log.queues.queue(request.group).settings
        if action is Action.RENEW and not settings.may_renew:
            raise InvalidRequest("action", "the queue has share.renew.acknowledge.enable=false")
        settlement = Settlement(
            queue=request.group,
            subject=call.access.subject if call.access else "",
            receipts=list(dict.fromkeys(request.receipts)),
            action=request.action,
            delay_ms=request.delay_ms,
            reason=request.reason,
        )
        await self._settle(settlement, call.access)
        return log_pb2.SettleJobsResponse()

    async def _settle(self, settlement: Settlement, access: Access | None) -> None:
        async with write_deadline(self._limits.write_timeout_s):
            if self._log.shards.is_sharded and data_shards_in(parts := self._by_shard(settlement)):
                await self._settle_parts(parts, access)
                return
            if access is not None:
                _check_topics(access, self._locks.topics_of(settlement))
            await self._locks.settle(settlement)

    def _by_shard(self, settlement: Settlement) -> dict[int, Settlement]:
        known = (CONTROLLER, *self._log.queue_admin.data_shards(settlement.queue))
        receipts: dict[int, list[str]] = {}
        for text in settlement.receipts:
            shard = self._log.reads.owner_of(Receipt.parse(text).partition_id)
            if shard not in known:
                raise JobLockUnknown(text)
            receipts.setdefault(shard, []).append(text)
        return {shard: replace(settlement, receipts=own) for shard, own in receipts.items()}

    async def _settle_parts(self, parts: Mapping[int, Settlement], access: Access | None) -> None:
        links = self._log.links
        for topics in await call_shards(links, CHECK, parts):
            if access is not None:
                _check_topics(access, topics)
        first, *others = parts
        await links.call(first, SETTLE, parts[first], SHARD_TIMEOUT_S)
        with after_change(f"the jobs of shard {first} were settled"):
            await call_shards(links, SETTLE, {shard: parts[shard] for shard in others})


def _check_topics(access: Access, topics: Iterable[str]) -> None:
    for topic in topics:
        access.for_operation(Operation.WORK).check(topic)
