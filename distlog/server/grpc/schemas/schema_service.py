"""The service `log.v1.Schemas`, on top of `cluster.schemas`."""

import asyncio
import re
from collections.abc import Collection, Iterable
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.schemas.registry import Offer
from distlog.errors import InvalidRequest, SchemaChangeRefused, SchemaInvalid, SchemaNotFound
from distlog.schemas.source import AVRO, REFERENCES_MAX, SCHEMA_SIZE_MAX, TYPES
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirm, confirm_leadership, write_deadline
from distlog.server.common.gate import CHECKS_PER_STEP, DONE, Access
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.handling.context import Call
from distlog.state.entry import Command
from distlog.state.kinds.schemas import ConfigureSchemas, DeleteSchemas, check_name, check_settings
from distlog.state.schemas import (
    BAD_SUBJECT,
    BAD_VERSION,
    DEFAULTS,
    LATEST,
    NO_SCHEMA,
    StoredSchema,
    Version,
)

REFERENCE_NAME_LENGTH_MAX = 2000
# How many subjects and versions are listed in one step of the event loop.
ROWS_PER_STEP = 500
GUID = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


class SchemaService:
    """One method for each rpc.

    Each method checks its own permissions, because only this service knows the subjects of an id.
    """

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def register_schema(
        self, request: log_pb2.RegisterSchemaRequest, call: Call
    ) -> log_pb2.RegisterSchemaResponse:
        """Give a subject a new version, unless it has this schema."""
        offer = await self._offer(request, call.access)
        if request.schema_id < 0:
            raise InvalidRequest("schema_id", "must be positive")
        offer = offer._replace(
            schema_id=request.schema_id, version=max(0, _number(request.version))
        )
        if request.schema_id and request.guid:
            offer = offer._replace(guid=_guid_of(request.guid))
        version, schema, is_new = await self._log.schemas.register(offer, self._execute)
        if is_new and call.access is not None and not call.access.operation.is_administrative:
            call.access.record(DONE)
        await self._log.schemas.confirm_copied(version)
        return log_pb2.RegisterSchemaResponse(found=_message(version, schema))

    async def find_schema(
        self, request: log_pb2.FindSchemaRequest, call: Call
    ) -> log_pb2.FindSchemaResponse:
        """Return the version of a subject that has this schema."""
        offer = await self._offer(request, call.access)
        version, schema, _ = await self._log.schemas.find(
            offer, with_deleted=request.with_deleted, is_normalized=request.normalize
        )
        await self._log.schemas.confirm_copied(version, is_read=True)
        return log_pb2.FindSchemaResponse(found=_message(version, schema))

    async def check_schema(
        self, request: log_pb2.CheckSchemaRequest, call: Call
    ) -> log_pb2.CheckSchemaResponse:
        """Say why a subject would refuse a schema."""
        offer = await self._offer(request, call.access)
        problems = await self._log.schemas.check(offer, _number(request.version))
        return log_pb2.CheckSchemaResponse(problems=problems)

    async def get_schema(
        self, request: log_pb2.GetSchemaRequest, call: Call
    ) -> log_pb2.GetSchemaResponse:
        """Return a version.

        Whoever may read a schema may also read the schemas that it refers to, as parts of it.
        """
        if request.schema_id or request.guid:
            version = await self._version_by_id(request, call.access)
        else:
            _admit(request.subject, call.access)
            await confirm(self._log, self._limits.read_timeout_s)
            subject = self._log.schemas.table.subject(request.subject)
            number = _number(request.version) or LATEST
            version = subject.require(number, with_deleted=request.with_deleted)
        table = self._log.schemas.table
        schema = table.schema_of(version)
        response = log_pb2.GetSchemaResponse(found=_message(version, schema))
        if request.with_dependencies:
            needed = table.dependencies(schema.references)
            for each in dict.fromkeys(table.version(*reference[1:3]) for reference in needed):
                response.dependencies.append(_message(each, table.schema_of(each)))
        if not (request.schema_id or request.guid):
            # A producer may write with the latest version.
            await self._log.schemas.confirm_copied(version, is_read=True)
        return response

    async def _version_by_id(
        self, request: log_pb2.GetSchemaRequest, access: Access | None
    ) -> Version:
        """Return a version with the requested id or guid that the caller may read.

        A known id is answered at once.  Before a refusal the node catches up with the leader and
        searches again, because clients do not retry a refusal.
        """
        guid = b"" if request.schema_id else _guid_of(request.guid)
        for is_confirmed in (False, True):
            if is_confirmed:
                await confirm(self._log, self._limits.read_timeout_s)
            table = self._log.schemas.table
            ids = table.ids_of(guid) if guid else [request.schema_id]
            for schema_id in ids:
                use = await readable_use(table.uses(schema_id), access)
                if not use:
                    continue
                schema_subject, number = use
                # The version may have been deleted during the check.
                found = self._log.schemas.table.subject(schema_subject).find(number)
                if found is not None and found.schema_id == schema_id:
                    _admit(found.schema_subject, access)
                    return found
        if access is not None and any(map(table.uses, ids)):
            raise access.schemas_denied()
        raise SchemaNotFound(f"Schema {request.schema_id or request.guid} not found.", NO_SCHEMA)

    async def list_schemas(
        self, request: log_pb2.ListSchemasRequest, call: Call
    ) -> log_pb2.ListSchemasResponse:
        """List subjects in several steps of the event loop.

        Subjects that are deleted meanwhile are left out.
        """
        for name in filter(None, (request.subject, request.referring_to.subject)):
            _admit(name, call.access and call.access.for_operation(Operation.READ_SCHEMAS))
        await confirm(self._log, self._limits.read_timeout_s)
        table = self._log.schemas.table
        row_count = 0
        response = log_pb2.ListSchemasResponse(
            compatibility=table.level_of(DEFAULTS),
            mode=table.mode_of(DEFAULTS),
            last_schema_id=self._log.schemas.last_id,
        )
        chosen = self._chosen_versions(request)
        names: Iterable[str] = table.names() if chosen is None else {name for name, _ in chosen}
        for name in [request.subject] if request.HasField("subject") else sorted(names):
            subject = table.subject(name)
            is_listed = name != DEFAULTS and subject.revision and name.startswith(request.prefix)
            if is_listed and (call.access is None or call.access.allows_schema(name)):
                versions = response.subjects.add(
                    name=name, compatibility=subject.compatibility, mode=subject.mode
                ).versions
                for number, schema_id, is_deleted in subject.rows():
                    if chosen is None or (name, number) in chosen:
                        versions.add(version=number, schema_id=schema_id, is_deleted=is_deleted)
                    row_count += 1
                    if row_count >= ROWS_PER_STEP:
                        await asyncio.sleep(0)
                        row_count = 0
            # A check of permissions costs as much as many rows.
            row_count += 1 if call.access is None else ROWS_PER_STEP // CHECKS_PER_STEP
            if row_count >= ROWS_PER_STEP:
                await asyncio.sleep(0)
                row_count = 0
        return response

    def _chosen_versions(self, request: log_pb2.ListSchemasRequest) -> set[tuple[str, int]] | None:
        """Return the versions that a list is limited to, or None for all versions."""
        table = self._log.schemas.table
        target = request.referring_to
        chosen = set(table.uses(request.schema_id)) if request.schema_id else None
        if target.subject:
            found = table.subject(target.subject).require(
                _number(target.version), with_deleted=True
            )
            referring = set(table.referring_to(target.subject, found.number))
            chosen = referring if chosen is None else chosen & referring
        return chosen

    async def delete_schemas(
        self, request: log_pb2.DeleteSchemasRequest, call: Call
    ) -> log_pb2.DeleteSchemasResponse:
        """Delete one version of a subject, or all."""
        _admit(request.subject, call.access)
        command = DeleteSchemas(request.subject, _number(request.version), request.is_permanent)
        return log_pb2.DeleteSchemasResponse(versions=await self._execute(command))

    async def configure_schemas(
        self, request: log_pb2.ConfigureSchemasRequest, call: Call
    ) -> log_pb2.ConfigureSchemasResponse:
        """Change the settings of a subject, or the defaults."""
        if request.subject:
            _admit(request.subject, call.access)
        level = request.compatibility.upper() if request.HasField("compatibility") else None
        mode = request.mode.upper() if request.HasField("mode") else None
        command = ConfigureSchemas(request.subject, level, mode, request.force)
        if refusal := check_settings(command):
            raise refusal
        await self._execute(command)
        return log_pb2.ConfigureSchemasResponse()

    async def _execute(self, command: Command) -> Any:
        async with write_deadline(self._limits.write_timeout_s):
            return await self._log.writes.execute(lambda: command)

    async def _offer(self, request: Any, access: Access | None) -> Offer:
        """Check a request with a schema, and confirm that this node leads."""
        _admit(request.subject, access)
        schema = request.schema
        schema_type = request.schema.schema_type or AVRO
        if schema_type not in TYPES:
            raise SchemaInvalid(f"its type must be one of {', '.join(TYPES)}")
        if (size := len(schema.text.encode())) > SCHEMA_SIZE_MAX:
            raise SchemaInvalid(f"it has {size} bytes; the limit is {SCHEMA_SIZE_MAX}")
        if len(schema.references) > REFERENCES_MAX:
            raise SchemaInvalid(f"it has more than {REFERENCES_MAX} references")
        references = [(each.name, each.subject, each.version) for each in schema.references]
        for name, other, _ in references:
            if not 0 < len(name) <= REFERENCE_NAME_LENGTH_MAX or check_name(other):
                problem = (
                    "a reference needs a subject, and a name of at most "
                    f"{REFERENCE_NAME_LENGTH_MAX} characters"
                )
                raise SchemaInvalid(problem)
            if access is not None:
                access.for_operation(Operation.READ_SCHEMAS).check_schema(other)
                await asyncio.sleep(0)
        await confirm_leadership(self._log, self._limits.read_timeout_s)
        return Offer(request.subject, schema_type, schema.text, references)


async def readable_use(
    uses: Collection[tuple[str, int]], access: Access | None
) -> tuple[str, int] | None:
    """Return the first of these versions whose subject the caller may describe."""
    for count, use in enumerate(uses, 1):
        if access is None or access.allows_schema(use[0]):
            return use
        if count % CHECKS_PER_STEP == 0:
            await asyncio.sleep(0)
    return None


def _admit(name: str, access: Access | None) -> None:
    """Check the name of a subject, and the caller's permission for it."""
    if refusal := check_name(name):
        raise refusal
    if name.startswith(":."):
        raise SchemaChangeRefused("there are no contexts: leave out `:.NAME:`", BAD_SUBJECT)
    if access is not None:
        access.check_schema(name)


def _number(version: int) -> int:
    if version < LATEST:
        raise SchemaChangeRefused(f"the version {version} is not valid", BAD_VERSION)
    return version


def _guid_of(text: str) -> bytes:
    if not GUID.fullmatch(text):
        raise InvalidRequest("guid", "must be 32 hexadecimal digits in groups of 8-4-4-4-12")
    return bytes.fromhex(text.replace("-", ""))


def _message(version: Version, schema: StoredSchema) -> log_pb2.SchemaVersion:
    digits = schema.guid.hex()
    message = log_pb2.SchemaVersion(
        subject=version.schema_subject,
        version=version.number,
        schema_id=version.schema_id,
        guid=f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}",
        file_descriptor=schema.descriptor,
        is_deleted=version.is_deleted,
    )
    message.schema.schema_type = schema.schema_type
    message.schema.text = schema.text
    for name, other, number, _ in schema.references:
        message.schema.references.add(name=name, subject=other, version=number)
    return message
