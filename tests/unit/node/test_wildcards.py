"""Both wildcards mean every address of the machine, on each of a node's ports."""

import asyncio
from pathlib import Path

import pytest

from distlog.base.runtime import TcpNetwork
from distlog.server.grpc.listen import Listener
from tests.support.one_node import OneNode
from tests.support.own_network import needs_own_network, run_in_own_network


@pytest.mark.slow
@needs_own_network
def test_either_wildcard_binds_both_families(tmp_path: Path) -> None:
    run_in_own_network(reach_all, tmp_path)


def reach_all() -> None:
    asyncio.run(_reach_all())


async def _reach_all() -> None:
    for host in "0.0.0.0", "::":
        # The ports for other nodes and for monitoring.
        server = await TcpNetwork().listen(asyncio.Protocol, host, 0)
        assert isinstance(server, asyncio.Server)
        for address in "127.0.0.1", "::1":
            await connect(address, server.sockets[0].getsockname()[1])
        server.close()
        # The port for clients.
        listener = Listener(
            OneNode().log, host=host, port=0, insecure=True, random_bytes=bytes, now=float
        )
        port = await listener.start()
        for address in "127.0.0.1", "::1":
            await connect(address, port)
        await listener.stop(0)


async def connect(host: str, port: int) -> None:
    _, writer = await asyncio.open_connection(host, port)
    writer.close()
