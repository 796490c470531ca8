"""The routes that append records.  The leader checks the permission, chooses the partition and appends.

An idempotency key makes the request the only batch of a Kafka producer, whose id is a hash of the caller, the key and the records.  The
replicated table of those producers then recognises a repeat, also after a restart or at another leader.
"""

from __future__ import annotations

import asyncio
import hashlib
from itertools import count

import msgspec
from msgspec import UNSET, UnsetType

from distlog.api.log.v1 import log_pb2
from distlog.errors import DistlogError, InvalidRequest, Overloaded
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition, partition_of_key
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirm, confirmed_refusal, write_deadline
from distlog.server.grpc.blocks import block_of, block_of_records
from distlog.server.grpc.requests import FIELD_COUNT_MAX, check_topic, parse
from distlog.server.http import schemas
from distlog.server.http.gateway import Caller, Gateway
from distlog.server.http.limits import ConsoleLimits
from distlog.server.http.routing import Call, Route
from distlog.state.commands import ProducerStamp
from distlog.state.kafka_producers import ID_BITS

APPEND = "append"
KEY_HEADER = "Idempotency-Key"
KEY_LENGTH_MAX = 255


class AppendCall(msgspec.Struct, array_like=True):
    """The request to the leader."""

    # Names the route in the audit log.
    method: str
    # A ProduceBatchRequest with the topic and the records.
    records: bytes
    partition: int | None
    idempotency_key: str


class WriteRoutes:
    def __init__(self, gateway: Gateway, limits: ConsoleLimits) -> None:
        self._gateway = gateway
        self._log = gateway.log
        self._limits = limits
        self._turns = count()
        # The idempotency keys of the present period, and its end.
        self._key_count, self._period_ends_at_s = 0, 0.0
        gateway.handlers[APPEND] = self._append_as_leader
        headers = {KEY_HEADER: "A repeat of the request with the same key writes nothing."}
        self.routes = [
            Route("POST", f"/v1/topics/{{topic}}/{name}", handler, 201, headers, takes_records=True)
            for name, handler in (("records", self.append_record), ("batches", self.append_batch))
        ]

    async def append_record(
        self, call: Call, topic: str, query: schemas.AppendQuery, body: bytes
    ) -> schemas.Appended:
        """Append one record, whose value is the body."""
        record = log_pb2.NewRecord(
            value=body, key=None if query.key is UNSET else query.key.encode()
        )
        return await self._append(call, topic, [record], query.partition)

    async def append_batch(
        self, call: Call, topic: str, body: schemas.NewBatch
    ) -> schemas.Appended:
        """Append records to one partition: all of them, or none."""
        if sum(len(each.headers) for each in body.records) > FIELD_COUNT_MAX // 2:
            raise InvalidRequest("headers", f"a request may have at most {FIELD_COUNT_MAX // 2}")
        return await self._append(call, topic, list(map(_message_of, body.records)), body.partition)

    async def _append(
        self, call: Call, topic: str, records: list[log_pb2.NewRecord], partition: int | UnsetType
    ) -> schemas.Appended:
        check_topic(topic)
        key = call.request.headers.get(KEY_HEADER, "")
        if len(key) > KEY_LENGTH_MAX:
            raise InvalidRequest(KEY_HEADER, f"must have at most {KEY_LENGTH_MAX} characters")
        encoded = log_pb2.ProduceBatchRequest(topic=topic, records=records).SerializeToString()
        request = AppendCall(call.method, encoded, None if partition is UNSET else partition, key)
        response = await self._gateway.at_leader(
            call.caller, APPEND, msgspec.msgpack.encode(request)
        )
        return msgspec.msgpack.decode(response, type=schemas.Appended)

    async def _append_as_leader(self, caller: Caller, data: bytes) -> bytes:
        call, limits = msgspec.msgpack.decode(data, type=AppendCall), self._gateway.services.limits
        request = parse(log_pb2.ProduceBatchRequest, call.records)
        if not self._log.is_leader:
            # A new leader may not have applied the newest rules and topics yet.
            await confirm(self._log, limits.read_timeout_s)
        self._gateway.access(caller, call.method, Operation.WRITE_RECORDS).check(request.topic)
        try:
            name = TopicPartition(request.topic, self._partition(call, request))
            proposed = self._log.propose_append(
                name, self._block(request), self._stamp(caller, call)
            )
        except DistlogError as error:
            raise await confirmed_refusal(self._log, error, limits.read_timeout_s) from None
        async with write_deadline(limits.write_timeout_s):
            result = await proposed
        return msgspec.msgpack.encode(
            schemas.Appended(name.partition, str(result.base_offset), result.duplicate)
        )

    def _partition(self, call: AppendCall, request: log_pb2.ProduceBatchRequest) -> int:
        if call.partition is not None:
            return call.partition
        partition_count = self._log.partition_count(request.topic)
        if partition_count == 1:
            return 0
        keys = {each.key for each in request.records if each.HasField("key")}
        if not keys and call.idempotency_key:
            # A repeat must reach the same partition.
            keys = {call.idempotency_key.encode()}
        # Without the cache, which would keep large keys alive.
        found = {partition_of_key.__wrapped__(key, partition_count) for key in keys}
        if len(found) > 1:
            raise InvalidRequest(
                "records", "their keys belong to several partitions: send them separately"
            )
        return found.pop() if found else next(self._turns) % partition_count

    def _block(self, request: log_pb2.ProduceBatchRequest) -> Block:
        produce, first = self._gateway.services.produce, request.records[0]
        size_max = produce.record_size_max(request.topic)
        if len(request.records) == 1 and not first.is_null and not first.HasField("timestamp_ms"):
            key = first.key if first.HasField("key") else None
            single = log_pb2.ProduceRequest(record=first.value, key=key, headers=first.headers)
            return block_of(single, size_max, lambda: produce.time(request.topic))
        return block_of_records(
            request.records, size_max, produce.limits.batch_size_max, produce.time(request.topic)
        )

    def _stamp(self, caller: Caller, call: AppendCall) -> ProducerStamp | None:
        if not call.idempotency_key:
            return None
        now_s, limits = asyncio.get_running_loop().time(), self._limits
        if now_s >= self._period_ends_at_s:
            self._key_count, self._period_ends_at_s = 0, now_s + limits.idempotency_period_s
        if self._key_count >= limits.idempotency_key_count_max:
            name = f"the number of idempotency keys in {limits.idempotency_period_s:g} s"
            raise Overloaded(name, limits.idempotency_key_count_max)
        self._key_count += 1
        identity = msgspec.msgpack.encode((caller.subject, call.idempotency_key, call.records))
        number = int.from_bytes(hashlib.sha256(identity).digest()) % (1 << ID_BITS - 1)
        return ProducerStamp(1 << ID_BITS - 1 | number, 0, 0, is_kafka=True)


def _message_of(record: schemas.NewRecord) -> log_pb2.NewRecord:
    return log_pb2.NewRecord(
        key=_bytes_of(record.key),
        value=_bytes_of(record.value),
        is_null=record.value is None,
        timestamp_ms=None if record.timestamp_ms is UNSET else record.timestamp_ms,
        headers=[
            log_pb2.Header(name=each.name, value=_bytes_of(each.value), is_null=each.value is None)
            for each in record.headers
        ],
    )


def _bytes_of(data: schemas.NewData | None) -> bytes | None:
    if data is None:
        return None
    if data.text is not UNSET and data.base64 is UNSET:
        return data.text.encode()
    if data.base64 is not UNSET and data.text is UNSET:
        return data.base64
    raise InvalidRequest("records", "a key or a value has either text or base64")
