"""`PartitionPacker` with the library's real messages, from librdkafka's own test broker."""

from contextlib import closing
from ctypes import c_int, c_ssize_t, c_void_p

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from distlog.mirror.native import library
from distlog.mirror.reader import PartitionPacker
from distlog.mirror.values import ResumePoint, TopicStopped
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
