"""Converts the members of the gossip to the nodes of this cluster, each in its latest run."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import combinations

from distlog.cluster.discovery.serf.client import AgentAddress
from distlog.cluster.discovery.serf.tags import NodeState, TaggedNode, gossip_name, node_of
from distlog.cluster.discovery.serf.values import AgentMember, AgentStatus
from distlog.cluster.discovery.view import Liveness, NodeDescription, Sighting, two_nodes

STATUSES = {
    AgentStatus.ALIVE: Liveness.ALIVE,
    # A member can stay in this state although it is alive, after two quick restarts.
    AgentStatus.LEAVING: Liveness.ALIVE,
    AgentStatus.LEFT: Liveness.LEFT,
    AgentStatus.FAILED: Liveness.FAILED,
    AgentStatus.NONE: Liveness.FAILED,
}
# The state that a node has reported overrides the status of its agent, which may outlive the node.
STATES = {NodeState.STOPPED: Liveness.FAILED, NodeState.LEFT: Liveness.LEFT}


@dataclass(slots=True)
class Sightings:
    """The nodes among the members.  `nodes` does not include this node."""

    nodes: dict[str, Sighting] = field(default_factory=dict)
    conflicts: dict[str, str] = field(default_factory=dict)
    # Gossip names of failed nodes, by node id.
    failed_names: dict[str, list[str]] = field(default_factory=dict)
    # Gossip names of failed runs whose node has started again since.  This node's runs count too.
    superseded_names: list[str] = field(default_factory=list)
    # HOST:PORT of the agents of other live nodes, sorted.
    addresses: list[str] = field(default_factory=list)
    # The ignored members without tags of distlog.
    non_node_count: int = 0
    # The ignored nodes of another cluster.
    other_cluster_count: int = 0


def sightings_of(members: Iterable[AgentMember], own: TaggedNode) -> Sightings:
    """Return the nodes among the members."""
    found = Sightings()
    ours = own.description
    candidates: dict[str, list[Sighting]] = {}
    # The gossip name and the sighting of each agent that a node has started itself.
    managed: list[tuple[str, Sighting]] = []
    for member in members:
        node = node_of(member.tags)
        if node is None:
            found.non_node_count += 1
            continue
        theirs = node.description
        if theirs.shard != ours.shard:
            # The agents of all shards may gossip together.
            continue
        # A node without a cluster may still join this cluster.  If this node has no cluster, it may
        # join the other node's cluster.
        if theirs.cluster_id and ours.cluster_id and theirs.cluster_id != ours.cluster_id:
            found.other_cluster_count += 1
            continue
        seen = _sighting(member, node)
        candidates.setdefault(theirs.node_id, []).append(seen)
        is_own = theirs.node_id == ours.node_id
        if seen.status is Liveness.FAILED:
            found.failed_names.setdefault(theirs.node_id, []).append(member.name)
        if seen.status is Liveness.ALIVE and not is_own and member.host:
            found.addresses.append(str(AgentAddress(member.host, member.port)))
        if _is_managed_agent(member, node):
            managed.append((member.name, seen))
    found.addresses.sort()
    found.superseded_names = _superseded(managed)
    for node_id, all_seen in candidates.items():
        is_own = node_id == ours.node_id
        up = [each.description for each in all_seen if each.status is Liveness.ALIVE]
        conflict = _conflict(node_id, [ours, *up] if is_own else up)
        if conflict:
            found.conflicts[node_id] = conflict
        if not is_own:
            found.nodes[node_id] = max(all_seen, key=lambda seen: _rank(seen, ours.cluster_id))
    return found


def clusters_of(members: Iterable[AgentMember], own: TaggedNode) -> set[str]:
    """Return the ids of all clusters with nodes of this shard among the members.

    A cluster also counts while its nodes are down, unless other nodes run at their addresses.
    """
    nodes = [
        _sighting(member, node)
        for member in members
        if member.status is not AgentStatus.LEFT and (node := node_of(member.tags))
    ]
    own_address = own.description.peer_address
    nodes = [node for node in nodes if node.description.peer_address != own_address]
    alive = [node.description for node in nodes if node.status is Liveness.ALIVE]
    failed = [node.description for node in nodes if node.status is Liveness.FAILED]
    taken = {node.peer_address for node in alive}
    present = alive + [node for node in failed if node.peer_address not in taken]
    return {node.cluster_id for node in present if node.shard == own.description.shard} - {""}


def _superseded(managed: Sequence[tuple[str, Sighting]]) -> list[str]:
    """Return the failed names whose data directory has a later run."""
    latest: dict[str, int] = {}
    for _, seen in managed:
        directory_id = seen.description.directory_id
        latest[directory_id] = max(seen.run, latest.get(directory_id, 0))
    return [
        name
        for name, seen in managed
        if seen.status is Liveness.FAILED and seen.run < latest[seen.description.directory_id]
    ]


def _sighting(member: AgentMember, node: TaggedNode) -> Sighting:
    status = STATES.get(node.state, STATUSES[member.status])
    only_agent_left = status is Liveness.LEFT and node.state is not NodeState.LEFT
    if only_agent_left and not _is_managed_agent(member, node):
        # Only the node's external agent has left, for example with its machine.
        # The node itself has not left, and must not be removed for that.
        status = Liveness.FAILED
    return Sighting(node.description, status, node.run)


def _is_managed_agent(member: AgentMember, node: TaggedNode) -> bool:
    """Tell whether the node has started this agent, which then leaves only when the node leaves."""
    return member.name == gossip_name(node.description.node_id, node.run)


def _rank(sighting: Sighting, cluster_id: str) -> tuple[bool, bool, int, str]:
    """Return the sort key that selects one sighting per node: alive first, then the latest run.

    A new node never hides a live member of this cluster, because it may be meant for another
    cluster.  The directory id breaks ties.
    """
    is_alive = sighting.status is Liveness.ALIVE
    is_member = bool(cluster_id) and sighting.description.cluster_id == cluster_id
    return is_alive, is_alive and is_member, sighting.run, sighting.description.directory_id


def _conflict(node_id: str, up: Sequence[NodeDescription]) -> str:
    """Describe the conflict if nodes with different data directories run under one id, or ""."""
    for one, other in combinations(up, 2):
        # A new node sees all clusters of the pool, and their members may have the same ids.
        cluster_ids = {one.cluster_id, other.cluster_id} - {""}
        if one.directory_id != other.directory_id and len(cluster_ids) <= 1:
            return two_nodes(node_id, one, other)
    return ""
