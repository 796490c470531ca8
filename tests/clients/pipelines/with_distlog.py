"""The program of ../test_shards.py with the Python client.

Its transactions cannot span shards, so it writes the numbers straight to its output.
"""

import asyncio
import sys

from distlog import Client

PARTITIONS = 6


async def write(client):
    async with client.producer("distlog-out") as producer:
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            await producer.produce(line.strip(), partition=int(line) // PARTITIONS % PARTITIONS)


async def read(client):
    async with client.consume("distlog-out", group="distlog-out") as records:
        async for each in records:
            print(each.partition, each.offset, int(each.value), flush=True)


async def main():
    async with Client(sys.argv[1]) as client:
        await asyncio.gather(write(client), read(client))


if __name__ == "__main__":
    asyncio.run(main())
