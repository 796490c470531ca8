"""The client of etcd and its loads, and the creation of Kafka's topics.

A client object names a topic.  It holds no connection, so another process can use it too.
"""

import itertools
import statistics
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

TIMEOUT_S = 30.0
WARM_UP_COUNT = 100
# A consumer that waits gets this many records a second.
TAIL_RATE = 200
STAMP_SIZE = 8


def in_own_process(load: Callable[..., float], *arguments: Any) -> float:
    """Run a load in a new process."""
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        return pool.submit(load, *arguments).result()


# --- Latency -------------------------------------------------------------------------------------


def produce_ms(topic: EtcdRecords, size: int, seconds: float) -> float:
    """Produce one record at a time; return the median of the time until it is acknowledged."""
    send = topic.sender()
    record = b"x" * size
    for _ in range(WARM_UP_COUNT):
        send(record)
    taken: list[float] = []
    ends_at = time.perf_counter() + seconds
    while not taken or time.perf_counter() < ends_at:
        began_at = time.perf_counter()
        send(record)
        taken.append(time.perf_counter() - began_at)
    return 1000 * statistics.median(taken)


def tail_ms(topic: EtcdRecords, watched: EtcdRecords, size: int, seconds: float) -> float:
    """Produce records; return the median of the time until a consumer in another process has one.

    watched: the topic at its node.
    """

    def stamped() -> bytes:
        return time.monotonic_ns().to_bytes(STAMP_SIZE, "big").ljust(size, b"x")

    count = WARM_UP_COUNT + int(seconds * TAIL_RATE)
    context = get_context("spawn")
    here, there = context.Pipe(duplex=False)
    consumer = context.Process(target=_follow, args=(watched, count, there), daemon=True)
    consumer.start()
    try:
        send = topic.sender()
        send(stamped())
        # The consumer has the first record: it waits at the end now.
        _answer(here)
        for _ in range(count):
            time.sleep(1 / TAIL_RATE)
            send(stamped())
        return _answer(here)
    finally:
        consumer.kill()
        consumer.join()


def _follow(topic: EtcdRecords, count: int, there: Connection) -> None:
    records = topic.records()
    next(records)
    there.send(0.0)
    taken = [
        time.monotonic_ns() - int.from_bytes(record[:STAMP_SIZE], "big")
        for record in itertools.islice(records, count)
    ]
    there.send(statistics.median(taken[WARM_UP_COUNT:]) / 1e6)


def _answer(here: Connection) -> float:
    if not here.poll(TIMEOUT_S):
        raise SystemExit(f"the consumer has no record after {TIMEOUT_S:g} s")
    return float(here.recv())


# --- Kafka's protocol ----------------------------------------------------------------------------


def create_kafka_topic(addresses: str, topic: str) -> None:
    """Create a topic with one partition and three replicas."""
    from confluent_kafka.admin import AdminClient
    from confluent_kafka.cimpl import NewTopic

    admin = AdminClient({"bootstrap.servers": addresses, "log_level": 0})
    new = NewTopic(topic, num_partitions=1, replication_factor=3)
    admin.create_topics([new], operation_timeout=TIMEOUT_S)[topic].result(TIMEOUT_S)


# --- etcd ----------------------------------------------------------------------------------------

# The number of records in a transaction.
PUT_COUNT = 100
# How many transactions are in flight at a time.
IN_FLIGHT_MAX = 8
PAGE_COUNT = 1000
# Of etcd's public API, only the messages and fields that are used here: the number and the type of
# each field.
MESSAGES: dict[str, dict[str, tuple[int, str]]] = {
    "ResponseHeader": {"member_id": (2, "uint64")},
    "KeyValue": {"key": (1, "bytes"), "value": (5, "bytes")},
    "PutRequest": {"key": (1, "bytes"), "value": (2, "bytes")},
    "RequestOp": {"request_put": (2, "PutRequest")},
    "TxnRequest": {"success": (2, "repeated RequestOp")},
    "RangeRequest": {"key": (1, "bytes"), "range_end": (2, "bytes")},
    "RangeResponse": {"kvs": (2, "repeated KeyValue")},
    "StatusResponse": {"header": (1, "ResponseHeader"), "leader": (4, "uint64")},
    "WatchCreateRequest": {
        "key": (1, "bytes"),
        "range_end": (2, "bytes"),
        "start_revision": (3, "int64"),
    },
    "WatchRequest": {"create_request": (1, "WatchCreateRequest")},
    "Event": {"kv": (2, "KeyValue")},
    "WatchResponse": {"events": (11, "repeated Event")},
    "Nothing": {},
}


@cache
def _messages() -> dict[str, Any]:
    """Return the classes of etcd's messages."""
    field_type = descriptor_pb2.FieldDescriptorProto
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", package="etcd", syntax="proto3")
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, (number, kind) in fields.items():
            *repeated, kind = kind.split()
            label = field_type.LABEL_REPEATED if repeated else field_type.LABEL_OPTIONAL
            if kind in MESSAGES:
                message.field.add(
                    name=field, number=number, label=label, type_name=f".etcd.{kind}", type=11
                )
            else:
                kind_number = getattr(field_type, f"TYPE_{kind.upper()}")
                message.field.add(name=field, number=number, label=label, type=kind_number)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"etcd.{name}"))
        for name in MESSAGES
    }


class EtcdRecords:
    """Records as keys with a common prefix, in the order of their numbers."""

    def __init__(self, address: str, topic: str) -> None:
        self._address = address
        self._prefix = f"{topic}/".encode()

    def _call(self, method: str, answer: str) -> Any:
        """Return a unary call; `answer` names the message that it returns."""
        channel = grpc.insecure_channel(
            self._address, options=[("grpc.max_receive_message_length", 64 << 20)]
        )
        return channel.unary_unary(
            f"/etcdserverpb.{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=_messages()[answer].FromString,
        )

    def leads(self) -> bool:
        """Tell whether the node at this address is the leader."""
        status = self._call("Maintenance/Status", "StatusResponse")
        answer = status(_messages()["Nothing"](), timeout=1)
        return bool(answer.leader) and answer.leader == answer.header.member_id

    def _key(self, number: int) -> bytes:
        return self._prefix + b"%016d" % number

    def _put(self, number: int, record: bytes) -> Any:
        return _messages()["PutRequest"](key=self._key(number), value=record)

    @property
    def _range(self) -> dict[str, bytes]:
        return {"key": self._prefix, "range_end": self._prefix[:-1] + b"0"}

    def sender(self) -> Callable[[bytes], None]:
        """Return a function that writes one record and waits until it is acknowledged."""
        put = self._call("KV/Put", "Nothing")
        numbers = itertools.count()
        return lambda record: put(self._put(next(numbers), record), timeout=TIMEOUT_S)

    def async_sender(self) -> Callable[[bytes], Awaitable[object]]:
        """Like `sender`, for the running event loop.  The calls share a connection."""
        put = grpc.aio.insecure_channel(self._address).unary_unary("/etcdserverpb.KV/Put")
        numbers = itertools.count()
        return lambda record: put(
            self._put(next(numbers), record).SerializeToString(), timeout=TIMEOUT_S
        )

    def records(self) -> Iterator[bytes]:
        """Yield all records, and wait for more."""
        classes = _messages()
        create = classes["WatchCreateRequest"](**self._range, start_revision=1)

        def requests() -> Iterator[Any]:
            yield classes["WatchRequest"](create_request=create)
            # The watch ends with its requests.
            threading.Event().wait()

        watch = grpc.insecure_channel(self._address).stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=classes["WatchResponse"].FromString,
        )
        for answer in watch(requests()):
            for event in answer.events:
                yield event.kv.value

    def produce(self, size: int, seconds: float) -> float:
        """Write as fast as possible; return acknowledged records a second."""
        classes = _messages()
        record = b"x" * size
        transact = self._call("KV/Txn", "Nothing")
        under_way: deque[Any] = deque()
        count = 0
        began_at = time.perf_counter()
        while time.perf_counter() < began_at + seconds:
            if len(under_way) == IN_FLIGHT_MAX:
                under_way.popleft().result()
            puts = [
                classes["RequestOp"](request_put=self._put(count + place, record))
                for place in range(PUT_COUNT)
            ]
            request = classes["TxnRequest"](success=puts)
            under_way.append(transact.future(request, timeout=TIMEOUT_S))
            count += PUT_COUNT
        for each in under_way:
            each.result()
        return count / (time.perf_counter() - began_at)

    def consume(self, seconds: float) -> float:
        """Read all records, again and again until the time is over; return records a second."""
        read = self._call("KV/Range", "RangeResponse")
        request = _messages()["RangeRequest"]
        count = 0
        first = 0
        began_at = time.perf_counter()
        while not count or time.perf_counter() < began_at + seconds:
            # A page is a range of its own.
            # With a limit instead, etcd would count all remaining keys for each page.
            page = request(key=self._key(first), range_end=self._key(first + PAGE_COUNT))
            found = sum(1 for each in read(page, timeout=TIMEOUT_S).kvs if each.value)
            if not (found or first):
                raise SystemExit("etcd has no records to read")
            count = count + found
            first = first + PAGE_COUNT if found == PAGE_COUNT else 0
        return count / (time.perf_counter() - began_at)
