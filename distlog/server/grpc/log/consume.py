"""Reading by gRPC: the calls Consume, ConsumeStream, ConsumeRecords and ConsumeBatch.

    Consume         the record at one offset
    ConsumeStream   all records from an offset on, then new records as they are appended
    ConsumeRecords  the same with several records in each message
    ConsumeBatch    the same in whole batches, as they are stored

A stream is a *tail* of one log:

    log -> read up to READ_SIZE -> render messages -> write at the client's pace -> wait for more

A log holds only committed records, so a tail sends them without asking the leader.
Only the start of a tail asks the leader: to learn that the topic was deleted, and to confirm that
an offset does not exist.  Without a leader, a tail still begins at a record that the node has.
A node that is cut off ends a tail at the end of the log, unless the tail is LOCAL, so that the
client continues at another node.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import NoReturn

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import Worker
from distlog.cluster.core_log import CoreLog
from distlog.cluster.reads.remote_reads import Downloading
from distlog.cluster.reads.status import Consistency
from distlog.cluster.replica.attachment import not_found
from distlog.errors import DistlogError, InvalidRequest, NoLeader, OffsetOutOfRange, TopicNotFound
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import FIRST_CATCH_UP_S, RETRY_DELAY_S, read_deadline
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import Meter
from distlog.server.grpc.handling.calls import OpenStreams
from distlog.server.grpc.handling.context import Call, Response, StreamCall, StreamContext
from distlog.server.grpc.handling.permissions import shown_transaction
from distlog.server.grpc.handling.read_budget import ReadBudget, Reader, client_of
from distlog.server.grpc.handling.requests import check_single_partition, partition_of
from distlog.server.grpc.handling.throttling import MESSAGE_S, NOTE_INTERVAL_S, stream_meter
from distlog.server.grpc.log.heartbeats import WriteAll, heartbeats
from distlog.server.grpc.log.rendering import (
    ONE_BATCH,
    READ_SIZE,
    Pack,
    Render,
    Rendered,
    Renderer,
    grouped,
)
from distlog.storage.stored_batch import StoredBatch

CONSISTENCIES = {
    log_pb2.CONSISTENCY_LINEARIZABLE: Consistency.LINEARIZABLE,
    log_pb2.CONSISTENCY_LOCAL: Consistency.LOCAL,
}
# After the read barrier of one tail has failed, new tails skip that barrier for this long.  A scan
# opens its partitions one after the other, and would otherwise wait at each.
CATCH_UP_PAUSE_S = 10.0
THROTTLED = log_pb2.ConsumeBatchResponse(is_throttled=True).SerializeToString()


class ConsumeCalls:
    """Serves Consume, ConsumeStream, ConsumeRecords and ConsumeBatch."""

    def __init__(
        self,
        log: CoreLog,
        limits: ServerLimits,
        streams: OpenStreams,
        worker: Worker | None = None,
    ) -> None:
        """Create the calls.

        `worker` unpacks large batches; without it, the event loop does.
        """
        self._log = log
        self._limits = limits
        self._streams = streams
        self._starts = StartCheck(log)
        self._renderer = Renderer(log, worker)
        self.read_budget = ReadBudget(limits)

    async def consume(self, request: log_pb2.ConsumeRequest, call: Call) -> log_pb2.ConsumeResponse:
        """Return the record at one offset."""
        name = partition_of(request)
        check_single_partition(self._log, request)
        try:
            return await self.read_budget.counted(call, partial(self._consume, name, request))
        except OffsetOutOfRange as error:
            holder = self._log.reads.holder(name, request.offset)
            error.transactional_id = shown_transaction(call.access, holder)
            raise
        except NoLeader as error:
            # Without a leader, this node cannot know whether the transaction is still open.
            if not request.HasField("min_offset") or self._log.is_cut_off:
                raise
            if (holder := self._log.reads.holder(name, request.min_offset)) is not None:
                error.problem = f"offset {request.min_offset} is behind an open transaction"
                error.transactional_id = shown_transaction(call.access, holder)
            raise

    async def _consume(
        self, name: TopicPartition, request: log_pb2.ConsumeRequest
    ) -> log_pb2.ConsumeResponse:
        offset = request.offset
        consistency = consistency_of(request)
        waits = request.HasField("min_offset")
        if not waits and self._log.reads.is_on_disk(name, offset):
            # A deadline would take a tenth of the call's time.
            return await self._read_one(name, request, consistency)
        async with read_deadline(self._limits.read_timeout_s):
            if waits:
                await self._log.reads.wait_for(name, request.min_offset, consistency)
            if consistency is Consistency.LOCAL and not has_records_before(
                self._log, name, offset + 1
            ):
                await self._log.reads.await_commit()
            return await self._read_one(name, request, consistency)

    async def _read_one(
        self, name: TopicPartition, request: log_pb2.ConsumeRequest, consistency: Consistency
    ) -> log_pb2.ConsumeResponse:
        batch, *_ = await self._log.reads.read(
            name,
            request.offset,
            size_max=ONE_BATCH,
            consistency=consistency,
            wanted=(request.offset,),
        )
        # A node that lags may have learned of the topic only during the read.
        check_single_partition(self._log, request)
        return await self._renderer.record(name, batch, request.offset)

    async def consume_stream(self, request: log_pb2.ConsumeRequest, call: StreamCall) -> None:
        """Send all records from an offset on, one in each message."""
        await self._send_records(request, call.context, iter)

    async def consume_records(self, request: log_pb2.ConsumeRequest, call: StreamCall) -> None:
        """Send all records from an offset on, several in each message."""
        await self._send_records(request, call.context, grouped)

    async def _send_records(
        self, request: log_pb2.ConsumeRequest, context: StreamContext, pack: Pack
    ) -> None:
        name = partition_of(request)
        offset = request.offset
        consistency = consistency_of(request)
        async with self._streams.open_tail():
            async with read_deadline(self._limits.read_timeout_s):
                await self._starts.check(name, offset, consistency)
            # The first record may take long to come.
            await context.send_initial_metadata(())
            render = partial(self._renderer.records, name.partition, pack)
            wait = partial(self._log.reads.wait_for, name, consistency=consistency)
            with self.read_budget.reader(client_of(context)) as reader:
                await tail_rendered(
                    self._log, name, offset, READ_SIZE, render, context.write_all, reader, wait
                )

    async def consume_batch(self, request: log_pb2.ConsumeBatchRequest, call: StreamCall) -> None:
        """Send all batches from an offset on."""
        name = partition_of(request)
        consistency = consistency_of(request)
        async with self._streams.open_tail():
            async with read_deadline(self._limits.read_timeout_s):
                if request.HasField("min_offset"):
                    await self._log.reads.wait_for(name, request.min_offset, consistency)
                await self._starts.check(name, request.offset, consistency)
                if not self._has_id(name, request.topic_id):
                    await self._log.reads.confirm()
            await call.context.send_initial_metadata(())
            if not self._has_id(name, request.topic_id):
                raise not_found(name)
            writing = heartbeats if request.wants_signs_of_life else contextlib.nullcontext
            async with writing(call.context.write_all) as write_all:
                tail = BatchTail(self._log, request, write_all, self._renderer, self._limits)
                with self.read_budget.reader(client_of(call.context)) as reader:
                    await tail.run(reader)

    def _has_id(self, name: TopicPartition, topic_id: int) -> bool:
        """Tell whether the topic has this id on this node.  The id 0 matches any topic."""
        return not topic_id or self._log.reads.topic_id(name.topic) == topic_id


def consistency_of(
    request: log_pb2.ConsumeRequest
    | log_pb2.ConsumeBatchRequest
    | log_pb2.ConsumeKeyRequest
    | log_pb2.OffsetForTimeRequest,
) -> Consistency:
    """Return the consistency that a request asks for.  Raises InvalidRequest for an unknown one."""
    try:
        return CONSISTENCIES[request.consistency]
    except KeyError:
        raise InvalidRequest(
            field="consistency",
            problem=f"{request.consistency} is not known: 0 (linearizable) and 1 (local) are",
        ) from None


def has_records_before(log: CoreLog, name: TopicPartition, offset: int) -> bool:
    """Tell whether this node has the partition, and all its records before `offset`."""
    try:
        return offset <= log.reads.extent(name).high_watermark
    except TopicNotFound:
        return False


class StartCheck:
    """Decides whether tails may begin."""

    def __init__(self, log: CoreLog) -> None:
        self._log = log
        # Until this time on the loop's clock, tails begin without trying to catch up.
        self._skips_until_s = float("-inf")

    async def check(self, name: TopicPartition, offset: int, consistency: Consistency) -> None:
        """Return if a tail may begin at `offset`: it exists, or it is the end of the log.

        Raises OffsetOutOfRange and TopicNotFound once the leader has confirmed them, and NoLeader
        if no leader answers.  A LOCAL tail is not checked: it may begin beyond the records of this
        node, and then waits for them.
        """
        if consistency is not Consistency.LINEARIZABLE:
            return
        # The records here may belong to a topic that was deleted, and perhaps created again.
        is_confirmed = has_records_before(self._log, name, offset) and await self._try_to_confirm()
        if not is_confirmed and not has_records_before(self._log, name, offset):
            await self._log.reads.confirm()
        extent = self._log.reads.extent(name)
        if offset > extent.high_watermark:
            raise OffsetOutOfRange(offset, extent.start_offset, extent.high_watermark)

    async def _try_to_confirm(self) -> bool:
        """Catch up with the leader, and tell whether that has succeeded within a short time.

        That time includes the wait for a leader, which a node does not know just after its start.
        """
        loop = asyncio.get_running_loop()
        if loop.time() < self._skips_until_s:
            return False
        with contextlib.suppress(DistlogError, TimeoutError):
            async with asyncio.timeout(FIRST_CATCH_UP_S):
                while True:
                    try:
                        await self._log.reads.confirm()
                        return True
                    except NoLeader:
                        await asyncio.sleep(RETRY_DELAY_S)
        self._skips_until_s = loop.time() + CATCH_UP_PAUSE_S
        return False


# --- Tails ---------------------------------------------------------------------------------------


async def tail_rendered(
    log: CoreLog,
    name: TopicPartition,
    offset: int,
    size_max: int,
    render: Render,
    write_all: WriteAll,
    reader: Reader,
    wait: Callable[[int], Awaitable[None]],
    throttle_note: bytes | None = None,
    wait_for_store: Callable[[Downloading], Awaitable[None]] = Downloading.wait,
) -> NoReturn:
    """Read a partition from `offset` on, and write the messages that `render` makes, for ever.

    Args:
        offset: Must exist, or be the end of the log.
        size_max: The bytes of one read, unless a single batch is larger.
        write_all(messages): Returns when the client has taken them.
        reader: Limits the bytes that were read but not yet taken by the client.
        wait(offset): Returns when the log may have grown.
        throttle_note: A message to write from time to time while a quota holds records back.

    Raises:
        NoLeader: The node is cut off.
        Overloaded: The reader had no room for too long.
        OffsetOutOfRange: The log was trimmed past this tail.
        TopicNotFound: The topic was deleted, even if a new topic has the same name now.
        ShuttingDown: The node stops.
    """
    partition_id = log.reads.extent(name).partition_id
    expected_size = size_max
    # The end of the log before the last read.  A tail below it is behind.
    known_end = log.reads.extent(name).stable_offset
    while True:
        extent = log.reads.extent(name)
        if extent.partition_id != partition_id:
            raise not_found(name)
        if extent.stable_offset <= offset:
            await wait(offset)
            continue
        meter = stream_meter()
        read_size = size_max
        if meter is not None:
            if not await reader.quota_turn.wait(meter, NOTE_INTERVAL_S):
                await write_all(() if throttle_note is None else (throttle_note,))
                continue
            read_size = meter.read_size_max(size_max)
        await reader.room_for(expected_size)
        is_behind = offset < known_end
        known_end = extent.stable_offset
        try:
            async with reader.backlog_turn() if is_behind else contextlib.nullcontext():
                batches = await log.reads.read(
                    name, offset, size_max=read_size, consistency=Consistency.LOCAL, waits=False
                )
        except Downloading as downloading:
            # The other tails of the connection must not wait for the object store.
            reader.release()
            reader.quota_turn.end()
            await wait_for_store(downloading)
            continue
        if log.reads.extent(name).partition_id != partition_id:
            # The topic was created again while this tail waited for room.
            raise not_found(name)
        if offset < extent.remote_end:
            # Let other tasks run: a read from the cache never waits, and a write may not wait
            # either.
            await asyncio.sleep(0)
        rendered = await render(batches, offset)
        size = rendered.size
        if reader.try_resize(size):
            if meter is not None:
                meter.read(size)
            reader.quota_turn.end()
            await write_all(rendered.messages if meter is None else _charged(rendered, meter))
            offset = rendered.next_offset
            reader.release()
            # A backlog of large batches would otherwise be read twice whenever room is short.
            expected_size = max(size, size_max) if offset < known_end else size_max
        else:
            # The read was larger than the room.  Wait for that much room, and read again.
            expected_size = size
        # A tail keeps nothing in memory while it waits for room or for more records.
        del batches, rendered


def _charged(rendered: Rendered, meter: Meter) -> Iterator[Response]:
    for message in rendered.messages:
        meter.worked(MESSAGE_S)
        yield message


class BatchTail:
    """One ConsumeBatch call."""

    def __init__(
        self,
        log: CoreLog,
        request: log_pb2.ConsumeBatchRequest,
        write_all: WriteAll,
        renderer: Renderer,
        limits: ServerLimits,
    ) -> None:
        self._log = log
        self._request = request
        self._name = partition_of(request)
        self._consistency = consistency_of(request)
        self._write_all = write_all
        self._renderer = renderer
        self._limits = limits
        # The number of partitions that the client knows.
        self._partition_count = 1

    async def run(self, reader: Reader) -> NoReturn:
        """Write batches for ever, starting with the batch that contains the requested offset.

        Raises like `tail_rendered`.
        """
        await self._send_partition_count()
        wait = self._wait_and_count if self._request.counts_partitions else self._wait
        await tail_rendered(
            self._log,
            self._name,
            self._request.offset,
            READ_SIZE,
            self._render,
            self._write_all,
            reader,
            wait,
            THROTTLED if self._request.wants_throttle_notes else None,
            self._log.reads.remote.wait_unless_silent,
        )

    async def _render(self, batches: Sequence[StoredBatch], offset: int) -> Rendered:
        await self._send_partition_count()
        return await self._renderer.batches(self._request, batches, offset)

    async def _wait(self, offset: int) -> None:
        await self._log.reads.wait_for(self._name, offset, self._consistency)

    async def _wait_and_count(self, offset: int) -> None:
        """Return when the log may be longer, and tell the client about new partitions."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._limits.partitions_refresh_interval_s):
                await self._wait(offset)
        await self._send_partition_count()

    async def _send_partition_count(self) -> None:
        """Tell a client that reads all partitions their number, if it has grown."""
        if not self._request.counts_partitions:
            return
        partition_count = self._log.reads.partition_count(self._request.topic)
        if partition_count > self._partition_count:
            self._partition_count = partition_count
            response = log_pb2.ConsumeBatchResponse(
                partition=self._request.partition, partition_count=partition_count
            )
            await self._write_all((response,))
