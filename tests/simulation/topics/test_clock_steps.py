"""A suspend is no jump of the clock, and a forward step makes no record expire early."""

import asyncio

import pytest

from distlog.cluster.groups import group_lifetime
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.replica import leader_clock
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import InvalidRequest
from distlog.records.delays import DELIVER_AT
from distlog.records.partitions import TopicPartition
from distlog.storage.retention import Retention
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.member_changes import lead, upgrade
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import THREE, block, followers, simulated, wait_for_leader

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
NIGHT_MS = 8 * HOUR_MS
DISTRUST_S = 4.0
ONE = ("n1",)
ORDERS = TopicPartition("orders", 0)
SETTINGS = ReplicatedLogSettings(retention_interval_s=0.5)

alone_and_three = pytest.mark.parametrize("names", [ONE, THREE], ids=["alone", "three"])


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(leader_clock, "DISTRUST_S", DISTRUST_S)
    monkeypatch.setattr(group_lifetime, "SWEEP_INTERVAL_S", 0.5)


def suspend(cluster, duration_ms):
    for machine in cluster.machines.values():
        machine.clock.suspend(duration_ms)
        machine.clock_error_ms += duration_ms


def step(machines, size_ms):
    for machine in machines:
        machine.clock.wall_start_ms += size_ms
        machine.clock_error_ms += size_ms


async def create(cluster, **options):
    """Create a topic that keeps its records for an hour."""
    admin = (await wait_for_leader(cluster)).admin
    await admin.create_topic("orders", SegmentLimits(), Retention(age_ms=HOUR_MS), **options)


async def write(cluster):
    await (await wait_for_leader(cluster)).writes.propose_append(ORDERS, block(b"order"))


async def cut_the_power(cluster):
    for machine in cluster.machines.values():
        machine.crash()
    await cluster.restart_all()


async def deleted_count(cluster):
    """Return how many records retention has deleted once the leader trusts its clock."""
    await wait_for_leader(cluster)
    await asyncio.sleep(DISTRUST_S + 2)
    return (await wait_for_leader(cluster)).reads.extent(ORDERS).start_offset


def stored_steps(cluster):
    return cluster.leader().replica.state_machine.clock_steps.steps


@alone_and_three
def test_suspend_ages_only_the_earlier_records(names, caplog):
    async def story(cluster):
        await create(cluster)
        await write(cluster)
        suspend(cluster, NIGHT_MS)
        await write(cluster)
        await cut_the_power(cluster)
        assert await deleted_count(cluster) == 1
        assert stored_steps(cluster) == ()

    simulated(story, names, replicated_log=SETTINGS)
    assert "has jumped" not in caplog.text


@pytest.mark.parametrize("running_s", [0, DISTRUST_S + 1], ids=["distrusted", "accepted"])
@alone_and_three
def test_records_around_a_step_stay_for_their_period(names, running_s):
    async def story(cluster):
        await create(cluster)
        await write(cluster)
        step(cluster.machines.values(), NIGHT_MS)
        await write(cluster)
        await asyncio.sleep(running_s)
        await cut_the_power(cluster)
        assert await deleted_count(cluster) == 0
        # The step is in the checkpoint now.
        await cluster.stop_all()
        await cluster.restart_all()
        suspend(cluster, 55 * MINUTE_MS)
        assert await deleted_count(cluster) == 0
        suspend(cluster, 15 * MINUTE_MS)
        assert await deleted_count(cluster) == 2

    simulated(story, names, replicated_log=SETTINGS)


@run_by(simulated, ONE, replicated_log=SETTINGS)
async def test_earlier_records_still_expire_on_time(cluster):
    await create(cluster)
    await write(cluster)
    suspend(cluster, 50 * MINUTE_MS)
    await write(cluster)
    step(cluster.machines.values(), NIGHT_MS)
    assert await deleted_count(cluster) == 0
    suspend(cluster, 20 * MINUTE_MS)
    assert await deleted_count(cluster) == 1


@run_by(simulated, replicated_log=SETTINGS)
async def test_leader_that_was_down_knows_the_step(cluster):
    await create(cluster)
    absent = followers(cluster)[0]
    await absent.stop()
    await write(cluster)
    step(cluster.machines.values(), NIGHT_MS)
    await write(cluster)
    await absent.start()
    await asyncio.sleep(2)
    await lead(cluster, absent.name)
    assert await deleted_count(cluster) == 0


@run_by(simulated, replicated_log=SETTINGS)
async def test_step_of_the_followers_alone_counts(cluster):
    await create(cluster)
    await write(cluster)
    step(followers(cluster), NIGHT_MS)
    await asyncio.sleep(1)
    await lead(cluster, followers(cluster)[0].name)
    assert await deleted_count(cluster) == 0


@alone_and_three
def test_step_is_dropped_when_the_clock_comes_back(names):
    async def story(cluster):
        await create(cluster)
        for size_ms, step_count in (NIGHT_MS, 1), (-NIGHT_MS, 0):
            step([cluster.leader()], size_ms)
            await asyncio.sleep(2)
            assert len(stored_steps(cluster)) == step_count
        suspend(cluster, NIGHT_MS - 30 * MINUTE_MS)
        await write(cluster)
        suspend(cluster, 70 * MINUTE_MS)
        assert await deleted_count(cluster) == 1

    simulated(story, names, replicated_log=SETTINGS)


@run_by(simulated, replicated_log=SETTINGS)
async def test_corrected_follower_delays_no_retention(cluster):
    await create(cluster)
    await write(cluster)
    slow = followers(cluster)[0]
    for size_ms in -NIGHT_MS, NIGHT_MS:
        step([slow], size_ms)
        await asyncio.sleep(DISTRUST_S + 1)
    await lead(cluster, slow.name)
    assert stored_steps(cluster) == ()


@run_by(simulated, replicated_log=SETTINGS, released=("n3",))
async def test_step_counts_beside_the_last_release_and_is_stored_later(cluster):
    await create(cluster)
    await lead(cluster, "n1")
    step(cluster.machines.values(), NIGHT_MS)
    await write(cluster)
    assert await deleted_count(cluster) == 0
    assert stored_steps(cluster) == ()
    await upgrade(cluster, "n3")
    assert await cluster.wait_until(lambda: stored_steps(cluster), "the step is stored")


@run_by(sharded, node_count=1, replicated_log=SETTINGS)
async def test_data_shard_stores_its_step(shards):
    await create(shards[0], shards=(1,))
    await asyncio.sleep(3)
    step(shards.machines.values(), NIGHT_MS)
    await write(shards[1])
    await cut_the_power(shards[1])
    await shards.ready()
    assert await deleted_count(shards[1]) == 0
    suspend(shards, 70 * MINUTE_MS)
    assert await deleted_count(shards[1]) == 1


@run_by(simulated, ONE)
async def test_step_expires_no_offsets(cluster):
    groups = (await wait_for_leader(cluster)).groups
    await groups.lifetime.set(2 * HOUR_MS)
    step(cluster.machines.values(), NIGHT_MS)
    await groups.offsets.commit("billing", [NewOffset("default", 0, 0)])
    await cut_the_power(cluster)
    groups = (await wait_for_leader(cluster)).groups
    for names in ["billing"], []:
        suspend(cluster, 70 * MINUTE_MS)
        await asyncio.sleep(DISTRUST_S + 2)
        assert groups.names() == names


def due_in(machine, delay_ms):
    return [(DELIVER_AT, b"%d" % (machine.clock.wall_ms() + delay_ms))]


@run_by(simulated, ONE)
async def test_delay_after_a_suspend_ends_on_time(cluster):
    await create(cluster)
    suspend(cluster, NIGHT_MS)
    async with client_of(cluster) as client, client.queue("orders", group="q") as jobs:
        began_at = cluster.loop.time()
        await client.produce("orders", b"job", headers=due_in(cluster["n1"], 2000))
        await (await anext(jobs)).accept()
        assert cluster.loop.time() - began_at == pytest.approx(2, abs=0.2)


@run_by(simulated, ONE)
async def test_delay_is_checked_by_either_time_during_a_step(cluster):
    await create(cluster)
    machine = cluster["n1"]
    async with client_of(cluster) as client:
        short = [due_in(machine, 2000)]
        long = [due_in(machine, 2 * HOUR_MS)]
        step([machine], NIGHT_MS)
        short.append(due_in(machine, 2000))
        long.append(due_in(machine, 2 * HOUR_MS))
        for headers in short:
            await client.produce("orders", b"job", headers=headers)
        for headers in long:
            with pytest.raises(InvalidRequest, match="lengthen its retention"):
                await client.produce("orders", b"job", headers=headers)
    assert machine.log.clock.is_distrusted


@pytest.mark.seeds(40, sample=3)
def test_steps_and_suspends_delete_nothing_young_under_faults(seed):
    """One step corrects the clocks, in any order.  All records are younger than an hour."""

    async def story(cluster):
        random = cluster.random
        await create(cluster)
        machines = list(cluster.machines.values())
        size_ms = random.randint(2, 1000) * HOUR_MS
        for machine in random.sample(machines, len(machines)):
            await write(cluster)
            step([machine], size_ms)
            await write(cluster)
            await asyncio.sleep(random.choice([0.5, DISTRUST_S + 1]))
            suspend(cluster, random.randint(0, 15) * MINUTE_MS)
            for crashing in random.sample(machines, random.randint(0, len(machines))):
                crashing.crash()
            await cluster.restart_all()
            await asyncio.sleep(2)
        assert await deleted_count(cluster) == 0
        suspend(cluster, 70 * MINUTE_MS)
        assert await deleted_count(cluster) > 0

    simulated(story, THREE if seed % 3 else ONE, seed, replicated_log=SETTINGS)
