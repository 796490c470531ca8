"""Copies the schemas of another registry that has Confluent's API.

The copy keeps the ids, versions, deletion marks and compatibility levels.  It can be repeated.

After a permanent deletion, the source gives a version's number to another schema.  Records may use
both ids, so the old version stays, and the new one gets the subject's next number here.  Another
subject would not do: the subject decides who may read an id, and producers look for schemas there.
References follow the new number.  Each round derives the numbers from both registries, and stores
nothing else.  Transitive compatibility levels heed the old version until it is deleted.

For `distlog mirror`, the subjects of mirror topics *follow* the source: a version that the source
has withdrawn is marked as deleted.  Programs may be using any other subject here.
"""

import asyncio
import contextlib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

import msgspec
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from distlog.base.concurrency import map_concurrently
from distlog.base.display import names_text
from distlog.cli.admin.source_registry import SourceReference, SourceRegistry, SourceVersion
from distlog.client import Client, SchemaReference, SchemaSubject, SchemaVersion
from distlog.client.topic_admin import list_available
from distlog.errors import (
    NotAuthorized,
    SchemaChangeRefused,
    SchemaInvalid,
    SchemaNotFound,
)
from distlog.schemas.protobuf.indexes import INLINE_MESSAGE, MessageIndexes
from distlog.schemas.source import AVRO
from distlog.security.policy import schema_resource
from distlog.state.configs import MIRROR_SOURCE
from distlog.state.schemas import NUMBER_MAX

CONCURRENT_CHANGE_COUNT = 16
WITHDRAWN = "the source does not have it, so it is marked as deleted here; its id stays readable"
# A subject and the number of a version at the source -> the number of that version here.
Numbers = Mapping[tuple[str, int], int]


@dataclass(slots=True)
class ImportResult:
    imported: int = 0
    present: int = 0
    # A text for each version or setting that was not copied.
    problems: list[str] = field(default_factory=list)
    # A text for each imported version that has another number here, and for each withdrawn one.
    notes: list[str] = field(default_factory=list)
    # Texts about the versions that stay here although the source lacks them, and about those whose
    # records may be misread.
    warnings: list[str] = field(default_factory=list)


async def _read(source: SourceRegistry) -> tuple[list[SourceVersion], dict[str, str]]:
    try:
        return await asyncio.to_thread(source.everything)
    except asyncio.CancelledError:
        source.abandon()
        raise


def _ids_of(subject: SchemaSubject | None) -> dict[int, int]:
    """Return the id of each version, including the deleted ones."""
    return {**subject.versions, **subject.deleted_versions} if subject else {}


def _numbers_here(
    versions: list[SourceVersion], here: Mapping[str, SchemaSubject], following: Collection[str]
) -> Numbers:
    """Return the number that each version has here, or is to get."""
    by_subject: dict[str, list[SourceVersion]] = {}
    for each in versions:
        by_subject.setdefault(each.subject, []).append(each)
    numbers = {each.name: each.version for each in versions}
    for subject, theirs in by_subject.items():
        ids = _ids_of(here.get(subject))
        if all(ids.get(each.version, each.id) == each.id for each in theirs):
            continue
        # An id -> its versions here that match none of the source yet, the oldest last.
        unmatched: dict[int, list[int]] = {}
        for number in sorted(ids, reverse=True):
            unmatched.setdefault(ids[number], []).append(number)
        highest = max(ids)
        for each in theirs:
            if unmatched.get(each.id):
                numbers[each.name] = unmatched[each.id].pop()
            else:
                highest = max(each.version, highest + 1)
                numbers[each.name] = highest
    latest = {each.subject: each for each in versions if not each.deleted}
    for subject in here.keys() & latest.keys() & set(following):
        each = latest[subject]
        if numbers[each.name] in here[subject].deleted_versions:
            # A withdrawn version has returned.  No mark can be removed, so it needs a new number.
            taken = [*_ids_of(here[subject]), *(numbers[one.name] for one in by_subject[subject])]
            alive = [number for number, held in here[subject].versions.items() if held == each.id]
            numbers[each.name] = max(alive, default=max(taken) + 1)
    return numbers


async def _following(client: Client, versions: list[SourceVersion]) -> set[str]:
    """Return the subjects that have versions at the source, and a mirror topic here."""
    topics, _ = await list_available(client)
    mirrors = {topic.name for topic in topics if MIRROR_SOURCE in topic.configs}
    return {each.subject for each in versions if schema_resource(each.subject) in mirrors}


async def preview_import(client: Client, source: SourceRegistry) -> ImportResult:
    """Return what `mirror_schemas` would do, as far as that is known without parsing a schema."""
    versions, levels = await _read(source)
    here = {each.name: each for each in await client.list_schemas()}
    ids = {name: _ids_of(subject) for name, subject in here.items()}
    following = await _following(client, versions)
    numbers = _numbers_here(versions, here, following)
    present = {
        each.name: each.id
        for each in versions
        if ids.get(each.subject, {}).get(numbers[each.name]) == each.id
    }
    # The ids of the schemas that were registered here, and not imported.
    own_ids = {each for some in ids.values() for each in some.values()} - set(present.values())
    result = ImportResult(
        present=len(present), problems=_listing_problems(source, versions, levels)
    )
    for each in versions:
        if each.name in present:
            continue
        try:
            _require_supported(each)
        except SchemaInvalid as error:
            result.problems.append(_problem_text(each, str(error)))
            continue
        if each.id in own_ids:
            result.problems.append(_problem_text(each, "its id is taken here"))
        else:
            _count_import(result, each, numbers[each.name])
    for each in _withdrawn(versions, here, following, result):
        result.notes.append(_problem_text(each, WITHDRAWN))
    return result


def _listing_problems(
    source: SourceRegistry, versions: list[SourceVersion], levels: Mapping[str, str]
) -> list[str]:
    """Return the signs that the source has not shown everything."""
    subjects = levels.keys() - {""}
    problems = [
        f"{name}: the registry lists this subject, but none of its versions"
        for name in sorted(subjects - {each.subject for each in versions})
    ]
    if source.may_be_cut(subjects):
        problems.append(
            f"subjects may be missing, because the source lists exactly {len(subjects):,}, where "
            "Apicurio cuts its list: raise its ccompat.max-subjects, or if the source has no more, "
            "pass --source-list-is-complete"
        )
    return problems


def _count_import(result: ImportResult, version: SourceVersion, number: int) -> None:
    result.imported += 1
    if number != version.version:
        reason = "because the subject has other schemas here, which stay readable"
        result.notes.append(_problem_text(version, f"it is version {number} here, {reason}"))


def _problem_text(version: SourceVersion, problem: str) -> str:
    return f"version {version.version} of {version.subject} (id {version.id}): {problem}"


async def import_schemas(client: Client, source: SourceRegistry) -> ImportResult:
    """Copy what the cluster lacks.  A version that it refuses does not stop the others."""
    versions, levels = await _read(source)
    return await _import(client, source, versions, levels, following=())


async def mirror_schemas(client: Client, source: SourceRegistry) -> ImportResult:
    """As `import_schemas`, and let the subjects of mirror topics follow the source."""
    # List these first.  A version that another command imports meanwhile would seem withdrawn.
    here = {each.name: each for each in await client.list_schemas()}
    versions, levels = await _read(source)
    following = await _following(client, versions)
    result = await _import(client, source, versions, levels, following)
    for each in _withdrawn(versions, here, following, result):
        try:
            await client.delete_schemas(each.subject, each.version)
        except (SchemaChangeRefused, SchemaNotFound, NotAuthorized) as error:
            result.warnings.append(
                _problem_text(each, f"the source does not have it, but: {error}")
            )
        else:
            result.notes.append(_problem_text(each, WITHDRAWN))
    return result


def _withdrawn(
    versions: list[SourceVersion],
    here: Mapping[str, SchemaSubject],
    following: Collection[str],
    result: ImportResult,
) -> list[SourceVersion]:
    """Return the versions to mark as deleted, and warn of the others that the source lacks."""
    numbers = _numbers_here(versions, here, following)
    placed = {(each.subject, numbers[each.name]) for each in versions}
    alive = {(each.subject, each.id) for each in versions if not each.deleted}
    lacking = [
        SourceVersion(name, number, schema_id, "")
        for name, subject in here.items()
        for number, schema_id in subject.versions.items()
        if (name, schema_id) not in alive and (name, number) not in placed
    ]
    if kept := sorted({each.subject for each in lacking}.difference(following)):
        result.warnings.append(
            f"subjects {names_text(kept)} have versions here that the source does not show: "
            "if it has withdrawn them, run `distlog schema delete` here"
        )
    # A version must go before those that it refers to.
    lacking.sort(key=lambda each: each.id, reverse=True)
    return [each for each in lacking if each.subject in following]


async def _import(
    client: Client,
    source: SourceRegistry,
    versions: list[SourceVersion],
    levels: dict[str, str],
    following: Collection[str],
) -> ImportResult:
    before = {each.name: each for each in await client.list_schemas()}
    if not before and levels[""]:
        # Only an empty registry takes the source's default level.  Set it first, because after an
        # interruption the registry is no longer empty.
        await client.configure_schemas(compatibility=levels[""])
    defaults = await client.describe_schemas()
    result = ImportResult(problems=_listing_problems(source, versions, levels))
    copied = []
    numbers = _numbers_here(versions, before, following)
    ids = {name: _ids_of(subject) for name, subject in before.items()}
    last_id = max((each.id for each in versions), default=0)
    # A subject -> its first version with an id that the source cannot have given.
    first_own = {
        name: min((number for number in some if some[number] > last_id), default=NUMBER_MAX)
        for name, some in ids.items()
    }
    # The versions that were refused.  Their numbers here may stand for other schemas.
    refused: set[tuple[str, int]] = set()
    # The mode to restore, for each subject that is in the mode IMPORT now.
    modes: dict[str, str] = {}
    try:
        for each in versions:
            here = before.get(each.subject, defaults)
            placed = _renumbered(each, numbers)
            if placed.version != each.version and each.subject not in following:
                # A schema that was registered here, as after a failover, must stay the latest.
                placed.deleted = each.deleted or first_own[each.subject] < placed.version
            is_present = ids.get(each.subject, {}).get(placed.version) == each.id
            if is_present and here.mode == "IMPORT" and defaults.mode != "IMPORT":
                # An earlier import was killed before it restored the mode.
                modes[each.subject] = ""
            try:
                if is_present:
                    await _require_same(client, source, placed)
                    result.present += 1
                else:
                    _require_supported(each)
                    if any((r.subject, r.version) in refused for r in each.references or ()):
                        raise SchemaInvalid("it refers to a version that is not copied")
                    if each.subject not in modes:
                        is_usual = here.mode in (defaults.mode, "IMPORT")
                        modes[each.subject] = "" if is_usual else here.mode
                        await client.configure_schemas(each.subject, mode="IMPORT", force=True)
                    _warn_of_indexes(result, each, await _register(client, placed))
                    source.compared.add((each.id, hash(each.schema)))
                    _count_import(result, each, placed.version)
            except (SchemaInvalid, SchemaChangeRefused, SchemaNotFound) as error:
                refused.add(each.name)
                result.problems.append(_problem_text(each, str(error)))
            else:
                if placed.version not in here.deleted_versions:
                    copied.append(placed)
        await _keep_latest(client, copied, ids, result)
        await _copy_marks(client, copied, levels, result)
    finally:
        await _restore_modes(client, modes)
    return result


async def _restore_modes(client: Client, modes: Mapping[str, str]) -> None:
    """Set the mode of each subject.  Concurrent changes share their fsyncs."""

    async def restore(subject: str) -> None:
        with contextlib.suppress(SchemaChangeRefused):
            await client.configure_schemas(subject, mode=modes[subject])

    await map_concurrently(restore, modes, CONCURRENT_CHANGE_COUNT)


def _renumbered(version: SourceVersion, numbers: Numbers) -> SourceVersion:
    """Return a copy with the numbers that the version and its references have here."""
    references = [
        SourceReference(r.name, r.subject, numbers.get((r.subject, r.version), r.version))
        for r in version.references or ()
    ]
    return msgspec.structs.replace(version, version=numbers[version.name], references=references)


async def _require_same(client: Client, source: SourceRegistry, version: SourceVersion) -> None:
    """Check that a version which has its id here also has its schema.

    Two registries that began empty give the same first ids to different schemas.
    """
    key = version.id, hash(version.schema)
    if key in source.compared:
        return
    if (await client.get_schema(schema_id=version.id)).text != version.schema:
        try:
            # The texts may differ only in their form.  For the same schema, this changes nothing.
            await _register(client, version)
        except SchemaChangeRefused:
            raise SchemaInvalid("another schema has its id here") from None
    source.compared.add(key)


def _require_supported(version: SourceVersion) -> None:
    if version.subject.startswith(":."):
        raise SchemaInvalid("it is in a context, whose ids overlap with others")
    if any((version.rule_set or {}).values()):
        raise SchemaInvalid("it has rules, which may demand encryption")


def _warn_of_indexes(result: ImportResult, version: SourceVersion, stored: SchemaVersion) -> None:
    """Warn of the nested Protobuf messages whose index has another meaning for Java's library."""
    if not stored.descriptor or not INLINE_MESSAGE.search(stored.text):
        return
    ambiguous = MessageIndexes(FileDescriptorProto.FromString(stored.descriptor)).ambiguous()
    if ambiguous:
        written, read = next(iter(ambiguous.items()))
        problem = (
            f"Java counts nested messages after a map differently, so its records of the types "
            f"{names_text(list(ambiguous))} can be misread, such as {written} as {read}; records "
            "of top-level messages are not affected"
        )
        result.warnings.append(_problem_text(version, problem))


async def _register(client: Client, version: SourceVersion) -> SchemaVersion:
    return await client.register_schema(
        version.subject,
        version.schema,
        schema_type=version.schema_type or AVRO,
        references=[
            SchemaReference(r.name, r.subject, r.version) for r in version.references or ()
        ],
        schema_id=version.id,
        version=version.version,
        guid=version.guid or "",
    )


async def _keep_latest(
    client: Client,
    copied: list[SourceVersion],
    ids_before: Mapping[str, Mapping[int, int]],
    result: ImportResult,
) -> None:
    """Repeat the source's latest version of each subject in which an older one has overtaken it.

    A failback returns a lost version, which comes before those that were registered here.
    """
    latest = {each.subject: each for each in copied if not each.deleted}
    overtaken = {
        each.subject
        for each in copied
        if not each.deleted
        and each.version > latest[each.subject].version
        and each.version not in ids_before.get(each.subject, ())
    }
    for subject in sorted(overtaken):
        highest = max(_ids_of(await client.describe_schemas(subject)))
        repeated = msgspec.structs.replace(latest[subject], version=highest + 1)
        try:
            await _register(client, repeated)
        except (SchemaInvalid, SchemaChangeRefused, SchemaNotFound) as error:
            result.problems.append(_problem_text(repeated, str(error)))
        else:
            result.notes.append(
                _problem_text(repeated, "it duplicates the source's latest version")
            )


async def _copy_marks(
    client: Client, copied: list[SourceVersion], levels: dict[str, str], result: ImportResult
) -> None:
    """Copy the deletions, and give each subject the level that it has in the other registry."""
    here = {each.name: each.compatibility for each in await client.list_schemas()}
    for each in reversed(copied):
        try:
            if each.deleted:
                await client.delete_schemas(each.subject, each.version)
                continue
            level = levels.get(each.subject) or levels[""]
            if level not in ("", here[each.subject]):
                here[each.subject] = level
                await client.configure_schemas(each.subject, compatibility=level)
        except (SchemaChangeRefused, SchemaNotFound) as error:
            result.problems.append(f"version {each.version} of {each.subject}: {error}")
