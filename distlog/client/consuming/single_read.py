"""Reads the record at one offset, and tells an open transaction from a silent node."""

from distlog.api.log.v1 import log_pb2
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.placement import read_partition
from distlog.client.transport.routing import Routing
from distlog.errors import DistlogError, OffsetOutOfRange, TransactionOpen, Unreachable

# After its own timeout, a read looks this long for the cause.
LOOK_TIMEOUT_S = 0.5


async def read_one(
    routing: Routing, request: log_pb2.ConsumeRequest, deadline: Deadline, prefer: str
) -> log_pb2.ConsumeResponse:
    """Send a request.  `Client.read` lists the errors."""
    try:
        return await _read(routing, request, deadline, prefer)
    except Unreachable as error:
        holder = await _holder(routing, request, prefer) if request.HasField("min_offset") else None
        if holder is None:
            raise
        name = f", {holder!r}" if holder else ""
        problem = f"offset {request.min_offset} is behind an open transaction{name}"
        raise TransactionOpen(error.addresses, problem, holder) from None


async def _holder(routing: Routing, request: log_pb2.ConsumeRequest, prefer: str) -> str | None:
    """Return the transaction that hides `min_offset`, as `OffsetOutOfRange` names it."""
    at_once = log_pb2.ConsumeRequest(
        topic=request.topic, partition=request.partition, offset=request.min_offset
    )
    try:
        await _read(routing, at_once, Deadline(LOOK_TIMEOUT_S), prefer)
    except DistlogError as error:
        return error.transactional_id if isinstance(error, OffsetOutOfRange) else None
    return None


async def _read(
    routing: Routing, request: log_pb2.ConsumeRequest, deadline: Deadline, prefer: str
) -> log_pb2.ConsumeResponse:
    response: log_pb2.ConsumeResponse = await read_partition(
        routing,
        request.topic,
        request.partition,
        lambda node, timeout_s: node.log.Consume(request, timeout=timeout_s),
        deadline,
        prefer,
    )
    return response
