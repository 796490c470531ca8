"""Imports from a registry with old faults, and imports that are interrupted."""

import asyncio
import io
import json
import threading
import urllib.error
import urllib.request

import pytest

from distlog import Client
from distlog.cli.admin.schema_import import SourceRegistry, import_schemas
from distlog.errors import SchemaInvalid
from tests.support.grpc_server import serve
from tests.unit.schemas.samples import record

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
