"""Keeps gRPC calls within the quotas of their clients.

A call with one response waits before it runs.
A stream waits between its messages, and finds its meter by `stream_meter`.
The calls of the HTTP API get QuotaExceeded instead, except those of the schema registry.
So does a call that would wait beyond its deadline.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache

from distlog.api.client_id import told_client_id
from distlog.security.operations import Operation
from distlog.server.common.quotas import BRIEF, GRPC_REQUEST_S, ROUND_S, Meter, Meters, WaitCheck
from distlog.server.grpc.handling.context import Context, Origin
from distlog.server.grpc.handling.rpcs import Pause, Rpc
from distlog.state.quotas import READ, TIME, WRITE

# The Python client gives up an attempt after 5 s.
PAUSE_MAX_S = 4.0
# A call may wait for this part of its time.  It needs the rest to run.
WAITING_PART_MAX = 0.9
# A throttled ConsumeBatch or ProduceBatch says at this interval that it is alive.
NOTE_INTERVAL_S = 2.0
# The cost of each message of a stream.
MESSAGE_S = 50e-6
# The cost of each record in a message of ConsumeRecords, and of each batch in a run.
RECORD_S = 5e-6
# The cost of each byte of a request or a response without records.
FIELD_BYTE_S = 30e-9
# The cost of each byte of a list, whose rows are short and built one by one.
LISTED_BYTE_S = 300e-9
LISTING = (Operation.LIST_SCHEMAS, Operation.LIST_GROUPS, Operation.LIST_TRANSACTIONS)
KINDS = {Operation.WRITE_RECORDS: WRITE, Operation.READ_RECORDS: READ, Operation.WORK: READ}
# These operations cost a round of Raft.
STORING = (Operation.COMMIT_OFFSETS, Operation.OPEN_PRODUCER)
# The cost of a call that `runs_schema_job`.  The time that the child process works is not charged,
# because it does not use the node's core.
SCHEMA_JOB_S = 2e-3

_FIND_METER: ContextVar[Callable[[], Meter | None]] = ContextVar("find_meter", default=lambda: None)


def begin_stream(meters: Meters, subject: str, context: Context) -> None:
    """Tell `stream_meter` the client of the current task, even for quotas that are set later."""
    client_id = cache(lambda: told_client_id(context.invocation_metadata() or ()))
    _FIND_METER.set(lambda: meters.find(subject, client_id()) if meters.is_on else None)


def stream_meter() -> Meter | None:
    """Return the meter of the current call or stream; None while there are no quotas."""
    return _FIND_METER.get()()


def meter_of(meters: Meters, subject: str, context: Context) -> Meter:
    """Return the meter of a caller."""
    return meters.find(subject, told_client_id(context.invocation_metadata() or ()))


async def begin_call(
    meter: Meter, origin: Origin, rpc: Rpc, operation: Operation, size: int, check: WaitCheck
) -> None:
    """Wait until a call with one response may run, and charge its request of `size` bytes.

    Raises QuotaExceeded, and the errors of `check`, which runs twice a second during the wait.
    """
    kind = KINDS.get(operation, TIME)
    if rpc.pause is Pause.NEVER:
        await meter.wait(TIME, 0)
    elif operation in BRIEF:
        await meter.wait(TIME, meter.brief_pause_s())
    elif (wait_max_s := _wait_max_s(origin, rpc)) is None:
        pause_s = meter.pause_s(kind, PAUSE_MAX_S)
        left_s = None if origin.time_remaining is None else origin.time_remaining()
        if left_s is not None and pause_s > left_s * WAITING_PART_MAX:
            # A timeout would look like a dead node, and leave the outcome of a write unknown.
            meter.check(kind)
        await meter.wait(kind, pause_s, check)
    else:
        await meter.wait_or_refuse(kind, wait_max_s, check)
    if kind == WRITE:
        meter.wrote(size, GRPC_REQUEST_S)
    else:
        meter.worked(GRPC_REQUEST_S + _extra_cost_s(rpc, operation) + size * FIELD_BYTE_S)


def _extra_cost_s(rpc: Rpc, operation: Operation) -> float:
    if rpc.runs_schema_job:
        return SCHEMA_JOB_S
    return ROUND_S if operation in STORING else 0.0


def _wait_max_s(origin: Origin, rpc: Rpc) -> int | None:
    """Return the wait beyond which a call of the HTTP API is refused, or None to never refuse."""
    if not origin.is_http:
        return None
    if origin.quota_wait_s is None and rpc.pause is Pause.ALSO_OVER_HTTP:
        return None
    return origin.quota_wait_s or 0


def end_call(meter: Meter, operation: Operation, size: int) -> None:
    """Charge a response of `size` bytes."""
    if KINDS.get(operation) == READ:
        meter.read(size)
    else:
        meter.worked(size * (LISTED_BYTE_S if operation in LISTING else FIELD_BYTE_S))


async def pause_writer(meter: Meter, note: Callable[[], None]) -> None:
    """Wait until a stream may read its next request.  Call `note` at intervals meanwhile."""
    left_s = meter.pause_s(WRITE, PAUSE_MAX_S)
    while left_s > NOTE_INTERVAL_S:
        await meter.wait(WRITE, NOTE_INTERVAL_S)
        left_s = min(left_s - NOTE_INTERVAL_S, meter.debt_s(WRITE))
        note()
    await meter.wait(WRITE, left_s)
