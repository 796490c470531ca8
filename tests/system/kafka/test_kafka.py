"""Unmodified Kafka clients write to three real nodes while one node is killed or stopped."""

import asyncio
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from distlog.cli.main import main
from distlog.client import Client
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_clients import (
    CLIENTS,
    KCAT,
    NO_KCAT,
    TIMEOUT_S,
    KafkaClient,
    confluent_read,
    confluent_write,
)
from tests.support.kafka_protocol import Key, fetch_values
from tests.support.kafka_server import Client as RawClient
from tests.support.process_cluster import ProcessCluster, free_ports, until
from tests.system.conftest import MakeCluster
from tests.system.kafka_tools import in_cluster, needs_java, tool

VALUES = [b"record %d" % number for number in range(500)]
# Records acknowledged between two leader changes.
RECORDS_BETWEEN = 300
GIVEN_UP_S = 3.0
READERS = (*CLIENTS[1:], CLIENTS[0])


@pytest.fixture(scope="module")
def address(shared_cluster: ProcessCluster) -> str:
    """Return the Kafka addresses of the shared cluster, whose nodes have not started yet."""
    return shared_cluster.serve_kafka()


class Writer:
    """An idempotent librdkafka producer in a thread, which writes 0, 1, 2, ... until stopped."""

    def __init__(self, address: str, topic: str) -> None:
        self._topic = topic
        self._is_stopping = threading.Event()
        self.problems: list[KafkaError] = []
        self.acknowledged_count = 0
        self.count = 0
        self._producer = Producer(
            {
                "bootstrap.servers": address,
                "enable.idempotence": True,
                "linger.ms": 1,
                "batch.num.messages": 10,
                "log_level": 0,
                "message.timeout.ms": int(TIMEOUT_S * 1000),
            }
        )
        self._thread = threading.Thread(target=self._write, daemon=True)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopping.set()
        self._thread.join(TIMEOUT_S)

    def _write(self) -> None:
        while not self._is_stopping.is_set():
            if self.count - self.acknowledged_count < 100:
                self._producer.produce(self._topic, b"%d" % self.count, on_delivery=self._delivered)
                self.count += 1
            self._producer.poll(0.001)
        assert self._producer.flush(TIMEOUT_S) == 0

    def _delivered(self, problem: KafkaError | None, _: object) -> None:
        if problem is None:
            self.acknowledged_count += 1
        else:
            self.problems.append(problem)

    async def more(self) -> None:
        """Return when further records are acknowledged."""
        wanted = self.acknowledged_count + RECORDS_BETWEEN

        async def reached() -> bool:
            assert self.problems == []
            return self.acknowledged_count >= wanted

        await until(reached, f"{wanted} records are acknowledged")


def test_clients_read_each_others_records(address: str, running_cluster: ProcessCluster) -> None:
    async def story(cluster: ProcessCluster) -> None:
        await cluster.leader()
        if KCAT is None:
            pytest.skip(NO_KCAT)

        async def pass_on(writer: KafkaClient, reader: KafkaClient, first: str) -> None:
            topic = f"by-{writer.name}"
            written = await asyncio.to_thread(writer.write, first, topic, VALUES, "gzip")
            assert list(written) == list(range(len(VALUES)))
            assert list(await asyncio.to_thread(reader.read, first, topic, len(VALUES))) == VALUES

        said = [len(node.says()) for node in cluster]
        nodes = [node.kafka_address for node in cluster]
        # Rotate the addresses, so that some clients first ask a follower for a topic and a producer
        # id.
        for place, (writer, reader) in enumerate(zip(CLIENTS, READERS, strict=True)):
            await pass_on(writer, reader, nodes[place % len(nodes)])
        for node, before in zip(cluster, said, strict=True):
            assert "WARNING distlog.kafka" not in node.says()[before:]

    asyncio.run(story(running_cluster))


@pytest.mark.full
def test_an_idempotent_producer_outlives_leaders(make_cluster: MakeCluster) -> None:
    async def story(cluster: ProcessCluster, address: str) -> None:
        with Writer(address, "numbers") as writer:
            await writer.more()
            for _ in range(2):
                leader = await cluster.leader()
                cluster.kill(leader)
                await writer.more()
                cluster.start(leader)
                await cluster.leader()
            # This leader transfers leadership before it stops.
            leader = await cluster.leader()
            await cluster.terminate(leader)
            await writer.more()
            cluster.start(leader)
            await cluster.leader()
        assert writer.problems == []
        read = await asyncio.to_thread(confluent_read, address, "numbers", writer.count)
        assert list(read) == [b"%d" % number for number in range(writer.count)]
        assert end_of(address, "numbers") == writer.count

    in_cluster(make_cluster, story)


def test_leader_changes_while_many_fetches_wake(make_cluster: MakeCluster) -> None:
    values = fetch_values({"default": {0: 0}}, max_wait_s=0.005)

    async def fetch_until_sent_away(consumer: RawClient) -> int:
        while True:
            answer = await consumer.call(Key.FETCH, 12, values)
            if code := answer.responses[0].partitions[0].error_code:
                return code

    async def story(cluster: ProcessCluster, address: str) -> None:
        async with Client(cluster.addresses) as client:
            for _ in range(10):
                leader = cluster[await cluster.leader()]
                consumers = [
                    RawClient(*await asyncio.open_connection(leader.host, leader.kafka_port))
                    for _ in range(50)
                ]
                await asyncio.gather(*(each.call(Key.FETCH, 12, values) for each in consumers))
                _, *codes = await asyncio.gather(
                    client.transfer_leadership(), *map(fetch_until_sent_away, consumers)
                )
                assert set(codes) == {Code.NOT_LEADER_OR_FOLLOWER}
                for each in consumers:
                    each.writer.close()
        await cluster.terminate()

    in_cluster(make_cluster, story)


def test_topic_deletion_causes_no_dups_or_reorder(
    address: str, running_cluster: ProcessCluster
) -> None:
    """librdkafka may give up after the deletion.  A new producer then continues."""

    async def story(cluster: ProcessCluster) -> None:
        await cluster.leader()

        def write_on() -> None:
            settings = {"enable.idempotence": True, "linger.ms": 1, "batch.num.messages": 10}
            producer = Producer({"bootstrap.servers": address, "log_level": 0, **settings})

            def write(values: list[bytes]) -> None:
                for value in values:
                    producer.produce("orders", value)
                    producer.poll(0.001)

            write(VALUES[:250])
            assert producer.flush(TIMEOUT_S) == 0
            admin = AdminClient({"bootstrap.servers": address})
            admin.delete_topics(["orders"])["orders"].result(TIMEOUT_S)
            with suppress(KafkaException):
                write(VALUES[250:])
                # A producer that has given up may wait for its messages until this timeout.
                producer.flush(GIVEN_UP_S)

        await asyncio.to_thread(write_on)
        written = await asyncio.to_thread(confluent_write, address, "orders", VALUES, "none")
        read = await asyncio.to_thread(confluent_read, address, "orders", end_of(address, "orders"))
        assert list(read[written[0] :]) == VALUES
        survivors = [VALUES.index(value) for value in read[: written[0]]]
        assert survivors == sorted(set(survivors))

    asyncio.run(story(running_cluster))


def end_of(address: str, topic: str) -> int:
    """Return one past the last offset of partition 0."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "unused"})
    _, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT_S)
    consumer.close()
    return int(end)


async def test_tls_requires_client_certificate(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(("n1",))
    pki = tmp_path / "pki"
    hosts = ["--hosts", cluster["n1"].host]
    assert main(["certs", str(pki), "--nodes", "n1", "--clients", "alice", *hosts]) == 0
    cluster.secure(pki, "alice")
    address = cluster.serve_kafka()
    cluster.start()
    await cluster.leader()
    trusted = {"security.protocol": "ssl", "ssl.ca.location": str(pki / "ca.pem")}
    shown = {
        "ssl.certificate.location": str(pki / "alice.pem"),
        "ssl.key.location": str(pki / "alice.key"),
    }

    def write(**settings: object) -> object:
        quick = {"message.timeout.ms": 5000, "log_level": 0}
        return confluent_write(address, "orders", VALUES, "lz4", **quick, **settings)

    assert len(await asyncio.to_thread(write, **trusted, **shown)) == len(VALUES)
    refused = (asyncio.to_thread(write, **settings) for settings in ({}, trusted))
    errors = await asyncio.gather(*refused, return_exceptions=True)
    assert [type(error) for error in errors] == [AssertionError] * 2
    # The log is throttled to one of the two messages in five seconds.
    assert "Kafka client not secured" in cluster["n1"].says()


# --- Kafka's own tools, which need a JVM ---


@needs_java
def test_kafka_console_tools_write_and_read(address: str, running_cluster: ProcessCluster) -> None:
    async def story(cluster: ProcessCluster) -> None:
        await cluster.leader()
        to = ("--bootstrap-server", address)
        data = b"\n".join(VALUES) + b"\n"
        await asyncio.to_thread(tool, "ConsoleProducer", *to, "--topic", "console", data=data)
        wanted = ("--partition", "0", "--offset", "earliest", "--max-messages", str(len(VALUES)))
        read = await asyncio.to_thread(
            tool, "consumer.ConsoleConsumer", *to, "--topic", "console", *wanted
        )
        assert read == data

    asyncio.run(story(running_cluster))


async def test_each_listener_names_its_own_addresses_of_all_nodes(cluster: ProcessCluster) -> None:
    outside = [f"{node.host}:{free_ports(node.host, 1)[0]}" for node in cluster]
    for node, address in zip(cluster, outside, strict=True):
        node.arguments += ["--kafka-listen", f"{node.kafka_address},{address}"]
    cluster.start()
    await cluster.leader()
    for addresses in (outside, [node.kafka_address for node in cluster]):
        admin = AdminClient({"bootstrap.servers": addresses[0], "log_level": 0})

        async def names_all(admin=admin, addresses=addresses) -> bool:
            brokers = (await asyncio.to_thread(admin.list_topics, timeout=TIMEOUT_S)).brokers
            told = {f"{each.host}:{each.port}" for each in brokers.values()}
            assert told <= set(addresses)
            return len(told) == len(addresses)

        await until(names_all, "the node has connected to the others")
