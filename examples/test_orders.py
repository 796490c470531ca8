"""Tests with a real node: for distlog's client, for a Kafka client, and with unittest."""

import unittest

from confluent_kafka import Producer

from distlog import SyncClient
from distlog.testing import Cluster, node


def test_an_order_arrives(distlog: Cluster) -> None:
    producer = Producer({"bootstrap.servers": distlog.kafka_address})
    producer.produce(distlog.topic, b"tea")
    assert producer.flush(30) == 0
    with SyncClient(distlog.address) as log:
        assert [record.value for record in log.consume(distlog.topic, end="latest")] == [b"tea"]


class WithoutPytest(unittest.TestCase):
    def test_a_large_order_fits(self) -> None:
        started = self.enterContext(node(record_size_max="8MiB"))
        with SyncClient(started.address) as log:
            assert log.produce(started.topic, bytes(2_000_000)) == 0
