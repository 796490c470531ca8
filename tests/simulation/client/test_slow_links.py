"""A client far from its nodes overlaps its requests, and still writes each record once."""

import asyncio
import itertools
import statistics
from functools import partial

import pytest

from distlog import Client, partition_of
from distlog.client.producing.single_records import IDLE_S
from tests.support.running import run_by
from tests.support.simulated_calls import SimulatedNode
from tests.support.simulated_client import client_of
from tests.support.stories import simulated, wait_for_leader

ROUND_TRIP_S = 0.03
RATE = 150


async def far_client(cluster, partition_count) -> Client:
    """Create the topic `t`, and return a client whose blocks take the simulated network."""
    await wait_for_leader(cluster)
    client = client_of(cluster)
    await client.create_topic("t", partition_count=partition_count)
    host = cluster.network.host("client")
    for address, node in client._routing.pool.nodes.items():
        far = SimulatedNode(host, address)
        node.produce_batch = far.produce_batch
        for name in ("give_up_if_silent", "explains_delay", "heard", "learn_from"):
            setattr(node.connections, name, getattr(far.connections, name))
        node.log.OpenProducer = far.log.OpenProducer
    for ends in itertools.permutations(["client", *cluster.machines], 2):
        cluster.network.set_delay(*ends, ROUND_TRIP_S / 2, ROUND_TRIP_S / 2)
    return client


async def write_at_random(cluster, produce, count):
    """Write the numbers below `count`; return the offset and the delay of each."""

    async def write(value):
        began_at = cluster.loop.time()
        offset = await produce(value, key=value)
        return offset, cluster.loop.time() - began_at

    tasks = []
    for number in range(count):
        await asyncio.sleep(cluster.random.expovariate(RATE))
        tasks.append(asyncio.create_task(write(b"%d" % number)))
    return zip(*await asyncio.gather(*tasks), strict=True)


def is_in_order(offsets):
    places = [(partition_of(each), each) for each in sorted(offsets, key=partition_of)]
    return places == sorted(places)


@pytest.mark.parametrize(("has_producer", "partition_count"), [(False, 1), (True, 1), (True, 64)])
@run_by(simulated)
async def test_record_waits_for_no_earlier_answer(cluster, *, has_producer, partition_count):
    async with await far_client(cluster, partition_count) as client, client.producer("t") as own:
        produce = own.produce_nowait if has_producer else partial(client.produce, "t")
        # A client first opens a producer id for each request in flight.
        offsets, delays_s = await write_at_random(cluster, produce, 150 if has_producer else 500)
    assert is_in_order(offsets)
    # One round trip to the leader, one to a follower, and half of one for the entry in flight.
    assert statistics.median(delays_s[-100:]) < 3 * ROUND_TRIP_S


@run_by(simulated)
async def test_idle_client_remembers_its_link(cluster):
    async with await far_client(cluster, 1) as client:
        produce = partial(client.produce, "t")
        await write_at_random(cluster, produce, 200)
        await asyncio.sleep(IDLE_S + 1)
        await produce(b"opens a new stream")
        began_at = cluster.loop.time()
        first = asyncio.create_task(produce(b"first"))
        await asyncio.sleep(ROUND_TRIP_S / 2)
        await asyncio.gather(first, produce(b"second"))
        # One after the other, they would take four round trips.
        assert cluster.loop.time() - began_at < 3.5 * ROUND_TRIP_S


@pytest.mark.seeds(20, sample=2)
@pytest.mark.parametrize("has_producer", [False, True])
def test_overlapping_blocks_survive_a_crash(seed, has_producer):
    async def story(cluster):
        client = await far_client(cluster, cluster.random.choice((1, 3, 40)))
        async with client, client.producer("t") as own:
            produce = own.produce_nowait if has_producer else partial(client.produce, "t")
            cluster.loop.call_later(cluster.random.uniform(1, 1.8), cluster.leader().crash)
            offsets, _ = await write_at_random(cluster, produce, 300)
            records = [each async for each in client.consume("t", end="latest")]
        stored = sorted((int(each.value), each.partition, each.offset) for each in records)
        assert stored == [(n, partition_of(each), each) for n, each in enumerate(offsets)]
        assert is_in_order(offsets) or not has_producer

    simulated(story, seed=seed)


@run_by(simulated)
async def test_cancelled_rounds_go_on_for_their_callers(cluster):
    def cancel_rounds():
        (task,) = [each for each in asyncio.all_tasks() if each.get_name() == "produce"]
        task.cancel()

    async with await far_client(cluster, 1) as client:
        writing = asyncio.create_task(write_at_random(cluster, partial(client.produce, "t"), 300))
        await asyncio.sleep(1.5)
        cancel_rounds()
        offsets, _ = await writing
    assert sorted(offsets) == list(range(300))
