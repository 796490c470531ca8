"""Finds the connection to the member that a call's header `distlog-route` names."""

import re
from collections.abc import Callable
from functools import partial

from distlog.api.route import LEADER, ROUTE
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.pipes import Multiplexer, PipeHub
from distlog.cluster.replica.replica import GROUP
from distlog.cluster.shards.links import Links
from distlog.cluster.transport.handshake import MalformedMessage
from distlog.cluster.transport.limits import Channel
from distlog.cluster.transport.network import PeerNetwork
from distlog.errors import InvalidRequest, NotRelayed, PeerRefused
from distlog.node.settings import NodeSettings
from distlog.state.configuration import Configuration

LEADER_ROUTE = re.compile(rf"{LEADER}(?:/([0-9]{{1,9}}))?")


class RelayRoutes:
    """One node's ways to the other members: its peer connections, and its links to other shards."""

    def __init__(
        self,
        settings: NodeSettings,
        hub: PipeHub,
        peers: PeerNetwork,
        links: Links,
        configuration: Callable[[], Configuration | None],
    ) -> None:
        """Begin without connections.  `configuration` returns None until the shard has formed."""
        self._node_id = settings.node_id
        self._shard = settings.shard
        self._hub = hub
        self._peers = peers
        self._links = links
        self._configuration = configuration
        # The connected nodes of this shard.
        self._connections: dict[str, Multiplexer] = {}

    def find(self, route: str) -> Multiplexer | None:
        """Return the connection for a route, or None if the route names this node.

        Raises NotRelayed, and InvalidRequest for a malformed route.
        """
        shard, node_id = self._member_of(route)
        if shard != self._shard:
            link = self._links.link_to(shard, node_id)
            connection = link.pipes if link else None
            is_able = bool(link and link.remote and link.remote.relays_calls)
        elif node_id == self._node_id:
            return None
        else:
            connection = self._connections.get(node_id)
            is_able = bool(connection and self._peers.connected_hello(node_id).relays_calls)
        if connection is None:
            raise NotRelayed(f"{self._node_id} has no connection to a member {node_id!r}")
        if not is_able:
            raise NotRelayed(f"{connection.name} serves no gRPC calls")
        return connection

    def _member_of(self, route: str) -> tuple[int, str]:
        """Return the shard and the node id that a route means."""
        if found := LEADER_ROUTE.fullmatch(route):
            number = int(found[1] or CONTROLLER)
            if leader_id := self._links.view(number).leader_id:
                return number, leader_id
            raise NotRelayed(f"{self._node_id} knows no leader of shard {number}")
        cluster_id, _, node_id = route.partition("/")
        if not node_id or cluster_id == LEADER:
            raise InvalidRequest(ROUTE, "must be leader, leader/SHARD or CLUSTER_ID/NODE_ID")
        configuration = self._configuration()
        if cluster_id == (configuration.cluster_id if configuration else ""):
            return self._shard, node_id
        shard = self._links.shard_of(cluster_id)
        if shard is None or shard == self._shard:
            raise NotRelayed(f"{self._node_id} does not belong to the cluster {cluster_id!r}")
        return shard, node_id

    def peer_connected(self, node_id: str) -> None:
        trust_problem = partial(self._trust_problem, node_id, self._peers.directory_of(node_id))
        send = partial(self._send, node_id)
        self._connections[node_id] = Multiplexer(self._hub, node_id, send, trust_problem)

    def peer_disconnected(self, node_id: str) -> None:
        self._connections.pop(node_id).close()

    def frame_received(self, node_id: str, payload: bytes) -> None:
        try:
            self._connections[node_id].frame_received(payload)
        except MalformedMessage as error:
            self._peers.refuse(node_id, PeerRefused(node_id, f"it sent {error}"))

    def close(self) -> None:
        """End all calls, after the network was abandoned without events."""
        while self._connections:
            self._connections.popitem()[1].close()

    def _send(self, node_id: str, payload: bytes) -> None:
        if self._peers.send(node_id, Channel.PIPES, GROUP, payload):
            self._peers.flush()
        else:
            # A call must not continue after a gap.
            self._peers.refuse(node_id, PeerRefused(node_id, "it does not read its connection"))

    def _trust_problem(self, node_id: str, directory_id: str) -> str:
        configuration = self._configuration()
        if configuration is None or configuration.directory_of(node_id) != directory_id:
            return f"{self._node_id} does not know {node_id} as a member"
        return ""
