"""Real Serf agents.  If Serf is not installed, the tests that need it are skipped with a reason."""

import asyncio
import contextlib
import json
import secrets
import shutil
import socket
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from distlog.base.runtime import TcpNetwork
from distlog.cluster.discovery.serf.client import AgentAddress, SerfClient
from distlog.cluster.discovery.serf.errors import AgentUnreachable
from tests.support.process_cluster import free_ports, random_host

PROGRAM = "serf"
needs_serf = pytest.mark.skipif(
    shutil.which(PROGRAM) is None,
    reason="there is no Serf agent here: install the package serf to have this tested",
)
# A loopback address for this process alone, so that no other process takes a port between its
# choice and the agent's start.
HOST = random_host()
POLL_INTERVAL_S = 0.02


def free_port(host: str = HOST) -> int:
    """Return a gossip port that is free on UDP and TCP, and not assigned to any test node."""
    for _ in range(100):
        (port,) = free_ports(host, 1)
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                udp.bind((host, port))
            except OSError:
                continue
            return port
    raise AssertionError("no port is free")


async def until(
    condition: Callable[[], bool | Awaitable[bool]], what: str, timeout_s: float = 30.0
) -> None:
    """Poll until `condition` holds, because other processes send no notification.

    Fail with a message on timeout.
    """
    never = asyncio.Event()
    loop = asyncio.get_running_loop()
    end = loop.time() + timeout_s
    while True:
        found = condition()
        if found if isinstance(found, bool) else await found:
            return
        assert loop.time() < end, f"not within {timeout_s:g} s: {what}"
        try:
            async with asyncio.timeout(POLL_INTERVAL_S):
                await never.wait()
        except TimeoutError:
            continue


class RealAgent:
    """An agent process that no node manages."""

    def __init__(
        self, directory: Path, name: str, rpc_host: str = HOST, **configuration: object
    ) -> None:
        self.name = name
        self.gossip = f"{HOST}:{free_port()}"
        self.address = AgentAddress(rpc_host, free_port(rpc_host), secrets.token_hex(8))
        self.directory = directory / name
        self.directory.mkdir()
        self._configuration = configuration
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        content = {
            "node_name": self.name,
            "bind": self.gossip,
            "rpc_addr": str(self.address),
            "rpc_auth": self.address.auth_key,
            "retry_interval": "1s",
            **self._configuration,
        }
        path = self.directory / "agent.json"
        path.write_text(json.dumps(content), "utf-8")
        with (self.directory / "output.log").open("ab") as output:
            arguments = [PROGRAM, "agent", f"-config-file={path}"]
            self.process = subprocess.Popen(arguments, stdout=output, stderr=output)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    async def client(self) -> SerfClient:
        """Return a connection, as soon as the agent answers."""
        found: list[SerfClient] = []

        async def answers() -> bool:
            with contextlib.suppress(AgentUnreachable):
                found.append(await SerfClient.open(TcpNetwork(), self.address))
            return bool(found)

        await until(answers, f"{self.name} answers")
        return found[0]


@contextmanager
def real_agent(directory: Path, name: str, **configuration: object) -> Iterator[RealAgent]:
    """Run an agent."""
    agent = RealAgent(directory, name, **configuration)
    agent.start()
    try:
        yield agent
    finally:
        agent.kill()
