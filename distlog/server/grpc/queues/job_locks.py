"""Locks and settles the jobs of one shard for workers without a stream.

Each take creates a member of the queue, which lives as long as its locks.  A receipt names that
member and one lock.  So the caller keeps no session, and the receipt of an earlier delivery never
matches a later lock.

Shard 0's leader checks the caller's rights (job_calls.py), and calls this code on the right shard.
"""

import asyncio
import contextlib
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from distlog.api.log.v1 import log_pb2
from distlog.cluster.queues.changes import CheckNewTopic, refuse_new_topic
from distlog.cluster.queues.dispatch import Member
from distlog.cluster.queues.outcomes import Action, Outcome
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.shards.links import Method, Origin
from distlog.errors import GroupMemberUnknown, InvalidRequest, JobLockUnknown
from distlog.server.grpc.log.rendering import READ_SIZE
from distlog.server.grpc.queues.work_call import ACTIONS, response_with

MEMBER_ID_SIZE = 12
RECEIPT = re.compile(r"(take-[0-9a-f]{1,24})\.([0-9]{1,20})\.([0-9]{1,20})")
# A member outlives its locks by this time.
SESSION_MARGIN_S = 2.0


class Receipt(NamedTuple):
    member_id: str
    partition_id: int
    offset: int

    @classmethod
    def parse(cls, text: str) -> Receipt:
        """Raises InvalidRequest."""
        if (found := RECEIPT.fullmatch(text)) is None:
            raise InvalidRequest("receipts", "must be those that came with the jobs")
        return cls(found[1], int(found[2]), int(found[3]))

    def __str__(self) -> str:
        return f"{self.member_id}.{self.partition_id}.{self.offset}"


@dataclass(frozen=True, slots=True)
class Taking:
    queue: str
    topic: str
    subject: str
    count_max: int
    wait_s: float


@dataclass(frozen=True, slots=True)
class Settlement:
    queue: str
    subject: str
    receipts: Sequence[str]
    # A key of `JOB_ACTIONS`.
    action: int
    delay_ms: int = 0
    reason: str = ""


JOB_ACTIONS: Mapping[Any, Action] = {**ACTIONS, log_pb2.JOB_ACTION_RENEW: Action.RENEW}

# Waits for a job without locking it, so the caller may give up at any time.
HAS_JOB = Method("HasJob", Taking, bool)
# Returns an encoded TakeJobsResponse.
TAKE = Method("TakeJobs", Taking, bytes)
# Precedes SETTLE.  Returns the topics of the jobs, or raises the refusal of SETTLE.
CHECK = Method("CheckReceipts", Settlement, list[str])
SETTLE = Method("SettleJobs", Settlement, type(None))


class JobLocks:
    """The callers set timeouts."""

    def __init__(self, log: ReplicatedLog, random_bytes: Callable[[int], bytes]) -> None:
        self._log = log
        self._random_bytes = random_bytes
        log.links.serve(HAS_JOB, self._serve_has_job)
        log.links.serve(TAKE, self._serve_take)
        log.links.serve(CHECK, self._serve_check)
        log.links.serve(SETTLE, self._serve_settle)

    async def take(self, taking: Taking, check: CheckNewTopic) -> log_pb2.TakeJobsResponse:
        """Lock jobs.  If there are none, wait for the first job."""
        queues = self._log.queues
        member = await self._join(taking, check)
        try:
            taken = await queues.take(
                member, count_max=taking.count_max, size_max=READ_SIZE, wait_s=taking.wait_s
            )
        finally:
            self._end_if_idle(member)
        receipts = [
            Receipt(member.member_id, each.partition_id, each.record.offset) for each in taken
        ]
        return log_pb2.TakeJobsResponse(jobs=response_with(taken).jobs, receipts=map(str, receipts))

    async def _join(self, taking: Taking, check: CheckNewTopic) -> Member:
        queues = self._log.queues
        if self._log.shards.is_data_shard and not queues.admits(taking.queue, taking.topic):
            await self._log.shards.catch_up()
        return await queues.join(
            taking.queue,
            f"take-{self._random_bytes(MEMBER_ID_SIZE).hex()}",
            [taking.topic],
            subject=taking.subject,
            session_s=self._session_s(taking.queue),
            check_new_topic=check,
        )

    def _session_s(self, name: str) -> float:
        return self._log.queues.queue(name).settings.lock_ms / 1000 + SESSION_MARGIN_S

    async def settle(self, settlement: Settlement) -> None:
        """Give all jobs their outcome, or none.  Raises JobLockUnknown."""
        queues = self._log.queues
        pending: list[asyncio.Future[Any]] = []
        for member, outcomes in self._outcomes(settlement).items():
            member.session_s = max(member.session_s, self._session_s(settlement.queue))
            _, futures = queues.settle(member, outcomes)
            pending += futures
            self._end_if_idle(member)
        await queues.stored(pending)

    def _outcomes(self, settlement: Settlement) -> dict[Member, list[Outcome]]:
        action = JOB_ACTIONS[settlement.action]
        outcomes: dict[Member, list[Outcome]] = {}
        for each in map(Receipt.parse, settlement.receipts):
            outcome = Outcome(
                each.partition_id, each.offset, action, settlement.delay_ms, settlement.reason
            )
            outcomes.setdefault(self._holder(settlement, each), []).append(outcome)
        return outcomes

    def _holder(self, settlement: Settlement, receipt: Receipt) -> Member:
        """Return the member of a lock that still holds."""
        queues = self._log.queues
        with contextlib.suppress(GroupMemberUnknown):
            member = queues.member(settlement.queue, receipt.member_id, settlement.subject)
            if queues.has_lock(member, receipt.partition_id, receipt.offset):
                return member
        raise JobLockUnknown(str(receipt))

    def topics_of(self, settlement: Settlement) -> list[str]:
        """Return the topics of the locked jobs.  Raises JobLockUnknown."""
        return [member.topics[0] for member in self._outcomes(settlement)]

    def _end_if_idle(self, member: Member) -> None:
        if not member.locks:
            self._log.queues.leave(member)

    # --- For shard 0's leader ---

    async def _serve_has_job(self, _origin: Origin, taking: Taking) -> bool:
        member = await self._join(taking, refuse_new_topic)
        try:
            return await self._log.queues.has_work(member, taking.wait_s)
        finally:
            self._end_if_idle(member)

    async def _serve_take(self, _origin: Origin, taking: Taking) -> bytes:
        return bytes((await self.take(taking, refuse_new_topic)).SerializeToString())

    async def _serve_check(self, _origin: Origin, settlement: Settlement) -> list[str]:
        await self._log.reads.confirm()
        return self.topics_of(settlement)

    async def _serve_settle(self, _origin: Origin, settlement: Settlement) -> None:
        await self.settle(settlement)
