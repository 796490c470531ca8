"""Decodes the keys and values of records for a caller of the HTTP API."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from msgspec import UNSET, UnsetType

from distlog.cluster.schemas.decoder import TOO_MUCH, Decoded
from distlog.records.kafka import KafkaRecord
from distlog.schemas.wire import unframe
from distlog.security.operations import Operation
from distlog.server.grpc.schemas.schema_service import readable_use
from distlog.server.http import schemas
from distlog.server.http.filters import Filter, filter_of
from distlog.server.http.gateway import Gateway
from distlog.server.http.routing import Call
from distlog.server.http.shown_texts import DecodedJson

# The key and the value of a record.
Pair = tuple[Decoded | None, Decoded | None]


class RecordDecoder:
    """Decodes with the schemas that the caller may read.  Works at this node, without a leader."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    async def decode(
        self, call: Call, records: Sequence[KafkaRecord], *, keys: bool = True, values: bool = True
    ) -> list[Pair]:
        """Return the decoded key and value of each record.

        A key or value is None if it names no stored schema; the caller then shows its bytes.

        All records form one job for the child process, so pass a whole page, before any value is
        shortened.  Records without a schema start no child.  Raises Overloaded, NoLeader,
        ShuttingDown, NotAuthenticated.
        """
        log = self._gateway.log
        if not log.schemas.table.version_count:
            return [(None, None)] * len(records)
        access = self._gateway.access(call.caller, call.method, Operation.LIST_SCHEMAS)

        async def may_read(schema_id: int) -> bool:
            return await readable_use(log.schemas.table.uses(schema_id), access) is not None

        items = []
        for record in records:
            key = record.key if keys else None
            value = record.value if values else None
            items.append(None if key is None else unframe(bytes(key), record.headers, key=True))
            items.append(
                None if value is None else unframe(bytes(value), record.headers, key=False)
            )
        results = await log.decoder.decode(items, may_read)
        return list(zip(results[::2], results[1::2], strict=True))

    async def decode_some(
        self, call: Call, records: Sequence[KafkaRecord], *, keys: bool = True, values: bool = True
    ) -> list[Pair]:
        """As `decode`, but stop at the first record that no longer fits into the job.

        The result always includes the first record.
        """
        pairs = await self.decode(call, records, keys=keys, values=values)
        for count, (key, value) in enumerate(pairs):
            problems = [each.problem for each in (key, value) if each]
            if count > 0 and TOO_MUCH in problems:
                return pairs[:count]
        return pairs

    def filter_of(self, call: Call, query: schemas.FilterQuery) -> Filter:
        """Return the filter of a query.  Raises InvalidRequest.

        If the query asks for decoding, the filter sees the decoded keys and values.
        """
        wanted = filter_of(query, call.note_undecoded)
        sees_content = (query.q, query.key, query.field) != (UNSET, UNSET, UNSET)
        if query.decode and sees_content and self._gateway.log.schemas.table.version_count:
            sees_keys = query.key is not UNSET or _sees(query, "key")
            sees_values = query.field is not UNSET or _sees(query, "value")
            return replace(wanted, decode=partial(self._as_json, call, sees_keys, sees_values))
        return wanted

    async def _as_json(
        self, call: Call, sees_keys: bool, sees_values: bool, records: Sequence[KafkaRecord]
    ) -> list[KafkaRecord]:
        def plain(data: bytes | None, decoded: Decoded | None) -> bytes | None:
            if decoded and decoded.problem:
                call.note_undecoded(decoded.problem.removeprefix("value: "))
            return DecodedJson(decoded.json.encode()) if decoded and decoded.json else data

        decoded = await self.decode_some(call, records, keys=sees_keys, values=sees_values)
        result = []
        for record, (key, value) in zip(records, decoded, strict=False):
            if key or value:
                record = record._replace(
                    key=plain(record.key, key), value=plain(record.value, value)
                )
            result.append(record)
        return result

    async def add_to(
        self,
        call: Call,
        shown: Sequence[schemas.Record],
        records: Sequence[KafkaRecord],
        size_max: int | UnsetType,
    ) -> None:
        """Give the keys and values of a response their decoded form.

        Raises the errors of `decode`.
        """
        for record, found in zip(shown, await self.decode(call, records), strict=True):
            for data, decoded in zip((record.key, record.value), found, strict=True):
                if data and decoded:
                    schema_id, schema_type, json, problem, message = decoded
                    part = json if size_max is UNSET else json[:size_max]
                    is_cut = len(part) < len(json)
                    data.decoded = schemas.Decoded(
                        schema_id, schema_type, part, problem, is_cut, message
                    )


def _sees(query: schemas.FilterQuery, part: str) -> bool:
    """Tell whether the query's text `q` is searched in `part`, which is "key" or "value"."""
    return query.q is not UNSET and query.within in ("any", part)
