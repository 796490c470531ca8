"""The links of one node to all nodes of one shard, and the view that their reports add up to.

Every node of the shard reports each change of its leader at once.  So a caller learns of a new
leader as soon as it is elected, also if the old one is frozen and its connection stays open.
"""

from collections.abc import Callable, Sequence
from random import Random

from msgspec.structs import replace

from distlog.base.addresses import host_and_port
from distlog.base.runtime import Network
from distlog.cluster.peers import LOST_LISTED_S
from distlog.cluster.shards.link_connection import OutgoingLink
from distlog.cluster.shards.link_messages import Heartbeat, ShardNode, ShardView
from distlog.cluster.transport.dialling import DialDelays, Dialler
from distlog.cluster.transport.limits import PeerLimits

# The most addresses of one shard that a node dials.
ADDRESS_COUNT_MAX = 64
# The most addresses whose problems an error names.
PROBLEM_COUNT_MAX = 3
LIMITS = PeerLimits()
UNTRIED = "it has not answered yet"


class RemoteShard:
    """One shard, as seen from a node that calls it."""

    def __init__(
        self, number: int, network: Network, random: Random, changed: Callable[[], None]
    ) -> None:
        """Begin without links.  After each call of `changed`, the owner must call `update`."""
        self._number = number
        self._network = network
        self._random = random
        self._changed = changed
        # By peer address.
        self._endpoints: dict[str, Endpoint] = {}
        # The group that is registered under the number; None without cluster metadata.
        self._cluster_id: str | None = None
        # The view of the registered group.  Its term falls only after a replacement or a rollback.
        self.view = ShardView()
        # Whether all links to that group have closed since the view last had a leader.
        self._was_silent = False
        # The time at which the last link to that group closed; None while a link is open.
        self._silent_since_s: float | None = None
        # The last view that had a leader; None if this node has not seen one.
        self.last_led_view: ShardView | None = None

    def update(
        self,
        now_s: float,
        cluster_id: str | None,
        members: Sequence[tuple[str, str]],
        seeds: Sequence[str],
        term_min: int = 0,
    ) -> None:
        """Compute the view from the newest reports, and dial all known addresses.

        Args:
            cluster_id: The registered group; None if this node has no cluster metadata.
            members: The node ids and the peer addresses in the cluster metadata.
            seeds: Further peer addresses, whose nodes may name the other members.
            term_min: The registered group counts as leaderless below this term.
        """
        if cluster_id != self._cluster_id or cluster_id is None:
            self._cluster_id = cluster_id
            self.view = ShardView(term_min)
            self.last_led_view = None
        if reports := [remote for _, remote in self._reports() if self._is_registered(remote)]:
            self._silent_since_s = None
            self.view = self._merged_view(reports, term_min)
        else:
            self.view = self._silent_view(members, now_s)
        if self.view.leader_id:
            self.last_led_view = self.view
        for link, remote in self._reports():
            if self._is_deposed(remote):
                # A frozen leader would keep its callers waiting.
                link.end_calls()
        addresses = [*seeds, *(address for _, address in members)]
        addresses += [node.peer_address for node in self.view.nodes]
        for seed in seeds:
            endpoint = self._endpoints.get(seed)
            report = endpoint.report if endpoint else None
            if report is not None and report.origin.shard == self._number:
                addresses += [node.peer_address for node in report.view.nodes]
        self._dial_only(list(dict.fromkeys(addresses))[:ADDRESS_COUNT_MAX])

    def _reports(self) -> list[tuple[OutgoingLink, Heartbeat]]:
        """Return the open links to nodes with the shard's number, each with its last report."""
        return [
            (link, link.remote)
            for link in self.links()
            if link.remote is not None and link.remote.origin.shard == self._number
        ]

    def _is_registered(self, remote: Heartbeat) -> bool:
        return self._cluster_id in (None, remote.origin.cluster_id)

    def _is_deposed(self, remote: Heartbeat) -> bool:
        return (
            remote.is_leader and self._is_registered(remote) and remote.view.term < self.view.term
        )

    def _silent_view(self, members: Sequence[tuple[str, str]], now_s: float) -> ShardView:
        self._was_silent = True
        if self._silent_since_s is None:
            self._silent_since_s = now_s
        nodes = [replace(node, connected=False) for node in self.view.nodes]
        if now_s - self._silent_since_s >= LOST_LISTED_S:
            # Some Kafka clients ask any listed broker, and wait long for a silent one.
            nodes = [replace(node, kafka_address="", lost_kafka_address="") for node in nodes]
        listed = [ShardNode(node_id, peer_address=address) for node_id, address in members]
        return replace(self.view, leader_id="", nodes=tuple(nodes or listed))

    def _merged_view(self, reports: Sequence[Heartbeat], term_min: int) -> ShardView:
        last = self.view
        if self._was_silent and _is_rolled_back(reports, last.term):
            last = ShardView(term_min)
        led = [
            remote for remote in reports if remote.view.leader_id and remote.view.term >= last.term
        ]
        best = max(led or reports, key=lambda remote: (remote.view.term, remote.is_leader)).view
        # Each node knows its own addresses best.
        selves = {
            remote.origin.node_id: remote.view.node(remote.origin.node_id) for remote in reports
        }
        nodes = [_with_own_addresses(node, selves.get(node.node_id)) for node in best.nodes]
        if not led:
            return replace(best, term=last.term, leader_id="", nodes=tuple(nodes))
        self._was_silent = False
        return replace(best, nodes=tuple(nodes))

    def _dial_only(self, addresses: Sequence[str]) -> None:
        for address in [each for each in self._endpoints if each not in addresses]:
            self._endpoints.pop(address).close()
        for address in addresses:
            if address not in self._endpoints and (host_port := host_and_port(address)):
                endpoint = Endpoint(host_port, self._network, self._random, self._changed)
                self._endpoints[address] = endpoint

    def answering(self) -> list[str]:
        """Return the nodes of the registered group that have a link to this node."""
        return [each.origin.node_id for _, each in self._reports() if self._is_registered(each)]

    @property
    def is_silent(self) -> bool:
        """Whether no node of the registered group has a link to this node."""
        return self._silent_since_s is not None

    @property
    def is_described_or_tried(self) -> bool:
        """Whether a node has described the shard, or all addresses have failed once."""
        is_tried = all(each.report or each.problem != UNTRIED for each in self._endpoints.values())
        return is_tried or bool(self._reports())

    def links(self) -> list[OutgoingLink]:
        """Return the open links."""
        return [each.link for each in self._endpoints.values() if each.link is not None]

    def link_to(self, node_id: str) -> OutgoingLink | None:
        """Return the link to a node of the registered group."""
        for link, remote in self._reports():
            if remote.origin.node_id == node_id and self._is_registered(remote):
                return link
        return None

    def leader(self) -> OutgoingLink | None:
        """Return the link to the leader.

        The leader of an unregistered group is chosen only if the registered group has none.
        """
        leading = {
            link: (self._is_registered(remote), remote.view.term)
            for link, remote in self._reports()
            if remote.is_leader and not self._is_deposed(remote)
        }
        return max(leading, key=leading.__getitem__, default=None)

    def problem(self) -> str:
        """Say why `leader` returns None."""
        if self._reports() and not self.view.leader_id:
            return "it has no leader: an election is under way, or too few of its nodes are up"
        problems = []
        for address, endpoint in self._endpoints.items():
            report = endpoint.report
            if report is None:
                problems.append(f"{address}: {endpoint.problem}")
            elif report.origin.shard != self._number:
                problems.append(f"{address}: that node belongs to shard {report.origin.shard}")
        return "; ".join(problems[:PROBLEM_COUNT_MAX]) or "its leader has not been found yet"

    def close(self) -> None:
        self._dial_only(())


def _is_rolled_back(reports: Sequence[Heartbeat], term: int) -> bool:
    """Tell whether a majority has forgotten a term, as after a start from old copies of disks."""
    if any(remote.view.term >= term for remote in reports):
        return False
    voters = {node.node_id for remote in reports for node in remote.view.nodes if node.is_voter}
    reporting = {remote.origin.node_id for remote in reports}
    return 2 * len(voters & reporting) > len(voters)


def _with_own_addresses(node: ShardNode, itself: ShardNode | None) -> ShardNode:
    if itself is None:
        return node
    return replace(itself, connected=node.connected, is_voter=node.is_voter)


class Endpoint:
    """Keeps one link to one peer address."""

    def __init__(
        self,
        host_port: tuple[str, int],
        network: Network,
        random: Random,
        changed: Callable[[], None],
    ) -> None:
        self._network = network
        self._changed = changed
        self._backoff = DialDelays(LIMITS, random)
        self._dialler = Dialler(
            network=network,
            address=host_port,
            protocol_factory=self._new_link,
            is_wanted=lambda: self.link is None,
            on_failure=self._dial_failed,
            backoff=self._backoff,
            deadline_s=LIMITS.handshake_deadline_s,
        )
        # None while no link is open.
        self.link: OutgoingLink | None = None
        # Why the last dial or link has failed.
        self.problem = UNTRIED
        self._dialler.dial_now()

    @property
    def report(self) -> Heartbeat | None:
        """The last Heartbeat on the open link."""
        return None if self.link is None else self.link.remote

    def _new_link(self) -> OutgoingLink:
        self.link = OutgoingLink(self._network, self._link_changed)
        return self.link

    def _dial_failed(self, problem: str) -> None:
        self.problem = problem

    def _link_changed(self) -> None:
        link = self.link
        if link is not None and link.closed_because:
            self.link = None
            self.problem = link.closed_because
            if link.remote is not None and link.beat_count > 1:
                self._backoff.succeeded()
            else:
                self._backoff.failed()
            self._dialler.dial_later()
        self._changed()

    def close(self) -> None:
        self._dialler.abandon()
        if self.link is not None:
            self.link.close("this node no longer uses the address")
