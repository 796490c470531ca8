"""Writing by gRPC in a pipeline: the calls ProduceStream and ProduceBatch.

    ProduceStream   records in a pipeline.  The first error ends the stream, and later records are
                    not written
    ProduceBatch    blocks of records in a pipeline.  An error is only a response, since several
                    producers may share the stream

A stream reads, answers and sends at the same time (`RequestStream`):

    read     message -> wait under the limits -> propose ->+
                                                           |  queue: writes in order, then the end
    answer   free its memory <- wait for the oldest write <+
              |  outbox: responses in order
    send      +-> wait for the client

If a request is refused, a ProduceStream first answers all earlier requests, and then ends with the
error.  An append can also fail after it was proposed.  If leadership was lost, all later appends
fail too.  If the state machine refused the append, as for a partition that moves, later appends to
other partitions can succeed.  They get no response, so the stream then ends with OutcomeUnknown.

After an error, a ProduceBatch writes nothing more of the same producer: its later blocks are out of
sequence until it repeats the missing block.  A ProduceBatch stream ends with an error only when the
node stops or has an internal error, or after a malformed bundle (`bundles.py`).
"""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from functools import cached_property
from typing import Any

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from distlog.api import large_field
from distlog.api.bundles import BUNDLE_SIZE_MAX, LARGE_BUNDLE_SIZE_MAX
from distlog.api.client_id import THROTTLE_NOTES
from distlog.api.log.v1 import log_pb2
from distlog.api.status import CODES, message_of
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    OffsetMismatch,
    OutcomeUnknown,
    ShardUnavailable,
)
from distlog.records.block import VIEW_SIZE_MIN, Block
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import confirmed_refusal
from distlog.server.common.gate import Access
from distlog.server.common.quotas import DEBT_MIN_S, GRPC_REQUEST_S
from distlog.server.common.write_budget import WriteBudget
from distlog.server.grpc.handling.calls import OpenStreams
from distlog.server.grpc.handling.context import StreamContext
from distlog.server.grpc.handling.requests import (
    BY_KEY,
    FIELD_COUNT_MAX,
    check_default_batch_partition,
    check_default_partition,
    check_field_count,
    check_partition_count,
    not_a_message,
    parse,
    partition_of,
    several_partitions,
)
from distlog.server.grpc.handling.shard_routes import ShardRoutes, is_plain_client, known_to_client
from distlog.server.grpc.handling.stream_budget import StreamBudget
from distlog.server.grpc.handling.throttling import pause_writer, stream_meter
from distlog.server.grpc.handling.traced import OK, PRODUCE_BATCH, PRODUCE_STREAM, RequestSpans
from distlog.server.grpc.log.bundles import StreamBundles, joined
from distlog.server.grpc.log.joined_records import JoinedRecords, is_joinable
from distlog.server.grpc.log.outbox import Outbox
from distlog.server.grpc.log.produce import ProduceCalls, ProposedWrite, stamp_of
from distlog.state.commands import ProducerStamp

NAMES = {code.value[0]: code.name for code in grpc.StatusCode}
BLOCK_FIELD = log_pb2.ProduceBatchRequest.BLOCK_FIELD_NUMBER
# The outcome of taking a request is a proposed write, or for ProduceBatch also an error.
# A request's outcome with the time of its arrival, or a throttle note, which answers no request.
# An error or None ends the stream.
type QueueItem[Outcome] = tuple[Outcome, float] | log_pb2.ProduceBatchResponse | Exception | None
# Waits for an outcome, and returns its response with the name of its status code.
type Responder[Outcome] = Callable[[Outcome], Awaitable[tuple[Any, str]]]


class ProduceStreams:
    """Serves ProduceStream and ProduceBatch."""

    def __init__(
        self,
        calls: ProduceCalls,
        open_streams: OpenStreams,
        budget: WriteBudget,
        refused: Counter[str] | None = None,
    ) -> None:
        """Create the calls.

        Args:
            refused: Counts the errors that end no call, by their reason.
        """
        self.calls = calls
        self.open_streams = open_streams
        self.budget = budget
        self.refused: Counter[str] = Counter() if refused is None else refused
        self.routes = ShardRoutes(calls.log, calls.limits.read_timeout_s)

    async def produce_stream(self, access: Access, context: StreamContext) -> None:
        """Append records in order, many at a time."""
        await ProduceStreamCall(self, access, context).run()

    async def produce_batch(self, access: Access, context: StreamContext) -> None:
        """Append blocks in order, many at a time, each with its own response."""
        await ProduceBatchCall(self, access, context).run()


class RequestStream[Outcome: ProposedWrite | DistlogError]:
    """The three tasks of a stream.  They read and propose, answer in that order, and send."""

    def __init__(
        self, streams: ProduceStreams, access: Access, context: StreamContext, method: str
    ) -> None:
        """Prepare the stream.

        Args:
            access: Requests are read as long as the caller keeps its rights.  Requests that were
                read before it lost them are still answered.
        """
        self._streams = streams
        self._access = access
        self._context = context
        self._stats = streams.open_streams.stats_of(access.method)
        limits = streams.calls.limits
        self.bundles = StreamBundles()
        self._budget = StreamBudget(
            streams.budget,
            unanswered_count_max=limits.stream_in_flight_count_max,
            unanswered_size_max=limits.stream_in_flight_size_max,
            shared_count=limits.shared_in_flight_count,
            split=self.bundles.split,
            is_untrusted=lambda: access.is_untrusted,
        )
        self.narrow = self._budget.narrow
        self._backlog_count = limits.stream_in_flight_count_max
        self._now = asyncio.get_running_loop().time
        self._queue: deque[QueueItem[Outcome]] = deque()
        self._has_queued = asyncio.Event()
        self._outbox = Outbox(context)
        self._is_batch_call = method == PRODUCE_BATCH
        # The client's `producer_byte_rate` at its last request; 0: it has none.
        self.write_rate_max = 0
        tracer = streams.calls.tracer
        # None if nothing is traced.
        self.spans = RequestSpans(tracer, method, context) if tracer.is_on else None

    async def run(
        self,
        take: Callable[[bytes], Awaitable[Outcome]],
        respond: Responder[Outcome],
    ) -> None:
        """Serve the stream to its end.  Raises the error that it ends with.

        Args:
            take(data): Returns the outcome of a request.  If it raises, the stream reads no more.
            respond(outcome): If it raises, the stream ends at once.
        """
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(self._outbox.run(self._put))
            end = await self._read_and_answer(take, respond)
            self._outbox.close()
        if (error := sending.result() or end) is not None:
            raise error

    async def _read_and_answer(
        self, take: Callable[[bytes], Awaitable[Outcome]], respond: Responder[Outcome]
    ) -> Exception | None:
        try:
            async with asyncio.TaskGroup() as tasks:
                reading = tasks.create_task(self._read(take))
                end = await self._answer(respond)
                reading.cancel()
            if _promises_no_write(end) and await self._has_written_unanswered():
                cause = f"later requests may be stored, although this one has failed: {end}"
                end = OutcomeUnknown(cause=cause)
        finally:
            self._abandon()
            self._budget.close()
            if self.spans is not None:
                self.spans.close()
        return end

    async def _read(self, take: Callable[[bytes], Awaitable[Outcome]]) -> None:
        end: Exception | None = None
        try:
            async with self._access.watched(), self._streams.open_streams.open():
                if (meter := stream_meter()) is not None:
                    await pause_writer(meter, self._note_throttle)
                while (data := await self._budget.read(self._context)) is not grpc.aio.EOF:
                    read_at = self._now()
                    if self.spans is not None:
                        self.spans.taken()
                    self._put((await take(data), read_at))
                    size = len(data)
                    # Otherwise each stream keeps its last request until the next one comes.
                    del data
                    if (meter := stream_meter()) is not None:
                        self.write_rate_max = meter.write_rate_max
                        meter.wrote(size, GRPC_REQUEST_S)
                        # A pause within a bundle would hold memory that other writers need.
                        if not self._budget.is_within_bundle:
                            await pause_writer(meter, self._note_throttle)
                    else:
                        self.write_rate_max = 0
                    if not self._budget.is_within_bundle:
                        await self._outbox.room()
        except (DistlogError, grpc.aio.BaseError) as error:
            end = error
        self._put(end)

    def _put(self, item: QueueItem[Outcome]) -> None:
        self._queue.append(item)
        self._has_queued.set()

    @property
    def has_backlog(self) -> bool:
        """Whether so many requests are unanswered that the next ones may share their proposals."""
        return len(self._queue) >= self._backlog_count and self.spans is None

    @property
    def bundle_size_max(self) -> int:
        """The size to offer.  A bundle passes without a pause, so a quota keeps it small."""
        if not self.write_rate_max:
            return LARGE_BUNDLE_SIZE_MAX
        size = int(self.write_rate_max * DEBT_MIN_S)
        return min(LARGE_BUNDLE_SIZE_MAX, max(BUNDLE_SIZE_MAX, size))

    @cached_property
    def _is_plain_client(self) -> bool:
        return is_plain_client(self._context)

    async def check_route(
        self, partition: TopicPartition, block: Block, stamp: ProducerStamp | None
    ) -> None:
        """Check a write as `ShardRoutes.check` does."""
        try:
            await self._streams.routes.check(partition, is_plain=self._is_plain_client)
        except InvalidRequest:
            # This error would tell the client that the block was never written.  That is wrong for
            # a retry whose first attempt came before the topic gained a shard, so let a retry pass.
            # It gets the first attempt's result.  If the partition has moved away, it gets
            # WrongShard, after which a plain client knows that the outcome is unknown.
            writes = self._streams.calls.log.writes
            if stamp is None or not writes.may_repeat(partition, block, stamp):
                raise

    def _note_throttle(self) -> None:
        """Send a throttle note, if the client wants such notes and no response is due."""
        metadata = self._context.invocation_metadata() or ()
        is_response_due = self._queue or self._outbox
        if self._is_batch_call and THROTTLE_NOTES in map(tuple, metadata) and not is_response_due:
            self._put(log_pb2.ProduceBatchResponse(is_throttled=True))

    async def _answer(self, respond: Responder[Outcome]) -> Exception | None:
        """Answer all requests; return the error that the stream ends with.

        Never raises, because the task group would wrap the error in an ExceptionGroup.
        """
        try:
            while True:
                while not self._queue:
                    self._has_queued.clear()
                    await self._has_queued.wait()
                item = self._queue.popleft()
                if isinstance(item, tuple):
                    if failure := await self._answer_from(item, respond):
                        return failure
                elif isinstance(item, log_pb2.ProduceBatchResponse):
                    self._outbox.put((item,))
                else:
                    return item
        except Exception as error:
            return error

    async def _answer_from(
        self, taken: tuple[Outcome, float] | None, respond: Responder[Outcome]
    ) -> DistlogError | None:
        """Answer the oldest request, and the next ones that are ready by then.

        Return the error that ends the stream, if one of them has failed.
        """
        responses = []
        answered = []
        failure = None
        while taken is not None:
            outcome, read_at = taken
            try:
                response, code = await respond(outcome)
            except DistlogError as error:
                # The stream ends only after the responses to all earlier requests.
                failure = error.with_traceback(None)
                break
            responses.append(response)
            answered.append((code, read_at))
            taken = self._pop_ready()
        is_bundled = self.bundles.is_agreed and len(responses) > 1
        self._outbox.put(joined(responses) if is_bundled else responses)
        for code, read_at in answered:
            self._budget.answered()
            self._stats.codes[code] += 1
            self._stats.durations.add(self._now() - read_at)
            if self.spans is not None:
                self.spans.answered(code)
        return failure

    def _pop_ready(self) -> tuple[Outcome, float] | None:
        """Remove and return the oldest request, if its response needs no wait."""
        taken = self._queue[0] if self._queue else None
        if not isinstance(taken, tuple):
            return None
        outcome: ProposedWrite | DistlogError = taken[0]
        if isinstance(outcome, ProposedWrite) and not outcome.result.done():
            return None
        self._queue.popleft()
        return taken

    async def _has_written_unanswered(self) -> bool:
        """Wait for the writes that get no response, and tell whether any may be stored."""
        for write in self._unanswered_writes():
            try:
                await self._streams.calls.acknowledged(write.result)
            except DistlogError as error:
                if not isinstance(error, OutcomeUnknown):
                    continue
            return True
        return False

    def _abandon(self) -> None:
        """Drop the writes that nobody waits for, so that asyncio does not log their errors."""
        for write in self._unanswered_writes():
            # This also marks the error of a finished write as seen.
            write.result.cancel()
        self._queue.clear()

    def _unanswered_writes(self) -> list[ProposedWrite]:
        outcomes = (item[0] for item in self._queue if isinstance(item, tuple))
        return [outcome for outcome in outcomes if isinstance(outcome, ProposedWrite)]


def _promises_no_write(end: Exception | None) -> bool:
    """Tell whether a client may send all its unanswered requests again after this error."""
    # For OffsetMismatch, log.proto warns of the later requests, and clients need its fields.
    return isinstance(end, DistlogError) and not isinstance(end, OutcomeUnknown | OffsetMismatch)


class ProduceStreamCall:
    """One ProduceStream call."""

    def __init__(self, streams: ProduceStreams, access: Access, context: StreamContext) -> None:
        self._calls = streams.calls
        self._access = access
        self._stream: RequestStream[ProposedWrite] = RequestStream(
            streams, access, context, PRODUCE_STREAM
        )
        self._joined = JoinedRecords(self._calls.log.writes)

    async def run(self) -> None:
        """Serve the stream to its end.  Raises the error that it ends with."""
        await self._stream.run(self._propose, self._respond)

    async def _propose(self, data: bytes) -> ProposedWrite:
        request = parse(log_pb2.ProduceRequest, data)
        partition = partition_of(request)
        is_checked = request.producer_id or request.HasField("expected_offset")
        if is_checked:
            # The leader would refuse a producer's further records.  A condition may fail only at
            # the commit, and the later requests in flight are still written.
            await self._stream.narrow()
        self._access.check(request.topic)
        block = self._calls.checker.single_block(request, partition.topic)
        check_default_partition(self._calls.log, request)
        stamp = stamp_of(request)
        if self._stream.spans is not None:
            self._stream.spans.begin(request.topic, 1)
        if self._calls.log.shards.is_sharded:
            await self._stream.check_route(partition, block, stamp)
        may_join = self._stream.has_backlog and not is_checked and is_joinable(block)
        if may_join and not self._needs_own_check(request, partition.topic):
            result, number = self._joined.add(partition, block)
            return ProposedWrite(result, request.topic, request.partition, number)
        self._joined.flush()
        return await self._calls.propose(partition, request, block, stamp)

    def _needs_own_check(self, request: log_pb2.ProduceRequest, topic: str) -> bool:
        """Tell whether a request may be refused for its partition, unlike its neighbours.

        Joined records share their refusal, so the client would blame an earlier, valid request.
        """
        if request.partition_count or request.partition == BY_KEY:
            return True
        log = self._calls.log
        if not request.HasField("key") or not several_partitions(log, topic):
            return False
        return log.reads.settings(topic).configs.has_key_index

    async def _respond(self, write: ProposedWrite) -> tuple[log_pb2.ProduceResponse, str]:
        calls = self._calls
        try:
            result = await calls.acknowledged(write.result)
        except DistlogError as error:
            if error is not self._joined.refusal:
                raise
            raise await confirmed_refusal(calls.log, error, calls.limits.read_timeout_s) from None
        response = log_pb2.ProduceResponse(
            offset=result.base_offset + write.number,
            duplicate=result.duplicate,
            partition=write.partition,
        )
        return response, OK


class ProduceBatchCall:
    """One ProduceBatch call."""

    def __init__(self, streams: ProduceStreams, access: Access, context: StreamContext) -> None:
        self._calls = streams.calls
        self._access = access
        self._context = context
        self._refused = streams.refused
        self._stream: RequestStream[ProposedWrite | DistlogError] = RequestStream(
            streams, access, context, PRODUCE_BATCH
        )
        # The number of unanswered writes of each partition that has any.
        self._unanswered: Counter[TopicPartition] = Counter()
        self._has_answered = asyncio.Event()

    async def run(self) -> None:
        """Serve the stream to its end.  Raises the error that it ends with."""
        await self._stream.run(self._take, self._respond)

    async def _take(self, data: bytes) -> ProposedWrite | DistlogError:
        try:
            request, encoded = parse_request(data)
        except InvalidRequest as error:
            return error
        self._stream.bundles.note(request)
        try:
            return await self._propose(request, encoded)
        except DistlogError as error:
            return await confirmed_refusal(
                self._calls.log, error, self._calls.limits.read_timeout_s
            )

    async def _propose(
        self, request: log_pb2.ProduceBatchRequest, encoded: memoryview
    ) -> ProposedWrite:
        calls = self._calls
        partition = partition_of(request)
        # The leader would refuse a producer's further blocks.
        while self._unanswered[partition] >= calls.limits.stream_in_flight_count_max:
            self._has_answered.clear()
            await self._has_answered.wait()
        self._access.check(request.topic)
        if request.HasField("expected_offset") and not request.records:
            raise InvalidRequest("expected_offset", "needs records instead of a block")
        block = await calls.checker.block(request, encoded, partition.topic)
        check_default_batch_partition(calls.log, request)
        stamp = stamp_of(request)
        if self._stream.spans is not None:
            self._stream.spans.begin(request.topic, block.record_count, request.traceparent)
        if calls.log.shards.is_sharded:
            await self._stream.check_route(partition, block, stamp)
        check_partition_count(calls.log, request)
        expected = request.expected_offset if request.HasField("expected_offset") else None
        result = calls.log.writes.propose_append(partition, block, stamp, expected)
        self._unanswered[partition] += 1
        return ProposedWrite(result, request.topic, request.partition)

    async def _respond(
        self, outcome: ProposedWrite | DistlogError
    ) -> tuple[log_pb2.ProduceBatchResponse, str]:
        response = await self._response(outcome)
        if self._stream.bundles.is_agreed:
            response.takes_bundles = True
            response.bundle_size_max = self._stream.bundle_size_max
        if isinstance(outcome, ProposedWrite):
            partition = partition_of(outcome)
            self._unanswered[partition] -= 1
            if not self._unanswered[partition]:
                del self._unanswered[partition]
            self._has_answered.set()
        return response, NAMES[response.error.code] if response.HasField("error") else OK

    async def _response(
        self, outcome: ProposedWrite | DistlogError
    ) -> log_pb2.ProduceBatchResponse:
        if isinstance(outcome, DistlogError):
            return self._refusal(outcome)
        try:
            result = await self._calls.acknowledged(outcome.result)
        except DistlogError as error:
            return self._refusal(error)
        return log_pb2.ProduceBatchResponse(
            base_offset=result.base_offset,
            record_count=result.record_count,
            duplicate=result.duplicate,
            partition=outcome.partition,
            partition_count=several_partitions(self._calls.log, outcome.topic),
            # None leaves these optional fields out of the message.
            producer_byte_rate=self._stream.write_rate_max or None,
            has_shards=self._calls.log.shards.is_sharded or None,
        )

    def _refusal(self, error: DistlogError) -> log_pb2.ProduceBatchResponse:
        if type(error) not in CODES:
            # No caller should see this class: the stream ends with an internal error.
            raise error
        self._refused[error.reason] += 1
        if isinstance(error, ShardUnavailable):
            error = known_to_client(error, self._context)
        return log_pb2.ProduceBatchResponse(error=message_of(error))


def parse_request(data: bytes) -> tuple[log_pb2.ProduceBatchRequest, memoryview]:
    """Return a request without its block, and the block as it came.  Raises InvalidRequest."""
    if len(data) < VIEW_SIZE_MIN:
        # protobuf copies a small block faster than Python finds it.
        request = parse(log_pb2.ProduceBatchRequest, data)
        encoded = memoryview(request.block)
        request.ClearField("block")
        return request, encoded
    try:
        if len(data) > 2 * FIELD_COUNT_MAX:
            check_field_count(log_pb2.ProduceBatchRequest, data)
        rest, encoded = large_field.split(data, BLOCK_FIELD)
        return log_pb2.ProduceBatchRequest.FromString(rest), encoded
    except DecodeError:
        raise not_a_message(log_pb2.ProduceBatchRequest) from None
