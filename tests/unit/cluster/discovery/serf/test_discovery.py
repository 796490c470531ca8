"""The Serf backend against a scripted agent: its polling rate, and how it closes."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.cluster.discovery.serf.agent import ExternalAgent
from distlog.cluster.discovery.serf.discovery import SerfDiscovery, SerfSettings
from distlog.cluster.discovery.serf.tags import TaggedNode, tags_of
from distlog.cluster.discovery.view import Liveness
from tests.support.discovery_worlds import description_of
from tests.support.fake_serf_agent import FakeAgent, header, packed
from tests.support.real_serf_agents import until
from tests.support.running import run_by


class Gossip:
    """The member state behind a FakeAgent's responses."""

    def __init__(self) -> None:
        self.own: dict[str, str] = {}
        self.others: list[dict[str, Any]] = []
        self.forced: list[str] = []
        self.guess_count = 0
        # The seeds that a join reaches.
        self.reachable: set[str] = set()

    def add(self, node_id: str, run: int, status: str) -> None:
        tags = tags_of(TaggedNode(description_of(node_id), run))
        self.others.append(
            {**member(f"{node_id}.{run}", len(self.others) + 2), "Tags": tags, "Status": status}
        )

    def answer(self, command: str, seq: int, body: Any) -> bytes:
        match command:
            case "stats":
                return header(seq) + packed({"agent": {"name": "own"}})
            case "members":
                self.guess_count += 1
                own = {**member("own", 1), "Tags": self.own}
                return header(seq) + packed({"Members": [own, *self.others]})
            case "tags":
                self.own = {**self.own, **body["Tags"]}
            case "join":
                count = len(self.reachable.intersection(body["Existing"]))
                return header(seq, "" if count else "no route") + packed({"Num": count})
            case "force-leave":
                # The request is recorded and has no effect.
                self.forced.append(body["Node"])
        return header(seq)


def member(name: str, number: int) -> dict[str, Any]:
    return {"Name": name, "Addr": bytes([10, 0, 0, number]), "Port": 7946, "Status": "alive"}


def discovery_at(agent: FakeAgent, *seeds: str) -> SerfDiscovery:
    network = TcpNetwork()
    return SerfDiscovery(
        description_of("n1"),
        ExternalAgent(agent.address, network),
        join=seeds,
        network=network,
        clock=SystemClock(),
        run=10,
        settings=SerfSettings(stop_timeout_s=0.2, interval_s=0.2),
    )


def with_gossip(story: Callable[[FakeAgent, Gossip, SerfDiscovery], Awaitable[None]]) -> None:
    async def run() -> None:
        gossip = Gossip()
        async with asyncio.timeout(30), FakeAgent(gossip.answer) as agent:
            await story(agent, gossip, discovery_at(agent))
        await agent.closed()

    asyncio.run(run())


@run_by(with_gossip)
async def test_polling_is_rate_limited(agent: FakeAgent, gossip: Gossip, n1: SerfDiscovery) -> None:
    # This name needs cleaning up, but never goes away.
    gossip.add("n2", 1, "failed")
    gossip.add("n2", 2, "alive")
    began = asyncio.get_running_loop().time()
    await n1.start()
    await until(lambda: len(gossip.forced) >= 5, "it is tried again")
    took_s = asyncio.get_running_loop().time() - began
    assert gossip.guess_count <= 2 + took_s / 0.05
    assert set(gossip.forced) == {"n2.1"}
    assert n1.members()["n2"].status is Liveness.ALIVE
    await n1.close()


@run_by(with_gossip)
async def test_seed_is_unanswered_until_alive_or_joined(
    agent: FakeAgent, gossip: Gossip, n1: SerfDiscovery
) -> None:
    n1 = discovery_at(agent, "10.0.0.1:7946", "late:7946")
    assert len(n1.unanswered()) == 2
    await n1.start()
    await until(lambda: n1.unanswered() == ["late:7946"], "its own agent is alive")
    gossip.reachable.add("late:7946")
    await until(lambda: not n1.unanswered(), "the seed is joined")
    await n1.close()


@run_by(with_gossip)
async def test_pending_removal_waits_for_next_agent(
    agent: FakeAgent, gossip: Gossip, n1: SerfDiscovery
) -> None:
    gossip.add("n2", 1, "failed")
    await n1.start()
    await until(lambda: "n2" in n1.members(), "n2 is seen")
    agent.hang_up()
    n1.forget("n2")
    n1.forget("n3")
    await until(lambda: "n2.1" in gossip.forced, "it is forgotten")
    await n1.close()


@run_by(with_gossip)
async def test_connection_loss_does_not_block_close(
    agent: FakeAgent, gossip: Gossip, n1: SerfDiscovery
) -> None:
    for turns in range(20):
        n1 = discovery_at(agent)
        looks = gossip.guess_count
        await n1.start()
        await until(lambda looks=looks: gossip.guess_count > looks, "it looks")
        agent.hang_up()
        # Close at any point between the loss and its detection.
        for _ in range(turns):
            await asyncio.sleep(0)
        async with asyncio.timeout(5):
            await n1.close()
