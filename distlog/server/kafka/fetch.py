"""Fetch: returns whole batches of each partition in the request, or waits until one of them has more.

    offset below the end -> read -> batches with their offsets written in
    offset at the end    -> wait for all such partitions together, without any work meanwhile
    offset elsewhere     -> "out of range", but only after the cluster has confirmed that this node still leads

After "out of range", a client jumps to the start or the end of the log.  So only the leader answers that.  Other nodes answer "not leader",
and the client goes to the leader.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Sequence
from functools import partial

from distlog.base.runtime import Worker
from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.cluster.replica.status import Consistency
from distlog.errors import DistlogError, OffsetOutOfRange, Overloaded
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.records.kafka.fetching import kafka_frames
from distlog.records.kafka.header import PREFIX_SIZE
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import RefusalConfirmer, expire_now
from distlog.server.common.gate import Access
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT32, INT64, NO_THROTTLE
from distlog.server.kafka.error_codes import Code, code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.pacing import paced
from distlog.server.kafka.permission import refusal_of
from distlog.server.kafka.reading import FetchedPartition, FetchRequest
from distlog.storage.stored_batch import StoredBatch

Parts = Sequence[bytes | memoryview]
# partition i32, error i16, high watermark i64, last stable offset i64
PARTITION = struct.Struct(">ihqq")
START_OFFSET = struct.Struct(">q")
# The position of the last offset delta in a batch.
LAST_OFFSET_DELTA_POSITION = 23
# Error i16, session i32.  There are no sessions, so clients send all partitions each time.
SESSION = struct.Struct(">hi")
ANY_REPLICA = b"\xff\xff\xff\xff"
# Records of gRPC clients up to this size are converted on the event loop.
CONVERTED_SIZE_MAX = 64 << 10


class Wanted:
    """One partition of a request, and its part of the answer."""

    __slots__ = (
        "code",
        "has_more",
        "high_watermark",
        "log",
        "offset",
        "partition",
        "parts",
        "size",
        "size_max",
        "start_offset",
    )

    def __init__(self, topic: str, item: FetchedPartition) -> None:
        self.partition = item.partition
        self.log = TopicPartition(topic, item.partition)
        # The next offset to read; it grows while the request waits for more.
        self.offset = item.offset
        self.size_max = item.size_max
        self.code = 0
        # There are more records than fit into this answer.
        self.has_more = False
        self.high_watermark = self.start_offset = -1
        self.parts: list[bytes | memoryview] = []
        self.size = 0


class FetchService:
    """Answers Fetch requests."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits, worker: Worker) -> None:
        """worker: converts large batches."""
        self._log = log
        self._limits = limits
        self._worker = worker
        # Waiting requests.  They check again when this node loses leadership.
        self._waiting: set[asyncio.Timeout] = set()
        self._is_stopping = False
        log.on_role_change(self._role_changed)

    def stop(self) -> None:
        """Answer all requests at once from now on, also waiting ones."""
        self._is_stopping = True
        self._wake_all()

    async def reply(self, request: Request, size_max: int) -> Parts:
        """Return the answer to a Fetch.  size_max: bytes of records, if there is more than one batch."""
        body: FetchRequest = request.body
        if body.session_id:
            return fetch_answer(request, (), request.note(Code.FETCH_SESSION_ID_NOT_FOUND))
        access = request.caller.enter(request.api)
        topics = await self._wanted(request, access)
        wanted = [each for _, partitions in topics for each in partitions]
        deadline_s = request.began_at_s + min(body.max_wait_s, self._limits.fetch_wait_max_s)
        size_max = min(size_max, body.size_max)
        loop = asyncio.get_running_loop()
        while True:
            size = await self._read(wanted, size_max)
            is_ready = self._is_stopping or any(each.code or each.has_more for each in wanted)
            if is_ready or size >= body.size_min or loop.time() >= deadline_s:
                break
            await self._wait(wanted, deadline_s)
        if access is not None and access.is_outdated:
            await _check_again(access, topics)
        for each in wanted:
            if request.note(each.code):
                # After an error, the client reads these records again, from the leader.
                each.parts, each.size = [], 0
        return fetch_answer(request, topics, Code.NONE)

    async def _wanted(
        self, request: Request, access: Access | None
    ) -> list[tuple[str, list[Wanted]]]:
        topics = []
        async for name, items in paced(request.body.topics):
            partitions = [Wanted(name, each) for each in items]
            code = _code_of_topic(name, access)
            for each in partitions:
                each.code = code if each.partition >= 0 else Code.UNKNOWN_TOPIC_OR_PARTITION
            topics.append((name, partitions))
        return topics

    # --- Reading ---

    async def _read(self, wanted: Sequence[Wanted], size_max: int) -> int:
        """Read more of every partition that has more, up to the limit; return the size of all records so far."""
        size = sum(each.size for each in wanted)
        refusals = RefusalConfirmer(self._log, self._limits.read_timeout_s)
        async for each in paced(wanted):
            if each.code:
                continue
            before = each.size
            try:
                await self._read_one(each, size_max - size, is_first=not size)
            except DistlogError as error:
                each.code = code_of(await refusals.confirmed(error))
            size += each.size - before
        return size

    async def _read_one(self, wanted: Wanted, room: int, *, is_first: bool) -> None:
        if not self._log.is_leader:
            wanted.code = Code.NOT_LEADER_OR_FOLLOWER
            return
        extent = self._log.extent(wanted.log)
        start_offset, end = extent.start_offset, extent.high_watermark
        wanted.start_offset, wanted.high_watermark = start_offset, end
        if not start_offset <= wanted.offset <= end:
            raise OffsetOutOfRange(wanted.offset, start_offset, end)
        if wanted.offset == end:
            return
        room = min(room, wanted.size_max - wanted.size)
        wanted.has_more = True
        if room <= 0 and not is_first:
            return
        # The store adds less than an eighth to the smallest Kafka batch.
        size_max = max(room + room // 8, 1)
        batches = await self._log.read(
            wanted.log, wanted.offset, size_max=size_max, consistency=Consistency.LOCAL
        )
        for batch in batches:
            parts = await self._frames_of(batch, wanted.offset, room, is_first=is_first)
            if not parts:
                return
            size = sum(map(len, parts))
            wanted.parts += parts
            wanted.size += size
            wanted.offset = end_of(parts)
            room, is_first = room - size, False
            if wanted.offset < batch.base_offset + batch.record_count:
                return
        wanted.has_more = wanted.offset < end

    async def _frames_of(
        self, batch: StoredBatch, offset: int, size_max: int, *, is_first: bool
    ) -> Parts:
        """Return a stored batch as Kafka batches.  Records of gRPC clients are converted, many of them in the worker."""
        frames = partial(kafka_frames, batch, offset, size_max, at_least_one=is_first)
        if batch.attributes & ATTRIBUTE_KAFKA or len(batch.frames) < CONVERTED_SIZE_MAX:
            return frames()
        return await self._worker.submit(frames)

    # --- Waiting ---

    async def _wait(self, wanted: Sequence[Wanted], deadline_s: float) -> None:
        """Return when a partition may have more, this node has lost leadership, or the time is over."""
        scope = asyncio.timeout_at(deadline_s)
        try:
            async with scope:
                self._waiting.add(scope)
                try:
                    await self._log.wait_for_any({each.log: each.offset for each in wanted})
                except Overloaded:
                    # Too many requests wait already, so this one only waits for the end of its time.
                    await asyncio.get_running_loop().create_future()
        except TimeoutError:
            if not scope.expired():
                raise
        except DistlogError:
            # The next read finds out which partition it is.
            pass
        finally:
            self._waiting.discard(scope)

    def _role_changed(self) -> None:
        if not self._log.is_leader:
            self._wake_all()

    def _wake_all(self) -> None:
        for scope in self._waiting:
            expire_now(scope)


def end_of(parts: Parts) -> int:
    """Return the offset after these Kafka batches: a single batch in one piece, or several in two pieces each."""
    if len(parts) == 1:
        head, deltas = parts[0], LAST_OFFSET_DELTA_POSITION
    else:
        head, deltas = parts[-2], LAST_OFFSET_DELTA_POSITION - PREFIX_SIZE
    return int(INT64.unpack_from(head)[0] + INT32.unpack_from(parts[-1], deltas)[0]) + 1


def _code_of_topic(topic: str, access: Access | None) -> int:
    """Return the error for all partitions of a topic; 0: there is none for all."""
    refusal = refusal_of(topic, access)
    if refusal is None:
        return 0
    # Consumers expect the other error only from Metadata.
    is_invalid = refusal.code == Code.INVALID_TOPIC
    return Code.UNKNOWN_TOPIC_OR_PARTITION if is_invalid else refusal.code


async def _check_again(access: Access, topics: Sequence[tuple[str, Sequence[Wanted]]]) -> None:
    """Drop records that the policy does not allow any more, if it has changed while the request waited."""
    async for name, partitions in paced(topics):
        code = _code_of_topic(name, access)
        for each in partitions if code else ():
            each.code, each.start_offset, each.high_watermark = code, -1, -1


def fetch_answer(
    request: Request, topics: Sequence[tuple[str, Sequence[Wanted]]], code: int
) -> Parts:
    """Return the answer to a Fetch without its size, in parts, so that records are not copied."""
    version, encoding = request.version, request.encoding
    answer: list[bytes | memoryview] = []
    fields = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
    if version >= 7:
        fields.append(SESSION.pack(code, 0))
    fields.append(encoding.count(len(topics)))
    for name, partitions in topics:
        fields += encoding.text(name), encoding.count(len(partitions))
        for each in partitions:
            end = each.high_watermark
            fields.append(PARTITION.pack(each.partition, each.code, end, end))
            if version >= 5:
                fields.append(START_OFFSET.pack(each.start_offset))
            # No transaction was aborted.
            fields.append(encoding.count(0))
            if version >= 11:
                fields.append(ANY_REPLICA)
            fields.append(encoding.size(each.size))
            if each.parts:
                answer += (b"".join(fields), *each.parts)
                fields = []
            fields.append(encoding.end)
        fields.append(encoding.end)
    fields.append(encoding.end)
    answer.append(b"".join(fields))
    return answer
