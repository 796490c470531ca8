"""Judges new schemas on the leader, and proposes the changes of the registry."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple

from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.schemas.job_queue import JobQueue
from distlog.cluster.schemas.jobs import Compare, FindMatch, FindNewNames, Parse, size_of
from distlog.errors import (
    OutcomeUnknown,
    Overloaded,
    SchemaIncompatible,
    SchemaInvalid,
    SchemaNotFound,
    ShardUnavailable,
)
from distlog.schemas.source import (
    AVRO,
    JSON,
    PROTOBUF,
    REFERENCES_MAX,
    SCHEMA_SIZE_MAX,
    ReferencedSource,
    SchemaSource,
    fingerprint_of,
)
from distlog.state.entry import Command
from distlog.state.kinds.schemas import RegisterSchema, check_mode, last_schema_id
from distlog.state.metadata.schema_metadata import version_key
from distlog.state.schemas import (
    ALL,
    LATEST,
    NO_SCHEMA,
    NUMBER_MAX,
    Reference,
    SchemaTable,
    StoredSchema,
    Version,
)

# The limit on the attempts to register a schema.  An attempt fails only if a concurrent change of
# the subject has succeeded.
ATTEMPT_COUNT_MAX = 100
# The limits on the number and the bytes of the stored versions in one job.
COMPARED_COUNT_MAX = 50
COMPARED_SIZE_MAX = 1 << 20
# The limit on a schema's text plus its descriptor, which may be larger than the text.
STORED_SIZE_MAX = 3 * SCHEMA_SIZE_MAX
# The limit on the stored forms of all references of a schema, because each job carries them.
REFERENCED_SIZE_MAX = 8 << 20
# The limit on the text of a problem.  An error carries at most 300 characters in each field.
PROBLEM_LENGTH_MAX = 280
RETRY_DELAY_S = 0.5


class Offer(NamedTuple):
    """A schema that a client sends for a subject."""

    schema_subject: str
    schema_type: str
    text: str
    # The name, the subject and the version of each reference.  The version may be LATEST.
    references: Sequence[tuple[str, str, int]] = ()
    # An offer with a schema id is an import.  For both numbers, 0 means the next free number.
    schema_id: int = 0
    version: int = 0
    guid: bytes = b""


class Stored(NamedTuple):
    """A version with its schema."""

    version: Version
    schema: StoredSchema
    # Whether this call has added the version.
    is_new: bool = False


class _Candidate(NamedTuple):
    """An offer whose references are resolved."""

    source: SchemaSource
    references: tuple[Reference, ...]

    def digest(self, *content: str | bytes) -> bytes:
        """Return a hash of `content` and the references.

        The references count, because a client must get back the references that it has sent.
        """
        named = (str(part) for each in self.references for part in each[:3])
        return fingerprint_of(*content, self.source.type, *named)

    @property
    def source_digest(self) -> bytes:
        """Finds a known text without the child, even if an upgrade has changed fingerprints."""
        return self.digest("source", self.source.text)


class SchemaRegistry:
    """The registry of one node.  Callers confirm the node's leadership before it judges schemas."""

    def __init__(
        self,
        attachment: Attachment,
        jobs: JobQueue,
        confirm_applied: Callable[[str], Awaitable[None]],
    ) -> None:
        """Create the registry.

        Args:
            confirm_applied: Waits until the data shards have the metadata records with a key.
        """
        self._attachment = attachment
        self._confirm_applied = confirm_applied
        self.jobs = jobs

    @property
    def table(self) -> SchemaTable:
        """The table as this node has applied it.

        Raises NoLeader.  A snapshot replaces the table, so do not keep the table across a wait.
        """
        return self._attachment.state.schemas

    @property
    def last_id(self) -> int:
        """The highest id that was given or skipped.  Raises NoLeader."""
        return min(last_schema_id(self._attachment.state), NUMBER_MAX)

    async def confirm_copied(self, version: Version, *, is_read: bool = False) -> None:
        """Wait until each data shard that may take records of a version has its schema.

        Call it before a client learns the id of the version.  Raises OutcomeUnknown, or for a read
        ShardUnavailable; and NoLeader.
        """
        key = version_key(version)
        if not self._shards_lacking(key):
            return
        try:
            await self._confirm_applied(key)
        except OutcomeUnknown:
            if not is_read:
                raise
            problem = f"it is missing version {version.number} of subject {version.schema_subject}"
            for shard in self._shards_lacking(key):
                raise ShardUnavailable(problem, RETRY_DELAY_S, shard=shard) from None

    def _shards_lacking(self, key: str) -> list[int]:
        logs = self._attachment.state.shards.metadata_logs
        return [shard for shard, log in logs.items() if key in log.awaited]

    async def register(self, offer: Offer, execute: Callable[[Command], Awaitable[Any]]) -> Stored:
        """Return the subject's version with this schema, and add such a version if there is none.

        Args:
            execute: Proposes a command and returns its result.

        Raises SchemaInvalid, SchemaIncompatible, SchemaChangeRefused, Overloaded.
        """
        name = offer.schema_subject
        is_import = offer.schema_id != 0
        for _ in range(ATTEMPT_COUNT_MAX):
            revision = self.table.revision_of(name)
            candidate = self._resolve(offer, with_deleted=is_import)
            if found := self._registered(offer, candidate.source_digest):
                return found
            try:
                schema = await self._parse(offer, candidate, is_lenient=is_import)
            except SchemaInvalid:
                # An imported version may have a fault, such as a wrong default.
                # The producers of that version still register it.
                if offer.schema_type != JSON and not is_import:
                    with suppress(SchemaInvalid, SchemaNotFound):
                        return await self.find(offer, with_deleted=False)
                raise
            if found := self._registered(offer, schema.fingerprint):
                return found
            if not is_import and (found := await self._matching(offer, candidate)):
                return found
            if refusal := check_mode(self.table, name, is_import=is_import):
                raise refusal
            level = self.table.level_of(name)
            problems = [] if is_import else await self._compare(name, candidate.source, ALL)
            if revision != self.table.revision_of(name):
                continue
            if problems:
                raise SchemaIncompatible(name, level, _summary(problems))
            result = await execute(RegisterSchema(name, revision, offer.version, schema))
            if isinstance(result, Version):
                return Stored(result, self.table.schema(result.schema_id) or schema, is_new=True)
        raise Overloaded(f"the number of rivals for subject {name}", ATTEMPT_COUNT_MAX)

    async def find(
        self, offer: Offer, *, with_deleted: bool, is_normalized: bool = False
    ) -> Stored:
        """Return the subject's version with this schema.

        Args:
            is_normalized: Whether the client has asked for Confluent's `normalize`.

        Raises SchemaNotFound, SchemaInvalid, Overloaded.
        """
        name = offer.schema_subject
        self.table.subject(name).require(LATEST, with_deleted=with_deleted)
        candidate = self._resolve(offer, with_deleted=True)
        found = self._known(name, candidate.source_digest, with_deleted)
        if found is None:
            schema = await self._parse(offer, candidate, is_lenient=True)
            found = self._known(name, schema.fingerprint, with_deleted)
        if found is None:
            found = await self._matching(
                offer,
                candidate,
                with_deleted=with_deleted,
                is_lookup=True,
                is_normalized=is_normalized,
            )
        if found is None:
            raise SchemaNotFound(f"Schema not found in subject '{name}'.", NO_SCHEMA)
        return found

    async def check(self, offer: Offer, version: int) -> list[str]:
        """Return why a schema is incompatible with `version`.

        With ALL, compare the schema with every version that the compatibility level covers.

        Raises the errors of `find`.
        """
        name = offer.schema_subject
        candidate = self._resolve(offer, with_deleted=False)
        if version == ALL and self._known(name, candidate.source_digest):
            return []
        schema = await self._parse(offer, candidate, is_lenient=False)
        if version == ALL and self._known(name, schema.fingerprint):
            return []
        if version == ALL and await self._matching(offer, candidate):
            return []
        return await self._compare(name, candidate.source, version)

    def _resolve(self, offer: Offer, *, with_deleted: bool) -> _Candidate:
        table = self.table
        references = []
        for name, other, number in offer.references:
            try:
                found = table.subject(other).require(number, with_deleted=with_deleted)
            except SchemaNotFound as error:
                raise SchemaInvalid(f"its reference {name!r} is unknown: {error}") from None
            other_type = table.schema_of(found).schema_type
            if other_type != offer.schema_type:
                raise SchemaInvalid(f"its reference {name!r} has the type {other_type}")
            references.append(Reference(name, other, found.number, found.schema_id))
        needed = table.dependencies(references)
        count = len(needed)
        if count > REFERENCES_MAX:
            problem = (
                f"it has {count} references with the indirect ones; the limit is {REFERENCES_MAX}"
            )
            raise SchemaInvalid(problem)
        size = sum(map(table.size_of, needed))
        if size > REFERENCED_SIZE_MAX:
            problem = f"its references have {size} bytes; the limit is {REFERENCED_SIZE_MAX}"
            raise SchemaInvalid(problem)
        source = SchemaSource(offer.schema_type, offer.text, _referenced(table, references))
        return _Candidate(source, tuple(references))

    def _known(self, name: str, digest: bytes, with_deleted: bool = False) -> Stored | None:
        table = self.table
        found = table.version_with(name, table.ids_of(digest), with_deleted=with_deleted)
        return None if found is None else Stored(found, table.schema_of(found))

    def _registered(self, offer: Offer, digest: bytes) -> Stored | None:
        """Return the existing version that makes a registration needless, or None.

        An import may be repeated after its version was deleted.
        """
        table = self.table
        name = offer.schema_subject
        ids = [each for each in table.ids_of(digest) if offer.schema_id in (0, each)]
        found = table.version_with(name, ids)
        if offer.version:
            found = table.subject(name).find(offer.version)
        if found is None or found.schema_id not in ids:
            return None
        if found.is_deleted and not offer.schema_id:
            return None
        return Stored(found, table.schema_of(found))

    async def _matching(
        self,
        offer: Offer,
        candidate: _Candidate,
        *,
        with_deleted: bool = False,
        is_lookup: bool = False,
        is_normalized: bool = False,
    ) -> Stored | None:
        """Return the newest version that is the offer as another library prints it, or None.

        Fingerprints tell such prints apart, so this compares the versions themselves.
        """
        is_avro_lookup = offer.schema_type == AVRO and is_lookup
        if offer.schema_type != PROTOBUF and not is_avro_lookup:
            return None
        name = offer.schema_subject
        subject = self.table.subject(name)
        versions = subject.newest_first(with_deleted=with_deleted)
        if offer.version:
            versions = (each for each in versions if each.number == offer.version)
        # A generated Avro class has no references: its schema contains all its types.
        if candidate.references or not is_avro_lookup:
            references = candidate.references
            versions = (each for each in versions if self._has_references(each, references))
        while sources := self._next_sources(versions):
            job = FindMatch(candidate.source, sources, is_lookup, is_normalized)
            found = subject.find(await self._run(job))
            # The version may have been deleted during the job.
            if found and found == self.table.subject(name).find(found.number):
                return Stored(found, self.table.schema_of(found))
        return None

    def _has_references(self, version: Version, references: Sequence[Reference]) -> bool:
        schema = self.table.schema(version.schema_id)
        return schema is not None and set(schema.references) == set(references)

    async def _parse(
        self, offer: Offer, candidate: _Candidate, *, is_lenient: bool
    ) -> StoredSchema:
        parsed = await self._run(Parse(candidate.source, is_lenient))
        meaning, text, descriptor, has_invalid_name = parsed
        if has_invalid_name and not is_lenient:
            await self._check_names(offer.schema_subject, candidate.source)
        size = len(text.encode())
        if size > SCHEMA_SIZE_MAX or size + len(descriptor) > STORED_SIZE_MAX:
            raise SchemaInvalid(
                f"its stored form is too large; the limit is {SCHEMA_SIZE_MAX} bytes"
            )
        fingerprint = candidate.digest("meaning", meaning)
        return StoredSchema(
            offer.schema_id,
            offer.guid or fingerprint[:16],
            fingerprint,
            candidate.source_digest,
            offer.schema_type,
            text,
            descriptor,
            candidate.references,
        )

    async def _check_names(self, name: str, source: SchemaSource) -> None:
        """Raise SchemaInvalid for an invalid field name that no version of the subject has."""
        versions = self.table.subject(name).newest_first(with_deleted=True)
        new = await self._run(FindNewNames(source, self._next_sources(versions)))
        while new and (sources := self._next_sources(versions)):
            lacking = set(await self._run(FindNewNames(source, sources)))
            new = [each for each in new if each in lacking]
        if new:
            problem = (
                f"Java cannot parse the field name {new[0]!r:.80}: "
                "use only letters, digits and _, and do not begin with a digit"
            )
            raise SchemaInvalid(problem)

    async def _compare(self, name: str, source: SchemaSource, version: int) -> list[str]:
        subject = self.table.subject(name)
        level = self.table.level_of(name)
        versions: Iterator[Version] = subject.newest_first()
        if version > 0:
            versions = iter([subject.require(version)])
        elif version == LATEST or not level.endswith("_TRANSITIVE"):
            versions = islice(versions, 1)
        is_backward = level.startswith(("BACKWARD", "FULL"))
        is_forward = level.startswith(("FORWARD", "FULL"))
        if not is_backward and not is_forward:
            return []
        while sources := self._next_sources(versions):
            if problems := await self._run(Compare(source, sources, is_backward, is_forward)):
                return list(problems)
        return []

    def _next_sources(self, versions: Iterator[Version]) -> dict[int, SchemaSource]:
        """Take the next versions for one job, without the versions that were removed meanwhile."""
        table = self.table
        found = {}
        size = 0
        for each in versions:
            if schema := table.schema(each.schema_id):
                source = source_of(table, schema)
                found[each.number] = source
                size += size_of(source)
                if len(found) >= COMPARED_COUNT_MAX or size >= COMPARED_SIZE_MAX:
                    break
        return found

    async def _run(self, job: Parse | Compare | FindNewNames | FindMatch) -> Any:
        stored = () if isinstance(job, Parse) else job.versions.values()
        try:
            return await self.jobs.run(job, sum(map(size_of, (job.source, *stored))))
        except SchemaInvalid as error:
            raise SchemaInvalid(_summary([error.problem])) from None


def source_of(table: SchemaTable, schema: StoredSchema) -> SchemaSource:
    """Return all that is needed to parse a stored schema."""
    references = _referenced(table, schema.references)
    return SchemaSource(schema.schema_type, schema.text, references, schema.descriptor)


def _referenced(
    table: SchemaTable, references: Sequence[Reference]
) -> tuple[ReferencedSource, ...]:
    """Return one source for each name.  A direct reference wins over an indirect reference."""
    by_name = {each.name: each for each in (*table.dependencies(references), *references)}
    schemas = {name: table.schema_of(each) for name, each in by_name.items()}
    return tuple(
        ReferencedSource(name, each.text, each.descriptor) for name, each in schemas.items()
    )


def _summary(problems: Sequence[str]) -> str:
    """Return the first problem, and the number of further problems.

    A long text loses its middle, because the field is at its start and the remedy at its end.
    """
    first = problems[0]
    half = PROBLEM_LENGTH_MAX // 2
    if len(first) > PROBLEM_LENGTH_MAX:
        first = f"{first[:half]} ... {first[-half:]}"
    if len(problems) == 1:
        return first
    return f"{first} (and {len(problems) - 1} more)"
