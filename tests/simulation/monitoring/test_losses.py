"""A group's loss keeps its date and its size through failovers, restarts and compaction."""

import asyncio

import pytest

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.shards import group_losses
from distlog.cluster.shards.group_losses import MEMORY_MS, PRECISION_MS, History, Loss
from distlog.server.common import findings
from distlog.state.tables import Trim
from tests.simulation.monitoring.watched import watching
from tests.support.running import run_by


async def fall_behind(watched, **options):
    """Leave the group g at offset 2 of 10."""
    await watched.client.create_topic("t", **options)
    for _ in range(10):
        await watched.client.produce("t", b"x", key=b"k")
    await watched.log.groups.offsets.commit("g", [NewOffset("t", 0, 2)])


def test_history_dates_each_offset_for_a_day():
    history = History(10, 10)
    history.add(Trim(10, 20, 20), 1000)
    history.add(Trim(20, 30, 30), 2000)
    history.add(Trim(30, 35, 40), 1000 + PRECISION_MS)
    first_times_ms = [history.loss(offset, 7).first_ms for offset in (9, 10, 29, 30)]
    assert first_times_ms == [7, 1000, 1000, 1000 + PRECISION_MS]
    assert history.loss(35, 7) is None, "the rest was aborted"
    history.add(Trim(40, 50, 50), 2000 + MEMORY_MS)
    assert history.loss(10, 7) == Loss(40, 7, None)
    assert len(history.steps) == 2


@run_by(watching, node_count=3)
async def test_day_begins_with_the_first_loss_and_survives_failover(
    watched, *, monkeypatch, capsys
):
    monkeypatch.setattr(findings, "IDLE_LOSS_AGE_MAX_MS", 60_000)
    monkeypatch.setattr(group_losses, "PRECISION_MS", 1000)
    await fall_behind(watched)
    await asyncio.sleep(70)
    await watched.client.trim_topic("t", start_offset=5)
    leader = watched.shards[0].leader()
    await leader.stop()
    await leader.start()
    await asyncio.sleep(10)
    assert await watched.doctor() == ["loss g"]
    await asyncio.sleep(50)
    await watched.client.trim_topic("t", start_offset=8)
    assert await watched.doctor() == []
    assert "have lost records earlier: 'g'" in capsys.readouterr().err


@run_by(watching)
async def test_loss_outlasts_a_restart_but_not_the_group(watched):
    await fall_behind(watched)
    await watched.client.trim_topic("t", start_offset=5)
    machine = watched.shards[0]["n1"]
    await machine.stop()
    await machine.start()
    await watched.shards.ready()
    (finding,) = await watched.findings()
    assert finding.problem.startswith("The group g has lost 3 records")
    await watched.client.trim_topic("t", start_offset=6)
    await watched.client.reset_group("g", "earliest")
    (finding,) = await watched.findings()
    assert finding.problem.startswith("The group g has lost 4 records")
    await watched.client.delete_group("g")
    await watched.client.reset_group("g", "earliest", topic="t")
    assert await watched.doctor() == []


@pytest.mark.parametrize("shard", [0, 1])
def test_first_scrape_after_a_pause_is_current(shard):
    async def story(watched):
        await fall_behind(watched, shards=shard)
        await watched.client.trim_topic("t", start_offset=5)
        await asyncio.sleep(60)
        assert 'group_lost_records{group="g"} 3' in await watched.get_metrics("n1")
        await watched.client.delete_group("g")
        await asyncio.sleep(60)
        assert "group_lost_records{" not in await watched.get_metrics("n1")

    watching(story, shard + 1)


@run_by(watching)
async def test_compaction_is_no_loss(watched):
    await fall_behind(watched, cleanup_policy="compact", configs={"max.compaction.lag.ms": 60_000})
    await asyncio.sleep(120)
    assert watched.log.compactor.read_count > watched.log.compactor.kept_count
    assert await watched.doctor() == []
