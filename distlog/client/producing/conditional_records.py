"""`Client.produce` with `if_offset`: concurrent callers share a transaction.

    produce -> waiting --(the next turn of the event loop)--> one TransactIf for a topic and shard
                                                              '- refused -> a call for each record

Sixteen calls cost client and nodes more than twice as much as one transaction with their records.
A refused transaction has written nothing.  Each of its callers then makes its own call, and so
gets only its own refusal, and waits only for its own key.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from distlog.api.log.v1 import log_pb2
from distlog.base.tasks import Tasks
from distlog.base.tracing.spans import Span
from distlog.client.producing.atomic_writes import AtomicWrites, Send, Write, transact
from distlog.client.producing.traced import transacting
from distlog.client.transport.attempts import AMBIGUOUS, RETRIED, Deadline
from distlog.client.transport.nodes import RemoteNode
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    KeyChanged,
    NoLeader,
    OutcomeUnknown,
    ShardUnavailable,
)
from distlog.records.kafka.packing import NO_TIME

# The limits for the records of a shared transaction.  Larger records gain little.
SHARED_COUNT_MAX = 64
RECORD_SIZE_MAX = 16 << 10
# One key may hold up the others for this long: enough for another write of it to end.
SHARED_WAIT_MAX_MS = 50
# A refusal wastes a shared transaction.  So after one, this many records go alone.
ALONE_COUNT = 100
# A call of its own would not help: the records may exist, or the deadline has passed.
OF_ALL_RECORDS = (*AMBIGUOUS, *RETRIED, ShardUnavailable)


class Call(NamedTuple):
    """One caller that waits for a shared transaction."""

    write: Write
    deadline: Deadline
    span: Span | None
    # The record's offset; None if the caller must send the record itself.
    outcome: asyncio.Future[int | None]


class ConditionalRecords:
    """Sends the conditional records of all `produce` calls of one client."""

    def __init__(self, sender: AtomicWrites) -> None:
        self._sender = sender
        # The calls of this turn of the event loop, by topic and shard, and then by key.  The leader
        # checks all conditions before the transaction, so two of one key must never share it.
        self._waiting: dict[tuple[str, int], dict[bytes | None, Call]] = {}
        # This many further records go alone.
        self._alone_count = 0
        self._tasks = Tasks()

    async def produce(self, write: Write) -> int:
        """Write a checked record, and return its offset.  Raises as `AtomicWrites.send` does."""
        sender = self._sender
        deadline = sender.deadline()
        with transacting(sender.tracer, sender.tracer.parent_here(), 1) as span:
            offset = None
            if self._alone_count:
                self._alone_count -= 1
            elif _can_share(write):
                offset = await self._share(write, deadline, span)
            return await self._send_alone(write, deadline, span) if offset is None else offset

    async def _send_alone(self, write: Write, deadline: Deadline, span: Span | None) -> int:
        try:
            (offset,) = await self._sender.send([write], span=span, deadline=deadline)
        except KeyChanged:
            self._alone_count = ALONE_COUNT
            raise
        return offset

    async def _share(self, write: Write, deadline: Deadline, span: Span | None) -> int | None:
        """Return the offset from a shared transaction; None if the record is not written."""
        target = write.topic, await self._sender.find_shard([write], False, deadline)
        loop = asyncio.get_running_loop()
        if target not in self._waiting:
            loop.call_soon(self._begin, target)
        calls = self._waiting.setdefault(target, {})
        if write.record.key in calls:
            return None
        call = Call(write, deadline, span, loop.create_future())
        calls[write.record.key] = call
        if len(calls) == SHARED_COUNT_MAX:
            self._begin(target)
        return await call.outcome

    def _begin(self, target: tuple[str, int]) -> None:
        _, shard = target
        waiting = self._waiting.pop(target, {})
        calls = [call for call in waiting.values() if not call.outcome.done()]
        if len(calls) > 1:
            task = self._tasks.start(self._send(shard, calls))
            task.add_done_callback(partial(_settle_rest, calls))
        elif calls:
            calls[0].outcome.set_result(None)

    async def _send(self, shard: int, calls: Sequence[Call]) -> None:
        """Deliver a shared transaction, and settle its calls.  The first call is the oldest."""
        writes = [call.write for call in calls]
        # The transaction belongs to the trace of its first traced record.
        span = next((call.span for call in calls if call.span), None)
        offsets: Sequence[int | None]
        attempts = _attempts(calls, span)
        try:
            offsets = await self._sender.send_to(shard, writes, attempts, calls[0].deadline)
        except OF_ALL_RECORDS as error:
            _fail(calls, error)
            return
        except DistlogError:
            self._alone_count = ALONE_COUNT
            offsets = [None] * len(calls)
        for call, offset in zip(calls, offsets, strict=True):
            if not call.outcome.done():
                call.outcome.set_result(offset)


def _can_share(write: Write) -> bool:
    """Tell whether a record is small, and has no argument that concerns its whole batch."""
    has_target = write.partition is not None or write.expected_offset is not None
    return not has_target and write.timestamp_ms == NO_TIME and write.size <= RECORD_SIZE_MAX


def _attempts(calls: Sequence[Call], span: Span | None) -> Send:
    """Return the function for the attempts of one shared transaction.

    The attempts give up if a key must wait, or if a caller is cancelled.  But once an attempt may
    still take effect, only the same transaction can tell its outcome to the remaining callers.
    Unlike NoLeader, InvalidRequest ends the attempts.
    """
    is_in_doubt = False

    async def send(
        appends: Sequence[log_pb2.ProduceBatchRequest],
        conditions: Sequence[log_pb2.KeyCondition],
        node: RemoteNode,
        timeout_s: float,
    ) -> log_pb2.TransactResponse:
        nonlocal is_in_doubt
        cancelled = [call.outcome.cancelled() for call in calls]
        if all(cancelled) or (any(cancelled) and not is_in_doubt):
            raise InvalidRequest("conditions", "a caller was cancelled")
        attempt = partial(transact, appends, conditions, node, timeout_s, span=span)
        if is_in_doubt:
            return await attempt()
        try:
            return await attempt(wait_max_ms=SHARED_WAIT_MAX_MS)
        except AMBIGUOUS:
            is_in_doubt = True
            raise
        except NoLeader as error:
            raise InvalidRequest("conditions", error.problem) from None

    return send


def _settle_rest(calls: Sequence[Call], _task: asyncio.Task[None]) -> None:
    """Leave no caller waiting if other code has cancelled the task, or it has met a bug."""
    _fail(calls, OutcomeUnknown("the task that sent the record has ended early"))


def _fail(calls: Sequence[Call], error: DistlogError) -> None:
    """Raise `error` in each waiting call, as a separate instance."""
    for call in calls:
        if not call.outcome.done():
            call.outcome.set_exception(type(error)(**error.fields()))
