"""Four clients work on three shards through kills, freezes and cut links: `make test-clients`.

Each program knows only the last shard's addresses, and does three things at once:

    write       each number of stdin to partition `number % 6` of NAME-in
    transform   NAME-in to partition `number // 6 % 6` of NAME-out, in transactions with offsets.
                Some transactions write -1 instead, and abort
    read        NAME-out in a group, and print each record's partition, offset and number
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from distlog import Client
from tests.clients.installing import HERE, java_pipeline
from tests.support.cut_links import LinkCutter
from tests.support.process_cluster import until

PARTITION_COUNT = 6
FEED_INTERVAL_S = 0.03
# Long enough for an election, and for the links to give up.
FAULT_S = 6.0
# Clients back off, and wait for their requests and sessions to time out.
PROGRESS_TIMEOUT_S = 90


class Pipeline:
    """A running program, with its input and its output."""

    def __init__(self, name, process):
        self.name = name
        self._process = process
        self.fed_count = 0
        # The (offset, number) of each partition, in the order of their first delivery.  A group
        # delivers the records after its last commit again if it rebalances.
        self.delivered = defaultdict(dict)
        self._numbers = set()

    def feed(self):
        self._process.stdin.write(b"%d\n" % self.fed_count)
        self.fed_count += 1

    async def listen(self):
        async for line in self._process.stdout:
            partition, offset, number = map(int, line.split())
            self.delivered[partition].setdefault((offset, number))
            self._numbers.add(number)

    async def catch_up(self):
        """Wait until all numbers so far have come out."""
        wanted = set(range(self.fed_count))

        async def has_all():
            assert self._process.returncode is None, f"{self.name} has ended"
            return wanted <= self._numbers

        async def describe():
            return f"it lacks {sorted(wanted - self._numbers)[:20]} of {len(wanted)}"

        await until(
            has_all, f"{self.name} goes on", timeout_s=PROGRESS_TIMEOUT_S, describe=describe
        )

    async def check(self, client):
        stored = defaultdict(list)
        # The numbers that went through the same two partitions.
        paths = defaultdict(list)
        async for each in client.consume(f"{self.name}-out", end="latest"):
            number = int(each.value)
            stored[each.partition].append((each.offset, number))
            paths[number % PARTITION_COUNT, each.partition].append(number)
        assert sorted(n for path in paths.values() for n in path) == list(range(self.fed_count))
        assert all(path == sorted(path) for path in paths.values())
        assert {partition: list(each) for partition, each in self.delivered.items()} == stored


@asynccontextmanager
async def running(name, command, addresses):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, addresses, stdin=pipe, stdout=pipe)
    pipeline = Pipeline(name, process)
    listening = asyncio.create_task(pipeline.listen())
    try:
        yield pipeline
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
        await listening


async def feed(pipelines):
    while True:
        for each in pipelines:
            each.feed()
        await asyncio.sleep(FEED_INTERVAL_S)


async def disturb(fault, shard, number, cutter):
    nodes = [shard[await shard.leader()]] if fault.endswith("leader") else list(shard)
    if fault == "cut":
        held_count = cutter.held_count
        cutter.isolate(number)
        await asyncio.sleep(FAULT_S)
        assert cutter.held_count > held_count
        cutter.heal()
        return
    kills = fault.startswith("kill")
    for node in nodes:
        (node.kill if kills else node.pause)()
    await asyncio.sleep(FAULT_S)
    for node in nodes:
        # A start blocks, and this loop carries the traffic between the nodes.
        await asyncio.to_thread(node.start if kills else node.resume)


@pytest.mark.parametrize(
    "fault", ["kill_leader", "kill_shard", "freeze_leader", "freeze_shard", "cut"]
)
async def test_each_number_arrives_once_and_in_order(make_cluster, fault):
    commands = {"java": java_pipeline()}
    for name in ("confluent", "aiokafka", "distlog"):
        commands[name] = [sys.executable, HERE / "pipelines" / f"with_{name}.py"]
    cluster = make_cluster(("n1", "n2", "n3"), "--default-shards", "all")
    cluster.add_shard()
    last = cluster.add_shard()
    cluster.serve_kafka()
    async with AsyncExitStack() as stack:
        cutter = await stack.enter_async_context(LinkCutter(cluster))
        await asyncio.to_thread(cluster.start)
        await cluster.all_ready()
        client = await stack.enter_async_context(Client(last.addresses))
        pipelines = []
        for name, command in commands.items():
            for topic in (f"{name}-in", f"{name}-out"):
                await client.create_topic(topic, partition_count=PARTITION_COUNT)
                partitions = (await client.describe_topic(topic)).partitions
                assert {each.shard for each in partitions} == {0, 1, 2}
            known = [node.address if name == "distlog" else node.kafka_address for node in last]
            program = running(name, command, ",".join(known))
            pipelines.append(await stack.enter_async_context(program))
            pipelines[-1].feed()
        feeding = asyncio.create_task(feed(pipelines))
        stack.callback(feeding.cancel)
        for number in (1, 0, 2):
            await asyncio.gather(*(each.catch_up() for each in pipelines))
            print(f"{fault} {number} after {pipelines[0].fed_count} numbers", flush=True)
            await disturb(fault, cluster.shards[number], number, cutter)
        feeding.cancel()
        for each in pipelines:
            await each.catch_up()
            await each.check(client)
        print(f"{pipelines[0].fed_count} numbers for each client")
