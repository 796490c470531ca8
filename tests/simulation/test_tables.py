"""Tables of the Python client against a cluster that compacts, aborts transactions and loses its leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from distlog import Table
from distlog.errors import KeyChanged
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.virtual_loop import VirtualLoop


def simulated(story: Callable[[SimulatedCluster], Awaitable[None]], seed: int = 1) -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, seed)
        await cluster.start()
        await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
        await story(cluster)
        assert not cluster.failures, cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


async def increment(table: Table, key: bytes) -> None:
    while True:
        record = await table.latest(key)
        with suppress(KeyChanged):
            if record is None:
                await table.put(key, b"1", if_absent=True)
            else:
                await table.put(key, b"%d" % (int(record.value) + 1), if_offset=record.offset)
            return


@pytest.mark.parametrize("seed", range(2))
def test_counters_survive_dying_leaders(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        done = {b"a": 0, b"b": 0, b"c": 0}

        async def count() -> None:
            async with client_of(cluster) as client, client.table("counters") as table:
                for _ in range(20):
                    key = cluster.random.choice(list(done))
                    await increment(table, key)
                    done[key] += 1

        async with client_of(cluster) as client:
            await client.create_topic("counters", partition_count=2)
            watcher = await client.table("counters")
            async with asyncio.TaskGroup() as tasks:
                for _ in range(3):
                    tasks.create_task(count())
                for done_count in 10, 25, 40:
                    await cluster.wait_until(
                        lambda n=done_count: (
                            sum(done.values()) >= n and cluster.leader() is not None
                        ),
                        "progress",
                    )
                    cluster.leader().crash()
                    before = done[b"a"]
                    assert int(getattr(await watcher.latest(b"a"), "value", 0)) >= before
                    await cluster.restart_all()
            await watcher.latest(b"a")
            assert {key: int(value) for key, value in watcher.items()} == done

    simulated(story, seed)


def test_table_leaves_a_node_that_is_cut_off() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        async with client_of(cluster) as client, client.table() as table:
            for name in cluster.names:
                cluster.network.partition([name], set(cluster.names) - {name})
                await client.produce(name.encode(), key=b"k")
                await cluster.wait_until(
                    lambda n=name: table.get(b"k") == n.encode(), "the new value", 30
                )
                cluster.network.heal()
                await asyncio.sleep(2)

    simulated(story)
