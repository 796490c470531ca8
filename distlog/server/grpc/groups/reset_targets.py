"""Finds the offsets to which a reset moves a consumer group or a queue.

A search by time may download from the object store in every partition.  So it has a time limit of
its own, before the deadline of the reset's write begins.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.base.concurrency import map_concurrently
from distlog.base.object_store.interface import UNAVAILABLE
from distlog.cluster.reads.searches import SEARCH_COUNT_MAX
from distlog.cluster.reads.status import PartitionDescription
from distlog.cluster.replica.attachment import not_found
from distlog.cluster.replica.time_left import time_left_s
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest, ObjectStoreFailed, OffsetOutOfRange
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import read_deadline

# The search takes as long as its caller waits, within these limits.
SEARCH_MIN_S = 0.2
SEARCH_MAX_S = 600.0
# The limit for a call without a deadline.  The HTTP API waits a little longer for the leader.
SEARCH_DEFAULT_S = 20.0


async def reset_targets(
    log: ReplicatedLog,
    partitions: Iterable[TopicPartition],
    request: log_pb2.ResetOffsetsRequest,
    timeout_s: float,
) -> dict[TopicPartition, int]:
    """Return the new offsets.

    Args:
        timeout_s: The time limit of each step that needs no object store.

    Raises OffsetOutOfRange, InvalidRequest, TopicNotFound, ObjectStoreFailed and NoLeader.
    """
    names = list(partitions)
    if request.HasField("offset") and len(names) > 1:
        problem = f"the reset concerns {len(names)} partitions, each with its own offsets: name one"
        raise InvalidRequest("partitions", problem)
    topic_ids = {name.topic: log.reads.topic_id(name.topic) for name in names}
    async with read_deadline(timeout_s):
        extents = await log.shards.owners.describe(names)
    if not request.HasField("timestamp_ms"):
        return {name: _target_in(extents[name], request) for name in names}
    has_history = any(extent.remote_size for extent in extents.values())
    search = partial(log.shards.owners.offset_for_time, timestamp_ms=request.timestamp_ms)
    async with _history_deadline(log) if has_history else read_deadline(timeout_s):
        found = await map_concurrently(search, names, SEARCH_COUNT_MAX)
    for name in names:
        # The offsets of a deleted topic must not go to a new topic with its name.
        if log.reads.topic_id(name.topic) != topic_ids[name.topic]:
            raise not_found(name)
    positions = zip(names, found, strict=True)
    return {name: max(position.offset, extents[name].start_offset) for name, position in positions}


async def previewed_targets(
    log: ReplicatedLog,
    names: Sequence[TopicPartition],
    request: log_pb2.ResetOffsetsRequest,
    timeout_s: float,
) -> dict[TopicPartition, int]:
    """Return the request's `new_offsets`, or the starts of the partitions that were trimmed since.

    Raises the errors of `reset_targets`.
    """
    if len(request.new_offsets) != len(names):
        raise InvalidRequest("new_offsets", f"needs one offset for each of {len(names)} partitions")
    async with read_deadline(timeout_s):
        extents = await log.shards.owners.describe(list(names))
    targets = {}
    for name, offset in zip(names, request.new_offsets, strict=True):
        extent = extents[name]
        if offset > extent.high_watermark:
            raise OffsetOutOfRange(offset, extent.start_offset, extent.high_watermark)
        targets[name] = max(offset, extent.start_offset)
    return targets


def _target_in(extent: PartitionDescription, request: log_pb2.ResetOffsetsRequest) -> int:
    match request.WhichOneof("target"):
        case "earliest":
            return extent.start_offset
        case "latest":
            return extent.stable_offset
        case None:
            raise InvalidRequest("target", "say where the group should continue")
    if not extent.start_offset <= request.offset <= extent.high_watermark:
        raise OffsetOutOfRange(request.offset, extent.start_offset, extent.high_watermark)
    return request.offset


@asynccontextmanager
async def _history_deadline(log: ReplicatedLog) -> AsyncIterator[None]:
    """End a search in time to tell its caller that the object store is too slow."""
    left_s = time_left_s()
    timeout_s = SEARCH_DEFAULT_S if left_s is None else min(max(left_s, SEARCH_MIN_S), SEARCH_MAX_S)
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        problem = (
            "it is too slow for the search by time, so nothing was reset: check the store, or "
            "allow a longer timeout"
        )
        url = log.reads.remote.url or "of another shard"
        raise ObjectStoreFailed(url, UNAVAILABLE, problem) from None
