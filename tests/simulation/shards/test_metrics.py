"""Each shard reports its own partitions, and shard 0 reports the others' troubles."""

import asyncio

import pytest

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.errors import OutcomeUnknown
from distlog.node.monitoring import collector, shard_lags
from distlog.node.monitoring.labels import LABEL_COUNT_MAX
from distlog.records.partitions import TopicPartition
from distlog.state.configs import MIRROR_SOURCE, MIRROR_SYNCED, NO_CONFIGS
from distlog.state.settings import SettingsChange, TopicSettings
from distlog.state.shards import table
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.shards.monitors import monitor
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import block, wait_for_leader
from tests.support.users import user_with

LAG = "distlog_group_lag_records"
SYNCED = "distlog_mirror_synced_timestamp_seconds"


async def scrape(node, count):
    for _ in range(count):
        node.samples()
        await asyncio.sleep(5)


@run_by(sharded, 2, node_count=1)
async def test_shards_report_their_own_partitions(shards, *, monkeypatch):
    monkeypatch.setattr(shard_lags, "PAGE_WORK_MAX", 1)
    logs = [await wait_for_leader(each) for each in shards]
    first, second = map(monitor, shards)
    await logs[0].admin.create_topic("t", SegmentLimits(), partition_count=3, shards=(0, 1, 1))
    for partition, shard in enumerate((0, 1, 1)):
        await logs[shard].writes.propose_append(TopicPartition("t", partition), block(*[b"x"] * 10))
    await logs[1].admin.trim_topic(TopicPartition("t", 2), 7)
    await logs[0].groups.offsets.commit("all", [NewOffset("t", each, 1) for each in range(3)])
    await logs[0].groups.offsets.commit("some", [NewOffset("t", 1, 4)])
    await scrape(second, 2)
    assert first.samples()[LAG] == [({"group": "all"}, 9)]
    assert second.value(LAG, group="all", shard="1") == 9 + 3
    assert second.value(LAG, group="some", shard="1") == 6
    assert first.value("distlog_topic_records", topic="t") == 10
    assert second.samples()["distlog_topic_records"] == [({"topic": "t", "shard": "1"}, 13)]
    assert {labels["shard"] for each in second.samples().values() for labels, _ in each} == {"1"}
    assert [each["own_partition_count"] for each in second.status()["topics"]] == [2]
    shards[0].kill_all()
    await scrape(second, 2)
    assert LAG not in second.samples()


@run_by(sharded, 2, node_count=1)
async def test_cut_shows_at_both_ends_until_it_heals(shards, *, monkeypatch):
    first, second = map(monitor, shards)
    log = await wait_for_leader(shards[0])

    def troubles():
        names = "silent", "rights_behind", "list_full", "orders_behind"
        found = [first.value(f"distlog_shard_{each}", shard="1") > 0 for each in names]
        return {*found, second.value("distlog_shard_obeying", shard="1") < 1}

    await asyncio.sleep(30)
    assert troubles() == {False}
    monkeypatch.setattr(table, "PENDING_COUNT_MAX", 2)
    shards.cut(0, 1)
    for name in ("a", "b", "c"):
        with pytest.raises(OutcomeUnknown):
            await log.users.set(user_with(name, "a password"))
    assert troubles() == {True}
    shards.heal()
    await asyncio.sleep(30)
    assert troubles() == {False}


@run_by(sharded, 2, node_count=1)
async def test_second_group_is_not_accepted(shards):
    assert monitor(shards[0]).value("distlog_shard_accepted") == 1
    assert monitor(shards[1]).value("distlog_shard_accepted", shard="1") == 1
    rival = shards.create(1, names=("r1",))
    await rival.start()
    await asyncio.sleep(10)
    assert monitor(rival).value("distlog_shard_accepted", shard="1") == 0
    assert monitor(rival).value("distlog_shard_obeying", shard="1") == 0


@run_by(sharded, 2, node_count=1)
async def test_abandoned_groups_hide_no_recent_one(shards):
    logs = [await wait_for_leader(each) for each in shards]
    await logs[0].admin.create_topic("t", SegmentLimits(), partition_count=2, shards=(0, 1))
    for partition, log in enumerate(logs):
        await log.writes.propose_append(TopicPartition("t", partition), block(*[b"x"] * 10))

    def commit(group, offset):
        return logs[0].groups.offsets.commit(group, [NewOffset("t", n, offset) for n in (0, 1)])

    await asyncio.gather(*(commit(f"pod-{each}", 1) for each in range(LABEL_COUNT_MAX)))
    await asyncio.sleep(1)
    await commit("billing", 4)
    for node in map(monitor, shards):
        await scrape(node, 1)
        lags = {labels["group"]: lag for labels, lag in node.samples()[LAG]}
        assert (len(lags), lags["billing"]) == (LABEL_COUNT_MAX, 6)


@run_by(sharded, 2, node_count=1)
async def test_controller_reports_mirrors_until_promotion(shards, *, monkeypatch):
    monkeypatch.setattr(collector, "TOPIC_COUNT_MAX", 1)
    log = await wait_for_leader(shards[0])
    first, second = map(monitor, shards)
    for name, time_ms in {"a": "1000", "b": "3000", "c": "2000"}.items():
        configs = NO_CONFIGS.changed([(MIRROR_SOURCE, f"kafka/{name}"), (MIRROR_SYNCED, time_ms)])
        settings = TopicSettings(configs=configs)
        await log.admin.create_topic(name, SegmentLimits(), settings=settings, shards=(1,))
    assert first.samples()[SYNCED] == [({"topic": "a"}, 1), ({"topic": "*"}, 2)]
    assert SYNCED not in second.samples()
    promotion = SettingsChange(configs=((MIRROR_SOURCE, None), (MIRROR_SYNCED, None)))
    for name in "abc":
        await log.admin.change_settings(name, promotion)
    await asyncio.sleep(1)
    assert SYNCED not in first.samples()
