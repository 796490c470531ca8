"""The cost of features: the same loads on a cluster with the feature and on one without, in turns.

Each load runs for 2 s.  The first run of a load is not counted: a load is slower after a pause.
Ratios of single runs vary by 10 % and more, so use more --runs for a small effect.
"""

import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

from benchmarks.harness.cluster import HOST, NAMES, TIMEOUT_S, BenchCluster, fill, running_cluster
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, run
from distlog.client import Client, Rule

SECONDS = 2.0
RULE_COUNT = 100
SCRAPE_INTERVAL_S = 1.0
UNITS = {
    "write batches of 10,000": "records/s",
    "node's time for a record of these": "us",
    "read batches": "MB/s",
    "16 callers": "records/s",
    "one record, p50": "ms",
}
BATCHES, NODE_TIME, READ, CALLERS, ONE = UNITS
# Bounds for the ratio to a cluster without the feature.
SECURED = {BATCHES: {"at_least": 0.7}, READ: {"at_least": 0.7}}
OBSERVED = {BATCHES: {"at_least": 0.95}, CALLERS: {"at_least": 0.95}}
GROWN = {NODE_TIME: {"at_most": 1.1}}


def loads(bench: Bench, cluster: BenchCluster) -> dict[str, float]:
    """Run each load once, with records of 100 B."""
    duration = bench.duration(SECONDS)
    with cluster.topic() as topic:
        written = cluster.produce(topic, "--batch", 10_000, *duration)
        read = cluster.load("consume", "--topic", topic, "--by", "batches", *duration)
    calls = ("latency", "--of", "call", *duration)
    return {
        BATCHES: written["records_per_s"],
        NODE_TIME: written["node_us"],
        READ: read["megabytes_per_s"],
        CALLERS: cluster.load(*calls, "--callers", 16)["records_per_s"],
        ONE: cluster.load(*calls)["latency"]["p50_ms"],
    }


def compare(
    name: str,
    start: Callable[[Bench], AbstractContextManager[BenchCluster]],
    targets: Mapping[str, Mapping[str, float]],
    bench: Bench,
) -> list[Figure]:
    """Measure a cluster with a feature and the plain one in turns.

    Each goes first in every other run.
    """
    with start(bench) as other:
        runs: dict[BenchCluster, list[dict[str, float]]] = {other: [], bench.cluster: []}
        for number in range(bench.size(1, bench.runs + 1)):
            for cluster in list(runs)[:: -1 if number % 2 else 1]:
                runs[cluster].append(loads(bench, cluster))
    figures = []
    for load, unit in UNITS.items():
        own, plain = ([each[load] for each in found[-bench.runs :]] for found in runs.values())
        bound = targets.get(load, {})
        figures.append(Figure(f"{name}: {load}", unit, own, plain, "without", **bound))
    return figures


def tls(bench: Bench) -> AbstractContextManager[BenchCluster]:
    return running_cluster(bench.directory, with_tls=True)


@contextmanager
def rules(bench: Bench) -> Iterator[BenchCluster]:
    others = [Rule(f"subject-{number}", "orders-*", "produce") for number in range(1, RULE_COUNT)]
    with tls(bench) as cluster:
        cluster.call(lambda client: client.change_policy(add=[Rule("admin", "*", "*"), *others]))
        yield cluster


def durability_os(bench: Bench) -> AbstractContextManager[BenchCluster]:
    return running_cluster(bench.directory, settings=("--durability", "os"))


@contextmanager
def history(bench: Bench) -> Iterator[BenchCluster]:
    size = bench.size(1 << 20, 1 << 30, 10 << 30)
    bench.require_space(9 * size)
    with running_cluster(bench.directory) as cluster:
        cluster.call(lambda client: fill(client, size))
        yield cluster


@contextmanager
def topics(bench: Bench) -> Iterator[BenchCluster]:
    async def create(client: Client) -> None:
        # The loads need a topic too, and a cluster has at most 10,000.
        for number in range(bench.size(2, 100, 9_990)):
            await client.create_topic(f"topic-{number}")

    with running_cluster(bench.directory) as cluster:
        cluster.call(create)
        yield cluster


@contextmanager
def scraped(bench: Bench) -> Iterator[BenchCluster]:
    is_done = threading.Event()

    def scrape() -> None:
        while not is_done.wait(SCRAPE_INTERVAL_S):
            for name in NAMES:
                url = f"http://{cluster.address(name, 'http')}/metrics"
                with urlopen(url, timeout=TIMEOUT_S) as response:
                    response.read()

    with running_cluster(bench.directory) as cluster, ThreadPoolExecutor(1) as pool:
        scraping = pool.submit(scrape)
        try:
            yield cluster
        finally:
            is_done.set()
        scraping.result()


@contextmanager
def traced(share: float, bench: Bench) -> Iterator[BenchCluster]:
    """Run nodes that export a share of their traces to a collector, which discards them."""
    has_spans = threading.Event()

    class Collector(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            has_spans.set()
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_arguments: object) -> None:
            return

    with ThreadingHTTPServer((HOST, 0), Collector) as server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever)
        variables = {
            "OTEL_TRACES_SAMPLER": "parentbased_traceidratio",
            "OTEL_TRACES_SAMPLER_ARG": str(share),
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{HOST}:{server.server_port}",
        }
        try:
            with running_cluster(bench.directory, variables=variables) as cluster:
                yield cluster
        finally:
            server.shutdown()
    # A small share may contain no trace by chance.
    if share == 1 and not has_spans.is_set():
        raise SystemExit("no node exported a span: install the extra `otel`")


SECTIONS = {
    name: partial(compare, name, start, targets)
    for name, start, targets in (
        ("tls", tls, SECURED),
        ("tls-and-rules", rules, SECURED),
        ("scraped", scraped, OBSERVED),
        ("1-percent-traced", partial(traced, 0.01), OBSERVED),
        ("all-traced", partial(traced, 1), {}),
        ("durability-os", durability_os, {}),
        ("history", history, GROWN),
        ("topics", topics, GROWN),
    )
}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
