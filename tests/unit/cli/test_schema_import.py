"""Imports from a registry with old faults, and imports that are interrupted."""

import asyncio
import io
import json
import threading
import urllib.error
import urllib.request

import pytest

from distlog import Client
from distlog.cli.admin import source_registry
from distlog.cli.admin.schema_import import import_schemas, mirror_schemas, preview_import
from distlog.cli.admin.source_registry import SourceReference, SourceRegistry, SourceVersion
from distlog.errors import SchemaInvalid, SchemaNotFound
from distlog.mirror.schema_ids import skip_schema_ids
from tests.support.grpc_server import serve
from tests.support.mirrored import MIRROR_CONFIGS
from tests.unit.schemas.samples import logical, record

URL = "http://127.0.0.1"
# Registries once accepted such a default.
FAULTY = record(a=("string", {"default": None}))
ANSWERS = {
    "/subjects?deleted=true": ["a", "unreadable"],
    "/config": {"compatibilityLevel": "NONE"},
    "/subjects/a/versions?deleted=true": [2, 5],
    "/subjects/a/versions": [5],
    **{
        f"/subjects/a/versions/{n}?deleted=true": {
            "subject": "a",
            "version": n,
            "id": 10 * n,
            "schema": text,
        }
        for n, text in ((2, '"int"'), (5, json.dumps(FAULTY)))
    },
}


def answer(request, timeout, context):
    assert request.get_header("Authorization") == "Basic dTpw"
    if (found := ANSWERS.get(request.selector)) is None:
        raise urllib.error.HTTPError(request.full_url, 404, "", {}, io.BytesIO())
    return io.BytesIO(json.dumps(found).encode())


class LostClient(Client):
    """Loses its cluster after the first version."""

    async def register_schema(self, *arguments, **options):
        await super().register_schema(*arguments, **options)
        self.configure_schemas = self.fail
        await self.fail()

    async def fail(self, *arguments, **options):
        raise ConnectionError


def test_repeated_import_completes_a_broken_one(monkeypatch):
    monkeypatch.setattr(urllib.request, "urlopen", answer)

    async def body(server):
        async with LostClient(f"127.0.0.1:{server.port}") as client:
            with pytest.raises(ConnectionError):
                await import_schemas(client, SourceRegistry(URL, "u:p", 30))
        async with Client(f"127.0.0.1:{server.port}") as client:
            result = await import_schemas(client, SourceRegistry(URL, "u:p", 30))
            assert (result.imported, result.present) == (1, 1)
            assert [each.partition(":")[0] for each in result.problems] == ["unreadable"]
            (found,) = await client.list_schemas()
            assert (found.versions, found.deleted_versions, found.mode) == (
                {5: 50},
                {2: 20},
                "READWRITE",
            )
            assert (await client.describe_schemas()).compatibility == "NONE"
            # Its producers go on, but no new version may have the fault.
            assert (await client.register_schema("a", json.dumps(FAULTY, indent=1))).schema_id == 50
            with pytest.raises(SchemaInvalid, match="default"):
                await client.register_schema("a", json.dumps(FAULTY | {"doc": ""}))
            assert (await client.register_schema("a", '"long"')).schema_id == 51

    serve(body)


def test_cancelled_import_stops_reading(monkeypatch):
    asked = threading.Event()
    may_answer = threading.Event()
    paths = []

    def slow_answer(request, timeout, context):
        paths.append(request.selector)
        asked.set()
        may_answer.wait()
        return answer(request, timeout, context)

    monkeypatch.setattr(urllib.request, "urlopen", slow_answer)

    async def scenario():
        task = asyncio.create_task(import_schemas(None, SourceRegistry(URL, "u:p", 30)))
        try:
            await asyncio.to_thread(asked.wait, 30)
            task.cancel()
            await asyncio.wait([task])
        finally:
            may_answer.set()

    asyncio.run(scenario())
    assert paths == ["/subjects?deleted=true"]


class Registry(SourceRegistry):
    """A source whose versions the test chooses."""

    def __init__(self, **options):
        super().__init__(URL, "", 30, **options)
        self.held = []

    def everything(self):
        return self.held, {"": ""} | {each.subject: "" for each in self.held}


def with_registry(story):
    async def body(server):
        async with Client(f"127.0.0.1:{server.port}") as client:
            await story(client, Registry())

    serve(body)


def test_reused_version_keeps_both_ids():
    old, new = (json.dumps(record("Part", a=kind)) for kind in ("string", "long"))
    whole = json.dumps(record("Whole", part="Part"))

    async def story(client, source):
        source.held = [SourceVersion("part", 1, 1, old)]
        await import_schemas(client, source)
        source.held = [
            SourceVersion("part", 1, 2, new),
            SourceVersion("part", 2, 3, '"int"', deleted=True),
            SourceVersion("whole", 1, 4, whole, references=[SourceReference("Part", "part", 1)]),
        ]
        plan = await preview_import(client, source)
        assert await mirror_schemas(client, source) == plan
        assert (plan.imported, len(plan.notes), plan.problems) == (3, 2, [])
        again = await import_schemas(client, source)
        assert (again.present, again.notes, again.problems) == (3, [], [])
        part = await client.describe_schemas("part")
        assert (part.versions, part.deleted_versions) == ({1: 1, 2: 2}, {3: 3})
        assert [each.schema_id for each in (await client.get_schema("whole")).dependencies] == [2]
        # After a failover, the producers find their schema, although it fits no older version.
        assert (await client.register_schema("part", new)).schema_id == 2

    with_registry(story)


def test_lost_version_does_not_replace_a_later_own_one():
    async def story(client, source):
        source.held = [SourceVersion("s", 1, 1, '"int"')]
        await import_schemas(client, source)
        await skip_schema_ids(client, 0)
        own = await client.register_schema("s", '"long"')
        source.held.append(SourceVersion("s", 2, 2, '"double"'))
        assert (await import_schemas(client, source)).problems == []
        assert (await client.get_schema("s")).schema_id == own.schema_id
        assert (await client.get_schema(schema_id=2)).text == '"double"'

    with_registry(story)


def test_lost_version_does_not_replace_the_latest_of_the_source():
    """After a failback, the source has a lost version before the one that was registered here."""

    async def story(client, source):
        first, own = SourceVersion("s", 1, 1, '"int"'), SourceVersion("s", 2, 9, '"long"')
        source.held = [first, own]
        await mirror_schemas(client, source)
        lost = SourceVersion("s", 2, 2, '"double"')
        source.held = [first, lost, SourceVersion("s", 3, own.id, own.schema)]
        for _ in range(2):
            result = await mirror_schemas(client, source)
            assert (result.problems, result.warnings) == ([], [])
            assert (await client.describe_schemas("s")).versions == {1: 1, 2: 9, 3: 2, 4: 9}
        source.held.append(SourceVersion("s", 4, 10, '"float"'))
        assert (await mirror_schemas(client, source)).problems == []
        assert (await client.get_schema("s")).schema_id == 10

    with_registry(story)


def test_id_with_another_meaning_is_reported():
    async def story(client, source):
        await client.register_schema("same", json.dumps(record("R")))
        await client.register_schema("part", json.dumps(record("Part", a="int")))
        whole = json.dumps(record("Whole", part="Part"))
        source.held = [
            SourceVersion("same", 1, 1, json.dumps(record("R"), indent=1)),
            SourceVersion("part", 1, 2, json.dumps(record("Part", a="string"))),
            SourceVersion("whole", 1, 3, whole, references=[SourceReference("Part", "part", 1)]),
        ]
        result = await import_schemas(client, source)
        assert (result.present, result.imported) == (1, 0)
        assert "another schema has its id here" in result.problems[0]
        assert "refers to a version that is not copied" in result.problems[1]

    with_registry(story)


def two_versions(subject):
    return [SourceVersion(subject, 1, 1, '"int"'), SourceVersion(subject, 2, 2, '"long"')]


def test_only_listed_subjects_of_mirrors_lose_versions():
    async def story(client, source):
        await client.create_topic("mirror", configs=MIRROR_CONFIGS)
        await client.create_topic("live")
        kept = ["live-value", "mirror", "mirror-key"]
        source.held = [each for name in (*kept, "mirror-value") for each in two_versions(name)]
        await mirror_schemas(client, source)
        source.held = [two_versions(name)[0] for name in ("live-value", "mirror", "mirror-value")]
        assert (await import_schemas(client, source)).notes == []
        plan = await preview_import(client, source)
        assert await mirror_schemas(client, source) == plan
        (note,) = plan.notes
        assert note.startswith("version 2 of mirror-value (id 2): the source does not have it")
        (warning,) = plan.warnings
        assert all(repr(name) in warning for name in kept)
        deleted = {each.name: each.deleted_versions for each in await client.list_schemas()}
        assert deleted == {name: {} for name in kept} | {"mirror-value": {2: 2}}

    with_registry(story)


def test_withdrawn_version_can_return():
    async def story(client, source):
        await client.create_topic("t", configs=MIRROR_CONFIGS)
        for count in (2, 1, 2, 2, 1):
            source.held = two_versions("t-value")[:count]
            result = await mirror_schemas(client, source)
            assert (result.problems, result.warnings) == ([], [])
            assert (await client.get_schema("t-value")).schema_id == count
            assert (await client.get_schema(schema_id=2)).text == '"long"'
        assert (await client.describe_schemas("t-value")).deleted_versions == {2: 2, 3: 2}

    with_registry(story)


def test_slow_command_keeps_the_import_of_another():
    async def story(client, source):
        def read_slowly():
            asyncio.run_coroutine_threadsafe(mirror_schemas(client, source), loop).result()
            return source.held[:1], {"": ""}

        loop = asyncio.get_running_loop()
        await client.create_topic("t", configs=MIRROR_CONFIGS)
        source.held = two_versions("t-value")
        slow = Registry()
        slow.everything = read_slowly
        await mirror_schemas(client, slow)
        assert (await client.get_schema("t-value")).version == 2

    with_registry(story)


def test_list_that_may_be_cut_needs_a_confirmation(monkeypatch):
    monkeypatch.setattr(source_registry, "CUT_SUBJECT_COUNT", 2)

    async def story(client, source):
        held = [SourceVersion(name, 1, 1, '"int"') for name in "abc"]
        source.held = held[:2]
        for run in (preview_import, import_schemas, mirror_schemas):
            (problem,) = (await run(client, source)).problems
            assert "--source-list-is-complete" in problem
        confirmed = Registry(is_list_complete=True)
        confirmed.held = held[:2]
        source.held = held
        for each in (confirmed, source):
            assert (await import_schemas(client, each)).problems == []

    with_registry(story)


def proto(body):
    return f'syntax = "proto3"; message M {{ {body} }}'


def test_import_warns_of_ambiguous_indexes():
    inline = "map<int32, int32> a = 1;"
    entry = "message AEntry { option map_entry = true; int32 key = 1; int32 value = 2; }"
    bodies = (
        f"{inline} message A {{}} message B {{}}",
        f"{inline} message A {{}}",
        f"message A {{}} message B {{}} {inline}",
        f"repeated AEntry a = 1; {entry} message A {{}} message B {{}}",
    )

    async def story(client, source):
        source.held = [
            SourceVersion("s", number, number, proto(body), "PROTOBUF")
            for number, body in enumerate(bodies, 1)
        ]
        result = await import_schemas(client, source)
        assert (result.imported, result.problems) == (4, [])
        (warning,) = result.warnings
        assert warning.startswith("version 1 of s")
        assert "M.B as M.A" in warning

    with_registry(story)


def test_only_an_import_takes_undeclared_options():
    text = proto("int32 a = 1 [(secret) = true];")

    async def story(client, source):
        source.held = [SourceVersion("s", 1, 7, text, "PROTOBUF")]
        for _ in range(2):
            assert (await import_schemas(client, source)).problems == []
        assert (await client.get_schema("s")).text == text
        assert await client.decode(b"\0\0\0\0\7\0\x08\1", as_json=True) == {"a": 1}
        again = await client.register_schema("s", f"// saved\n{text}", schema_type="PROTOBUF")
        assert again.schema_id == 7
        with pytest.raises(SchemaInvalid, match="secret"):
            await client.register_schema("s", text.replace("true", "false"), schema_type="PROTOBUF")
        with pytest.raises(SchemaNotFound):
            await client.find_schema("s", proto("int32 b = 1;"), schema_type="PROTOBUF")
        newer = proto("int32 a = 1; int32 b = 2;")
        assert (await client.register_schema("s", newer, schema_type="PROTOBUF")).version == 2

    with_registry(story)


def test_import_takes_another_unit_of_time():
    async def story(client, source):
        source.held = [
            SourceVersion("s", number, number, json.dumps(logical("long", f"timestamp-{unit}")))
            for number, unit in enumerate(("millis", "micros"), 1)
        ]
        assert (await import_schemas(client, source)).imported == 2
        assert (await client.register_schema("s", source.held[0].schema)).schema_id == 1

    with_registry(story)
