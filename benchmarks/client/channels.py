"""Compares the client's CPU time on grpcio and on h2, at one node.

python -m benchmarks.client.channels [--quick | --full]
"""

import argparse
import asyncio
import statistics
import time
from collections.abc import Callable
from functools import partial

from distlog import Client, SyncClient, testing
from distlog.client.admin import routing_of

CALL_COUNT = 200
BULK_MB = 16


class Loads:
    """The loads on one channel.  Each returns its number of calls or of MB."""

    def __init__(self, address: str, runner: asyncio.Runner, *, is_h2: bool) -> None:
        self._runner = runner
        self._client = Client(address)
        self._log = SyncClient(address)
        for client in self._client, self._log._client:
            routing_of(client).pool.avoids_grpcio = is_h2

    def close(self) -> None:
        self._runner.run(self._client.close())
        self._log.close()

    def produce(self) -> int:
        async def produce() -> None:
            for _ in range(CALL_COUNT):
                await self._client.produce(bytes(100))

        self._runner.run(produce())
        return CALL_COUNT

    def sync_produce(self) -> int:
        for _ in range(CALL_COUNT):
            self._log.produce(bytes(100))
        return CALL_COUNT

    def read(self) -> int:
        for _ in range(CALL_COUNT):
            self._log.read(0)
        return CALL_COUNT

    def bulk_write(self, size: int) -> int:
        async def write() -> None:
            await self._client.create_topic(str(size), exist_ok=True)
            async with self._client.producer(str(size)) as producer:
                await producer.produce_many([bytes(size)] * (BULK_MB * 10**6 // size))

        self._runner.run(write())
        return BULK_MB

    def bulk_read(self, size: int) -> int:
        for batch in self._log.consume(str(size), end=BULK_MB * 10**6 // size).batches():
            batch.values()
        return BULK_MB


LOADS: dict[str, Callable[[Loads], int]] = {
    "`Client.produce`": Loads.produce,
    "`SyncClient.produce`": Loads.sync_produce,
    "`read`": Loads.read,
    "bulk write, 100 B": partial(Loads.bulk_write, size=100),
    "bulk write, 1 KiB": partial(Loads.bulk_write, size=1024),
    "bulk read, 100 B": partial(Loads.bulk_read, size=100),
    "bulk read, 1 KiB": partial(Loads.bulk_read, size=1024),
}


def cost_ms(load: Callable[[Loads], int], channel: Loads) -> float:
    began_s = time.process_time()
    count = load(channel)
    return 1000 * (time.process_time() - began_s) / count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", dest="rounds", action="store_const", const=1, default=7)
    parser.add_argument("--full", dest="rounds", action="store_const", const=21)
    rounds = parser.parse_args().rounds
    print("| load | grpcio, ms for a call or MB | h2 ÷ grpcio | lowest to highest |")
    print("|---|---|---|---|")
    with testing.node() as node, asyncio.Runner() as runner:
        channels = [Loads(node.address, runner, is_h2=each) for each in (False, True)]
        for name, load in LOADS.items():
            # The first round warms up.
            costs = [[cost_ms(load, each) for each in channels] for _ in range(rounds + 1)][1:]
            ratios = [h2 / grpcio for grpcio, h2 in costs]
            default_ms = statistics.median(grpcio for grpcio, _ in costs)
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"| {name} | {default_ms:.2f} | {statistics.median(ratios):.2f} | {spread} |")
        for each in channels:
            each.close()


if __name__ == "__main__":
    main()
