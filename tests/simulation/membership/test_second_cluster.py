"""The manual's table "A second cluster".

It says when empty machines wait, what they log, and which data they miss.
"""

import asyncio
import logging

import pytest

from distlog.node.membership.joining import SPARES_WAIT_S
from tests.simulation.membership.formation import (
    BY_NAME,
    FIVE,
    SIX,
    all_belong,
    cluster_ids,
    end_faults,
    found_alone,
    only_restored_cluster,
    start,
    start_in_disorder,
    unstarted,
    use_serf,
)
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import log_of

EMPTY = FIVE[:3]


def configure(cluster: SimulatedCluster, way: str, listed: tuple[str, ...]) -> None:
    """Give all machines one way to form a cluster, with these machines in its list."""
    if way in ("own", "external"):
        use_serf(cluster, way, listed)
        return
    cluster.join_names = cluster.names = listed
    if way == "dns":
        cluster.discovery = BY_NAME
    for machine in cluster.machines.values():
        machine.way = "alone" if way == "dns" else way


async def form_another(cluster: SimulatedCluster, names: tuple[str, ...]) -> None:
    """Check that these machines form a cluster beside the one with data."""
    before = cluster_ids(cluster) | {""}
    for name in names:
        await start(cluster, cluster.machines[name])
    logs = [log_of(cluster.machines[name]) for name in names]
    await cluster.loop.until(
        lambda: not before & {each.status(with_topics=False).cluster_id for each in logs},
        step_s=0.1,
    )
    # The invariants hold for one cluster only.
    cluster.failures.clear()


@pytest.mark.parametrize("way", ["own", "join", "dns"])
@run_by(unstarted, 1, FIVE[:4])
async def test_without_expect_nothing_forms(cluster: SimulatedCluster, *, way: str) -> None:
    cluster.expect = 0
    configure(cluster, way, FIVE[1:4])
    cluster_id = await found_alone(cluster, "n4")
    cluster.machines["n4"].crash()
    for name in EMPTY:
        await start(cluster, cluster.machines[name])
    await only_restored_cluster(cluster, cluster_id)


@pytest.mark.parametrize(
    ("way", "listed"),
    [
        pytest.param("join", EMPTY, id="not in --join"),
        pytest.param("own", EMPTY, id="not in --serf-join"),
        pytest.param("join", FIVE, id="taken for a spare in --join"),
        pytest.param("own", FIVE, id="taken for a spare in --serf-join"),
        pytest.param("dns", (), id="not in DNS"),
        pytest.param("external", FIVE[1:4], id="at an agent without tags"),
        pytest.param("fixed", EMPTY, id="not in --peers"),
        pytest.param("bootstrap", (), id="--bootstrap"),
        pytest.param("none", (), id="no flag"),
    ],
)
@run_by(unstarted, 1, FIVE[:4])
async def test_late_data_is_missed_as_documented(
    cluster: SimulatedCluster, *, way: str, listed: tuple[str, ...]
) -> None:
    await found_alone(cluster, "n4")
    cluster.machines["n4"].crash()
    configure(cluster, way, listed)
    await form_another(cluster, EMPTY)


@run_by(unstarted, 1, FIVE[:4])
async def test_data_at_an_unseen_agent_is_missed(cluster: SimulatedCluster) -> None:
    use_serf(cluster, "external").apart = ["n4"]
    await found_alone(cluster, "n4")
    await form_another(cluster, EMPTY)


@run_by(unstarted, 1, EMPTY)
async def test_peer_restored_after_meeting_is_missed(cluster: SimulatedCluster) -> None:
    configure(cluster, "fixed", EMPTY)
    for name in ("n1", "n2"):
        await start(cluster, cluster.machines[name])
    await asyncio.sleep(5.0)
    cluster.machines["n1"].crash()
    cluster.machines["n1"].wipe()
    await found_alone(cluster, "n1")
    await form_another(cluster, ("n2", "n3"))


@pytest.mark.parametrize(
    ("way", "silent"), [("dns", "n5:8400"), ("join", "n5:8400"), ("own", "5:7946")]
)
def test_waiting_machines_say_what_to_do(
    way: str, silent: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Four of five addresses answer.  The cluster forms when the operator follows the advice."""
    caplog.set_level(logging.INFO)

    async def story(cluster: SimulatedCluster) -> None:
        configure(cluster, way, FIVE)
        cluster.network.partition(FIVE[:4], ["n5"])
        for name in reversed(FIVE):
            await start(cluster, cluster.machines[name])
        await asyncio.sleep(2 * SPARES_WAIT_S)
        assert cluster_ids(cluster) == {""}
        advice = (
            "where a cluster may exist already (start each node there; if it is permanently gone, "
            "remove it from --join"
        )
        assert caplog.text.count(f"{silent}, {advice}") >= 4
        cluster.machines.pop("n5").crash()
        if way != "dns":
            for machine in cluster.machines.values():
                machine.crash()
            configure(cluster, way, FIVE[:4])
            await end_faults(cluster)
        await all_belong(cluster)

    unstarted(story, 1, FIVE)


@pytest.mark.sampled
@pytest.mark.seeds(12, sample=1)
@pytest.mark.parametrize("way", ["dns", "own", "external"])
def test_halves_that_have_met_form_one_cluster(way: str, seed: int) -> None:
    """The network splits after discovery, perhaps before the nodes have queried each other."""

    async def story(cluster: SimulatedCluster) -> None:
        names = cluster.random.sample(SIX, 6) if seed % 2 else SIX
        configure(cluster, way, SIX[:3])
        await end_faults(cluster)
        await asyncio.sleep(0.02 + seed % 12 * 0.15 * cluster.random.random())
        cluster.network.partition(names[:3], names[3:])
        await asyncio.sleep(2 * SPARES_WAIT_S)
        assert len(cluster_ids(cluster) - {""}) <= 1, "a second cluster"
        await end_faults(cluster)
        await all_belong(cluster)

    unstarted(story, seed, SIX)


@pytest.mark.sampled
@pytest.mark.seeds(12, sample=1)
@pytest.mark.parametrize("way", ["dns", "join", "own"])
def test_restored_node_in_a_crash_loop_is_not_missed(way: str, seed: int) -> None:
    """The node with the data lives only for moments, and the empty ones restart and forget it."""

    async def story(cluster: SimulatedCluster) -> None:
        configure(cluster, way, FIVE)
        cluster_id = await found_alone(cluster, "n5")
        restored = cluster.machines["n5"]
        random = cluster.random
        cluster.always_listed = ("n5",)
        for _ in range(6):
            restored.crash()
            await start_in_disorder(cluster, list(FIVE[:4]), random)
            await start(cluster, restored)
            await asyncio.sleep(0.3 * random.random() ** 3)
        restored.crash()
        await only_restored_cluster(cluster, cluster_id)

    unstarted(story, seed, FIVE)
