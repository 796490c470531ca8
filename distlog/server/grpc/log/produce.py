"""Writing by gRPC: the call Produce, which appends one record and answers with its offset.

    request -> block -> `Writes.propose_append` -> a majority has the record -> response

The streams in `produce_streams.py` take the same steps, for many requests at a time.
"""

import asyncio
from collections import deque
from typing import Any

from msgspec import Struct

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import Worker
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.cluster.core_log import CoreLog
from distlog.errors import DistlogError, InvalidRequest
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import confirmed_refusal, not_confirmed
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import (
    BY_KEY,
    check_default_partition,
    check_partition_count,
    partition_by_key,
    partition_of,
)
from distlog.server.grpc.handling.traced import note_topic
from distlog.server.grpc.log.blocks import BlockChecker
from distlog.state.commands import ProducerStamp
from distlog.state.results import AppendResult


class ProposedWrite(Struct, frozen=True):
    """A write on its way to a majority."""

    result: asyncio.Future[AppendResult]
    topic: str
    partition: int
    # The number of the record among those that share `result`.
    number: int = 0


class ProduceCalls:
    """Serves Produce.  The other calls that write use its steps."""

    def __init__(
        self,
        log: CoreLog,
        limits: ServerLimits,
        tracer: Tracer = NO_TRACER,
        worker: Worker | None = None,
    ) -> None:
        """Create the call.

        Args:
            worker: Unpacks compressed blocks; without it, the event loop does.
        """
        self.log = log
        self.limits = limits
        self.tracer = tracer
        self._timeouts = WriteTimeouts(limits.write_timeout_s)
        self.checker = BlockChecker(log, limits, worker)

    async def produce(self, request: log_pb2.ProduceRequest, call: Call) -> log_pb2.ProduceResponse:
        """Append one record; answer when it is acknowledged."""
        partition = partition_of(request)
        block = self.checker.single_block(request, partition.topic)
        stamp = stamp_of(request)
        check_default_partition(self.log, request)
        if self.tracer.is_on:
            note_topic(request.topic, 1)
        write = await self.propose(partition, request, block, stamp)
        result = await self.acknowledged(write.result)
        return log_pb2.ProduceResponse(
            offset=result.base_offset, duplicate=result.duplicate, partition=write.partition
        )

    async def propose(
        self,
        partition: TopicPartition,
        request: log_pb2.ProduceRequest,
        block: Block,
        stamp: ProducerStamp | None,
    ) -> ProposedWrite:
        """Propose a record, without letting any other task run first.

        Raises DistlogError if the record is refused at once.
        """
        try:
            if partition.partition == BY_KEY:
                partition = partition_by_key(self.log, partition.topic, request)
            if request.partition_count:
                check_partition_count(self.log, request)
            expected = request.expected_offset if request.HasField("expected_offset") else None
            result = self.log.writes.propose_append(partition, block, stamp, expected)
        except DistlogError as error:
            raise await confirmed_refusal(self.log, error, self.limits.read_timeout_s) from None
        return ProposedWrite(result, request.topic, partition.partition)

    def acknowledged[Result](self, future: asyncio.Future[Result]) -> asyncio.Future[Result]:
        """Return the future of a write, which now fails with OutcomeUnknown if it takes too long.

        If the caller gives up, the future is cancelled, which is safe because no other call waits
        for it.
        """
        if not future.done():
            self._timeouts.watch(future)
        return future


class WriteTimeouts:
    """Fails the writes that wait too long.  They share one timer, which saves time."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        # Each write with the end of its time, the oldest first.
        self._writes: deque[tuple[float, asyncio.Future[Any]]] = deque()
        self._has_timer = False

    def watch(self, write: asyncio.Future[Any]) -> None:
        loop = write.get_loop()
        writes = self._writes
        while writes and writes[0][1].done():
            writes.popleft()
        ends_at_s = loop.time() + self._timeout_s
        writes.append((ends_at_s, write))
        if not self._has_timer:
            self._has_timer = True
            loop.call_at(ends_at_s, self._expire, ends_at_s)

    def _expire(self, now_s: float) -> None:
        while self._writes:
            ends_at_s, write = self._writes[0]
            if not write.done():
                if ends_at_s > now_s:
                    write.get_loop().call_at(ends_at_s, self._expire, ends_at_s)
                    return
                write.set_exception(not_confirmed(self._timeout_s))
            self._writes.popleft()
        self._has_timer = False


def stamp_of(
    request: log_pb2.ProduceRequest | log_pb2.ProduceBatchRequest,
) -> ProducerStamp | None:
    """Return the producer and the sequence of a request, or None if it names no producer.

    Raises InvalidRequest for a sequence without a producer.
    """
    if request.producer_id:
        return ProducerStamp(request.producer_id, request.producer_epoch, request.sequence)
    if request.sequence or request.producer_epoch:
        raise InvalidRequest(
            field="producer_id",
            problem="is not given, but a sequence or an epoch is: call OpenProducer first",
        )
    return None
