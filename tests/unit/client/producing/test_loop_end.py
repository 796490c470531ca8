"""`asyncio.run` ends while a background task still has records in a producer."""

import asyncio
import socket
from collections import Counter
from contextlib import nullcontext

import pytest

from distlog import Client, SyncClient
from distlog.base.addresses import host_and_port
from distlog.client.producing.window import Window
from distlog.client.results import backlog
from tests.support.fake_cluster import FakeCluster


@pytest.mark.parametrize("cancels_first", [False, True])
@pytest.mark.parametrize("has_block", [False, True])
def test_background_task_writes_its_records(distlog, has_block, cancels_first, monkeypatch):
    # A busy machine may pause between the two cancellations.
    for module in "results.backlog", "producing.session":
        monkeypatch.setattr(f"distlog.client.{module}.SAME_STOP_S", 60)

    async def work(taken):
        async with Client(distlog.address) as client:
            producer = await client.producer(distlog.topic, linger_s=600)
            async with producer if has_block else nullcontext():
                await producer.produce(b"a")
                taken.set()
                await asyncio.Event().wait()

    async def main():
        taken = asyncio.Event()
        task = asyncio.create_task(work(taken))
        await taken.wait()
        if cancels_first:
            task.cancel()

    asyncio.run(main())
    with SyncClient(distlog.address) as log:
        assert [each.value for each in log.consume(distlog.topic, end="latest")] == [b"a"]


@pytest.mark.parametrize("stop", [SystemExit, KeyboardInterrupt])
def test_signal_handler_in_the_writing_task_loses_nothing(distlog, stop, monkeypatch):
    def interrupt_once(_window):
        monkeypatch.undo()
        raise stop

    async def main():
        async with Client(distlog.address) as client, client.producer(distlog.topic) as producer:
            await producer.produce(b"a")
            monkeypatch.setattr(Window, "cut", interrupt_once)
            await asyncio.Event().wait()

    with pytest.raises(stop):
        asyncio.run(main())
    with SyncClient(distlog.address) as log:
        assert [each.value for each in log.consume(distlog.topic, end="latest")] == [b"a"]


@pytest.mark.usefixtures("each_channel")
def test_first_finished_flush_spares_the_other_producers(distlog):
    """Each last flush ends the searches and connections of the client that all of them share."""
    counts = {b"few": 1, b"some": 100, b"many": 3000}

    async def main():
        client = Client(distlog.address)
        for value, count in counts.items():
            producer = await client.producer(distlog.topic, linger_s=600)
            for _ in range(count):
                await producer.produce(value)

    asyncio.run(main())
    with SyncClient(distlog.address) as log:
        assert Counter(each.value for each in log.consume(distlog.topic, end="latest")) == counts


@pytest.mark.usefixtures("each_channel")
def test_last_flush_in_an_outage_leaves_no_task(monkeypatch):
    """`asyncio.run` does not end the tasks that start after its cancellation."""
    monkeypatch.setattr(backlog, "LAST_FLUSH_S", 0)
    monkeypatch.setattr(backlog, "LAST_FLUSH_MIN_S", 0.02)
    silent = socket.socket()

    async def main():
        async with FakeCluster(node_count=1) as cluster:
            producer = await Client(cluster.addresses).producer(linger_s=600)
            await producer.produce(b"a")
        silent.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        silent.bind(host_and_port(cluster.addresses[0]))
        silent.listen()
        return asyncio.get_running_loop()

    with silent:
        loop = asyncio.run(main())
    assert not asyncio.all_tasks(loop)
