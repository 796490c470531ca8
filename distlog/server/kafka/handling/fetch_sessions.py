"""The state that a node keeps between the Fetch requests of a consumer.

With this state, the cost of a request grows only with the partitions that have changed.

A session holds the consumer's partitions, and watches their logs.  A partition is *due* if its log
has changed, if the client asks for another offset or size, or if its last response had records or
an error.  A request reads only the due partitions.

There are two kinds of sessions:
- Java asks for a session (KIP-227).  Its later requests and responses are *incremental*: they have
  only the partitions that changed.
- librdkafka sends *full* requests, which name all partitions.  Its connection has a session that
  the client knows nothing of, and NumPy compares each request with the previous request.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from distlog.cluster.reads.tails import Tails, Watch
from distlog.records.partitions import TopicPartition
from distlog.server.kafka.handling.limits import KafkaLimits

# A topic as requests name it: by its name or its UUID.
TopicKey = str | bytes
# The estimated memory of a session, and of each of its topics and partitions.
SESSION_SIZE = 2000
TOPIC_SIZE = 1500
PARTITION_SIZE = 1000
INT32_MAX = (1 << 31) - 1
# A request's rows of partitions, with the fields `partition`, `fetch_offset` and
# `partition_max_bytes`.
Rows = NDArray[Any]
NO_ROWS: Rows = np.empty(0, [("partition", ">i4")])
NO_POSITIONS = np.empty(0, np.intp)


class SessionPartition:
    """One partition of a session, and its part of the response that is under way."""

    __slots__ = (
        "code",
        "download",
        "fetch_offset",
        "has_more",
        "head",
        "high_watermark",
        "known_end",
        "log",
        "offset",
        "partition",
        "partition_id",
        "parts",
        "preferred_replica",
        "size",
        "size_max",
        "slot",
        "stable_offset",
        "start_offset",
        "topic",
    )

    def __init__(self, topic: SessionTopic, partition: int) -> None:
        self.topic = topic
        self.partition = partition
        # The name of the topic is known after the first check of the permission.
        self.log = TopicPartition("", partition)
        # The log that the session watches; -1: none yet.
        self.partition_id = -1
        # The partition's index among the sorted partitions of the last full request.
        self.slot = 0
        # The offset and the size limit that the client last asked for.
        self.fetch_offset = 0
        self.size_max = 0
        # The fields before the records, as they were last sent.
        self.head = b""
        # The readable end at the last read; None: there was none.  A client below it is behind.
        self.known_end: int | None = None
        self.reset()

    def reset(self) -> None:
        """Drop the partition's part of the response."""
        # The next offset to read; it grows while the request waits for more.
        self.offset = self.fetch_offset
        self.code = 0
        # The broker from which the client should read instead; -1: none.
        self.preferred_replica = -1
        # The download from the object store that the last read has to wait for.
        self.download: asyncio.Future[bytes] | None = None
        # There are more records than fit into this response.
        self.has_more = False
        self.high_watermark = -1
        self.stable_offset = -1
        self.start_offset = -1
        self.parts: list[bytes | memoryview] = []
        self.size = 0

    def refuse(self, code: int) -> None:
        """Respond with an error, and tell nothing about the log."""
        self.code = code
        self.high_watermark = -1
        self.stable_offset = -1
        self.start_offset = -1

    @property
    def is_settled(self) -> bool:
        """Tell whether the same request would get the same response until the log changes."""
        is_pending = self.size or self.has_more or self.download
        return not (self.code or is_pending or self.preferred_replica >= 0)

    def request_order(self) -> tuple[int, int]:
        """Return the topic's and the partition's position in the last full request."""
        return self.topic.position, self.topic.positions.item(self.slot)


class SessionTopic:
    """One topic of a session."""

    __slots__ = ("data", "empty_rows", "key", "partitions", "position", "positions", "rows")

    def __init__(self, key: TopicKey) -> None:
        self.key = key
        self.partitions: dict[int, SessionPartition] = {}
        # The remaining attributes describe the last full request.
        # The topic's position in the request.
        self.position = 0
        # The topic's rows as they arrived.
        self.data = b""
        # The same rows, sorted by partition.  A partition's index here is its *slot*.
        self.rows = NO_ROWS
        # By slot: the partition's position in the request.
        self.positions = NO_POSITIONS
        # By slot: the partition's encoded response without records.
        self.empty_rows = bytearray()


class FetchSession:
    """The partitions of one consumer.  One request uses it at a time."""

    def __init__(self, tails: Tails, subject: str, version: int) -> None:
        self._tails = tails
        self.subject = subject
        self.version = version
        # The key in the cache: the session id, or the connection's `Caller`.
        # None: the session ends with the request.
        self.key: Hashable = None
        # The epoch of the next incremental request.
        self.epoch = 1
        self.topics: dict[TopicKey, SessionTopic] = {}
        # `watch.changed` holds the due partitions, in the order in which an incremental request
        # reads them.
        self.watch: Watch[SessionPartition] = Watch()
        # Everything that the last responses depended on, apart from the logs.
        # If the conditions change, all partitions are due.
        self.conditions: object = None
        # The estimated memory of the session.
        self.size = SESSION_SIZE
        # The part of `size` that the cache has counted.
        self.counted_size = 0
        self.partition_count = 0
        self.is_in_use = False
        self.used_at_s = 0.0

    def name_all(self, key: TopicKey, position: int, data: bytes, row: np.dtype[Any]) -> Rows:
        """Begin to replace the partitions of a topic by the partitions in a full request.

        Return the rows that the caller must pass to `update`.

        Args:
            data: The topic's rows in the request.
            row: The layout of one row.
        """
        topic = self.topic(key)
        topic.position = position
        if data == topic.data:
            return NO_ROWS
        named = np.frombuffer(data, row)
        # librdkafka begins each request with another partition.
        # The stable sort is linear for such an order.
        positions = named["partition"].argsort(kind="stable")
        before = topic.rows
        rows: np.ndarray = named.take(positions)
        if rows["partition"].tobytes() == before["partition"].tobytes():
            topic.data = data
            topic.rows = rows
            topic.positions = positions
            has_moved = rows["fetch_offset"] != before["fetch_offset"]
            has_moved |= rows["partition_max_bytes"] != before["partition_max_bytes"]
            return rows.compress(has_moved)
        # As in Kafka, the last mention of a partition counts.
        last = {number: index for index, number in enumerate(named["partition"].tolist())}
        if len(last) < len(named):
            return self.name_all(key, position, named.take(list(last.values())).tobytes(), row)
        topic.data = data
        topic.rows = rows
        topic.positions = positions
        topic.empty_rows = bytearray()
        self._remove(topic, [number for number in topic.partitions if number not in last])
        return rows

    def topic(self, key: TopicKey) -> SessionTopic:
        """Return a topic, and add it if it is new."""
        topic = self.topics.get(key)
        if topic is None:
            topic = SessionTopic(key)
            self.topics[key] = topic
            self.size += _topic_size(key)
        return topic

    def update(
        self, topic: SessionTopic, number: int, offset: int, size_max: int
    ) -> SessionPartition:
        """Add a partition or change its offset and size limit, and make it due."""
        partition = topic.partitions.get(number)
        if partition is None:
            partition = SessionPartition(topic, number)
            topic.partitions[number] = partition
            self.size += PARTITION_SIZE
            self.partition_count += 1
        partition.fetch_offset = offset
        partition.offset = offset
        partition.size_max = size_max
        self.watch.changed[partition] = None
        return partition

    def follow(self, partition: SessionPartition, partition_id: int) -> None:
        """Make a partition due at the next change of the log with `partition_id`."""
        if partition_id != partition.partition_id:
            self._tails.unwatch(partition.partition_id, partition)
            partition.partition_id = partition_id
        self._tails.watch(partition_id, partition, self.watch)

    def positions(self) -> Iterator[tuple[TopicKey, int, int]]:
        """Yield the topic, the number and the offset of every partition."""
        for key, topic in self.topics.items():
            for each in topic.partitions.values():
                yield key, each.partition, each.fetch_offset

    def make_all_due(self) -> None:
        for topic in self.topics.values():
            self.watch.changed.update(dict.fromkeys(topic.partitions.values()))

    def end_request(self, read: Collection[SessionPartition]) -> None:
        """Drop the response, and keep the unsettled partitions due.

        Partitions that got records move to the end, so that all partitions take turns when the
        responses are full.
        """
        unsettled = [each for each in read if not each.is_settled]
        due = dict.fromkeys([each for each in unsettled if not each.size]) | self.watch.take()
        for each in unsettled:
            if each.size:
                due.pop(each, None)
                due[each] = None
        self.watch.changed = due
        for each in read:
            each.reset()

    def forget(self, key: TopicKey, numbers: Iterable[int] | None = None) -> None:
        """Remove some partitions of a topic, or all if `numbers` is None.

        The topic is removed with its last partition.
        """
        topic = self.topics.get(key)
        if topic is not None:
            self._remove(topic, list(topic.partitions) if numbers is None else numbers)
            if not topic.partitions:
                del self.topics[key]
                self.size -= _topic_size(key)

    def _remove(self, topic: SessionTopic, numbers: Iterable[int]) -> None:
        for number in numbers:
            partition = topic.partitions.pop(number, None)
            if partition is not None:
                self._tails.unwatch(partition.partition_id, partition)
                self.watch.changed.pop(partition, None)
                self.size -= PARTITION_SIZE
                self.partition_count -= 1

    def close(self) -> None:
        for key in list(self.topics):
            self.forget(key)


def _topic_size(key: TopicKey) -> int:
    # A character takes up to four bytes.
    return TOPIC_SIZE + 4 * len(key)


class FetchSessions:
    """The sessions of a node, within a limit on their memory."""

    def __init__(self, limits: KafkaLimits, random_bytes: Callable[[int], bytes]) -> None:
        self._limits = limits
        self._random_bytes = random_bytes
        # The least recently used first.
        self._sessions: OrderedDict[Hashable, FetchSession] = OrderedDict()
        self._last_id = 0
        self.size = 0
        # Sessions that were evicted, or not kept, for lack of memory.
        self.dropped_count = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def find(self, key: Hashable, subject: str) -> FetchSession | None:
        """Return a session, unless it belongs to another subject."""
        session = self._sessions.get(key)
        return session if session is not None and session.subject == subject else None

    def new_id(self) -> int:
        """Return an unused id.

        The id is random, so that a client's id from before a restart names no session of another
        client.
        """
        number = self._last_id + int.from_bytes(self._random_bytes(4))
        while True:
            number = number % INT32_MAX + 1
            if number not in self._sessions:
                break
        self._last_id = number
        return number

    def keep(self, key: Hashable, session: FetchSession, now_s: float) -> None:
        """Keep a session that a request has created or changed, if there is memory for it.

        Only idle sessions are evicted to make room.  Otherwise, with more consumers than fit, each
        consumer would evict the session that the next request needs.
        """
        assert session.is_in_use, "only a request changes a session"
        if self._sessions.get(key) is not session:
            self.remove(key)
        self._sessions[key] = session
        session.key = key
        session.used_at_s = now_s
        self._sessions.move_to_end(key)
        self.size += session.size - session.counted_size
        session.counted_size = session.size
        size_max = self._limits.fetch_sessions_size_max
        while self.size > size_max:
            oldest = next(iter(self._sessions.values()))
            is_idle = now_s - oldest.used_at_s >= self._limits.fetch_session_idle_s
            self.remove(oldest.key if is_idle and session.size <= size_max else key)
            self.dropped_count += 1

    def remove(self, key: Hashable) -> None:
        """Remove a session, if it exists.  A session in use is closed later, by its request."""
        session = self._sessions.pop(key, None)
        if session is not None:
            self.size -= session.counted_size
            session.key = None
            session.counted_size = 0
            if not session.is_in_use:
                session.close()
