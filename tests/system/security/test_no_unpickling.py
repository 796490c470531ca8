"""Nodes never unpickle, although pysyncobj has code that does.  Unpickling can run arbitrary code.

Here every node exits at once if it unpickles anything.  The cluster elects, replicates, compacts
its journals, transfers a snapshot, and receives pickles on both ports.
"""

import asyncio
import socket
import sys
from pathlib import Path

import pytest

from distlog.api.log.v1.log_pb2 import DESCRIPTOR
from distlog.cluster.transport.connection import encode_frame
from distlog.cluster.transport.limits import CONTROL, Channel
from tests.support.pickles import pickles
from tests.support.process_cluster import NodeProcess, ProcessCluster, until
from tests.system.commands import run
from tests.system.conftest import MakeCluster
from tests.system.file_systems import MIB
from tests.system.security.http2 import RST_STREAM, BadClient, message
from tests.system.short_journals import JOURNAL, load

EXIT_UNPICKLED = 77
# Python runs this before anything else, so nothing can bypass it.
# The C implementation raises the audit event too.
GUARD = f"""
import os, pickle, sys, _pickle

def refuse(*_, **__):
    os.write(2, b"UNPICKLED\\n")
    os._exit({EXIT_UNPICKLED})

for module in (pickle, _pickle):
    for name in ("load", "loads", "_load", "_loads"):
        if hasattr(module, name):
            setattr(module, name, refuse)
pickle.Unpickler = pickle._Unpickler.load = _pickle.Unpickler = refuse
sys.addaudithook(lambda event, _: refuse() if event == "pickle.find_class" else None)
"""


@pytest.fixture
def guard(tmp_path: Path) -> dict[str, str]:
    """The environment that makes a process exit when it unpickles."""
    directory = tmp_path / "guard"
    directory.mkdir()
    (directory / "sitecustomize.py").write_text(GUARD)
    return {"PYTHONPATH": str(directory)}


def test_guard_stops_process_that_unpickles(guard: dict[str, str]) -> None:
    async def status_of(code: str) -> int | None:
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", code, env=guard)
        return await process.wait()

    async def main() -> None:
        for code in (
            "import pickle; pickle.loads(pickle.dumps(1))",
            "import io, pickle; pickle.Unpickler(io.BytesIO(pickle.dumps(1))).load()",
            "import pysyncobj.pickle as p; p.loads(p.dumps({}))",
        ):
            assert await status_of(code) == EXIT_UNPICKLED, code
        assert await status_of("import pickle; pickle.dumps(1)") == 0

    asyncio.run(main())


def test_cluster_never_unpickles(
    make_cluster: MakeCluster, guard: dict[str, str], tmp_path: Path
) -> None:
    cluster = make_cluster(("n1", "n2", "n3"), *JOURNAL)
    for node in cluster:
        # The nodes are forks of one process that has started with the guard.
        node.variables = guard

    async def main() -> None:
        cluster.start()
        await load(cluster, 2 * MIB)
        first = await cluster.leader()
        away = (await cluster.followers())[-1]
        await cluster.terminate(away)
        # More than the journals keep, so the absent node needs a snapshot when it returns.
        await load(cluster, 24 * MIB)
        cluster.start(away)
        high_watermark = await cluster.high_watermark(first)
        assert high_watermark
        await cluster.reach(high_watermark, away)
        cluster.kill(first)
        await cluster.leader()
        cluster.start(first)
        await feed(cluster, tmp_path / "harm")
        given = b"still at work\n"
        finished = await run("produce", "--server", cluster.addresses, given=given)
        assert finished.status == 0
        await cluster.reach(high_watermark + 1)
        assert not any("UNPICKLED" in node.says() for node in cluster)
        assert not (tmp_path / "harm").exists()

    asyncio.run(main())


async def feed(cluster: ProcessCluster, path: Path) -> None:
    """Send pickles to both ports of every node, bare and in the frames of each protocol."""
    await cluster.all_answer()
    paths = [
        f"/{service.full_name}/{method.name}"
        for service in DESCRIPTOR.services_by_name.values()
        for method in service.methods
        # Skip Leave: if a pickle parsed as this request, the node would leave.
        if method.name != "Leave"
    ]
    for node in cluster:
        for data in pickles(path):
            channels = (CONTROL, *Channel)
            for sent in (data, *(encode_frame(channel, 0, data) for channel in channels)):
                await asyncio.to_thread(send, node, sent)
        client = await BadClient.connect(node.host, node.client_port)
        calls = [(each, data) for each in paths for data in pickles(path)]
        for number, (each, data) in enumerate(calls):
            stream = 2 * number + 1
            client.begin_call(stream, each)
            client.send_data(stream, message(data), end=True)
            if number % 50 == 49:
                await asyncio.wait_for(answered(client, stream), 20)
        await client.close()


def send(node: NodeProcess, data: bytes) -> None:
    with socket.create_connection((node.host, node.peer_port), 5) as connection:
        connection.sendall(data)


async def answered(client: BadClient, stream: int) -> None:
    """Wait until a call has ended, with any result."""

    async def is_over() -> bool:
        return client.is_closed or bool({1, RST_STREAM} & client.kinds(stream))

    await until(is_over, "a call with a pickle is answered")
