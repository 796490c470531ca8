"""Some frameworks cancel all tasks of the event loop, including the client's.

No caller may hang afterwards.
"""

import asyncio

import pytest

from distlog.client import Client
from distlog.errors import ProducerStopped
from tests.support.fake_cluster import FakeCluster
from tests.unit.client.cancelling import cancel_tasks_of

pytestmark = pytest.mark.usefixtures("each_channel")


async def test_client_survives_and_producer_stops() -> None:
    async with (
        FakeCluster(node_count=1) as cluster,
        Client(cluster.addresses, retry_pause_s=0.001) as client,
    ):
        idle = await client.producer()
        busy = await client.producer()
        follower = client.consume()
        await client.produce(b"a")
        assert (await anext(follower)).value == b"a"
        cluster.gate.clear()
        waiting = await busy.produce(b"in doubt")
        await cluster.nodes[0].called("ProduceBatch")
        cancel_tasks_of("distlog/client")
        cluster.gate.set()
        assert await waiting == 1
        with pytest.raises(ProducerStopped, match="open another producer"):
            await idle.flush()
        await client.produce(b"b")
        values = {(await anext(follower)).value}
        while b"b" not in values:
            values.add((await anext(follower)).value)


async def test_new_producer_writes_what_it_holds() -> None:
    async with FakeCluster(node_count=1) as cluster, Client(cluster.addresses) as client:
        producer = await client.producer()
        offset = producer.produce_nowait(b"a")
        cancel_tasks_of("distlog/client")
        assert await offset == 0
        assert cluster.log == [b"a"]


async def test_write_is_retried_if_its_rpc_is_cancelled() -> None:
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
