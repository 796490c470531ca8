"""Connects a node with its discovery backend.

    hello of this node -> announce
    view -> addresses to dial, addresses for clients, members to join

The view never makes a node a member, and never removes one.
It only says where to look, and the handshake decides.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from distlog.base.addresses import address_text, host_and_port
from distlog.base.listeners import Listeners
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import Tasks
from distlog.base.version import __version__
from distlog.cluster.discovery.backend import Backend
from distlog.cluster.discovery.dns import DnsDiscovery
from distlog.cluster.discovery.gossip import GossipDiscovery, Send
from distlog.cluster.discovery.gossip_table import MalformedGossip
from distlog.cluster.discovery.serf.agent import Agent, AgentSettings, ExternalAgent, ManagedAgent
from distlog.cluster.discovery.serf.client import AgentAddress
from distlog.cluster.discovery.serf.discovery import SerfDiscovery
from distlog.cluster.discovery.serf.tags import gossip_name
from distlog.cluster.discovery.static import StaticDiscovery
from distlog.cluster.discovery.view import (
    NOTHING_SEEN,
    DiscoveredNode,
    Discovery,
    DiscoverySnapshot,
    Liveness,
    NodeDescription,
)
from distlog.cluster.replica.replica import Replica
from distlog.cluster.transport.limits import Channel
from distlog.cluster.transport.network import PeerNetwork
from distlog.node.membership.discovered import DiscoveredNodes
from distlog.node.membership.known_peers import KnownPeers
from distlog.node.settings import NodeInterfaces, NodeSettings

logger = logging.getLogger("distlog.membership.node_discovery")

# For this long, a new node asks only the addresses in --join.  Their nodes may be starting too,
# and discovery shows only another cluster until then.
JOIN_ONLY_S = 20.0


def make_discovery(
    settings: NodeSettings,
    interfaces: NodeInterfaces,
    own: NodeDescription,
    *,
    run: int,
    connected: Callable[[], Sequence[str]],
    send: Send,
    draw_on_reserve: Callable[[int], bool],
) -> Discovery:
    """Return the backend that the settings name, not yet started.

    Raises InvalidRequest if the description is too long for the other nodes.

    Args:
        own: The description of this node.
        run: The number of this node's run.
        connected: Returns the peers that take part in gossip.
        send: Sends a frame of gossip to one of these peers.
        draw_on_reserve: Frees bytes of the disk reserve, for the files of a Serf agent.
    """
    chosen = settings.discovery
    clock = interfaces.clock
    random = interfaces.random
    match chosen.backend:
        case Backend.GOSSIP:
            return GossipDiscovery(
                own, connected=connected, send=send, clock=clock, random=random, run=run
            )
        case Backend.DNS:
            return DnsDiscovery(
                own,
                chosen.host,
                chosen.port,
                resolve=interfaces.resolve,
                ask=interfaces.ask_node,
                clock=clock,
                random=random,
                run=run,
            )
        case Backend.STATIC:
            peers = {node_id: address_text(*address) for node_id, address in settings.peers.items()}
            return StaticDiscovery(own, peers, clock=clock, run=run)
        case Backend.SERF:
            agent = _agent(settings, interfaces, gossip_name(own.node_id, run), draw_on_reserve)
            return SerfDiscovery(
                own, agent, join=chosen.serf.join, network=interfaces.network, clock=clock, run=run
            )


def _agent(
    settings: NodeSettings,
    interfaces: NodeInterfaces,
    name: str,
    draw_on_reserve: Callable[[int], bool],
) -> Agent:
    """Return the Serf agent: an external one, or one that this node starts under `name`."""
    chosen = settings.discovery
    options = settings.discovery.serf
    if chosen.host:
        address = AgentAddress(chosen.host, chosen.port, options.rpc_auth)
        return ExternalAgent(address, interfaces.network)
    assert interfaces.programs is not None, (
        "a node that starts an agent needs an interface to programs"
    )
    host, port = options.listen
    return ManagedAgent(
        AgentSettings(
            program=options.program,
            name=name,
            host=host,
            port=port,
            join=options.join,
            directory=f"{settings.data_dir}/serf",
            encrypt_key=options.encrypt_key,
            key_file=options.key_file,
        ),
        programs=interfaces.programs,
        network=interfaces.network,
        clock=interfaces.clock,
        random=interfaces.random,
        random_bytes=interfaces.random_bytes,
        draw_on_reserve=draw_on_reserve,
    )


class NodeDiscovery:
    """Discovery for one node: announces the node, and uses the addresses of the others."""

    def __init__(
        self,
        settings: NodeSettings,
        interfaces: NodeInterfaces,
        known_peers: KnownPeers,
        discovered: DiscoveredNodes,
        replica: Callable[[], Replica | None],
    ) -> None:
        """Prepare discovery.  The backend is made by `start`, once this node's addresses are known.

        Args:
            discovered: Receives the backend at the start.
            replica: Returns the running replica, or None until the cluster is formed.
        """
        self._settings = settings
        self._interfaces = interfaces
        self._known_peers = known_peers
        self._discovered = discovered
        self._replica = replica
        # Notified when the view has changed.
        self.changed: Listeners[[]] = Listeners()
        self._announced: NodeDescription | None = None
        # The last logged problem in the search for members.
        self._problem = ""
        self._join_only_until = interfaces.clock.monotonic() + JOIN_ONLY_S
        self._tasks = Tasks()

    @property
    def _peers(self) -> PeerNetwork:
        return self._known_peers.peers

    # --- Life ----------------------------------------------------------------------------------

    async def start(self, draw_on_reserve: Callable[[int], bool]) -> None:
        """Start discovery after this node listens.

        Raises InvalidRequest, and the errors of the backend.
        """
        self._announced = self._description()
        backend = make_discovery(
            self._settings,
            self._interfaces,
            self._announced,
            run=self._interfaces.clock.wall_ms(),
            connected=self._gossiping,
            send=self._send,
            draw_on_reserve=draw_on_reserve,
        )
        self._discovered.backend = backend
        backend.changed.append(self._changed)
        await backend.start()

    async def leave(self) -> None:
        """Tell the others that this node leaves permanently."""
        if self.backend is not None:
            await self.backend.leave()

    async def close(self) -> None:
        if self.backend is not None:
            await self.backend.close()

    def abandon(self) -> None:
        """Close without waiting."""
        if self.backend is not None:
            self._tasks.start(self.backend.close())

    def announce(self) -> None:
        """Tell the others this node's description, if it has changed, as it does after a join."""
        description = self._description()
        if self.backend is not None and description != self._announced:
            self._announced = description
            self.backend.announce(description)

    def _description(self) -> NodeDescription:
        hello = self._known_peers.hello()
        return NodeDescription(
            node_id=hello.node_id,
            directory_id=hello.directory_id,
            peer_address=hello.peer_address,
            client_address=hello.client_address,
            cluster_id=hello.cluster_id,
            expect=hello.expect,
            version=__version__,
            shard=hello.shard_number,
        )

    # --- Peers ---------------------------------------------------------------------------------

    def peer_connected(self, node_id: str) -> None:
        if isinstance(self.backend, GossipDiscovery) and node_id in self._gossiping():
            self.backend.peer_connected(node_id)

    def frame_received(self, node_id: str, payload: bytes) -> str:
        """Read a frame of gossip; return what is wrong with it.

        A node with another backend ignores the frame.
        """
        if isinstance(self.backend, GossipDiscovery):
            try:
                self.backend.frame_received(node_id, payload)
            except MalformedGossip as error:
                return str(error)
        return ""

    def _gossiping(self) -> list[str]:
        """Return the connected peers that take part in gossip."""
        hellos = {node_id: self._peers.hello_of(node_id) for node_id in self._peers.connected_ids}
        return [node_id for node_id, hello in hellos.items() if hello is not None and hello.gossips]

    def _send(self, node_id: str, payload: bytes, is_urgent: bool) -> bool:
        send = self._peers.send if is_urgent else self._peers.send_later
        return send(node_id, Channel.GOSSIP, 0, payload)

    # --- The view ------------------------------------------------------------------------------

    @property
    def backend(self) -> Discovery | None:
        """Return the backend; None before the start."""
        return self._discovered.backend

    def members(self) -> Mapping[str, DiscoveredNode]:
        """Return all nodes in the view; none before the start."""
        return self._discovered.members()

    def view(self) -> DiscoverySnapshot:
        """Return the present view."""
        backend = self.backend
        if backend is None:
            return NOTHING_SEEN
        now = self._interfaces.clock.monotonic()
        return DiscoverySnapshot(backend.members(), backend.age_s(), now, backend.is_complete())

    def ambiguous_clusters(self) -> str:
        """Return the ids of the clusters if this node is new and finds several; otherwise ""."""
        if self.backend is None or self._replica() is not None:
            return ""
        cluster_ids = self.backend.cluster_ids()
        return ", ".join(sorted(cluster_ids)) if len(cluster_ids) > 1 else ""

    def candidate_addresses(self) -> Sequence[tuple[str, int]]:
        """Return the client addresses of nodes that may belong to, or form, this node's cluster."""
        if self.ambiguous_clusters():
            return self.client_addresses()
        seen = (each for each in self.members().values() if each.status is Liveness.ALIVE)
        found = (host_and_port(each.description.client_address) for each in seen)
        return list(dict.fromkeys((*self._settings.join, *(each for each in found if each))))

    def unanswered(self) -> Sequence[str]:
        """Return the addresses at which the backend may have missed a node.

        Call this after the start.
        """
        assert self.backend is not None
        return self.backend.unanswered()

    def itself(self) -> DiscoveredNode | None:
        """Return this node as discovery shows it; None before the start."""
        own = self.members().get(self._settings.node_id)
        if own is None or self._settings.shard == CONTROLLER:
            return own
        return replace(own, description=replace(own.description, shard=self._settings.shard))

    def client_addresses(self) -> Sequence[tuple[str, int]]:
        """Return the client addresses of members to join: those in --join, then discovered ones."""
        if self._settings.join and self._interfaces.clock.monotonic() < self._join_only_until:
            return list(dict.fromkeys(self._settings.join))
        own_id = self._settings.node_id
        members = [
            each.description
            for node_id, each in self.members().items()
            if each.status is Liveness.ALIVE and each.description.cluster_id and node_id != own_id
        ]
        problem = "" if members else "none was found yet"
        if clusters := self.ambiguous_clusters():
            problem = f"they belong to different clusters: {clusters}; choose one with --join"
            members = []
        if problem != self._problem and not self._settings.join:
            self._problem = problem
            if problem:
                logger.warning(
                    "found no member to join: start one, or correct --discovery problem=%s",
                    problem,
                )
        addresses = [host_and_port(each.client_address) for each in members]
        found = (address for address in addresses if address is not None)
        return list(dict.fromkeys((*self._settings.join, *found)))

    def _forget_removed(self) -> None:
        """Mark removed members that are silent as left, so that nobody waits for them."""
        replica = self._replica()
        removed = replica.membership.committed.removed if replica is not None else ()
        for node_id, member in self.members().items():
            identity = (node_id, member.description.directory_id)
            if member.status is Liveness.FAILED and identity in removed:
                assert self.backend is not None
                self.backend.forget(node_id)

    def _changed(self) -> None:
        self._forget_removed()
        self._known_peers.dial_discovered()
        self.changed.notify()
