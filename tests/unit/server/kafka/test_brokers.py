"""Members as brokers: numbers that all nodes agree on, and addresses that a client can use."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.cluster.replica.status import ClusterNodes, KnownNode
from distlog.server.kafka.metadata import BROKER_ID_MAX, NOBODY, broker_ids, brokers_of


@pytest.mark.parametrize(
    ("names", "ids"),
    [
        (["n1", "n2", "n3"], [1, 2, 3]),
        (["distlog-0", "distlog-1"], [0, 1]),
        (["n10", "n9"], [9, 10]),
    ],
)
def test_a_broker_has_the_number_of_its_node(names: list[str], ids: list[int]) -> None:
    assert sorted(broker_ids(names).values()) == ids


@pytest.mark.parametrize("names", [["a1", "b1"], ["n1", "second"], ["n1", "n99999999999"]])
def test_otherwise_all_have_checksums(names: list[str]) -> None:
    ids = broker_ids(names)
    assert len(set(ids.values())) == len(names)
    assert all(100 < each <= BROKER_ID_MAX for each in ids.values())


@given(st.sets(st.text("ab0123456789-", min_size=1, max_size=12), min_size=1, max_size=20))
def test_numbers_are_different_and_the_same_on_all_nodes(names: set[str]) -> None:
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


def test_those_without_an_address_are_members_and_not_reachable() -> None:
    brokers = brokers_of(nodes("h1:9092", "", "[::1]:9094"), "n1")
    assert [(each.broker_id, each.host, each.port) for each in brokers.reachable] == [
        (1, "h1", 9092),
        (3, "::1", 9094),
    ]
    assert (brokers.ids, brokers.connected_ids) == ((1, 2, 3), (1, 2))
    assert (brokers.leader_id, brokers.leader_epoch) == (1, 7)


def test_a_leader_that_no_client_could_reach_is_none() -> None:
    assert brokers_of(nodes("h1:9092", "", leader="n2"), "n1").leader_id == NOBODY
    assert brokers_of(nodes("h1:9092", leader=""), "n1").leader_id == NOBODY


def test_the_loopback_of_another_machine_is_no_address_for_a_client_of_this_one() -> None:
    everybody_on_loopback = nodes("127.0.0.1:9092", "127.0.0.1:9092", leader="n2")
    for node_id, broker_id, leader_id in (("n1", 1, NOBODY), ("n2", 2, 2)):
        brokers = brokers_of(everybody_on_loopback, node_id)
        assert [each.broker_id for each in brokers.reachable] == [broker_id]
        assert brokers.leader_id == leader_id
