"""Four clients work on three shards through kills, freezes and cut links.

`make test-with PROGRAM=clients` runs this.

Each program knows only the last shard's addresses, and does three things at once:

    write       each number of stdin to partition `number % 6` of NAME-in
    transform   NAME-in to partition `number // 6 % 6` of NAME-out, in transactions with offsets.
                Some transactions write -1 instead, and abort
    read        NAME-out in a group, and print each record's partition, offset and number
"""

import asyncio
import sys
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition

from distlog import Client
from tests.clients.installing import HERE, java_pipeline
from tests.support.backup_load import BackupLoad, flaws_in, records_in
from tests.support.cut_links import LinkCutter
from tests.support.process_cluster import until
from tests.system.shards.backups import back_up, restore, transact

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


@asynccontextmanager
async def working(cluster):
    """Run the four programs on three shards, and check their output at the end."""
    commands = {"java": java_pipeline()}
    for name in ("confluent", "aiokafka", "distlog"):
        commands[name] = [sys.executable, HERE / "pipelines" / f"with_{name}.py"]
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
        yield client, pipelines, cutter
        feeding.cancel()
        for each in pipelines:
            await each.catch_up()
            await each.check(client)
        print(f"{pipelines[0].fed_count} numbers for each client")


@pytest.mark.parametrize(
    "fault", ["kill_leader", "kill_shard", "freeze_leader", "freeze_shard", "cut"]
)
async def test_each_number_arrives_once_and_in_order(make_cluster, fault):
    cluster = make_cluster(("n1", "n2", "n3"), "--default-shards", "all")
    async with working(cluster) as (_, pipelines, cutter):
        for number in (1, 0, 2):
            await asyncio.gather(*(each.catch_up() for each in pipelines))
            print(f"{fault} {number} after {pipelines[0].fed_count} numbers", flush=True)
            await disturb(fault, cluster.shards[number], number, cutter)


async def check_restored(name, client, kafka_addresses, done_count):
    """The output must hold exactly the inputs before the committed offsets."""
    outputs = await records_in(client, f"{name}-out")
    numbers = sorted(int(each.value) for each in outputs)
    assert numbers[:done_count] == list(range(done_count))
    await committed_offsets(f"{name}-out", kafka_addresses)
    if name != "distlog":
        offsets = await committed_offsets(f"{name}-in", kafka_addresses)
        inputs = await records_in(client, f"{name}-in")
        done = [each for each in inputs if each.offset < offsets[each.partition]]
        assert numbers == sorted(int(each.value) for each in done)


async def committed_offsets(topic, kafka_addresses):
    """Return the offsets of the topic's group, and check that none is beyond its log."""
    partitions = [TopicPartition(topic, each) for each in range(PARTITION_COUNT)]
    # Unlike the Python client, Kafka's protocol gives an offset as it was committed.
    async with AIOKafkaConsumer(bootstrap_servers=kafka_addresses, group_id=topic) as consumer:
        ends = await consumer.end_offsets(partitions)
        offsets = [await consumer.committed(each) or 0 for each in partitions]
    assert any(offsets), topic
    assert all(offsets[each.partition] <= ends[each] for each in partitions), topic
    return offsets


async def test_backup_between_faults_is_one_instant(make_cluster, tmp_path):
    url = str(tmp_path / "backups")
    old = make_cluster(("n1", "n2", "n3"), "--default-shards", "all")
    pauses_ms = []
    async with working(old) as (client, pipelines, cutter):
        load = BackupLoad(client)
        await load.create_topics()
        ledger = transact(old["n1"].kafka_address, load.done["ledger"])
        async with load.running(ledger):
            for number, fault in enumerate(("kill_leader", "freeze_shard", "kill_shard")):
                done_count = pipelines[0].fed_count
                await asyncio.gather(load.advance(10), *(each.catch_up() for each in pipelines))
                pauses_ms.append((await back_up(old, url))["pause_ms"])
                await disturb(fault, old.shards[number], number, cutter)
                # Now the programs work off what has piled up.
                await load.advance(1)
                acknowledged = load.acknowledged()
                pauses_ms.append((await back_up(old, url))["pause_ms"])
    print("pauses in ms:", pauses_ms)
    new = make_cluster(["n1"])
    new.add_shard()
    new.add_shard()
    kafka_addresses = new.serve_kafka()
    await restore(new, url)
    async with Client(new.addresses) as client:
        assert await flaws_in(client, acknowledged) == set()
        for each in pipelines:
            await check_restored(each.name, client, kafka_addresses, done_count)
