"""Which names the monitoring port takes in `Host`."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.node.logs import LogMemory
from distlog.node.monitoring.monitor import Monitor
from distlog.node.self_report import ProcessFacts

OWN = ["localhost:8404", "127.0.0.1", "[::1]:8404", "N1.Example.:80", "a.proxy.example", None]
FOREIGN = ["other.example:8404", "localhost.other.example", "a.b.proxy.example", ""]


async def status_at(address: str, host: str | None, path: str = "/livez") -> int:
    """Return the status from a port that seems to listen at `address`."""

    async def listen(factory: Any, _host: str, _port: int) -> Any:
        server: Any = await TcpNetwork().listen(factory, "127.0.0.1", 0)
        name = address, server.sockets[0].getsockname()[1]
        sockets = [SimpleNamespace(getsockname=lambda: name)]
        return SimpleNamespace(sockets=sockets, close=server.close)

    shards = SimpleNamespace(
        number=0,
        is_data_shard=False,
        is_controller=True,
        links=SimpleNamespace(serve=lambda *_: None),
    )
    log = SimpleNamespace(shards=shards, reads=SimpleNamespace(await_commit=None))
    parts: Any = SimpleNamespace(failed=asyncio.Future(), listen=listen, replicated_log=log)
    monitor = Monitor(ProcessFacts(parts, SystemClock(), LogMemory()), parts, with_process=False)
    port = await monitor.start(parts, address, 0, lambda: {"n1.example", "*.proxy.example"})
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    header = "" if host is None else f"Host: {host}\r\n"
    writer.write(f"GET {path} HTTP/1.0\r\n{header}\r\n".encode())
    response = await reader.read()
    writer.close()
    monitor.stop()
    return int(response.split()[1])


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.1.1", "::1"])
def test_loopback_takes_only_own_names(address: str) -> None:
    assert {asyncio.run(status_at(address, host)) for host in OWN} == {200}
    for path in ("/livez", "/readyz", "/status", "/metrics"):
        assert {asyncio.run(status_at(address, host, path)) for host in FOREIGN} == {421}


@pytest.mark.parametrize("address", ["0.0.0.0", "::", "192.0.2.1"])
def test_other_address_takes_any_name(address: str) -> None:
    assert {asyncio.run(status_at(address, host)) for host in (*OWN, *FOREIGN)} == {200}
