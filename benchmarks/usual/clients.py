"""The clients of `python -m benchmarks.usual`.

They are confluent-kafka with its default batching, and the Java client with its defaults.

A client runs in a process of its own, in two steps: it connects, then it works.  Only the second
step is measured.  A client that is not done DRAIN_S after the end of its load reports how far it
got, and that the system fell behind.
"""

import contextlib
import multiprocessing
import os
import select
import struct
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

TOOLS = Path(__file__).parents[2] / ".venv" / "kafka-tools"
SMALL = 100
LARGE = 1024
# Records a second of the steady load.
RATE = 2000
CONNECT_S = 60.0
DRAIN_S = 10.0
# The pause between two single writes.  It keeps them a small part of the load.
PROBE_INTERVAL_S = 0.01
STAMP = struct.Struct(f"d{SMALL - 8}x")


class LoadError(Exception):
    """A load has no result."""


@dataclass(frozen=True, slots=True)
class Topic:
    """A topic, and the next offset of each partition before the load."""

    brokers: str
    name: str
    offsets: Sequence[int]


@dataclass(frozen=True, slots=True)
class Work:
    """The result of a client's second step."""

    # Records that were acknowledged or received.
    count: int
    seconds: float
    is_behind: bool = False
    delays_s: Sequence[float] = ()


# Yields None when it is connected, and then its result.
Steps = Iterator[Work | None]


class ClientProcess(contextlib.AbstractContextManager["ClientProcess"]):
    """Runs the steps of a client.  It is connected when the constructor returns."""

    def __init__(self, steps: Callable[..., Steps], *arguments: object) -> None:
        # A new interpreter for each client would take longer than many loads.
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["benchmarks.usual.loads"])
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, steps, arguments), daemon=True)
        self._process.start()
        theirs.close()
        try:
            self._receive(CONNECT_S + DRAIN_S)
        except BaseException:
            self.__exit__()
            raise

    def start(self) -> None:
        self._pipe.send(None)

    def result(self, seconds: float) -> Work:
        """Wait for the end of a load of this duration."""
        work: Work = self._receive(seconds + 2 * DRAIN_S)
        return work

    def _receive(self, timeout_s: float) -> Any:
        if not self._pipe.poll(timeout_s):
            raise LoadError(f"a client is silent for {timeout_s:g} s")
        if isinstance(answer := self._pipe.recv(), LoadError):
            raise answer
        return answer

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


def _serve(pipe: Connection, steps: Callable[..., Steps], arguments: Sequence[object]) -> None:
    try:
        for answer in steps(*arguments):
            pipe.send(answer)
            pipe.recv()
    except LoadError as error:
        pipe.send(error)
    except Exception as error:
        pipe.send(LoadError(f"{steps.__name__}: {error!r}"))


# --- Producers -----------------------------------------------------------------------------------


class Writer:
    """An idempotent producer with acks=all.  It has written one empty record to each partition."""

    def __init__(self, topic: Topic, settings: dict[str, Any] | None = None) -> None:
        self._errors: list[object] = []
        usual = {
            "bootstrap.servers": topic.brokers,
            "enable.idempotence": True,
            "delivery.report.only.error": True,
            "on_delivery": lambda error, _: self._errors.append(error),
            "log_level": 0,
        }
        self.producer = Producer(usual | (settings or {}))
        # Otherwise librdkafka looks for the topic, and for its producer id, only on a timer.
        self.producer.list_topics(topic.name, CONNECT_S)
        for partition in range(len(topic.offsets)):
            self.producer.produce(topic.name, b"", partition=partition)
        if self.flush(CONNECT_S):
            raise LoadError(f"the first records are not acknowledged after {CONNECT_S:g} s")

    def flush(self, timeout_s: float) -> int:
        """Wait for acknowledgements; return how many are missing."""
        missing_count = self.producer.flush(timeout_s)
        if self._errors:
            raise LoadError(f"{len(self._errors)} records were refused: {self._errors[0]}")
        return missing_count

    def finish(self, count: int, began_at: float) -> Work:
        missing_count = self.flush(DRAIN_S)
        return Work(count - missing_count, time.monotonic() - began_at, missing_count > 0)


def flood(topic: Topic, size: int, seconds: float) -> Steps:
    """Write as fast as possible.  Each record has another key."""
    writer = Writer(topic)
    value = os.urandom(size)
    count = 0
    produce = writer.producer.produce
    name = topic.name
    yield None
    began_at = time.monotonic()
    while not count or time.monotonic() < began_at + seconds:
        try:
            for _ in range(1000):
                produce(name, value, b"%d" % count)
                count += 1
        except BufferError:
            writer.producer.poll(0.005)
    yield writer.finish(count, began_at)


def steady(topic: Topic, seconds: float) -> Steps:
    """Write RATE records a second.  Each has another key, and holds the time of its `produce`."""
    writer = Writer(topic)
    count = int(RATE * seconds)
    yield None
    began_at = time.monotonic()
    for number in range(count):
        if (early_s := began_at + number / RATE - time.monotonic()) > 0:
            time.sleep(early_s)
        writer.producer.produce(topic.name, STAMP.pack(time.monotonic()), b"%d" % number)
    yield writer.finish(count, began_at)


def single_writes(topic: Topic, seconds: float) -> Steps:
    """Write one record at a time, and measure the time until each is acknowledged."""
    # `flush` notices an acknowledgement at once only if that has a report.
    answers: list[object] = []
    settings = {"linger.ms": 0, "delivery.report.only.error": False}
    writer = Writer(topic, settings | {"on_delivery": lambda error, _: answers.append(error)})
    yield None
    began_at = time.monotonic()
    is_behind = False
    delays_s: list[float] = []
    while not delays_s or (time.monotonic() < began_at + seconds and not is_behind):
        sent_at = time.monotonic()
        writer.producer.produce(topic.name, bytes(SMALL))
        is_behind = writer.flush(DRAIN_S) > 0
        delays_s.append(time.monotonic() - sent_at)
        time.sleep(PROBE_INTERVAL_S)
    if any(answers):
        raise LoadError(f"a record was refused: {next(filter(None, answers))}")
    yield Work(len(delays_s), time.monotonic() - began_at, is_behind, delays_s)


# --- Consumers -----------------------------------------------------------------------------------


def _consumer(topic: Topic, settings: dict[str, Any] | None = None) -> Consumer:
    usual = {
        "bootstrap.servers": topic.brokers,
        "group.id": topic.name,
        "enable.auto.commit": False,
        "auto.offset.reset": "error",
        # By default librdkafka pauses for a second whenever its queue is full.
        "fetch.queue.backoff.ms": 10,
        "log_level": 0,
    }
    consumer = Consumer(usual | (settings or {}))
    consumer.list_topics(topic.name, CONNECT_S)
    consumer.assign([TopicPartition(topic.name, *each) for each in enumerate(topic.offsets)])
    return consumer


def _values(consumer: Consumer, count: int, timeout_s: float) -> Iterator[Any]:
    """Yield the values of `count` records, or of those that arrive in time."""
    ends_at = time.monotonic() + timeout_s
    while count and time.monotonic() < ends_at:
        if (record := consumer.poll(0.1)) is not None:
            if record.error():
                raise LoadError(f"the consumer failed: {record.error()}")
            count -= 1
            yield record.value()


def follow(topic: Topic, seconds: float) -> Steps:
    """Receive the records of `steady`, and measure the delay of each."""
    consumer = _consumer(topic)
    count = int(RATE * seconds)
    if len(list(_values(consumer, len(topic.offsets), CONNECT_S))) < len(topic.offsets):
        raise LoadError(f"the producer's first records have not arrived after {CONNECT_S:g} s")
    yield None
    began_at = time.monotonic()
    stamps = [
        (STAMP.unpack(value)[0], time.monotonic())
        for value in _values(consumer, count, seconds + DRAIN_S)
    ]
    if len({sent_at for sent_at, _ in stamps}) < len(stamps):
        raise LoadError("a record arrived twice")
    # A record that is still missing has taken at least this long.
    missing = [DRAIN_S] * (count - len(stamps))
    delays_s = [received_at - sent_at for sent_at, received_at in stamps] + missing
    yield Work(len(stamps), time.monotonic() - began_at, bool(missing), delays_s)


def read(topic: Topic, end_offsets: Sequence[int], seconds: float) -> Steps:
    """Read up to these offsets as fast as possible, again and again until the time is over."""
    yield None
    count = 0
    spent_s = 0.0
    ends_at = time.monotonic() + seconds
    while not count or time.monotonic() < ends_at:
        # A Fetch for partitions that are read to their end must not hold up the others for the
        # default 500 ms.
        consumer = _consumer(topic, {"fetch.wait.max.ms": 10})
        # The clock starts when the client is connected.
        left = sum(end_offsets) - sum(topic.offsets) - len(list(_values(consumer, 1, DRAIN_S)))
        began_at = time.monotonic()
        while left and time.monotonic() < ends_at + DRAIN_S:
            received_count = len(consumer.consume(min(left, 2000), 0.02))
            count = count + received_count
            left = left - received_count
        spent_s += time.monotonic() - began_at
        if left:
            break
        reached = {each.partition: each.offset for each in consumer.position(consumer.assignment())}
        if reached != dict(enumerate(end_offsets)):
            raise LoadError(f"the consumer ended at {reached}, not at {end_offsets}")
        consumer.close()
    yield Work(count, spent_s, left > 0)


# --- Java ----------------------------------------------------------------------------------------


class JavaProducer:
    """One JVM for all loads, so that it compiles the client only once.

    It starts with the first load.
    """

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None

    def flood(self, topic: Topic, seconds: float, settings: str) -> Work:
        """Write records of 1 KiB without keys as fast as possible.

        One empty record goes to each partition first.
        """
        if self._process is None:
            source = Path(__file__).with_name("UsualProducer.java")
            self._process = subprocess.Popen(
                ["java", "-Xms256m", "-Xmx256m", "-cp", f"{TOOLS}/*", source],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
        line = (
            f"{topic.name} {LARGE} {seconds} {DRAIN_S} bootstrap.servers={topic.brokers} {settings}"
        )
        print(line, file=self._process.stdin, flush=True)
        answers = self._process.stdout
        assert answers is not None
        is_answered = select.select([answers], [], [], CONNECT_S + seconds + 2 * DRAIN_S)[0]
        match answers.readline().split() if is_answered else ["no answer"]:
            case ["done", count, spent_s, missing_count]:
                return Work(int(count), float(spent_s), int(missing_count) > 0)
            case words:
                if words[:1] != ["failed"]:
                    self.close()
                raise LoadError(f"Java: {' '.join(words) or 'the JVM has ended'}")

    def close(self) -> None:
        if self._process is not None:
            with self._process as process:
                process.kill()
            self._process = None
