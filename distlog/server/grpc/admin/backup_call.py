"""The call Backup: a stream in which the caller pulls the state of one instant from this node.

Each request gets one part of the state.  Before that, the caller may pause the leader's writes.
"""

import asyncio

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.base.object_store.interface import MISSING, UNAVAILABLE, is_damage
from distlog.cluster.backups.backups import PART_SIZE, FrozenState
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import CorruptBatch, InvalidRequest, ObjectStoreFailed
from distlog.server.common.gate import Access
from distlog.server.grpc.handling.calls import OpenStreams
from distlog.server.grpc.handling.context import StreamContext
from distlog.server.grpc.handling.requests import parse
from distlog.storage.segment_object import encode_segments

# A caller that takes longer for one request and its response loses the stream, so that it cannot
# keep deleted files on the disk.
IDLE_TIMEOUT_S = 120.0


class BackupCall:
    """Serves Backup, on any node.

    As for every administrative call, the node has caught up with the leader before the call runs.
    """

    def __init__(self, log: ReplicatedLog, streams: OpenStreams) -> None:
        self._log = log
        self._streams = streams

    async def run(self, access: Access, context: StreamContext) -> None:
        """Answer requests until the caller ends the stream."""
        access.check_cluster()
        access.check_all_topics()
        async with self._streams.open(), access.watched():
            try:
                async with asyncio.timeout(IDLE_TIMEOUT_S) as idle:
                    stream = _Stream(context, idle)
                    if request := await self._prepare(stream):
                        await self._send_instant(access, stream, request)
            except TimeoutError:
                problem = (
                    f"it made no progress for {IDLE_TIMEOUT_S:g} s, so the node has ended it: run "
                    "it again"
                )
                raise InvalidRequest("backup", problem) from None

    async def _prepare(self, stream: _Stream) -> log_pb2.BackupRequest | None:
        """Answer the steps before the instant, and return the request that fixes it."""
        log = self._log
        request = await stream.read()
        if request is None or request.step != log_pb2.BACKUP_STEP_PREPARE:
            return request
        request = await stream.answer(log_pb2.BackupResponse())
        if request is not None and request.step == log_pb2.BACKUP_STEP_PAUSE:
            async with log.write_pause.held() as (cluster_id, raft_index):
                paused = log_pb2.BackupResponse(cluster_id=cluster_id, raft_index=raft_index)
                request = await stream.answer(paused)
        # The instant must have all entries that were committed before this request.
        await log.reads.confirm()
        return request

    async def _send_instant(
        self, access: Access, stream: _Stream, first: log_pb2.BackupRequest
    ) -> None:
        async with self._log.backups.open(self._log.clock.wall_ms()) as state:
            # A custom --acl-model may allow all topics as a pattern, but deny a single topic.
            await access.check_each(state.topics)
            _check_shard(state, first)
            request: log_pb2.BackupRequest | None = first
            while request is not None:
                request = await stream.answer(await _answer(state, request))


class _Stream:
    """The messages of one call.  Each response renews the call's time limit."""

    def __init__(self, context: StreamContext, idle: asyncio.Timeout) -> None:
        self._context = context
        self._idle = idle

    async def read(self) -> log_pb2.BackupRequest | None:
        """Return the next request; None at the end of the stream."""
        data = await self._context.read()
        return None if data is grpc.aio.EOF else parse(log_pb2.BackupRequest, data)

    async def answer(self, response: log_pb2.BackupResponse) -> log_pb2.BackupRequest | None:
        """Send a response, and `read` the next request."""
        await self._context.write(response)
        self._idle.reschedule(asyncio.get_running_loop().time() + IDLE_TIMEOUT_S)
        return await self.read()


def _check_shard(state: FrozenState, request: log_pb2.BackupRequest) -> None:
    if request.shard != state.shard:
        raise InvalidRequest("shard", f"this node does not have the state of shard {request.shard}")


async def _answer(state: FrozenState, request: log_pb2.BackupRequest) -> log_pb2.BackupResponse:
    response = log_pb2.BackupResponse(
        cluster_id=state.cluster_id,
        raft_index=state.raft_index,
        time_ms=state.time_ms,
        checkpoint_size=len(state.checkpoint),
        segment_count=state.segment_count,
        shard_ids=state.shard_ids,
    )
    state.skip(request.skipped)
    match request.step:
        case log_pb2.BACKUP_STEP_DESCRIBE:
            pass
        case log_pb2.BACKUP_STEP_CHECKPOINT:
            response.data = state.checkpoint[request.position : request.position + PART_SIZE]
        case log_pb2.BACKUP_STEP_LIST:
            response.data = encode_segments(await state.next_segments())
        case log_pb2.BACKUP_STEP_READ:
            try:
                read = state.read_as_is if request.as_is else state.read
                response.data = await read(request.segment, request.position)
            except CorruptBatch as error:
                if not request.reports_damage:
                    raise
                response.damage = f"{error.path}: {error.problem}"
            except ObjectStoreFailed as error:
                if not (request.keeps_open and state.has_store):
                    raise
                if error.cause == UNAVAILABLE:
                    response.store_problem = error.problem
                elif error.cause == MISSING and state.is_deleted(request.segment):
                    response.is_deleted = True
                elif is_damage(error) and request.reports_damage:
                    response.damage = f"in {error.url}, {error.problem}"
                else:
                    raise
        case log_pb2.BACKUP_STEP_COMPLETE:
            state.is_complete = True
        case log_pb2.BACKUP_STEP_PREPARE | log_pb2.BACKUP_STEP_PAUSE:
            raise InvalidRequest("step", "PREPARE can only be the first step, and PAUSE the second")
        case _:
            raise InvalidRequest("step", f"this node does not know step {request.step}")
    return response
