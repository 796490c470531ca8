"""The fixtures start shards."""

import pytest

from distlog import SyncClient, testing
from distlog.errors import InvalidRequest


@pytest.fixture(scope="session")
def distlog_settings():
    return {"shards": 2, "default_shards": "1"}


@pytest.mark.slow
def test_topic_lives_on_the_data_shard(distlog):
    assert distlog.shards == (("n1",), ("s1n1",))
    assert distlog.leader == "n1"
    with SyncClient(distlog.address) as client:
        client.produce(distlog.topic, b"before")
        distlog.kill()
        distlog.restart("s1n1")
        client.produce(distlog.topic, b"without shard 0")
        distlog.restart()
        values = [each.value for each in client.consume(distlog.topic, end="latest")]
    assert values == [b"before", b"without shard 0"]


@pytest.mark.slow
def test_each_node_has_its_part_of_a_spread_topic(distlog):
    def values_at(name):
        return [record.value for record in distlog.records(name, "spread")]

    with SyncClient(distlog.address) as client:
        client.create_topic("spread", partition_count=4, shards=[0, 1])
        expected = [[], []]
        for found in client.describe_topic("spread").partitions:
            value = b"%d" % found.partition
            client.produce("spread", value, partition=found.partition)
            expected[found.shard].append(value)
    assert [values_at("n1"), values_at("s1n1")] == expected
    distlog.kill("s1n1")
    assert values_at("n1") == expected[0]
    distlog.restart()


@pytest.mark.slow
def test_single_nodes_of_shards_form_at_once():
    with testing.cluster(1, shards=2) as cluster:
        log = cluster.log_tails()
    assert log.count("starting version=") == 2
    assert "listening for an existing cluster" not in log


def test_number_of_shards_is_checked():
    with pytest.raises(InvalidRequest, match="from 1 to 16"):
        testing.Cluster(1, shards=0)
