"""Membership of a whole cluster when nodes die, flap, are isolated, leave and are replaced."""

import asyncio
from random import Random
from typing import Any

import pytest

from distlog.errors import MembershipChangeRefused, NoLeader, OutcomeUnknown
from tests.simulation.load import Load, Trickle
from tests.simulation.member_changes import voters
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, followers, records_of, simulated, wait_for_leader

ALIKE: dict[str, Any] = {"expect": 3, "spares": ("n4",), "dead_after_s": 10.0}
GROWN: dict[str, Any] = {
    "names": ("n1", "n2", "n3"),
    "is_fixed": False,
    "spares": ("n4",),
    "dead_after_s": 10.0,
}


async def complete(cluster: SimulatedCluster, *names: str) -> None:
    assert await cluster.wait_until(lambda: voters(cluster) == list(names), f"{names} vote")


async def start(cluster: SimulatedCluster, name: str) -> Machine:
    machine = cluster.machines[name]
    cluster.unused.discard(name)
    await machine.start()
    return machine


def other_than_leader(cluster: SimulatedCluster) -> Machine:
    leader = cluster.leader()
    return next(
        each for each in cluster.machines.values() if each.node is not None and each is not leader
    )


@pytest.mark.parametrize("options", [ALIKE, GROWN], ids=["target 3", "no target"])
def test_dead_node_is_replaced_by_joiner(options: dict[str, Any]) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await complete(cluster, "n1", "n2", "n3")
        load = Load(cluster, pause_s=0.05)
        working = asyncio.ensure_future(load.run())
        dead = other_than_leader(cluster)
        await asyncio.sleep(5.0)
        await load.burst(0.5)
        dead.crash()
        cluster.unused.add(dead.name)
        # Wait until all nodes know that it has failed.
        await asyncio.sleep(8.0)
        await load.burst(2.0)
        await start(cluster, "n4")
        left = sorted({"n1", "n2", "n3", "n4"} - {dead.name})
        assert await cluster.wait_until(lambda: "n4" in voters(cluster), "n4 votes")
        await complete(cluster, *left)
        await load.stop(working)
        assert len(load.acknowledged) > 50
        log = await wait_for_leader(cluster)
        await log.reads.confirm()
        kept = await records_of(log)
        assert [record for record in kept if record not in load.unknown] == load.acknowledged

    simulated(story, **options)


@run_by(simulated, **ALIKE)
async def test_unreplaced_dead_node_stays_with_reason(cluster: SimulatedCluster) -> None:
    await complete(cluster, "n1", "n2", "n3")
    dead = other_than_leader(cluster)
    dead.crash()
    await asyncio.sleep(60.0)
    assert voters(cluster) == ["n1", "n2", "n3"]
    (planned,) = (await wait_for_leader(cluster)).status().planned
    assert (planned.change, planned.node_id) == ("keep", dead.name)
    assert planned.waits_for == "it to come back: there is no spare"
    await dead.start()
    await asyncio.sleep(10.0)
    assert (await wait_for_leader(cluster)).status().planned == ()


@run_by(simulated, **ALIKE)
async def test_rolling_crash_with_lossy_gossip_keeps_voters(cluster: SimulatedCluster) -> None:
    """Three in ten gossip messages are lost."""
    await complete(cluster, "n1", "n2", "n3")
    await cluster.wait_until(lambda: _index(cluster) > 1, "the target is written down")
    index = _index(cluster)
    losses = Random(7)
    for machine in list(cluster.machines.values())[:3]:
        _lose_gossip(machine, losses)
        machine.crash()
        await asyncio.sleep(30.0)
        await machine.start()
        _lose_gossip(machine, losses)
        await wait_for_leader(cluster)
        await asyncio.sleep(5.0)
    assert voters(cluster) == ["n1", "n2", "n3"]
    assert _index(cluster) == index, "no configuration was written"


def _index(cluster: SimulatedCluster) -> int:
    configuration = cluster.configuration()
    return configuration.raft_index if configuration is not None else 0


def _lose_gossip(machine: Machine, losses: Random) -> None:
    assert machine.node is not None
    discovery = machine.node.discovery
    receive = discovery.frame_received

    def received(node_id: str, payload: bytes) -> str:
        return "" if losses.random() < 0.3 else receive(node_id, payload)

    discovery.frame_received = received  # type: ignore[method-assign]


@run_by(simulated, **ALIKE)
async def test_flapping_node_keeps_its_vote(cluster: SimulatedCluster) -> None:
    await complete(cluster, "n1", "n2", "n3")
    await start(cluster, "n4")
    flapping = other_than_leader(cluster)
    for _ in range(8):
        flapping.crash()
        await asyncio.sleep(9.0)
        await flapping.start()
        await asyncio.sleep(4.0)
    assert voters(cluster) == ["n1", "n2", "n3"]


def test_minority_acknowledges_and_removes_nothing() -> None:
    five = ("n1", "n2", "n3", "n4", "n5")

    async def story(cluster: SimulatedCluster) -> None:
        await complete(cluster, *five)
        old = await wait_for_leader(cluster)
        leader = cluster.leader()
        assert leader is not None
        minority = {leader.name, next(name for name in five if name != leader.name)}
        cluster.network.partition(minority, set(five) - minority)
        lost = old.writes.propose_append(DEFAULT, block(b"of the minority"))
        majority = [each for name, each in cluster.machines.items() if name not in minority]

        def leads() -> bool:
            return any(each.log is not None and each.log.is_leader for each in majority)

        assert await cluster.wait_until(leads, "the majority leads itself")
        # Wait until long after the others count as dead.
        await asyncio.sleep(60.0)
        assert not lost.done() or lost.exception() is not None
        assert voters(cluster) == list(five)
        cluster.network.heal()
        again = await wait_for_leader(cluster)
        await again.writes.propose_append(DEFAULT, block(b"of all"))
        assert b"of the minority" not in await records_of(again)

    simulated(story, names=five, dead_after_s=10.0, is_fixed=False)


@pytest.mark.parametrize("leads", [False, True])
@run_by(simulated, **ALIKE)
async def test_leave_under_load_loses_no_write(cluster: SimulatedCluster, *, leads: bool) -> None:
    await complete(cluster, "n1", "n2", "n3")
    load = Load(cluster, pause_s=0.05)
    working = asyncio.ensure_future(load.run())
    await asyncio.sleep(2.0)
    await load.burst(1.0)
    leaving = cluster.leader() if leads else other_than_leader(cluster)
    assert leaving is not None
    assert leaving.node is not None
    assert leaving.process is not None
    process = leaving.node.leaving
    await leaving.process.run(process.leave())
    assert process.left.done()
    await complete(cluster, *sorted({"n1", "n2", "n3"} - {leaving.name}))
    await leaving.stop()
    cluster.unused.add(leaving.name)
    await asyncio.sleep(20.0)
    await load.stop(working)
    log = await wait_for_leader(cluster)
    await log.reads.confirm()
    kept = await records_of(log)
    assert [record for record in kept if record not in load.unknown] == load.acknowledged
    assert not load.unknown
    assert log.status().planned == ()


async def a_leader_dies(
    cluster: SimulatedCluster, delay_ms: float, away_s: float, timeout_s: float
) -> tuple[Machine, asyncio.Future[None]]:
    """Let a follower leave, and kill and restart the leader meanwhile.

    Return the follower and the result of its leave.
    """
    leading = cluster.leader()
    leaving = other_than_leader(cluster)
    assert leading is not None
    assert leaving.node is not None
    assert leaving.process is not None
    asked = leaving.process.create_task(leaving.node.leaving.leave(timeout_s))
    await asyncio.sleep(delay_ms / 1000)
    leading.crash()
    await asyncio.sleep(away_s)
    await leading.start()
    await asyncio.wait([asked])
    return leaving, asked


# The kill comes before the removal is requested, when only the dead leader has it, when another
# node has it too, and after its commit.
@pytest.mark.sampled
@pytest.mark.parametrize("delay_ms", [0.25, 0.5, 0.75, 1, 1.5, 2, 2.5, 5])
@pytest.mark.parametrize("is_back_in_time", [True, False])
@run_by(simulated, **ALIKE)
async def test_leave_result_is_true_despite_crashes(
    cluster: SimulatedCluster, *, delay_ms: float, is_back_in_time: bool
) -> None:
    await complete(cluster, "n1", "n2", "n3")
    load = Load(cluster, pause_s=0.05)
    working = asyncio.ensure_future(load.run())
    await asyncio.sleep(2.0)
    await load.burst(0.5)
    away_s, timeout_s = (3.0, 20.0) if is_back_in_time else (6.0, 5.0)
    leaving, asked = await a_leader_dies(cluster, delay_ms, away_s, timeout_s)
    assert leaving.node is not None
    assert leaving.process is not None
    process = leaving.node.leaving
    problem = asked.exception()
    if isinstance(problem, OutcomeUnknown) and not is_back_in_time:
        # The entry may be in the next leader's log, and no node contacts a removed one.
        # Asking again resolves that.
        await asyncio.sleep(10.0)
        await leaving.process.run(process.leave())
    elif problem is not None:
        # A new leader refuses while the dead one is needed for a majority of the remaining voters.
        is_refused = isinstance(problem, MembershipChangeRefused)
        assert is_refused or (isinstance(problem, NoLeader) and not is_back_in_time)
        assert not process.left.done()
        await complete(cluster, "n1", "n2", "n3")
    if process.left.done():
        await leaving.stop()
        cluster.unused.add(leaving.name)
        await complete(cluster, *sorted({"n1", "n2", "n3"} - {leaving.name}))
    await load.stop(working)
    log = await wait_for_leader(cluster)
    await log.reads.confirm()
    kept = await records_of(log)
    assert [record for record in kept if record not in load.unknown] == load.acknowledged


@run_by(simulated, **ALIKE)
async def test_uncommitted_removal_is_not_reported_as_done(cluster: SimulatedCluster) -> None:
    """A removal may be lost with the leader, so the node must not stop permanently too early.

    The node would take its acknowledged records with it.
    """
    await complete(cluster, "n1", "n2", "n3")
    leading = cluster.leader()
    leaving = other_than_leader(cluster)
    assert leading is not None
    assert leaving.node is not None
    assert leaving.process is not None
    process = leaving.node.leaving
    apart = {"n1", "n2", "n3"} - {leading.name, leaving.name}
    cluster.network.partition(sorted(apart), [leading.name, leaving.name])
    # The second caller asks during the removal.
    # Its response says nothing about the first request.
    asked = [leaving.process.create_task(process.leave(5.0)) for _ in range(2)]
    await asyncio.wait(asked)
    assert [type(each.exception()) for each in asked] == [OutcomeUnknown] * 2
    assert not process.left.done()
    cluster.network.heal()
    await leaving.process.run(process.leave())
    assert process.left.done()
    await leaving.stop()
    cluster.unused.add(leaving.name)
    await complete(cluster, *sorted({"n1", "n2", "n3"} - {leaving.name}))


def test_leave_is_refused_if_quorum_would_be_lost() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await complete(cluster, "n1", "n2", "n3")
        leaving, gone = (each for each in followers(cluster) if each.node is not None)
        assert leaving.node is not None
        gone.crash()
        await asyncio.sleep(5.0)
        with pytest.raises(MembershipChangeRefused, match="start the others first"):
            await leaving.node.leaving.leave()
        assert len(voters(cluster)) == 3

    simulated(story, **ALIKE)

    async def alone(cluster: SimulatedCluster) -> None:
        await wait_for_leader(cluster)
        node = cluster.machines["n1"].node
        assert node is not None
        with pytest.raises(MembershipChangeRefused, match="only voter: stop it"):
            await node.leaving.leave()

    simulated(alone, names=("n1",), is_fixed=False)


@pytest.mark.parametrize("leads", [False, True])
@run_by(simulated, **ALIKE)
async def test_node_that_left_gossip_is_removed_by_others(
    cluster: SimulatedCluster, *, leads: bool
) -> None:
    await complete(cluster, "n1", "n2", "n3")
    await asyncio.sleep(5.0)
    leaving = cluster.leader() if leads else other_than_leader(cluster)
    assert leaving is not None
    assert leaving.node is not None
    discovery = leaving.node.discovery.backend
    assert discovery is not None
    await discovery.leave()
    await asyncio.sleep(2.0)
    assert len(voters(cluster)) == 3, "it still answers"
    assert cluster.leader() is not leaving
    leaving.crash()
    cluster.unused.add(leaving.name)
    await complete(cluster, *sorted({"n1", "n2", "n3"} - {leaving.name}))


@pytest.mark.seeds(5)
def test_random_faults_end_with_three_voters_no_loss(seed: int) -> None:
    """Crashes, power cuts, partitions and lost gossip, with two spares and quick replacement."""
    random = Random(seed)

    async def story(cluster: SimulatedCluster) -> None:
        await complete(cluster, "n1", "n2", "n3")
        for name in ("n4", "n5"):
            await start(cluster, name)
        trickle = Trickle(cluster)
        working = asyncio.ensure_future(trickle.run())
        machines = list(cluster.machines.values())
        for _ in range(25):
            await asyncio.sleep(6 * random.random())
            machine = random.choice(machines)
            if machine.node is None:
                await machine.start()
                if random.random() < 0.5:
                    _lose_gossip(machine, random)
            elif random.random() < 0.5 and sum(each.node is not None for each in machines) > 3:
                machine.crash()
            elif random.random() < 0.3:
                part = {each.name for each in random.sample(machines, 2)}
                cluster.network.partition(part, {each.name for each in machines} - part)
                await asyncio.sleep(8 * random.random())
                cluster.network.heal()
            configuration = cluster.configuration()
            assert configuration is None or len(configuration.voters) >= 3
        for machine in machines:
            if machine.node is None:
                await machine.start()
            if cluster.configuration() is not None:
                await _empty_the_removed(cluster)
        await wait_for_leader(cluster)
        assert await cluster.wait_until(lambda: len(voters(cluster)) >= 3, "three vote")
        await trickle.stop(working)
        log = await wait_for_leader(cluster)
        await log.reads.confirm()
        kept = await records_of(log)
        assert [each for each in kept if each in set(trickle.acknowledged)] == trickle.acknowledged
        assert len(trickle.acknowledged) > 50

    simulated(story, seed=seed, expect=3, spares=("n4", "n5"), dead_after_s=4.0)


async def _empty_the_removed(cluster: SimulatedCluster) -> None:
    """Wipe and restart removed nodes, as an operator would."""
    configuration = cluster.configuration()
    assert configuration is not None
    for machine in cluster.machines.values():
        if machine.node is not None and machine.name not in configuration.members:
            machine.crash()
            machine.wipe()
            await machine.start()
