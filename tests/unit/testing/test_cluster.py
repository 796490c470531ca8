"""The test nodes leave nothing behind, and report why they fail to start."""

import os
import select
import subprocess
import sys
from pathlib import Path

import pytest

from distlog.errors import InvalidRequest, NodeNotReady
from distlog.testing import Cluster, node
from tests.support.linux_calls import pidfd_open

# Prints when a node is ready, and waits to be killed.
PROGRAM = (
    "from distlog.testing import node\nwith node() as log: print(log.address, flush=True); input()"
)
TIMEOUT_S = 60


def children(pid: int) -> list[int]:
    text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    return [int(each) for each in text.split()]


@pytest.mark.slow
def test_killed_test_process_leaves_nothing(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline().startswith(b"127.0.0.1:")
        (keeper,) = children(process.pid)
        (running,) = children(keeper)
        ends = [pidfd_open(pid) for pid in (keeper, running)]
        assert len(list(tmp_path.iterdir())) == 1
        process.kill()
    for end in ends:
        assert select.select([end], [], [], TIMEOUT_S)[0]
        os.close(end)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_failed_start_gives_reason() -> None:
    with (
        pytest.raises(NodeNotReady, match=r"n1 is not ready: it ended.*\n.*record-size-max"),
        node(record_size_max="1 banana"),
    ):
        pass


def test_unknown_node_name_is_refused(distlog: Cluster) -> None:
    with pytest.raises(InvalidRequest, match="'n2' is not one of n1"):
        distlog.kill("n2")
