"""Keeps one connection within the quotas of its client (KIP-219).

    Produce              The response announces a pause, during which the node does not read the
                         connection.
    Fetch, ShareFetch    The handler waits for its turn, and returns no records if none comes.
    heartbeats, commits  They pause briefly.  Acknowledgements never pause.
    other requests       They pause like Produce, but for less time, and only if the client has
                         exceeded its quota of request time.

Some clients send heartbeats on the connection that produces.  So during a pause, the node keeps the
sessions of the connection's group members alive.

A client's token renewal is queued behind the requests that the client has sent before.  When the
renewal is due, those requests pass on credit, and the client pays for them after its login.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.quotas import BRIEF, CREDIT_S, KAFKA_REQUEST_S, ROUND_S, STEP_S, Meter
from distlog.server.kafka.handling.caller import Caller
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import HEADER, Parts, Request
from distlog.server.kafka.wire.schema import Message
from distlog.state.quotas import READ, TIME, WRITE

PAUSE_MAX_S = 5.0
# Producers wait 30 s or more for a response, and do not shrink their batches when throttled.  At a
# quota of 100 kB/s, one batch of librdkafka needs a pause of 10 s.
WRITE_PAUSE_MAX_S = 20.0
# A throttled fetch waits as long as the client allows, but at least this time.  Its response
# announces at most this pause, because clients hold back all requests of the connection meanwhile.
FETCH_PAUSE_S = 0.5
# The request time that is charged for each byte of a request or a response without records.
FIELD_BYTE_S = 100e-9
# The extra request time that is charged for a fetch.
FETCH_S = 150e-6
MEMBER_COUNT_MAX = 100
# After this fraction of a token's lifetime, librdkafka sends nothing but its login.  The credit
# begins a little later, so that it covers only earlier requests.  Java needs no credit, because it
# obeys `throttle_time_ms`.
RENEWAL_PART = 0.9
RENEWAL_DELAY_MAX_S = 1.0
# The bytes of requests that pass a quota before the renewal: more than the buffers of a TCP
# connection hold.  Further requests wait, and the connection closes if the token expires.
RENEWAL_CREDIT_SIZE = 16 << 20
MEMBERSHIP = (Operation.BE_MEMBER, Operation.SUBSCRIBE, Operation.WORK)
READING = (Operation.READ_RECORDS, Operation.WORK)
# Requests of these operations cost a round of Raft.
STORING = (Operation.COMMIT_OFFSETS, Operation.OPEN_PRODUCER, Operation.USE_TRANSACTION)


class Throttling:
    """The pauses of one connection."""

    def __init__(self, context: KafkaContext, resume: Callable[[], None]) -> None:
        """Call `resume` whenever a pause is over."""
        self._context = context
        self._resume = resume
        self._loop = asyncio.get_running_loop()
        # The timer of the current pause; None: there is no pause.
        self.timer: asyncio.TimerHandle | None = None
        self._has_written = False
        self._is_stopped = False

    def admit(self, request: Request, frame: memoryview) -> bool:
        """Charge a request, and begin the pause that follows it.

        Return False if the request itself has to wait for a pause.
        """
        operation = request.api.operation
        caller = request.caller
        if not operation.needs_permission:
            return True
        _, _, _, client_id_size = HEADER.unpack_from(frame)
        client_id = frame[HEADER.size : HEADER.size + client_id_size]
        meter = self._context.meters.find(caller.subject, str(client_id, "utf-8", "replace"))
        request.meter = meter
        if request.began_at_s >= caller.renews_at_s:
            caller.renewal_credit_size -= request.size
        if request.api.has_records:
            if not self._has_written:
                # The first write of a connection waits for the client's existing debt.  Otherwise
                # a client that opens a new connection for each request would never wait.
                self._has_written = True
                if self._pause(caller, meter, WRITE, meter.pause_s(WRITE, WRITE_PAUSE_MAX_S)):
                    return False
            meter.wrote(request.size, KAFKA_REQUEST_S)
            request.throttle_s = meter.pause_s(WRITE, WRITE_PAUSE_MAX_S)
            self._pause(caller, meter, WRITE, request.throttle_s)
            return True
        round_s = ROUND_S if operation in STORING else 0.0
        meter.worked(KAFKA_REQUEST_S + round_s + request.size * FIELD_BYTE_S)
        if operation in READING:
            return True
        if operation in BRIEF or (caller.members and not self._has_written):
            self._pause(caller, meter, TIME, meter.brief_pause_s())
        else:
            request.throttle_s = meter.pause_s(TIME, PAUSE_MAX_S)
            self._pause(caller, meter, TIME, request.throttle_s)
        return True

    def close(self) -> None:
        """Stop, and let go of the connection, so that no cycle keeps its memory."""
        self.stop()
        self._resume = lambda: None

    def stop(self) -> None:
        """End the pause, and begin no further pauses, because the connection reads no more."""
        self._is_stopped = True
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def _pause(self, caller: Caller, meter: Meter, kind: int, pause_s: float) -> bool:
        """Begin a pause; return False if no pause is needed."""
        until_s = self._loop.time() + pause_s

        def wait() -> bool:
            """Set the timer for the next step of the pause; return False if the pause is over."""
            has_credit = self._loop.time() >= caller.renews_at_s and caller.renewal_credit_size > 0
            if has_credit and meter.debt_s(kind) < CREDIT_S:
                step_s = 0.0
            else:
                step_s = meter.next_step_s(kind, until_s)
            self.timer = self._loop.call_later(step_s, go_on) if step_s else None
            return bool(step_s)

        def go_on() -> None:
            self._restart_sessions(caller)
            if not wait():
                self._resume()

        return pause_s > 0 and not self._is_stopped and wait()

    def _restart_sessions(self, caller: Caller) -> None:
        log = self._context.log
        for group, member_id in caller.members:
            log.groups.restart_session(group, member_id)
            with suppress(DistlogError):
                log.queues.member(group, member_id, caller.subject)


def expect_renewal(caller: Caller, lifetime_s: float) -> None:
    """Note a login that the client has to repeat within `lifetime_s`."""
    delay_s = min(RENEWAL_DELAY_MAX_S, (1 - RENEWAL_PART) * lifetime_s / 4)
    caller.renews_at_s = asyncio.get_running_loop().time() + RENEWAL_PART * lifetime_s + delay_s
    caller.renewal_credit_size = RENEWAL_CREDIT_SIZE


def note_member(request: Request, body: Message, response: Message) -> None:
    """Remember the member behind a successful request, so that pauses keep its session alive."""
    if request.api.operation in MEMBERSHIP and not request.error:
        members = request.caller.members
        member_id = getattr(response, "member_id", "") or getattr(body, "member_id", "")
        members[getattr(body, "group_id", ""), member_id or ""] = None
        if len(members) > MEMBER_COUNT_MAX:
            del members[next(iter(members))]


def with_throttle_time(request: Request, response: Message) -> Message:
    if request.throttle_s and hasattr(response, "throttle_time_ms"):
        return replace(response, throttle_time_ms=request.throttle_time_ms)
    return response


def charge_response(meter: Meter, request: Request, parts: Parts) -> None:
    size = sum(map(len, parts))
    if request.api.operation not in READING:
        meter.worked(size * FIELD_BYTE_S)
    elif request.has_fetched:
        meter.read(size)


async def fetch_size_max(request: Request, size: int, wait_s: float) -> int:
    """Wait for the turn of a fetch; return how many bytes it may read, or 0 if no turn came."""
    meter = request.meter
    quota_wait = request.caller.quota_wait
    if meter is None:
        return size
    left_s = min(max(wait_s, FETCH_PAUSE_S), PAUSE_MAX_S)
    change_count = request.caller.policy_change_count
    # After a change of the rules, the request may have to end with a refusal.
    while left_s > 0 and request.caller.policy_change_count == change_count:
        if await quota_wait.wait(meter, min(left_s, STEP_S)):
            return meter.read_size_max(size)
        left_s -= STEP_S
    return 0


def fetched(request: Request, has_records: bool, cost_s: float) -> None:
    """Charge the time of a request that has fetched.

    A response without records does not count against the read quota.  Otherwise empty responses
    would keep the client in debt.
    """
    if request.meter is not None:
        request.has_fetched = has_records
        request.meter.worked(FETCH_S + cost_s)
        request.throttle_s = min(request.meter.pause_s(READ, FETCH_PAUSE_S), FETCH_PAUSE_S)
