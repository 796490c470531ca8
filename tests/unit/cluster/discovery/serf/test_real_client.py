"""Every command of the client, against the real agent."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from distlog.base.runtime import TcpNetwork
from distlog.cluster.discovery.serf.client import AgentAddress, SerfClient
from distlog.cluster.discovery.serf.errors import (
    AgentAnswerInvalid,
    AgentNotAuthenticated,
    AgentRefused,
    AgentUnreachable,
)
from distlog.cluster.discovery.serf.values import (
    AgentStatus,
    MemberEvent,
)
from tests.support.real_serf_agents import RealAgent, needs_serf, real_agent, until

pytestmark = needs_serf
Story = Callable[[RealAgent, SerfClient], Awaitable[None]]


def with_agent(directory: Path, story: Story, **configuration: object) -> None:
    async def run() -> None:
        with real_agent(directory, "one", **configuration) as agent:
            client = await agent.client()
            async with asyncio.timeout(60):
                await story(agent, client)
            client.close()

    asyncio.run(run())


async def status_of(client: SerfClient, name: str) -> AgentStatus | None:
    return next((each.status for each in await client.members() if each.name == name), None)


def test_members_have_tags_and_addresses(tmp_path: Path) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        (member,) = await client.members()
        assert (member.name, member.status) == ("one", AgentStatus.ALIVE)
        assert f"{member.host}:{member.port}" == agent.gossip
        assert member.tags == {"role": "x"}
        assert (await client.stats())["agent"]["name"] == "one"

    with_agent(tmp_path, story, tags={"role": "x"})


def test_tags_can_be_set_deleted_and_non_utf_8(tmp_path: Path) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        await client.set_tags({"a": "1", "b": "\udcff"}, delete=["role"])
        assert (await client.members())[0].tags == {"a": "1", "b": "\udcff"}
        with pytest.raises(AgentRefused, match="exceeds limit of 512 bytes"):
            await client.set_tags({"a": "x" * 600})
        assert (await client.members())[0].tags["a"] == "1"

    with_agent(tmp_path, story, tags={"role": "x"})


@pytest.mark.slow
def test_join_leave_and_force_leave(tmp_path: Path) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        with pytest.raises(AgentRefused, match="refused join"):
            await client.join(["127.0.0.1:1"])
        with real_agent(tmp_path, "two") as two, real_agent(tmp_path, "three") as three:
            for other in (two, three):
                (await other.client()).close()
            assert await client.join([two.gossip, three.gossip]) == 2
            assert await status_of(client, "two") is AgentStatus.ALIVE
            await (await two.client()).leave()
            assert two.process is not None
            assert await asyncio.to_thread(two.process.wait) == 0
            await until(lambda: is_(client, "two", AgentStatus.LEFT), "two has left")
            three.kill()
            await until(lambda: is_(client, "three", AgentStatus.FAILED), "three is missed")
            await client.force_leave("three")
            await until(lambda: is_(client, "three", AgentStatus.LEFT), "three is forgotten")
            await client.force_leave("nobody")

    with_agent(tmp_path, story)


async def is_(client: SerfClient, name: str, status: AgentStatus | None) -> bool:
    return await status_of(client, name) is status


def test_member_events_arrive_on_a_stream(tmp_path: Path) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        events = await client.stream("member-update")
        await client.set_tags({"role": "y"})
        assert await anext(events) == MemberEvent("member-update", tuple(await client.members()))

    with_agent(tmp_path, story)


@pytest.mark.parametrize("key", ["wrong", ""])
def test_wrong_rpc_key_has_its_own_error(tmp_path: Path, key: str) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        address = AgentAddress(agent.address.host, agent.address.port, key)

        async def ask() -> None:
            await (await SerfClient.open(TcpNetwork(), address)).members()

        with pytest.raises(AgentNotAuthenticated, match="--serf-rpc-auth-file"):
            await ask()

    with_agent(tmp_path, story)


def test_gossip_port_is_not_mistaken_for_rpc(tmp_path: Path) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        host, _, port = agent.gossip.rpartition(":")
        # The agent replies with garbage or disconnects, depending on how it parses our bytes.
        with pytest.raises((AgentAnswerInvalid, AgentUnreachable), match="RPC address"):
            await SerfClient.open(TcpNetwork(), AgentAddress(host, int(port), "key"), timeout_s=30)

    with_agent(tmp_path, story)


def test_concurrent_requests_get_own_responses(tmp_path: Path) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        async def ask(number: int) -> None:
            for _ in range(50):
                if number % 2:
                    assert (await client.stats())["agent"]["name"] == "one"
                else:
                    assert [each.name for each in await client.members()] == ["one"]

        await asyncio.gather(*(ask(number) for number in range(8)))

    with_agent(tmp_path, story)


def test_killed_agent_fails_pending_requests(
    tmp_path: Path,
) -> None:
    async def story(agent: RealAgent, client: SerfClient) -> None:
        stream = await client.stream("member-reap")
        agent.kill()
        with pytest.raises(AgentUnreachable):
            await anext(stream)
        with pytest.raises(AgentUnreachable):
            await client.members()
        agent.start()
        assert (await (await agent.client()).members())[0].name == "one"

    with_agent(tmp_path, story)
