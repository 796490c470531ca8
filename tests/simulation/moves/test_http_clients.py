"""The HTTP API follows partitions that move."""

import asyncio

import pytest

from distlog.server.http.routes import export
from distlog.state.kinds.quotas import ChangeQuota
from distlog.state.quotas import QuotaEntity
from distlog.state.shards.records import MovePhase
from tests.simulation.moves import moving
from tests.simulation.shards.http_site import MOVING_KEY, ONCE, events, on_site, values
from tests.support.running import run_by
from tests.support.stories import wait_for_leader


def batch(*keys):
    return {"records": [{"key": {"text": each}, "value": {"text": each}} for each in keys]}


async def grow(site, shard):
    await site.ok("PATCH", "topics/t", {"partition_count": 2, "shards": shard})


async def during_cutover(site, *requests, **options):
    """Make requests while partitions of t are sealed, and return their results."""
    with moving.held(MovePhase.SEALED):
        await moving.start(site.shards, "t", **options)
        await moving.reach(site.shards, MovePhase.SEALED)
        results = asyncio.gather(*requests)
        await asyncio.sleep(0.3)
    await moving.finish(site.shards)
    return await results


@run_by(on_site, 3, node_count=3)
async def test_requests_and_tail_outlast_cutovers(site):
    await site.create("t", 1, "0")
    tail = asyncio.create_task(site.get("topics/t/tail"))
    await asyncio.sleep(1)
    first = await site.ok("POST", "topics/t/batches", batch("first"), ONCE)
    for target in (1, 2, 0):
        repeat, page, topic, _ = await during_cutover(
            site,
            site.ok("POST", "topics/t/batches", batch("first"), ONCE),
            site.get("topics/t/records"),
            site.get("topics/t"),
            site.write(0, str(target)),
            to=target,
        )
        assert repeat == first | {"duplicate": True}
        assert "first" in values(page["records"])
        assert topic["partitions"][0]["shard"] == target
    await asyncio.sleep(0.5)
    await site.ok("DELETE", "topics/t")
    *pages, failure = events(await tail)
    assert [value for page in pages for value in values(page)] == ["first", "1", "2", "0"]
    assert failure["reason"] == "TOPIC_NOT_FOUND"


@pytest.mark.parametrize("source", [0, 1])
@run_by(on_site)
async def test_repeat_finds_its_sealed_partition_in_a_grown_topic(site, *, source):
    await site.create("t", 1, str(source))
    first = await site.ok("POST", "topics/t/batches", batch(MOVING_KEY), ONCE)
    await grow(site, str(source))
    repeat = site.ok("POST", "topics/t/batches", batch(MOVING_KEY), ONCE)
    results = await during_cutover(site, repeat, to=1 - source, partitions=(0,))
    assert results == [first | {"duplicate": True}]


@pytest.mark.parametrize("has_grown", [False, True])
@run_by(on_site)
async def test_separated_batch_is_refused_until_reunited(site, *, has_grown):
    await site.create("t", 1 if has_grown else 2, "0")
    if has_grown:
        await grow(site, "0")
    request = "POST", "topics/t/batches", batch(*"abcdef"), ONCE
    first = await site.ok(*request)
    ((status, refusal),) = await during_cutover(site, site.call(*request), to=1, partitions=(0,))
    assert status == 400
    assert "may be stored" in refusal["message"]
    await moving.move(site.shards, "t", to=1)
    assert await site.ok(*request) == first | {"duplicate": True}


@run_by(on_site)
async def test_export_outlasts_moves(site, *, monkeypatch):
    monkeypatch.setattr(export, "STEP_RECORD_COUNT", 1)
    await site.create("t", 1, "0")
    await site.write(0, *["x" * 1000] * 20)
    whole = await site.get("topics/t/export")
    quota = ChangeQuota(QuotaEntity("*", ""), (None, 1024, None))
    await (await wait_for_leader(site.shards[0])).admin.by_leader(quota)
    download = asyncio.create_task(site.get("topics/t/export"))
    for target in (1, 0, 1):
        await asyncio.sleep(2)
        await moving.move(site.shards, "t", to=target)
    assert not download.done()
    assert b"".join(await download) == b"".join(whole)
