"""Ordered queues, beside unordered queues and consumer groups.

rates: one Python worker with 16 handlers of 10 ms works off a backlog in one partition, whose keys
    are random.  An ordered queue runs in turns with an unordered one, and with a consumer group of
    16 members on a topic of 16 partitions.

blocked: a million jobs of one key wait behind a retried job.  How much memory they take on the
    leader, the rate of the other keys, and how long a new leader needs to reach those.

A whole run takes about four minutes.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from functools import partial
from itertools import count, repeat
from random import Random

from benchmarks.harness.cluster import BenchCluster, running_cluster, until
from benchmarks.harness.figures import Figure, with_range
from benchmarks.harness.pages import grid, write_table
from benchmarks.harness.processes import resident_mb
from benchmarks.harness.program import Bench, Section, in_turns, run
from distlog import Client

HANDLER_COUNT = 16
HANDLER_S = 0.01
# By the number of keys: how many jobs a run has.
JOB_COUNTS = {10_000: 20_000, 10: 2000, 1: 300}
BLOCKED_COUNT = 1_000_000
OTHER_COUNT = 3000
VALUE = bytes(100)
TIMEOUT_S = 300.0
WEEK_S = 7 * 86_400
NAMES = (f"ordered-{number}" for number in count())


def keys_of(key_count: int, job_count: int) -> Iterable[bytes]:
    random = Random(1)
    return (b"%d" % random.randrange(key_count) for _ in range(job_count))


async def new_topic(client: Client, partition_count: int = 1) -> str:
    name = next(NAMES)
    await client.create_topic(name, partition_count=partition_count)
    return name


async def write(client: Client, topic: str, keys: Iterable[bytes]) -> None:
    async with client.producer(topic) as producer:
        for key in keys:
            await producer.produce(VALUE, key=key)


class Handlers:
    """Counts the handled jobs, and times them from the start of the first to the end of all."""

    def __init__(self, job_count: int) -> None:
        self._job_count = job_count
        self._left_count = job_count
        self._began_at = 0.0
        self._done = asyncio.Event()

    async def handle(self, _job: object) -> None:
        self._began_at = self._began_at or time.monotonic()
        await asyncio.sleep(HANDLER_S)
        self._left_count -= 1
        if not self._left_count:
            self._done.set()

    async def rate(self) -> float:
        await asyncio.wait_for(self._done.wait(), TIMEOUT_S)
        return self._job_count / (time.monotonic() - self._began_at)


async def queue_rate(client: Client, topic: str, job_count: int, *, ordered: bool) -> float:
    handlers = Handlers(job_count)
    async with client.queue(topic, group=topic, ordered=ordered) as jobs:
        running = asyncio.create_task(jobs.run(handlers.handle, concurrency=HANDLER_COUNT))
        rate = await handlers.rate()
        jobs.stop()
        await running
    return rate


async def backlog_rate(key_count: int, job_count: int, ordered: bool, client: Client) -> float:
    topic = await new_topic(client)
    await write(client, topic, keys_of(key_count, job_count))
    return await queue_rate(client, topic, job_count, ordered=ordered)


async def group_rate(key_count: int, job_count: int, client: Client) -> float:
    topic = await new_topic(client, HANDLER_COUNT)
    handlers = Handlers(job_count)

    async def consume() -> None:
        async with client.consume(topic, group=topic) as records:
            async for record in records:
                await handlers.handle(record)

    async def is_assigned() -> bool:
        members = (await client.describe_group(topic)).members
        return len(members) == HANDLER_COUNT and all(each.partitions for each in members)

    async with asyncio.TaskGroup() as tasks:
        members = [tasks.create_task(consume()) for _ in range(HANDLER_COUNT)]
        await until(is_assigned, "each member has a partition")
        await write(client, topic, keys_of(key_count, job_count))
        rate = await handlers.rate()
        for each in members:
            each.cancel()
    return rate


def rates(bench: Bench) -> list[Figure]:
    """Measure the jobs a second, for several numbers of keys."""
    figures = []
    for key_count, full_count in bench.size({10: 0}, JOB_COUNTS).items():
        sizes = key_count, bench.size(20, full_count)
        actions = {
            "ordered": partial(backlog_rate, *sizes, True),
            "unordered": partial(backlog_rate, *sizes, False),
            "group": partial(group_rate, *sizes),
        }
        loads = {name: partial(bench.cluster.call, each) for name, each in actions.items()}
        runs = in_turns(bench, loads)
        keys = "1 key" if key_count == 1 else f"{key_count:,} keys"
        target = 0.85 if key_count == max(JOB_COUNTS) else None
        ordered = runs["ordered"], runs["unordered"], "unordered"
        figures.append(Figure(f"{keys}: ordered queue", "jobs/s", *ordered, at_least=target))
        figures.append(Figure(f"{keys}: unordered queue", "jobs/s", runs["unordered"]))
        figures.append(Figure(f"{keys}: consumer group", "jobs/s", runs["group"]))
    return figures


async def block_one_key(topic: str, blocked_count: int, client: Client) -> None:
    """Retry the first job, and let the leader read all jobs behind it."""
    await client.produce(topic, VALUE, key=b"other")
    async with client.queue(topic, group=topic, ordered=True) as jobs:
        await (await anext(jobs)).retry(WEEK_S)
        await (await anext(jobs)).accept()
    assert (await client.describe_queue(topic)).blocked_count == blocked_count


async def other_rate(topic: str, job_count: int, client: Client) -> float:
    await write(client, topic, keys_of(max(JOB_COUNTS), job_count))
    return await queue_rate(client, topic, job_count, ordered=True)


async def reach_new_job(topic: str, client: Client) -> None:
    async with client.producer(topic) as producer:
        await producer.produce(VALUE, key=b"other")
    async with client.queue(topic, group=topic) as jobs:
        await (await anext(jobs)).accept()


def restart(cluster: BenchCluster) -> None:
    names = list(cluster.pids)
    cluster.stop(*names)
    for name in names:
        cluster.start(name)
    cluster.settle()


def failover_s(cluster: BenchCluster, topic: str) -> float:
    """Kill the leader, and return the time until a new job of another key has run."""
    leader = cluster.roles()["leader"]
    killed_at = time.monotonic()
    cluster.kill(leader)
    cluster.call(partial(reach_new_job, topic))
    took_s = time.monotonic() - killed_at
    cluster.start(leader)
    cluster.settle()
    return took_s


def blocked(bench: Bench) -> list[Figure]:
    """Measure a queue with many blocked jobs, on a cluster of its own."""
    blocked_count = bench.size(20, BLOCKED_COUNT)
    other_count = bench.size(20, OTHER_COUNT)
    (root := bench.directory / "blocked").mkdir()
    with running_cluster(root) as cluster:
        crowded = cluster.call(new_topic)
        plain = cluster.call(new_topic)
        cluster.call(lambda client: write(client, crowded, repeat(b"hot", 1 + blocked_count)))
        # Otherwise the lines would reuse the memory that the writes have freed.
        restart(cluster)
        cluster.call(partial(other_rate, plain, other_count))
        before_mb = {name: resident_mb(pid) for name, pid in cluster.pids.items()}
        cluster.call(partial(block_one_key, crowded, blocked_count))
        added_mb = {name: resident_mb(pid) - before_mb[name] for name, pid in cluster.pids.items()}
        leader_mb = added_mb.pop(cluster.roles()["leader"])
        # All nodes free some memory of their start meanwhile.
        added_mib = (leader_mb - min(added_mb.values())) * 1e6 / (1 << 20)
        loads = {
            topic: partial(cluster.call, partial(other_rate, topic, other_count))
            for topic in (crowded, plain)
        }
        runs = in_turns(bench, loads)
        failovers_s = [failover_s(cluster, crowded) for _ in range(bench.size(0, bench.runs))]
    figures = [
        Figure("the leader's added memory", "MiB", [added_mib], at_most=32),
        Figure("jobs of other keys", "jobs/s", runs[crowded], runs[plain], "none blocked"),
        Figure("from the leader's death to a new job", "s", failovers_s),
    ]
    return [each for each in figures if each.runs]


def write_tables(figures: Sequence[Figure], method: str) -> None:
    """Write the tables of the manual."""
    write_table("queues.ordered", method, *grid(each for each in figures if ": " in each.name))
    rows = [
        (each.name, with_range(each.runs, each.unit)) for each in figures if ": " not in each.name
    ]
    headings = f"{BLOCKED_COUNT:,} blocked jobs of one key", "distlog"
    write_table("queues.ordered.blocked", "From the same runs.", headings, rows)


SECTIONS: dict[str, Section] = {"rates": rates, "blocked": blocked}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write_tables)
