"""The clients, inputs and clocks that the loads of the survey share."""

import gc
import json
import os
import resource
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import cache, cached_property
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any

import confluent_kafka

from benchmarks.harness.cluster import DISTLOG, TIMEOUT_S
from benchmarks.harness.processes import processor_s
from distlog import SyncClient

PARTITION_COUNT = 4
CITIES = ("Lima", "Oslo", "Pune", "São Paulo", "Zürich")
# The peers that may be missing.
REDIS = "Redis"
KCAT = "kcat"
CONFLUENT = "confluent-kafka"

Loop = Callable[["Workbench", int], object]


@dataclass(frozen=True, slots=True)
class Load:
    """A row of the survey: the same work with distlog and with its peer."""

    label: str
    ours: Loop
    peer_name: str
    peer: Loop
    # The records, calls or jobs of the large input.
    count: int
    # Whether to leave out the client's CPU time.
    is_node_only: bool = False


@cache
def orders(count: int) -> list[dict[str, Any]]:
    """Return a shop's orders, which take 100 to 260 B as JSON."""
    random = Random(count)
    return [
        {
            "id": number,
            "customer": f"c{random.randrange(20_000)}",
            "city": random.choice(CITIES),
            "total": random.randrange(100, 50_000) / 100,
            "paid": random.random() < 0.8,
            "note": random.randbytes(random.randrange(80)).hex(),
        }
        for number in range(count)
    ]


@cache
def records(count: int) -> list[tuple[bytes, bytes]]:
    """Return the key and the value of each order."""
    return [(order["customer"].encode(), json.dumps(order).encode()) for order in orders(count)]


def new_name() -> str:
    return uuid.uuid4().hex


class Workbench(ExitStack):
    """The clients of one node and of Redis, and the cost of the last load."""

    def __init__(self, directory: str, addresses: dict[str, str], pids: Sequence[int]) -> None:
        """Connect to the servers, whose processes are `pids`."""
        super().__init__()
        self.directory = Path(directory)
        self.addresses = addresses
        self.log = self.enter_context(SyncClient(addresses["grpc"]))
        self.kafka_settings = {"bootstrap.servers": addresses["kafka"], "log_level": 0}
        # The CPU time of this process and its commands, that of the servers, and the elapsed time.
        self.cost_s = [0.0, 0.0, 0.0]
        self._pids = pids
        self._topics: set[str] = set()

    def prepare(self, count: int) -> None:
        """Make the cached records of a load."""
        records(count)

    @contextmanager
    def timed(self) -> Iterator[None]:
        # A real program does not keep the inputs of all loads, for the collector to visit.
        gc.collect()
        gc.freeze()
        before = self._used_s()
        yield
        self.cost_s = [end - begin for begin, end in zip(before, self._used_s(), strict=True)]

    def _used_s(self) -> tuple[float, float, float]:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        client_s = time.process_time() + commands.ru_utime + commands.ru_stime
        return client_s, sum(map(processor_s, self._pids)), time.perf_counter()

    def topic(self, name: str, fill: Callable[[str], object] | None = None, **options: Any) -> str:
        """Create and fill a topic, unless an earlier load has."""
        if name not in self._topics:
            self.log.create_topic(name, **{"partition_count": PARTITION_COUNT} | options)
            self._topics.add(name)
            if fill is not None:
                fill(name)
        return name

    def filled(self, count: int, name: str = "orders", **options: Any) -> str:
        """Return a topic that has `records(count)`."""
        return self.topic(
            f"{name}-{count}", lambda topic: self.write(topic, records(count)), **options
        )

    def kafka_filled(self, count: int) -> str:
        """Like `filled`, but Kafka's clients read the topic without a conversion by the node."""
        return self.topic(f"kafka-{count}", lambda topic: self.kafka_write(topic, records(count)))

    def write(self, topic: str, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        with self.log.producer(topic) as producer:
            for key, value in pairs:
                producer.produce(value, key=key)

    def kafka_producer(self, topic: str, settings: dict[str, object] | None = None) -> Any:
        """Return an idempotent producer that knows its topic and has its id."""
        usual = {"enable.idempotence": True, "queue.buffering.max.messages": 0}
        producer = confluent_kafka.Producer(self.kafka_settings | usual | (settings or {}))
        producer.list_topics(topic, TIMEOUT_S)
        if "transactional.id" in (settings or {}):
            producer.init_transactions(TIMEOUT_S)
        else:
            producer.produce("default", b"")
            flush(producer)
        return producer

    def kafka_write(self, topic: str, pairs: Sequence[tuple[bytes, bytes]]) -> None:
        producer = self.kafka_producer(topic)
        for key, value in pairs:
            producer.produce(topic, value, key)
        flush(producer)

    def kafka_consumer(self) -> closing[Any]:
        """Return a consumer in a new group, which never pauses for long."""
        settings = {
            "group.id": new_name(),
            "group.protocol": "consumer",
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.queue.backoff.ms": 10,
            "fetch.wait.max.ms": 50,
        }
        return closing(confluent_kafka.Consumer(self.kafka_settings | settings))

    def kafka_read(self, topic: str, count: int) -> Iterator[Any]:
        """Yield the first records of a topic, without joining a group."""
        with self.kafka_consumer() as consumer:
            numbers = consumer.list_topics(topic, TIMEOUT_S).topics[topic].partitions
            consumer.assign([confluent_kafka.TopicPartition(topic, n, 0) for n in numbers])
            yield from polled(consumer, count)

    @cached_property
    def redis(self) -> Any:
        host, port = self.addresses["redis"].split(":")
        return self.enter_context(import_module("redis").Redis(host, int(port)))

    @contextmanager
    def http(self) -> Iterator[Callable[..., bytes]]:
        """Yield a function that makes a GET request, or a POST if it has a body."""

        def request(path: str, body: bytes | dict[str, object] | None = None) -> bytes:
            data = json.dumps(body).encode() if isinstance(body, dict) else body
            method = "GET" if body is None else "POST"
            connection.request(method, f"/v1/{path}", data, {"Content-Type": "application/json"})
            response = connection.getresponse()
            content = response.read()
            assert response.status < 300, content
            return content

        with closing(HTTPConnection(self.addresses["console"], timeout=TIMEOUT_S)) as connection:
            yield request

    def run(self, *command: object) -> bytes:
        """Run a command, and return its output."""
        variables = os.environ | {"DISTLOG_SERVER": self.addresses["grpc"]}
        output = self.directory / "output"
        with output.open("wb") as file:
            done = subprocess.run(
                list(map(str, command)),
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.PIPE,
                env=variables,
                timeout=TIMEOUT_S,
            )
        assert done.returncode == 0, done.stderr.decode()
        return output.read_bytes()

    def distlog(self, *arguments: object) -> bytes:
        return self.run(sys.executable, *DISTLOG, *arguments)

    def kcat(self, *arguments: object) -> bytes:
        return self.run("kcat", "-q", "-b", self.addresses["kafka"], *arguments)


def flush(producer: Any) -> None:
    assert producer.flush(TIMEOUT_S) == 0, "the node takes no records"


def polled(consumer: Any, count: int) -> Iterator[Any]:
    """Yield the next records of a Kafka consumer."""
    while count:
        messages = consumer.consume(min(count, 1000), TIMEOUT_S)
        assert messages, "the consumer gets no records"
        assert not messages[0].error(), messages[0].error()
        count -= len(messages)
        yield from messages
