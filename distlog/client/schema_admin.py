"""The methods of `Client` for the schema registry, and their values."""

import base64
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls, values_of
from distlog.client.arguments import (
    check_integers,
    check_texts,
    check_type,
    flag,
    list_of,
    whole_number,
)
from distlog.client.transport import retries
from distlog.client.transport.nodes import MethodChoice, RemoteNode, attempt_of
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    OutcomeUnknown,
    SchemaInvalid,
    SchemaNotFound,
)
from distlog.schemas.source import PROTOBUF

# A text, parsed JSON, or a generated Protobuf class.
GivenSchema = str | Mapping[str, Any] | list[Any] | type
# The codes of SchemaNotFound for the permanent deletion of a subject or a version that is live.
NOT_SOFT_DELETED = (40405, 40407)
# The registry has these files built in.
BUILT_IN = ("google/protobuf/", "google/type/", "confluent/")


@dataclass(frozen=True, slots=True)
class SchemaReference:
    """A reference from a name in a schema to a version of another subject.

    Attributes:
        name: The full name of an Avro type, the path of a Protobuf import, or the URL of a `$ref`.
        subject: The name of the schema subject.
        version: The number of the version in its subject.
    """

    name: str
    subject: str
    version: int


@dataclass(frozen=True, slots=True)
class SchemaVersion:
    """A schema, as a version of a subject.

    Attributes:
        subject: The name of the schema subject.
        version: The number of the version in its subject.
        schema_id: The id by which records refer to the schema.
        guid: The schema's GUID, by which headers refer to it.
        schema_type: AVRO, PROTOBUF or JSON.
        text: The schema itself.
        references: The versions of other subjects that the schema refers to.
        descriptor: For Protobuf, the serialized FileDescriptorProto.
        is_deleted: Whether the version is deleted, but not permanently.
        dependencies: Only from `get_schema`: the versions that this schema refers to, directly or
            indirectly.  Each version comes after its own dependencies.
    """

    subject: str
    version: int
    schema_id: int
    guid: str
    schema_type: str
    text: str
    references: tuple[SchemaReference, ...]
    descriptor: bytes = field(repr=False)
    is_deleted: bool
    dependencies: tuple[SchemaVersion, ...] = field(default=(), repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class SchemaSubject:
    """A subject with its versions, and the settings that apply to it.

    Attributes:
        name: The name of the schema subject.
        versions: The schema id of each version, in ascending order of the versions.
        deleted_versions: The same for the versions that are deleted, but not permanently.
        compatibility: The compatibility level, such as BACKWARD.
        mode: READWRITE, READONLY, READONLY_OVERRIDE or IMPORT.
    """

    name: str
    versions: dict[int, int]
    deleted_versions: dict[int, int]
    compatibility: str
    mode: str


class SchemaMethods(AdminCalls):
    async def register_schema(
        self,
        subject: str,
        text: GivenSchema,
        *,
        schema_type: str = "AVRO",
        references: Sequence[SchemaReference] = (),
        schema_id: int = 0,
        version: int = 0,
        guid: str = "",
    ) -> SchemaVersion:
        """Add a schema to a subject as a new version, unless the subject already has it.

        Args:
            subject: The name of the schema subject.
            text: The schema: a text, parsed JSON, or a generated Protobuf class.  A class brings
                its own type and references, and the files that it imports are registered first.
            schema_type: AVRO, PROTOBUF or JSON.
            references: The versions of other subjects that the schema refers to.
            schema_id: The id to keep from another registry.  Needs the mode IMPORT.
            version: The version to keep from another registry.  Needs the mode IMPORT.
            guid: The GUID to keep from another registry.  Needs the mode IMPORT.

        Returns:
            The version that has the schema.

        Raises:
            SchemaInvalid: The schema cannot be parsed.
            SchemaIncompatible: The schema breaks the subject's compatibility level.
            SchemaChangeRefused: The registry does not allow the change, for example in this mode.
        """
        check_texts(subject=subject, guid=guid)
        check_integers(schema_id=schema_id, version=version)
        request = log_pb2.RegisterSchemaRequest(
            subject=subject,
            schema=await _schema_message(text, schema_type, references, self.register_schema),
            schema_id=schema_id,
            version=version,
            guid=guid,
        )
        response = await self._judged(lambda node: node.schemas.RegisterSchema, request)
        return _version(response.found)

    async def find_schema(
        self,
        subject: str,
        text: GivenSchema,
        *,
        schema_type: str = "AVRO",
        references: Sequence[SchemaReference] = (),
    ) -> SchemaVersion:
        """Return the version of a schema subject that has this schema.

        Args:
            subject: The name of the schema subject.
            text: The schema: a text, parsed JSON, or a generated Protobuf class.  The files that a
                class imports must be registered.
            schema_type: AVRO, PROTOBUF or JSON.
            references: The versions of other subjects that the schema refers to.

        Raises:
            SchemaNotFound: The subject has no such version.
            SchemaInvalid: The schema cannot be parsed.
        """
        check_texts(subject=subject)
        schema = await _schema_message(text, schema_type, references, self.find_schema)
        request = log_pb2.FindSchemaRequest(subject=subject, schema=schema)
        response = await self._judged(lambda node: node.schemas.FindSchema, request)
        return _version(response.found)

    async def check_schema(
        self,
        subject: str,
        text: GivenSchema,
        *,
        schema_type: str = "AVRO",
        references: Sequence[SchemaReference] = (),
        version: int = 0,
    ) -> list[str]:
        """Return the reasons why a schema is incompatible with a subject.

        The list is empty if the schema is compatible.

        See `find_schema` for the other arguments.

        Args:
            version: Compare only with this version; 0 for the versions that the compatibility level
                requires.

        Raises:
            SchemaInvalid: The schema cannot be parsed.
            SchemaNotFound: The given version does not exist, or an imported file is not registered.
        """
        check_texts(subject=subject)
        check_integers(version=version)
        schema = await _schema_message(text, schema_type, references, self.find_schema)
        request = log_pb2.CheckSchemaRequest(subject=subject, schema=schema, version=version)
        response = await self._judged(lambda node: node.schemas.CheckSchema, request)
        return list(response.problems)

    async def _judged[Request, Response](
        self, method: MethodChoice[Request, Response], request: Request
    ) -> Response:
        """As `_at_leader`, for a call whose schema may keep a node busy for longer than an attempt.

        The first attempt stays short, so that a leader that hangs does not use up the deadline.
        """
        attempt = attempt_of(method, request)
        deadline = self._deadline()
        failures: list[DistlogError] = []

        def call(node: RemoteNode, timeout_s: float) -> Awaitable[Response]:
            was_unanswered = any(isinstance(failure, OutcomeUnknown) for failure in failures)
            return attempt(node, deadline.remaining_s() if was_unanswered else timeout_s)

        try:
            return await retries.at_leader(self._routing, call, deadline, failed=failures.append)
        except OutcomeUnknown:
            # If an earlier attempt had registered the schema, the last one would have found it.
            if isinstance(failures[-1], SchemaInvalid):
                raise failures[-1] from None
            raise

    async def get_schema(
        self,
        subject: str = "",
        version: int = 0,
        *,
        schema_id: int = 0,
        guid: str = "",
        with_deleted: bool = False,
    ) -> SchemaVersion:
        """Return a schema, by its subject and version, by its id, or by its GUID.

        Args:
            subject: The name of the schema subject.
            version: The version; 0 for the latest.
            schema_id: Instead of a subject: the id of the schema.
            guid: Instead of a subject: the GUID of the schema.
            with_deleted: Whether to also find versions that are deleted, but not permanently.

        Raises:
            SchemaNotFound: There is no such version or schema.
        """
        check_texts(subject=subject, guid=guid)
        check_integers(schema_id=schema_id, version=version)
        request = log_pb2.GetSchemaRequest(
            subject=subject,
            version=version,
            schema_id=schema_id,
            guid=guid,
            with_deleted=flag("with_deleted", with_deleted),
            with_dependencies=True,
        )
        response = await self._at_any_node(lambda node: node.schemas.GetSchema, request)
        return _version(response.found, response.dependencies)

    async def list_schemas(self, prefix: str = "") -> list[SchemaSubject]:
        """Return the schema subjects that the caller may describe, sorted by name.

        A subject in the result may have only deleted versions, or only settings.

        Args:
            prefix: Return only the subjects whose names begin with this text.
        """
        check_texts(prefix=prefix)
        request = log_pb2.ListSchemasRequest(prefix=prefix)
        response = await self._at_any_node(lambda node: node.schemas.ListSchemas, request)
        return [_subject(subject, response) for subject in response.subjects]

    async def describe_schemas(self, subject: str = "") -> SchemaSubject:
        """Return the versions and the settings of a schema subject.

        For an unknown or empty subject, the result has the default settings and no versions.

        Args:
            subject: The name of the schema subject.
        """
        check_texts(subject=subject)
        request = log_pb2.ListSchemasRequest(subject=subject)
        response = await self._at_any_node(lambda node: node.schemas.ListSchemas, request)
        found = response.subjects[0] if response.subjects else log_pb2.SchemaSubject(name=subject)
        return _subject(found, response)

    async def delete_schemas(
        self, subject: str, version: int = 0, *, permanent: bool = False
    ) -> list[int]:
        """Delete a version of a subject, or the whole subject with its settings.

        The schemas stay readable by id until a second call with `permanent`.

        Args:
            subject: The name of the schema subject.
            version: The version to delete; 0 for all.
            permanent: Whether to permanently remove versions that an earlier call has soft-deleted.

        Returns:
            The deleted versions, or [] if the response to a successful attempt was lost.

        Raises:
            SchemaNotFound: The subject or the version does not exist.
            SchemaChangeRefused: The registry does not allow the deletion.
        """
        check_texts(subject=subject)
        # -1, which means the latest version, is refused: a retry would delete a second version.
        request = log_pb2.DeleteSchemasRequest(
            subject=subject,
            version=whole_number("version", version),
            is_permanent=flag("permanent", permanent),
        )
        response = await self._change(
            lambda node: node.schemas.DeleteSchemas,
            request,
            already_done=SchemaNotFound,
            only_if=lambda refusal: refusal.code not in NOT_SOFT_DELETED,
        )
        return [] if response is None else list(response.versions)

    async def configure_schemas(
        self,
        subject: str = "",
        *,
        compatibility: str | None = None,
        mode: str | None = None,
        force: bool = False,
    ) -> None:
        """Change the compatibility level or the mode of a subject, or the registry's defaults.

        Args:
            subject: The name of the schema subject; "" changes the defaults.
            compatibility: NONE, BACKWARD, FORWARD, FULL, or one of the last three with _TRANSITIVE.
                "" restores the default.
            mode: READWRITE, READONLY, READONLY_OVERRIDE or IMPORT.  "" restores the default.
            force: Whether to allow the mode IMPORT although there are versions.

        Raises:
            SchemaChangeRefused: The registry does not allow the change.
        """
        check_texts(subject=subject, compatibility=compatibility, mode=mode)
        request = log_pb2.ConfigureSchemasRequest(
            subject=subject, compatibility=compatibility, mode=mode, force=flag("force", force)
        )
        await self._at_leader(lambda node: node.schemas.ConfigureSchemas, request)


def schema_text(name: str, schema: Any) -> Any:
    """Return a schema in parsed JSON as a text, and a text unchanged.  Raises TypeError."""
    if isinstance(schema, str | bytes):
        return schema
    # `true` is a JSON Schema.
    check_type(name, schema, Mapping | list | tuple | bool, "a text, a dict or a Protobuf class")
    try:
        return json.dumps(dict(schema) if isinstance(schema, Mapping) else schema)
    except TypeError as error:
        raise TypeError(f"{name} is not JSON: {error}") from None


async def _schema_message(
    given: GivenSchema,
    schema_type: str,
    references: Iterable[SchemaReference],
    version_of: Callable[..., Awaitable[SchemaVersion]],
) -> log_pb2.Schema:
    """Convert a text, parsed JSON or a Protobuf class to a `Schema` message.

    Raises TypeError and InvalidRequest.

    Args:
        version_of: `Client.register_schema` or `find_schema`, for the imports of a Protobuf class.
    """
    if isinstance(given, type):
        text, references = await _file_schema(descriptor_of("text", given).file, version_of)
        schema_type = PROTOBUF
    else:
        text = schema_text("text", given)
    check_texts(schema_type=schema_type)
    references = list_of("references", references, SchemaReference)
    named = [values_of(SchemaReference, each) for each in references]
    return log_pb2.Schema(schema_type=schema_type, text=text, references=named)


def descriptor_of(name: str, message_class: type) -> Any:
    """Return the descriptor of a generated class.  Raises InvalidRequest about `name`."""
    if not hasattr(message_class, "DESCRIPTOR"):
        raise InvalidRequest(name, f"{message_class.__name__} is no Protobuf message class")
    return message_class.DESCRIPTOR


async def _file_schema(
    file: Any, version_of: Callable[..., Awaitable[SchemaVersion]]
) -> tuple[str, list[SchemaReference]]:
    """Return the text and the references of a FileDescriptor.

    The subject of an imported file is its path, as with Confluent's serializers.
    """
    references = []
    for each in file.dependencies:
        if not each.name.startswith(BUILT_IN):
            text, imports = await _file_schema(each, version_of)
            found = await version_of(each.name, text, schema_type=PROTOBUF, references=imports)
            references.append(SchemaReference(each.name, each.name, found.version))
    return base64.b64encode(file.serialized_pb).decode(), references


def _version(
    message: log_pb2.SchemaVersion, dependencies: Iterable[log_pb2.SchemaVersion] = ()
) -> SchemaVersion:
    schema = message.schema
    return SchemaVersion(
        message.subject,
        message.version,
        message.schema_id,
        message.guid,
        schema.schema_type,
        schema.text,
        tuple(SchemaReference(**values_of(SchemaReference, each)) for each in schema.references),
        message.file_descriptor,
        message.is_deleted,
        tuple(map(_version, dependencies)),
    )


def _subject(
    message: log_pb2.SchemaSubject, defaults: log_pb2.ListSchemasResponse
) -> SchemaSubject:
    return SchemaSubject(
        message.name,
        {each.version: each.schema_id for each in message.versions if not each.is_deleted},
        {each.version: each.schema_id for each in message.versions if each.is_deleted},
        message.compatibility or defaults.compatibility,
        message.mode or defaults.mode,
    )
