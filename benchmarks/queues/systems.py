"""One interface for benchmarks/queues/__main__.py to three kinds of queue.

They are a queue of distlog, a share group, and a work queue of NATS JetStream.

Every worker takes at most PREFETCH jobs, accepts them, and waits for the confirmation before it
takes the next jobs.
Only the worker of distlog's own client fetches the next jobs meanwhile.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from benchmarks.harness.cluster import HOST, NAMES, free_ports
from benchmarks.harness.peer_clusters import processes, until_listening
from distlog import Client

TIMEOUT_S = 30.0
PREFETCH = 100
# Waits this long for jobs.
# Returns when they came, by `time.monotonic`, and the values of those whose accept was confirmed.
Step = Callable[[float], tuple[float, list[bytes]]]
Send = Callable[[Sequence[bytes]], None]


class System(Protocol):
    """Can be sent to another process.  `name` is that of the topic and of its queue."""

    def sender(self, name: str) -> contextlib.AbstractContextManager[Send]:
        """Create the topic.  The function returns when its jobs are acknowledged."""

    def worker(self, name: str) -> contextlib.AbstractContextManager[Step]: ...


@dataclass(frozen=True)
class DistlogQueue:
    addresses: str

    @contextlib.contextmanager
    def sender(self, name: str) -> Iterator[Send]:
        async def send(values: Sequence[bytes]) -> None:
            if len(values) == 1:
                await client.produce(values[0], topic=name)
            else:
                async with client.producer(name) as producer:
                    for value in values:
                        await producer.produce(value)

        with asyncio.Runner() as runner:
            client = Client(self.addresses)
            runner.run(client.create_topic(name))
            yield lambda values: runner.run(send(values))
            runner.run(client.close())

    @contextlib.contextmanager
    def worker(self, name: str) -> Iterator[Step]:
        async def step(wait_s: float) -> tuple[float, list[bytes]]:
            values = []
            came_at = 0.0
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s) as limit:
                    async for job in jobs:
                        came_at = came_at or time.monotonic()
                        job.accept()
                        values.append(job.value)
                        if len(values) == PREFETCH:
                            break
                        limit.reschedule(0)
            await jobs.flush()
            return came_at, values

        with asyncio.Runner() as runner:
            client = Client(self.addresses)
            jobs = runner.run(client.queue(name, group=name, prefetch=PREFETCH).__aenter__())
            yield lambda wait_s: runner.run(step(wait_s))
            runner.run(client.close())


def create_kafka_topic(addresses: str, topic: str) -> None:
    """Create a topic with one partition and three replicas."""
    from confluent_kafka.admin import AdminClient
    from confluent_kafka.cimpl import NewTopic

    admin = AdminClient({"bootstrap.servers": addresses, "log_level": 0})
    new = NewTopic(topic, num_partitions=1, replication_factor=3)
    admin.create_topics([new], operation_timeout=TIMEOUT_S)[topic].result(TIMEOUT_S)


@dataclass(frozen=True)
class ShareGroup:
    """With confluent-kafka."""

    brokers: str

    @contextlib.contextmanager
    def sender(self, name: str) -> Iterator[Send]:
        from confluent_kafka import Producer

        def send(values: Sequence[bytes]) -> None:
            for value in values:
                producer.produce(name, value)
            assert not producer.flush(TIMEOUT_S)

        create_kafka_topic(self.brokers, name)
        # Kafka hands out whole batches.
        settings = {"linger.ms": 1, "batch.num.messages": PREFETCH, "enable.idempotence": True}
        producer = Producer({"bootstrap.servers": self.brokers, "log_level": 0, **settings})
        yield send

    @contextlib.contextmanager
    def worker(self, name: str) -> Iterator[Step]:
        from confluent_kafka import ShareConsumer

        def step(wait_s: float) -> tuple[float, list[bytes]]:
            values = [each.value() for each in consumer.poll(wait_s)]
            came_at = time.monotonic()
            is_refused = values and any(consumer.commit_sync().values())
            return came_at, [] if is_refused else values

        settings = {"group.id": name, "max.poll.records": PREFETCH, "log_level": 0}
        consumer = ShareConsumer({"bootstrap.servers": self.brokers, **settings})
        consumer.subscribe([name])
        yield step
        consumer.close()


@dataclass(frozen=True)
class JetStream:
    """With nats-py."""

    urls: Sequence[str]
    pids: Sequence[int] = ()

    @contextlib.contextmanager
    def _connected(self) -> Iterator[tuple[asyncio.Runner, Any]]:
        import nats

        with asyncio.Runner() as runner:
            connection = runner.run(nats.connect(list(self.urls)))
            yield runner, connection.jetstream(timeout=TIMEOUT_S)
            runner.run(connection.close())

    @contextlib.contextmanager
    def sender(self, name: str) -> Iterator[Send]:
        async def send(values: Sequence[bytes]) -> None:
            for first in range(0, len(values), 1000):
                await asyncio.gather(
                    *(stream.publish(name, each) for each in values[first : first + 1000])
                )

        with self._connected() as (runner, stream):
            runner.run(
                stream.add_stream(name=name, subjects=[name], num_replicas=3, retention="workqueue")
            )
            runner.run(stream.add_consumer(name, durable_name=name, max_ack_pending=2000))
            yield lambda values: runner.run(send(values))

    @contextlib.contextmanager
    def worker(self, name: str) -> Iterator[Step]:
        async def step(wait_s: float) -> tuple[float, list[bytes]]:
            nonlocal count
            try:
                messages = await subscription.fetch(count, wait_s)
                came_at = time.monotonic()
            except TimeoutError:
                count = 1
                return 0.0, []
            # A fetch of several jobs waits until it has all, so ask only for those that exist.
            count = min(PREFETCH, max(1, messages[-1].metadata.num_pending))
            await asyncio.gather(*(each.ack_sync(TIMEOUT_S) for each in messages))
            return came_at, [each.data for each in messages]

        count = 1
        with self._connected() as (runner, stream):
            subscription = runner.run(stream.pull_subscribe_bind(name, name))
            yield lambda wait_s: runner.run(step(wait_s))


@contextlib.contextmanager
def nats_cluster(root: Path, settings: str = "") -> Iterator[JetStream]:
    """Run three nodes of NATS with JetStream.  `settings` is their configuration file."""
    (root / "nats.conf").write_text(f"{settings}\n")
    ports = free_ports(2 * len(NAMES))
    routes = [f"nats://{HOST}:{port}" for port in ports[len(NAMES) :]]
    commands = {
        name: [
            *(
                "nats-server",
                "-js",
                "-sd",
                str(root / name),
                "-n",
                name,
                "-a",
                HOST,
                "-p",
                str(port),
            ),
            *(("-c", str(root / "nats.conf")) if settings else ()),
            *("--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)),
        ]
        for name, port, route in zip(NAMES, ports, routes, strict=False)
    }
    with processes(root, commands) as started:
        ends_at = time.monotonic() + TIMEOUT_S
        until_listening(root, ports[0])
        while not any(
            "JetStream cluster new metadata leader" in each.read_text()
            for each in root.glob("*.out")
        ):
            if time.monotonic() > ends_at:
                raise SystemExit("NATS has no leader")
            time.sleep(0.1)
        urls = [f"nats://{HOST}:{port}" for port in ports[: len(NAMES)]]
        yield JetStream(urls, [each.pid for each in started])
