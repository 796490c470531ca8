"""Reads the partitions of data shards, for the requests that a node of shard 0 serves.

A shard's leader only sends stored batches.  The asking node checks the caller's rights, charges its
quotas, and filters and decodes, as it does for its own partitions.  So the newest rules decide, and
a search takes little time from the leader.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Annotated

import msgspec

from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import Tasks, left_to_caller
from distlog.cluster.reads.status import Consistency, LogExtent, OffsetAtTime
from distlog.cluster.replica.attachment import not_found
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.owners import DESCRIBE
from distlog.errors import (
    DistlogError,
    OffsetOutOfRange,
    OutcomeUnknown,
    ShardUnavailable,
    TopicNotFound,
    WrongShard,
)
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import RETRY_DELAY_S
from distlog.server.http.moving_partitions import following_moves
from distlog.storage.stored_batch import StoredBatch

# How long a request waits for the ends of a shard's partitions, which covers an election there.
ENDS_TIMEOUT_S = 3.0
# How long it waits for records, which may be in the object store.
READ_TIMEOUT_S = 10.0
# How long a shard holds the call of a tail that has caught up.
HOLD_S = 5.0
# The most bytes of records in one response.  A larger batch comes in pieces.
PIECE_SIZE = 2 << 20

Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class BatchesRequest(msgspec.Struct, array_like=True):
    partition_id: Unsigned
    offset: Unsigned
    size_max: Annotated[int, msgspec.Meta(ge=1)]
    # The bytes of the first batch that the caller has already.
    known_size: Unsigned = 0


class BatchesReply(msgspec.Struct, array_like=True):
    """Whole batches, or a piece of one."""

    batches: Annotated[list[StoredBatch], msgspec.Meta(min_length=1)]
    has_more: bool = False


BATCHES = Method("HttpBatches", BatchesRequest, BatchesReply)
# Takes an offset for each id.  Returns when one of them is readable, or after HOLD_S.
TAIL = Method("HttpNews", dict[Unsigned, Unsigned], bool)


class ShardReads:
    """Stands in for `TopicReads` during one request for one topic.

    A foreign partition ends where it ended at the last `refresh`.
    """

    def __init__(self, log: ReplicatedLog, topic: str, partition: int | None) -> None:
        """Prepare to read one partition, or with None all.  Raises TopicNotFound."""
        self._log = log
        self._topic = topic
        self._topic_id = log.reads.topic_id(topic)
        self._partition = partition
        # The shard of each partition, as of the last `refresh`.
        self._placement: tuple[int, ...] = ()
        # The last known extent of each partition.
        self._extents: dict[TopicPartition, LogExtent] = {}
        # The call of TAIL at each shard.  A shard cannot be told to drop it, so it outlasts a wait
        # that another shard ends.  Otherwise a busy tail would pile up calls at an idle shard.
        self._polls: dict[int, asyncio.Task[None]] = {}
        self._tasks = Tasks()
        # The offsets for the next such call, by shard and partition id.
        self._awaited: dict[int, dict[int, int]] = {}

    async def refresh(self) -> None:
        """Ask the shards for the extents of their partitions, with one call for each shard.

        On return, this object knows all partitions that this node knows.
        Raises TopicNotFound and ShardUnavailable.
        """
        loop = asyncio.get_running_loop()
        ends_at_s = loop.time() + ENDS_TIMEOUT_S
        reads = self._log.reads
        owners = self._log.shards.owners
        asked: list[int] = []
        while (ids := reads.partition_ids(self._topic)) != asked:
            if ids[0] != self._topic_id:
                raise TopicNotFound(f"{self._topic} with id {self._topic_id}")
            if (placement := reads.placement(self._topic)) != self._placement:
                self._placement = placement
                # The polls wait for other partitions than their shards have now.
                self.close()
            shares: dict[int, dict[int, int]] = {}
            for number, shard in enumerate(placement):
                if self._partition in (None, number):
                    shares.setdefault(shard, {})[number] = ids[number]
            answers = await asyncio.gather(*(self._refresh_at(*each) for each in shares.items()))
            if all(answers):
                asked = ids
            elif loop.time() >= ends_at_s:
                raise owners.unavailable(list(shares)[answers.index(False)])
            elif not await owners.cutovers.hold(ids):
                # A shard has not created a partition yet, or has deleted it before this node.
                await asyncio.sleep(RETRY_DELAY_S)

    async def _refresh_at(self, shard: int, ids: dict[int, int]) -> bool:
        """Store the extents of a shard's partitions; return whether it has all of them."""
        if shard == CONTROLLER:
            return all(self._refresh_own(TopicPartition(self._topic, each)) for each in ids)
        described = await self._ask(shard, DESCRIBE, list(ids.values()), ENDS_TIMEOUT_S)
        for number, partition_id in ids.items():
            found = described.get(partition_id)
            if found is None:
                return False
            self._extents[TopicPartition(self._topic, number)] = LogExtent(
                found.start_offset, found.high_watermark, partition_id, found.stable_offset
            )
        return True

    def _refresh_own(self, name: TopicPartition) -> bool:
        try:
            self._extents[name] = self._log.reads.extent(name)
        except ShardUnavailable, WrongShard:
            return False
        return True

    def extent(self, name: TopicPartition) -> LogExtent:
        if name not in self._extents:
            return self._log.reads.extent(name)
        if self._placement[name.partition] == CONTROLLER:
            self._refresh_own(name)
        return self._extents[name]

    async def offset_for_time(
        self, name: TopicPartition, time_ms: int, *, consistency: Consistency
    ) -> OffsetAtTime:
        assert consistency is Consistency.LOCAL, "the request has confirmed this node's state"
        search = partial(self._log.shards.owners.offset_for_time, name, time_ms)
        return await following_moves(self._log, self._topic, search)

    async def read(
        self, name: TopicPartition, offset: int, *, size_max: int, consistency: Consistency
    ) -> list[StoredBatch]:
        """As `TopicReads.read`, but return nothing if a trim or a compaction has interfered."""
        reads = self._log.reads
        extent = self.extent(name)

        async def read_at_owner() -> list[StoredBatch]:
            shard = reads.shard_of(name)
            if shard != CONTROLLER:
                request = BatchesRequest(extent.partition_id, offset, size_max)
                return await self._fetch(shard, request)
            # Raises TopicNotFound if another topic has taken the name.
            reads.partition_name(extent.partition_id)
            return await reads.read(name, offset, size_max=size_max, consistency=consistency)

        try:
            return await following_moves(self._log, self._topic, read_at_owner)
        except TopicNotFound:
            raise not_found(name) from None
        except OffsetOutOfRange as error:
            if error.start_offset <= offset:
                raise
            self._extents[name] = extent._replace(
                start_offset=error.start_offset,
                high_watermark=max(extent.high_watermark, error.start_offset),
            )
            return []

    async def _fetch(self, shard: int, request: BatchesRequest) -> list[StoredBatch]:
        reply = await self._ask(shard, BATCHES, request, READ_TIMEOUT_S)
        if not reply.has_more:
            return reply.batches
        head = replace(reply.batches[0], frames=b"")
        frames = bytearray(reply.batches[0].frames)
        while reply.has_more:
            request.known_size = len(frames)
            reply = await self._ask(shard, BATCHES, request, READ_TIMEOUT_S)
            if replace(reply.batches[0], frames=b"") != head:
                return []
            frames += reply.batches[0].frames
        return [replace(head, frames=bytes(frames))]

    async def wait_for_any(self, offsets: Mapping[TopicPartition, int]) -> None:
        """Wait until one of the offsets may be readable, or a shard fails.

        The next `refresh` tells which of the two has happened.
        """
        own = {}
        shares: dict[int, dict[int, int]] = {}
        for name, offset in offsets.items():
            if (shard := self._placement[name.partition]) != CONTROLLER:
                shares.setdefault(shard, {})[self._extents[name].partition_id] = offset
            else:
                own[name] = offset
        self._awaited = shares
        for shard in shares:
            if shard not in self._polls or self._polls[shard].done():
                self._polls[shard] = self._tasks.start(self._poll(shard))
        own_wait = Tasks(left_to_caller)
        local = [own_wait.start(self._log.reads.wait_for_any(own))] if own else []
        try:
            waits = [*local, *self._polls.values()]
            done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for each in done:
                each.result()
        finally:
            own_wait.cancel()

    async def _poll(self, shard: int) -> None:
        with contextlib.suppress(DistlogError):
            while not await self._ask(shard, TAIL, self._awaited[shard], HOLD_S + ENDS_TIMEOUT_S):
                pass

    def close(self) -> None:
        self._tasks.cancel()
        self._polls.clear()

    async def _ask[Request, Response](
        self, shard: int, method: Method[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Call a shard.  The call only reads, so repeat it if its leader fails."""
        loop = asyncio.get_running_loop()
        ends_at_s = loop.time() + timeout_s
        links = self._log.shards.links
        while True:
            try:
                return await links.call(shard, method, request, ends_at_s - loop.time())
            except OutcomeUnknown as error:
                if loop.time() + RETRY_DELAY_S >= ends_at_s:
                    raise ShardUnavailable(error.cause, RETRY_DELAY_S, shard) from None
            await asyncio.sleep(RETRY_DELAY_S)


class ReadsForController:
    """Answers the calls of `ShardReads`, at the leader of a data shard."""

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log

    def serve(self) -> None:
        links = self._log.shards.links
        links.serve(BATCHES, self._batches)
        links.serve(TAIL, self._tail)

    async def _batches(self, _origin: Origin, request: BatchesRequest) -> BatchesReply:
        name = self._log.reads.partition_name(request.partition_id)
        size_max = min(request.size_max, PIECE_SIZE)
        batches = await self._log.reads.read(name, request.offset, size_max=size_max)
        # Raises TopicNotFound if another topic has taken the name during the read.
        self._log.reads.partition_name(request.partition_id)
        if sum(len(each.frames) for each in batches) <= PIECE_SIZE:
            return BatchesReply(batches)
        first = batches[0]
        end = request.known_size + PIECE_SIZE
        piece = replace(first, frames=first.frames[request.known_size : end])
        return BatchesReply([piece], has_more=end < len(first.frames))

    async def _tail(self, _origin: Origin, offsets: dict[int, int]) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HOLD_S):
                named = {
                    self._log.reads.partition_name(each): offset for each, offset in offsets.items()
                }
                await self._log.reads.wait_for_any(named)
                return True
        return False
