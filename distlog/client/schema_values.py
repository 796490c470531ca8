"""Keys and values with a schema, in the bytes of Confluent's serializers.

The schema libraries are imported only when the first schema is parsed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Protocol, cast

from distlog.client.arguments import check_integers, check_texts
from distlog.client.process.forks import FORKS
from distlog.client.schema_admin import (
    GivenSchema,
    SchemaMethods,
    SchemaReference,
    SchemaVersion,
    descriptor_of,
    schema_text,
)
from distlog.client.transport.routing import Routing
from distlog.errors import SchemaMismatch
from distlog.schemas.formats import parse
from distlog.schemas.json_values import with_long_numbers_as
from distlog.schemas.source import JSON, PROTOBUF, ReferencedSource, Schema, SchemaSource
from distlog.schemas.wire import Framed, frame, unframe

if TYPE_CHECKING:
    from distlog.schemas.protobuf.schema import ProtobufSchema

# The most schemas that a client caches.  It drops the oldest schema first.
CACHED_MAX = 1000


class Keyed(Protocol):
    """A record or a job."""

    @property
    def key(self) -> bytes | None: ...
    @property
    def value(self) -> bytes: ...
    @property
    def headers(self) -> Iterable[tuple[str, bytes]]: ...


Encoded = Keyed | bytes | None


class Encoder:
    """Encodes values with one schema, as bytes that refer to this schema.

    Call the encoder from any thread.  It needs no connection.

        encode = log.encoder("orders-value")
        log.produce("orders", encode({"id": 7}))

    Attributes:
        version (SchemaVersion): The schema, with its id.
    """

    def __init__(self, version: SchemaVersion, message: str = "") -> None:
        self.version = version
        self.schema = parsed(version)
        self._message = message
        self._start = frame(version.schema_id, b"")

    def __reduce__(self) -> tuple[type[Encoder], tuple[SchemaVersion, str]]:
        return Encoder, (self.version, self._message)

    def __call__(self, value: Any) -> bytes:
        """Return the bytes of a value, or of a Protobuf message.

        Args:
            value: Python values that fit the schema, or a Protobuf message.

        Raises:
            SchemaMismatch: The value does not fit the schema.  The error reports the field.
        """
        return self._start + self.schema.encode(value, self._message)


class SchemaCache:
    """The parsed schemas of one client.  They never expire, because an id keeps its schema."""

    def __init__(self, get_schema: Callable[..., Awaitable[SchemaVersion]]) -> None:
        self._get_schema = get_schema
        self._schemas: dict[int | bytes, Schema] = {}

    def cached(self, schema_key: int | bytes) -> Schema | None:
        """Return the schema with an id or a GUID if it is cached.  Any thread may call this."""
        return self._schemas.get(schema_key)

    async def get(self, schema_key: int | bytes) -> Schema:
        """Return the schema with an id or a GUID.  Raises SchemaNotFound."""
        schema = self._schemas.get(schema_key)
        if schema is not None:
            return schema
        if isinstance(schema_key, int):
            version = await self._get_schema(schema_id=schema_key)
        else:
            digits = schema_key.hex()
            guid = f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
            version = await self._get_schema(guid=guid)
        if len(self._schemas) >= CACHED_MAX:
            oldest = next(iter(self._schemas))
            del self._schemas[oldest]
        schema = parsed(version)
        self._schemas[schema_key] = schema
        return schema


class EncodingMethods(SchemaMethods):
    """The methods of `Client` that encode and decode values with the registry's schemas."""

    def __init__(self, routing: Routing, timeout_s: float) -> None:
        super().__init__(routing, timeout_s)
        self.schema_cache = SchemaCache(self.get_schema)

    async def encoder(
        self,
        subject: str,
        schema: GivenSchema | None = None,
        *,
        schema_type: str = "AVRO",
        references: Sequence[SchemaReference] = (),
        version: int = 0,
        message: str = "",
    ) -> Encoder:
        """Return a function that encodes a value as Confluent's serializers do.

        By default it uses the latest schema of the subject.
        With `schema`, this method also raises the errors of `register_schema`.

        Args:
            subject: The name of the schema subject.
            schema: A schema to register first, and to use: a text or JSON of `schema_type`, or a
                generated Protobuf class.
            schema_type: As for `register_schema`.
            references: As for `register_schema`.
            version: The version to use instead of the latest.
            message: The Protobuf message that dictionaries encode; by default the first message.

        Raises:
            SchemaNotFound: The subject or the version does not exist.
        """
        check_texts(message=message)
        check_integers(version=version)
        if isinstance(schema, type):
            message = descriptor_of("schema", schema).full_name
        elif schema is not None:
            schema = schema_text("schema", schema)
        if schema is not None:
            registered = await self.register_schema(
                subject, schema, schema_type=schema_type, references=references
            )
            version = registered.version
        return Encoder(await self.get_schema(subject, version), message)

    async def decode(
        self, record: Encoded, *, key: bool = False, into: type | None = None, as_json: bool = False
    ) -> Any:
        """Decode the value or the key of a record with the schema that it refers to.

        Args:
            record: A record, a job, or bytes.
            key: Whether to decode the key instead of the value.
            into: The generated Protobuf class of the result.
            as_json: Whether to return only JSON's types.

        Returns:
            Python values for Avro and JSON, a message for Protobuf, and None for a tombstone.

        Raises:
            SchemaMismatch: The bytes refer to no schema, or do not fit it.  With `into`, they must
                fit that class instead.
            SchemaNotFound: The registry does not have the schema that the bytes refer to.
        """
        framed = framed_of(record, key)
        if framed is None:
            return None
        schema = await self.schema_cache.get(framed.schema)
        return decoded(schema, framed, into, as_json)


def parsed(version: SchemaVersion) -> Schema:
    """Return the parsed schema of a result of `get_schema`."""
    versions = {(each.subject, each.version): each for each in version.dependencies}
    references = []
    for referrer in (*version.dependencies, version):
        for reference in referrer.references:
            target = versions.get((reference.subject, reference.version))
            if target is not None:
                references.append(ReferencedSource(reference.name, target.text, target.descriptor))
    source = SchemaSource(version.schema_type, version.text, tuple(references), version.descriptor)
    if version.schema_type == PROTOBUF:
        return _protobuf_schema(source)
    return _parse(source)


def _parse(source: SchemaSource) -> Schema:
    # The first schema of a format imports its libraries.
    with FORKS.postponed():
        return parse(source, lenient=True)


@lru_cache(CACHED_MAX)
def _protobuf_schema(source: SchemaSource) -> ProtobufSchema:
    """Return a schema whose messages can be pickled.

    No module has their classes, so a pickled message carries its schema.  The cache makes an
    unpickled message use the same class as the pickled one; otherwise the two would not be equal.
    """

    def reduce(message: Any) -> tuple[object, ...]:
        return _message, (source, message.DESCRIPTOR.full_name, message.SerializePartialToString())

    schema = cast("ProtobufSchema", _parse(source))
    for message_class in schema.message_classes.values():
        message_class.__reduce__ = reduce
    return schema


def _message(source: SchemaSource, name: str, data: bytes) -> Any:
    return _protobuf_schema(source).message_classes[name].FromString(data)


def framed_of(record: Encoded, key: bool) -> Framed | None:
    """Return the schema and payload of a key or value; None if it is null.

    Raises SchemaMismatch if it names no schema.
    """
    headers: Iterable[tuple[str, bytes]]
    if record is None or isinstance(record, bytes):
        data = record
        headers = ()
    else:
        try:
            data = record.key if key else record.value
            headers = record.headers
        except AttributeError:
            kind = type(record).__name__
            raise TypeError(f"record must be a record, a job or bytes, not {kind}") from None
    # A null value is NULL, an empty instance of a subclass of bytes.
    if data is None or (not data and type(data) is not bytes):
        return None
    framed = unframe(data, headers, key=key)
    if framed is None:
        problem = "it refers to no schema: it does not begin with a zero and an id"
        raise SchemaMismatch("key" if key else "value", problem)
    return framed


def decoded(schema: Schema, framed: Framed, into: Any, as_json: bool) -> Any:
    """Return the value of a payload; see `Client.decode`."""
    if into is None and not as_json:
        return schema.read(framed.payload)
    if into is None:
        value = schema.decode(framed.payload)
        # The caller's `json.dumps` can keep the digits only in a string.
        return with_long_numbers_as(str, value) if schema.type == JSON else value
    try:
        wanted = into.DESCRIPTOR.full_name
    except AttributeError:
        raise TypeError(f"into must be a generated Protobuf class, not {into!r}") from None
    if schema.type != PROTOBUF:
        raise SchemaMismatch("value", f"it is {schema.type}, not {wanted}")
    return cast("ProtobufSchema", schema).read(framed.payload, into)
