"""The RPC client against an agent that is late, silent, too early, gone, or not an agent."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from distlog.base.runtime import TcpNetwork
from distlog.cluster.discovery.serf.client import (
    IN_FLIGHT_COUNT_MAX,
    WAITING_COUNT_MAX,
    AgentAddress,
    SerfClient,
)
from distlog.cluster.discovery.serf.errors import (
    AgentAnswerInvalid,
    AgentNotAuthenticated,
    AgentRefused,
    AgentSilent,
    AgentUnreachable,
)
from distlog.cluster.discovery.serf.values import DroppedRecords, MemberEvent
from distlog.errors import InvalidRequest, Overloaded
from tests.support.fake_serf_agent import HOST, MEMBER, FakeAgent, header, packed
from tests.support.running import run_by

MEMBERS = packed({"Members": [MEMBER]})
STATS = packed({"agent": {"name": "n1.1"}})


def with_agent(story: Callable[[FakeAgent], Awaitable[None]]) -> None:
    async def run() -> None:
        async with asyncio.timeout(30), FakeAgent() as agent:
            await story(agent)

    asyncio.run(run())


def answers(command: str, seq: int, body: object) -> bytes:
    """Answer as an agent does."""
    known = {"members": MEMBERS, "stats": STATS}
    return header(seq) + known.get(command, b"")


@run_by(with_agent)
async def test_responses_match_by_seq_in_any_order(agent: FakeAgent) -> None:
    client = await agent.client()
    members = asyncio.create_task(client.members())
    stats = asyncio.create_task(client.stats())
    stats_seq = await agent.until_asked("stats")
    members_seq = await agent.until_asked("members")
    agent.say(header(stats_seq) + STATS + header(members_seq) + MEMBERS)
    assert (await members)[0].name == "n1.1"
    assert await stats == {"agent": {"name": "n1.1"}}
    client.close()


@run_by(with_agent)
async def test_late_response_is_never_mismatched(
    agent: FakeAgent, *, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await agent.client()
    monkeypatch.setattr("distlog.cluster.discovery.serf.client.SLOW_TIMEOUT_S", 0.05)
    with pytest.raises(AgentSilent, match="did not answer join"):
        await client.join(["127.0.0.1:7946"])
    late = await agent.until_asked("join")
    stats = asyncio.create_task(client.stats())
    seq = await agent.until_asked("stats")
    agent.say(header(late) + packed({"Num": 1}) + header(seq) + STATS)
    assert await stats == {"agent": {"name": "n1.1"}}
    assert client.is_open
    client.close()


@run_by(with_agent)
async def test_cancelled_request_does_not_affect_others(agent: FakeAgent) -> None:
    client = await agent.client()
    given_up = asyncio.create_task(client.members())
    late = await agent.until_asked("members")
    given_up.cancel()
    await asyncio.wait([given_up])
    agent.say(header(late) + MEMBERS)
    agent.answer = answers
    assert await client.stats() == {"agent": {"name": "n1.1"}}
    client.close()


@run_by(with_agent)
async def test_too_many_pending_requests_are_refused(agent: FakeAgent) -> None:
    client = await agent.client()
    waiting = [asyncio.create_task(client.members()) for _ in range(IN_FLIGHT_COUNT_MAX)]
    await agent.until_asked("members")
    with pytest.raises(Overloaded):
        await client.members()
    client.close()
    for task in waiting:
        with pytest.raises(AgentUnreachable):
            await task


@run_by(with_agent)
async def test_oversized_request_is_not_sent(agent: FakeAgent) -> None:
    agent.answer = answers
    client = await agent.client()
    with pytest.raises(InvalidRequest):
        await client.set_tags({"x": "y" * 100_000})
    assert await client.members()
    client.close()


@run_by(with_agent)
async def test_lost_connection_fails_all_calls(agent: FakeAgent) -> None:
    agent.answer = lambda command, seq, body: header(seq) if command == "stream" else b""
    client = await agent.client()
    stream = await client.stream("member-join")
    waiting = asyncio.create_task(client.members())
    await agent.until_asked("members")
    agent.hang_up()
    with pytest.raises(AgentUnreachable, match="closed the connection"):
        await waiting
    with pytest.raises(AgentUnreachable):
        await anext(stream)
    with pytest.raises(AgentUnreachable):
        await client.stats()
    assert not client.is_open


@run_by(with_agent)
async def test_agent_error_keeps_connection_open(agent: FakeAgent) -> None:
    agent.answer = lambda command, seq, body: (
        header(seq, "2 errors:\n\t* refused\n") + packed({"Num": 0})
        if command == "join"
        else answers(command, seq, body)
    )
    client = await agent.client()
    with pytest.raises(AgentRefused, match=r"refused join: 2 errors: \* refused$"):
        await client.join(["10.0.0.1:7946"])
    assert await client.members()
    client.close()


@pytest.mark.parametrize("error", ["Authentication required", "Unsupported command"])
@run_by(with_agent)
async def test_response_before_body_closes_connection(agent: FakeAgent, *, error: str) -> None:
    agent.answer = lambda command, seq, body: header(seq, error)
    client = await agent.client()
    wanted = AgentNotAuthenticated if error.startswith("Auth") else AgentRefused
    with pytest.raises(wanted):
        await client.join(["10.0.0.1:7946"])
    assert not client.is_open


@pytest.mark.parametrize(
    "answer",
    [b"\xff\xff", packed({"Seq": 99, "Error": ""}), packed("hello"), b"\x91" * 10_000],
    ids=["no map", "nobody asked", "text", "nested"],
)
@run_by(with_agent)
async def test_garbage_raises_and_closes_connection(agent: FakeAgent, *, answer: bytes) -> None:
    agent.answer = lambda *_: answer
    client = await agent.client()
    with pytest.raises(AgentAnswerInvalid, match="check that this is its RPC address"):
        await client.members()
    assert not client.is_open


@run_by(with_agent)
async def test_invalid_member_list_closes_connection(agent: FakeAgent) -> None:
    agent.answer = lambda command, seq, body: header(seq) + packed({"Members": [{"Name": 1}]})
    client = await agent.client()
    with pytest.raises(AgentAnswerInvalid):
        await client.members()
    assert not client.is_open


@run_by(with_agent)
async def test_unread_stream_is_bounded_and_counts_drops(agent: FakeAgent) -> None:
    agent.answer = lambda command, seq, body: (
        header(seq) if command == "stream" else answers(command, seq, body)
    )
    client = await agent.client()
    stream = await client.stream("member-join")
    seq = await agent.until_asked("stream")
    for number in range(WAITING_COUNT_MAX + 500):
        agent.say(header(seq) + packed({"Event": f"member-{number}", "Members": None}))
    # Once this call returns, all earlier messages have arrived.
    await client.members()
    read = [await anext(stream) for _ in range(WAITING_COUNT_MAX + 1)]
    assert read[:-1] == [MemberEvent(f"member-{number}", ()) for number in range(WAITING_COUNT_MAX)]
    assert read[-1] == DroppedRecords(500)
    agent.say(header(seq) + packed({"Event": "member-join", "Members": None}))
    assert await anext(stream) == MemberEvent("member-join", ())
    client.close()


async def test_closed_port_is_unreachable() -> None:
    async with FakeAgent() as agent:
        address = agent.address
    with pytest.raises(AgentUnreachable, match="check that it runs"):
        await SerfClient.open(TcpNetwork(), address)


async def test_unanswered_handshake_is_silent_error() -> None:
    never = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await never.wait()
        writer.close()

    server = await asyncio.start_server(serve, HOST, 0)
    address = AgentAddress(HOST, server.sockets[0].getsockname()[1])
    with pytest.raises(AgentSilent, match="handshake"):
        await SerfClient.open(TcpNetwork(), address, timeout_s=0.1)
    never.set()
    server.close()


def test_address_does_not_show_its_key() -> None:
    key = "c2VjcmV0"
    assert key not in repr(AgentAddress(HOST, 1, key)) + str(AgentAddress(HOST, 1, key))
