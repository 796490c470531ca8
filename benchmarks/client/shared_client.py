"""Sixteen threads share one SyncClient, as in a web server, while leaders are killed.

The threads write, flush, open and drop producers, and read.  The program prints the longest call of
each kind, apart for the calls that met a failover, and the memory at the start and at the end.
It fails if a call fails, or if the topic does not hold each record exactly once.
"""

import argparse
import gc
import itertools
import os
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random

from benchmarks.harness.cluster import NAMES, BenchCluster, running_cluster, until
from benchmarks.harness.processes import machine, processor_s, resident_mb
from distlog import Client, SyncClient

THREAD_COUNT = 16
TOPIC = "events"
PARTITION_COUNT = 4
VALUE_SIZE = 200
# The records of one request that does not wait for them.
EVENT_COUNT = 5
CALLBACK_S = 0.004
# The threads run this long before the first measurement of memory.
WARM_UP_S = 5.0
KILL_INTERVAL_S = 20.0
# A failover counts from the kill until this long after the killed node is back.
RECOVERY_S = 2.0
START_TIMEOUT_S = 180.0


class Service:
    """The requests of the threads, and the times of their calls."""

    def __init__(self, log: SyncClient) -> None:
        self._log = log
        self._producer = log.producer(TOPIC)
        self._numbers = itertools.count()
        self._last_offset = log.produce(TOPIC, self._value())
        self._lock = threading.Lock()
        # Grows at the start and at the end of each failover, so it is odd during one.
        self.phase = 0
        self.counts: Counter[str] = Counter()
        # By the kind of a call, and by whether it has met a failover.
        self.longest_s: dict[tuple[str, bool], float] = {}

    def serve(self, seed: int, pause_s: float, stopping: threading.Event) -> None:
        """Handle random requests until the end."""
        random = Random(seed)
        requests: list[Callable[[], None]] = [
            self._write_one,
            self._write_events,
            self._write_and_flush,
            self._open_and_close,
            self._open_and_drop,
            self._read,
            self._consume,
        ]
        while not stopping.wait(random.uniform(0, 2 * pause_s)):
            random.choice(requests)()

    def check_records(self) -> int:
        """Return the number of records.  Ends the program unless each is stored exactly once."""
        self._producer.flush()
        count = next(self._numbers)
        stored = sorted(int(record.value) for record in self._log.consume(TOPIC, end="latest"))
        if stored != list(range(count)):
            raise SystemExit(f"{count} records were written, and these {len(stored)} differ")
        return count

    def _value(self) -> bytes:
        return b"%*d" % (VALUE_SIZE, next(self._numbers))

    @contextmanager
    def _timed(self, kind: str) -> Iterator[None]:
        phase = self.phase
        began_at = time.monotonic()
        yield
        took_s = time.monotonic() - began_at
        key = (kind, phase % 2 == 1 or phase != self.phase)
        with self._lock:
            self.counts[kind] += 1
            self.longest_s[key] = max(took_s, self.longest_s.get(key, 0.0))

    def _write_one(self) -> None:
        with self._timed("SyncClient.produce"):
            self._last_offset = self._log.produce(TOPIC, self._value())

    def _write_events(self) -> None:
        for _ in range(EVENT_COUNT):
            with self._timed("produce_nowait"):
                future = self._producer.produce_nowait(self._value())
            future.add_done_callback(lambda _: time.sleep(CALLBACK_S))

    def _write_and_flush(self) -> None:
        value = self._value()
        with self._timed("produce"):
            self._producer.produce(value, key=value[-2:])
        with self._timed("flush"):
            self._producer.flush()

    def _open_and_close(self) -> None:
        with self._timed("open a producer"):
            producer = self._log.producer(TOPIC)
        producer.produce(self._value())
        with self._timed("close"):
            producer.close()

    def _open_and_drop(self) -> None:
        with self._timed("open a producer"):
            future = self._log.producer(TOPIC).produce(self._value())
        with self._timed("result of a dropped producer"):
            future.result()

    def _read(self) -> None:
        with self._timed("read"):
            self._log.read(TOPIC, self._last_offset)

    def _consume(self) -> None:
        with self._timed("consume a record"):
            next(iter(self._log.consume(TOPIC, start=self._last_offset)))


def memory_of(cluster: BenchCluster) -> dict[str, float]:
    """Return the megabytes of each process, and the number of the client's objects."""
    gc.collect()
    found = {f"{name}, MB": resident_mb(cluster.pids[name]) for name in NAMES}
    return {"client, MB": resident_mb(os.getpid()), "its objects": len(gc.get_objects()), **found}


def kill_leaders(cluster: BenchCluster, service: Service, duration_s: float) -> None:
    """Kill the leader and start it again, in the middle of each interval."""
    end = time.monotonic() + duration_s
    while (left_s := end - time.monotonic()) > 0:
        interval_s = min(KILL_INTERVAL_S, left_s)
        interval_end = time.monotonic() + interval_s
        time.sleep(interval_s / 2)
        leader = cluster.call(leader_of)
        service.phase += 1
        cluster.kill(leader)
        cluster.start(leader)
        # Until then, the others may still take the killed node for connected.
        time.sleep(RECOVERY_S)
        cluster.call(until_all_connected)
        time.sleep(RECOVERY_S)
        service.phase += 1
        time.sleep(max(0.0, interval_end - time.monotonic()))


async def leader_of(client: Client) -> str:
    async def leader() -> str | None:
        return next((each.node_id for each in await client.servers() if each.is_leader), None)

    return str(await until(leader, "a node leads"))


async def until_all_connected(client: Client) -> None:
    async def are_connected() -> bool | None:
        servers = await client.servers()
        has_leader = any(server.is_leader for server in servers)
        return (has_leader and all(server.is_connected for server in servers)) or None

    await until(are_connected, "all nodes are connected", START_TIMEOUT_S)


def measure(cluster: BenchCluster, duration_s: float, rate: float) -> None:
    stopping = threading.Event()
    with SyncClient(cluster.addresses()) as log, ThreadPoolExecutor(THREAD_COUNT) as pool:
        log.create_topic(TOPIC, partition_count=PARTITION_COUNT)
        service = Service(log)
        pause_s = THREAD_COUNT / rate
        threads = [pool.submit(service.serve, n, pause_s, stopping) for n in range(THREAD_COUNT)]
        try:
            time.sleep(min(WARM_UP_S, duration_s))
            at_start = memory_of(cluster)
            kill_leaders(cluster, service, duration_s)
            at_end = memory_of(cluster)
        finally:
            stopping.set()
        for thread in threads:
            thread.result()
        record_count = service.check_records()
    print(f"{duration_s:g} s on {machine()}, with {service.phase // 2} killed leaders.")
    print(f"Each of {record_count:,} records is stored once.")
    print(f"The client has used {processor_s(os.getpid()):.0f} s of CPU time.")
    print("\n| call | count | longest, s | in a failover, s |\n|---|---|---|---|")
    for kind, count in sorted(service.counts.items()):
        calm_s = service.longest_s.get((kind, False), 0.0)
        failover_s = service.longest_s.get((kind, True), 0.0)
        print(f"| {kind} | {count:,} | {calm_s:.2f} | {failover_s:.2f} |")
    print("\n| memory | at the start | at the end |\n|---|---|---|")
    for name, size in at_start.items():
        print(f"| {name} | {size:,.0f} | {at_end[name]:,.0f} |")


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--duration", type=float, default=600, help="in seconds")
    parser.add_argument("--rate", type=float, default=40, help="requests per second, in all")
    scales = parser.add_mutually_exclusive_group()
    scales.add_argument("--quick", action="store_true", help="one second, to see that it runs")
    scales.add_argument("--full", action="store_true", help="the same as the default")
    options = parser.parse_args(arguments)
    with (
        tempfile.TemporaryDirectory(prefix="distlog-bench-") as directory,
        running_cluster(Path(directory)) as cluster,
    ):
        measure(cluster, 1 if options.quick else options.duration, options.rate)


if __name__ == "__main__":
    main()
