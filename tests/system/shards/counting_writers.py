"""Real clients that write numbered values to the partitions of a topic in turn.

No writer starts again, so any error that reaches a program fails the test.
"""

import asyncio
import itertools
from contextlib import suppress

from confluent_kafka import Producer

from distlog import Client
from tests.support.process_cluster import until
from tests.system.kafka_tools import JAVA, ROOT

TOPIC = "events"
PARTITION_COUNT = 4
PAUSE_S = 0.01


class CountingWriters:
    def __init__(self, cluster, kafka_addresses, names):
        self._cluster = cluster
        self._kafka_addresses = kafka_addresses
        self.ended = asyncio.Event()
        # By writer: the partition and the offset of each acknowledged number.
        self.acknowledged = {name: {} for name in names}

    async def run(self):
        programs = {"confluent": self._confluent, "java": self._java, "python": self._python}
        async with asyncio.TaskGroup() as group:
            for name, places in self.acknowledged.items():
                group.create_task(programs[name](places))

    async def _numbers(self):
        for number in itertools.count():
            with suppress(TimeoutError):
                async with asyncio.timeout(PAUSE_S):
                    await self.ended.wait()
                    return
            yield number

    async def _python(self, places):
        async with Client(self._cluster.addresses) as client:
            async for number in self._numbers():
                partition = number % PARTITION_COUNT
                written = await client.produce(TOPIC, b"python %d" % number, partition=partition)
                places[number] = partition, int(written)

    async def _confluent(self, places):
        settings = {"bootstrap.servers": self._kafka_addresses, "enable.idempotence": True}
        producer = Producer(settings | {"log_level": 0})

        def delivered(error, message):
            assert error is None, error
            places[int(message.value().split()[1])] = message.partition(), message.offset()

        async for number in self._numbers():
            value = b"confluent %d" % number
            partition = number % PARTITION_COUNT
            producer.produce(TOPIC, value, partition=partition, on_delivery=delivered)
            producer.poll(0)
        assert await asyncio.to_thread(producer.flush, 60) == 0

    async def _java(self, places):
        program = ROOT / "tests/system/java/CountingProducer.java"
        arguments = self._kafka_addresses, TOPIC, str(PARTITION_COUNT)
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *JAVA, program, *arguments, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.DEVNULL
        )

        async def ask():
            async for _ in self._numbers():
                process.stdin.write(b".")
            process.stdin.close()

        asking = asyncio.ensure_future(ask())
        try:
            async for line in process.stdout:
                assert line[:1].isdigit(), line
                partition, offset, number = map(int, line.split())
                places[number] = partition, offset
            assert await process.wait() == 0
        finally:
            asking.cancel()
            if process.returncode is None:
                process.kill()
                await process.wait()

    async def go_on(self):
        """Wait until each writer has had 40 more records acknowledged."""
        wanted = {name: len(places) + 40 for name, places in self.acknowledged.items()}

        async def have_written():
            return all(len(self.acknowledged[name]) >= count for name, count in wanted.items())

        await until(have_written, "all writers go on", timeout_s=90)

    def check(self, records):
        """Compare the stored records with the acknowledgements, after the writers have ended."""
        expected = []
        for name, places in self.acknowledged.items():
            assert sorted(places) == list(range(len(places))), name
            for first in range(PARTITION_COUNT):
                in_turn = [places[each] for each in range(first, len(places), PARTITION_COUNT)]
                assert in_turn == sorted(in_turn), f"{name} is out of order"
            expected += [(*place, f"{name} {each}".encode()) for each, place in places.items()]
        stored = [(each.partition, each.offset, each.value) for each in records]
        assert sorted(stored) == sorted(expected)
