"""Cut each node from its peers in turn, and print the longest pause of each client.

Needs `unshare`, `ip` and `nft`, root or user namespaces, Java, Go, and `make kafka-tools`.
The faults:

    node      each node in turn loses its links to all other nodes
    members   each leader loses its links within its shard, but reaches the other shards
    link      each follower of shard 0 in turn loses only its link to the leader
    shard     shard 0 loses its links to all other shards
    kill      each leader is killed: an ordinary election, for comparison
    majority  the leader of shard 0 and a follower are killed, and return after the outage
    followers the same with both followers, so that the last node is the former leader
    alone     all nodes of shard 0 are killed.  One returns at once, and the others after the outage

Each node has a network namespace, and nftables drops the packets of a cut for at least 20 s.  Most
of a pause is the node's own time: it gives up its leader, and then counts as disconnected.

    python -m benchmarks.cuts --clients 5 --faults link node kill members followers majority alone
    python -m benchmarks.cuts --clients 5 --shards 2 --faults node members shard

Exits with 1 if a pause is longer than the target, which does not include the outage.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benchmarks.cuts.network import NODES_PER_SHARD, Node, enter_own_network, is_in_own_network
from benchmarks.cuts.pauses import COMMANDS, GO, Outcome, Outcomes, Pauses, build_go_clients
from benchmarks.harness.cluster import until
from benchmarks.harness.figures import markdown
from benchmarks.harness.processes import machine
from benchmarks.usual.clients import TOOLS
from distlog import Client

TOPIC = "steady"
TARGET_S = 15.0
# A fault lasts until all clients work again, but within these limits.  The shorter one outlasts
# the time for which nodes list a lost broker.
FAULT_MIN_S = 20.0
FAULT_MAX_S = 60.0
# The time for which clients are watched after the cluster has recovered.
AFTERMATH_S = 2.0
START_TIMEOUT_S = 120.0


class Drill:
    """The running nodes and clients, with a method for each fault."""

    def __init__(
        self,
        nodes: Sequence[Node],
        directory: Path,
        client: Client,
        pauses: Pauses,
        outage_s: float,
    ) -> None:
        self._nodes = nodes
        self._directory = directory
        self._client = client
        self._shards = sorted({each.shard for each in nodes})
        self._pauses = pauses
        self._outage_s = outage_s
        # During the current `measure`.
        self._outcomes = Outcomes(Outcome)

    async def begin(self, instance_count: int) -> None:
        """Create topics with a partition on each shard, and wait until all clients use them."""
        await self._await_recovery()
        count = len(self._shards)
        for topic in (TOPIC, f"{TOPIC}-transactions"):
            await self._client.create_topic(topic, partition_count=count, shards=self._shards)
        self._pauses.start(self._nodes, TOPIC, count, instance_count)
        if not await self._pauses.await_progress(START_TIMEOUT_S):
            raise SystemExit(f"some clients did not begin: {self._pauses.take()}")
        self._pauses.take()

    async def measure(self, fault: Callable[[Drill], Awaitable[None]]) -> Outcomes:
        """Return the outcome of each kind of client during a fault."""
        self._outcomes = Outcomes(Outcome)
        await fault(self)
        return self._outcomes

    def _members(self, shard: int) -> list[Node]:
        return [each for each in self._nodes if each.shard == shard]

    async def _leader(self, shard: int) -> Node:
        """Wait until all members of a shard name the same leader, and return it."""
        members = self._members(shard)

        async def agreed() -> list[Node]:
            named = {(await self._client.node_status(each.address)).leader_id for each in members}
            return [each for each in members if named == {each.name}]

        (leader,) = await until(agreed, f"shard {shard} has a leader")
        return leader

    async def _await_recovery(self) -> None:
        for shard in self._shards:
            await self._leader(shard)

        async def are_ok() -> bool:
            states = [each.state for each in await self._client.list_shards()]
            return states == ["ok"] * len(self._shards)

        await until(are_ok, "all shards are ok")

    async def node(self) -> None:
        for shard in self._shards:
            # The followers come first, so that the leader still leads at its turn.
            leader = await self._leader(shard)
            for node in self._members(shard):
                if node is not leader:
                    node.cut_from(self._nodes)
                    await self._endure(f"the follower {node.name} is cut off", node.heal)
            leader.cut_from(self._nodes)
            await self._endure(f"the leader {leader.name} is cut off", leader.heal)

    async def members(self) -> None:
        for shard in self._shards:
            leader = await self._leader(shard)
            leader.cut_from(self._members(shard))
            await self._endure(f"the leader {leader.name} is cut from its shard", leader.heal)

    async def link(self) -> None:
        leader = await self._leader(0)
        for node in self._members(0):
            if node is not leader:
                node.cut_from([leader])
                await self._endure(f"{node.name} is cut from its leader", node.heal)

    async def shard(self) -> None:
        def heal() -> None:
            for node in self._members(0):
                node.heal()

        for node in self._members(0):
            node.cut_from(each for each in self._nodes if each.shard)
        await self._endure("shard 0 is cut from the other shards", heal)

    async def kill(self) -> None:
        for shard in self._shards:
            leader = await self._leader(shard)
            leader.kill()
            restart = partial(leader.start, self._nodes, self._directory)
            await self._endure(f"the leader {leader.name} is killed", restart)

    async def majority(self) -> None:
        leader = await self._leader(0)
        follower = next(each for each in self._members(0) if each is not leader)
        await self._lose([leader, follower])

    async def followers(self) -> None:
        leader = await self._leader(0)
        await self._lose([each for each in self._members(0) if each is not leader])

    async def alone(self) -> None:
        first, *others = self._members(0)
        first.kill()
        first.start(self._nodes, self._directory)
        await self._lose(others)

    async def _lose(self, lost: Sequence[Node]) -> None:
        for node in lost:
            node.kill()
        await asyncio.sleep(self._outage_s)
        for node in lost:
            node.start(self._nodes, self._directory)
        await self._note_outcomes(f"{' and '.join(each.name for each in lost)} are killed")

    async def _endure(self, fault: str, repair: Callable[[], None]) -> None:
        """Let a fault last, repair it, and note the pauses until the clients work again."""
        await asyncio.sleep(FAULT_MIN_S)
        await self._pauses.await_progress(FAULT_MAX_S - FAULT_MIN_S)
        repair()
        await self._note_outcomes(fault)

    async def _note_outcomes(self, fault: str) -> None:
        await self._await_recovery()
        await asyncio.sleep(AFTERMATH_S)
        await self._pauses.await_progress(FAULT_MAX_S)
        print(fault, file=sys.stderr)
        for kind, outcome in sorted(self._pauses.take().items()):
            print(f"    {kind}: {outcome}", *sorted(outcome.errors), sep="\n\t", file=sys.stderr)
            self._outcomes[kind].add(outcome)


FAULTS = {
    "node": Drill.node,
    "members": Drill.members,
    "link": Drill.link,
    "shard": Drill.shard,
    "kill": Drill.kill,
    "majority": Drill.majority,
    "followers": Drill.followers,
    "alone": Drill.alone,
}
OUTAGES = ("majority", "followers", "alone")


async def run(options: argparse.Namespace, directory: Path) -> dict[str, Outcomes]:
    """Return the outcomes of each fault."""
    numbers = range(1, NODES_PER_SHARD + 1)
    nodes = [Node(shard, number) for shard in range(options.shards) for number in numbers]
    async with AsyncExitStack() as stack:
        for node in nodes:
            node.plug_in()
            stack.callback(node.kill)
            node.start(nodes, directory)
        client = await stack.enter_async_context(Client([each.address for each in nodes]))
        pauses = stack.enter_context(Pauses(options.libraries))
        drill = Drill(nodes, directory, client, pauses, options.outage)
        await drill.begin(options.clients)
        return {fault: await drill.measure(FAULTS[fault]) for fault in options.faults}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--shards", type=int, choices=range(1, 17), default=1, metavar="COUNT")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=["node"])
    parser.add_argument("--clients", type=int, default=3, help="how many of each kind")
    parser.add_argument("--libraries", nargs="+", choices=COMMANDS, default=list(COMMANDS))
    parser.add_argument("--outage", type=float, default=20.0, help="seconds without a majority")
    parser.add_argument("--directory", type=Path, help="where to write temporary data")
    options = parser.parse_args()
    if "shard" in options.faults and options.shards == 1:
        parser.error("the fault `shard` needs --shards 2 or more")
    if not any(TOOLS.glob("kafka-clients-*.jar")):
        parser.error("the Java client is missing: run `make kafka-tools`")
    if not is_in_own_network() and any(GO in COMMANDS[each] for each in options.libraries):
        build_go_clients()
    enter_own_network()
    directory = Path(tempfile.mkdtemp(prefix="distlog-cuts-", dir=options.directory))
    print(f"The nodes log to {directory}, which stays after a failure.", file=sys.stderr)
    by_fault = asyncio.run(run(options, directory))
    kinds = sorted(by_fault[options.faults[0]])
    rows = [[kind, *(str(each[kind]) for each in by_fault.values())] for kind in kinds]
    print(f"The longest pauses on {machine()}, {time.strftime('%Y-%m-%d')}.\n")
    print(markdown(["client", *by_fault], rows))
    for fault, outcomes in by_fault.items():
        target_s = TARGET_S + options.outage if fault in OUTAGES else TARGET_S
        if any(each.longest_pause_s > target_s for each in outcomes.values()):
            return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
