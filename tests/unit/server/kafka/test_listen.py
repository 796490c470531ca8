"""The Kafka listener: its advertised address, a port in use, and its metrics."""

import asyncio
import dataclasses
from typing import Any

import pytest

from distlog.base.runtime import Network, TcpNetwork
from distlog.base.tracing.spans import NO_TRACER
from distlog.errors import AddressUnavailable, ConfigurationInvalid
from distlog.node.config import Address, ServeConfig, load
from distlog.node.kafka_port import KafkaPort, advertised, kafka_limits
from distlog.node.monitoring.collector import MetricSamples, _kafka
from distlog.node.monitoring.metrics import METRICS
from distlog.security.authorizer import Authorizer
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import Meters
from distlog.server.common.write_budget import WriteBudget
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_server import INCIDENT_BYTES, Serving, serve
from tests.support.one_node import OneNode
from tests.support.running import run_by

MIB = 1 << 20


# --- The advertised address -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "address"),
    [
        ({}, "127.0.0.1:9092"),
        # The name is for other machines, which cannot reach this port.
        ({"listen": "0.0.0.0:8400", "advertise": "n1.example:8400"}, "127.0.0.1:9092"),
        (
            {"kafka_listen": "0.0.0.0:9093", "advertise": "n1.example:8400"},
            "n1.example:9093",
        ),
        ({"kafka_listen": "10.0.0.1:9092"}, "10.0.0.1:9092"),
        ({"kafka_listen": "[::1]:9092"}, "[::1]:9092"),
        ({"kafka_listen": "0.0.0.0:1", "kafka_advertise": "k.example:19092"}, "k.example:19092"),
    ],
)
def test_advertised_address_is_usable(flags: dict[str, str], address: str) -> None:
    config = load({"insecure": "true", **flags}, {})
    assert str(advertised(config, 0, config.kafka_listen[0].port)) == address


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ({"kafka_listen": "127.0.0.1:1,127.0.0.1:2", "kafka_advertise": "a:1"}, "2, not 1"),
        ({"kafka_listen": "127.0.0.1:1,127.0.0.1:1"}, "lists 127.0.0.1:1 twice"),
        ({"kafka_listen": "127.0.0.1:1,10.0.0.1:2"}, "other machines can reach 10.0.0.1:2"),
        (
            {"kafka_listen": "127.0.0.1:1,0.0.0.0:2", "insecure": "true"},
            "connect to --kafka-listen 0",
        ),
        (
            {"kafka_listen": "127.0.0.1:1,127.0.0.1:2", "kafka_advertise": "a:1,b:0"},
            "connect to b:0",
        ),
        ({"kafka_listen": ",".join(["127.0.0.1:0"] * 9)}, "must be 1 to 8"),
    ],
)
def test_every_listener_is_checked(flags, problem):
    with pytest.raises(ConfigurationInvalid, match=problem):
        load(flags, {})


def test_largest_grpc_record_fits_kafka_limit() -> None:
    assert kafka_limits(ServerLimits()).batch_size_max > 1_048_588
    large = kafka_limits(ServerLimits(record_size_max=32 * MIB))
    assert large.batch_size_max > 32 * MIB
    assert large.request_size_max > large.batch_size_max


# --- A port in use --------------------------------------------------------------------------------


class Taken:
    """A network on which every port is in use."""

    async def listen(self, protocol_factory: Any, host: str, port: int) -> Any:
        raise OSError(98, "Address already in use")


def start(config: ServeConfig, network: Network) -> str:
    async def run() -> str:
        gate = Gate(Authorizer.open_to_all(), NoAudit(), lambda size: INCIDENT_BYTES[:size])
        port = KafkaPort(
            config,
            OneNode().log,
            gate,
            ServerLimits(),
            WriteBudget(1, 1),
            Meters(asyncio.get_running_loop().time),
            lambda size: INCIDENT_BYTES[:size],
            lambda: 0,
            NO_TRACER,
        )
        try:
            return await port.start(network)
        finally:
            await port.stop(0)

    return asyncio.run(run())


def test_taken_default_port_does_not_stop_node(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert start(load({}, {}), Taken()) == ""  # type: ignore[arg-type]
    (line,) = [each.getMessage() for each in caplog.records]
    assert "serves no Kafka clients" in line
    assert "--kafka-listen" in line
    assert "address=127.0.0.1:9092 problem=Address already in use" in line


def test_taken_explicit_address_fails_start() -> None:
    with pytest.raises(AddressUnavailable, match="--kafka-listen"):
        start(load({"kafka_listen": "127.0.0.1:9092"}, {}), Taken())  # type: ignore[arg-type]


def test_kafka_port_can_be_disabled() -> None:
    config = load({"kafka_listen": "none"}, {})
    assert start(config, Taken()) == ""  # type: ignore[arg-type]


def test_port_0_picks_a_free_port() -> None:
    config = dataclasses.replace(ServeConfig(), kafka_listen=(Address("localhost", 0),))
    host, _, port = start(config, TcpNetwork()).partition(":")
    assert host == "localhost"
    assert int(port) > 0


# --- Metrics ---


@run_by(serve)
async def test_all_metrics_of_the_port_have_values(server: Serving) -> None:
    client = await server.connect()
    await client.produce("default", kafka_batch([b"x"]))
    await client.produce("missing", kafka_batch([b"x"]))
    client.writer.write(b"\0\0\0\0")
    assert await client.is_closed()
    samples = MetricSamples()
    _kafka(samples, server.listener)
    values = samples.values
    of_port = {name for name in METRICS if name.startswith("distlog_kafka_")}
    # These metrics describe the cluster's state, not the port.
    of_port -= {"distlog_kafka_producer_windows", "distlog_kafka_producer_windows_max"}
    assert set(values) == of_port
    assert values["distlog_kafka_requests_total"] == [
        (("Produce", "NONE"), 1),
        (("Produce", "UNKNOWN_TOPIC_OR_PARTITION"), 1),
    ]
    assert values["distlog_kafka_disconnections_total"] == [(("malformed",), 1)]
    received, sent = values["distlog_kafka_bytes_total"]
    assert received[1] > sent[1] > 50
