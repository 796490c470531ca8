"""Serf agents on virtual time, behind the RPC and the configuration file that the product uses.

As in Serf, an agent knows only the members that it has heard of since its start.
An agent keeps a failed member with its tags, but passes on only live members.
These agents send no events, so nodes see changes at their next poll.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from tests.support.fake_serf_agent import WITHOUT_BODY, header, packed

if TYPE_CHECKING:
    from tests.support.simulated_cluster import SimulatedCluster

RPC_PORT = 7373
GOSSIP_PORT = 7946
FAILED_AFTER_S = 6.0
# A join of an agent that is cut off takes this long.
JOIN_TIMEOUT_S = 10.0


def ip_of(host: str) -> str:
    """Return the address of the machine n0 to n9, which may have a shard's prefix such as s1."""
    shard, _, number = host.removeprefix("s").partition("n")
    return f"10.0.{shard or 0}.{number}"


class Member(NamedTuple):
    host: str
    tags: dict[str, str]
    heard_at: float


@dataclass
class SimulatedAgent:
    name: str
    host: str
    tags: dict[str, str]
    # The addresses that the agent tries until one of them answers.
    retry_join: Sequence[str]
    is_running: Callable[[], bool] = lambda: True
    members: dict[str, Member] = field(default_factory=dict)


class SimulatedSerf:
    """The agents of all machines, and their gossip."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.agents: dict[str, SimulatedAgent] = {}
        # The machines whose agents reach only each other, although their nodes reach everybody.
        self.apart: Collection[str] = ()
        self._gossip()

    def start_agent(self, host: str, join: Collection[str] = ()) -> None:
        """Start or restart an external agent, which outlives the machine's node."""
        self.agents[host] = SimulatedAgent(host, host, {}, list(join))

    async def serve(self, host: str) -> AgentProgram:
        """Open the RPC port for a node that starts.  Return its interface to programs."""
        await self.cluster.network.host(host).listen(lambda: Rpc(self, host), host, RPC_PORT)
        return AgentProgram(self, host)

    def agent_at(self, address: str) -> SimulatedAgent | None:
        host = address.partition(":")[0]
        found = (each for each in self.agents.values() if host in (each.host, ip_of(each.host)))
        return next((each for each in found if each.is_running()), None)

    def is_alive(self, member: Member) -> bool:
        return self.cluster.loop.time() - member.heard_at < FAILED_AFTER_S

    def join(self, agent: SimulatedAgent, address: str) -> bool:
        """Let two agents exchange their members.  Return False if `address` does not answer."""
        other = self.agent_at(address)
        if other is None or (agent.host in self.apart) != (other.host in self.apart):
            return False
        if self.cluster.network.link(agent.host, other.host).is_blocked:
            return False
        for teller, hearer in ((agent, other), (other, agent)):
            teller.members[teller.name] = Member(teller.host, teller.tags, self.cluster.loop.time())
            for name, member in teller.members.items():
                known = hearer.members.get(name, member)
                if self.is_alive(member) and member.heard_at >= known.heard_at:
                    hearer.members[name] = member
        return True

    def _gossip(self) -> None:
        for agent in filter(lambda each: each.is_running(), self.agents.values()):
            others = [each for each in agent.retry_join if self.agent_at(each) is not agent]
            if sum(self.join(agent, each) for each in others):
                agent.retry_join = ()
            for name, member in list(agent.members.items()):
                if self.agents[member.host].name == name:
                    self.join(agent, member.host)
        self.cluster.loop.call_later(self.cluster.random.uniform(0.2, 1.0), self._gossip)


class Rpc(asyncio.Protocol):
    """A node's connection to the agent of its machine.  It closes if that agent does not run."""

    def __init__(self, serf: SimulatedSerf, host: str) -> None:
        self._serf = serf
        self._host = host
        self._agent = serf.agent_at(host)
        self._requests = msgpack.Unpacker()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if self._agent is None or self._agent is not self._serf.agent_at(self._host):
            self._transport.close()
            return
        # The simulated network delivers a request in one piece.
        self._requests.feed(data)
        for request in self._requests:
            body = None if request["Command"] in WITHOUT_BODY else next(self._requests)
            self._answer(self._agent, request["Command"], request["Seq"], body)

    def _answer(self, agent: SimulatedAgent, command: str, seq: int, body: Any) -> None:
        serf = self._serf
        response = header(seq)
        match command:
            case "stats":
                response += packed({"agent": {"name": agent.name}})
            case "members":
                serf.join(agent, agent.host)
                response += packed({"Members": [self._row(*e) for e in agent.members.items()]})
            case "tags":
                tags = agent.tags | body["Tags"]
                agent.tags = {name: tags[name] for name in tags if name not in body["DeleteTags"]}
            case "force-leave":
                agent.members.pop(body["Node"], None)
            case "join":
                (address,) = body["Existing"]
                if not serf.join(agent, address):
                    delay_s = JOIN_TIMEOUT_S if serf.agent_at(address) else 0.0
                    refusal = header(seq, "no answer") + packed({"Num": 0})
                    serf.cluster.loop.call_later(delay_s, self._transport.write, refusal)
                    return
                response += packed({"Num": 1})
            case _:
                assert command in ("handshake", "auth", "stream"), command
        self._transport.write(response)

    def _row(self, name: str, member: Member) -> dict[str, Any]:
        return {
            "Name": name,
            "Addr": bytes(map(int, ip_of(member.host).split("."))),
            "Port": GOSSIP_PORT,
            "Tags": member.tags,
            "Status": "alive" if self._serf.is_alive(member) else "failed",
        }


class AgentProgram:
    """The `Programs` of one node, and the agent that it has started.

    The agent ends with the node, and so do its files.
    """

    def __init__(self, serf: SimulatedSerf, host: str) -> None:
        self._serf = serf
        self._host = host
        self._files: dict[str, bytes] = {}

    def find(self, program: str) -> str:
        return program

    def free_port(self, host: str) -> int:
        return RPC_PORT

    def write_secret(self, path: str, content: bytes) -> None:
        self._files[path] = content

    def read(self, path: str, size_max: int) -> bytes:
        return self._files.get(path, b"")

    def limit_output(self, path: str) -> None:
        """No-op: the agent prints nothing."""

    async def start(self, arguments: Sequence[str], output_path: str) -> AgentProgram:
        file = json.loads(self._files[arguments[-1].removeprefix("-config-file=")])
        process = self._serf.cluster.machines[self._host].process
        assert process is not None
        self._serf.agents[self._host] = SimulatedAgent(
            file["node_name"],
            self._host,
            file["tags"],
            file["retry_join"],
            lambda: not process.is_dead,
        )
        return self

    async def wait(self) -> int:
        return await asyncio.Future()

    async def stop(self) -> None:
        self._serf.agents[self._host].is_running = lambda: False
