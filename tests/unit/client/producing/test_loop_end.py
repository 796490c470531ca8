"""`asyncio.run` ends while a background task still has records in a producer."""

import asyncio
from contextlib import nullcontext

import pytest

from distlog import Client, SyncClient
from distlog.client.producing.window import Window


@pytest.mark.parametrize("cancels_first", [False, True])
@pytest.mark.parametrize("has_block", [False, True])
def test_background_task_writes_its_records(distlog, has_block, cancels_first, monkeypatch):
    # A busy machine may pause between the two cancellations.
    for module in "results.backlog", "producing.producer":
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
