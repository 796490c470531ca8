"""Replicas of the last release and of this version apply every accepted change alike.

A difference in one setting is enough to stop a cluster with shards, because the replicas then
compute different checksums of the metadata.
"""

import asyncio
import inspect
from contextlib import suppress
from random import Random

import pytest

from distlog.errors import DistlogError
from distlog.server.common import topic_configs
from distlog.state.queues import settings as queue_settings
from distlog.state.tables import Section
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded

STEP_COUNT = 60
TOPICS = ("a", "b", "a.dead")
QUEUES = ("q", "r")
SHARDS = ("0", "1", "all")
# The names come from the product's tables, so a later setting needs no change here.
TOPIC_CONFIGS = {**topic_configs.CONFIGS, **topic_configs.UNLISTED_CONFIGS}
VALUES = ("true", "false", "any", "compact", "delete", "earliest", "5", "60000", "b")


def is_valid(config, value):
    try:
        config.syntax.parse(value)
    except ValueError:
        return False
    return True


def topic_setting(random):
    """Choose a valid setting.  Those of distlog change most often between releases."""
    own = [name for name in TOPIC_CONFIGS if name.startswith("distlog.")]
    name = random.choice(random.choice([own, own, ["cleanup.policy"], list(TOPIC_CONFIGS)]))
    values = [value for value in VALUES if is_valid(TOPIC_CONFIGS[name], value)]
    return {name: random.choice(values or [None])}


async def change_something(client, random):
    topic = random.choice(TOPICS)
    queue = random.choice(QUEUES)
    partition_count = len((await client.describe_topic(topic)).partitions)

    async def recreate():
        await client.delete_topic(topic)
        configs = topic_setting(random)
        shards = random.choice(SHARDS)
        with suppress(DistlogError):
            await client.create_topic(topic, partition_count=2, shards=shards, configs=configs)
        await client.create_topic(topic, exist_ok=True)

    async def work():
        options = random.choice([{}, {"dead_letters": None}, {"attempts": 1}, {"ordered": True}])
        topics = random.sample(TOPICS[:2], random.randint(1, 2))
        worker = client.queue(topics, group=queue, until_empty=True, **options)
        await worker.run(lambda job: job.reject())

    async def read():
        async for _ in client.consume(topic, group="g", end="latest"):
            pass

    queue_name = random.choice([queue_settings.DEAD_LETTER_TOPIC, *queue_settings.CONFIGS])
    queue_setting = {queue_name: random.choice(["", *VALUES])}
    consent = {"allow_split": True, "allow_leaving_first_shard": True}
    changes = [
        recreate,
        work,
        read,
        lambda: client.produce(topic, b"v", key=random.randbytes(1)),
        lambda: client.configure_topic(topic, configs=topic_setting(random)),
        lambda: client.configure_topic(topic, configs=topic_setting(random)),
        lambda: client.add_partitions(topic, partition_count=partition_count + 1, force=True),
        lambda: client.trim_topic(topic, partition=0, start_offset=1),
        lambda: client.move_topics(topic, to=random.randrange(2), **consent),
        lambda: client.configure_queue(queue, queue_setting),
        lambda: client.redrive_queue(queue),
        lambda: client.delete_queue(queue),
        lambda: client.reset_group("g", "earliest"),
        lambda: client.transfer_leadership(random.choice(["n1", "n1", "n2"])),
    ]
    await random.choice(changes)()


def state_of(machine):
    """Return the rows of a node's tables, and the end of each of its logs."""
    state = machine.replica.state_machine
    # The module of the tables, in the node's own release.
    tables = inspect.getmodule(machine.release.find("Section") if machine.release else Section)
    rows = {
        kind: list(rows)
        for section in tables.SECTIONS
        for kind, rows in zip(section.kinds, section.capture(state), strict=True)
        if rows
    }
    ends = {partition.partition_id: partition.log.next_offset for partition in state.partitions()}
    return rows, ends


@pytest.mark.seeds(50, sample=1)
def test_both_releases_hold_the_same_state(seed):
    random = Random(seed)

    async def story(shards):
        async with client_of(shards[0], timeout_s=5) as client:
            await client.transfer_leadership("n1")
            for topic in TOPICS:
                await client.create_topic(topic, partition_count=2, shards=random.choice(SHARDS))
            for step in range(STEP_COUNT):
                with suppress(DistlogError, TimeoutError):
                    async with asyncio.timeout(10):
                        await change_something(client, random)
                await asyncio.sleep(0.3)
                for shard in shards:
                    new, old = shard.machines.values()
                    if new.replica.raft.last_applied == old.replica.raft.last_applied:
                        assert state_of(new) == state_of(old), f"after step {step}"

    sharded(story, seed=seed, node_count=2, released=("n2", "s1n2"))
