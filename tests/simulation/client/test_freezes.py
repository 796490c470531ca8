"""Time in which the client's process was frozen is no outage."""

import asyncio

import pytest

from distlog.errors import DistlogError
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated

one_node = run_by(simulated, ("a",))
TIMEOUT_S = 20


async def outage_with_freezes(cluster, outage_s):
    """Keep the node down for `outage_s` of running time, with a long freeze after each second."""
    for _ in range(outage_s):
        await asyncio.sleep(1)
        cluster.loop.advance(3 * TIMEOUT_S)
    await cluster.restart_all()


async def send(client, cluster):
    producer = await client.producer("t", delivery_timeout_s=TIMEOUT_S)
    cluster.kill_all()
    await (await producer.produce(b"a"))


async def send_with_new_id(client, cluster):
    producer = await client.producer("t", delivery_timeout_s=TIMEOUT_S, stop_on_failure=False)
    producer.produce_nowait(b"refused", timestamp_ms=1 << 42)
    with pytest.raises(DistlogError):
        await producer.flush()
    cluster.kill_all()
    await producer.produce(b"a")
    await producer.flush()


async def read(client, cluster):
    await client.produce("t", b"a")
    cluster.kill_all()
    async with client.consume("t", start=0, outage_timeout_s=TIMEOUT_S) as records:
        await anext(records)


@pytest.mark.parametrize("outage_s", [3, 2 * TIMEOUT_S])
@pytest.mark.parametrize("work", [send, send_with_new_id, read])
@one_node
async def test_only_running_time_counts(cluster, *, work, outage_s):
    async with client_of(cluster) as client:
        await client.create_topic("t")
        working = asyncio.create_task(work(client, cluster))
        await cluster.loop.until(lambda: cluster["a"].log is None)
        await outage_with_freezes(cluster, outage_s)
        await asyncio.wait([working])
        assert isinstance(working.exception(), DistlogError) == (outage_s > TIMEOUT_S)


@one_node
async def test_timeout_of_a_call_counts_a_freeze(cluster):
    async with client_of(cluster, timeout_s=TIMEOUT_S) as client:
        await client.create_topic("t")
        cluster.kill_all()
        producing = asyncio.create_task(client.produce("t", b"a"))
        await outage_with_freezes(cluster, 3)
        with pytest.raises(DistlogError):
            await producing
