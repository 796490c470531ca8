"""How a node uses the discovery view: to choose join addresses, and to locate members."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from distlog.cluster.discovery.backend import Backend
from distlog.cluster.discovery.view import DiscoveredNode, Liveness, NodeDescription
from distlog.node.membership.discovered import DiscoveredNodes
from distlog.node.membership.node_discovery import JOIN_ONLY_S, NodeDiscovery
from distlog.node.settings import DiscoverySettings, NodeSettings
from distlog.state.configuration import NOWHERE, Addresses, Configuration
from tests.support.discovery_worlds import description_of
from tests.support.voters import ManualClock

CONFIGURATION = Configuration.form({"n1": "directory-n1", "n2": "directory-n2"})
CLUSTER_ID = CONFIGURATION.cluster_id


class Shown:
    """A backend with a view that the test sets."""

    def __init__(self) -> None:
        self.nodes: dict[str, DiscoveredNode] = {}

    def members(self) -> Mapping[str, DiscoveredNode]:
        return self.nodes

    def cluster_ids(self) -> set[str]:
        return {node.description.cluster_id for node in self.nodes.values()} - {""}

    def show(self, description: NodeDescription, status: Liveness = Liveness.ALIVE) -> None:
        self.nodes[description.node_id] = DiscoveredNode(description, status, run=1, since=0.0)


def node(node_id: str, **changes: Any) -> NodeDescription:
    return replace(description_of(node_id), cluster_id=CLUSTER_ID, **changes)


def settings_of(*join: tuple[str, int]) -> NodeSettings:
    return NodeSettings(
        node_id="n1",
        data_dir="data",
        peer_listen=("n1", 8401),
        peers={"n1": ("n1", 8401)},
        join=join,
        discovery=DiscoverySettings(Backend.DNS, "distlog.example", 8400),
    )


def discovered_of(*, is_formed: bool) -> tuple[DiscoveredNodes, Shown]:
    """Return the nodes that n1 has discovered, with an empty view."""
    replica: Any = SimpleNamespace(configuration=CONFIGURATION) if is_formed else None
    discovered = DiscoveredNodes("n1", lambda: replica)
    shown = Shown()
    discovered.backend = shown  # type: ignore[assignment]
    return discovered, shown


def discovery_of(
    *join: tuple[str, int], clock: ManualClock | None = None
) -> tuple[NodeDiscovery, Shown]:
    """Return the discovery of n1 before it has a cluster, with an empty view."""
    known_peers: Any = SimpleNamespace()
    ports: Any = SimpleNamespace(clock=clock or ManualClock())
    discovered, shown = discovered_of(is_formed=False)
    return NodeDiscovery(settings_of(*join), ports, known_peers, discovered, lambda: None), shown


def test_joins_via_alive_members_with_address() -> None:
    discovery, shown = discovery_of()
    assert discovery.client_addresses() == []
    shown.show(node("n1"))
    shown.show(node("n2"))
    shown.show(node("n3"), Liveness.FAILED)
    shown.show(node("n4"), Liveness.LEFT)
    shown.show(replace(description_of("n5"), cluster_id=""))
    shown.show(node("n6", client_address=""))
    shown.show(node("n7", client_address="[::1]:8400"))
    assert discovery.client_addresses() == [("n2", 8400), ("::1", 8400)]


def test_join_addresses_come_first_and_once() -> None:
    clock = ManualClock()
    discovery, shown = discovery_of(("h", 8400), ("n2", 8400), clock=clock)
    shown.show(node("n2"))
    shown.show(node("n3"))
    assert discovery.client_addresses() == [("h", 8400), ("n2", 8400)]
    clock.now += JOIN_ONLY_S
    assert discovery.client_addresses() == [("h", 8400), ("n2", 8400), ("n3", 8400)]


def test_view_with_two_clusters_chooses_neither(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.WARNING)
    discovery, shown = discovery_of()
    assert discovery.client_addresses() == []
    shown.show(node("n2"))
    shown.show(replace(description_of("n3"), cluster_id="another"))
    for _ in range(3):
        assert discovery.client_addresses() == []
    told = [each.getMessage() for each in caplog.records]
    assert [each.partition("problem=")[2] for each in told] == [
        "none was found yet",
        f"they belong to different clusters: {', '.join(sorted(['another', CLUSTER_ID]))}"
        "; choose one with --join",
    ]


@pytest.mark.parametrize(
    ("shown_as", "status"),
    [
        (node("n2"), Liveness.FAILED),
        (node("n2"), Liveness.LEFT),
        (node("n2", directory_id="another"), Liveness.ALIVE),
        (node("n2", directory_id=""), Liveness.ALIVE),
        (replace(node("n2"), cluster_id="another"), Liveness.ALIVE),
        (node("n3"), Liveness.ALIVE),
        (node("n1"), Liveness.ALIVE),
    ],
)
def test_member_is_located_if_alive_with_own_directory(
    shown_as: NodeDescription, status: Liveness
) -> None:
    discovered, shown = discovered_of(is_formed=True)
    shown.show(shown_as, status)
    assert discovered.addresses_of(shown_as.node_id) == NOWHERE
    shown.show(node("n2"))
    assert discovered.addresses_of("n2") == Addresses("n2:8401", "n2:8400")
    before, shown = discovered_of(is_formed=False)
    shown.show(node("n2"))
    assert before.addresses_of("n2") == NOWHERE
