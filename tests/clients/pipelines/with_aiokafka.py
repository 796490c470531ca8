"""The program of ../test_shards.py with aiokafka."""

import asyncio
import logging
import sys
from itertools import chain, count

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka.errors import KafkaError

PARTITIONS = 6
POLL_MS = 200
KNOWN = {"bootstrap_servers": sys.argv[1]}


async def write():
    async with AIOKafkaProducer(**KNOWN, enable_idempotence=True) as producer:
        sent = []
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            partition = int(line) % PARTITIONS
            sent.append(await producer.send("aiokafka-in", line.strip(), partition=partition))
        await asyncio.gather(*sent)


async def transform():
    while True:
        try:
            async with (
                AIOKafkaProducer(**KNOWN, transactional_id="aiokafka") as producer,
                new_consumer("aiokafka-in", commits=False) as consumer,
            ):
                await work(consumer, producer)
        except KafkaError as error:
            print(f"aiokafka starts again: {error!r}", file=sys.stderr)


async def work(consumer, producer):
    # aiokafka commits offsets without a generation, and rebalances in the background.  So it can
    # deliver the inputs of the running transaction again.
    done = {}
    for number in count():
        inputs = {
            partition: new
            for partition, records in (await consumer.getmany(timeout_ms=POLL_MS)).items()
            if (new := [each for each in records if each.offset >= done.get(partition, 0)])
        }
        if not inputs:
            continue
        done |= {partition: records[-1].offset + 1 for partition, records in inputs.items()}
        if number % 3 == 0:
            await begin(producer, inputs, done, b"-1")
            await producer.abort_transaction()
        await begin(producer, inputs, done)
        await producer.commit_transaction()


async def begin(producer, inputs, offsets, value=None):
    await producer.begin_transaction()
    sent = []
    for each in chain(*inputs.values()):
        partition = int(each.value) // PARTITIONS % PARTITIONS
        sent.append(await producer.send("aiokafka-out", value or each.value, partition=partition))
    await producer.send_offsets_to_transaction(offsets, "aiokafka-in")
    await asyncio.gather(*sent)


async def read():
    async with new_consumer("aiokafka-out", commits=True) as consumer:
        async for each in consumer:
            print(each.partition, each.offset, int(each.value), flush=True)


def new_consumer(topic, *, commits):
    return AIOKafkaConsumer(
        topic,
        **KNOWN,
        group_id=topic,
        enable_auto_commit=commits,
        auto_offset_reset="earliest",
        isolation_level="read_committed",
    )


async def main():
    logging.disable(logging.ERROR)
    await asyncio.gather(write(), transform(), read())


if __name__ == "__main__":
    asyncio.run(main())
