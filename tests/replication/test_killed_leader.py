"""A killed or frozen leader loses nothing.

The tests kill the leader, a follower and all nodes in turn, with records in flight.  Afterwards
every node has each acknowledged record once, at its offset, and all nodes have the same files.
`make torture ROUNDS=60` runs more rounds.
"""

import asyncio
from collections.abc import Callable
from itertools import cycle

import pytest

from tests.support.process_cluster import NODE_IDS, ProcessCluster
from tests.system.conftest import MakeCluster
from tests.system.load import Load
from tests.system.settled import check_files, check_over_grpc

PRODUCER_COUNT = 4
TAIL_COUNT = 2
ROUND_RECORD_COUNT = 800
# Frequent checkpoints, so that nodes are also killed while writing one, and start from one with
# later journal entries.
MANY_CHECKPOINTS = ("--checkpoint-interval-s", "0.5")
PAUSE_RECORD_COUNT = 3_000
# No test may hang; each round waits at most for an election and the start of three processes.
ROUND_TIMEOUT_S = 30


class Torture:
    """One run: the cluster under load, and the nodes to kill in each round."""

    def __init__(self, cluster: ProcessCluster, load: Load, round_record_count: int) -> None:
        self.cluster = cluster
        self.load = load
        self.round_record_count = round_record_count
        self.victims: list[str] = []

    async def run(self, rounds: int) -> None:
        for number, kill in zip(
            range(rounds), cycle((self.leader, self.follower, self.all)), strict=False
        ):
            leader = await self.cluster.leader()
            sent_before = number * self.round_record_count
            await self.load.allow(self.round_record_count)
            await self.load.acknowledged(sent_before + self.round_record_count // 3)
            # There was no await since sending, so the round's remaining records are in flight.
            assert self.load.in_flight_count > 0
            await kill(leader, sent_before + self.round_record_count * 2 // 3)

    async def leader(self, leader: str, acknowledged_count: int) -> None:
        await self._one(leader, acknowledged_count)

    async def follower(self, leader: str, acknowledged_count: int) -> None:
        followers = [node.node_id for node in self.cluster if node.node_id != leader]
        await self._one(followers[len(self.victims) // 3 % 2], acknowledged_count)

    async def all(self, leader: str, acknowledged_count: int) -> None:
        self.cluster.kill()
        self.victims.append("all")
        self.cluster.start()

    async def _one(self, node_id: str, acknowledged_count: int) -> None:
        """Kill a node, and start it again when the other two have gone on without it."""
        self.cluster.kill(node_id)
        self.victims.append(node_id)
        await self.load.acknowledged(acknowledged_count)
        self.cluster.start(node_id)


@pytest.mark.torture
@pytest.mark.timeout(0)
@pytest.mark.usefixtures("each_channel")
async def test_kill_9_keeps_acknowledged_records_exact(
    make_cluster: MakeCluster, rounds: int, figure: Callable[[str], None], first_seed: int
) -> None:
    cluster = make_cluster(NODE_IDS, *MANY_CHECKPOINTS)
    cluster.start()
    async with (
        asyncio.timeout(60 + rounds * ROUND_TIMEOUT_S),
        Load(
            cluster, producer_count=PRODUCER_COUNT, tail_count=TAIL_COUNT, seed=first_seed
        ) as load,
    ):
        torture = Torture(cluster, load, ROUND_RECORD_COUNT)
        await torture.run(rounds)
        await load.finish()
        history = load.history
    assert history.acknowledged_count == history.sent_count >= rounds * ROUND_RECORD_COUNT
    assert len(torture.victims) == rounds
    await check_over_grpc(cluster, history, history.sent_count)
    await check_files(cluster, history)
    figure(f"torture: {history.acknowledged_count} records, killed {', '.join(torture.victims)}")


@pytest.mark.usefixtures("each_channel")
@pytest.mark.torture
async def test_paused_deposed_leader_changes_nothing(
    cluster: ProcessCluster, first_seed: int
) -> None:
    cluster.start()
    async with Load(cluster, producer_count=2, tail_count=2, seed=first_seed) as load:
        leader = await cluster.leader()
        others = [node.node_id for node in cluster if node.node_id != leader]
        await load.allow(PAUSE_RECORD_COUNT)
        await load.acknowledged(PAUSE_RECORD_COUNT // 3)
        cluster[leader].pause()
        assert load.in_flight_count > 0
        await cluster.leader(*others)
        await load.acknowledged(PAUSE_RECORD_COUNT * 2 // 3)
        # The node still believes that it leads, and has the producers' old calls queued.
        cluster[leader].resume()
        await cluster.leader()
        await load.finish()
        history = load.history
    assert history.acknowledged_count == history.sent_count >= PAUSE_RECORD_COUNT
    await check_over_grpc(cluster, history, history.sent_count)
    await check_files(cluster, history)
