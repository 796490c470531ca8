"""Leadership in a simulated cluster: harmless faults, failover, and transfers."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from distlog.cluster.raft.rules import complete_rules
from distlog.errors import (
    LeadershipNotTransferred,
    NoLeader,
    NotLeader,
)
from tests.simulation.load import Load
from tests.support.missing_rules import without
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import (
    THREE,
    block,
    followers,
    log_of,
    records_of,
    simulated,
    wait_for_leader,
)

# The default of RaftSettings, which the simulation does not change.
ELECTION_MAX_S = 1.2
# Longer than any election timeout, but below the 6 s after which a silent connection is closed.
AWAY_S = 5.0


@contextmanager
def unchanged(cluster: SimulatedCluster) -> Iterator[None]:
    """Assert that no leader and no term changes within the block."""

    def state() -> dict[str, tuple[str, int]]:
        logs = {name: log_of(machine) for name, machine in cluster.machines.items()}
        return {name: (log.status().role, log.status().term) for name, log in logs.items()}

    before = state()
    yield
    assert state() == before


async def settled_leader(cluster: SimulatedCluster) -> Machine:
    """Wait until all nodes know the leader; return it."""
    await wait_for_leader(cluster)

    def agreed() -> bool:
        statuses = [log_of(machine).status() for machine in cluster.machines.values()]
        return len({(status.leader_id, status.term) for status in statuses}) == 1

    assert await cluster.wait_until(agreed, "all know the leader")
    leader = cluster.leader()
    assert leader is not None
    return leader


# --- Harmless faults ------------------------------------------------------------------------------


def cut_off_and_back(cluster: SimulatedCluster, name: str) -> None:
    cluster.network.partition([name], [other for other in THREE if other != name])


@run_by(simulated)
async def test_returning_node_changes_no_term(cluster: SimulatedCluster) -> None:
    leader = await settled_leader(cluster)
    away = followers(cluster)[0]
    with unchanged(cluster):
        cut_off_and_back(cluster, away.name)
        await asyncio.sleep(AWAY_S)
        await log_of(leader).writes.propose_append(DEFAULT, block(b"meanwhile"))
        cluster.network.heal()
        await asyncio.sleep(AWAY_S)
        assert await records_of(log_of(away)) == [b"meanwhile"]


def test_without_pre_vote_returner_deposes_leader() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        leader = await settled_leader(cluster)
        term = log_of(leader).status().term
        cut_off_and_back(cluster, followers(cluster)[0].name)
        await asyncio.sleep(AWAY_S)
        cluster.network.heal()
        await asyncio.sleep(AWAY_S)
        assert log_of(leader).status().term > term

    simulated(story, rules=without("pre_vote"))


@run_by(simulated)
async def test_return_after_connection_timeout_is_harmless(cluster: SimulatedCluster) -> None:
    await settled_leader(cluster)
    away = followers(cluster)[0]
    with unchanged(cluster):
        cut_off_and_back(cluster, away.name)
        await asyncio.sleep(30.0)
        cluster.network.heal()
        await asyncio.sleep(AWAY_S)


@pytest.mark.parametrize("way", ["hears nothing", "is not heard"])
@run_by(simulated)
async def test_one_way_partition_of_follower_is_harmless(
    cluster: SimulatedCluster, *, way: str
) -> None:
    await settled_leader(cluster)
    away = followers(cluster)[0]
    with unchanged(cluster):
        for other in THREE:
            if other != away.name and way == "hears nothing":
                cluster.network.block(other, away.name)
            elif other != away.name:
                cluster.network.block(away.name, other)
        await asyncio.sleep(AWAY_S)
        cluster.network.heal()
        await asyncio.sleep(AWAY_S)


@run_by(simulated)
async def test_broken_follower_connection_is_harmless(cluster: SimulatedCluster) -> None:
    leader = await settled_leader(cluster)
    with unchanged(cluster):
        for _ in range(20):
            cluster.network.break_connections(leader.name, followers(cluster)[0].name)
            await asyncio.sleep(0.5)


# --- Failover -------------------------------------------------------------------------------------


@pytest.mark.seeds(8)
def test_killed_leader_is_replaced_at_once(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        leader = await settled_leader(cluster)
        died_at = cluster.loop.time()
        leader.kill()
        await cluster.wait_until(lambda: cluster.leader() is not None, "another leader", 2.0)
        assert cluster.loop.time() - died_at < 0.5

    simulated(story, seed=seed)


@run_by(simulated)
async def test_powerless_leader_is_replaced_after_timeout(cluster: SimulatedCluster) -> None:
    leader = await settled_leader(cluster)
    died_at = cluster.loop.time()
    leader.crash()
    await cluster.wait_until(lambda: cluster.leader() is not None, "another leader", 5.0)
    assert 0.5 < cluster.loop.time() - died_at < 2 * ELECTION_MAX_S


@pytest.mark.parametrize("way", ["both", "hears nothing", "is not heard"])
@run_by(simulated)
async def test_isolated_leader_steps_down_and_is_replaced(
    cluster: SimulatedCluster, *, way: str
) -> None:
    deposed = await settled_leader(cluster)
    others = followers(cluster)
    cut_at = cluster.loop.time()
    for other in others:
        if way in ("both", "hears nothing"):
            cluster.network.block(other.name, deposed.name)
        if way in ("both", "is not heard"):
            cluster.network.block(deposed.name, other.name)
    stepped_down = await cluster.wait_until(
        lambda: log_of(deposed).status().role != "leader", "the leader steps down"
    )
    assert stepped_down
    assert cluster.loop.time() - cut_at < 2 * ELECTION_MAX_S + 0.2
    # If it still hears the other nodes, it may know the new leader by now.
    refusals = (NoLeader, NotLeader) if way == "is not heard" else NoLeader
    with pytest.raises(refusals):
        log_of(deposed).writes.propose_append(DEFAULT, block(b"x"))
    replaced = await cluster.wait_until(
        lambda: any(log_of(other).is_leader for other in others), "another one leads", 5.0
    )
    assert replaced
    cluster.network.heal()
    await settled_leader(cluster)


@run_by(simulated)
async def test_leader_with_majority_stays(cluster: SimulatedCluster) -> None:
    await settled_leader(cluster)
    followers(cluster)[0].crash()
    leader = cluster.leader()
    assert leader is not None
    term = log_of(leader).status().term
    await asyncio.sleep(10 * ELECTION_MAX_S)
    assert (log_of(leader).is_leader, log_of(leader).status().term) == (True, term)


# --- Transfers ------------------------------------------------------------------------------------


@pytest.mark.seeds(4)
def test_transfers_under_load_fail_no_append(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await settled_leader(cluster)
        loads = [Load(cluster) for _ in range(3)]
        tasks = [asyncio.ensure_future(load.run()) for load in loads]
        for _ in range(6):
            leader = await settled_leader(cluster)
            target = followers(cluster)[cluster.random.randrange(2)].name
            assert await log_of(leader).admin.transfer_leadership(target) == target
            await asyncio.sleep(0.2)
        for load, task in zip(loads, tasks, strict=True):
            await load.stop(task)
            assert not load.unknown, "what was proposed is answered before the hand-over"
            assert load.refused, "the load went on meanwhile"
            assert len(load.acknowledged) > 50
            assert load.gap_s < 0.6
        assert cluster.counts["elections"] == 7, "an election for each hand-over and the first"

    simulated(story, seed=seed)


@run_by(simulated)
async def test_stopping_leader_transfers_first(cluster: SimulatedCluster) -> None:
    leader = await settled_leader(cluster)
    load = Load(cluster)
    task = asyncio.ensure_future(load.run())
    await asyncio.sleep(0.2)
    await leader.stop()
    # The node has won, but on a slow disk it needs a moment before it reports that it leads.
    assert await cluster.wait_until(
        lambda: cluster.leader() not in (None, leader), "another one leads", 0.25
    )
    await asyncio.sleep(0.2)
    await load.stop(task)
    assert not load.unknown
    assert load.gap_s < 0.3


@run_by(simulated)
async def test_transfer_to_isolated_node_only_pauses(cluster: SimulatedCluster) -> None:
    leader = await settled_leader(cluster)
    target = followers(cluster)[0].name
    load = Load(cluster)
    task = asyncio.ensure_future(load.run())
    cluster.network.block(leader.name, target)
    with pytest.raises(LeadershipNotTransferred, match=target):
        await log_of(leader).admin.transfer_leadership(target)
    assert log_of(leader).is_leader
    count = len(load.acknowledged)
    await asyncio.sleep(0.5)
    await load.stop(task)
    assert len(load.acknowledged) > count
    assert not load.unknown


@pytest.mark.parametrize("is_busy", [False, True])
@run_by(simulated)
async def test_transfer_to_a_distant_voter_succeeds(cluster, *, is_busy):
    leader = await settled_leader(cluster)
    target = followers(cluster)[0].name
    for other in cluster.machines.keys() - {target}:
        cluster.network.set_delay(other, target, 0.3, 0.3)
        cluster.network.set_delay(target, other, 0.3, 0.3)
    await asyncio.sleep(3)
    if is_busy:
        await log_of(leader).writes.propose_append(DEFAULT, block(b"in flight"))
    assert await log_of(leader).admin.transfer_leadership(target) == target


@run_by(simulated)
async def test_waiting_appends_fail_naming_new_leader(cluster: SimulatedCluster) -> None:
    leader = await settled_leader(cluster)
    target = followers(cluster)[0].name
    transfer = asyncio.ensure_future(log_of(leader).admin.transfer_leadership(target))
    await asyncio.sleep(0)
    waiting: asyncio.Future[Any] = log_of(leader).writes.propose_append(DEFAULT, block(b"waits"))
    with pytest.raises(NotLeader) as refusal:
        await waiting
    assert refusal.value.leader_id == target
    assert await transfer == target
    assert await records_of(log_of(cluster.machines[target])) == []


@run_by(simulated, names=("n1",), rules=complete_rules)
async def test_single_node_cannot_transfer(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    with pytest.raises(LeadershipNotTransferred, match="no other voter"):
        await log.admin.transfer_leadership()
    assert await log.admin.transfer_leadership("n1") == "n1"
    assert (await log.writes.propose_append(DEFAULT, block(b"x"))).base_offset == 0
