"""Celery's bridge, with a queue on several shards."""

from contextlib import asynccontextmanager, suppress

import pytest

from distlog.celery.bridge.broker import Broker
from distlog.celery.protocol import DeclareQueue, Open, Publish
from distlog.errors import ShardUnavailable
from tests.simulation.shards.python_clients import any_client
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

SETTINGS = Open("app", 3, 30.0, 2, (("distlog.shards", "all"),))


@asynccontextmanager
async def new_program(shards):
    async with any_client(shards, 0) as client:
        broker = Broker(client, SETTINGS)
        try:
            yield broker
        finally:
            await broker.close()


async def declare(broker, *, is_passive=False):
    await broker.connect()
    return await broker.declare_queue(DeclareQueue("q", False, is_passive, None), broker)


@pytest.mark.parametrize("had_worker", [False, True])
@run_by(sharded, 2, node_count=1)
async def test_programs_start_while_a_shard_is_down(shards, *, had_worker):
    async with new_program(shards) as broker:
        await declare(broker)
        if had_worker:
            queue = await broker.queue("q")
            async with await queue.join() as worker:
                assert not await worker.take(1, timeout_s=4)
    shards[1].kill_all()
    async with new_program(shards) as broker:
        await declare(broker)
        sent = []
        for task_id in "abcd":
            with suppress(ShardUnavailable):
                await broker.publish(Publish("", "q", b"task", task_id, None, [], False))
                sent.append(task_id)
        assert sent
        with pytest.raises(ShardUnavailable):
            await declare(broker, is_passive=True)
        queue = await broker.queue("q")
        async with await queue.join() as worker:
            jobs = await worker.take(10, timeout_s=10)
            assert [job.key.decode() for job in jobs] == sent
        await shards[1].restart_all()
        await declare(broker, is_passive=True)
        assert (await declare(broker)).message_count == len(sent)
