"""Real clients outlive a restore and a recovery (docs/operate/lost-history.md).

Each kind of client is a generator with three parts: before the saved state, in the lost history,
and in the new cluster.  All share one node and one repair, because starting a node takes long.
"""

import asyncio
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial

import grpc
import pytest
from confluent_kafka import (
    AcknowledgeType,
    Consumer,
    KafkaError,
    KafkaException,
    Producer,
    ShareConsumer,
    TopicPartition,
)

from distlog import SyncClient
from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import LogStub, QueuesStub
from distlog.errors import InvalidRequest
from distlog.state.ids import index_of
from tests.support.kafka_clients import TIMEOUT_S
from tests.support.process_cluster import NodeProcess
from tests.system.commands import run
from tests.system.conftest import MakeCluster


class Place:
    """The node, and the topic of one kind of client."""

    def __init__(self, node: NodeProcess, topic: str, exits: ExitStack) -> None:
        self.node = node
        self.topic = topic
        self.exits = exits
        self.kafka = {"bootstrap.servers": node.kafka_address, "reconnect.backoff.max.ms": 200}
        with self.client() as client:
            client.create_topic(topic)

    def client(self) -> SyncClient:
        return SyncClient(self.node.address)

    def channel(self) -> grpc.Channel:
        options = [("grpc.max_reconnect_backoff_ms", 200)]
        return self.exits.enter_context(grpc.insecure_channel(self.node.address, options))

    def write(self, *values: bytes) -> None:
        with self.client() as client:
            for value in values:
                client.produce(self.topic, value)

    def values(self) -> list[bytes]:
        with self.client() as client:
            return [each.value for each in client.consume(self.topic, end="latest")]

    def transactional_producer(self) -> Producer:
        producer = Producer({**self.kafka, "transactional.id": self.topic})
        producer.init_transactions(TIMEOUT_S)
        return producer

    def consumer(self, **settings: str) -> Consumer:
        usual = {"group.id": self.topic, "auto.offset.reset": "earliest"}
        consumer = Consumer({**self.kafka, **usual, "enable.auto.commit": False, **settings})
        return self.exits.enter_context(closing(consumer))

    def send(self, producer: Producer, value: bytes) -> KafkaError | None:
        errors = []
        producer.produce(self.topic, value, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(TIMEOUT_S) == 0
        return errors[0]


def polled(consumer: Consumer | ShareConsumer, wanted: set[bytes]) -> list:
    """Return the records that a consumer gets until it has had all these values."""
    deadline_s = time.monotonic() + TIMEOUT_S
    found = []
    while not wanted <= {each.value() for each in found}:
        assert time.monotonic() < deadline_s, [each.value() for each in found]
        is_share = isinstance(consumer, ShareConsumer)
        messages = consumer.poll(0.1) if is_share else consumer.consume(10, 0.1)
        found += [each for each in messages if not each.error()]
    return found


def refusal(call, request) -> str:
    with pytest.raises(grpc.RpcError) as caught:
        call(request, timeout=TIMEOUT_S, wait_for_ready=True)
    return caught.value.details()


def require_no_commit(place: Place, producer: Producer, *last_values: bytes) -> None:
    """The running producer cannot commit.  A new one can, and readers see only its record."""
    with pytest.raises(KafkaException):  # noqa: PT012 (either call may notice it)
        for value in last_values:
            place.send(producer, value)
        producer.commit_transaction(TIMEOUT_S)
    successor = place.transactional_producer()
    successor.begin_transaction()
    assert place.send(successor, b"new") is None
    successor.commit_transaction(TIMEOUT_S)
    assert [each for each in place.values() if each != b"earlier"] == [b"new"]


# --- The clients ----------------------------------------------------------------------------------


def open_transaction(place: Place) -> Iterator[None]:
    producer = place.transactional_producer()
    producer.begin_transaction()
    assert place.send(producer, b"debit") is None
    yield
    assert place.send(producer, b"credit") is None
    yield
    require_no_commit(place, producer)


def transaction_begun_later(place: Place) -> Iterator[None]:
    """The saved state has no trace of the transaction, and shows the one before as committed."""
    producer = place.transactional_producer()
    producer.begin_transaction()
    assert place.send(producer, b"earlier") is None
    producer.commit_transaction(TIMEOUT_S)
    yield
    producer.begin_transaction()
    assert place.send(producer, b"debit") is None
    yield
    require_no_commit(place, producer)


def transactional_id_opened_later(place: Place) -> Iterator[None]:
    yield
    producer = place.transactional_producer()
    producer.begin_transaction()
    assert place.send(producer, b"debit") is None
    yield
    require_no_commit(place, producer, b"credit")


def idempotent_kafka_producer(place: Place) -> Iterator[None]:
    producer = Producer({**place.kafka, "enable.idempotence": True})
    assert place.send(producer, b"kept") is None
    yield
    assert place.send(producer, b"lost") is None
    yield
    # librdkafka stops at the gap in its sequence.
    with pytest.raises(KafkaException, match="OUT_OF_ORDER_SEQUENCE_NUMBER"):
        place.send(producer, b"new")
    assert place.values() == [b"kept"]


def grpc_producers(place: Place) -> Iterator[None]:
    log = LogStub(place.channel())

    def opened(producer_id: int = 0):
        request = log_pb2.OpenProducerRequest(producer_id=producer_id)
        return log.OpenProducer(request, timeout=TIMEOUT_S, wait_for_ready=True)

    def write_of(producer, value: bytes):
        stamp = {"producer_id": producer.producer_id, "producer_epoch": producer.epoch}
        return log_pb2.ProduceRequest(topic=place.topic, record=value, **stamp)

    first = opened()
    yield
    second = opened(first.producer_id)
    lost = opened()
    yield
    third = opened(first.producer_id)
    assert third.epoch > second.epoch
    assert opened().producer_id > lost.producer_id << 8
    assert "is unknown" in refusal(log.Produce, write_of(lost, b"lost"))
    for each in (first, second):
        assert "older epoch" in refusal(log.Produce, write_of(each, b"fenced"))
    log.Produce(write_of(third, b"new"), timeout=TIMEOUT_S)
    assert place.values() == [b"new"]


def group_member(place: Place, **settings: str) -> Iterator[None]:
    """It gets the new records at the lost offsets, and cannot commit past them."""
    consumer = place.consumer(**settings)
    consumer.subscribe([place.topic])
    place.write(b"kept")
    polled(consumer, {b"kept"})
    consumer.commit(asynchronous=False)
    yield
    place.write(b"lost 1", b"lost 2")
    polled(consumer, {b"lost 2"})
    yield
    place.write(b"new 1", b"new 2", b"new 3")
    with pytest.raises(KafkaException):
        consumer.commit(offsets=[TopicPartition(place.topic, 0, 3)], asynchronous=False)
    found = polled(consumer, {b"new 1", b"new 2", b"new 3"})
    assert b"kept" not in [each.value() for each in found]


def consumer_without_group(place: Place) -> Iterator[None]:
    consumer = place.consumer()
    consumer.assign([TopicPartition(place.topic, 0, 0)])
    place.write(b"kept")
    yield
    place.write(b"lost 1", b"lost 2")
    polled(consumer, {b"lost 2"})
    yield
    place.write(b"new 1", b"new 2", b"new 3")
    found = polled(consumer, {b"new 1", b"new 2", b"new 3"})
    assert len(found) == 3


def share_consumer(place: Place) -> Iterator[None]:
    with place.client() as client:
        client.configure_queue(place.topic, configs={"share.auto.offset.reset": "earliest"})
    settings = {"group.id": place.topic, "share.acknowledgement.mode": "explicit"}
    consumer = place.exits.enter_context(closing(ShareConsumer({**place.kafka, **settings})))
    consumer.subscribe([place.topic])
    yield
    place.write(b"lost")
    (job,) = polled(consumer, {b"lost"})
    yield
    place.write(b"new")
    consumer.acknowledge(job, AcknowledgeType.ACCEPT)
    consumer.commit_sync()
    (new,) = polled(consumer, {b"new"})
    assert new.offset() == job.offset()


def job_receipt(place: Place) -> Iterator[None]:
    queues = QueuesStub(place.channel())
    take = log_pb2.TakeJobsRequest(group=place.topic, topic=place.topic, count_max=1, wait_ms=9000)
    with place.client() as client:
        client.configure_queue(place.topic, configs={"share.auto.offset.reset": "earliest"})
    yield
    place.write(b"lost")
    (receipt,) = queues.TakeJobs(take, timeout=TIMEOUT_S).receipts
    yield
    place.write(b"new")
    assert len(queues.TakeJobs(take, timeout=TIMEOUT_S, wait_for_ready=True).receipts) == 1
    accept = log_pb2.SettleJobsRequest(
        group=place.topic, receipts=[receipt], action=log_pb2.JOB_ACTION_ACCEPT
    )
    assert "lock" in refusal(queues.SettleJobs, accept)


def python_client(place: Place) -> Iterator[None]:
    client = place.exits.enter_context(place.client())
    records = iter(client.consume(place.topic))
    yield
    client.produce(place.topic, b"lost")
    assert next(records).value == b"lost"
    yield
    place.write(b"new 1", b"new 2")
    for call in (partial(next, records), partial(client.produce, place.topic, b"refused")):
        with pytest.raises(InvalidRequest, match="belongs to cluster"):
            call()
    assert place.values() == [b"new 1", b"new 2"]


def python_member(place: Place) -> Iterator[None]:
    client = place.exits.enter_context(place.client())
    records = iter(client.consume(place.topic, group=place.topic))
    yield
    place.write(b"lost")
    assert next(records).value == b"lost"
    yield
    place.write(b"new 1", b"new 2")
    with pytest.raises(InvalidRequest, match="belongs to cluster"):
        next(records)
    with place.client() as other, other.consume(place.topic, group=place.topic) as successor:
        assert next(iter(successor)).value == b"new 1"


def python_worker(place: Place) -> Iterator[None]:
    client = place.exits.enter_context(place.client())
    yield
    place.write(b"lost")
    jobs = iter(client.queue(place.topic, group=place.topic))
    job = next(jobs)
    yield
    place.write(b"new")
    with pytest.raises(InvalidRequest, match="belongs to cluster"):  # noqa: PT012 (as above)
        job.accept()
        next(jobs)
    with place.client() as other, other.queue(place.topic, group=place.topic) as new_jobs:
        new = next(iter(new_jobs))
        assert (new.value, new.offset) == (b"new", job.offset)
        new.accept()


def ids(place: Place) -> Iterator[None]:
    def created(name: str) -> tuple[int, int, int]:
        schema = {"type": "record", "name": name, "fields": [{"name": name, "type": "long"}]}
        with place.client() as client:
            value = client.encoder(name, schema)({name: 1})
            client.create_topic(name)
            term = client.node_status(place.node.address).term
            # The id's high bits depend on what other clients have created in the same entry.
            topic_index = index_of(client.describe_topic(name).topic_id)
            return int.from_bytes(value[1:5]), topic_index, term

    yield
    lost = created("lost")
    yield
    for old, new in zip(lost, created("new"), strict=True):
        assert new > old + 50_000


CLIENTS = {
    each.__name__: each
    for each in (
        open_transaction,
        transaction_begun_later,
        transactional_id_opened_later,
        idempotent_kafka_producer,
        grpc_producers,
        consumer_without_group,
        share_consumer,
        job_receipt,
        python_client,
        python_member,
        python_worker,
        ids,
    )
}
CLIENTS["classic_member"] = partial(group_member, **{"heartbeat.interval.ms": "200"})
CLIENTS["static_member"] = partial(CLIENTS["classic_member"], **{"group.instance.id": "one"})
CLIENTS["new_member"] = partial(group_member, **{"group.protocol": "consumer"})


@pytest.mark.sampled
@pytest.mark.parametrize("repair", ["recover", "restore"])
def test_running_clients_hold_nothing_valid(repair, make_cluster: MakeCluster, tmp_path) -> None:
    cluster = make_cluster(("n1",))
    cluster.serve_kafka()
    node = cluster["n1"]
    saved = tmp_path / "saved"

    async def succeed(*arguments: str) -> None:
        done = await run(*arguments)
        assert done.status == 0, done

    async def advance(clients: list[Iterator[None]]) -> None:
        steps = [asyncio.to_thread(next, each, None) for each in clients]
        results = await asyncio.gather(*steps, return_exceptions=True)
        if errors := [each for each in results if each is not None]:
            raise BaseExceptionGroup("some clients failed", errors)

    async def scenario(exits: ExitStack) -> None:
        cluster.start()
        await cluster.leader()
        places = [await asyncio.to_thread(Place, node, name, exits) for name in CLIENTS]
        clients = [CLIENTS[each.topic](each) for each in places]
        await advance(clients)
        if repair == "restore":
            await succeed("backup", str(saved), "--server", node.address)
        else:
            # The files of a node that receives nothing more.
            node.pause()
            shutil.copytree(node.data_dir, saved, ignore=shutil.ignore_patterns("reserve"))
            node.resume()
        await advance(clients)
        cluster.kill()
        shutil.rmtree(node.data_dir)
        directory = "--data-dir", str(node.data_dir)
        if repair == "restore":
            await succeed("restore", str(saved), "--node-id", "n1", *directory)
        else:
            saved.rename(node.data_dir)
            await succeed("recover", "--force-new-cluster", "--yes", *directory)
        cluster.start()
        await cluster.leader()
        await advance(clients)

    with ExitStack() as exits:
        asyncio.run(scenario(exits))
