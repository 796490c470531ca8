"""Processes that are forked while a client is open, as servers and process pools do."""

import os
import subprocess
import sys

import pytest

from distlog import testing

SLOW_PROGRAMS = (
    "parent_keeps_its_objects",
    "async_clients",
    "other_library_has_used_grpcio",
    "token_function_runs_at_fork",
    "child_of_multiprocessing_flushes",
    "children_of_billiard_flush",
    "child_frees_no_ended_call",
    "fork_during_import_of_h2",
    "forks_wait_for_late_imports",
)


@pytest.fixture(scope="module")
def shards():
    with testing.node(shards=2) as cluster:
        yield cluster


@pytest.mark.sampled
@pytest.mark.parametrize(
    "program",
    ["children_write", *(pytest.param(name, marks=pytest.mark.slow) for name in SLOW_PROGRAMS)],
)
def test_fork(program, shards, tmp_path):
    variables = {"DISTLOG_SERVER": shards.address, "LOG_DIRECTORY": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-m", "tests.unit.client.process.forked", program, program],
        env={**os.environ, **variables, "GRPC_ENABLE_FORK_SUPPORT": "0"},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert "unacknowledged" not in done.stderr
