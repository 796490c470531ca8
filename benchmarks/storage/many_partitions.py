"""Restarts and a new node, with 1,000 and with 10,000 written partitions, and 3 ms for a sync.

stop  From SIGTERM until the node has started again, and serves all records.
kill  The same from SIGKILL.
join  From the start of a second node until it votes.

The signal comes at the worst moment: each partition has a record that no checkpoint has.
A pause replaces each sync, so `--directory /dev/shm` keeps the real disk out of the times.
"""

import asyncio
import contextlib
import resource
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from benchmarks.harness.cluster import NAMES, BenchCluster, running_cluster, until
from benchmarks.harness.figures import Figure, table
from benchmarks.harness.pages import grid, write_table
from benchmarks.harness.processes import OtherLoad
from benchmarks.harness.program import Bench, method_of, parser_of
from benchmarks.harness.releases import Version
from distlog.client import Client

FIRST, SECOND = NAMES[:2]
SLOW_NODE = str(Path(__file__).with_name("slow_node.py"))
TOPIC_PARTITION_COUNT = 500
# Three files with their first reserved space, on each of two nodes.
PARTITION_DISK_SIZE = 2 * 3 * (64 << 10)
TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.1


class Nodes:
    """A cluster of one node, whose partitions all have records."""

    def __init__(self, cluster: BenchCluster, switches: Path, partition_count: int) -> None:
        self._cluster = cluster
        self._switches = switches
        # The topic `default` has one of the partitions.
        firsts = range(1, partition_count, TOPIC_PARTITION_COUNT)
        self._counts = {
            f"topic-{first}": min(TOPIC_PARTITION_COUNT, partition_count - first)
            for first in firsts
        }
        # The records in each partition.
        self._record_count = 0
        cluster.start(FIRST)
        cluster.call(cluster.settled)
        cluster.call(self._create)
        cluster.call(self._write)

    def restart(self, end: Callable[[BenchCluster, str], None]) -> dict[str, float]:
        """End the node, and start it again."""
        self._wait(self._has_checkpoint)
        (self._switches / "held").touch()
        self._cluster.call(self._write)
        with self._measured() as times:
            end(self._cluster, FIRST)
            (self._switches / "held").unlink()
            self._cluster.start(FIRST)
            self._wait(self._has_records)
        return times

    def join(self) -> dict[str, float]:
        """Add a node, which must copy all partitions."""
        self._wait(self._has_checkpoint)
        with self._measured() as times:
            self._cluster.start(SECOND)
            self._wait(_do_both_vote)
        assert "copies a checkpoint" in (self._cluster.root / f"{SECOND}.out").read_text()
        return times

    @contextlib.contextmanager
    def _measured(self) -> Iterator[dict[str, float]]:
        (self._switches / "slow").touch()
        times: dict[str, float] = {}
        began_at = time.monotonic()
        before_s = self._processor_s()
        yield times
        times["elapsed"] = time.monotonic() - began_at
        times["CPU time"] = self._processor_s() - before_s

    def _processor_s(self) -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return sum(self._cluster.processor_s().values()) + ended.ru_utime + ended.ru_stime

    def _wait(self, condition: Callable[[Client], Awaitable[bool]]) -> None:
        async def is_met() -> bool:
            await asyncio.sleep(POLL_INTERVAL_S)
            # A new client has no pause between its attempts to connect.
            async with Client(self._cluster.address(FIRST), timeout_s=1) as client:
                return await condition(client)

        asyncio.run(until(is_met, condition.__name__, TIMEOUT_S))

    async def _create(self, client: Client) -> None:
        for topic, count in self._counts.items():
            await client.create_topic(topic, partition_count=count)

    async def _write(self, client: Client) -> None:
        for topic, count in self._counts.items():
            async with client.producer(topic) as producer:
                for partition in range(count):
                    await producer.produce(bytes(100), partition=partition)
        self._record_count += 1

    async def _has_checkpoint(self, client: Client) -> bool:
        status = await client.node_status(self._cluster.address(FIRST))
        return status.checkpoint_index == status.applied_index

    async def _has_records(self, client: Client) -> bool:
        # The last topic was written last.
        topic, count = list(self._counts.items())[-1]
        return (await client.describe_topic(topic)).record_count == count * self._record_count


async def _do_both_vote(client: Client) -> bool:
    return len([each for each in await client.members() if each.is_voter]) == 2


SECTIONS: dict[str, Callable[[Nodes], dict[str, float]]] = {
    "stop": partial(Nodes.restart, end=BenchCluster.stop),
    "kill": partial(Nodes.restart, end=BenchCluster.kill),
    "join": Nodes.join,
}
LABELS = {
    "stop": "from SIGTERM until the node serves all records again",
    "kill": "the same from SIGKILL",
    "join": "from the start of a new node until it votes",
}
KINDS = {"elapsed": "", "CPU time": ", CPU time"}


def measure(bench: Bench, version: Version, section: str, count: int) -> dict[str, float]:
    """Run a section once, on new nodes."""
    bench.require_space(count * PARTITION_DISK_SIZE)
    with (
        tempfile.TemporaryDirectory(dir=bench.directory) as switches,
        running_cluster(
            bench.directory,
            is_started=False,
            formation="bootstrap",
            settings=("--checkpoint-interval-s", "5"),
            program=lambda _name: (SLOW_NODE, switches),
            variables=version.variables,
        ) as cluster,
    ):
        try:
            return SECTIONS[section](Nodes(cluster, Path(switches), count))
        finally:
            for name in cluster.pids:
                cluster.kill(name)


def figures_of(bench: Bench, version: Version, section: str, counts: Sequence[int]) -> list[Figure]:
    """Measure a section at each count of partitions in turns, and compare with the first count."""
    runs: dict[int, list[dict[str, float]]] = {count: [] for count in counts}
    for _ in range(bench.runs):
        for count in counts:
            runs[count].append(measure(bench, version, section, count))
    few = counts[0]
    figures = []
    for kind in runs[few][0]:
        for count in counts:
            name = f"{LABELS[section]}{KINDS[kind]}: {count:,} partitions"
            times = [each[kind] for each in runs[count]]
            if count == few:
                figures.append(Figure(name, "s", times))
                continue
            baseline = [each[kind] for each in runs[few]]
            at_most = 1.2 * count / few
            figures.append(Figure(name, "s", times, baseline, f"at {few:,}", at_most=at_most))
    return figures


def main() -> None:
    parser = parser_of(__doc__, SECTIONS, can_write=True)
    parser.add_argument("--release", metavar="COMMIT", help="measure this commit instead")
    parser.add_argument("--partitions", nargs="+", type=int, default=[1000, 10_000])
    parser.set_defaults(runs=3)
    options = parser.parse_args()
    other_load = OtherLoad(is_quick=options.quick)
    with tempfile.TemporaryDirectory(prefix="distlog-bench-", dir=options.directory) as directory:
        bench = Bench(Path(directory), "quick" if options.quick else "normal", options.runs)
        version = Version(bench.directory, options.release)
        counts = bench.size([4, 40], options.partitions)
        figures = [
            figure
            for section in options.only or SECTIONS
            for figure in figures_of(bench, version, section, counts)
        ]
    method = method_of(bench.runs, other_load)
    print(f"{method}\n\n{table(figures)}")
    if options.write and not (options.only or options.quick or options.release):
        elapsed = (figure for figure in figures if KINDS["CPU time"] not in figure.name)
        write_table("storage.many_partitions", method, *grid(elapsed))


if __name__ == "__main__":
    main()
