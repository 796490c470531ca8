"""A node without certificates ignores SIGHUP, unless its terminal was closed."""

import asyncio
import os
import pty
import signal
import subprocess
from pathlib import Path

from tests.support.process_cluster import DISTLOG, EXIT_TIMEOUT_S, environment, until
from tests.system.conftest import MakeCluster


async def test_a_node_without_certificates_outlives_sighup(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(["n1"])
    node = cluster["n1"]

    async def says(text: str) -> bool:
        return node.is_running and text in node.says()

    cluster.start()
    await cluster.leader()
    node.signal(signal.SIGHUP)
    await until(lambda: says("SIGHUP changes nothing"), "it says that it goes on")
    assert await cluster.leader() == "n1"
    await cluster.terminate()


def test_closed_terminal_stops_node_cleanly(tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    terminal = os.ttyname(theirs)

    def take_terminal() -> None:
        # The first terminal that a session leader opens becomes its controlling terminal.
        os.close(os.open(terminal, os.O_RDWR))

    log = tmp_path / "log"
    listen = ("--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0")
    with log.open("wb") as output:
        process = subprocess.Popen(
            [*DISTLOG, "serve", "--data-dir", str(tmp_path / "n1"), "--bootstrap", *listen],
            stdin=theirs,
            stdout=output,
            stderr=output,
            env=environment(),
            start_new_session=True,
            preexec_fn=take_terminal,
        )
    os.close(theirs)

    async def is_ready() -> bool:
        return "is ready for clients" in log.read_text()

    try:
        asyncio.run(until(is_ready, "the node is ready"))
        os.close(ours)
        assert process.wait(EXIT_TIMEOUT_S) == 0
        assert log.read_text().rstrip().endswith("stopped")
    finally:
        process.kill()
        process.wait()
