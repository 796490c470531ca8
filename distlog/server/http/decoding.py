"""Decodes the keys and values of records for a caller of the HTTP API."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from msgspec import UNSET, UnsetType

from distlog.cluster.schemas.decoder import TOO_MUCH, Decoded
from distlog.records.kafka import KafkaRecord
from distlog.schemas.wire import unframe
from distlog.security.operations import Operation
from distlog.server.grpc.schema_service import readable_use
from distlog.server.http import schemas
from distlog.server.http.filters import Filter, filter_of
from distlog.server.http.gateway import Gateway
from distlog.server.http.routing import Call


class RecordDecoder:
    """Uses the schemas that the caller may read, at this node and without a leader."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    async def decode(
        self, call: Call, records: Sequence[KafkaRecord]
    ) -> list[tuple[Decoded | None, Decoded | None]]:
        """Return the key and the value of each record.  None: it names no stored schema, so show its bytes.

        All records are one job for the child process, so pass a whole page, before any value is shortened.  Records without a schema
        start no child.  Raises Overloaded, NoLeader, ShuttingDown, NotAuthenticated.
        """
        log = self._gateway.log
        if not log.schemas.table.version_count:
            return [(None, None)] * len(records)
        access = self._gateway.access(call.caller, call.method, Operation.LIST_SCHEMAS)

        async def may_read(schema_id: int) -> bool:
            return await readable_use(log.schemas.table.uses(schema_id), access) is not None

        items = [
            None if data is None else unframe(bytes(data), each.headers, key=is_key)
            for each in records
            for data, is_key in ((each.key, True), (each.value, False))
        ]
        results = await log.decoder.decode(items, may_read)
        return list(zip(results[::2], results[1::2], strict=True))

    def filter_of(self, call: Call, query: schemas.FilterQuery) -> Filter:
        """Return the filter of a query, which sees decoded keys and values if the query asks for that.  Raises InvalidRequest."""
        wanted = filter_of(query)
        sees_content = (query.q, query.key, query.field) != (UNSET, UNSET, UNSET)
        if query.decode and sees_content and self._gateway.log.schemas.table.version_count:
            return replace(wanted, decode=partial(self._as_json, call))
        return wanted

    async def _as_json(self, call: Call, records: Sequence[KafkaRecord]) -> list[KafkaRecord]:
        def plain(data: bytes | None, decoded: Decoded | None) -> bytes | None:
            return decoded.json.encode() if decoded and decoded.json else data

        found: list[KafkaRecord] = []
        for each, (key, value) in zip(records, await self.decode(call, records), strict=True):
            if found and TOO_MUCH in (key and key.problem, value and value.problem):
                break
            found.append(
                each._replace(key=plain(each.key, key), value=plain(each.value, value))
                if key or value
                else each
            )
        return found

    async def add_to(
        self,
        call: Call,
        shown: Sequence[schemas.Record],
        records: Sequence[KafkaRecord],
        size_max: int | UnsetType,
    ) -> None:
        """Give the keys and values of a response their decoded form.  Raises as `decode`."""
        for record, found in zip(shown, await self.decode(call, records), strict=True):
            for data, decoded in zip((record.key, record.value), found, strict=True):
                if data and decoded:
                    schema_id, schema_type, json, problem = decoded
                    part = json if size_max is UNSET else json[:size_max]
                    is_cut = len(part) < len(json)
                    data.decoded = schemas.Decoded(schema_id, schema_type, part, problem, is_cut)
