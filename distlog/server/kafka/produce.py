"""Produce: checks the batches of a request, proposes them in order, and answers when a majority has them.

    request -> read -> check the permission -> check the batch, a large one in the worker -> propose all -> majority -> one answer

An invalid batch fails alone.  Whatever `acks` says, the answer leaves after a majority has the records on disk.

Everything from the socket to `propose_append` happens in one step of the event loop, and so does everything from the result to the answer.
Only a request with many partitions takes several steps.
Every single record passes this code, so it reads and writes fields itself: a function for each field would take longer than the field.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

from distlog.base.runtime import Worker
from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import DistlogError, OutcomeUnknown
from distlog.records.block import Block
from distlog.records.kafka import BatchRefused, CheckedBatch, check_batch, is_large
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import RefusalConfirmer
from distlog.server.common.gate import Gate
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import (
    INT16,
    INT32,
    NO_THROTTLE,
    Flexible,
    MalformedRequest,
    TooManyElements,
    read_varint,
    skip_tagged_fields,
)
from distlog.server.kafka.error_codes import Code, code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.pacing import ELEMENTS_PER_STEP, Turns, paced
from distlog.server.kafka.permission import TOPIC_NAME, KafkaRefusal, refusal_of
from distlog.state.commands import ProducerStamp
from distlog.state.results import AppendResult

ACKS = (-1, 0, 1)
NO_TRANSACTIONS = "transactions are not supported: leave transactional.id out"
NO_PARTITION = TopicPartition("", -1)
# Earlier versions have no transactional id, and batches in formats that distlog does not store.
FIRST_VERSION = 3
RECORDS = attrgetter("records")
# acks i16, timeout in milliseconds i32
ACKS_AND_TIMEOUT = struct.Struct(">hi")
# partition i32, error i16, base offset i64, time of the append i64, start offset i64
PARTITION = struct.Struct(">ihqqq")
# Behind that, without an error: no invalid records, and no message.
NO_PROBLEM, NO_PROBLEM_FLEXIBLE = b"\0\0\0\0\xff\xff", b"\1\0\0"


class ProducedBatch:
    """One partition of a request: its batch, and its part of the answer."""

    __slots__ = (
        "base_offset",
        "code",
        "log",
        "partition",
        "problem",
        "records",
        "size_max",
        "start_offset",
    )

    def __init__(self, partition: int, records: bytes | memoryview) -> None:
        self.partition = partition
        # Emptied when they are proposed, to free the buffer of the request.
        self.records = records
        # The name of their log and the size limit, after the permission check.
        self.log, self.size_max = NO_PARTITION, 0
        # The error; 0: there is none; None: the outcome is unknown yet.
        self.code: int | None = None
        self.problem: str | None = None
        self.base_offset = self.start_offset = -1

    def refuse(self, code: int, problem: str) -> None:
        self.code, self.problem, self.records = code, problem, b""


# The name of a topic, the bytes of its head, which the answer repeats, and its batches.
ProducedTopic = tuple[str, bytes, list[ProducedBatch]]
Refusals = list[tuple[ProducedBatch, DistlogError]]


class Produce:
    """A Produce request until its answer."""

    __slots__ = (
        "_has_begun",
        "_service",
        "acks",
        "head",
        "request",
        "timeout_s",
        "topics",
        "transactional_id",
        "waiting_count",
    )

    def __init__(
        self,
        service: ProduceService,
        request: Request,
        frame: memoryview,
        *,
        is_kept: bool,
        is_short: bool = False,
    ) -> None:
        """Read the body of a request.  Raises MalformedRequest.

        is_kept: nothing overwrites the frame later, so records are not copied.
        is_short: raise TooManyElements for more topics and batches than fit into one step of the event loop.
        """
        self._service = service
        self.request = request
        # Batches that wait for a majority.
        self.waiting_count = 0
        # All batches are proposed or refused.
        self._has_begun = False
        is_flexible = request.encoding is Flexible
        read_count, read_size = (_compact, _compact) if is_flexible else (_int32, _int16)
        self.transactional_id: str | None = None
        self.topics: list[ProducedTopic] = []
        try:
            position = request.body_position
            if request.version >= FIRST_VERSION:
                size, start = read_size(frame, position)
                position = start + max(size, 0)
                if size >= 0:
                    self.transactional_id = str(frame[start:position], "utf-8")
            self.acks, timeout_ms = ACKS_AND_TIMEOUT.unpack_from(frame, position)
            self.timeout_s = timeout_ms / 1000
            start = position + ACKS_AND_TIMEOUT.size
            count, position = read_count(frame, start)
            # The count of topics, which the answer repeats, too.
            self.head = bytes(frame[start:position])
            most = service.limits.element_count_max
            elements_left = _left(min(most, ELEMENTS_PER_STEP) if is_short else most, count)
            for _ in range(count):
                topic, position = _read_topic(
                    frame, position, elements_left, is_flexible=is_flexible, is_kept=is_kept
                )
                elements_left -= len(topic[2])
                self.topics.append(topic)
            if is_flexible:
                position = (
                    position + 1 if not frame[position] else skip_tagged_fields(frame, position)
                )
        except (IndexError, struct.error, UnicodeDecodeError) as error:
            raise MalformedRequest(f"the request is malformed ({error})") from None
        if position > len(frame):
            raise MalformedRequest("the request ends before what it announces")

    def begun(self) -> None:
        self._has_begun = True
        if not self.waiting_count:
            self._answer()

    def give_up(self) -> None:
        """Answer that no majority has confirmed the batches in time.  They may exist."""
        if not self._has_begun:
            # The worker still checks them.  This is called again.
            return
        self.request.expires_at_s = float("inf")
        error = OutcomeUnknown(cause="no majority confirmed it in time")
        for _, _, batches in self.topics:
            for batch in batches:
                if batch.code is None:
                    batch.refuse(code_of(error), str(error))
        self._answer()

    def settle(self, batch: ProducedBatch, result: AppendResult | Exception) -> None:
        """Take what became of a proposed batch, and answer if it was the last one."""
        if batch.code is not None:
            # The answer said that its outcome is unknown.
            return
        if isinstance(result, AppendResult):
            batch.code, batch.base_offset = 0, result.base_offset
            batch.start_offset = self._service.start_offset(batch.log)
        elif isinstance(result, DistlogError):
            batch.refuse(code_of(result), str(result))
        else:
            self._service.failed(result)
            batch.refuse(Code.UNKNOWN_SERVER_ERROR, "an internal error: see the log of the node")
        self.waiting_count -= 1
        if self._has_begun and not self.waiting_count:
            self._answer()

    def _answer(self) -> None:
        request, version, encoding = self.request, self.request.version, self.request.encoding
        end = encoding.end
        parts = [INT32.pack(request.correlation_id), end, self.head]
        for _, head, batches in self.topics:
            parts.append(head)
            for batch in batches:
                code, problem = batch.code or 0, batch.problem
                if code:
                    request.note(code)
                # The time of the append is -1: records keep the time of their producer.
                fields = PARTITION.pack(
                    batch.partition, code, batch.base_offset, -1, batch.start_offset
                )
                parts.append(fields if version >= 5 else fields[: -8 if version >= 2 else -16])
                if version < 8:
                    continue
                if problem is None:
                    parts.append(NO_PROBLEM_FLEXIBLE if end else NO_PROBLEM)
                else:
                    parts += encoding.count(0), encoding.text(problem), end
            parts.append(end)
        if self.acks:
            parts += NO_THROTTLE if version >= 1 else b"", end
            request.answer((b"".join(parts),))
        else:
            # A producer that wants no answers notices an error only by the end of the connection.
            request.closes_connection = request.error != 0
            request.answer(())


class ProduceService:
    """Answers Produce requests."""

    def __init__(
        self,
        log: ReplicatedLog,
        gate: Gate,
        limits: KafkaLimits,
        worker: Worker,
        turns: Turns,
        failed: Callable[[BaseException], None],
    ) -> None:
        """worker: checks large batches.  turns: for reading long requests.  failed(error): logs an internal error."""
        self.limits = limits
        self.failed = failed
        self._log = log
        self._gate = gate
        self._worker = worker
        self._turns = turns

    def begin(
        self, request: Request, frame: memoryview, is_kept: bool
    ) -> Coroutine[Any, Any, None] | None:
        """Propose the batches of a request, and answer it later.  Raises MalformedRequest.

        The returned coroutine proposes the rest.  It must end before the next request of the connection begins.
        """
        try:
            produce = self._read(request, frame, is_kept, is_short=True)
        except TooManyElements:
            return self._begin_in_steps(request, frame if is_kept else memoryview(bytes(frame)))
        batches = self._let_in(produce, produce.topics)
        if is_large(*map(RECORDS, batches)):
            return self._check_and_propose(produce, batches)
        checked = list(zip(batches, map(self._check, batches), strict=True))
        if refused := self._propose(produce, checked):
            return self._refuse_and_end(produce, refused)
        produce.begun()
        return None

    def _read(self, request: Request, frame: memoryview, is_kept: bool, is_short: bool) -> Produce:
        produce = Produce(self, request, frame, is_kept=is_kept, is_short=is_short)
        timeout_s = min(produce.timeout_s, self.limits.write_timeout_s)
        request.expires_at_s, request.expire = request.began_at_s + timeout_s, produce.give_up
        return produce

    async def _begin_in_steps(self, request: Request, frame: memoryview) -> None:
        produce = await self._turns.run(
            partial(self._read, request, frame, is_kept=True, is_short=False)
        )
        batches = []
        async for topic in paced(produce.topics):
            batches += self._let_in(produce, (topic,))
        await self._check_and_propose(produce, batches)

    def start_offset(self, log: TopicPartition) -> int:
        """Return the first offset of a log; -1 if it was deleted meanwhile."""
        try:
            return self._log.extent(log).start_offset
        except DistlogError:
            return -1

    def _let_in(self, produce: Produce, topics: Sequence[ProducedTopic]) -> list[ProducedBatch]:
        """Return the batches that pass all checks but those of their records; refuse the others."""
        request = produce.request
        refusal: KafkaRefusal | None = None
        if request.version < FIRST_VERSION:
            problem = "this message format ended with Kafka 0.10: use a client that is newer"
            refusal = KafkaRefusal(Code.UNSUPPORTED_FOR_MESSAGE_FORMAT, problem)
        elif produce.transactional_id is not None:
            refusal = KafkaRefusal(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS)
        elif produce.acks not in ACKS:
            refusal = KafkaRefusal(Code.INVALID_REQUIRED_ACKS, "acks is 0, 1 or all")
        access = None if self._gate.is_open else request.caller.enter(request.api)
        let_in = []
        for name, _, batches in topics:
            refused = refusal
            if refused is None and (access is not None or not TOPIC_NAME.fullmatch(name)):
                refused = refusal_of(name, access)
            # The topic limits the size of a batch, or this node does.
            own, limits = self._log.record_size_max(name), self.limits
            size_max = min(own, limits.topic_batch_size_max) if own else limits.batch_size_max
            for batch in batches:
                if batch.partition < 0:
                    problem = "partitions are numbered from 0"
                    batch.refuse(Code.UNKNOWN_TOPIC_OR_PARTITION, problem)
                elif refused is not None:
                    batch.refuse(*refused)
                else:
                    batch.log = TopicPartition(name, batch.partition)
                    batch.size_max = size_max
                    let_in.append(batch)
        return let_in

    def _check(self, batch: ProducedBatch) -> CheckedBatch | BatchRefused:
        """Check one batch.  The worker runs this for large ones."""
        unpacked_size_max = self.limits.batch_unpacked_size_max
        try:
            return check_batch(
                batch.records, size_max=batch.size_max, unpacked_size_max=unpacked_size_max
            )
        except BatchRefused as error:
            return error

    async def _check_and_propose(self, produce: Produce, batches: Sequence[ProducedBatch]) -> None:
        for first in range(0, len(batches), ELEMENTS_PER_STEP):
            if first:
                await asyncio.sleep(0)
            some = batches[first : first + ELEMENTS_PER_STEP]
            if is_large(*map(RECORDS, some)):
                checked = [(each, await self._worker.submit(self._check, each)) for each in some]
            else:
                checked = [(each, self._check(each)) for each in some]
            await self._refuse(self._propose(produce, checked))
        produce.begun()

    def _propose(
        self,
        produce: Produce,
        checked: Sequence[tuple[ProducedBatch, CheckedBatch | BatchRefused]],
    ) -> Refusals:
        """Propose the checked batches.  Return the refusals that `_refuse` has to confirm."""
        refused: Refusals = []
        now_ms = self._log.latest_ms()
        for batch, found in checked:
            batch.records = b""
            if isinstance(found, BatchRefused):
                batch.refuse(code_of(found), str(found))
                continue
            ahead_s = (found.greatest_timestamp - now_ms) // 1000
            if ahead_s > self.limits.ahead_max_s:
                problem = f"a record is {ahead_s} s ahead of the leader's clock: set the clock of the producer"
                batch.refuse(Code.INVALID_TIMESTAMP, problem)
                continue
            stamp = None
            if found.producer_id >= 0:
                stamp = ProducerStamp(
                    found.producer_id, found.producer_epoch, found.base_sequence, is_kafka=True
                )
            try:
                waiter = partial(produce.settle, batch)
                self._log.propose_append_for(waiter, batch.log, Block.from_kafka(found.data), stamp)
            except DistlogError as error:
                refused.append((batch, error))
            else:
                produce.waiting_count += 1
        return refused

    async def _refuse_and_end(self, produce: Produce, refused: Refusals) -> None:
        await self._refuse(refused)
        produce.begun()

    async def _refuse(self, refused: Refusals) -> None:
        """Refuse batches after the node has confirmed that it still leads.

        This begins at most one step of the event loop after the refusal.  No node loses leadership and wins it again in so short a time.
        """
        refusals = RefusalConfirmer(self._log, self.limits.read_timeout_s)
        for batch, refusal in refused:
            error = await refusals.confirmed(refusal)
            batch.refuse(code_of(error), str(error))
            # After "unknown producer", a client compares this with the offset of its last record.
            batch.start_offset = self.start_offset(batch.log)


# --- Reading ---


def _read_topic(
    frame: memoryview, position: int, element_count_max: int, *, is_flexible: bool, is_kept: bool
) -> tuple[ProducedTopic, int]:
    """Return the topic at `position`, and its end."""
    read_count, read_size = (_compact, _compact) if is_flexible else (_int32, _int16)
    start = position
    size, position = read_size(frame, position)
    if size < 0:
        raise IndexError("a text that must be there is null")
    name = str(frame[position : position + size], "utf-8")
    count, position = read_count(frame, position + size)
    head = bytes(frame[start:position])
    _left(element_count_max, count)
    batches = []
    for _ in range(count):
        (partition,) = INT32.unpack_from(frame, position)
        size, position = read_count(frame, position + INT32.size)
        end = position + max(size, 0)
        records = frame[position:end]
        batches.append(ProducedBatch(partition, records if is_kept else bytes(records)))
        # Usually there are no tagged fields.
        position = end
        if is_flexible:
            position = end + 1 if not frame[end] else skip_tagged_fields(frame, end)
    if is_flexible:
        position = position + 1 if not frame[position] else skip_tagged_fields(frame, position)
    return (name, head, batches), position


def _left(element_count_max: int, count: int) -> int:
    """Return how many elements a request may still have after an array of `count`.  Raises MalformedRequest."""
    if count < 0:
        raise MalformedRequest("an array that must be there is null")
    if count > element_count_max:
        raise TooManyElements
    return element_count_max - count


def _int16(frame: memoryview, position: int) -> tuple[int, int]:
    """Return the number at `position`, and its end."""
    return int(INT16.unpack_from(frame, position)[0]), position + 2


def _int32(frame: memoryview, position: int) -> tuple[int, int]:
    return int(INT32.unpack_from(frame, position)[0]), position + 4


def _compact(frame: memoryview, position: int) -> tuple[int, int]:
    """Return a size of a flexible version, -1 for null, and its end."""
    first = frame[position]
    if first < 128:
        return first - 1, position + 1
    second = frame[position + 1]
    if second < 128:
        return first + (second << 7) - 129, position + 2
    size, position = read_varint(frame, position)
    return size - 1, position
