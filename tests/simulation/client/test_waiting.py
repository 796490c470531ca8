"""The client warns of a call that fails for long, and not of calls that recover at once."""

import asyncio
from contextlib import suppress

import pytest

from distlog.errors import DistlogError, Overloaded
from distlog.server.grpc.queues.work_call import WorkCall
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated, wait_for_leader


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.name == "distlog.client.waiting"]


@pytest.mark.parametrize("has_producer", [False, True])
@run_by(simulated)
async def test_frequent_transfers_log_nothing(cluster, *, caplog, has_producer):
    await wait_for_leader(cluster)
    async with client_of(cluster) as client, client.producer() as producer:
        for _ in range(3):
            await (await wait_for_leader(cluster)).admin.transfer_leadership()
            await (producer if has_producer else client).produce(b"x")
            await producer.flush()
            await asyncio.sleep(2)
    assert not warnings_in(caplog)


@run_by(simulated, ("n1",))
async def test_each_outage_is_logged_once(cluster, *, caplog):
    await wait_for_leader(cluster)
    is_offline = False
    async with client_of(cluster, lambda: is_offline) as client:
        for count in (1, 2):
            is_offline = True
            calls = asyncio.gather(client.produce(b"x"), client.describe_topic(""))
            await asyncio.sleep(2.9)
            assert len(warnings_in(caplog)) == count - 1
            await asyncio.sleep(5)
            is_offline = False
            await calls
            assert len(warnings_in(caplog)) == count
            await asyncio.sleep(6)


@run_by(simulated, ("n1",))
async def test_worker_that_only_joins_is_logged(cluster, *, caplog, monkeypatch):
    async def refuse(*_, **__):
        raise Overloaded("reads", 1)

    await wait_for_leader(cluster)
    monkeypatch.setattr(WorkCall, "_send", refuse)
    async with client_of(cluster) as client, client.queue(group="g") as jobs:
        await client.produce(b"x")
        with suppress(TimeoutError):
            await asyncio.wait_for(jobs.run(print), 6)
    assert len(warnings_in(caplog)) == 1


@run_by(sharded, 3, node_count=1)
async def test_turns_among_dead_shards_are_logged(shards, *, caplog):
    await shards.ready()
    async with client_of(shards[0], timeout_s=9) as client:
        await client.create_topic("t", partition_count=2, shards=[1, 2])
        await shards[1]["s1n1"].stop()
        await shards[2]["s2n1"].stop()
        with suppress(DistlogError):
            await client.producer("t")
    assert len(warnings_in(caplog)) == 1
