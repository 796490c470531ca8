"""A new node finds two clusters, and must not guess which one it belongs to."""

import asyncio

import pytest

from tests.simulation.membership.formation import BY_NAME, FIVE, start, unstarted, use_serf
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.watch import Watch


@pytest.mark.sampled
@pytest.mark.parametrize("expect", [0, 3])
@pytest.mark.parametrize("second_id", ["n1", "n2", "n3"])
@pytest.mark.parametrize("agents", ["own", "external", "dns"])
def test_only_join_decides(
    agents: str, second_id: str, expect: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        # The invariants of one cluster do not hold across two.
        cluster.watch = Watch(cluster.counts, [])
        cluster.expect = expect
        if agents == "dns":
            cluster.discovery = BY_NAME
        else:
            use_serf(cluster, agents, ["n1"])
        first, second, new = cluster.machines.values()
        second.node_id = second_id
        for machine in (first, second):
            machine.way = "bootstrap"
            await start(cluster, machine)
        await asyncio.sleep(3)
        new.way = "alone"
        await start(cluster, new)
        await asyncio.sleep(8)
        assert new.replica is None
        assert "choose one with --join" in caplog.text

        cluster.join_names = ["n1"]
        # As a member, the node needs no --join.
        for way in ("join", "alone"):
            await new.stop()
            new.way = way
            await new.start()
            assert await cluster.wait_until(lambda: new.log.has_leader, "the node has a leader")
            assert new.replica.configuration.cluster_id == first.replica.configuration.cluster_id
        assert len(second.replica.configuration.members) == 1

    unstarted(story, 1, FIVE[:3])


@pytest.mark.parametrize("is_started", [True, False])
def test_node_in_join_may_start_late(*, is_started: bool) -> None:
    """If it never starts, the new node takes the only cluster that it sees."""

    async def story(cluster: SimulatedCluster) -> None:
        cluster.watch = Watch(cluster.counts, [])
        cluster.expect = 0
        use_serf(cluster, "own", ["n1"])
        other, late, new = cluster.machines.values()
        other.way = "bootstrap"
        await start(cluster, other)
        cluster.join_names = ["n2"]
        new.way = "join"
        await start(cluster, new)
        await asyncio.sleep(10)
        if is_started:
            late.way = "bootstrap"
            await start(cluster, late)
        await asyncio.sleep(30)
        joined = late if is_started else other
        assert new.replica.configuration.cluster_id == joined.replica.configuration.cluster_id

    unstarted(story, 1, FIVE[:3])
