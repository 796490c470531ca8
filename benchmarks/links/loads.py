"""The process that runs the loads of one system, with that system's version of the client.

Its arguments are `distlog` or `etcd`, and the addresses.  Each line of its input names a link, a
load and its seconds, and gets the result as a line of output.
"""

import asyncio
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

from benchmarks.harness.peer_loads import EtcdRecords
from distlog import Client

SMALL = b"x" * 100
KIB = os.urandom(1024)
RATE = 150
PARTITION_COUNT = 64
FLOOD_PARTITION_COUNT = 16
# A steady load first writes this many records, which do not count.
WARM_UP_COUNT = 45
TIMEOUT_S = 90.0

Write = Callable[[bytes], Awaitable[object]]
Load = Callable[[float], Awaitable[float]]


async def timed_ms(write: Write, value: bytes) -> float:
    began_at = time.monotonic()
    await write(value)
    return 1e3 * (time.monotonic() - began_at)


async def single_ms(write: Write, value: bytes, _seconds: float) -> float:
    """Write five records, one at a time; return the median delay."""
    return statistics.median([await timed_ms(write, value) for _ in range(5)])


async def steady_ms(write: Write, seconds: float) -> float:
    """Write at random times, like the requests of a web server; return the median delay."""
    random = Random(0)
    count = WARM_UP_COUNT + round(RATE * seconds)
    began_at = time.monotonic()
    writes = []
    for due_s in sorted(random.uniform(0, count / RATE) for _ in range(count)):
        await asyncio.sleep(began_at + due_s - time.monotonic())
        writes.append(asyncio.create_task(timed_ms(write, SMALL)))
    delays_ms = await asyncio.gather(*writes)
    return statistics.median(delays_ms[WARM_UP_COUNT:])


async def producer_ms(client: Client, seconds: float) -> float:
    """Send the steady load through a producer, to many partitions."""
    async with client.producer("wide") as producer:
        return await steady_ms(
            lambda value: producer.produce_nowait(value, key=os.urandom(8)), seconds
        )


async def flood(client: Client, seconds: float) -> float:
    """Write records of 1 KiB as fast as possible; return the acknowledged MB/s."""
    await client.create_topic("flood", partition_count=FLOOD_PARTITION_COUNT)
    count = 0
    async with client.producer("flood") as producer:
        # The first record of each partition creates its files.
        for partition in range(FLOOD_PARTITION_COUNT):
            await producer.produce(b"", partition=partition)
        await producer.flush()
        began_at = time.monotonic()
        while time.monotonic() < began_at + seconds:
            await producer.produce(KIB, key=b"%d" % count)
            count += 1
    rate = count * len(KIB) / 1e6 / (time.monotonic() - began_at)
    await client.delete_topic("flood")
    return rate


def single_loads(write: Write) -> dict[str, Load]:
    return {
        "small": partial(single_ms, write, SMALL),
        "large": partial(single_ms, write, 200 * KIB),
        "steady": partial(steady_ms, write),
    }


async def main(kind: str, addresses: str) -> None:
    # A client learns its link, so each link has its own client.
    by_link: dict[str, dict[str, Load]] = {}
    while line := await asyncio.to_thread(sys.stdin.readline):
        link, load, seconds = line.split()
        if link not in by_link:
            by_link[link] = loads_of(kind, addresses)
        async with asyncio.timeout(TIMEOUT_S):
            print(await by_link[link][load](float(seconds)), flush=True)


def loads_of(kind: str, addresses: str) -> dict[str, Load]:
    """Return the loads of a new client, by name."""
    if kind == "etcd":
        return single_loads(EtcdRecords(addresses, "links").async_sender())
    client = Client(addresses.split(","), timeout_s=TIMEOUT_S)
    return single_loads(client.produce) | {
        "producer": partial(producer_ms, client),
        "flood": partial(flood, client),
    }


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
