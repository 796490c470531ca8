"""Nodes with externally managed agents, among Serf members that are not nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.cluster.discovery.serf.agent import ExternalAgent
from distlog.cluster.discovery.serf.client import AgentAddress
from distlog.cluster.discovery.serf.discovery import SerfDiscovery
from distlog.cluster.discovery.serf.errors import AgentAnswerInvalid, AgentNotAuthenticated
from distlog.cluster.discovery.view import Liveness, NodeDescription
from tests.support.discovery_worlds import description_of, moved
from tests.support.fake_serf_agent import FakeAgent, packed
from tests.support.real_serf_agents import RealAgent, needs_serf, real_agent, until
from tests.support.running import run_by

pytestmark = pytest.mark.slow

ALIVE = Liveness.ALIVE
FAILED = Liveness.FAILED
LEFT = Liveness.LEFT


def discovery_at(own: NodeDescription, address: AgentAddress, *join: str) -> SerfDiscovery:
    clock = SystemClock()
    network = TcpNetwork()
    agent = ExternalAgent(address, network)
    return SerfDiscovery(own, agent, join=join, network=network, clock=clock, run=clock.wall_ms())


async def started(own: NodeDescription, agent: RealAgent, *join: str) -> SerfDiscovery:
    (await agent.client()).close()
    made = discovery_at(own, agent.address, *join)
    await made.start()
    return made


def status(discovery: SerfDiscovery, node_id: str) -> Liveness | None:
    member = discovery.members().get(node_id)
    return member.status if member else None


@contextmanager
def two_agents(directory: Path) -> Iterator[tuple[RealAgent, RealAgent]]:
    with (
        real_agent(directory, "east", tags={"role": "web"}) as east,
        real_agent(directory, "west", retry_join=[east.gossip]) as west,
    ):
        yield east, west


def run(story: Callable[[], Awaitable[None]]) -> None:
    async def limited() -> None:
        async with asyncio.timeout(60):
            await story()
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left

    asyncio.run(limited())


@needs_serf
@run_by(run)
async def test_nodes_meet_and_leave_agent_running(*, tmp_path: Path) -> None:
    with two_agents(tmp_path) as (east, west):
        n1 = await started(description_of("n1"), east)
        n2 = await started(description_of("n2"), west)
        await until(lambda: status(n1, "n2") is status(n2, "n1") is ALIVE, "both are seen")
        n2.announce(moved(description_of("n2"), "elsewhere"))
        await until(
            lambda: n1.members()["n2"].description.peer_address == "elsewhere:8401",
            "what n2 says now is seen",
        )
        await n2.close()
        await until(lambda: status(n1, "n2") is FAILED, "n2 has stopped")
        n2 = await started(description_of("n2"), west)
        await until(lambda: status(n1, "n2") is ALIVE, "n2 is back")
        await n2.leave()
        await until(lambda: status(n1, "n2") is LEFT, "n2 has left")
        client = await west.client()
        assert {each.status for each in await client.members()} == {"alive"}
        tags = {each.name: each.tags for each in await client.members()}
        assert tags["east"]["role"] == "web"
        client.close()
        await n1.close()


@needs_serf
@run_by(run)
async def test_foreign_members_are_counted_not_shown(*, tmp_path: Path) -> None:
    with (
        two_agents(tmp_path) as (east, west),
        real_agent(tmp_path, "web", retry_join=[east.gossip]),
    ):
        n1 = await started(description_of("n1"), east)
        other = replace(description_of("n2"), cluster_id="another")
        n2 = await started(other, west)
        await until(lambda: n1.other_cluster_count == 1, "the other cluster is counted")
        await until(lambda: n1.non_node_count == 1, "the foreign agent is counted")
        assert list(n1.members()) == ["n1"]
        assert list(n2.members()) == ["n2"]
        await n1.close()
        await n2.close()


@needs_serf
@run_by(run)
async def test_separate_agents_are_told_to_join(*, tmp_path: Path) -> None:
    with real_agent(tmp_path, "east") as east, real_agent(tmp_path, "west") as west:
        n1 = await started(description_of("n1"), east)
        n2 = await started(description_of("n2"), west, west.gossip, east.gossip)
        await until(lambda: status(n1, "n2") is status(n2, "n1") is ALIVE, "both are seen")
        await n1.close()
        await n2.close()


@needs_serf
@run_by(run)
async def test_restarted_agent_gets_tags_again(*, tmp_path: Path) -> None:
    with two_agents(tmp_path) as (east, west):
        n1 = await started(description_of("n1"), east)
        n2 = await started(description_of("n2"), west)
        await until(lambda: status(n1, "n2") is ALIVE, "n2 is seen")
        west.kill()
        west.start()

        async def has_tags() -> bool:
            client = await west.client()
            tags = {each.name: each.tags for each in await client.members()}
            client.close()
            return tags.get("west", {}).get("distlog.id") == "n2"

        await until(has_tags, "the tags are set again")
        await until(lambda: status(n1, "n2") is ALIVE, "n2 is seen again")
        await until(lambda: n2.age_s() < 1.5, "n2 has a view again")
        await n1.close()
        await n2.close()


@needs_serf
@run_by(run)
async def test_agent_may_start_after_node(
    *, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with real_agent(tmp_path, "east") as east:
        (await east.client()).close()
        east.kill()
        n1 = discovery_at(description_of("n1"), east.address)
        await n1.start()
        assert "no Serf agent answers" in caplog.text
        await until(lambda: n1.age_s() > 0.5, "nothing is confirmed")
        east.start()
        await until(lambda: n1.age_s() < 0.5, "the view is true")
        await n1.close()


@needs_serf
@run_by(run)
async def test_wrong_key_fails_node_start(*, tmp_path: Path) -> None:
    with real_agent(tmp_path, "east") as east:
        (await east.client()).close()
        wrong = AgentAddress(east.address.host, east.address.port, "wrong")
        with pytest.raises(AgentNotAuthenticated, match="--serf-rpc-auth-file"):
            await discovery_at(description_of("n1"), wrong).start()


@run_by(run)
async def test_non_agent_fails_node_start() -> None:
    async with FakeAgent() as stranger:
        stranger.greeting = packed("220 mail.example ESMTP")
        with pytest.raises(AgentAnswerInvalid, match="which is not from a Serf agent"):
            await discovery_at(description_of("n1"), stranger.address).start()
    await stranger.closed()


@run_by(run)
async def test_misbehaving_agent_only_ages_view() -> None:
    async with FakeAgent() as liar:
        liar.answer = lambda command, seq, body: packed({"Seq": seq, "Error": ""}, [1, 2])
        n1 = discovery_at(description_of("n1"), liar.address)
        await n1.start()
        await liar.until_asked("stats")
        await until(lambda: n1.age_s() > 0.2, "the view ages")
        assert list(n1.members()) == ["n1"]
        await n1.close()
    await liar.closed()


@needs_serf
@run_by(run)
async def test_nodes_that_share_an_agent_are_told(
    *, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with real_agent(tmp_path, "east") as east:
        n1 = await started(replace(description_of("n1"), cluster_id="a"), east)
        await until(n1.is_complete, "the first poll")
        await n1.close()
        n2 = await started(replace(description_of("n2"), cluster_id=""), east)
        await until(lambda: n2.is_complete() and "n1" not in n2.members(), "n2 has the agent")
        assert "share one" not in caplog.text, "a predecessor shares nothing"
        assert n2.cluster_ids() == {"a"}
        n3 = await started(description_of("n3"), east)
        told = ("other_node=n2", "other_node=n3")
        await until(lambda: all(text in caplog.text for text in told), "both are told")
        await n2.close()
        await n3.close()
