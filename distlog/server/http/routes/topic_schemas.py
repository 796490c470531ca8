"""The route that tells a writer which schemas a topic uses.

A topic has no schema of its own.  By convention its schemas are in the subjects TOPIC-key and
TOPIC-value, but producers may name their subjects otherwise.  So the newest records count too.
"""

import contextlib
import heapq
from collections.abc import Iterable

from msgspec import UNSET

from distlog.cluster.schemas.decoder import Decoded
from distlog.errors import DistlogError
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.gate import Access
from distlog.server.grpc.handling.requests import check_topic
from distlog.server.grpc.schemas.schema_service import readable_use
from distlog.server.http import schemas
from distlog.server.http.decoding import RecordDecoder
from distlog.server.http.filters import EVERYTHING
from distlog.server.http.gateway import Gateway
from distlog.server.http.limits import ConsoleLimits
from distlog.server.http.routes.reading import budget_for
from distlog.server.http.routing import Call, Route
from distlog.server.http.scan import Scanner
from distlog.server.http.throttling import wait_for_turn
from distlog.state.quotas import TIME

# A topic's schemas are taken from this many recently written partitions, and this many records of
# each.
SAMPLED_PARTITION_COUNT = 4
SAMPLED_RECORD_COUNT = 25


class TopicSchemaRoutes:
    def __init__(self, gateway: Gateway, scanner: Scanner, limits: ConsoleLimits) -> None:
        self._gateway = gateway
        self._log = gateway.log
        self._scanner = scanner
        self._decoder = RecordDecoder(gateway)
        self._limits = limits
        self.routes = [Route("GET", "/v1/topics/{topic}/schemas", self.list_topic_schemas)]

    async def list_topic_schemas(self, call: Call, topic: str) -> schemas.TopicSchemas:
        """List the schemas for a new key and a new value, the likeliest first.

        They are the latest versions of the schema subjects TOPIC-key and TOPIC-value. If the caller
        may consume the topic, they also include the schemas of its newest records.
        """
        check_topic(topic)
        gateway = self._gateway
        await gateway.confirm()
        describing = gateway.access(call.caller, call.method, Operation.DESCRIBE_TOPIC)
        describing.check(topic)
        # Raises TopicNotFound.
        self._log.reads.topic_id(topic)
        if not self._log.schemas.table.version_count:
            return schemas.TopicSchemas([], [])
        await wait_for_turn(gateway, call, describing, TIME)
        began_s = gateway.services.meters.now()
        records = []
        if gateway.access(call.caller, call.method, Operation.READ_RECORDS).allows(topic):
            records = await self._newest_records(call, topic)
        if (meter := gateway.meter(call.caller)) is not None:
            meter.worked(gateway.services.meters.now() - began_s)
        decoded = await self._decoder.decode(call, records)
        access = gateway.access(call.caller, call.method, Operation.LIST_SCHEMAS)
        keys = await self._used([key for key, _ in decoded], access)
        values = await self._used([value for _, value in decoded], access)
        # For keys, the schemas in use come first.
        # The schema id is a part of a key's bytes, so a newer schema would make it another key.
        keys = keys + self._latest(f"{topic}-key", keys)
        values = self._latest(f"{topic}-value", values) + values
        return schemas.TopicSchemas(list(dict.fromkeys(keys)), list(dict.fromkeys(values)))

    async def _newest_records(self, call: Call, topic: str) -> list[KafkaRecord]:
        (found,) = await self._log.shards.owners.complete([self._log.reads.topic(topic)])
        partitions = heapq.nlargest(
            SAMPLED_PARTITION_COUNT,
            found.described,
            key=lambda each: each.last_timestamp_ms,
        )
        records = []
        for each in partitions:
            name = TopicPartition(topic, each.partition)
            budget = budget_for(self._limits, SAMPLED_RECORD_COUNT, UNSET)
            # Damage, or an object store or a shard that is down, must not keep the caller from
            # writing.
            with contextlib.suppress(DistlogError):
                scanner = await self._scanner.across_shards(call, topic, each.partition)
                offsets = scanner.readable(name)
                scan = await scanner.scan(name, offsets, EVERYTHING, budget, is_backward=True)
                records += scan.records
        return records

    async def _used(
        self, decoded: Iterable[Decoded | None], access: Access
    ) -> list[schemas.TopicSchema]:
        """Return the schemas of keys or values.

        Bytes that fail to decode are ignored: they only happen to look as if they had a schema.
        """
        kinds = dict.fromkeys(
            (each.schema_id, each.schema_type, each.message)
            for each in decoded
            if each and (each.json or not each.schema_type)
        )
        found = []
        for schema_id, schema_type, message in kinds:
            use = await readable_use(self._log.schemas.table.uses(schema_id), access)
            subject, version = use or ("", 0)
            found.append(schemas.TopicSchema(schema_id, schema_type, message, subject, version))
        return found

    def _latest(self, subject: str, used: list[schemas.TopicSchema]) -> list[schemas.TopicSchema]:
        """Return the latest version of a subject, with each message that its records use."""
        table = self._log.schemas.table
        latest = next(table.subject(subject).newest_first(), None)
        if latest is None:
            return []
        schema_type = table.schema_of(latest).schema_type
        messages = [each.message for each in used if each.subject == subject] or [""]
        return [
            schemas.TopicSchema(latest.schema_id, schema_type, each, subject, latest.number)
            for each in messages
        ]
