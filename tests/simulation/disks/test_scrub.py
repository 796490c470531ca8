"""Disk corruption is detected, and repaired from a peer while the cluster keeps working."""

from collections.abc import Awaitable, Callable

import pytest

from distlog.cluster.reads.status import Consistency, ScrubStatus
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.snapshot.scrub import ScrubSettings
from distlog.errors import CorruptBatch
from distlog.storage.segment_files import SUFFIXES
from tests.simulation.short_journals import LIMITS, append_many
from tests.simulation.short_journals import simulated as simulated_with_copies
from tests.support.partitions import partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import followers, log_of, records_of, wait_for_leader

OFTEN = ScrubSettings(interval_s=5.0, rate_max=64 << 20)
NEVER = ScrubSettings(interval_s=0)
# A pass checks about one record each second.
SLOW = ScrubSettings(interval_s=5.0, rate_max=8000)


def simulated(story: Callable[[SimulatedCluster], Awaitable[None]], scrub: ScrubSettings) -> None:
    simulated_with_copies(story, scrub=scrub)


def rot(machine: Machine, topic_id: int, base_offset: int, suffix: str, position: int) -> None:
    """Flip a bit in a segment's file under a running node."""
    path = f"data/groups/0/topics/{topic_id:020d}/{base_offset:020d}{suffix}"
    file = machine.disk.open(path)
    file.write_at(position, [bytes([file.read_at(position, 1)[0] ^ 4])])
    file.close()


def lose(machine: Machine, topic_id: int, base_offset: int, *suffixes: str) -> None:
    """Delete a segment's files from a stopped node."""
    machine.is_disk_damaged = True
    for suffix in suffixes:
        machine.disk.remove(f"data/groups/0/topics/{topic_id:020d}/{base_offset:020d}{suffix}")


async def with_events(
    cluster: SimulatedCluster, count: int
) -> tuple[ReplicatedLog, int, list[Machine]]:
    """Replicate records of one topic, about two per segment.

    Return the leader's log, the topic's id, and the followers.
    """
    log = await wait_for_leader(cluster)
    created = await log.admin.create_topic("events", LIMITS)
    await append_many(log, "events", count)
    for machine in followers(cluster):
        await log_of(machine).reads.confirm()
    return log, created.topic_id, followers(cluster)


def scrub_of(machine: Machine) -> ScrubStatus:
    assert machine.log is not None
    return machine.log.status().scrub


@pytest.mark.parametrize("suffix", SUFFIXES)
@run_by(simulated, OFTEN)
async def test_bit_flip_in_sealed_segment_is_repaired(
    cluster: SimulatedCluster, *, suffix: str
) -> None:
    log, topic_id, (victim, _) = await with_events(cluster, 20)
    starts = cluster.counts["starts"]
    rot(victim, topic_id, 2, suffix, 20)
    assert await cluster.wait_until(
        lambda: scrub_of(victim).repaired_count == 1, "it is replaced", 30.0
    )
    scrub = scrub_of(victim)
    assert (scrub.fault_count, scrub.damaged) == (1, ())
    assert await records_of(log_of(victim), "events") == await records_of(log, "events")
    assert cluster.counts["starts"] == starts


@run_by(simulated, NEVER)
async def test_damage_found_by_read_is_repaired_at_once(cluster: SimulatedCluster) -> None:
    log, topic_id, (victim, _) = await with_events(cluster, 20)
    rot(victim, topic_id, 4, ".log", 50)
    with pytest.raises(CorruptBatch):
        await log_of(victim).reads.read(partition_named("events"), 4, size_max=1)
    # The undamaged records stay readable meanwhile.
    assert (await log_of(victim).reads.read(partition_named("events"), 5, size_max=1))[
        0
    ].base_offset == 5
    assert await cluster.wait_until(
        lambda: scrub_of(victim).repaired_count == 1, "it is replaced", 5.0
    )
    assert await records_of(log_of(victim), "events") == await records_of(log, "events")


@run_by(simulated, OFTEN)
async def test_active_segment_is_repaired_once_sealed(cluster: SimulatedCluster) -> None:
    log, topic_id, (victim, _) = await with_events(cluster, 3)
    rot(victim, topic_id, 2, ".log", 50)
    assert await cluster.wait_until(lambda: len(scrub_of(victim).damaged) == 1, "it is said", 30.0)
    assert "byte 0" in scrub_of(victim).damaged[0]
    await append_many(log, "events", 4)
    assert await cluster.wait_until(
        lambda: scrub_of(victim).repaired_count == 1, "it is replaced", 30.0
    )


@run_by(simulated, OFTEN)
async def test_damaged_peer_is_skipped(cluster: SimulatedCluster) -> None:
    _, topic_id, (one, other) = await with_events(cluster, 20)
    for machine in (one, other):
        rot(machine, topic_id, 2, ".log", 100)
    assert await cluster.wait_until(
        lambda: scrub_of(one).repaired_count == scrub_of(other).repaired_count == 1,
        "both are replaced, from the leader",
        60.0,
    )


@run_by(simulated_with_copies, scrub=OFTEN, copy_rate_max=20 << 10)
async def test_peer_loss_only_delays_repair(cluster: SimulatedCluster) -> None:
    _, topic_id, (victim, _) = await with_events(cluster, 20)
    for _ in range(4):
        rot(victim, topic_id, 2, ".log", 100)
        assert await cluster.wait_until(lambda: bool(scrub_of(victim).damaged), "found", 30.0)
        for machine in cluster.machines.values():
            if machine is not victim:
                cluster.network.break_connections(machine.name, victim.name)
        await cluster.wait_until(lambda: not scrub_of(victim).damaged, "replaced", 40.0)
    assert scrub_of(victim).repaired_count == 4


def lost_of(machine: Machine) -> int:
    """Return how many segments of a node are set aside."""
    logs = [each.log for each in machine.replica.state_machine.partitions()]
    return sum(bool(segment.problem) for log in logs for segment in log.describe())


async def with_lost_segments(cluster: SimulatedCluster) -> Machine:
    """Prepare a stopped node that lacks two segments of one topic and a part of another."""
    _, topic_id, (victim, _) = await with_events(cluster, 30)
    await victim.stop()
    lose(victim, topic_id, 4, *SUFFIXES)
    lose(victim, topic_id, 6, ".log")
    store = victim.disk.open(f"data/groups/0/topics/{topic_id:020d}/{12:020d}.log")
    store.truncate(store.size() - 1)
    return victim


def test_lost_segments_are_reported_and_restored() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        victim = await with_lost_segments(cluster)
        await victim.start()
        assert await cluster.wait_until(lambda: len(scrub_of(victim).damaged) == 3, "it is said")
        for offset in (4, 6, 13):
            with pytest.raises(CorruptBatch):
                await log_of(victim).reads.read(partition_named("events"), offset, size_max=1)
        # Meanwhile the other records are readable, and the node takes part in the cluster.
        assert (await log_of(victim).reads.read(partition_named("events"), 8, size_max=1))[
            0
        ].base_offset == 8
        leading = cluster.leader()
        assert leading is not None
        await append_many(log_of(leading), "events", 5)
        assert await cluster.wait_until(
            lambda: scrub_of(victim).repaired_count == 3, "they are replaced", 60.0
        )
        assert scrub_of(victim).damaged == ()
        await log_of(victim).reads.confirm()
        assert await records_of(log_of(victim), "events") == await records_of(
            log_of(leading), "events"
        )
        # At the next start nothing is missing.
        await victim.stop()
        victim.is_disk_damaged = False
        await victim.start()

    # At this rate the copies take a while.
    simulated_with_copies(story, scrub=NEVER, copy_rate_max=20 << 10)


@run_by(simulated_with_copies, scrub=NEVER, copy_rate_max=5 << 10)
async def test_node_with_lost_segments_can_lead_safely(cluster: SimulatedCluster) -> None:
    victim = await with_lost_segments(cluster)
    await victim.start()
    leading = cluster.leader()
    assert leading is not None
    assert await cluster.wait_until(
        lambda: all(member.connected for member in log_of(victim).status().members),
        "it speaks with all",
    )
    await log_of(leading).admin.transfer_leadership(victim.name)
    assert lost_of(victim) > 0
    log = log_of(victim)
    assert await cluster.wait_until(lambda: log.is_leader, "it leads")
    await append_many(log, "events", 10)
    await log.admin.trim_topic(partition_named("events"), 7)
    assert await cluster.wait_until(
        lambda: scrub_of(victim).repaired_count >= 1 and not scrub_of(victim).damaged,
        "what is kept is replaced",
        60.0,
    )


@run_by(simulated_with_copies, scrub=NEVER, copy_rate_max=20 << 10)
async def test_crash_during_restore_keeps_progress(cluster: SimulatedCluster) -> None:
    victim = await with_lost_segments(cluster)
    await victim.start()
    for left in (2, 1, 0):
        assert await cluster.wait_until(
            lambda left=left: lost_of(victim) <= left,  # type: ignore[misc]
            "another one is replaced",
            60.0,
        )
        lost = lost_of(victim)
        victim.crash()
        await victim.start()
        assert lost_of(victim) <= lost


@run_by(simulated_with_copies, scrub=NEVER)
async def test_sole_node_continues_without_lost_segments(cluster: SimulatedCluster) -> None:
    victim = await with_lost_segments(cluster)
    others = [machine for machine in cluster.machines.values() if machine is not victim]
    for machine in others:
        await machine.stop()
    await victim.start()
    assert await cluster.wait_until(lambda: len(scrub_of(victim).damaged) == 3, "it is said")
    # No node has the segment.  The node retries from time to time, and serves the rest.
    files = victim.node.files if victim.node is not None else None
    assert files is not None
    assert await cluster.wait_until(
        lambda: files.scrub.counters["repairs_failed"] == 9, "it has tried", 40.0
    )
    found = await log_of(victim).reads.read(
        partition_named("events"), 8, size_max=1, consistency=Consistency.LOCAL
    )
    assert found[0].base_offset == 8
    for machine in others:
        await machine.start()
    assert await cluster.wait_until(lambda: not scrub_of(victim).damaged, "replaced", 60.0)


@run_by(simulated, NEVER)
async def test_two_damaged_nodes_repair_each_other(cluster: SimulatedCluster) -> None:
    log, topic_id, damaged = await with_events(cluster, 30)
    expected = await records_of(log, "events")
    leading = cluster.leader()
    assert leading is not None
    for machine in damaged:
        await machine.stop()
    await leading.stop()
    for machine, base_offsets in zip(damaged, ((2, 6, 10), (4, 8, 12)), strict=True):
        for base_offset in base_offsets:
            lose(machine, topic_id, base_offset, *SUFFIXES)
    # The only intact node stays down.
    # The two others are a majority that lacks six segments in total.
    for machine in damaged:
        await machine.start()
    assert await cluster.wait_until(
        lambda: all(scrub_of(machine).repaired_count == 3 for machine in damaged),
        "each has what the other had",
        60.0,
    )
    for machine in damaged:
        await log_of(machine).reads.confirm()
        assert await records_of(log_of(machine), "events") == expected
    await leading.start()


@run_by(simulated, SLOW)
async def test_repairs_do_not_wait_for_the_pass(cluster: SimulatedCluster) -> None:
    _, topic_id, (victim, _) = await with_events(cluster, 40)
    rot(victim, topic_id, 2, ".log", 50)
    assert await cluster.wait_until(lambda: scrub_of(victim).repaired_count == 1, "a repair")
    rot(victim, topic_id, 0, ".log", 50)
    with pytest.raises(CorruptBatch):
        await log_of(victim).reads.read(partition_named("events"), 0, size_max=1)
    assert await cluster.wait_until(lambda: scrub_of(victim).repaired_count == 2, "another one")
    assert scrub_of(victim).pass_count == 0


@run_by(simulated, SLOW)
async def test_pass_continues_after_a_crash(cluster: SimulatedCluster) -> None:
    _, topic_id, (victim, _) = await with_events(cluster, 30)
    assert await cluster.wait_until(lambda: scrub_of(victim).checked_size > 22 * 8000, "a part")
    victim.crash()
    await victim.start()
    assert await cluster.wait_until(lambda: scrub_of(victim).pass_count == 1, "the rest")
    assert 6 * 8000 < scrub_of(victim).checked_size < 20 * 8000
    rot(victim, topic_id, 0, ".log", 50)
    assert await cluster.wait_until(lambda: scrub_of(victim).repaired_count == 1, "a whole pass")


@run_by(simulated, NEVER)
async def test_known_damage_survives_a_restart(cluster: SimulatedCluster) -> None:
    _, topic_id, (victim, _) = await with_events(cluster, 6)
    for machine in cluster.machines.values():
        await machine.stop()
    rot(victim, topic_id, 0, ".log", 50)
    await victim.start()
    with pytest.raises(CorruptBatch):
        await log_of(victim).reads.read(partition_named("events"), 0, size_max=1)
    assert await cluster.wait_until(lambda: victim.disk.exists("data/groups/0/scrub.json"), "noted")
    await victim.stop()
    await cluster.restart_all()
    assert await cluster.wait_until(lambda: scrub_of(victim).repaired_count == 1, "a repair")
