"""Nodes, the fixtures and `distlog.open` work without the calls that only Linux has."""

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from distlog.base.programs import BEGIN
from tests.support.linux_calls import pidfd_open, pidfd_send_signal
from tests.support.paths import ROOT

HIDING = (ROOT / "tests" / "support" / "without_linux.py").read_text()
TIMEOUT_S = 100

PROJECT = """
import os, socket
import pytest
import distlog

@pytest.fixture(scope="session")
def distlog_settings():
    return {"durability": "fsync"}

def test_cluster(distlog_cluster):
    assert not hasattr(os, "fdatasync")
    nodes = distlog_cluster
    with distlog.SyncClient(nodes.address) as log:
        log.produce(nodes.topic, b"before")
        nodes.kill(nodes.leader)
        log.produce(nodes.topic, b"after")
        nodes.kill()
        nodes.restart()
        assert log.produce(nodes.topic, b"restarted") == 2
        found = log.consume(nodes.topic, end=3)
        assert [record.value for record in found] == [b"before", b"after", b"restarted"]

def test_ports_are_free_for_the_nodes(distlog_cluster):
    distlog_cluster.kill("n1")
    host, port = distlog_cluster.address.split(",")[0].split(":")
    socket.create_server((host, int(port))).close()
    assert int(port) >= 61_000, "Linux cannot give it to a concurrent test"

def test_embedded(tmp_path):
    for offset in range(2):
        with distlog.open(tmp_path) as log:
            assert log.produce(b"a record") == offset
"""


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "sitecustomize.py").write_text(HIDING)
    return os.environ | {"PYTHONPATH": str(tmp_path), "TMPDIR": str(tmp_path)}


def test_cluster_fixtures_and_embedded_log(tmp_path: Path, environment: dict[str, str]) -> None:
    (tmp_path / "test_project.py").write_text(PROJECT)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "distlog.testing_plugin", "test_project.py"],
        cwd=tmp_path,
        env=environment | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert "3 passed" in done.stdout, done.stdout + done.stderr
    synced = (tmp_path / "full_syncs").read_text()
    for name in ("n1", "n2", "n3"):
        assert f"/{name}/groups/0/journal/" in synced, "files are synced by F_FULLFSYNC"
        assert f"/{name}/groups/0/journal\n" in synced, "and so are directories"
    assert not list(tmp_path.glob("distlog-*"))


def only_child(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())


def assert_ends_after_kill(pid: int, victim: int, parent: subprocess.Popen[bytes]) -> None:
    """Kill `victim`, and expect the end of the process `pid`."""
    process = pidfd_open(pid)
    os.kill(victim, signal.SIGKILL)
    if victim == parent.pid:
        parent.wait()
    has_ended = select.select([process], [], [], TIMEOUT_S)[0]
    if not has_ended:
        pidfd_send_signal(process, signal.SIGKILL)
    os.close(process)
    assert has_ended


def test_node_ends_with_a_killed_supervisor(environment: dict[str, str]) -> None:
    program = (
        "import distlog, sys\nwith distlog.testing.node(): print(flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=environment,
    ) as tests:
        assert tests.stdout is not None
        assert tests.stdout.readline()
        supervisor = only_child(tests.pid)
        assert_ends_after_kill(only_child(supervisor), supervisor, tests)


def test_program_ends_with_a_killed_node() -> None:
    # The code before the program runs without `sitecustomize`.
    node = (
        "import os, subprocess, sys; subprocess.run([sys.executable, '-ISc', sys.argv[1], "
        "str(os.getpid()), '/bin/sh', '-c', 'echo $$; exec sleep 1000'])"
    )
    arguments = [sys.executable, "-c", node, HIDING + BEGIN]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        assert_ends_after_kill(int(parent.stdout.readline()), parent.pid, parent)
