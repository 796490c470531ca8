"""The loads of `benchmarks.shards.scaling`, in Kafka's protocol.

A real client would need more CPU time than all nodes together, so these loads send prepared
requests.  A *load* is a generator for one connection.  It yields the work of each checked response.
"""

import itertools
import os
import socket
import struct
import threading
import time
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

from benchmarks.harness.cluster import POLL_INTERVAL_S, TIMEOUT_S
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import (
    SIZE,
    Key,
    fetch_values,
    produce_values,
    read_response,
    request,
)

# As Java's producer.
IN_FLIGHT_COUNT = 5
FETCH_SIZE = 256 << 10
JOBS_PER_FETCH = 200
ACCEPT = 1
# The end of a Produce response for one partition in version 7, from its error code on.
PRODUCED = struct.Struct(">hqqqi")

Load = Generator[int]


class LoadFailed(Exception):
    """A node has refused a request, as it does after an election."""


@dataclass(frozen=True, slots=True)
class Place:
    """A partition, and the address of its leader."""

    topic: str
    topic_id: UUID
    partition: int
    address: str


class Connection:
    """A blocking connection to a node."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = self._socket.makefile("rb")
        self.send = self._socket.sendall

    def receive(self) -> bytes:
        (size,) = SIZE.unpack(self._reader.read(SIZE.size))
        return self._reader.read(size)

    def ask(self, key: int, version: int, **values: Any) -> Any:
        self.send(request(key, version, values))
        response = read_response(key, version, self.receive())
        _check(getattr(response, "error_code", 0))
        return response

    def close(self) -> None:
        self._reader.close()
        self._socket.close()


def _check(error_code: int) -> None:
    if error_code:
        raise LoadFailed(f"a node has answered with the error {error_code!r}")


def places_of(address: str, topic: str) -> list[Place]:
    """Return the partitions of a topic, once the node at `address` knows all their leaders."""
    deadline = time.monotonic() + TIMEOUT_S
    with closing(Connection(address)) as connection:
        while time.monotonic() < deadline:
            metadata = connection.ask(
                Key.METADATA,
                12,
                topics=[{"name": topic, "topic_id": None}],
                allow_auto_topic_creation=False,
                include_topic_authorized_operations=False,
            )
            brokers = {each.node_id: f"{each.host}:{each.port}" for each in metadata.brokers}
            (found,) = metadata.topics
            if found.partitions and all(each.leader_id in brokers for each in found.partitions):
                return [
                    Place(topic, found.topic_id, each.partition_index, brokers[each.leader_id])
                    for each in found.partitions
                ]
            time.sleep(POLL_INTERVAL_S)
    raise SystemExit(f"not within {TIMEOUT_S:g} s: the topic {topic} has leaders")


def write(place: Place, record_size: int, record_count: int) -> Load:
    """Append batches of this many records.  Counts batches."""
    batch = kafka_batch([os.urandom(record_size)] * record_count, time.time_ns() // 1_000_000)
    prepared = request(Key.PRODUCE, 7, produce_values({place.topic: {place.partition: batch}}))
    with closing(Connection(place.address)) as connection:
        connection.send(prepared * IN_FLIGHT_COUNT)
        while True:
            error_code, *_ = PRODUCED.unpack(connection.receive()[-PRODUCED.size :])
            _check(error_code)
            connection.send(prepared)
            yield 1


def read(place: Place, offsets: Sequence[int]) -> Load:
    """Fetch from these offsets, again and again.  Counts bytes."""
    requests = []
    for offset in offsets:
        wanted = {place.topic: {place.partition: offset}}
        requests.append(request(Key.FETCH, 6, fetch_values(wanted, partition_max_bytes=FETCH_SIZE)))
    with closing(Connection(place.address)) as connection:
        for prepared in itertools.cycle(requests):
            connection.send(prepared)
            size = len(connection.receive())
            if size < FETCH_SIZE // 2:
                raise LoadFailed(f"a node has answered a fetch with only {size} bytes")
            yield size


def work(place: Place, coordinator: str, queue: str) -> Load:
    """Take jobs as a member of a share group, and accept them.  Counts stored accepts."""
    member = {"group_id": queue, "member_id": uuid4().hex}
    with closing(Connection(coordinator)) as home, closing(Connection(place.address)) as connection:
        topics = (place.topic,)
        home.ask(
            Key.SHARE_GROUP_HEARTBEAT, 1, member_epoch=0, subscribed_topic_names=topics, **member
        )
        taken: Sequence[Any] = ()
        for epoch in itertools.count():
            accepted_count = sum(each.last_offset - each.first_offset + 1 for each in taken)
            taken = _share_fetch(connection, place, taken, share_session_epoch=epoch, **member)
            yield accepted_count


def _share_fetch(connection: Connection, place: Place, taken: Sequence[Any], **member: Any) -> Any:
    """Accept some ranges of jobs, and return the next ranges."""
    accepts = [
        {
            "first_offset": each.first_offset,
            "last_offset": each.last_offset,
            "acknowledge_types": (ACCEPT,),
        }
        for each in taken
    ]
    partition = {"partition_index": place.partition, "acknowledgement_batches": accepts}
    response = connection.ask(
        Key.SHARE_FETCH,
        1,
        max_wait=timedelta(milliseconds=100),
        min_bytes=1,
        max_records=JOBS_PER_FETCH,
        batch_size=JOBS_PER_FETCH,
        topics=[{"topic_id": place.topic_id, "partitions": [partition]}],
        forgotten_topics_data=(),
        **member,
    )
    if not response.responses:
        return ()
    (found,) = response.responses[0].partitions
    _check(found.error_code or found.acknowledge_error_code)
    return found.acquired_records


def attend(places: Sequence[Place], coordinator: str) -> Load:
    """Be the only member of a new group.  Counts rounds of one heartbeat and one commit."""
    member = {"group_id": uuid4().hex, "member_id": uuid4().hex}
    topic = places[0].topic
    with closing(Connection(coordinator)) as connection:
        answer = connection.ask(
            Key.CONSUMER_GROUP_HEARTBEAT,
            1,
            member_epoch=0,
            rebalance_timeout=timedelta(seconds=TIMEOUT_S),
            subscribed_topic_names=(topic,),
            topic_partitions=(),
            **member,
        )
        for offset in itertools.count():
            answer = connection.ask(
                Key.CONSUMER_GROUP_HEARTBEAT,
                1,
                member_epoch=answer.member_epoch,
                subscribed_topic_names=None,
                topic_partitions=None,
                **member,
            )
            position = {"committed_offset": offset, "committed_metadata": ""}
            partitions = [{"partition_index": each.partition, **position} for each in places]
            committed = connection.ask(
                Key.OFFSET_COMMIT,
                9,
                generation_id_or_member_epoch=answer.member_epoch,
                topics=[{"name": topic, "partitions": partitions}],
                **member,
            )
            _check(committed.topics[0].partitions[0].error_code)
            yield 1


def transact(places: Sequence[Place], coordinator: str) -> Load:
    """Commit one record for each leader, with confluent-kafka.  Counts transactions."""
    from confluent_kafka import Producer

    settings = {"transactional.id": uuid4().hex, "linger.ms": 0, "log_level": 0}
    producer = Producer({"bootstrap.servers": coordinator, **settings})
    producer.init_transactions(TIMEOUT_S)
    producer.list_topics(places[0].topic, TIMEOUT_S)
    targets = {each.address: each for each in places}.values()
    while True:
        producer.begin_transaction()
        for place in targets:
            producer.produce(place.topic, bytes(100), partition=place.partition)
        producer.commit_transaction(TIMEOUT_S)
        yield 1


@contextmanager
def running(loads: Sequence[Load]) -> Iterator[list[int]]:
    """Run each load in a thread.  Once all have begun, yield their growing counts.

    Raises the first error of a load, after the body.
    """
    counts = [0] * len(loads)
    stopping = threading.Event()
    begun = threading.Semaphore(0)

    def run(number: int) -> None:
        with closing(loads[number]) as load:
            try:
                next(load)
            finally:
                begun.release()
            while not stopping.is_set():
                counts[number] += next(load)

    with ThreadPoolExecutor(max(1, len(loads))) as pool:
        results = pool.map(run, range(len(loads)))
        try:
            for _ in loads:
                begun.acquire()
            yield counts
        finally:
            stopping.set()
        list(results)
