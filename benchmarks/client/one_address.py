"""The cost of relayed calls, and of the streams that generated clients use.

relayed: a client that reaches only a follower, beside one that reaches all nodes.
records: a node's CPU time for each record of ConsumeRecords and of ConsumeStream.
distant: the streams of a generated client through a follower and at the leader.  The nodes have a
round trip of at least 2 ms between them.
"""

import multiprocessing
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import repeat

import grpc

from benchmarks.harness.cluster import NAMES, TIMEOUT_S, BenchCluster, running_cluster
from benchmarks.harness.figures import Figure, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.program import Bench, run
from benchmarks.harness.relays import Relays
from distlog import SyncClient
from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.route import LEADER, ROUTE

SECONDS = 1
RECORD = bytes(100)
ONE_WAY_S = 0.001
# The records of one run of each stream.
COUNTS = {"ProduceStream": 500, "ConsumeStream": 3000, "ConsumeRecords": 50_000}
QUICK_COUNT = 20


def in_turns(bench: Bench, *loads: Callable[[], float]) -> list[list[float]]:
    """Return the runs of each load.  Their order changes from run to run."""
    runs: dict[Callable[[], float], list[float]] = {load: [] for load in loads}
    for number in range(bench.runs):
        for load in reversed(loads) if number % 2 else loads:
            runs[load].append(load())
    return list(runs.values())


# --- The Python client ---


def write_ms(bench: Bench, cluster: BenchCluster, *flags: str) -> float:
    report = cluster.load("latency", "--of", "call", *bench.duration(SECONDS), *flags)
    return float(report["latency"]["p50_ms"])


def bulk_rate(bench: Bench, cluster: BenchCluster, *flags: str) -> float:
    with cluster.topic() as topic:
        sizes = ("--record-size", 1024, "--batch", 1000)
        report = cluster.produce(topic, *sizes, *bench.duration(SECONDS), *flags)
    return float(report["megabytes_per_s"])


def relayed(bench: Bench) -> list[Figure]:
    def closed_address(name: str) -> Sequence[str]:
        # These nodes do not open the port that the cluster has chosen for Kafka.
        return "--kafka-listen", "none", "--advertise", hidden.address(name, "kafka")

    def at_follower(load: Callable[..., float]) -> float:
        return load(bench, hidden, "--server", hidden.address(hidden.roles()["follower"]))

    reachable = bench.cluster
    with running_cluster(bench.directory, is_started=False, settings_of=closed_address) as hidden:
        for name in NAMES:
            hidden.start(name)
        times, rates = (
            in_turns(bench, partial(at_follower, load), partial(load, bench, reachable))
            for load in (write_ms, bulk_rate)
        )
    return [
        Figure("relayed write, p50", "ms", *times, "direct", at_most=1.7),
        Figure("relayed bulk writes", "MB/s", *rates, "direct", at_least=0.6),
    ]


# --- Generated clients ---


def fill(bench: Bench, cluster: BenchCluster, topic: str, method: str, key: bytes | None) -> int:
    """Write the records for one run of a stream, and return their number."""
    count = bench.size(QUICK_COUNT, COUNTS[method])
    with SyncClient(cluster.addresses()) as log, log.producer(topic) as producer:
        for _ in range(count):
            producer.produce(RECORD, key=key)
    cluster.settle()
    return count


def stream_rate(address: str, method: str, topic: str, count: int) -> float:
    """Pass records through a stream of the leader, and return the records per second."""
    if method == "ProduceStream":
        request = repeat(log_pb2.ProduceRequest(topic=topic, record=RECORD), count)
    else:
        request = log_pb2.ConsumeRequest(topic=topic)
    with grpc.insecure_channel(address) as channel:
        stub = log_pb2_grpc.LogStub(channel)
        stub.GetServers(log_pb2.GetServersRequest(), timeout=TIMEOUT_S)
        began_s = time.perf_counter()
        stream = getattr(stub, method)(request, metadata=[(ROUTE, LEADER)], timeout=TIMEOUT_S)
        passed_count = 0
        while passed_count < count:
            response = next(stream)
            passed_count += len(response.records) if method == "ConsumeRecords" else 1
        return passed_count / (time.perf_counter() - began_s)


def records(bench: Bench) -> list[Figure]:
    cluster = bench.cluster

    def node_us(method: str, topic: str, count: int) -> float:
        leader = cluster.roles()["leader"]
        before_s = cluster.processor_s()[leader]
        stream_rate(cluster.address(leader), method, topic, count)
        return 1e6 * (cluster.processor_s()[leader] - before_s) / count

    figures = []
    for kind, key in ("plain", None), ("keyed", b"customer 42"):
        # Each stream reads a topic to its end, so the node reads nothing ahead in vain.
        with cluster.topic() as long, cluster.topic() as short:
            loads = [
                partial(node_us, method, topic, fill(bench, cluster, topic, method, key))
                for method, topic in (("ConsumeRecords", long), ("ConsumeStream", short))
            ]
            costs = in_turns(bench, *loads)
        name = f"node's time for a {kind} record of ConsumeRecords"
        figures.append(Figure(name, "µs", *costs, "ConsumeStream", at_most=0.2))
    return figures


def distant(bench: Bench) -> list[Figure]:
    def behind_relay(name: str) -> Sequence[str]:
        # The peers dial a relay, which leads to the port that the cluster has chosen for Kafka.
        return "--kafka-listen", "none", "--peer-listen", cluster.address(name, "kafka")

    def rate(role: str, *load: object) -> float:
        return client.submit(stream_rate, cluster.address(cluster.roles()[role]), *load).result()

    figures = []
    with (
        Relays(delay_s=ONE_WAY_S) as relays,
        # In this process, the client would hold up the thread of the relays.
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as client,
        running_cluster(bench.directory, is_started=False, settings_of=behind_relay) as cluster,
    ):
        for name in NAMES:
            _, port = cluster.address(name, "peer").split(":")
            relays.add(int(port), cluster.address(name, "kafka"))
            cluster.start(name)
        cluster.settle()
        for method in COUNTS:
            with cluster.topic() as topic:
                load = method, topic, fill(bench, cluster, topic, method, None)
                rates = in_turns(
                    bench, partial(rate, "follower", *load), partial(rate, "leader", *load)
                )
            figures.append(Figure(f"relayed {method}, 2 ms apart", "records/s", *rates, "direct"))
    return figures


def write(figures: Sequence[Figure], method: str) -> None:
    rows = [
        (
            each.name,
            with_range(each.runs, each.unit),
            f"{each.baseline_name}: {with_range(each.baseline_runs, each.unit)}",
            f"{each.median / each.baseline:.2f}",
        )
        for each in figures
    ]
    write_table("client.one_address", method, ("", "measured", "baseline", "ratio"), rows)


SECTIONS = {"relayed": relayed, "records": records, "distant": distant}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)
