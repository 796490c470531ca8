"""Finds the offset for a time in one partition."""

from distlog.api.log.v1 import log_pb2
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.placement import read_partition
from distlog.client.transport.routing import Routing
from distlog.client.values import TimePosition, offset_in

# A reader searches this many partitions at a time, because each may wait for the object store.
SEARCH_COUNT_MAX = 16


async def search_time(
    routing: Routing,
    topic: str,
    partition: int,
    timestamp_ms: int,
    deadline: Deadline,
    *,
    local: bool = False,
    prefer: str = "",
) -> TimePosition:
    """Find the first record with this time or a later one; see `Client.offset_for_time`."""
    request = log_pb2.OffsetForTimeRequest(
        topic=topic,
        partition=partition,
        timestamp_ms=timestamp_ms,
        consistency=log_pb2.CONSISTENCY_LOCAL if local else log_pb2.CONSISTENCY_LINEARIZABLE,
    )
    found: log_pb2.OffsetForTimeResponse = await read_partition(
        routing,
        topic,
        partition,
        lambda node, timeout_s: node.log.OffsetForTime(request, timeout=timeout_s),
        deadline,
        prefer,
    )
    return TimePosition(offset_in(partition)(found.offset), found.found)
