"""Node processes with OpenTelemetry's standard variables.

The test acts as their collector on loopback.
"""

import asyncio
import gzip
import json
import threading
from collections.abc import Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import Request, urlopen

import grpc.aio
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import format_trace_id

from distlog.client import Client
from tests.support.process_cluster import NODE_IDS, ProcessCluster, random_host, until
from tests.support.prometheus import get
from tests.system.conftest import MakeCluster

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
SECRET = b"a value that nobody must see"
# Shorter than the exporter's own timeout.
STOP_TIMEOUT_S = 8.0
SOON = {"OTEL_BSP_SCHEDULE_DELAY": "50"}


class Collector:
    """Receives traces by OTLP over HTTP."""

    def __init__(self) -> None:
        # (node, span name, hexadecimal trace id) of each span, and all received data.
        self.spans: list[tuple[str, str, str]] = []
        self.bytes = b""
        # The response's status and timing.  A hanging collector responds at the end of the test.
        self.status = 200
        self.answers = threading.Event()
        self.answers.set()
        collector = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                if self.headers.get("Content-Encoding") == "gzip":
                    body = gzip.decompress(body)
                if collector.status == 200:
                    collector.take(body)
                collector.answers.wait()
                self.send_response(collector.status)
                self.end_headers()

            def log_message(self, *_arguments: object) -> None:
                return

        self._server = ThreadingHTTPServer((random_host(), 0), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()

    @property
    def endpoint(self) -> str:
        host, port = self._server.server_address[:2]
        return f"http://{host!s}:{port}"

    def take(self, body: bytes) -> None:
        self.bytes += body
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            about = {each.key: each.value.string_value for each in resource.resource.attributes}
            for scope in resource.scope_spans:
                self.spans += [
                    (about["service.instance.id"], span.name, span.trace_id.hex())
                    for span in scope.spans
                ]

    def names(self, node_id: str) -> list[str]:
        return [name for node, name, _ in self.spans if node == node_id]

    def close(self) -> None:
        self.answers.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


@pytest.fixture
def collector() -> Iterator[Collector]:
    made = Collector()
    yield made
    made.close()


def asked(cluster: ProcessCluster, **variables: str) -> ProcessCluster:
    for node in cluster:
        node.variables = SOON | variables
        node.arguments += ["--http-listen", node.http_address]
    return cluster


async def values(cluster: ProcessCluster, node_id: str, name: str) -> dict[str, float]:
    """Return the samples of one metric, keyed by their labels."""
    _, body = await get(cluster[node_id].http_address, "/metrics")
    lines = [line for line in body.splitlines() if line.startswith(f"distlog_{name}")]
    found = [line.removeprefix(f"distlog_{name}").rpartition(" ") for line in lines]
    return {labels.strip("{}"): float(value) for labels, _, value in found}


async def test_one_trace_spans_all_three_nodes(
    make_cluster: MakeCluster, collector: Collector
) -> None:
    cluster = asked(make_cluster(), OTEL_EXPORTER_OTLP_ENDPOINT=collector.endpoint)
    cluster.start()
    leader = await cluster.leader()
    async with Client(cluster.addresses) as client:
        await client.produce(SECRET, key=SECRET)

    async def is_there() -> bool:
        applied = [node for node, name, _ in collector.spans if name == "apply"]
        produced = "log.v1.Log/ProduceBatch" in collector.names(leader)
        return produced and set(applied) == set(NODE_IDS)

    await until(is_there, "the collector has the spans of all nodes")
    (trace_id,) = {
        trace_id for _, name, trace_id in collector.spans if name == "log.v1.Log/ProduceBatch"
    }

    async def is_intact() -> bool:
        applied = {
            node for node, name, trace in collector.spans if (name, trace) == ("apply", trace_id)
        }
        return applied == set(NODE_IDS)

    await until(is_intact, "and they are of one trace")
    assert SECRET not in collector.bytes

    async def counted() -> dict[str, float] | None:
        # The node counts spans when the collector's response arrives, which is after the
        # collector has them.
        counts = await values(cluster, leader, "spans_total")
        return counts if counts['outcome="exported"'] >= 6 else None

    counts = await until(counted, "the leader counts its spans")
    assert counts['outcome="dropped"'] == counts['outcome="failed"'] == 0
    await cluster.terminate()


async def test_stopping_node_flushes_spans(make_cluster: MakeCluster, collector: Collector) -> None:
    cluster = asked(make_cluster(("n1",)), OTEL_EXPORTER_OTLP_ENDPOINT=collector.endpoint)
    cluster["n1"].variables["OTEL_BSP_SCHEDULE_DELAY"] = "3600000"
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        await client.produce(SECRET)
    assert collector.spans == []
    await cluster.terminate()
    assert "log.v1.Log/ProduceBatch" in collector.names("n1")


@pytest.mark.sampled
@pytest.mark.parametrize(
    "variables",
    [
        {"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0"},
        {"OTEL_TRACES_SAMPLER": "always_off"},
        {"OTEL_SDK_DISABLED": "true"},
        {"OTEL_TRACES_EXPORTER": "none"},
        {"OTEL_TRACES_SAMPLER": "allways_on"},
    ],
    ids=["ratio 0", "always_off", "disabled", "no exporter", "a mistake"],
)
async def test_unsampled_trace_is_not_exported(
    variables: dict[str, str], make_cluster: MakeCluster, collector: Collector
) -> None:
    cluster = asked(
        make_cluster(("n1",)), OTEL_EXPORTER_OTLP_ENDPOINT=collector.endpoint, **variables
    )
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        for number in range(20):
            await client.produce(b"%d" % number)
    counts = await values(cluster, "n1", "spans_total")
    assert sum(counts.values()) == 0
    await cluster.terminate()
    assert collector.spans == []


async def test_sampler_ratio_is_obeyed(make_cluster: MakeCluster, collector: Collector) -> None:
    cluster = asked(
        make_cluster(("n1",)),
        OTEL_EXPORTER_OTLP_ENDPOINT=collector.endpoint,
        OTEL_TRACES_SAMPLER="parentbased_traceidratio",
        OTEL_TRACES_SAMPLER_ARG="0.25",
    )
    count = 400
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        # Write sequentially: concurrent calls would share batches and traces.
        for number in range(count):
            await client.produce(b"%d" % number)
    await cluster.terminate()
    # The count falls outside this range once in many millions of runs.
    assert 50 < collector.names("n1").count("log.v1.Log/ProduceBatch") < 160


@pytest.mark.parametrize("hangs", [False, True], ids=["refuses", "hangs"])
async def test_failing_collector_delays_no_write_or_stop(
    hangs: bool, make_cluster: MakeCluster, collector: Collector
) -> None:
    cluster = asked(
        make_cluster(("n1",)),
        OTEL_EXPORTER_OTLP_ENDPOINT=collector.endpoint,
        OTEL_BSP_MAX_QUEUE_SIZE="64",
        OTEL_BSP_MAX_EXPORT_BATCH_SIZE="8",
    )
    if hangs:
        collector.answers.clear()
    # This status asks the exporter to retry later.
    collector.status = 503
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        for number in range(200):
            await client.produce(b"%d" % number)
    counts = await values(cluster, "n1", "spans_total")
    assert counts['outcome="dropped"'] > 0
    assert counts['outcome="exported"'] == 0
    assert await values(cluster, "n1", "spans_waiting_max") == {"": 64}
    assert await cluster["n1"].terminate(STOP_TIMEOUT_S) == 0


def test_console_spans_are_lines_and_logs_name_them(
    make_cluster: MakeCluster,
) -> None:
    cluster = asked(make_cluster(("n1",)), OTEL_TRACES_EXPORTER="console")
    node = cluster["n1"]
    node.variables["DISTLOG_LOG_FORMAT"] = "json"

    async def scenario() -> None:
        cluster.start()
        await cluster.leader()
        async with Client(cluster.addresses) as client:
            await client.produce(SECRET)
        await cluster.terminate()

    asyncio.run(scenario())
    # Every line of output must be JSON.
    lines = [json.loads(line) for line in node.says().splitlines()]
    spans = [line for line in lines if "context" in line]
    assert "log.v1.Log/ProduceBatch" in {span["name"] for span in spans}
    (asked_for,) = [line for line in lines if line.get("event") == "traces are exported"]
    assert (asked_for["exporter"], asked_for["queue_size"]) == ("console", 2048)
    (ready,) = [line for line in lines if line.get("event") == "this node is ready for clients"]
    assert ready["address"] == node.address
    assert SECRET.decode() not in node.says()


async def test_trace_follows_http_at_a_follower_and_transactions(
    make_cluster: MakeCluster, collector: Collector
) -> None:
    cluster = asked(make_cluster(), OTEL_EXPORTER_OTLP_ENDPOINT=collector.endpoint)
    cluster.serve_console()
    cluster.start()
    await cluster.all_ready()
    url = f"{cluster[(await cluster.followers())[0]].console_url}/v1/topics/default/records"
    trace_ids = [TRACE_ID]
    for state in ("a=b", "a=" + "b" * 2000):
        headers = {"traceparent": f"00-{TRACE_ID}-00f067aa0ba902b7-01", "tracestate": state}
        request = Request(url, SECRET, headers | {"Content-Type": "application/octet-stream"})
        (await asyncio.to_thread(urlopen, request, timeout=20)).close()

    provider = TracerProvider(shutdown_on_exit=False)
    async with (
        Client(cluster.addresses, tracer_provider=provider) as client,
        client.consume(group="g") as consumer,
    ):
        assert not (await anext(consumer)).headers
        for member in (consumer, None):
            with provider.get_tracer("shop").start_as_current_span("order") as span:
                async with client.transaction(member) as transaction:
                    transaction.produce(SECRET)
            trace_ids.append(format_trace_id(span.get_span_context().trace_id))

    async def is_there() -> bool:
        applied = {(node, trace) for node, name, trace in collector.spans if name == "apply"}
        served = [trace for _, name, trace in collector.spans if name.startswith("POST /v1/")]
        is_complete = applied >= {(node, trace) for node in NODE_IDS for trace in trace_ids}
        return is_complete and served == [TRACE_ID, TRACE_ID]

    await until(is_there, "each node has applied each write in its caller's trace")
    assert SECRET not in collector.bytes


class Passing(grpc.aio.StreamStreamClientInterceptor):
    """Does nothing.  `opentelemetry-instrument` gives each channel such an interceptor."""

    async def intercept_stream_stream(self, continuation, details, requests):
        return await continuation(details, requests)


async def test_intercepted_streams_leave_no_task(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The garbage collection of such a task prints a RuntimeError."""
    cluster = make_cluster(("n1",))
    cluster.start()
    await cluster.leader()
    intercepted = partial(grpc.aio.insecure_channel, interceptors=[Passing()])
    monkeypatch.setattr(grpc.aio, "insecure_channel", intercepted)

    async def write(client: Client) -> list[asyncio.Task]:
        for _ in range(2):
            await client.produce(b"x")
        tasks = [each for each in asyncio.all_tasks() if "_consume_request_iterator" in repr(each)]
        assert tasks
        return tasks

    async with Client(cluster.addresses) as client:
        tasks = await write(client)
    assert not (await asyncio.wait(tasks, timeout=20))[1], "the client has ended the stream"
    async with Client(cluster.addresses) as client:
        tasks = await write(client)
        cluster.kill("n1")
        assert not (await asyncio.wait(tasks, timeout=20))[1], "the node has ended the stream"
