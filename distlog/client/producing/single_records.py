"""`Client.produce`: concurrent callers share blocks, and each gets the outcome of its own record.

    produce -> waiting --(the last round is answered)--> a block for each partition -> the leader
            -> a large record, or one with an expected offset -> a call of its own

A round sends all waiting records.  For a node, sixteen calls cost nearly sixteen times as much as
one call, but a block of sixteen records costs hardly more than a block of one.  Clients usually
send again as soon as they are answered, so the next round has the records of all callers.
The blocks of a round share a message, if the node takes bundles.
On a slow link, a round may begin before the earlier rounds are answered (see `pacing`).

The log holds all records of a block or none, so the outcome of the block is the outcome of each
record.
If a node refuses a block because one record may be invalid, the client sends each record by itself.
"""

import asyncio
import logging
import math
from collections import defaultdict, deque
from collections.abc import Awaitable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from operator import attrgetter

from distlog.api import large_field
from distlog.api.log.v1 import log_pb2
from distlog.api.record_size import size_metadata
from distlog.api.status import error_from_message
from distlog.base.tracing.spans import NO_TRACER, Span, Tracer
from distlog.client.arguments import header_pairs
from distlog.client.producing.identities import (
    IDENTITY_COUNT_MAX,
    Delivery,
    IdentityPool,
    WriteResponse,
)
from distlog.client.producing.pacing import Pacing, wait_at_most
from distlog.client.producing.partitioning import KnownPartitions, needs_partition
from distlog.client.producing.repeats import RepeatableWrite
from distlog.client.producing.traced import attempt, attempted, begin_send, sent
from distlog.client.producing.window import (
    ALONE_SIZE_MIN,
    BATCH_RECORD_COUNT,
    BATCH_SIZE,
    BLOCK_FIELD,
)
from distlog.client.records import (
    PLAIN,
    STRUCTURED,
    block_of,
    encoded,
    form_of,
    message_of,
)
from distlog.client.transport.attempts import RETRIED, Deadline
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.routing import Routing
from distlog.client.transport.streams import ProduceStream
from distlog.client.values import DEFAULT_TOPIC, NewRecord, offset_in
from distlog.errors import (
    AnswerInvalid,
    DistlogError,
    InvalidRequest,
    OutcomeUnknown,
    PartitionCountChanged,
    RecordTooLarge,
    TooManyDelayedJobs,
)
from distlog.records.block import Block
from distlog.records.kafka.packing import NO_TIME

logger = logging.getLogger("distlog.client.single_records")

# Refusals that a single record of a block can cause.
OF_ONE_RECORD = (InvalidRequest, RecordTooLarge, TooManyDelayedJobs)
# Larger records are sent one at a time: sixteen records of the largest size would take half a
# gigabyte on the leader.
LARGE_SIZE_MIN = 4 << 20
# The sort key that finds the earliest deadline.
END = attrgetter("end")
# An unused stream is closed after this time: it costs the node memory.
IDLE_S = 10.0


@dataclass(slots=True, eq=False)
class Call:
    """One call of `Client.produce` that waits for its offset."""

    topic: str
    record: NewRecord
    # Bytes, key and headers included.
    size: int
    # The partition that the caller chose; None: the key decides.
    partition: int | None
    deadline: Deadline
    offset: asyncio.Future[int]
    timestamp_ms: int
    # The simplest form that keeps all of the record.
    form: int
    # The number of partitions from which `partition` was chosen, for the leader to check; or 0.
    partition_count: int = 0
    # Only if the caller may send the record again.
    write: RepeatableWrite | None = None
    span: Span | None = None


@dataclass(slots=True, eq=False)
class SharedBlock:
    """The records of several calls in one block for one partition."""

    calls: list[Call]
    delivery: Delivery[log_pb2.ProduceBatchResponse]
    # Whether its offsets know their partition.  A repeated request no longer tells that.
    of_several: bool


class SingleRecords:
    """Sends the records of all `produce` calls of one client to one shard."""

    def __init__(
        self, routing: Routing, tracer: Tracer = NO_TRACER, *, assumes_no_shards: bool = False
    ) -> None:
        """Begin without a stream.  `IdentityPool` explains `assumes_no_shards`."""
        self.partitions = KnownPartitions()
        self._identities = IdentityPool(routing, assumes_no_shards=assumes_no_shards)
        self._tracer = tracer
        # By topic, in the order of the calls.  No queue is empty.
        self._waiting: defaultdict[str, deque[Call]] = defaultdict(deque)
        # Sends the waiting records in rounds; None while there are none.
        self._rounds: asyncio.Task[None] | None = None
        # The unanswered blocks of the current rounds.
        self._in_flight: list[SharedBlock] = []
        # How many of these blocks wait for an answer on the stream.
        self._on_stream_count = 0
        # Set when a further round may be due.
        self._changed = asyncio.Event()
        # The round trips to the node of the last stream.  They outlast an idle stream, because
        # measuring them again would take many rounds without overlapping.
        self._pacing = Pacing()
        self._paced_node: RemoteNode | None = None
        # The stream to the last known leader.
        self._stream: ProduceStream | None = None
        # The timer that closes the stream while it is unused.
        self._closing: asyncio.TimerHandle | None = None
        self._large_turn = asyncio.Lock()

    def produce(
        self,
        topic: str,
        record: NewRecord,
        partition: int | None,
        deadline: Deadline,
        expected_offset: int | None = None,
        timestamp_ms: int = NO_TIME,
        partition_count: int = 0,
        write: RepeatableWrite | None = None,
    ) -> Awaitable[int]:
        """Write a checked record; return an awaitable of its offset, which must be awaited at once.

        The awaitable raises OutcomeUnknown if the log may hold the record at the deadline.  After
        any other error the log does not hold it.

        Args:
            expected_offset: The only offset that the record may get; see OffsetMismatch.
            partition_count: Not 0: PartitionCountChanged unless the topic has so many partitions.
            write: Learns which request carries the record.
        """
        size = len(record.value or b"")
        if record.key is not None or record.headers:
            size += len(record.key or b"")
            size += sum(len(name) + len(value) for name, value in header_pairs(record.headers))
        offset: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        form = form_of(record, timestamp_ms)
        call = Call(
            topic or DEFAULT_TOPIC,
            record,
            size,
            partition,
            deadline,
            offset,
            timestamp_ms,
            form,
            partition_count,
            write,
        )
        if self._tracer.is_on:
            call.span = begin_send(self._tracer, topic, self._tracer.parent_here())
        if size > ALONE_SIZE_MIN or expected_offset is not None:
            sending = self._produce_alone(call, expected_offset)
            return sending if call.span is None else sent(call.span, sending)
        is_first = not self._waiting
        self._waiting[call.topic].append(call)
        if self._rounds is None:
            self._begin_rounds()
        elif is_first:
            self._changed.set()
        return offset if call.span is None else sent(call.span, offset)

    def close(self) -> None:
        """Close the shared stream."""
        if self._closing is not None:
            self._closing.cancel()
            self._closing = None
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None

    # --- Rounds ---

    def _begin_rounds(self) -> None:
        if self._rounds is None and (self._waiting or self._in_flight):
            if self._closing is not None:
                self._closing.cancel()
                self._closing = None
            self._rounds = asyncio.get_running_loop().create_task(self._send_all(), name="produce")
            self._rounds.add_done_callback(self._ended)

    async def _send_all(self) -> None:
        """Send rounds until no record waits."""
        while self._waiting or self._in_flight:
            if not self._in_flight:
                self._in_flight = self._take_round()
            if self._pacing.allows(2):
                await self._send_overlapping()
            elif len(self._in_flight) == 1:
                await self._send(self._in_flight[0])
            else:
                async with asyncio.TaskGroup() as tasks:
                    for block in self._in_flight:
                        tasks.create_task(self._send(block))
            # Callers that were just answered can join the next round.
            await asyncio.sleep(0)
        self._rounds = None
        if self._stream is not None:
            self._closing = asyncio.get_running_loop().call_later(IDLE_S, self.close)

    async def _send_overlapping(self) -> None:
        """Send the blocks in flight, and further rounds as long as any block is being sent."""
        sending: set[asyncio.Task[None]] = set()

        def ended(task: asyncio.Task[None]) -> None:
            sending.remove(task)
            self._changed.set()

        def begin(blocks: Sequence[SharedBlock]) -> None:
            for block in blocks:
                task = tasks.create_task(self._send(block))
                sending.add(task)
                task.add_done_callback(ended)

        async with asyncio.TaskGroup() as tasks:
            begin(self._in_flight)
            while sending:
                if delay_s := self._round_delay_s():
                    await wait_at_most(self._changed, delay_s)
                else:
                    blocks = self._take_round()
                    self._in_flight += blocks
                    begin(blocks)

    def _round_delay_s(self) -> float:
        """Return how long the next round must wait, unless something changes."""
        count = len(self._in_flight)
        # A new round must not overtake a block that waits for an identity or for another attempt.
        if not self._waiting or self._on_stream_count < count or count >= IDENTITY_COUNT_MAX:
            return math.inf
        return self._pacing.delay_s(count + 1, asyncio.get_running_loop().time())

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Restart the task if other code cancelled it while callers wait.

        If nobody waits, the event loop is about to end.
        """
        if self._rounds is not task:
            return
        self._rounds = None
        calls = [call for block in self._in_flight for call in block.calls]
        calls += [call for waiting in self._waiting.values() for call in waiting]
        has_waiter = any(not call.offset.done() for call in calls)
        if not task.cancelled():
            logger.error(
                "produce failed because of a bug in distlog: please report it",
                exc_info=task.exception(),
            )
            self._in_flight = []
            # All callers fail, so that the same bug cannot repeat in a loop.
            _fail(calls, OutcomeUnknown(f"it failed: {task.exception()!r}"))
            self._waiting.clear()
        elif not has_waiter:
            self._in_flight = []
            self._waiting.clear()
        self._begin_rounds()

    def _take_round(self) -> list[SharedBlock]:
        """Take a block for each partition from the waiting records.

        Records with times get a separate block.  A record that does not fit keeps waiting, with
        the later ones of its topic: looking at them in each round would cost quadratic time.
        """
        found: dict[tuple[str, int, bool, int], list[Call]] = {}
        sizes: dict[tuple[str, int, bool, int], int] = {}
        for topic, waiting in tuple(self._waiting.items()):
            while waiting:
                call = waiting.popleft()
                if call.offset.done():
                    # The caller was cancelled.
                    continue
                partition = self._partition(call, len(found))
                log = (topic, partition, call.timestamp_ms != NO_TIME, call.partition_count)
                calls = found.setdefault(log, [])
                size = sizes.get(log, 0) + call.size
                if calls and (size > BATCH_SIZE or len(calls) == BATCH_RECORD_COUNT):
                    waiting.appendleft(call)
                    break
                calls.append(call)
                sizes[log] = size
            if not waiting:
                del self._waiting[topic]
        return [self._block(*log[:2], calls) for log, calls in found.items()]

    def _put_back(self, calls: Sequence[Call]) -> None:
        """Let the calls of a block wait for the next round."""
        if calls:
            self._waiting[calls[0].topic].extendleft(reversed(calls))

    def _partition(self, call: Call, open_count: int = 0) -> int:
        if call.partition is not None:
            return call.partition
        producer_id = self._identities.first_producer_id
        return self.partitions.choose(call.topic, call.record.key, producer_id, open_count)

    def _block(self, topic: str, partition: int, calls: list[Call]) -> SharedBlock:
        block = _block_of(calls)
        request = log_pb2.ProduceBatchRequest(
            topic=topic, partition=partition, partition_count=calls[0].partition_count
        )
        if any(call.partition is None for call in calls):
            request.partition_count = self.partitions.count(topic)
        # The block belongs to the trace of its first traced record.
        span = (
            next((call.span for call in calls if call.span), None) if self._tracer.is_on else None
        )

        async def send(node: RemoteNode, timeout_s: float) -> log_pb2.ProduceBatchResponse:
            if span is None:
                return await self._call(node, request, block, timeout_s)
            with attempted(span, node, "ProduceBatch") as own:
                request.traceparent = own.traceparent
                return await self._call(node, request, block, timeout_s)

        # The earliest deadline ends the attempts for the block.
        # `_expire_calls` continues for the other callers.
        deadline = min([call.deadline for call in calls], key=END)
        delivery = self._noted(calls, Delivery([request], send, deadline, span))
        return SharedBlock(calls, delivery, of_several=request.partition_count > 1)

    def _noted[Response: WriteResponse](
        self, calls: Sequence[Call], delivery: Delivery[Response]
    ) -> Delivery[Response]:
        """Tell the callers that may send their records again which request carries them."""
        for call in calls:
            if call.write is not None:
                call.write.note(self._identities, delivery)
        return delivery

    async def _call(
        self,
        node: RemoteNode,
        request: log_pb2.ProduceBatchRequest,
        block: Block,
        timeout_s: float,
    ) -> log_pb2.ProduceBatchResponse:
        """Send a block on the shared stream; return the response, or raise its refusal."""
        stream = self._stream
        if stream is None or stream.node is not node or stream.is_over:
            if stream is not None:
                stream.cancel()
            stream = ProduceStream(node)
            self._stream = stream
        if self._paced_node is not node:
            self._paced_node = node
            self._pacing = Pacing()
        now = asyncio.get_running_loop().time
        sent_at = now()
        self._pacing.sent_at = sent_at
        self._on_stream_count += 1
        if self._waiting:
            self._changed.set()
        try:
            is_alone = len(self._in_flight) <= 1
            response = await _exchange(stream, request, block, timeout_s, is_alone=is_alone)
        finally:
            self._on_stream_count -= 1
        self._pacing.answered(now() - sent_at)
        return response

    async def _send(self, block: SharedBlock) -> None:
        """Deliver a block and settle its calls.

        Afterwards each call has its outcome or waits for another round, unless the whole block
        stays in flight for another attempt.
        """
        calls = block.calls
        request = block.delivery.appends[0]
        try:
            response = await self._identities.deliver(block.delivery)
        except PartitionCountChanged as error:
            if error.partition_count == request.partition_count or calls[0].partition_count:
                _fail(calls, error)
            else:
                # The next round chooses the partitions again.
                self.partitions.learn(request.topic, error.partition_count)
                self._put_back(calls)
        except OF_ONE_RECORD as error:
            if len(calls) == 1:
                _fail(calls, error)
            else:
                awaited = [call for call in calls if not call.offset.done()]
                await asyncio.gather(*map(self._send_alone, awaited))
        except RETRIED as error:
            if self._expire_calls(block, error):
                return
        except DistlogError as error:
            _fail(calls, error)
        else:
            if response.record_count != len(calls):
                problem = (
                    f"took {response.record_count} records of a batch that has {len(calls)} records"
                )
                _fail(calls, AnswerInvalid(request.topic, problem))
            offset_type = offset_in(response.partition, of_several=block.of_several)
            for offset, call in enumerate(calls, response.base_offset):
                if not call.offset.done():
                    call.offset.set_result(offset_type(offset))
        self._in_flight.remove(block)

    def _expire_calls(self, block: SharedBlock, error: DistlogError) -> bool:
        """Fail the calls whose deadline has passed.

        Returns whether the same block must be sent again for the other calls.
        """
        delivery = block.delivery
        waiting = [call for call in block.calls if not call.offset.done()]
        late = [
            call
            for call in waiting
            if delivery.deadline.is_near(call.deadline) or not call.deadline.allows()
        ]
        _fail(late, error)
        others = [call for call in waiting if not call.offset.done()]
        if others and isinstance(error, OutcomeUnknown):
            # The log may hold the block: only the same block with the same sequence is safe.
            delivery.deadline = min([call.deadline for call in others], key=END)
            return True
        self._put_back(others)
        return False

    # --- Calls of their own ---

    async def _send_alone(self, call: Call) -> None:
        try:
            offset = await self._produce_alone(call)
        except DistlogError as error:
            _fail([call], error)
        else:
            if not call.offset.done():
                call.offset.set_result(offset)

    async def _produce_alone(self, call: Call, expected_offset: int | None = None) -> int:
        """Write a record with a call of its own; return its offset."""
        deliver = self._deliver if call.form in (PLAIN, STRUCTURED) else self._deliver_as_batch
        while True:
            turn = self._large_turn if call.size >= LARGE_SIZE_MIN else nullcontext()
            async with turn:
                count = 0 if call.partition is not None else self.partitions.count(call.topic)
                if count > 1 and call.record.key is None and expected_offset is not None:
                    raise needs_partition(call.topic, count)
                if call.partition_count:
                    return await deliver(call, call.partition_count, expected_offset)
                try:
                    return await deliver(call, count, expected_offset)
                except PartitionCountChanged as error:
                    if error.partition_count == count or not call.deadline.allows():
                        raise
                    self.partitions.learn(call.topic, error.partition_count)

    async def _deliver(self, call: Call, partition_count: int, expected_offset: int | None) -> int:
        """Write a record by Produce; return its offset."""
        value, key, headers = call.record
        request = log_pb2.ProduceRequest(
            record=value,
            topic=call.topic,
            key=key,
            partition=self._partition(call),
            partition_count=partition_count,
            expected_offset=expected_offset,
        )
        for name, content in header_pairs(headers):
            request.headers.add(name=name, value=content)
        metadata = size_metadata(request.ByteSize())

        async def send(node: RemoteNode, timeout_s: float) -> log_pb2.ProduceResponse:
            return await attempt(call.span, node, node.log.Produce, request, timeout_s, metadata)

        delivery = Delivery([request], send, call.deadline, call.span)
        response = await self._identities.deliver(self._noted([call], delivery))
        return offset_in(response.partition, of_several=partition_count > 1)(response.offset)

    async def _deliver_as_batch(
        self, call: Call, partition_count: int, expected_offset: int | None
    ) -> int:
        """Write a record by ProduceBatch, on a stream of its own; return its offset.

        This is for records with a null or a time, which Produce cannot carry.
        """
        request = log_pb2.ProduceBatchRequest(
            topic=call.topic, partition=self._partition(call), partition_count=partition_count
        )
        block = _block_of([call]) if expected_offset is None else None
        if expected_offset is not None:
            request.records.append(message_of(call.record, call.timestamp_ms))
            request.expected_offset = expected_offset
        if call.span is not None:
            request.traceparent = call.span.traceparent

        async def send(node: RemoteNode, timeout_s: float) -> log_pb2.ProduceBatchResponse:
            stream = ProduceStream(node)
            try:
                return await _exchange(stream, request, block, timeout_s)
            finally:
                stream.cancel()

        delivery = Delivery([request], send, call.deadline, call.span)
        response = await self._identities.deliver(self._noted([call], delivery))
        return offset_in(response.partition, of_several=partition_count > 1)(response.base_offset)


def _block_of(calls: Sequence[Call]) -> Block:
    """Return the records of calls as a block.  All of them have a time, or none has."""
    form = max([call.form for call in calls])
    return block_of([encoded(call.record, form, call.timestamp_ms) for call in calls], form)


async def _exchange(
    stream: ProduceStream,
    request: log_pb2.ProduceBatchRequest,
    block: Block | None,
    timeout_s: float,
    *,
    is_alone: bool = True,
) -> log_pb2.ProduceBatchResponse:
    """Send a request with its block; return the response, or raise the refusal that it contains."""
    parts = () if block is None else block.parts()
    data = large_field.join(request.SerializeToString(), BLOCK_FIELD, *parts)
    response = await stream.call(data, timeout_s, is_alone=is_alone)
    if response.HasField("error"):
        raise error_from_message(response.error)
    return response


def _fail(calls: Sequence[Call], error: DistlogError) -> None:
    """Raise `error` in each call, as a separate instance."""
    for call in calls:
        if not call.offset.done():
            call.offset.set_exception(type(error)(**error.fields()))
