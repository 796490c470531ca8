"""Nodes that manage real agents: killed agents and nodes, keys, names, and port conflicts."""

import asyncio
import base64
import json
import os
import secrets
import select
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from distlog.cluster.discovery.serf.agent import RPC_HOST
from distlog.cluster.discovery.serf.client import SerfClient
from distlog.cluster.discovery.serf.discovery import SerfSettings
from distlog.cluster.discovery.serf.errors import AgentFailed
from distlog.cluster.discovery.serf.values import AgentMember
from distlog.cluster.discovery.view import Liveness
from tests.support.discovery_worlds import description_of, moved
from tests.support.linux_calls import pidfd_open
from tests.support.paths import ROOT
from tests.support.real_serf_agents import HOST, free_port, needs_serf, real_agent, until
from tests.support.serf_world import SerfNode

pytestmark = [pytest.mark.slow, needs_serf]

ALIVE = Liveness.ALIVE
FAILED = Liveness.FAILED


class Nodes:
    """Nodes with agents.  All are stopped at the end."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.all: list[SerfNode] = []

    def make(
        self, node_id: str, *join: SerfNode, port: int = 0, key: str = "", run: int | None = None
    ) -> SerfNode:
        seeds = [each.agent.gossip_address for each in join]
        made = SerfNode(
            self._directory / node_id,
            description_of(node_id),
            port or free_port(),
            seeds,
            encrypt_key=key,
            run=run,
        )
        self.all.append(made)
        return made

    async def start(self, node_id: str, *join: SerfNode, port: int = 0, key: str = "") -> SerfNode:
        made = self.make(node_id, *join, port=port, key=key)
        await made.start()
        return made

    async def pair(self) -> tuple[SerfNode, SerfNode]:
        n1 = await self.start("n1")
        n2 = await self.start("n2", n1)
        await until(lambda: sees(n1, "n2") and sees(n2, "n1"), "they see each other")
        return n1, n2


def with_nodes(directory: Path, story: Callable[[Nodes], Awaitable[None]]) -> None:
    async def run() -> None:
        nodes = Nodes(directory)
        try:
            async with asyncio.timeout(90):
                await story(nodes)
        finally:
            for each in nodes.all:
                await each.discovery.close()

    asyncio.run(run())


def status(node: SerfNode, node_id: str) -> Liveness | None:
    member = node.discovery.members().get(node_id)
    return member.status if member else None


def sees(node: SerfNode, node_id: str) -> bool:
    return status(node, node_id) is ALIVE


async def raw_members(node: SerfNode) -> list[AgentMember]:
    assert node.agent.address is not None
    client = await SerfClient.open(node.network, node.agent.address)
    try:
        return await client.members()
    finally:
        client.close()


def test_killed_agent_returns_unnoticed(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        n1, n2 = await nodes.pair()
        seen: list[Liveness | None] = []
        n1.discovery.changed.append(lambda: seen.append(status(n1, "n2")))
        first = n2.pid
        os.kill(first, signal.SIGKILL)
        await until(lambda: n2.agent.running is not None and n2.pid != first, "another agent")
        n2.discovery.announce(moved(description_of("n2"), "elsewhere"))
        await until(
            lambda: n1.discovery.members()["n2"].description.peer_address == "elsewhere:8401",
            "what is said through the next agent is heard",
        )
        await until(lambda: n2.discovery.age_s() < 1.5 and sees(n2, "n1"), "n2 has a view again")
        assert set(seen) == {ALIVE}
        assert n2.agent.restart_count == 1

    with_nodes(tmp_path, story)


def test_view_persists_and_ages_without_agent(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        n1, _ = await nodes.pair()
        stopped = n1.pid
        os.kill(stopped, signal.SIGSTOP)
        await until(lambda: n1.discovery.age_s() > 2, "the view ages")
        await until(lambda: sees(n1, "n2"), "n2 is seen")
        os.kill(stopped, signal.SIGCONT)
        await until(lambda: n1.discovery.age_s() < 1.5, "the view is true again")

    with_nodes(tmp_path, story)


NODE = """
import asyncio, sys
from pathlib import Path
from tests.support.real_serf_agents import free_port
from tests.support.serf_world import SerfNode
from tests.support.discovery_worlds import description_of

async def main():
    node = SerfNode(Path(sys.argv[1]), description_of("n1"), free_port(), [])
    await node.start()
    print(node.pid, flush=True)
    await asyncio.Event().wait()

asyncio.run(main())
"""


def test_a_killed_node_leaves_no_agent_behind(tmp_path: Path) -> None:
    arguments = [sys.executable, "-c", NODE, str(tmp_path / "n1")]
    root = ROOT
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True, cwd=root) as node:
        assert node.stdout is not None
        agent = pidfd_open(int(node.stdout.readline()))
        node.kill()
    readable, _, _ = select.select([agent], [], [], 20)
    os.close(agent)
    assert readable, "the agent lives on"


def test_keys_are_hidden_and_files_private(tmp_path: Path) -> None:
    key = base64.b64encode(secrets.token_bytes(32)).decode()

    async def story(nodes: Nodes) -> None:
        n1 = await nodes.start("n1", key=key)
        assert n1.agent.address is not None
        arguments = command_line(n1.pid)
        assert key not in arguments
        assert n1.agent.address.auth_key not in arguments
        configuration = json.loads((tmp_path / "n1" / "agent.json").read_text())
        assert configuration["encrypt_key"] == key
        assert "[INFO]" in (tmp_path / "n1" / "output.log").read_text()
        for path in (tmp_path / "n1").iterdir():
            assert stat.S_IMODE(path.stat().st_mode) == 0o600, path

    with_nodes(tmp_path, story)


def command_line(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text()


def test_only_nodes_with_gossip_key_are_seen(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    key, other = (base64.b64encode(secrets.token_bytes(32)).decode() for _ in range(2))

    async def story(nodes: Nodes) -> None:
        n1 = await nodes.start("n1", key=key)
        n2 = await nodes.start("n2", n1, key=key)
        n3 = await nodes.start("n3", n1, key=other)
        n4 = await nodes.start("n4", n1)
        await until(lambda: sees(n1, "n2") and sees(n2, "n1"), "those with the key")
        for words in ("No installed keys could decrypt", "encryption is not configured"):
            await until(lambda words=words: words in caplog.text, words)  # type: ignore[misc]
        assert [len(each.discovery.members()) for each in (n3, n4)] == [1, 1]
        assert key not in caplog.text
        assert list(n1.discovery.members()) == ["n1", "n2"]

    with_nodes(tmp_path, story)


@pytest.mark.parametrize("is_missed", [False, True], ids=["at once", "after it was missed"])
def test_earlier_run_is_marked_left_without_stall(tmp_path: Path, is_missed: bool) -> None:
    async def story(nodes: Nodes) -> None:
        n1, n2 = await nodes.pair()
        port = int(n2.agent.gossip_address.rpartition(":")[2])
        assert n2.agent.running is not None
        n2.agent.running.kill()
        await n2.discovery.close()
        if is_missed:
            await until(lambda: status(n1, "n2") is FAILED, "n2 is missed")
        again = await nodes.start("n2", n1, port=0 if is_missed else port)
        await until(lambda: n1.discovery.members()["n2"].run == again.run, "the next run is seen")
        names = {f"n1.{n1.run}": "alive", f"n2.{n2.run}": "left", f"n2.{again.run}": "alive"}

        async def is_clean() -> bool:
            assert n1.discovery.age_s() < 4, "the agent of n1 is held up"
            members = await raw_members(n1)
            return {member.name: member.status.value for member in members} == names

        await until(is_clean, "the earlier name has left")
        assert sees(n1, "n2")

    with_nodes(tmp_path, story)


def test_duplicate_agent_name_harms_no_others(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        n1, n2 = await nodes.pair()
        twin = SerfNode(
            tmp_path / "twin",
            description_of("n2", "elsewhere"),
            free_port(),
            [n1.agent.gossip_address],
            run=n2.run,
        )
        nodes.all.append(twin)
        await twin.start()
        # The agent finds its name taken and exits with status 0.
        await until(lambda: twin.agent.restart_count > 0, "the twin gives up")
        await until(lambda: sees(n1, "n2"), "n2 is seen")
        assert n1.discovery.members()["n2"].description == description_of("n2")
        assert (n1.agent.restart_count, n2.agent.restart_count) == (0, 0)

    with_nodes(tmp_path, story)


def test_taken_gossip_port_fails_node_start(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        with socket.socket() as taken:
            taken.bind((HOST, 0))
            taken.listen()
            port = int(taken.getsockname()[1])
            with pytest.raises(AgentFailed, match=r"address already in use.*output\.log"):
                await nodes.start("n1", port=port)

    with_nodes(tmp_path, story)


def test_foreign_agent_at_rpc_port_is_left_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(nodes: Nodes) -> None:
        with real_agent(tmp_path, "foreign", rpc_host=RPC_HOST) as foreign:
            (await foreign.client()).close()
            n1 = nodes.make("n1")
            choose = n1.programs.free_port
            chosen = iter([foreign.address.port])
            monkeypatch.setattr(n1.programs, "free_port", lambda host: next(chosen, choose(host)))
            await n1.start()
            assert n1.agent.address is not None
            assert n1.agent.address.port != foreign.address.port
            client = await foreign.client()
            assert [each.name for each in await client.members()] == ["foreign"]
            client.close()

    with_nodes(tmp_path, story)


def test_seeds_may_start_late_and_disappear(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        later = free_port()
        n1 = SerfNode(tmp_path / "n1", description_of("n1"), free_port(), [f"{HOST}:{later}"])
        nodes.all.append(n1)
        await n1.start()
        n2 = await nodes.start("n2", port=later)
        await until(lambda: sees(n1, "n2") and sees(n2, "n1"), "they see each other")
        n3 = await nodes.start("n3", n2)
        await until(lambda: sees(n1, "n3") and sees(n3, "n1"), "all see all")
        await n2.discovery.close()
        await n1.discovery.close()
        # The node's only seed is gone, but it knows another peer by now.
        again = SerfNode(tmp_path / "n1", description_of("n1"), free_port(), [f"{HOST}:{later}"])
        nodes.all.append(again)
        await again.start()
        await until(lambda: sees(again, "n3"), "n1 finds n3 again")

    with_nodes(tmp_path, story)


def test_absent_seed_is_retried_despite_others(tmp_path: Path) -> None:
    async def story(nodes: Nodes) -> None:
        n2 = await nodes.start("n2")
        later = free_port()
        seeds = [n2.agent.gossip_address, f"{HOST}:{later}"]
        often = SerfSettings(rejoin_interval_s=0.5)
        n1 = SerfNode(tmp_path / "n1", description_of("n1"), free_port(), seeds, settings=often)
        nodes.all.append(n1)
        await n1.start()
        await until(lambda: sees(n1, "n2"), "the seed that is there")
        # The agent does not retry by itself, and the newcomer knows no peers.
        await nodes.start("n3", port=later)
        await until(lambda: sees(n1, "n3"), "the seed that came later")

    with_nodes(tmp_path, story)
