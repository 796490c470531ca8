"""A cluster and a booted copy of its disks, which share an object store."""

import asyncio
import logging
import re
from collections import Counter
from functools import partial
from random import Random

import pytest

from distlog.cluster.archive import heartbeats
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import NoLeader, ObjectStoreFailed
from distlog.storage.journal.durability import Durability
from tests.simulation.object_store.tiered import (
    EVENTS,
    EXPIRY_S,
    SETTINGS,
    SETTLE_S,
    created,
    keys,
    put,
    times,
)
from tests.support import stories
from tests.support.faulty_store import FaultyStore
from tests.support.simulated_cluster import IDLE_HEARTBEAT_S, SimulatedCluster
from tests.support.stories import THREE, log_of, wait_for_leader

ONE = ("n1",)


def simulated(story, store, names=ONE, seed=1, **options):
    options = {"replicated_log": SETTINGS} | options
    stories.simulated(story, names, seed, stores=dict.fromkeys(names, store), **options)


def copy_of(original, durability=Durability.FSYNC):
    """Return stopped machines with snapshots of the disks, on a network of their own."""
    copy = SimulatedCluster(
        original.loop,
        original.random.getrandbits(32),
        names=original.names,
        replicated_log=SETTINGS,
        heartbeat_interval_s=original.heartbeat_interval_s,
        stores=original.stores,
        durabilities=[durability],
    )
    for name, machine in copy.machines.items():
        machine.disk = original[name].disk.kill()
    return copy


def reports(cluster):
    logs = [machine.log for machine in cluster.machines.values() if machine.log]
    return [leader for log in logs for leader in log.archiver.copies]


def heartbeats_in(store):
    return [key for key, _ in store.inner.list("") if "/heartbeats/" in key]


def leaders_in(store):
    """Return the heartbeats without the numbers of their keys."""
    return {key.rpartition("-")[0] for key in heartbeats_in(store)}


def delete_heartbeats(store):
    for key in heartbeats_in(store):
        store.inner.delete(key)


async def write_some(log, count=30):
    for _ in range(count):
        await log.writes.propose_append(stories.DEFAULT, stories.block(b"a test"))


async def restart_leader(cluster, down_s):
    await wait_for_leader(cluster)
    cluster.leader().kill()
    await asyncio.sleep(down_s)
    await cluster.restart_all()
    return await wait_for_leader(cluster)


def run_two_copies(seed):
    random = Random(seed)
    store = FaultyStore(random=Random(seed), may_fork=True)
    deleted = []

    def note_deletion(operation, key):
        if operation == "delete" and "/0/" in key:
            deleted.append(key)

    async def story(original):
        await wait_for_leader(original)
        await asyncio.sleep(1)
        # The snapshot may be older than the first tiered topic.
        shares_topic = random.random() < 0.5
        if shares_topic:
            await created(original, 10)
        await asyncio.sleep(2 * random.random())
        copy = copy_of(original)
        store.hook = note_deletion
        store.fault_rate = random.choice([0.0, 0.1])

        async def use_original():
            await asyncio.sleep(3 * random.random())
            if not shares_topic:
                await created(original, 10)
            log = await restart_leader(original, random.random())
            await put(log, *range(10, 20))

        async def use_copy():
            await asyncio.sleep(3 * random.random())
            await copy.start()
            log = await restart_leader(copy, random.random())
            if shares_topic:
                await log.admin.delete_topic(EVENTS.topic)
            await write_some(log)

        await asyncio.gather(use_original(), use_copy())
        await asyncio.sleep(EXPIRY_S + SETTLE_S * random.random())
        store.fault_rate = 0.0
        await asyncio.sleep(SETTLE_S)
        assert deleted == [], "the copy has deleted objects"
        for cluster, other in ((original, copy), (copy, original)):
            name = other.leader().name
            assert f"{name} at {name}:8400" in reports(cluster)
        log = await wait_for_leader(original)
        assert list(await times(log)) == list(range(20))

        await log.admin.trim_topic(EVENTS, 6)
        await asyncio.sleep(SETTLE_S)
        assert deleted == [], "the original has deleted objects"
        await copy.stop_all()
        await asyncio.sleep(EXPIRY_S + 2 * SETTLE_S)
        assert (deleted, reports(original) != []) == ([], True)
        delete_heartbeats(store)
        await asyncio.sleep(SETTLE_S)
        assert (len(deleted), reports(original), len(leaders_in(store))) == (2, [], 1)

    simulated(story, store, random.choice([ONE, THREE]), seed)


@pytest.mark.sampled
@pytest.mark.seeds(40, sample=4)
def test_copies_spare_and_report_each_other(seed, caplog):
    run_two_copies(seed)
    errors = [each.message for each in caplog.records if each.levelno == logging.ERROR]
    assert len([each for each in errors if "another cluster with the same id" in each]) >= 2


def test_copy_deletes_objects_without_heartbeats(monkeypatch):
    monkeypatch.setattr(heartbeats, "_names_below", lambda _store, _prefix: set())
    with pytest.raises(AssertionError, match="the copy has deleted objects"):
        run_two_copies(1)


def test_copy_waits_for_an_original_with_rare_heartbeats():
    store = FaultyStore(may_fork=True)
    hourly = ReplicatedLogSettings(retention_interval_s=0.2)

    async def story(original):
        await created(original, 10)
        await asyncio.sleep(1)
        archived = keys(store)
        copy = copy_of(original)
        await copy.start()
        await (await wait_for_leader(copy)).admin.delete_topic(EVENTS.topic)
        await asyncio.sleep(2 * heartbeats.INTERVAL_MAX_S + SETTLE_S)
        assert keys(store) == archived != []
        assert reports(original) == reports(copy) == ["n1 at n1:8400"]

    simulated(story, store, replicated_log=hourly, heartbeat_interval_s=IDLE_HEARTBEAT_S)


@pytest.mark.parametrize("failing", [{"put"}, {"put", "get", "list", "delete"}])
def test_outage_of_the_store_expires_no_heartbeat(failing):
    store = FaultyStore(may_fork=True)

    def fail(operation, _key):
        if operation in failing:
            raise ObjectStoreFailed(store.url, "unavailable", "it is down")

    async def story(original):
        await created(original, 10)
        await asyncio.sleep(1)
        archived = keys(store)
        copy = copy_of(original)
        await copy.start()
        await (await wait_for_leader(copy)).admin.delete_topic(EVENTS.topic)
        await asyncio.sleep(SETTLE_S)
        store.hook = fail
        await asyncio.sleep(2 * EXPIRY_S)
        # The store comes back for the copy first.
        original["n1"].pause()
        store.hook = None
        await asyncio.sleep(SETTLE_S)
        assert keys(store) == archived != []

    simulated(story, store)


def test_sweep_makes_room_in_a_full_store():
    store = FaultyStore()

    def refuse_writes(operation, _key):
        if operation == "put":
            raise ObjectStoreFailed(store.url, "unavailable", "it is full")

    async def story(cluster):
        log = await created(cluster, 10)
        await asyncio.sleep(1)
        store.hook = refuse_writes
        await log.admin.trim_topic(EVENTS, 6)
        await asyncio.sleep(SETTLE_S)
        assert len(keys(store)) == 1

    simulated(story, store)


def test_no_upload_comes_before_the_heartbeat():
    store = FaultyStore()

    def refuse_heartbeats(operation, key):
        if operation == "put" and "/heartbeats/" in key:
            raise ObjectStoreFailed(store.url, "unavailable", "it is down")

    async def story(cluster):
        store.hook = refuse_heartbeats
        log = await created(cluster, 10)
        await asyncio.sleep(SETTLE_S)
        assert (keys(store), "it is down" in log.archiver.problem) == ([], True)

    simulated(story, store)


async def watch_for_reports(cluster):
    while True:
        if found := reports(cluster):
            cluster.failures.append(f"a false alarm names {found}")
        await asyncio.sleep(0.1)


@pytest.mark.sampled
@pytest.mark.seeds(20, sample=2)
@pytest.mark.parametrize("durability", Durability)
def test_former_leaders_raise_no_alarm(seed, durability):
    store = FaultyStore(random=Random(seed))

    async def story(cluster):
        await created(cluster, 10)
        watcher = asyncio.create_task(watch_for_reports(cluster))
        random = cluster.random
        # The heartbeats of former leaders arrive late, and in any order.
        store.fault_rate = 0.3
        for _ in range(6):
            await wait_for_leader(cluster)
            leader = cluster.leader()
            await write_some(log_of(leader), 5)
            await asyncio.sleep(random.random())
            cut_off = partial(stories.cut_off, cluster, leader)
            random.choice([leader.pause, leader.kill, leader.crash, cut_off])()
            await asyncio.sleep(4 * random.random())
            leader.resume()
            store.release()
            await asyncio.sleep(random.random())
            cluster.network.heal()
            await cluster.restart_all()
        store.fault_rate = 0.0
        await asyncio.sleep(SETTLE_S)
        store.release()
        await (await wait_for_leader(cluster)).admin.trim_topic(EVENTS, 6)
        await asyncio.sleep(EXPIRY_S + SETTLE_S)
        assert (len(keys(store)), len(leaders_in(store))) == (1, 1)
        watcher.cancel()

    simulated(story, store, THREE, seed, durabilities=[durability])


@pytest.mark.seeds(10, sample=1)
@pytest.mark.parametrize("durability", Durability)
def test_power_cut_right_after_a_heartbeat_raises_no_alarm(seed, durability):
    store = FaultyStore()

    async def story(cluster):
        await created(cluster, 10)
        watcher = asyncio.create_task(watch_for_reports(cluster))
        for _ in range(3):
            log = await wait_for_leader(cluster)
            await asyncio.sleep(2 * heartbeats.SYNCED_AFTER_S * cluster.random.random())
            put_count = store.counts["put"]
            while store.counts["put"] == put_count:
                await write_some(log, 1)
                await asyncio.sleep(0.02)
            cluster["n1"].crash()
            await cluster.restart_all()
        await asyncio.sleep(EXPIRY_S + SETTLE_S)
        if durability is Durability.OS:
            # The power cuts have taken entries back.
            cluster.failures[:] = [each for each in cluster.failures if "false alarm" in each]
        assert (len(leaders_in(store)), cluster.failures) == (1, [])
        watcher.cancel()

    simulated(story, store, ONE, seed, durabilities=[durability])


def test_deposed_leader_writes_no_heartbeat():
    store = FaultyStore()

    async def story(cluster):
        log = await created(cluster)
        replica = cluster.leader().replica
        own = heartbeats.Heartbeats(store, log.archiver.workers, replica, log.clock, 1.0, str)
        await log.admin.transfer_leadership(stories.followers(cluster)[0].name)
        with pytest.raises(NoLeader):
            await own.require_written()

    simulated(story, store, THREE)


def test_cluster_deletes_garbage_during_a_rolling_upgrade():
    store = FaultyStore()

    async def story(cluster):
        await created(cluster, 13)
        await asyncio.sleep(SETTLE_S)
        for number, name in enumerate(("n2", "n1", "n3", "n2"), 1):
            if cluster.leader().name != name:
                await (await wait_for_leader(cluster)).admin.transfer_leadership(name)
            await asyncio.sleep(1)
            await log_of(cluster[name]).admin.trim_topic(EVENTS, 3 * number)
            await asyncio.sleep(EXPIRY_S + SETTLE_S)
            assert len(keys(store)) == 4 - number
            assert name == "n1" or log_of(cluster[name]).archiver.copies == []

    simulated(story, store, THREE, released=("n1",))


def test_copy_and_an_original_of_the_last_release_spare_each_other():
    store = FaultyStore(may_fork=True)

    async def story(original):
        await created(original, 10)
        await asyncio.sleep(SETTLE_S)
        archived = keys(store)
        copy = copy_of(original)
        await copy.start()
        await (await wait_for_leader(copy)).admin.delete_topic(EVENTS.topic)
        await log_of(original["n1"]).admin.trim_topic(EVENTS, 6)
        await asyncio.sleep(2 * heartbeats.WRITES_PER_KEY + EXPIRY_S)
        assert keys(store) == archived != []
        assert reports(copy) == ["n1 at n1:8400"]

    simulated(story, store, released=ONE)


def test_cluster_that_goes_back_to_its_last_state_deletes_garbage():
    store = FaultyStore()

    async def story(original):
        log = await created(original, 10)
        await asyncio.sleep(1)
        copy = copy_of(original)
        await original.stop_all()
        # So many crashes leave more heartbeats than a leader watches at once.
        (heartbeat,) = heartbeats_in(store)
        for number in range(heartbeats.WATCHED_COUNT_MAX + 1):
            store.put(f"{heartbeat}{number}", [store.get(heartbeat, 0, heartbeats.HEARTBEAT_SIZE)])
        await copy.start()
        watcher = asyncio.create_task(watch_for_reports(copy))
        log = await wait_for_leader(copy)
        await log.admin.trim_topic(EVENTS, 6)
        await asyncio.sleep(2 * EXPIRY_S + 2 * SETTLE_S)
        assert (len(keys(store)), len(leaders_in(store)), copy.failures) == (1, 1, [])
        watcher.cancel()

    simulated(story, store)


def run_stopped_original(seed):
    random = Random(seed)
    store = FaultyStore(may_fork=True)
    durability = random.choice(list(Durability))

    async def story(original):
        await wait_for_leader(original)
        # The snapshot may be older than the first tiered topic.
        shares_topic = random.random() < 0.5
        if shares_topic:
            await created(original, 10)
        await asyncio.sleep(1)
        copy = copy_of(original, durability)
        if not shares_topic:
            await created(original, 10)
        if random.random() < 0.5:
            await restart_leader(original, 0)
        await put(await wait_for_leader(original), *range(10, 20))
        await asyncio.sleep(SETTLE_S if durability is Durability.FSYNC else 25)
        for machine in original.machines.values():
            machine.crash()
        archived = keys(store)

        await copy.start()
        log = await wait_for_leader(copy)
        await asyncio.sleep(0.5)
        if shares_topic:
            await log.admin.delete_topic(EVENTS.topic)
        # The copy passes the original's term and index, so that it seems to be its successor.
        await write_some(log, 100)
        for _ in range(3):
            await asyncio.sleep(1)
            for machine in copy.machines.values():
                machine.crash()
            await copy.restart_all()
            await wait_for_leader(copy)
        await asyncio.sleep(EXPIRY_S + 2 * SETTLE_S)
        assert keys(store) == archived != [], "the copy has deleted objects"
        assert reports(copy) != []
        await copy.stop_all()

        await original.restart_all()
        log = await wait_for_leader(original)
        assert list(await times(log)) == list(range(20))
        await asyncio.sleep(SETTLE_S)
        assert reports(original) != []
        delete_heartbeats(store)
        await log.admin.trim_topic(EVENTS, 6)
        await asyncio.sleep(SETTLE_S)
        assert (keys(store), reports(original)) == (archived[2:], [])

    simulated(story, store, random.choice([ONE, THREE]), seed, durabilities=[durability])


@pytest.mark.sampled
@pytest.mark.seeds(30, sample=3)
def test_copy_spares_a_stopped_original(seed):
    run_stopped_original(seed)


@pytest.mark.parametrize("sign", ["term", "commit index"])
def test_copy_without_tiered_topics_notices_its_original_at_once(sign):
    store = FaultyStore(may_fork=True)
    # With durability OS, a leader's first heartbeats have no commit index.
    durability = Durability.OS if sign == "term" else Durability.FSYNC

    async def story(original):
        await wait_for_leader(original)
        copy = copy_of(original, durability)
        if sign == "term":
            await restart_leader(original, 0)
        await created(original, 10)
        await asyncio.sleep(2)
        await original.stop_all()
        await copy.start()
        await asyncio.sleep(0.5)
        assert reports(copy) == ["n1 at n1:8400"]
        assert heartbeats_in(store)[-1].endswith("/heartbeats/forked")

    simulated(story, store, durabilities=[durability])


def test_copy_deletes_objects_unless_it_reports_the_fork(monkeypatch):
    monkeypatch.setattr(heartbeats.Heartbeats, "_report_copies", lambda _self, _found: None)
    with pytest.raises(AssertionError, match="the copy has deleted objects"):
        run_stopped_original(1)


def test_no_key_collects_versions():
    store = FaultyStore()
    versions = Counter()

    def count(operation, key):
        if operation == "put":
            versions[key] += 1

    async def story(cluster):
        store.hook = count
        await created(cluster)
        for _ in range(5 * heartbeats.WRITES_PER_KEY):
            await asyncio.sleep(1)
            assert 1 <= len(heartbeats_in(store)) <= 2
        assert (max(versions.values()), reports(cluster)) == (heartbeats.WRITES_PER_KEY, [])

    simulated(story, store, heartbeat_interval_s=IDLE_HEARTBEAT_S)


def test_heartbeat_that_keeps_failing_is_reported(caplog):
    store = FaultyStore()

    def refuse_writes(operation, _key):
        if operation == "put":
            raise ObjectStoreFailed(store.url, "unavailable", "too many versions")

    async def story(cluster):
        archiver = (await created(cluster)).archiver
        await asyncio.sleep(SETTLE_S)
        store.hook = refuse_writes
        await asyncio.sleep(2)
        assert (archiver.problem, archiver.failure_count) == ("", 0)
        await asyncio.sleep(2 * heartbeats.WRITES_PER_KEY)
        assert re.search("heartbeat keeps failing.*too many versions", archiver.problem)
        assert archiver.problem in caplog.text
        assert len(heartbeats_in(store)) == 1
        store.hook = None
        await asyncio.sleep(2)
        assert archiver.problem == ""

    simulated(story, store)
