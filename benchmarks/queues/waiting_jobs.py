"""The CPU time of a job whose handler waits, beside Redis streams that sync each XACK.

An empty handler never releases the GIL, so its accepts share requests by accident.  These handlers
sleep, as a real one waits for a database.  One worker with default options works off a backlog of
jobs of 100 B, with 1,000 keys.  A figure is the CPU time of that worker and of all servers.
distlog has three nodes, and Redis has one.

The peer needs the Debian package redis-server, and `pip install redis`.
"""

import asyncio
import shutil
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec
from random import Random
from typing import NamedTuple

from benchmarks.harness.figures import Figure, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.processes import processor_s
from benchmarks.harness.program import Bench, run
from benchmarks.queues.celery_brokers import redis
from distlog import Client, Job, SyncClient

JOB = bytes(100)
KEY_COUNT = 1000
# The threads of the Redis worker read this many jobs at a time, all together.
REDIS_PREFETCH = 100
REDIS = "Redis streams, synced"
RANDOM = Random(1)


class Load(NamedTuple):
    label: str
    job_count: int
    wait_s: float
    concurrency: int

    def draw_s(self) -> float:
        return self.wait_s * RANDOM.uniform(0.5, 1.5)

    def handle(self, _job: object) -> None:
        time.sleep(self.draw_s())


LOADS = (
    Load("0.1 ms, one at a time", 5000, 0.0001, 1),
    Load("10 ms, 20 at a time", 5000, 0.01, 20),
)
# Gets the addresses of the nodes and the topic, and works off the backlog.
Worker = Callable[[str, str, Load], None]


def run_sync(addresses: str, topic: str, load: Load, *, ordered: bool = False) -> None:
    with SyncClient(addresses) as client:
        jobs = client.queue(topic, group=topic, until_empty=True, ordered=ordered)
        jobs.run(load.handle, concurrency=load.concurrency)


def run_async(addresses: str, topic: str, load: Load) -> None:
    async def handle(_job: Job) -> None:
        await asyncio.sleep(load.draw_s())

    async def work() -> None:
        async with Client(addresses) as client:
            jobs = client.queue(topic, group=topic, until_empty=True)
            await jobs.run(handle, concurrency=load.concurrency)

    asyncio.run(work())


def own_accepts(addresses: str, topic: str, load: Load) -> None:
    def work() -> None:
        for job in jobs:
            load.handle(job)
            job.accept()

    with (
        SyncClient(addresses) as client,
        client.queue(topic, group=topic, until_empty=True) as jobs,
    ):
        _in_threads(work, load.concurrency)


WORKERS: dict[str, Worker] = {
    "`run`": run_sync,
    "`run`, async": run_async,
    "`run`, ordered": partial(run_sync, ordered=True),
    "a loop with `accept()`": own_accepts,
}


def distlog_us(bench: Bench, worker: Worker, load: Load) -> float:
    cluster = bench.cluster
    with cluster.topic() as topic:
        with SyncClient(cluster.addresses()) as client, client.producer(topic) as producer:
            for _ in range(load.job_count):
                producer.produce(JOB, key=b"%d" % RANDOM.randrange(KEY_COUNT))
        work = partial(worker, cluster.addresses(), topic, load)
        return _cpu_us(work, list(cluster.pids.values())) / load.job_count


def redis_us(url: str, load: Load) -> float:
    from redis import Redis

    def work() -> None:
        count = REDIS_PREFETCH // load.concurrency
        while found := server.xreadgroup("workers", "worker", {"jobs": ">"}, count=count):
            for job_id, job in found[0][1]:
                load.handle(job)
                server.xack("jobs", "workers", job_id)

    server = Redis.from_url(url, protocol=2)
    with server, server.pipeline() as filling:
        filling.delete("jobs").xgroup_create("jobs", "workers", id=0, mkstream=True)
        for _ in range(load.job_count):
            filling.xadd("jobs", {"value": JOB})
        filling.execute()
        pids = [server.info("server")["process_id"]]
        return _cpu_us(partial(_in_threads, work, load.concurrency), pids) / load.job_count


def _in_threads(work: Callable[[], None], count: int) -> None:
    with ThreadPoolExecutor(count) as pool:
        for future in [pool.submit(work) for _ in range(count)]:
            future.result()


def _cpu_us(work: Callable[[], None], pids: Sequence[int]) -> float:
    """Return the CPU time that this process and the servers use during some work."""
    before_s = time.process_time() + sum(map(processor_s, pids))
    work()
    return 1e6 * (time.process_time() + sum(map(processor_s, pids)) - before_s)


def costs(bench: Bench) -> list[Figure]:
    measures = {name: partial(distlog_us, bench, worker) for name, worker in WORKERS.items()}
    if shutil.which("redis-server") and find_spec("redis"):
        flags = "--appendonly", "yes", "--appendfsync", "always"
        measures[REDIS] = partial(redis_us, bench.enter_context(redis(bench.directory, *flags)))
    else:
        print("Redis is not installed: install redis-server, and pip's redis", file=sys.stderr)
    runs = defaultdict(list)
    for _ in range(bench.runs):
        for load in LOADS:
            sized = load._replace(job_count=bench.size(10, load.job_count))
            for name, measure in measures.items():
                runs[f"{name}: {load.label}"].append(measure(sized))
    return [Figure(name, "µs/job", values) for name, values in runs.items()]


def write(figures: Sequence[Figure], method: str) -> None:
    """Update the table of the manual, unless the peer is missing."""
    rows = defaultdict(list)
    for figure in figures:
        rows[figure.name.partition(": ")[0]].append(with_range(figure.runs, figure.unit))
    if REDIS in rows:
        headings = ("the handler waits", *(load.label for load in LOADS))
        table = [(name, *cells) for name, cells in rows.items()]
        write_table("queues.waiting_jobs", method, headings, table)


if __name__ == "__main__":
    run(__doc__, {"costs": costs}, write=write)
