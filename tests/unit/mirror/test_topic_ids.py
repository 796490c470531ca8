"""`read_topic_ids` against a node's Kafka port."""

import asyncio
import gc

import pytest
from confluent_kafka import KafkaError, TopicCollection
from confluent_kafka.admin import AdminClient

from distlog.mirror.topic_ids import read_topic_ids
from tests.support.kafka_server import serving
from tests.support.one_node import one_node

TIMEOUT_S = 10


@pytest.mark.slow
async def test_ids_are_the_librarys_without_its_leak():
    """Existing mirror topics have stored the ids as `describe_topics` spells them."""

    def check(address):
        admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
        described = admin.describe_topics(TopicCollection(["default"]))["default"].result(TIMEOUT_S)
        found = read_topic_ids(admin, ["missing", "default"], TIMEOUT_S)
        assert found["default"] == str(described.topic_id)
        assert found["missing"].code() == KafkaError.UNKNOWN_TOPIC_OR_PART
        before = count_of(type(described.topic_id))
        read_topic_ids(admin, ["default"], TIMEOUT_S)
        assert count_of(type(described.topic_id)) == before

    async with one_node() as node, serving(node) as source:
        await asyncio.to_thread(check, source.address)


def count_of(kind):
    return sum(type(each) is kind for each in gc.get_objects())
