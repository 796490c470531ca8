"""Members as Kafka brokers: ids that all nodes agree on, and addresses that clients can use."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.cluster.reads.status import ClusterNodes, KnownNode
from distlog.server.kafka.steps.brokers import (
    BROKER_ID_MAX,
    NO_BROKER_ID,
    broker_ids,
    brokers_of,
    ids_by_shard,
)


@pytest.mark.parametrize(
    ("names", "ids"),
    [
        (["n1", "n2", "n3"], [1, 2, 3]),
        (["distlog-0", "distlog-1"], [0, 1]),
        (["n10", "n9"], [9, 10]),
    ],
)
def test_broker_id_is_number_in_node_id(names: list[str], ids: list[int]) -> None:
    assert sorted(broker_ids(names).values()) == ids


@pytest.mark.parametrize("names", [["a1", "b1"], ["n1", "second"], ["n1", "n99999999999"]])
def test_broker_ids_fall_back_to_checksums(names: list[str]) -> None:
    ids = broker_ids(names)
    assert len(set(ids.values())) == len(names)
    assert all(100 < each <= BROKER_ID_MAX for each in ids.values())


@given(st.sets(st.text("ab0123456789-", min_size=1, max_size=12), min_size=1, max_size=20))
def test_broker_ids_are_unique_and_consistent(names: set[str]) -> None:
    ids = broker_ids(names)
    assert ids.keys() == names
    assert len(set(ids.values())) == len(names)
    assert all(0 <= each <= BROKER_ID_MAX for each in ids.values())
    assert broker_ids(sorted(names, reverse=True)) == ids


def nodes(*addresses: str, leader: str = "n1") -> ClusterNodes:
    members = tuple(
        KnownNode(f"n{number}", f"n{number}" == leader, number != 3, address)
        for number, address in enumerate(addresses, 1)
    )
    return ClusterNodes(leader, 7, members)


def test_member_without_address_is_unreachable() -> None:
    brokers = brokers_of(nodes("h1:9092", "", "[::1]:9094"), "n1")
    assert [(each.broker_id, each.host, each.port) for each in brokers.reachable] == [
        (1, "h1", 9092),
        (3, "::1", 9094),
    ]
    assert (brokers.ids, brokers.connected_ids) == ((1, 2, 3), (1, 2))
    assert (brokers.leader_id, brokers.term) == (1, 7)


def test_unreachable_leader_is_reported_as_none() -> None:
    assert brokers_of(nodes("h1:9092", "", leader="n2"), "n1").leader_id == NO_BROKER_ID
    assert brokers_of(nodes("h1:9092", leader=""), "n1").leader_id == NO_BROKER_ID


def test_remote_loopback_is_not_advertised() -> None:
    everybody_on_loopback = nodes("127.0.0.1:9092", "127.0.0.1:9092", leader="n2")
    for node_id, broker_id, leader_id in (("n1", 1, NO_BROKER_ID), ("n2", 2, 2)):
        brokers = brokers_of(everybody_on_loopback, node_id)
        assert [each.broker_id for each in brokers.reachable] == [broker_id]
        assert brokers.leader_id == leader_id


def test_client_gets_the_addresses_of_its_listener():
    cluster = nodes("a1:1,b1:2", "a2:1", "a3:1,b3:2", leader="n2")
    first, second = (brokers_of(cluster, "n1", listener) for listener in (0, 1))
    assert ([each.host for each in first.reachable], first.leader_id) == (["a1", "a2", "a3"], 2)
    assert [each.host for each in second.reachable] == ["b1", "b3"]
    assert second.leader_id == NO_BROKER_ID


def test_higher_shard_yields_its_broker_id():
    names = {2: ["n2147483647"], 1: ["n1", "n2"], 0: ["n1", "n1001"]}
    shards = {
        shard: ClusterNodes("", 1, tuple(KnownNode(name, False, True, "") for name in members))
        for shard, members in names.items()
    }
    ids = {shard: list(each.values()) for shard, each in ids_by_shard(shards).items()}
    assert ids == {0: [1, 1001], 1: [1002, 1003], 2: [1999]}
