"""The loads of `python -m benchmarks.usual`: their clients, checks and results."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from benchmarks.harness.figures import percentile
from benchmarks.harness.processes import processor_s
from benchmarks.usual import clients
from benchmarks.usual.clients import LARGE, SMALL, ClientProcess, LoadError, Topic, Work
from benchmarks.usual.report import DISTLOG, KAFKA, KAFKA_SYNCED, RELEASE
from benchmarks.usual.systems import DistlogSystem, System, Topics

SYSTEMS = (DISTLOG, RELEASE, KAFKA_SYNCED, KAFKA)
# By default, a checkpoint comes once a minute under the steady load.
# It syncs as many files after two seconds.
CHECKPOINT_INTERVAL_S = 2.0
# A load reads for this share of the time for which it writes.
READ_SHARE = 1 / 3


@dataclass
class Trial:
    """One run of one load on one system."""

    system: System
    topics: Topics
    topic: Topic
    seconds: float
    java: clients.JavaProducer
    # Waits until deleted files are freed, and the nodes and the disk are idle.
    rest: Callable[[], object]
    is_behind: bool = False
    # The CPU time of each node during the last `run`, the leader's first.
    spent_s: list[float] = field(default_factory=list)

    def run(self, *processes: ClientProcess) -> list[Work]:
        """Let clients work together."""
        # The first record of each partition creates its files.
        self.rest()
        pids = self.topics.leader_first(self.topic)
        before_s = [processor_s(pid) for pid in pids]
        for process in processes:
            process.start()
        works = [process.result(self.seconds) for process in processes]
        self.spent_s = [processor_s(pid) - each for pid, each in zip(pids, before_s, strict=True)]
        self.is_behind |= any(work.is_behind for work in works)
        return works

    def check_stored(self, *written: Work) -> Sequence[int]:
        """Check that the topic grew by exactly these producers' acknowledged records.

        Return the topic's end offsets.
        """
        self.is_behind |= any(work.is_behind for work in written)
        partition_count = len(self.topic.offsets)
        offsets = self.topics.topic(partition_count).offsets
        stored = sum(offsets) - sum(self.topic.offsets)
        # Each producer begins with one empty record for each partition.
        acknowledged = sum(work.count + partition_count for work in written)
        if stored != acknowledged and not self.is_behind:
            raise LoadError(f"{acknowledged} records were acknowledged, and {stored} are stored")
        return offsets

    def metric(self, name: str) -> float:
        """Return a metric of distlog; 0 for Kafka."""
        return self.system.metric(name) if isinstance(self.system, DistlogSystem) else 0

    def costs(self, **values: float) -> dict[str, float]:
        """Keep these results only for distlog.

        Kafka spreads its leaders, and its CPU time includes the JVM's compiler.
        """
        return values if isinstance(self.system, DistlogSystem) else {}


def small(trial: Trial) -> dict[str, float]:
    """Write records of 100 B as fast as possible."""
    with ClientProcess(clients.flood, trial.topic, SMALL, trial.seconds) as producer:
        (work,) = trial.run(producer)
    trial.check_stored(work)
    costs = trial.costs(record=1e6 * sum(trial.spent_s) / work.count)
    return {"rate": work.count / work.seconds} | costs


def large(trial: Trial) -> dict[str, float]:
    """Write records of 1 KiB as fast as possible, and read them back."""
    with ClientProcess(clients.flood, trial.topic, LARGE, trial.seconds) as producer:
        (work,) = trial.run(producer)
    costs = trial.costs(megabyte=1e3 * trial.spent_s[0] / (work.count * LARGE / 1e6))
    offsets = trial.check_stored(work)
    with ClientProcess(clients.read, trial.topic, offsets, trial.seconds * READ_SHARE) as consumer:
        (read,) = trial.run(consumer)
    return {"rate": work.count / work.seconds, "read": read.count / read.seconds} | costs


def steady(trial: Trial) -> dict[str, float]:
    """Write at a steady rate to a consumer that waits."""
    with (
        ClientProcess(clients.steady, trial.topic, trial.seconds) as producer,
        ClientProcess(clients.follow, trial.topic, trial.seconds) as consumer,
    ):
        received, written = trial.run(consumer, producer)
    trial.check_stored(written)
    return {
        "p50": 1e3 * percentile(received.delays_s, 0.5),
        "p99": 1e3 * percentile(received.delays_s, 0.99),
    } | trial.costs(record=1e6 * sum(trial.spent_s) / written.count)


def unread(trial: Trial) -> dict[str, float]:
    """Write at a steady rate without a consumer."""
    requests = 'distlog_kafka_requests_total{api="Produce"'
    with ClientProcess(clients.steady, trial.topic, trial.seconds) as producer:
        before = trial.metric(requests)
        (work,) = trial.run(producer)
    trial.check_stored(work)
    leader_s, *followers_s = trial.spent_s
    found = {
        "leader": 100 * leader_s / work.seconds,
        "follower": 100 * sum(followers_s) / len(followers_s) / work.seconds,
    }
    # After a very short load, a node still serves the same page of metrics.
    if count := trial.metric(requests) - before:
        found["request"] = 1e6 * leader_s / count
    return found


def pauses(trial: Trial) -> dict[str, float]:
    """Write single records to another topic beside the steady load.

    The load lasts long enough for distlog to write a checkpoint.
    """
    trial.seconds = max(trial.seconds, 2 * CHECKPOINT_INTERVAL_S)
    checkpoints = "distlog_raft_checkpoint_index"
    with (
        ClientProcess(clients.steady, trial.topic, trial.seconds) as producer,
        ClientProcess(clients.single_writes, trial.topics.topic(1), trial.seconds) as probe,
    ):
        before = trial.metric(checkpoints)
        written, probed = trial.run(producer, probe)
    if isinstance(trial.system, DistlogSystem) and trial.metric(checkpoints) == before:
        raise LoadError("no checkpoint was completed during the load")
    trial.check_stored(written)
    return {"longest": 1e3 * max(probed.delays_s)}


def java(trial: Trial, settings: str = "") -> dict[str, float]:
    """Write records of 1 KiB with the Java client."""
    trial.rest()
    work = trial.java.flood(trial.topic, trial.seconds, settings)
    trial.check_stored(work)
    return {"rate": work.count * LARGE / 1e6 / work.seconds}


@dataclass(frozen=True, slots=True)
class Load:
    """A load, and where it runs."""

    measure: Callable[[Trial], dict[str, float]]
    partition_count: int
    systems: Sequence[str] = SYSTEMS
    # Settings of distlog's nodes.
    flags: Sequence[str] = ()


JAVA_LOADS = {
    "java-1": Load(java, 1),
    "java-8": Load(java, 8),
    "java-batches": Load(partial(java, settings="batch.size=262144"), 1),
}
# The loads of a stage share their cluster and topics.
# Light ones come first, so that they inherit no work.
STAGES = (
    {
        "unread-16": Load(unread, 16, [DISTLOG]),
        "steady-16": Load(steady, 16),
        "small-1": Load(small, 1),
        "small-16": Load(small, 16),
        "large-16": Load(large, 16),
        **JAVA_LOADS,
    },
    {
        "pauses-256": Load(
            pauses, 256, flags=("--checkpoint-interval-s", f"{CHECKPOINT_INTERVAL_S}")
        ),
        "steady-256": Load(steady, 256),
        "small-256": Load(small, 256),
    },
    {"steady-2560": Load(steady, 2560, [DISTLOG]), "small-2560": Load(small, 2560, [DISTLOG])},
)
LOADS = {name: load for stage in STAGES for name, load in stage.items()}
# The others run only with --full.
MAIN_LOADS = ("unread-16", "steady-16", "small-1", "small-16", "large-16")
