"""The clusters of `python -m benchmarks.usual`, and how each deletes the records of a load."""

import contextlib
import itertools
import re
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec
from confluent_kafka.cimpl import NewTopic

from benchmarks.harness.cluster import NAMES, BenchCluster
from benchmarks.harness.peer_clusters import KafkaCluster
from benchmarks.harness.processes import resident_mb
from benchmarks.harness.releases import Version
from benchmarks.usual.clients import CONNECT_S, LoadError, Topic

SAMPLE_INTERVAL_S = 0.1
TOPIC_NAMES = (f"usual-{number}" for number in itertools.count())


class Topics:
    """The topics on one running cluster: one for each number of partitions, which loads share."""

    def __init__(self, brokers: str, pids: Sequence[int], config: dict[str, str]) -> None:
        """Describe a running system.

        pids: the nodes' process ids, in the order of `brokers`.
        config: the settings of each topic.
        """
        self.pids = pids
        self._brokers = brokers
        self._config = config
        self._admin = self._connect()
        self._names: dict[int, str] = {}

    def _connect(self) -> AdminClient:
        settings = {"allow.auto.create.topics": False, "log_level": 0}
        return AdminClient({"bootstrap.servers": self._brokers, **settings})

    def topic(self, partition_count: int) -> Topic:
        """Return a topic with its present end.  Create it if necessary."""
        if partition_count not in self._names:
            name = self._names[partition_count] = next(TOPIC_NAMES)
            new = NewTopic(name, partition_count, 3, config=self._config)
            self._admin.create_topics([new], operation_timeout=CONNECT_S)[name].result(CONNECT_S)
        name = self._names[partition_count]
        offsets = wait_for(lambda: self._end_offsets(name, partition_count), "leaders for a topic")
        return Topic(self._brokers, name, offsets)

    def _end_offsets(self, name: str, partition_count: int) -> list[int]:
        """Return the next offset of each partition; nothing while one has no leader."""
        wanted = {
            TopicPartition(name, each): OffsetSpec.latest() for each in range(partition_count)
        }
        futures = self._admin.list_offsets(wanted, request_timeout=CONNECT_S)
        if any(future.exception() for future in futures.values()):
            # A broker may not know a new topic yet, and librdkafka caches such an answer.
            self._admin = self._connect()
            return []
        return [futures[each].result().offset for each in wanted]

    def leader_first(self, topic: Topic) -> list[int]:
        """Return the processes of the nodes, beginning with the leader of the first partition."""
        found = self._admin.list_topics(topic.name, CONNECT_S)
        leader = found.brokers[found.topics[topic.name].partitions[0].leader]
        place = self._brokers.split(",").index(f"{leader.host}:{leader.port}")
        return [*self.pids[place:], *self.pids[:place]]

    def delete(self) -> None:
        while self._names:
            _, name = self._names.popitem()
            self._admin.delete_topics([name])[name].result(CONNECT_S)


class System(Protocol):
    """A column of the table."""

    def open(self, flags: Sequence[str]) -> Topics:
        """Return the running cluster.

        flags: settings that distlog's nodes need for the next load.
        """

    def clear(self) -> None:
        """Delete all records, and wait until their files are gone."""


class DistlogSystem:
    """distlog, from this tree or from a commit.

    A node keeps the files of a deleted topic until its next checkpoint, which would fall into the
    next load.  So `clear` removes the whole cluster, and `open` starts a new one.
    """

    def __init__(self, directory: Path, commit: str | None = None) -> None:
        self._version = Version(directory, commit)
        self._stack = contextlib.ExitStack()
        self._flags: Sequence[str] = ()
        self._running: tuple[BenchCluster, Topics] | None = None

    def open(self, flags: Sequence[str]) -> Topics:
        if self._running is None or flags != self._flags:
            self.clear()
            cluster = self._stack.enter_context(self._version.cluster(flags))
            topics = Topics(cluster.addresses("kafka"), list(cluster.pids.values()), {})
            self._running = (cluster, topics)
            self._flags = flags
        return self._running[1]

    def clear(self) -> None:
        self._running = None
        self._stack.close()

    def metric(self, name: str) -> float:
        """Return the sum over all nodes of the series that begin with this text."""
        assert self._running is not None
        total = 0.0
        for node in NAMES:
            address = self._running[0].address(node, "http")
            with urllib.request.urlopen(f"http://{address}/metrics", timeout=CONNECT_S) as page:
                values = re.findall(rf"^{re.escape(name)}.* (\S+)$", page.read().decode(), re.M)
            total += sum(map(float, values))
        return total


class KafkaSystem:
    """Kafka.

    Its brokers run for the whole time, because a JVM is slow until it has compiled the code.
    """

    def __init__(self, cluster: KafkaCluster, directory: Path, *, is_synced: bool) -> None:
        self._directory = directory
        config = {"flush.messages": "1"} if is_synced else {}
        self._topics = Topics(cluster.brokers, cluster.pids, config)

    def open(self, flags: Sequence[str]) -> Topics:
        return self._topics

    def clear(self) -> None:
        self._topics.delete()
        wait_for(lambda: not any(self._directory.glob("*/usual-*")), "the deletion of topics")


def wait_for[Result](condition: Callable[[], Result], what: str) -> Result:
    """Poll until the condition returns a true value."""
    ends_at = time.monotonic() + CONNECT_S
    while not (result := condition()):
        if time.monotonic() > ends_at:
            raise LoadError(f"waited {CONNECT_S:g} s for {what}")
        time.sleep(SAMPLE_INTERVAL_S)
    return result


@contextlib.contextmanager
def memory_samples(pids: Sequence[int]) -> Iterator[list[float]]:
    """Yield a growing list of the largest node's memory without mapped files, in MiB.

    Linux keeps no peak of that.
    """
    samples: list[float] = []
    is_over = threading.Event()

    def sample() -> None:
        # If a node dies, its load fails and says why.
        with contextlib.suppress(OSError, KeyError):
            while not samples or not is_over.wait(SAMPLE_INTERVAL_S):
                samples.append(max(map(resident_mb, pids)) * 1e6 / (1 << 20))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        is_over.set()
        thread.join()
