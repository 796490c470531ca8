"""How one topic scales from one shard to three, and what the shards cost shard 0.

Each node gets 12 % of a core, so that two cores can stand for nine machines.  That needs the right
to create cgroups.  A machine with twelve cores needs no quotas.

A run counts only if each leader has used its share, and the machine had time left.  The baseline is
a cluster without shards, measured in turns.  Each shard gets four partitions and four connections.

storage: each node's share of a topic's bytes.
costs: the CPU time of shard 0's leader for a shard, a group and a transaction.
writes, reads, jobs: the gain with two and three shards.
unlimited: the gain in writes when all nodes share this machine's cores.

A whole run takes about six minutes.
"""

import operator
import os
import signal
import statistics
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import cache, partial
from itertools import islice
from pathlib import Path
from uuid import uuid4

from benchmarks.harness import cpu_quotas
from benchmarks.harness.cluster import NAMES, until
from benchmarks.harness.figures import Figure, with_range
from benchmarks.harness.pages import ROOT, write_plot, write_table
from benchmarks.harness.program import Bench, run
from benchmarks.shards import scaling_loads as loads
from benchmarks.shards.scaling_cluster import Sample, ShardedCluster
from distlog.client import Client
from distlog.state.ids import SHARD_COUNT_MAX

PLOT = "docs/operate/scaling.png"
SHARD_COUNTS = (1, 2, 3)
# A core for each of nine nodes, and three for the loads and the kernel.
HAS_ENOUGH_CORES = len(os.sched_getaffinity(0)) >= 12
# A run counts if each leader has used this part of its share, and the machine was at most so busy.
USED_MIN = 0.85
BUSY_PERCENT_MAX = 90
UNCOUNTED = "; no valid run"
# The size and the number of the records in a batch.
BATCHES = {"writes, batches of 100 B": (100, 1), "writes, batches of 16 KiB": (1024, 16)}
GAIN_MIN = 2.5
# The jobs of one partition must outlast a run.
JOB_BATCH = (100, 150)
JOB_BATCH_COUNT = 3000 if HAS_ENOUGH_CORES else 400
# By default, Kafka's consumers send a heartbeat and a commit at this interval.
ROUND_INTERVAL_S = 5.0
CALLER_COUNT = 4
GAIN = "x"

# Returns the loads for the partitions of a topic.
Loads = Callable[[ShardedCluster, Sequence[loads.Place]], list[loads.Load]]


class Rig:
    """A cluster without shards, and one with three."""

    def __init__(self, bench: Bench) -> None:
        self._bench = bench
        self.quotas = bench.enter_context(closing(cpu_quotas.CpuQuotas()))
        self.plain = ShardedCluster(bench, 1)
        self.sharded = ShardedCluster(bench, max(SHARD_COUNTS))
        self._has_cgroups = False

    def cluster(self, shard_count: int) -> ShardedCluster:
        return self.plain if shard_count == 1 else self.sharded

    @contextmanager
    def topics(self, shard_counts: Sequence[int] = SHARD_COUNTS) -> Iterator[dict[int, str]]:
        """Create one topic for each number of shards."""
        with ExitStack() as stack:
            yield {
                count: stack.enter_context(self.cluster(count).topic(range(count)))
                for count in shard_counts
            }

    def fill(self, topics: Mapping[int, str], batch: tuple[int, int], batch_count: int) -> None:
        """Append at least this many batches to each partition."""
        for count, topic in topics.items():
            for place in self.cluster(count).places(topic):
                with closing(loads.write(place, *batch)) as load:
                    deque(islice(load, batch_count), maxlen=0)

    def gains(
        self, name: str, topics: Mapping[int, str], make: Loads, at_least: float | None = None
    ) -> list[Figure]:
        """Measure each topic in turns, with a core or a quota for each node."""
        self._enter_cgroups()
        valid: dict[int, list[float]] = {count: [] for count in topics}
        invalid: dict[int, list[float]] = {count: [] for count in topics}
        for _ in range(self._bench.runs):
            for count, topic in topics.items():
                cluster = self.cluster(count)
                places = cluster.places(topic)
                try:
                    sample = cluster.sample(make(cluster, places), self.quotas.enforced())
                    flaw = flaw_of(sample, places)
                    (invalid if flaw else valid)[count].append(sample.rate)
                except loads.LoadFailed as failure:
                    flaw = str(failure)
                if flaw:
                    print(f"not counted, {name} on {count}: {flaw}", file=sys.stderr)
        rates = {count: valid[count] or invalid[count] for count in topics}
        if not all(valid.values()):
            return gain_figures(name + UNCOUNTED, rates)
        return gain_figures(name, rates, at_least)

    def _enter_cgroups(self) -> None:
        if not (HAS_ENOUGH_CORES or self._has_cgroups):
            self._has_cgroups = True
            for pid in (*self.plain.pids.values(), *self.sharded.pids.values()):
                self.quotas.add(pid)


# The sections of one run share their clusters.
rig_of = cache(Rig)


def flaw_of(sample: Sample, places: Sequence[loads.Place]) -> str:
    """Return why a run does not show the limit of the leaders' processors, or ""."""
    share = 1.0 if HAS_ENOUGH_CORES else cpu_quotas.SHARE
    used = min(sample.core_shares[each.address] for each in places) / share
    if used < USED_MIN or sample.busy_percent > BUSY_PERCENT_MAX:
        return f"a leader used {used:.0%} of its share, and the machine {sample.busy_percent:.0f}%"
    return ""


def gain_figures(
    name: str, rates: Mapping[int, Sequence[float]], at_least: float | None = None
) -> list[Figure]:
    """Divide all rates by the median of one shard.  The target holds for the most shards."""
    if not all(each and statistics.median(each) for each in rates.values()):
        raise SystemExit(f"{name}: nothing got through")
    baseline = statistics.median(rates[1])
    return [
        Figure(
            f"{name}: {shards_text(count)}",
            GAIN,
            [each / baseline for each in runs],
            at_least=at_least if count == max(rates) else None,
        )
        for count, runs in rates.items()
    ]


def shards_text(count: int) -> str:
    return "1 shard" if count == 1 else f"{count} shards"


def writers(
    batch: tuple[int, int], _cluster: ShardedCluster, places: Sequence[loads.Place]
) -> list[loads.Load]:
    return [loads.write(each, *batch) for each in places]


def writes(bench: Bench) -> list[Figure]:
    rig = rig_of(bench)
    figures = []
    for name, batch in BATCHES.items():
        with rig.topics() as topics:
            figures += rig.gains(name, topics, partial(writers, batch), GAIN_MIN)
    return figures


def reads(bench: Bench) -> list[Figure]:
    """Measure fetches from the page cache."""
    rig = rig_of(bench)
    offsets = range(0, 1024, 256)
    with rig.topics() as topics:
        rig.fill(topics, (1024, 16), 64)
        return rig.gains(
            "reads", topics, lambda _, places: [loads.read(each, offsets) for each in places]
        )


def jobs(bench: Bench) -> list[Figure]:
    """Measure one queue.  Each run has a new queue, which takes the same records."""

    def workers(cluster: ShardedCluster, places: Sequence[loads.Place]) -> list[loads.Load]:
        queue = uuid4().hex
        configs = {"share.auto.offset.reset": "earliest"}
        cluster.first.call(lambda client: client.configure_queue(queue, configs))
        coordinator = cluster.coordinator()
        return [loads.work(each, coordinator, queue) for each in places]

    rig = rig_of(bench)
    with rig.topics() as topics:
        rig.fill(topics, JOB_BATCH, bench.size(JOB_BATCH_COUNT // 4, JOB_BATCH_COUNT))
        return rig.gains("queue jobs", topics, workers)


def unlimited(bench: Bench) -> list[Figure]:
    """Measure the writes without quotas, unless the other sections have none either."""
    if HAS_ENOUGH_CORES:
        return []
    rig = rig_of(bench)
    bench.require_space(bench.size(1 << 30, 3 << 30))
    figures = []
    for name, batch in BATCHES.items():
        rates: dict[int, list[float]] = {1: [], max(SHARD_COUNTS): []}
        for _ in range(bench.runs):
            for count, runs in rates.items():
                cluster = rig.cluster(count)
                with cluster.topic(range(count)) as topic:
                    running = writers(batch, cluster, cluster.places(topic))
                    runs.append(cluster.sample(running, nullcontext()).rate)
        figures += gain_figures(f"{name}, without quotas", rates)
    return figures


def storage(bench: Bench) -> list[Figure]:
    """Write the same keys to both clusters, and compare the growth of the nodes' files."""
    record = b"x" * 4096
    record_count = bench.size(500, 10_000)

    async def growth(cluster: ShardedCluster, topic: str, client: Client) -> list[int]:
        before = cluster.stored_sizes()
        async with client.producer(topic) as producer:
            for number in range(record_count):
                await producer.produce(record, key=b"%d" % number)

        async def complete() -> list[int]:
            sizes = list(map(operator.sub, cluster.stored_sizes(), before, strict=False))
            return sizes if sum(sizes) >= len(NAMES) * record_count * len(record) else []

        return await until(complete, "all nodes have written their buffers")

    rig = rig_of(bench)
    grown = {}
    with rig.topics((1, max(SHARD_COUNTS))) as topics:
        for count, topic in topics.items():
            cluster = rig.cluster(count)
            grown[count] = cluster.first.call(partial(growth, cluster, topic))
    whole = max(grown[1])
    name = "each node's share of the bytes"
    return [
        Figure(f"{name}: {shards_text(count)}", "%", [100 * each / whole for each in sizes])
        for count, sizes in grown.items()
    ]


def leader_share(cluster: ShardedCluster) -> float:
    """Return the share of a core that shard 0's idle leader uses."""
    return cluster.sample([], nullcontext()).core_shares[cluster.coordinator()]


def costs(bench: Bench) -> list[Figure]:
    """Measure shard 0's leader without quotas, while it stores none of the records."""
    rig = rig_of(bench)
    cluster = rig.sharded
    runs = range(min(bench.runs, 3))
    idle = [leader_share(cluster) for _ in runs]
    alone = statistics.median(leader_share(rig.plain) for _ in runs)
    per_shard = [(each - alone) / (max(SHARD_COUNTS) - 1) for each in idle]

    def costs_us(make: Callable[..., loads.Load], *shards: int) -> list[float]:
        found = []
        with cluster.topic(shards) as topic:
            for _ in runs:
                leader = cluster.coordinator()
                places = cluster.places(topic)
                callers = [make(places, leader) for _ in range(CALLER_COUNT)]
                sample = cluster.sample(callers, nullcontext())
                share = sample.core_shares[leader] - statistics.median(idle)
                found.append(1e6 * share / max(sample.rate, 1))
        return found

    group = Figure("a group's heartbeat and commit", "µs", costs_us(loads.attend, 1, 2))
    narrow = Figure("a transaction on one data shard", "µs", costs_us(loads.transact, 1))
    wide = Figure("a transaction on two data shards", "µs", costs_us(loads.transact, 1, 2))
    further_count = SHARD_COUNT_MAX - 1
    used = alone + further_count * max(0.0, statistics.median(per_shard))
    left_us = 1e6 * (1 - used)
    widest_us = narrow.median + (further_count - 1) * max(0.0, wide.median - narrow.median)
    shards = f"{SHARD_COUNT_MAX} shards (calculated)"
    transactions = "most transactions, if each writes to"
    return [
        Figure("each data shard", "% of a core", [100 * each for each in per_shard]),
        group,
        narrow,
        wide,
        Figure(f"with {SHARD_COUNT_MAX} idle shards (calculated)", "% of a core", [100 * used]),
        Figure(
            f"most members of groups, with {shards}",
            "members",
            [left_us * ROUND_INTERVAL_S / group.median],
        ),
        Figure(f"{transactions} one of {shards}", "a second", [left_us / narrow.median]),
        Figure(f"{transactions} all {shards}", "a second", [left_us / widest_us]),
    ]


def write(figures: Sequence[Figure], method: str, root: Path = ROOT) -> None:
    """Write the gains, their plot, and the costs into the manual."""
    columns = list(map(shards_text, SHARD_COUNTS))
    cells: dict[str, dict[str, str]] = {}
    panels: dict[str, dict[str, Sequence[float]]] = {}
    cost_rows = []
    for figure in figures:
        row, _, column = figure.name.partition(": ")
        text = with_range(figure.runs, figure.unit)
        if column:
            cells.setdefault(row, {})[column] = text
            panels.setdefault(row, {})[column] = figure.runs
        else:
            cost_rows.append((row, text))
    rows = [(row, *(found.get(each, "") for each in columns)) for row, found in cells.items()]
    share = "a core" if HAS_ENOUGH_CORES else f"a quota of {cpu_quotas.SHARE:g} core"
    method = f"{method} Each node had {share}."
    write_table("shards.scaling", method, ("", *columns), rows, root)
    remark = (
        f"Without quotas, with {CALLER_COUNT} callers at a time. A member sends a heartbeat and "
        f"commits 8 partitions every {ROUND_INTERVAL_S:g} s. The calculation takes all costs as "
        "linear; no cluster of more than three shards was measured."
    )
    write_table("shards.scaling.costs", remark, ("", "the controller's leader"), cost_rows, root)
    plotted = {
        f"{row} (1 shard = 1)": runs for row, runs in panels.items() if len(runs) == len(columns)
    }
    write_plot(plotted, root, PLOT)


SECTIONS = {
    "storage": storage,
    "costs": costs,
    "writes": writes,
    "reads": reads,
    "jobs": jobs,
    "unlimited": unlimited,
}

if __name__ == "__main__":
    if HAS_ENOUGH_CORES or cpu_quotas.are_available():
        # An exit stops the nodes and removes the cgroups.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        run(__doc__, SECTIONS, write=write)
    else:
        print("scaling is not measured: that needs twelve cores, or the right to create cgroups")
