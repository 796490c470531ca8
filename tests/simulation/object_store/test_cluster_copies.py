"""A cluster and a booted copy of its disks, which share an object store."""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from random import Random

import pytest

from distlog.cluster.maintenance import heartbeats
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import ObjectStoreFailed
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


def copy_of(original):
    """Return stopped machines with snapshots of the disks, on a network of their own."""
    copy = SimulatedCluster(
        original.loop,
        original.random.getrandbits(32),
        names=original.names,
        replicated_log=SETTINGS,
        heartbeat_interval_s=original.heartbeat_interval_s,
        stores=original.stores,
    )
    for name, machine in copy.machines.items():
        machine.disk = original[name].disk.kill()
    return copy


def reports(cluster):
    logs = [machine.log for machine in cluster.machines.values() if machine.log]
    return [leader for log in logs for leader in log.archiver.copies]


def heartbeats_in(store):
    return [key for key, _ in store.inner.list("") if "/heartbeats/" in key]


async def restart_leader(cluster, down_s):
    await wait_for_leader(cluster)
    cluster.leader().kill()
    await asyncio.sleep(down_s)
    await cluster.restart_all()
    return await wait_for_leader(cluster)


def run_two_copies(seed):
    random = Random(seed)
    store = FaultyStore(random=Random(seed))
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
            for _ in range(30):
                await log.writes.propose_append(stories.DEFAULT, stories.block(b"a test"))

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
        assert (len(deleted), reports(original), len(heartbeats_in(store))) == (2, [], 1)

    simulated(story, store, random.choice([ONE, THREE]), seed)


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
    store = FaultyStore()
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
    store = FaultyStore()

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


@pytest.mark.seeds(20, sample=2)
def test_former_leaders_raise_no_alarm(seed):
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
            random.choice([leader.pause, leader.kill, partial(stories.cut_off, cluster, leader)])()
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
        assert (len(keys(store)), len(heartbeats_in(store))) == (1, 1)
        watcher.cancel()

    simulated(story, store, THREE, seed)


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

    simulated(story, store, THREE, released=("n1",), version="0.9.0")


def test_cluster_that_goes_back_to_its_snapshot_deletes_garbage():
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
        assert (len(keys(store)), len(heartbeats_in(store)), copy.failures) == (1, 1, [])
        watcher.cancel()

    simulated(story, store)
