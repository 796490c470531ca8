"""Queues and Celery's transport of 0.5.0 keep writing their dead letters on shards."""

import asyncio
import subprocess
import sys

from distlog import Client
from tests.support.commands import environment
from tests.support.released import RELEASES, variables
from tests.system.commands import run

OLDER = variables(RELEASES["0.5.0"].source)
DECLARE = """
import sys
import kombu
import distlog.celery

assert distlog.__version__ == "0.5.0"
with kombu.Connection(f"distlog://{sys.argv[1]}") as connection:
    connection.SimpleQueue("mail").put("no address")
"""


async def reject_all(client, topic, group, **options):
    worker = client.queue(topic, group=group, until_empty=True, **options)
    await worker.run(lambda job: job.reject("no"))


async def test_queue_from_older_nodes_adds_a_partition_and_is_named(make_cluster):
    cluster = make_cluster(("n1",), shards=2)
    first = cluster["n1"]
    first.variables = OLDER
    cluster.start()
    await cluster.all_ready()
    async with Client(first.address) as client:
        await client.create_topic("jobs")
        # The worker creates the dead-letter topic without the setting that 0.5.0 lacks.
        await reject_all(client, "jobs", "q")
    await cluster.terminate("n1")
    first.variables = {}
    first.start()
    await cluster.all_ready()
    async with Client(first.address) as client:
        await client.add_partitions("jobs", partition_count=2, shards=1, allow_split=True)
        said = (await run("doctor", "--server", first.address)).output.decode()
        assert "queue q, the dead-letter topic jobs.dead has no partition on shard 1" in said
        await client.produce("jobs", b"x", partition=1)
        await reject_all(client, "jobs", "q")
        assert (await client.describe_topic("jobs.dead")).shards == (0, 1)


async def test_older_celery_gets_its_dead_letters_on_another_shard(make_cluster):
    cluster = make_cluster(("n1",), shards=2)
    cluster.start()
    await cluster.all_ready()
    address = cluster["n1"].address
    command = [sys.executable, "-c", DECLARE, address]
    await asyncio.to_thread(
        subprocess.run, command, env=environment(**OLDER), check=True, timeout=60
    )
    async with Client(address) as client:
        jobs = "celery.queue.mail"
        dead = "celery.dead.mail"
        await client.add_partitions(jobs, partition_count=2, shards=1, allow_split=True)
        await client.produce(jobs, b"x", partition=1)
        await reject_all(client, jobs, jobs, dead_letters=dead)
        letters = await client.describe_topic(dead)
        assert (letters.shards, letters.record_count) == ((0, 1), 2)
