"""The CPU time of an idle cluster with 1,000 waiting streams, beside the last release.

direct: the clients reach all nodes.
relayed: the clients reach one node, which relays their streams.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial

from benchmarks.harness.cluster import NAMES, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, run
from distlog import Client
from tests.support.released import LAST_RELEASE, RELEASES, variables

CLIENT_COUNT = 10
PARTITION_COUNT = 100
SECONDS = 12
# In per cent of one core.
EXTRA_MAX = 3.0


@contextmanager
def nodes(
    bench: Bench, source: Mapping[str, str] | None, *, is_hidden: bool
) -> Iterator[BenchCluster]:
    def settings_of(name: str) -> Sequence[str]:
        closed = cluster.address(name, "kafka")
        return ("--kafka-listen", "none", "--advertise", closed) if is_hidden else ()

    with running_cluster(
        bench.directory, is_started=False, settings_of=settings_of, variables=source
    ) as cluster:
        for name in NAMES:
            cluster.start(name)
        yield cluster


async def open_streams(bench: Bench, cluster: BenchCluster, stack: AsyncExitStack) -> None:
    """Let consumers wait at the end of each partition, at another node than the given one."""
    count = bench.size(2, PARTITION_COUNT)
    async with cluster.client() as writer:
        await writer.create_topic("idle", partition_count=count)
        for partition in range(count):
            await writer.produce("idle", b"only", partition=partition)
        other = next(each.address for each in await writer.servers() if each.node_id != NAMES[0])
    for _ in range(CLIENT_COUNT):
        client = await stack.enter_async_context(Client(cluster.address(NAMES[0])))
        records = await stack.enter_async_context(client.consume("idle", prefer=other))
        for _ in range(count):
            await anext(records)
        stack.callback(asyncio.ensure_future(anext(records)).cancel)


async def percentages(bench: Bench, clusters: Sequence[BenchCluster]) -> list[list[float]]:
    """Return the runs of each cluster.  All clusters run at the same time."""
    runs: list[list[float]] = [[] for _ in clusters]
    async with AsyncExitStack() as stack:
        for cluster in clusters:
            await open_streams(bench, cluster, stack)
        for _ in range(bench.runs):
            began_s = time.monotonic()
            before = [sum(each.processor_s().values()) for each in clusters]
            await asyncio.sleep(bench.size(0.1, SECONDS))
            for cluster, before_s, own in zip(clusters, before, runs, strict=True):
                used_s = sum(cluster.processor_s().values()) - before_s
                own.append(100 * used_s / (time.monotonic() - began_s))
    return runs


def measure(bench: Bench, *, is_hidden: bool) -> list[Figure]:
    with (
        nodes(bench, None, is_hidden=is_hidden) as current,
        nodes(bench, variables(RELEASES[LAST_RELEASE].source), is_hidden=is_hidden) as released,
    ):
        own, baseline = asyncio.run(percentages(bench, [current, released]))
    name = "relayed" if is_hidden else "direct"
    extra = [one - other for one, other in zip(own, baseline, strict=True)]
    return [
        Figure(f"{name} streams", "% of a core", own, baseline, LAST_RELEASE),
        Figure(f"{name} streams, beyond {LAST_RELEASE}", "% of a core", extra, at_most=EXTRA_MAX),
    ]


SECTIONS = {
    "direct": partial(measure, is_hidden=False),
    "relayed": partial(measure, is_hidden=True),
}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
