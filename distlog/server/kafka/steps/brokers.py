"""The members of the cluster as Kafka clients see them.

Each node is a *broker* with a number, a host and a port.
The leader of a shard leads all partitions of that shard, and its term is their leader epoch, plus
an offset for each partition (state/metadata/leader_epochs.py).
Every member stores these partitions, but a topic lists only as many *replicas* as its replication
factor says, because tools compare the number of replicas with the factor.
A cluster without shards is shard 0.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from distlog.base.addresses import host_and_port
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.reads.status import ClusterNodes
from distlog.errors import DistlogError
from distlog.records.block import crc32c
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Parts, Request
from distlog.server.kafka.wire.error_codes import Code

NUMBER_AT_END = re.compile(r"[0-9]+\Z")
BROKER_ID_MAX = (1 << 31) - 1
NO_BROKER_ID = -1
IDS_PER_SHARD = 1000
NO_STATE = "this node has not joined a cluster yet, or is opening its files"
NO_WAY_OUT = "this node has no leader, and knows too few other nodes to send clients there"


@dataclass(frozen=True, slots=True)
class Broker:
    """A node that Kafka clients can reach."""

    broker_id: int
    host: str
    port: int
    rack: str | None = None


class Replicas(NamedTuple):
    """The brokers that each partition of a topic lists."""

    # The leader comes first.
    ids: list[int]
    in_sync_ids: list[int]
    offline_ids: list[int]


@dataclass(frozen=True, slots=True)
class Brokers:
    """All members of one shard by their numbers."""

    # Members with a known address for Kafka clients.
    reachable: tuple[Broker, ...]
    # The numbers of all members, and of the members with a connection to this node.
    ids: tuple[int, ...]
    connected_ids: tuple[int, ...]
    # The leader of every partition; NO_BROKER_ID: it is unknown, or has no address for Kafka
    # clients.
    leader_id: int
    term: int
    # The node to which clients send administrative requests: the leader.  If there is no leader,
    # this node is named, and waits for the election, unless it is cut off.
    controller_id: int = NO_BROKER_ID
    # Members that were reachable some seconds ago.
    lost: tuple[Broker, ...] = ()
    # Whether any member serves consumers as a follower.  Topics then list all members, because the
    # Java client reads only from listed replicas.
    has_follower_reads: bool = False

    def replica_count(self, replication_factor: int) -> int:
        """Return how many replicas a topic lists.  A topic with the factor 0 lists all members."""
        if self.has_follower_reads or not replication_factor:
            return len(self.ids)
        return min(replication_factor, len(self.ids))

    def replicas(self, replication_factor: int) -> Replicas:
        """Return the replicas of a topic: the leader, then connected members, then the others."""
        connected = self.connected_ids
        ranked = sorted(self.ids, key=lambda each: (each != self.leader_id, each not in connected))
        listed = ranked[: self.replica_count(replication_factor)]
        return Replicas(
            listed,
            [each for each in listed if each in connected],
            [each for each in listed if each not in connected],
        )

    @property
    def partition_code(self) -> int:
        """The error of every partition."""
        return Code.LEADER_NOT_AVAILABLE if self.leader_id == NO_BROKER_ID else Code.NONE


NO_BROKERS = Brokers((), (), (), NO_BROKER_ID, 0)


class ShardBrokers(dict[int, Brokers]):
    """The brokers of each shard.  A shard that this node does not know has none."""

    def __missing__(self, shard: int) -> Brokers:
        return NO_BROKERS

    @property
    def knows_leader(self) -> bool:
        """Whether this node knows the leader of any shard."""
        return any(brokers.leader_id != NO_BROKER_ID for brokers in self.values())

    def replica_count(self, placement: Iterable[int], replication_factor: int) -> int:
        """Return how many replicas all partitions of a topic can list.

        Terraform cannot read a topic whose partitions differ in that number.
        """
        counts = (self[each].replica_count(replication_factor) for each in set(placement))
        return min(filter(None, counts), default=0)


def brokers_of(
    nodes: ClusterNodes, node_id: str, listener: int = 0, ids: Mapping[str, int] | None = None
) -> Brokers:
    """Return the members of a shard as brokers.

    Args:
        node_id: The id of this node.  Another node with the same address is left out: it listens
            on the loopback of its own machine, so the client cannot reach it.
        listener: The index of the client's listener.  The client gets every node's address with
            that index.
        ids: The broker id of each member, in a cluster with shards.
    """
    ids = ids or broker_ids(node.node_id for node in nodes.members)
    addresses = {}
    for node in nodes.members:
        listed = (node.kafka_address or node.lost_kafka_address).split(",")
        addresses[node.node_id] = listed[listener] if listener < len(listed) else ""
    reachable: list[Broker] = []
    lost: list[Broker] = []
    for node in nodes.members:
        name = node.node_id
        text = addresses[name]
        address = host_and_port(text)
        if address is not None and (name == node_id or text != addresses.get(node_id)):
            broker = Broker(ids[name], *address, node.rack or None)
            if node.kafka_address:
                reachable.append(broker)
            else:
                lost.append(broker)
    reached = {broker.broker_id for broker in reachable}
    leader_id = ids[nodes.leader_id] if ids.get(nodes.leader_id) in reached else NO_BROKER_ID
    own_id = ids[node_id] if ids.get(node_id) in reached else NO_BROKER_ID
    return Brokers(
        reachable=tuple(reachable),
        ids=tuple(ids.values()),
        connected_ids=tuple(ids[node.node_id] for node in nodes.members if node.connected),
        leader_id=leader_id,
        term=nodes.term,
        controller_id=own_id if leader_id == NO_BROKER_ID else leader_id,
        lost=tuple(lost),
        has_follower_reads=any(node.rack or node.spreads_reads for node in nodes.members),
    )


def broker_ids(node_ids: Iterable[str]) -> dict[str, int]:
    """Return the broker id of each node: the number at the end of its name, such as 1 for n1.

    If a name has no number, or two names have the same number, every node gets a checksum of its
    name instead.  All nodes compute the same ids.
    """
    names = sorted(node_ids)
    matches = [NUMBER_AT_END.search(name) for name in names]
    numbers = [int(match[0]) for match in matches if match]
    has_own_numbers = len(set(numbers)) == len(names)
    if not has_own_numbers or max(numbers, default=0) > BROKER_ID_MAX:
        numbers = []
        for name in names:
            number = crc32c(name.encode()) & BROKER_ID_MAX
            while number in numbers:
                number = (number + 1) & BROKER_ID_MAX
            numbers.append(number)
    return dict(zip(names, numbers, strict=True))


def ids_by_shard(shards: Mapping[int, ClusterNodes]) -> dict[int, dict[str, int]]:
    """Return the broker ids of all shards, such as 2001 for the node s2n1 of shard 2.

    If two nodes would get the same id, the one of the higher shard takes the next free id.
    So a new shard never changes the ids of shard 0.
    """
    taken: set[int] = set()
    found: dict[int, dict[str, int]] = {}
    for shard in sorted(shards):
        found[shard] = {}
        for name, own in broker_ids(each.node_id for each in shards[shard].members).items():
            number = (IDS_PER_SHARD * shard + own) & BROKER_ID_MAX
            while number in taken:
                number = (number + 1) & BROKER_ID_MAX
            taken.add(number)
            found[shard][name] = number
    return found


def own_ids(context: KafkaContext) -> dict[str, int]:
    """Return the broker ids of this node's shard.  Raises NoLeader while the node has no state."""
    return ids_by_shard(context.log.nodes_by_shard())[context.log.shards.number]


def all_brokers(context: KafkaContext, listener: int = 0) -> ShardBrokers:
    """Return the members of all shards as this node knows them; none while it has no state.

    Pass `request.caller.listener` if the response contains addresses or a leader.
    Shard 0 names the controller.
    """
    log = context.log
    try:
        shards = log.nodes_by_shard()
    except DistlogError:
        return ShardBrokers()
    own = log.shards.number
    found = ShardBrokers()
    for shard, ids in ids_by_shard(shards).items():
        # Nodes of different shards may have the same name.
        node_id = context.node_id if shard == own else ""
        found[shard] = brokers_of(shards[shard], node_id, listener, ids)
    controller = found[CONTROLLER]
    if log.is_cut_off and controller.leader_id == NO_BROKER_ID:
        found[CONTROLLER] = replace(controller, controller_id=_other_broker_id(found, own))
    if found[CONTROLLER].controller_id == NO_BROKER_ID:
        found[CONTROLLER] = replace(controller, controller_id=found[own].controller_id)
    return found


def _other_broker_id(shards: ShardBrokers, own: int) -> int:
    """Return a broker that may reach a leader although this node is cut off, or NO_BROKER_ID."""
    leaders = [each.leader_id for each in shards.values() if each.leader_id != NO_BROKER_ID]
    listed = [each.broker_id for each in shards[own].reachable]
    lost = [each for each in listed if each not in shards[own].connected_ids]
    return next(iter(lost + leaders), shards[own].controller_id)


def is_dead_end(context: KafkaContext, shards: ShardBrokers) -> bool:
    """Tell whether this node is cut off, and its list of brokers would trap a client.

    librdkafka forgets every broker that a response leaves out.  A node that has started while it
    was cut off does not know the addresses of the others.
    """
    if not context.log.is_cut_off:
        return False
    own = shards[context.log.shards.number]
    return not shards.knows_leader and len(own.reachable) < len(own.ids)


def known_brokers(context: KafkaContext, listener: int = 0) -> Brokers:
    """As `all_brokers`, but return only this node's shard."""
    return all_brokers(context, listener)[context.log.shards.number]


def hang_up(context: KafkaContext, request: Request, problem: str) -> Parts:
    """Close the connection instead of giving a wrong list of brokers or topics, and log why.

    Clients take a closed connection for a restart, and ask another node.
    """
    context.refused(request.caller, "no_state", problem)
    request.closes_connection = True
    return ()


def cluster_id_of(context: KafkaContext) -> str:
    """Return the id that clients see, which is that of shard 0; "" while this node has no state."""
    try:
        return context.log.shards.cluster_id
    except DistlogError:
        return ""
