"""A send that kombu repeats stores its task once."""

import asyncio
import contextlib
from collections import Counter
from random import Random

import pytest

from distlog.celery.protocol import Bind, BrokerSettings, DeclareExchange
from tests.simulation.celery.programs import Program, Refused
from tests.simulation.shards.python_clients import values_in
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import simulated, wait_for_leader

SPREAD = BrokerSettings("app", 3, 30.0, 2, (("distlog.shards", "all"),))
QUEUES = ("a", "b")
SENDER_COUNT = 4
TASK_COUNT = 12


@pytest.mark.seeds(40, sample=1)
def test_each_task_is_stored_once(seed):
    random = Random(seed)
    failures = []

    async def send_all(program, number):
        """Send as kombu does: after each failure, repeat on a new connection."""
        connection = await program.connect(settings=SPREAD)
        for count in range(TASK_COUNT):
            # Large tasks have a call of their own, and small ones share a block.
            name = f"{number}.{count}".ljust(random.choice([20, 20, 300_000]))
            while True:
                timeout_s = random.choice([None, 0.001, 0.003, 0.01, 1.0])
                try:
                    await connection.send("", name, exchange="x", send_id="s", timeout_s=timeout_s)
                    break
                except Refused as error:
                    failures.append(error)
                with contextlib.suppress(Refused):
                    former = connection
                    connection = await program.connect(settings=SPREAD)
                    former.close()
            await asyncio.sleep(random.uniform(0, 2))

    async def disturb(shards):
        for _ in range(3):
            await asyncio.sleep(random.uniform(0, 4))
            shard = shards[random.randrange(2)]
            machines = list(shard.machines.values())
            for machine in machines:
                machine.pause()
            await asyncio.sleep(random.choice([2, 20]))
            for machine in machines:
                machine.resume()
            await wait_for_leader(shard)

    async def story(shards):
        async with Program(shards[0]) as program:
            connection = await program.connect(*QUEUES, settings=SPREAD)
            await connection.call(DeclareExchange("x", "fanout", False))
            for queue in QUEUES:
                await connection.call(Bind("x", "", queue, True))
            senders = [send_all(program, number) for number in range(SENDER_COUNT)]
            await asyncio.gather(disturb(shards), *senders)
            for queue in QUEUES:
                counts = Counter(await values_in(program.client, f"app.queue.{queue}"))
                assert list(counts.values()) == [1] * SENDER_COUNT * TASK_COUNT

    sharded(story, 2, seed)
    assert failures


@run_by(simulated)
async def test_same_task_with_a_new_send_id_is_stored_again(cluster):
    async with Program(cluster) as program:
        connection = await program.connect("q")
        await connection.send("q", "warm")
        with pytest.raises(Refused, match="timeout of"):
            await connection.send("q", "task", send_id="first", timeout_s=1e-6)
        await connection.send("q", "task", send_id="retry")
        assert await values_in(program.client, "app.queue.q") == [b"warm", b"task", b"task"]


@run_by(simulated)
async def test_connection_timeout_spares_an_election(cluster):
    now = asyncio.get_running_loop().time
    async with Program(cluster) as program:
        connection = await program.connect("q", connect_timeout_s=0.1)
        cluster.leader().kill()
        await connection.send("q", "during the election")
        cluster.kill_all()
        began_at = now()
        with pytest.raises(Refused, match="no connection within"):
            await connection.send("q", "given up")
        assert now() - began_at < 1
        await cluster.restart_all()
        await asyncio.sleep(20)
        assert await values_in(program.client, "app.queue.q") == [b"during the election"]
