"""The calls by key: ConsumeKey reads a key's records, and TransactIf appends conditionally."""

import contextlib
from collections.abc import Iterator
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.cluster.keys.conditions import KeyCondition
from distlog.cluster.keys.reads import KeyPage, home_of
from distlog.cluster.keys.wait_limit import within_time_left
from distlog.cluster.reads.status import Consistency
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import DistlogError, InvalidRequest, NoLeader, OffsetOutOfRange
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import confirm, confirmed_refusal
from distlog.server.common.gate import Access
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.permissions import shown_transaction
from distlog.server.grpc.handling.read_budget import ReadBudget
from distlog.server.grpc.handling.requests import check_partition_count, partition_of
from distlog.server.grpc.log.consume import consistency_of
from distlog.server.grpc.log.rendering import kafka_response
from distlog.server.grpc.log.transact import TransactCall

# A follower may need minutes to build its indexes.  Its readers get their answers sooner elsewhere.
BUILD_WAIT_S = 0.25


class KeyCalls:
    def __init__(
        self, log: ReplicatedLog, limits: ServerLimits, transact: TransactCall, budget: ReadBudget
    ) -> None:
        self._log = log
        self._limits = limits
        self._transact = transact
        self._read_budget = budget

    async def transact_if(
        self, request: log_pb2.TransactIfRequest, call: Call
    ) -> log_pb2.TransactResponse:
        """Write all parts if all conditions hold; answer when they are acknowledged."""
        appends = await self._transact.appends_of(request)
        if any(each.append >= len(appends) for each in request.conditions):
            raise InvalidRequest("conditions", "each must name an append, by its number from 0")
        conditions = [
            KeyCondition(appends[each.append].partition, each.key, each.if_offset)
            for each in request.conditions
        ]
        complete = partial(self._transact.completed, request=request)
        wait_s = self._wait_s(request.wait_max_ms)
        try:
            outcome = await self._log.key_conditions.propose(appends, conditions, complete, wait_s)
        except DistlogError as error:
            with shown_to(call.access):
                timeout_s = self._limits.read_timeout_s
                raise await confirmed_refusal(self._log, error, timeout_s) from None
        return await self._transact.response_to(outcome)

    async def consume_key(
        self, request: log_pb2.ConsumeKeyRequest, call: Call
    ) -> log_pb2.ConsumeKeyResponse:
        """Return one page of a key's records, or its last record."""
        topic = partition_of(request).topic
        if request.offset and (request.from_earliest or request.latest_only):
            raise InvalidRequest("offset", "does not go with from_earliest or latest_only")
        if consistency_of(request) is Consistency.LOCAL:
            await self._log.reads.await_commit()
        else:
            await confirm(self._log, self._limits.read_timeout_s)
        with shown_to(call.access):
            return await self._read_budget.counted(call, partial(self._read, topic, request))

    async def _read(
        self, topic: str, request: log_pb2.ConsumeKeyRequest
    ) -> log_pb2.ConsumeKeyResponse:
        check_partition_count(self._log, request)
        partition_count = self._log.reads.partition_count(topic)
        name = TopicPartition(topic, request.partition)
        if not request.HasField("partition"):
            name = TopicPartition(topic, home_of(request.key, partition_count))
        reads = self._log.key_reads
        wait_s = self._wait_s(request.wait_max_ms)
        if self._log.defers_key_reads:
            wait_s = min(wait_s, BUILD_WAIT_S)
        limit = reads.limit([name], wait_s)
        if request.latest_only:
            last = await reads.last_record(name, request.key, limit)
            page = KeyPage([] if last is None else [last], None)
        else:
            self._check_start(name, request)
            start = None if request.from_earliest else request.offset
            page = await reads.history(name, request.key, start, limit)
        return log_pb2.ConsumeKeyResponse(
            records=[kafka_response(each, name.partition) for each in page.records],
            next_offset=page.next_offset,
            partition=name.partition,
            partition_count=partition_count,
            topic_id=self._log.reads.topic_id(topic),
        )

    def _check_start(self, name: TopicPartition, request: log_pb2.ConsumeKeyRequest) -> None:
        """Refuse a start beyond the log, as from a snapshot of lost records."""
        # A node that answers from its own log may only be behind.
        if request.offset and consistency_of(request) is not Consistency.LOCAL:
            extent = self._log.reads.extent(name)
            if request.offset > extent.high_watermark:
                raise OffsetOutOfRange(request.offset, extent.start_offset, extent.high_watermark)

    def _wait_s(self, wait_max_ms: int) -> float:
        """Return the limit for the waits of a request with this field."""
        wait_s = within_time_left(self._limits.read_timeout_s)
        return min(wait_s, wait_max_ms / 1000) if wait_max_ms else wait_s


@contextlib.contextmanager
def shown_to(access: Access | None) -> Iterator[None]:
    """Let an error name an open transaction only if the caller may describe it."""
    try:
        yield
    except NoLeader as error:
        error.transactional_id = shown_transaction(access, error.transactional_id)
        raise
