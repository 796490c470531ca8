"""A source without topic ids is copied, and a new topic of the same name adds no record."""

import asyncio

import pytest

from tests.simulation.mirror.fake_source import simulated
from tests.support.running import run_by

COMPACT = {"cleanup.policy": "compact"}


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("change", ["other record", "gap", "other partition"])
@run_by(simulated)
async def test_new_topic_adds_no_record(sites, *, change, is_restarted):
    def create_again():
        log = sites.source.create("t", 2)
        log.append(b"old 0")
        if change == "gap":
            log.end += 1
        else:
            log.append(b"new 1")
        if change == "other partition":
            log = sites.source.by_name["t"].logs[1]
        log.append(b"new")

    sites.source.has_topic_ids = False
    sites.source.create("t", 2).append(b"old 0", b"old 1")
    if is_restarted:
        await sites.run(1)
        create_again()
    else:
        asyncio.get_running_loop().call_later(1, create_again)
    await sites.run()
    assert await sites.values("t") == {0: b"old 0", 1: b"old 1"}
    assert await sites.records("t", 1) == {}
    assert sites.count("topic t has stopped") == 1


@run_by(simulated)
async def test_first_read_mixes_no_topics(sites):
    sites.source.has_topic_ids = False
    sites.source.create("t").append(b"old 0", b"old 1")
    sites.source.after_fetch = lambda: sites.source.create("t").append(b"new 0", b"new 1")
    await sites.run()
    assert await sites.values("t") == {}
    assert sites.count("topic t has stopped: the source has created it again") == 1


@run_by(simulated)
async def test_lagging_leader_only_interrupts(sites):
    sites.source.has_topic_ids = False
    log = sites.source.create("t")
    log.append(b"a")
    sites.source.after_fetch = lambda: log.cut(0, 0)
    asyncio.get_running_loop().call_later(1, log.append, b"a")
    await sites.run(11)
    await sites.assert_equal("t")
    assert sites.count("topic t is interrupted") == 1
    assert not sites.count("has stopped")


@pytest.mark.parametrize("removal", ["trim", "compaction"])
@run_by(simulated)
async def test_removed_witness_stops_nothing(sites, *, removal):
    sites.source.has_topic_ids = False
    log = sites.source.create("t", configs=COMPACT if removal == "compaction" else {})
    log.append(b"a")
    async with sites.running():
        await asyncio.sleep(1)
        log.cut(1 if removal == "trim" else 0, 1)
        log.records.clear()
        log.append(b"b")
        await asyncio.sleep(1)
    assert (await sites.values("t"))[1] == b"b"
    assert not sites.count("topic t ")


@run_by(simulated)
async def test_copy_goes_on_when_the_source_gets_ids(sites):
    sites.source.has_topic_ids = False
    log = sites.source.create("t")
    log.append(b"a")
    await sites.run(1)
    sites.source.has_topic_ids = True
    log.append(b"b")
    async with sites.running():
        await asyncio.sleep(1)
        await sites.assert_equal("t")
        sites.source.create("t").append(b"x", b"y", b"z")
        await asyncio.sleep(6)
    assert await sites.values("t") == {0: b"a", 1: b"b"}
