"""The reader with the library's real messages and log, from librdkafka's own test broker."""

from contextlib import closing
from ctypes import c_int, c_ssize_t, c_void_p

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from distlog.mirror.connecting import SourceLogin
from distlog.mirror.native import NativePointer, call, library
from distlog.mirror.reader import PartitionPacker
from distlog.mirror.values import ON_CONNECTION, ResumePoint, TopicStopped
from distlog.records import partitions

TIMEOUT_S = 10
# The tags of the arguments of `rd_kafka_producev`.
END = 0
TOPIC = 1
PARTITION = 3
HEADER = 9


def produce_with_header(producer, name):
    """Write by the C API, because the Python one takes only text as a header's name."""
    produce = library()["rd_kafka_producev"]
    produce.argtypes = [c_void_p]
    produce.restype = c_int
    handle = c_void_p.from_address(id(producer) + object.__basicsize__)
    assert produce(handle, TOPIC, b"t", PARTITION, 0, HEADER, name, b"", c_ssize_t(0), END) == 0


def test_header_name_must_be_utf8():
    """The good records make Python optimize the call that reads the headers."""
    names = [b"good"] * 200 + [b"\xff"]
    producer = Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = producer.list_topics("t", TIMEOUT_S).brokers.values()
    for name in names:
        produce_with_header(producer, name)
    assert producer.flush(TIMEOUT_S) == 0
    settings = {"bootstrap.servers": f"{broker.host}:{broker.port}", "group.id": "unused"}
    with closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition("t", 0, 0)])
        *good, bad = consumer.consume(len(names), TIMEOUT_S)
    packer = PartitionPacker(partitions.TopicPartition("t", 0), ResumePoint(0, 0, None))
    for message in good:
        packer.add(message)
    with pytest.raises(TopicStopped, match="offset 200 of partition 0 has a header"):
        packer.add(bad)


@pytest.mark.slow
def test_each_connection_is_told_before_its_records():
    """This rests on a line of the library's debug log, which a new version could change."""
    producer = Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = producer.list_topics("t", TIMEOUT_S).brokers.values()
    handle = NativePointer.from_address(id(producer) + object.__basicsize__)
    cluster = call("handle_mock_cluster", handle)
    events = []
    settings = {ON_CONNECTION: lambda: events.append("connected"), "fetch.wait.max.ms": 10}
    login = SourceLogin(f"{broker.host}:{broker.port}", {}, None)
    with closing(login.consumer(settings)) as consumer:
        consumer.assign([TopicPartition("t", 0, 0)])
        for value in b"first", b"second":
            producer.produce("t", value, partition=0)
            assert producer.flush(TIMEOUT_S) == 0
            (message,) = consumer.consume(1, TIMEOUT_S)
            assert message.value() == value
            assert events
            events.clear()
            call("mock_broker_set_down", cluster, broker.id)
            call("mock_broker_set_up", cluster, broker.id)
