"""Unmodified Kafka clients, each in its own thread, against a listener over a real log."""

import asyncio
import logging
from contextlib import suppress

import pytest
from confluent_kafka import KafkaError, KafkaException, Producer

from distlog.cluster.reads.status import ClusterNodes, KnownNode
from distlog.errors import NoLeader
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_clients import CLIENTS, KCAT, NO_KCAT, TIMEOUT_S, KafkaClient
from tests.support.kafka_server import Serving, serve
from tests.support.running import run_by

VALUES = [b"record %d" % number for number in range(300)]
each_client = pytest.mark.parametrize("client", CLIENTS, ids=lambda client: client.name)


def need(client: KafkaClient) -> None:
    if client.name == "kcat" and KCAT is None:
        pytest.skip(NO_KCAT)


@each_client
@pytest.mark.slow
def test_client_reads_back_its_records(client: KafkaClient) -> None:
    need(client)

    async def body(server: Serving) -> None:
        for codec in ("none", "gzip"):
            topic = f"topic-{codec}"
            written = await asyncio.to_thread(client.write, server.address, topic, VALUES, codec)
            assert list(written) == list(range(len(VALUES)))
            read = await asyncio.to_thread(client.read, server.address, topic, len(VALUES))
            assert list(read) == VALUES
        assert server.listener.stats.refusals == {}

    serve(body)


@each_client
def test_client_reads_grpc_records(client: KafkaClient) -> None:
    need(client)

    async def body(server: Serving) -> None:
        await server.node.append(*VALUES[:200])
        await server.node.append(*VALUES[200:])
        assert list(
            await asyncio.to_thread(client.read, server.address, "default", len(VALUES))
        ) == (VALUES)

    serve(body)


def problem_of_one_record(address: str, topic: str, **settings: object) -> KafkaError | None:
    """Produce one record with librdkafka; return its error."""
    problems: list[KafkaError | None] = []
    known = {"bootstrap.servers": address, "message.timeout.ms": 2000, "log_level": 0}
    producer = Producer({**known, **{name.replace("_", "."): v for name, v in settings.items()}})
    producer.produce(topic, b"x", on_delivery=lambda problem, _: problems.append(problem))
    producer.flush(TIMEOUT_S)
    return problems[0]


@pytest.mark.parametrize(
    ("topic", "settings", "code"),
    [
        # A client that predates the record batch format.
        (
            "default",
            {"api_version_request": False, "broker_version_fallback": "0.9.0"},
            Code.UNSUPPORTED_FOR_MESSAGE_FORMAT,
        ),
        ("a b", {}, KafkaError.TOPIC_EXCEPTION),
        (
            "missing",
            {"topic_metadata_propagation_max_ms": 0},
            Code.UNKNOWN_TOPIC_OR_PARTITION,
        ),
    ],
)
@run_by(serve, creates_topics=False)
async def test_librdkafka_gives_up_on_permanent_errors(
    server: Serving, *, topic: str, settings: dict[str, object], code: int
) -> None:
    problem = await asyncio.to_thread(problem_of_one_record, server.address, topic, **settings)
    assert problem is not None
    assert problem.code() == code


@pytest.mark.slow
@run_by(serve)
async def test_librdkafka_outlasts_a_node_without_state(server):
    """A response without brokers strands only some producers, so the test has eight."""
    own = KnownNode("n1", True, True, server.address)
    other = KnownNode("n2", False, True, server.address.replace("127.0.0.1", "localhost"))
    members = ClusterNodes("n1", 1, (own, other))
    settings = {"bootstrap.servers": server.address, "broker.address.family": "v4", "log_level": 0}
    nodes = server.node.calls["nodes"]
    nodes.answer(members)
    for _ in range(8):
        producer = Producer(settings)
        # The first response ends the bootstrap connection.  The second comes from a broker.
        for _ in range(2):
            await asyncio.to_thread(producer.list_topics, "default", TIMEOUT_S)
        nodes.refuse(NoLeader("the node replaces its state", 1.0))
        with suppress(KafkaException):
            await asyncio.to_thread(producer.list_topics, "default", 0.2)
        nodes.answer(members)
        producer.produce("default", b"x")
        assert await asyncio.to_thread(producer.flush, TIMEOUT_S) == 0
    assert server.node.high_watermark() == 8


@pytest.mark.slow
def test_tls_mismatch_is_reported_on_both_sides(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def body(server: Serving) -> None:
        problem = await asyncio.to_thread(
            problem_of_one_record, server.address, "default", security_protocol="ssl"
        )
        assert problem is not None

    with caplog.at_level(logging.WARNING):
        serve(body)
    assert "the client speaks TLS and this port does not" in caplog.text
