"""Nodes that acknowledge before they sync: kills lose no acknowledged record.

The checks detect the losses from power cuts.

Whatever a power cut loses, no term has two leaders, and the surviving nodes have the same log.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import cache
from itertools import accumulate

import pytest

from distlog.cluster.raft.pysyncobj_adapter import Library
from distlog.storage.journal.durability import Durability
from distlog.storage.journal.sync import FLUSH_INTERVAL_S
from tests.simulation.campaign import describe
from tests.simulation.schedule import Run, simulate
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import (
    THREE,
    block,
    followers,
    log_of,
    records_of,
    settled,
    simulated,
    wait_for_leader,
)
from tests.support.virtual_loop import VirtualLoop

FIVE = ("n1", "n2", "n3", "n4", "n5")
OS = Durability.OS
FSYNC = Durability.FSYNC
# Durability OS on all nodes; on the first and third; on all but the first.
DURABILITIES = ((OS,), (OS, FSYNC), (FSYNC, OS, OS))
# The number of schedules in which power cuts may lose acknowledged entries.
CUT_SEED_COUNT = 20
# Failures that no run may have, and those that losing unsynced acknowledged entries may cause.
NEVER = (
    "one leader per term",
    "log matching",
    "equal:",
    "the schedule failed",
    "doubled",
    "reordered",
)
LOST = "is not there"
# Matches "the leader conflicts with" and "the leader disagrees about".
REFUSED = "applied entry"


# --- Random schedules -----------------------------------------------------------------------------


@cache
def killed(seed: int) -> Run:
    return simulate(seed, durabilities=DURABILITIES[seed % len(DURABILITIES)], power_cuts=False)


@cache
def cut(seed: int) -> Run:
    return simulate(seed, durabilities=(OS,))


@pytest.mark.sampled
@pytest.mark.seeds(30, sample=len(DURABILITIES))
def test_kills_alone_violate_no_invariant(seed: int) -> None:
    run = killed(seed)
    print(describe(run))
    assert not run.failures, "\n".join(run.failures)
    assert run.counts["acknowledged"] > 0


@pytest.mark.full
def test_schedules_kill_nodes_with_unsynced_acks() -> None:
    counts = (killed(seed).counts["crashes with unsynced promises"] for seed in range(6))
    assert any(total > 6 for total in accumulate(counts))


def harm(run: Run) -> list[str]:
    """Return the failures that lost records do not explain."""
    return [
        failure
        for failure in run.failures
        if any(each in failure for each in NEVER)
        or ("stopped itself" in failure and REFUSED not in failure)
    ]


@pytest.mark.sampled
@pytest.mark.seeds(CUT_SEED_COUNT, sample=3)
def test_power_cuts_keep_one_leader_and_equal_logs(seed: int) -> None:
    assert harm(cut(seed)) == []


def test_checks_detect_losses_from_power_cuts() -> None:
    for violation in (LOST, "state machine safety"):
        failures = (failure for seed in range(CUT_SEED_COUNT) for failure in cut(seed).failures)
        assert any(violation in failure for failure in failures), violation


# --- Scenarios ------------------------------------------------------------------------------------


def story(
    body: Callable[[SimulatedCluster], Awaitable[None]], names: tuple[str, ...] = THREE
) -> list[str]:
    """Run a scenario with durability OS; return the failures of the cluster's own checks."""

    async def run() -> list[str]:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        # The test controls all checkpoints but the first.
        cluster = SimulatedCluster(
            loop, 1, names=names, durabilities=(OS,), checkpoint_interval_s=1000.0
        )
        await cluster.start()
        await body(cluster)
        return cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(run())


async def append(cluster: SimulatedCluster, *records: bytes) -> None:
    """Append records one by one, each acknowledged."""
    for record in records:
        log = await wait_for_leader(cluster)
        await log.writes.propose_append(DEFAULT, block(record))


async def until_synced(cluster: SimulatedCluster) -> None:
    """Wait until all acknowledged entries are synced.  The sync timer alone must achieve that."""
    watch = cluster.watch
    synced_by = cluster.loop.time() + 2 * FLUSH_INTERVAL_S
    assert await cluster.wait_until(
        lambda: not any(watch.is_unsynced(name) for name in cluster.names), "all is synced"
    )
    assert cluster.loop.time() < synced_by


def lose_everything_unsynced(machines: Iterable[Machine]) -> None:
    """Cut the power of machines, keeping only their synced data."""
    for machine in machines:
        machine._die(machine.disk.crash_keeping([]))


async def restarted(cluster: SimulatedCluster) -> list[list[bytes]]:
    """Restart all nodes; return each one's records once all have the same number."""
    await cluster.restart_all()
    await append(cluster, b"after")

    def is_level() -> bool:
        logs = [machine.log for machine in cluster.machines.values()]
        return len({log.status().applied_index if log else -1 for log in logs}) == 1

    assert await cluster.wait_until(is_level, "all have applied the same")
    return [await records_of(log_of(machine)) for machine in cluster.machines.values()]


def test_early_power_cut_of_all_loses_acked_record() -> None:
    async def body(cluster: SimulatedCluster) -> None:
        await append(cluster, b"early")
        await until_synced(cluster)
        await append(cluster, b"late")
        lose_everything_unsynced(cluster.machines.values())
        assert await restarted(cluster) == [[b"early", b"after"]] * 3

    failures = story(body)
    assert failures, "what was applied before and after differs"
    assert all("state machine safety" in failure for failure in failures)


def test_late_power_cut_of_all_loses_nothing() -> None:
    async def body(cluster: SimulatedCluster) -> None:
        await append(cluster, b"early", b"late")
        await until_synced(cluster)
        lose_everything_unsynced(cluster.machines.values())
        assert await restarted(cluster) == [[b"early", b"late", b"after"]] * 3

    assert story(body) == []


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_power_cut_of_one_node_loses_nothing(
    role: str,
) -> None:
    async def body(cluster: SimulatedCluster) -> None:
        records = [b"%d" % number for number in range(50)]
        await append(cluster, *records)
        await settled(cluster, len(records))
        leader = cluster.leader()
        assert leader is not None
        victim = leader if role == "leader" else followers(cluster)[0]
        assert cluster.watch.is_unsynced(victim.name)
        lose_everything_unsynced([victim])
        assert await restarted(cluster) == [[*records, b"after"]] * 3

    assert story(body) == []


def test_diverging_node_stops_and_later_follows() -> None:
    """A record is on two of three nodes.  One of them loses power, and the other is isolated."""

    async def body(cluster: SimulatedCluster) -> None:
        await append(cluster, b"early")
        await settled(cluster, 1)
        await until_synced(cluster)
        leader = cluster.leader()
        assert leader is not None
        behind, cut = followers(cluster)
        cluster.network.partition([behind.name], [leader.name, cut.name])
        await append(cluster, b"late")
        cluster.network.heal()
        cluster.network.partition([leader.name], [behind.name, cut.name])
        lose_everything_unsynced([cut])
        await cut.start()
        others = [behind, cut]

        def is_succeeded() -> bool:
            return any(machine.log is not None and machine.log.is_leader for machine in others)

        assert await cluster.wait_until(is_succeeded, "another leader")
        (successor,) = [each for each in others if each.log is not None and each.log.is_leader]
        await log_of(successor).writes.propose_append(DEFAULT, block(b"instead"))
        assert leader.node is not None
        failed = leader.node.failed
        cluster.network.heal()
        assert await cluster.wait_until(failed.done, "the old leader stops")
        assert REFUSED in str(failed.exception())
        leader.kill()
        assert await restarted(cluster) == [[b"early", b"instead", b"after"]] * 3

    assert harm_of(story(body)) == []


async def an_acknowledgement_of_what_is_lost(cluster: SimulatedCluster) -> None:
    """Five nodes.

    One acknowledges an entry, loses it, and is isolated.
    Then another acknowledges it, which makes three with the leader.
    """
    await append(cluster, b"early")
    await settled(cluster, 1)
    await until_synced(cluster)
    leader = cluster.leader()
    assert leader is not None
    victim, other, *rest = followers(cluster)
    apart = [[each.name] for each in (other, *rest)]
    cluster.network.partition([leader.name, victim.name], *apart)
    late = log_of(leader).writes.propose_append(DEFAULT, block(b"late"))
    raft = leader.replica.raft
    index = raft.commit_index + 1

    def has_acknowledged(machine: Machine) -> bool:
        return bool((raft.followers.get(machine.name).match_index or 0) >= index)

    assert await cluster.wait_until(lambda: has_acknowledged(victim), "it acknowledges")
    lose_everything_unsynced([victim])
    cluster.network.partition([victim.name], [leader.name])
    cluster.network.break_connections(victim.name, leader.name)
    assert await cluster.wait_until(
        lambda: victim.name not in raft.replicas.reachable, "the leader sees that it is gone"
    )
    await victim.start()
    cluster.network.heal()
    cluster.network.partition([leader.name, other.name], [victim.name], *apart[1:])
    assert await cluster.wait_until(lambda: has_acknowledged(other), "another one acknowledges")
    assert await cluster.wait_until(
        lambda: late.done() or not raft.is_leader, "it is committed, or the leader gives up"
    )
    cluster.network.heal()
    assert await cluster.wait_until(late.done, "its fate is known")
    # Under the next leader, the record is on all nodes or on none.
    late.exception()


def test_leader_discounts_acks_of_lost_voter() -> None:
    async def body(cluster: SimulatedCluster) -> None:
        await an_acknowledgement_of_what_is_lost(cluster)
        records = await restarted(cluster)
        assert records == [records[0]] * len(cluster.machines)

    assert story(body, FIVE) == []


def test_counting_lost_acks_commits_with_minority(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Library, "forget_match", lambda *_: None)
    failures = story(an_acknowledgement_of_what_is_lost, FIVE)
    assert any("which 2 of 5 disks have" in failure for failure in failures), failures


def harm_of(failures: list[str]) -> list[str]:
    run = Run(0)
    run.failures = failures
    return harm(run)


@run_by(simulated, durabilities=(OS,), checkpoint_interval_s=0.2)
async def test_checkpoint_under_load_waits_for_sync(cluster: SimulatedCluster) -> None:
    """This holds under constant writes too, when some entries are always unsynced."""
    machines = cluster.machines.values()
    await append(cluster, *(b"%d" % number for number in range(400)))
    indexes = [log_of(machine).status().checkpoint_index for machine in machines]
    assert min(indexes) > 1
    assert all(cluster.watch.is_unsynced(machine.name) for machine in machines)
    lose_everything_unsynced(machines)
    await cluster.restart_all()
    # A checkpoint ahead of its journal would prevent a node from starting.
    assert [machine.node is not None for machine in machines] == [True] * 3


def test_clean_stop_leaves_nothing_unsynced() -> None:
    async def body(cluster: SimulatedCluster) -> None:
        await append(cluster, b"early", b"late")
        for machine in cluster.machines.values():
            await machine.stop()
            machine.disk = machine.disk.crash_keeping([])
        assert await restarted(cluster) == [[b"early", b"late", b"after"]] * 3

    assert story(body) == []
