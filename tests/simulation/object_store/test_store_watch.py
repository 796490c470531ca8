"""The mark of the object store, and the inventory that finds lost history."""

import asyncio

import pytest

from distlog.cluster.archive.archiver import RECOUNT_S
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import ObjectStoreFailed
from distlog.state.settings import SettingsChange
from tests.simulation.object_store.tiered import (
    EVENTS,
    SETTINGS,
    SETTLE_S,
    created,
    keys,
    put,
    simulated,
    times,
)
from tests.support import stories
from tests.support.faulty_store import FaultyStore
from tests.support.release_data import unpack
from tests.support.stored_clusters import load_objects, resumed
from tests.support.stories import followers, wait_for_leader

# No round, sweep or inventory is due by its interval.
SLOW = ReplicatedLogSettings(retention_interval_s=3600, sweep_interval_s=3600)


def marks(store):
    return [key for key, _ in store.inner.list("") if key.endswith("/mark")]


def with_settings(story, store, settings, **options):
    stores = dict.fromkeys(stories.THREE, store)
    stories.simulated(story, replicated_log=settings, stores=stores, **options)


@pytest.mark.parametrize("is_follower", [False, True])
def test_first_segment_avoids_an_empty_mount_point(is_follower):
    store = FaultyStore()
    volume = store.inner

    async def story(cluster):
        await created(cluster)
        await asyncio.sleep(SETTLE_S)
        chosen = followers(cluster)[0] if is_follower else cluster.leader()
        for machine in cluster.machines.values():
            machine.crash()
        store.inner = FaultyStore().inner
        await cluster.restart_all()
        await (await wait_for_leader(cluster)).admin.transfer_leadership(chosen.name)
        await asyncio.sleep(1)
        log = await wait_for_leader(cluster)
        assert "is missing this cluster's mark" in log.archiver.problem
        await put(log, *range(10))
        await asyncio.sleep(SETTLE_S)
        assert list(store.list("")) == []
        store.inner = volume
        await asyncio.sleep(SETTLE_S)
        assert (log.reads.extent(EVENTS).remote_end, log.archiver.problem) == (9, "")

    simulated(story, store)


def test_store_is_marked_at_once_and_only_if_needed():
    store = FaultyStore()

    async def story(cluster):
        await wait_for_leader(cluster)
        await asyncio.sleep(SETTLE_S)
        assert store.counts == {"list": 1}, "the leader only looks for heartbeats"
        await created(cluster)
        await asyncio.sleep(1)
        assert len(marks(store)) == 1
        await asyncio.sleep(SETTLE_S)
        store.counts.clear()
        await asyncio.sleep(SETTLE_S)
        assert not store.counts

    with_settings(story, store, SLOW)


def test_store_of_an_earlier_version_gets_the_mark(tmp_path):
    store = FaultyStore()
    volume = store.inner
    load_objects(volume, unpack("0.4.0", "tiered", tmp_path) / "store")

    async def story(cluster):
        assert (len(keys(store)), marks(store)) == (2, [])
        store.inner = FaultyStore().inner
        await cluster.start()
        await asyncio.sleep(SETTLE_S)
        assert marks(store) == []
        store.inner = volume
        await asyncio.sleep(SETTLE_S)
        assert len(marks(store)) == 1
        assert not (await wait_for_leader(cluster)).archiver.problem

    resumed(story, tmp_path, replicated_log=SETTINGS, stores=dict.fromkeys(stories.THREE, store))


def test_loss_outlasts_its_leader_and_ends_with_the_repair():
    store = FaultyStore()

    async def story(cluster):
        log = await created(cluster, 10)
        await asyncio.sleep(SETTLE_S)
        gone, short, _ = keys(store)
        data = store.get(short, 0, dict(store.list(""))[short])
        store.delete(gone)
        store.put(short, [data[:-1]])
        # A rule of the bucket expires the mark first.
        store.delete(*marks(store))
        await log.admin.transfer_leadership(followers(cluster)[0].name)
        await asyncio.sleep(1)
        log = await wait_for_leader(cluster)
        assert (log.archiver.lost_count, log.archiver.problem) == (2, "")
        assert "offsets 0 to 2 of topic events, partition 0" in log.archiver.loss
        assert len(marks(store)) == 1
        store.put(short, [data])
        await log.admin.trim_topic(EVENTS, 3)
        await asyncio.sleep(RECOUNT_S)
        assert (log.archiver.lost_count, log.archiver.loss) == (0, "")

    settings = ReplicatedLogSettings(retention_interval_s=0.2, sweep_interval_s=3600)
    with_settings(story, store, settings)


def test_lost_object_with_a_local_copy_comes_back():
    store = FaultyStore()

    async def story(cluster):
        log = await created(cluster)
        keeping = SettingsChange(configs=(("local.retention.bytes", "-2"),))
        await log.admin.change_settings(EVENTS.topic, keeping)
        await put(log, *range(10))
        await asyncio.sleep(SETTLE_S)
        archived = keys(store)
        for key in archived:
            store.delete(key)
        await asyncio.sleep(SETTLE_S)
        assert (keys(store), log.archiver.lost_count) == (archived, 0)
        assert len(archived) == 3
        assert list(await times(log)) == list(range(10))

    simulated(story, store)


def test_one_short_listing_raises_no_alarm(monkeypatch):
    store = FaultyStore()
    counts = set()
    listing = store.list

    async def story(cluster):
        log = await created(cluster, 10)
        await asyncio.sleep(SETTLE_S)
        answers = iter([iter(())])
        monkeypatch.setattr(store, "list", lambda prefix: next(answers, None) or listing(prefix))
        await log.admin.transfer_leadership(followers(cluster)[0].name)
        for _ in range(20):
            await asyncio.sleep(0.1)
            counts.add((await wait_for_leader(cluster)).archiver.lost_count)
        assert (counts, next(answers, None)) == ({0}, None)

    settings = ReplicatedLogSettings(retention_interval_s=0.2, sweep_interval_s=3600)
    with_settings(story, store, settings)


def refused_listing(_prefix):
    raise ObjectStoreFailed("store", "credentials", "the listing is refused")


def empty_listing(_prefix):
    return iter(())


@pytest.mark.parametrize("listing", [refused_listing, empty_listing])
def test_first_upload_waits_for_a_listing(listing):
    store = FaultyStore()
    store.list = listing

    async def story(cluster):
        log = await created(cluster, 10)
        await asyncio.sleep(SETTLE_S)
        assert keys(store) == []
        assert "listing" in log.archiver.problem
        await log.admin.trim_topic(EVENTS, 3)
        assert list(await times(log)) == list(range(3, 10))
        del store.list
        await asyncio.sleep(SETTLE_S)
        assert (log.reads.extent(EVENTS).remote_end, log.archiver.problem) == (9, "")

    simulated(story, store)


@pytest.mark.parametrize("listing", [refused_listing, empty_listing])
def test_cluster_with_history_goes_on_and_warns_in_each_term(listing):
    store = FaultyStore()

    async def story(cluster):
        await created(cluster, 4)
        await asyncio.sleep(SETTLE_S)
        store.list = listing
        for machine in (followers(cluster)[0], cluster.leader()):
            await (await wait_for_leader(cluster)).admin.transfer_leadership(machine.name)
            await asyncio.sleep(1)
            assert "listing" in (await wait_for_leader(cluster)).archiver.problem
        log = await wait_for_leader(cluster)
        await put(log, *range(4, 10))
        await asyncio.sleep(SETTLE_S)
        assert log.reads.extent(EVENTS).remote_end == 9
        assert list(await times(log)) == list(range(10))

    simulated(story, store)


def test_cluster_without_listings_goes_on_after_its_history_expired():
    store = FaultyStore()

    async def story(cluster):
        log = await created(cluster, 4)
        await asyncio.sleep(SETTLE_S)
        store.list = refused_listing
        await log.admin.trim_topic(EVENTS, 3)
        await log.admin.transfer_leadership(followers(cluster)[0].name)
        await asyncio.sleep(1)
        log = await wait_for_leader(cluster)
        await put(log, *range(4, 10))
        await asyncio.sleep(SETTLE_S)
        assert log.reads.extent(EVENTS).remote_end == 9
        assert "listing" in log.archiver.problem

    simulated(story, store)
