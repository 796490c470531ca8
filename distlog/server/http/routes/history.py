"""The route that reads the records of one key, from a topic with a key index."""

from msgspec import UNSET

from distlog.api.log.v1 import log_pb2
from distlog.cluster.keys.reads import home_of
from distlog.errors import InvalidRequest
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.grpc.handling.requests import check_topic
from distlog.server.http import schemas
from distlog.server.http.decoding import RecordDecoder
from distlog.server.http.filters import bytes_of
from distlog.server.http.gateway import Caller, Gateway
from distlog.server.http.limits import Quota
from distlog.server.http.moving_partitions import following_moves
from distlog.server.http.routes.reading import show
from distlog.server.http.routing import Call, Route
from distlog.server.http.shown_sizes import LargeRecords


class HistoryRoutes:
    def __init__(self, gateway: Gateway, large_records: LargeRecords, read_count_max: int) -> None:
        self._gateway = gateway
        self._log = gateway.log
        self._decoder = RecordDecoder(gateway)
        self._large_records = large_records
        self._reads = Quota("the number of reads by key under way", read_count_max)
        self.routes = [Route("GET", "/v1/topics/{topic}/history", self.read_history)]

    async def read_history(
        self, call: Call, topic: str, query: schemas.HistoryQuery
    ) -> schemas.History:
        """Read a page of one key's records, or with `last` only its last record.

        The topic needs `distlog.key.index.enable`. The response has every write that was
        acknowledged before the request.
        """
        check_topic(topic)
        if query.last and query.offset is not UNSET:
            raise InvalidRequest("query", "name only one of last and offset")
        request = log_pb2.ConsumeKeyRequest(
            topic=topic, key=bytes_of("key", query.key, query.encoding), latest_only=query.last
        )
        if query.offset == "earliest":
            request.from_earliest = True
        elif query.offset is not UNSET:
            request.offset = schemas.int64("offset", query.offset)
        await self._gateway.confirm()
        # Where the topic is must not show in the errors of a caller without the permission.
        access = self._gateway.access(call.caller, call.method, Operation.READ_RECORDS)
        access.check(topic)
        call.held.enter_context(self._reads.hold(call.caller.subject))
        page = await following_moves(self._log, topic, lambda: self._ask(call.caller, request))
        found = [(page.partition, _record_of(each)) for each in page.records]
        memory = self._large_records.hold_json(call.caller.subject, found, query.size_max)
        call.held.enter_context(memory)
        records = await show(self._decoder, call, found, query)
        access.check_response()
        next_offset = str(page.next_offset) if page.HasField("next_offset") else None
        return schemas.History(records, next_offset)

    async def _ask(
        self, caller: Caller, request: log_pb2.ConsumeKeyRequest
    ) -> log_pb2.ConsumeKeyResponse:
        """Make the call at this node, or at the leader of the key's shard."""
        shard = self._log.shards.number
        if self._log.shards.is_sharded:
            request.partition_count = self._log.reads.partition_count(request.topic)
            request.partition = home_of(request.key, request.partition_count)
            shard = self._log.reads.shard_of(TopicPartition(request.topic, request.partition))
        is_local = shard == self._log.shards.number and not self._log.defers_key_reads
        page: log_pb2.ConsumeKeyResponse = await self._gateway.call(
            caller, request, is_local=is_local, is_read=True, shard=shard
        )
        return page


def _record_of(record: log_pb2.ConsumeResponse) -> KafkaRecord:
    headers = tuple((each.name, None if each.is_null else each.value) for each in record.headers)
    value = None if record.is_null else record.record
    return KafkaRecord(record.offset, value, record.key, headers, record.timestamp_ms)
