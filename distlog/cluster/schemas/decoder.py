"""Turns keys and values into JSON and back, on any node.

A schema is registered before its records are written, and both go through one journal.
So a node that has a record also has the record's schema.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.schemas.job_queue import JobQueue
from distlog.cluster.schemas.jobs import Decode, Encode, NewValue, size_of
from distlog.cluster.schemas.registry import source_of
from distlog.errors import InvalidRequest, SchemaInvalid
from distlog.schemas.source import SchemaSource
from distlog.schemas.wire import Framed

# The limit on the bytes of the schemas in one call.  The last schema may exceed the limit.
SOURCES_SIZE_MAX = 8 << 20
FORBIDDEN = "the caller may not describe any subject of its schema"
TOO_MUCH = "too much to decode at once: ask for fewer records"


class Decoded(NamedTuple):
    """A key or value that names a stored schema.  It has either `json` or `problem`."""

    schema_id: int
    # AVRO, PROTOBUF or JSON; "" if the caller may not read the schema.
    schema_type: str
    # One line of text, so that large integers stay exact.
    json: str = ""
    problem: str = ""
    # The name of the Protobuf message, if it is not the first message of the schema.
    message: str = ""


class SchemaDecoder:
    """Decodes and encodes records.

    The decoder has its own job queue, so that hostile records cannot delay registrations.
    """

    def __init__(self, attachment: Attachment, jobs: JobQueue) -> None:
        self._attachment = attachment
        self.jobs = jobs

    async def decode(
        self, items: Sequence[Framed | None], may_read: Callable[[int], Awaitable[bool]]
    ) -> list[Decoded | None]:
        """Decode all items in one job.  An item that names no stored schema gives None.

        Args:
            may_read: Tells whether the caller may read the schema with an id.

        Raises Overloaded, NoLeader, ShuttingDown.
        """
        # By schema id or GUID: the result that an item gets unless the job decodes it.
        defaults: dict[int | bytes, Decoded] = {}
        sources: dict[int, SchemaSource] = {}
        size = 0
        for name in dict.fromkeys(each.schema for each in items if each is not None):
            table = self._attachment.state.schemas
            schema_id = name if isinstance(name, int) else min(table.ids_of(name), default=0)
            if table.uses(schema_id) and not await may_read(schema_id):
                defaults[name] = Decoded(schema_id, "", problem=FORBIDDEN)
            elif schema := table.schema(schema_id):
                defaults[name] = Decoded(schema_id, schema.schema_type, problem=TOO_MUCH)
                if size < SOURCES_SIZE_MAX:
                    sources[schema_id] = source_of(table, schema)
                    size += size_of(sources[schema_id])
        results = [None if each is None else defaults.get(each.schema) for each in items]
        wanted = [
            (position, result, item.payload)
            for position, (item, result) in enumerate(zip(items, results, strict=True))
            if item is not None and result is not None and result.schema_id in sources
        ]
        if wanted:
            job = Decode(sources, [(result.schema_id, payload) for _, result, payload in wanted])
            try:
                outcomes = await self.jobs.run(job, size)
            except SchemaInvalid as error:
                outcomes = [("", f"one of these records fails: {error.problem}")] * len(wanted)
            for (position, result, _), outcome in zip(wanted, outcomes, strict=False):
                results[position] = Decoded(result.schema_id, result.schema_type, *outcome)
        return results

    async def encode(
        self, values: list[NewValue], may_read: Callable[[int], Awaitable[bool]]
    ) -> list[bytes]:
        """Return the bytes of all values, with the ids of their schemas.

        Raises InvalidRequest for the first value that fails, and the errors of `decode`.
        """
        sources: dict[int, SchemaSource] = {}
        size = 0
        for value in values:
            if value.schema_id in sources:
                continue
            is_readable = await may_read(value.schema_id)
            table = self._attachment.state.schemas
            schema = table.schema(value.schema_id)
            if schema is None or not is_readable:
                problem = f"schema {value.schema_id} is in no subject that you may describe"
                raise InvalidRequest(value.field, problem)
            if size >= SOURCES_SIZE_MAX:
                raise InvalidRequest(value.field, "too many schemas at once: send fewer records")
            sources[value.schema_id] = source_of(table, schema)
            size += size_of(sources[value.schema_id])
        try:
            encoded, problem = await self.jobs.run(Encode(sources, values), size)
        except SchemaInvalid as error:
            raise InvalidRequest("records", f"cannot be encoded: {error.problem}") from None
        if problem:
            raise InvalidRequest(values[len(encoded)].field, problem)
        return list(encoded)
