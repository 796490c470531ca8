"""Some frameworks cancel all tasks of the event loop, those of a client too: nobody may wait for ever after that."""

from __future__ import annotations

import asyncio

import pytest

from distlog.client import Client
from distlog.errors import ProducerStopped
from tests.support.fake_cluster import FakeCluster
from tests.support.running import run


def cancel_tasks_of(package: str) -> None:
    """Cancel the tasks whose code is in files of a package, but this one."""
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        code = getattr(task.get_coro(), "cr_code", None)
        if code is not None and f"/{package}/" in code.co_filename:
            task.cancel()


def test_a_client_goes_on_and_a_producer_says_that_it_was_stopped() -> None:
    async def scenario() -> None:
        async with (
            FakeCluster(node_count=1) as cluster,
            Client(cluster.addresses, retry_pause_s=0.001) as client,
        ):
            idle, busy = await client.open_producer(), await client.open_producer()
            follower = client.consume()
            await client.produce(b"a")
            assert (await anext(follower)).value == b"a"
            cluster.gate.clear()
            waiting = await busy.produce(b"in doubt")
            await cluster.nodes[0].called("ProduceBatch")
            cancel_tasks_of("distlog/client")
            with pytest.raises(ProducerStopped, match="open another producer"):
                await busy.flush()
            assert waiting.exception() is not None
            cluster.gate.set()
            with pytest.raises(ProducerStopped, match="open another producer"):
                await idle.flush()
            await client.produce(b"b")
            values = {(await anext(follower)).value}
            while b"b" not in values:
                values.add((await anext(follower)).value)

    run(scenario())


def test_a_write_under_way_is_repeated_when_only_its_call_was_cancelled() -> None:
    async def scenario() -> None:
        async with (
            FakeCluster(node_count=1) as cluster,
            Client(cluster.addresses, retry_pause_s=0.001) as client,
        ):
            await client.produce(b"a")
            cluster.gate.clear()
            cluster.nodes[0].calls.clear()
            writing = asyncio.create_task(client.produce(b"b"))
            await cluster.nodes[0].called("block")
            cancel_tasks_of("grpc/aio")
            cluster.gate.set()
            assert await writing == 1
            assert cluster.log == [b"a", b"b"]

    run(scenario())
