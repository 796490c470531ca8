"""Queues of distlog beside Kafka's share groups and NATS JetStream.

Each system has three nodes on this machine, and the systems run in turns.

peers: Python workers, each a process, work off a backlog of jobs of 100 B in one partition.  Only
    confirmed accepts count.  Then one worker gets one job at a time.  distlog syncs jobs and
    accepts to a majority of disks; the peers run with their defaults, and do not sync.  A peer that
    is not installed is left out.

delays: a queue gets a million delayed jobs of 100 B in mixed order.  5,000 of them, from all
    batches, become due within 10 s, and the others in a week or two.  The section measures how late
    the due jobs come, the memory that each node has added, the rate of jobs without a delay, and
    the time from the leader's death to the next delivery.  The baseline is a cluster without
    delayed jobs, measured in turns.

A whole run takes about five minutes.  Without the peers, `--write` updates only the second table.
"""

import statistics
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from random import Random

from benchmarks.harness.cluster import BenchCluster, running_cluster
from benchmarks.harness.figures import Figure, percentile, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.peer_clusters import kafka_cluster, missing_peers
from benchmarks.harness.processes import resident_mb
from benchmarks.harness.program import Bench, Section, in_turns, run
from benchmarks.queues.systems import TIMEOUT_S, DistlogQueue, ShareGroup, System, nats_cluster
from benchmarks.queues.worker import work
from distlog import Client

DISTLOG = "distlog"
SHARED = "distlog, Kafka protocol"
KAFKA = "Kafka"
NATS = "NATS"
JOB_SIZE = 100
JOB_COUNT = 20_000
WORKER_COUNTS = (1, 8)
SINGLE_COUNT = 100
SINGLE_GAP_S = 0.01
DELAYED_COUNT = 1_000_000
DELAYED = f"{DELAYED_COUNT:,} delayed jobs"
BASELINE = "without delayed jobs"
# So many of the delayed jobs, spread over all batches, become due during the measurement.
DUE_COUNT = 5000
DUE_SPAN_S = 10.0
# The time for writing and reading a delayed job, with a wide margin.
PREPARATION_S = 100e-6
WEEK_S = 7 * 86_400
NAMES = (f"jobs-{number}" for number in count())


def job(due_at: float = 0.0) -> bytes:
    return repr(due_at).encode().ljust(JOB_SIZE)


class Crew:
    """A new queue with its workers."""

    def __init__(self, stack: ExitStack, system: System, worker_count: int) -> None:
        self.name = name = next(NAMES)
        context = get_context("spawn")
        self.send = stack.enter_context(system.sender(name))
        self._pipes = []
        for _ in range(worker_count):
            ours, theirs = context.Pipe()
            process = context.Process(target=work, args=(system, name, theirs), daemon=True)
            process.start()
            stack.callback(process.join, TIMEOUT_S)
            stack.callback(self._end, ours)
            self._pipes.append(ours)
        # A share group hands out nothing before a heartbeat has brought the assignment.
        waiting = list(self._pipes)
        ends_at = time.monotonic() + 2 * TIMEOUT_S
        while waiting:
            assert time.monotonic() < ends_at, f"workers of {system} get no jobs"
            self.send([job()] * 100)
            waiting = [
                pipe
                for pipe, report in zip(waiting, self._reports(self._start(waiting)), strict=True)
                if not report[0]
            ]
        self._reports(self._start(self._pipes))

    @staticmethod
    def _end(pipe: Connection) -> None:
        with suppress(OSError):
            pipe.send(False)

    def _start(self, pipes: Sequence[Connection]) -> Sequence[Connection]:
        for pipe in pipes:
            pipe.send(True)
        return pipes

    def _reports(self, pipes: Sequence[Connection]) -> list[tuple[int, float, list[float]]]:
        assert all(wait([pipe], 4 * TIMEOUT_S) for pipe in pipes), "a worker does not report"
        return [pipe.recv() for pipe in pipes]

    def rate(self, job_count: int) -> float:
        """Return the confirmed accepts a second."""
        self.send([job()] * job_count)
        began_at = time.monotonic()
        done_count = 0
        done_at = 0.0
        while done_count < job_count:
            assert time.monotonic() < began_at + 4 * TIMEOUT_S, f"only {done_count} jobs came"
            counts, times, _ = zip(*self._reports(self._start(self._pipes)), strict=True)
            done_count = done_count + sum(counts)
            done_at = max(done_at, *times)
        return done_count / (done_at - began_at)

    def late_ms(self, job_count: int) -> list[float]:
        """Send one job at a time.  Return how long after its sending each has reached a worker."""
        self._start(self._pipes)
        for _ in range(job_count):
            self.send([job(time.monotonic())])
            time.sleep(SINGLE_GAP_S)
        return self._timed_ms(job_count, time.monotonic() + TIMEOUT_S)

    def await_timed_ms(self, job_count: int, ends_at: float) -> list[float]:
        """Work until so many jobs with a time have come.  Return how late each was."""
        self._start(self._pipes)
        return self._timed_ms(job_count, ends_at)

    def _timed_ms(self, job_count: int, ends_at: float) -> list[float]:
        found: list[float] = []
        while True:
            found += [1000 * each for _, _, late_s in self._reports(self._pipes) for each in late_s]
            if len(found) >= job_count:
                return found
            assert time.monotonic() < ends_at, f"only {len(found)} jobs came"
            self._start(self._pipes)


def peers(bench: Bench) -> list[Figure]:
    """Measure the rates and the delay of one job."""
    ours = bench.cluster
    systems: dict[str, System] = {
        DISTLOG: DistlogQueue(ours.addresses()),
        SHARED: ShareGroup(ours.addresses("kafka")),
    }
    job_count = bench.size(10, JOB_COUNT)
    figures = []
    missing = missing_peers()
    with ExitStack() as clusters:
        for name in (KAFKA, NATS):
            if name in missing:
                print(f"{name} is not installed: {missing[name]}", file=sys.stderr)
                continue
            (root := bench.directory / name).mkdir()
            started = clusters.enter_context(
                kafka_cluster(root) if name == KAFKA else nats_cluster(root)
            )
            systems[name] = ShareGroup(started.brokers) if name == KAFKA else started
        for worker_count in bench.size((1,), WORKER_COUNTS):
            with ExitStack() as stack:
                crews = {
                    name: Crew(stack, system, worker_count) for name, system in systems.items()
                }
                for name, crew in crews.items():
                    # The JVM needs longer to warm up.
                    for _ in range(bench.size(0, 4 if name == KAFKA else 1)):
                        crew.rate(job_count)
                rates = in_turns(
                    bench, {name: partial(crew.rate, job_count) for name, crew in crews.items()}
                )
                workers = "1 worker" if worker_count == 1 else f"{worker_count} workers"
                figures += [
                    Figure(f"{workers}: {name}", "jobs/s", runs) for name, runs in rates.items()
                ]
                if worker_count == 1:
                    single_count = bench.size(2, SINGLE_COUNT)
                    loads = {
                        name: partial(_median_ms, crew, single_count)
                        for name, crew in crews.items()
                    }
                    figures += [
                        Figure(f"one job, from sending to a worker: {name}", "ms", runs)
                        for name, runs in in_turns(bench, loads).items()
                    ]
    return figures


def _median_ms(crew: Crew, job_count: int) -> float:
    return statistics.median(crew.late_ms(job_count))


def delays(bench: Bench) -> list[Figure]:
    """Measure a queue with many delayed jobs.

    It has a cluster of its own, so that its larger checkpoints do not slow the baseline.
    """
    job_count = bench.size(10, JOB_COUNT)
    (root := bench.directory / "delays").mkdir()
    with running_cluster(root) as cluster, ExitStack() as stack:
        plain = Crew(stack, DistlogQueue(bench.cluster.addresses()), 1)
        crowded = Crew(stack, DistlogQueue(cluster.addresses()), 1)
        for crew in (plain, crowded):
            crew.rate(job_count)
        before_mb = {name: resident_mb(pid) for name, pid in cluster.pids.items()}
        late_ms = _lateness_ms(bench, cluster, crowded, bench.size(20, DELAYED_COUNT))
        added_mb = {name: resident_mb(pid) - before_mb[name] for name, pid in cluster.pids.items()}
        leader_mb = added_mb.pop(cluster.roles()["leader"])
        costs_us: dict[Crew, list[float]] = {plain: [], crowded: []}

        def rate(crew: Crew, nodes: BenchCluster) -> float:
            leader = nodes.roles()["leader"]
            before_s = nodes.processor_s()[leader]
            found = crew.rate(job_count)
            costs_us[crew].append((nodes.processor_s()[leader] - before_s) / job_count * 1e6)
            return found

        loads = {
            "plain": partial(rate, plain, bench.cluster),
            "crowded": partial(rate, crowded, cluster),
        }
        rates = in_turns(bench, loads)
        failovers_s = [_failover_s(cluster, crowded) for _ in range(bench.size(0, bench.runs))]
    figures = [
        Figure(
            f"other jobs, 1 worker: {DELAYED}",
            "jobs/s",
            rates["crowded"],
            rates["plain"],
            BASELINE,
            at_least=0.9,
        ),
        Figure(
            f"the leader's CPU time: {DELAYED}",
            "µs/job",
            costs_us[crowded],
            costs_us[plain],
            BASELINE,
        ),
        Figure(f"median lateness: {DELAYED}", "ms", [statistics.median(late_ms)]),
        Figure(f"p99 of lateness: {DELAYED}", "ms", [percentile(late_ms, 0.99)]),
        Figure(f"the leader's added memory: {DELAYED}", "MB", [leader_mb]),
        Figure(f"a follower's added memory: {DELAYED}", "MB", list(added_mb.values())),
        Figure(f"from the leader's death to a delivery: {DELAYED}", "s", failovers_s),
    ]
    return [each for each in figures if each.runs]


def _lateness_ms(
    bench: Bench, cluster: BenchCluster, crew: Crew, delayed_count: int
) -> list[float]:
    """Write delayed jobs in mixed order.  Wait for the earliest, and return how late each came."""
    random = Random(1)
    due_count = bench.size(2, DUE_COUNT)
    span_s = bench.size(0.1, DUE_SPAN_S)
    first_at = time.monotonic() + bench.size(0.5, 5.0) + PREPARATION_S * delayed_count
    times = [first_at + span_s * random.random() for _ in range(due_count)]
    times += [first_at + WEEK_S * (1 + random.random()) for _ in range(delayed_count - due_count)]
    random.shuffle(times)
    epoch_s = time.time() - time.monotonic()

    async def write_all(client: Client) -> None:
        async with client.producer(crew.name) as producer:
            for due_at in times:
                await producer.produce(job(due_at), deliver_at_ms=int(1000 * (epoch_s + due_at)))

    cluster.call(write_all)
    # This job comes when the leader has read all delayed ones.
    crew.send([job(time.monotonic())])
    if bench.scale == "quick":
        return crew.await_timed_ms(1 + due_count, first_at + TIMEOUT_S)
    crew.await_timed_ms(1, first_at + TIMEOUT_S)
    assert time.monotonic() < first_at, "the machine is too busy: jobs were due before their turn"
    return crew.await_timed_ms(due_count, first_at + span_s + TIMEOUT_S)


def _failover_s(cluster: BenchCluster, crew: Crew) -> float:
    """Kill the leader, and return the time until a new job reaches the worker."""
    leader = cluster.roles()["leader"]
    killed_at = time.monotonic()
    cluster.kill(leader)

    async def write(client: Client) -> None:
        async with client.producer(crew.name) as producer:
            await producer.produce(job(killed_at))

    cluster.call(write)
    (late_ms,) = crew.await_timed_ms(1, killed_at + 2 * TIMEOUT_S)
    cluster.start(leader)
    cluster.settle()
    return late_ms / 1000


def write(figures: Sequence[Figure], method: str) -> None:
    """Update the tables of the manual.  The comparison stays as it is if a peer is missing."""
    systems = (DISTLOG, SHARED, KAFKA, NATS)
    if all(_column(figures, each) for each in systems):
        write_table("queues", method, ("queue", *systems), _rows(figures, systems))
    write_table("queues.delays", method, ("queue", DELAYED), _rows(figures, [DELAYED]))


def _rows(figures: Sequence[Figure], headings: Sequence[str]) -> list[tuple[str, ...]]:
    columns = [_column(figures, each) for each in headings]
    return [(label, *(each[label] for each in columns)) for label in columns[0]]


def _column(figures: Sequence[Figure], heading: str) -> dict[str, str]:
    """Return the cells under a heading, by the labels of their rows."""
    cells = {}
    for figure in figures:
        label, _, name = figure.name.partition(": ")
        if name != heading:
            continue
        if figure.baseline:
            ratios = [each / figure.baseline for each in figure.runs]
            cells[f"{label}, compared to a queue {BASELINE}"] = with_range(ratios, "x")
        else:
            cells[label] = with_range(figure.runs, figure.unit)
    return cells


SECTIONS: dict[str, Section] = {"peers": peers, "delays": delays}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)
