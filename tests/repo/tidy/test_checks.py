"""Every check and every ban finds a planted violation, and allows correct code."""

import subprocess
import sys

import pytest

from tests.repo.tidy import checks
from tests.repo.tidy.checks import CHECKS, Problems, Source
from tests.support.paths import ROOT

# Split, so that this file does not say them itself.
LATER = "TO" + "DO"
MACHINE = "/wor" + "k/main"
SCRATCH = "/tm" + "p/x"

PLANTED = [
    (
        checks.loop_methods,
        "distlog/cluster/transport/network.py",
        "async def f(loop): await loop.create_server(f)",
    ),
    (checks.bare_tasks, "distlog/cluster/admin.py", "task = asyncio.create_task(work())"),
    (checks.bare_tasks, "distlog/node/serve.py", "asyncio.get_running_loop().create_task(work)"),
    (checks.bare_tasks, "distlog/security/tls.py", "ensure_future(work())"),
    (checks.bare_tasks, "distlog/server/grpc/listen.py", "with loop as x: x.create_task(work)"),
    (checks.words, "docs/page.md", f"{LATER}: the rest"),
    (checks.words, "distlog/records/block.py", "# FIX" + "ME later"),
    (checks.words, "Makefile", f"cd {MACHINE}"),
    (checks.words, "tests/unit/storage/test_log.py", f"path = '{SCRATCH}'"),
    (checks.words, "distlog/records/block.py", "raise NotImplemente" + "dError"),
    (checks.words, "docs/page.md", "The job in wor" + "k fails."),
    (checks.words, "docs/page.md", "The job comes\nagain."),
    (checks.words, "distlog/node/node.py", "# It stops for\n    # good."),
    (checks.words, "distlog/node/node.py", 'text = (\n    "it stops for "\n    f"good: {why}"\n)'),
    (checks.sleeps, "tests/server/test_calls.py", "import time\ntime.sleep(0.1)"),
    (checks.sleeps, "tests/server/test_calls.py", "async def f():\n    await asyncio.sleep(delay)"),
    (checks.sleeps, "tests/server/test_calls.py", "sleep(seconds=1)"),
    (checks.sleeps, "tests/simulation/test_a.py", "import time\ntime.sleep(1)"),
    (checks.silences, "tests/server/test_calls.py", "@pytest.mark.skip\ndef test_a(): ..."),
    (checks.silences, "tests/server/test_calls.py", "@pytest.mark.skipif(True)\ndef test_a(): ..."),
    (checks.silences, "tests/server/test_calls.py", "def test_a(): pytest.skip()"),
    (checks.imported_tests, "tests/unit/test_a.py", "from tests.unit.test_b import load"),
    (checks.imported_tests, "tests/unit/test_a.py", "from tests.unit import test_b"),
    (checks.imported_tests, "tests/support/nodes.py", "import tests.unit.test_b"),
    (checks.guessed_causes, "distlog/client/admin.py", "error.field == 'client'"),
    (checks.guessed_causes, "distlog/client/admin.py", "error.field != GROWS"),
    (checks.guessed_causes, "distlog/client/admin.py", "words in str(error)"),
    (checks.guessed_causes, "distlog/client/admin.py", "refusal.problem.endswith('x')"),
    (checks.guessed_causes, "distlog/client/admin.py", "PLACE.fullmatch(error.field)"),
    (checks.names, "distlog/utils.py", ""),
    (checks.names, "distlog/server/error_handler.py", ""),
    (checks.names, "distlog/server/tails.py", "class TailManager: ..."),
    (checks.vague_identifiers, "distlog/cluster/queue_places.py", ""),
    (checks.vague_identifiers, "distlog/storage/log.py", "class Place: ..."),
    (checks.vague_identifiers, "distlog/storage/log.py", "class EntryPlaces: ..."),
    (checks.vague_identifiers, "distlog/storage/log.py", "async def told_size(): ..."),
    (checks.vague_identifiers, "distlog/storage/log.py", "report = lambda _words: None"),
    (checks.vague_identifiers, "distlog/storage/log.py", "self._strangers = {}"),
    (checks.vague_identifiers, "distlog/storage/log.py", "DISK_WORDS: dict"),
    (checks.vague_identifiers, "distlog/storage/log.py", "[1 for _, said in pairs]"),
    (checks.vague_identifiers, "distlog/storage/log.py", "from a import b as place"),
    (checks.vague_identifiers, "distlog/storage/log.py", "match a:\n    case [place]: ..."),
    (checks.vague_identifiers, "distlog/server/http/schemas.py", "place = 1"),
]

ALLOWED = [
    (checks.bare_tasks, "distlog/server/kafka/connection.py", "loop.create_task(work)"),
    (checks.bare_tasks, "distlog/node/node.py", "with asyncio.TaskGroup() as x: x.create_task(f)"),
    (checks.guessed_causes, "distlog/client/admin.py", "error.cause == causes.SHARD_REPLACED"),
    (checks.guessed_causes, "distlog/client/admin.py", "str(error) not in printed"),
    (checks.imported_tests, "tests/unit/test_a.py", "from tests.support.stories import led"),
    (checks.loop_methods, "distlog/base/runtime.py", "import time\nloop.create_server(f)"),
    (checks.words, "distlog/records/block.py", "# /proc/self, homes/work/x, the network/work/load"),
    (checks.words, "proto/log/v1/log.proto", "// In Work, a job becomes again what is in workers."),
    (checks.sleeps, "tests/server/test_calls.py", "async def f():\n    await asyncio.sleep(0)"),
    (
        checks.sleeps,
        "distlog/client/producing/producer.py",
        "async def f():\n    await asyncio.sleep(delay)",
    ),
    (checks.sleeps, "tests/simulation/test_a.py", "async def f():\n    await asyncio.sleep(1)"),
    (
        checks.silences,
        "tests/server/test_calls.py",
        "@pytest.mark.skipif(True, reason='root may write')\ndef test_a(): ...",
    ),
    (checks.silences, "tests/server/test_calls.py", "def test_a(): pytest.skip('no disk')"),
    (checks.names, "distlog/server/interceptors.py", "class Interceptor: ..."),
    (checks.vague_identifiers, "distlog/cluster/placement.py", "password = replace(keywords)"),
    (checks.vague_identifiers, "distlog/cli/admin/moves.py", "fill(text, break_long_words=False)"),
    (checks.vague_identifiers, "distlog/server/http/schemas.py", "class Place: ..."),
    (checks.vague_identifiers, "tests/unit/test_a.py", "words = text.split()"),
]


def name_of_case(value: object) -> str | None:
    return value.__name__ if callable(value) else None


@pytest.mark.parametrize(("check", "path", "text"), PLANTED, ids=name_of_case)
def test_a_planted_violation_is_found(check: object, path: str, text: str) -> None:
    assert callable(check)
    assert len(list(check(Source(path, text)))) == 1


@pytest.mark.parametrize(("check", "path", "text"), ALLOWED, ids=name_of_case)
def test_what_is_allowed_is_not_reported(check: object, path: str, text: str) -> None:
    assert callable(check)
    assert list(check(Source(path, text))) == []


@pytest.mark.parametrize("check", CHECKS, ids=name_of_case)
def test_every_check_has_a_planted_violation_and_something_allowed(check: Problems) -> None:
    assert any(planted[0] is check for planted in PLANTED)
    assert any(allowed[0] is check for allowed in ALLOWED)


@pytest.mark.parametrize(
    ("path", "code", "rule"),
    [
        ("distlog/storage/log.py", "import os", "TID251"),
        ("distlog/cluster/raft/voter.py", "def late():\n    from time import monotonic", "TID251"),
        ("distlog/storage/log.py", "import asyncio\nasyncio.to_thread(len)", "TID251"),
        ("distlog/node/node.py", "from random import Random\nRandom(1)", "S311"),
        ("distlog/storage/log.py", "open('name')", "PTH123"),
        ("distlog/node/serve.py", "print('started')", "T201"),
        ("distlog/storage/__init__.py", "", "D104"),
        ("tests/unit/test_a.py", "from unittest.mock import Mock", "TID253"),
    ],
)
def test_ruff_finds_a_planted_violation(path, code, rule):
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--stdin-filename", path]
    assert (
        rule in subprocess.run(command, input=code, text=True, capture_output=True, cwd=ROOT).stdout
    )
