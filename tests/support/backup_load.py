"""Work that crosses shards, and what a restored cluster must show of it.

A program writes numbers to `jobs`.  A group reads them, and a worker copies each to another
partition of `results`.  The caller's transactions write each number to all partitions of `ledger`.
"""

import asyncio
import contextlib
import itertools
from collections import Counter

from tests.support.process_cluster import until

PARTITION_COUNT = 3
TORN = "a torn transaction"
BEYOND = "an offset beyond its log"
NO_RESULT = "a finished job without its result"
QUEUE = {"group": "workers", "dead_letters": None}


async def records_in(client, topic):
    async with client.consume(topic, end="latest") as records:
        return [each async for each in records]


async def values_in(client, topic):
    return [each.value for each in await records_in(client, topic)]


class BackupLoad:
    def __init__(self, client):
        self._client = client
        # The acknowledged values by topic, and under "readers" those that the group has committed.
        self.done = {name: [] for name in ("jobs", "results", "ledger", "readers")}

    async def create_topics(self):
        for topic in ("jobs", "results", "ledger"):
            await self._client.create_topic(topic, partition_count=PARTITION_COUNT, shards="all")

    @contextlib.asynccontextmanager
    async def running(self, *others):
        async with asyncio.TaskGroup() as group:
            programs = (self._feed(), self._work(), self._read(), *others)
            tasks = list(map(group.create_task, programs))
            yield
            for task in tasks:
                task.cancel()

    async def advance(self, count):
        """Wait until each program has done this much more."""
        wanted = {name: len(values) + count for name, values in self.done.items()}

        async def is_done():
            return all(len(values) >= wanted[name] for name, values in self.done.items())

        await until(is_done, "each program goes on", timeout_s=60)

    def acknowledged(self):
        return {topic: set(self.done[topic]) for topic in ("jobs", "results", "ledger")}

    async def _feed(self):
        for number in itertools.count():
            value = b"%d" % number
            await self._client.produce(value, topic="jobs", partition=number % PARTITION_COUNT)
            self.done["jobs"].append(value)
            await asyncio.sleep(0.02)

    async def _work(self):
        async def copy(job):
            partition = int(job.value) // PARTITION_COUNT % PARTITION_COUNT
            await self._client.produce(job.value, topic="results", partition=partition)
            self.done["results"].append(job.value)

        async with self._client.queue("jobs", **QUEUE) as jobs:
            await jobs.run(copy, concurrency=4)

    async def _read(self):
        async with self._client.consume("jobs", group="readers") as records:
            async for each in records:
                await records.commit()
                self.done["readers"].append(each.value)


async def flaws_in(client, acknowledged):
    """Return what is wrong with a restored cluster.  Finishes its jobs."""
    found = {topic: await values_in(client, topic) for topic in acknowledged}
    flaws = {f"lost {each}" for each in found if not acknowledged[each] <= set(found[each])}
    if set(Counter(found["ledger"]).values()) != {PARTITION_COUNT}:
        flaws.add(TORN)
    unfinished = set()

    async def note(job):
        unfinished.add(job.value)

    async with client.queue("jobs", until_empty=True, **QUEUE) as jobs:
        await jobs.run(note)
    finished = set(found["jobs"]) - unfinished
    assert finished
    if not finished <= set(found["results"]):
        flaws.add(NO_RESULT)
    if await _group_skips_records(client):
        flaws.add(BEYOND)
    return flaws


async def _group_skips_records(client):
    """Write one more record to each partition, because descriptions cut offsets off at the end."""
    for partition in range(PARTITION_COUNT):
        await client.produce(b"0", topic="jobs", partition=partition)
    partitions = (await client.describe_group("readers")).partitions
    assert any(each.offset for each in partitions)
    return not all(each.lag for each in partitions)
