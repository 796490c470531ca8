"""What a client knows about the shards of its cluster: their nodes, and the topics on them.

No I/O.  Any node's response to `GetServers` names the nodes of all shards.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakValueDictionary

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.client.transport.member_name import MemberName
from distlog.client.transport.responses import servers_of


class Placement(NamedTuple):
    """The shards of a topic's partitions.  A move changes them, but keeps the topic's id."""

    topic_id: int
    # The shard of each partition.
    shards: tuple[int, ...]
    # When the client asked for it, on the loop's clock.
    asked_at: float = 0.0
    # The limit for a record at that time; 0 if the node has not named it.
    record_size_max: int = 0

    def continues(self, topic_id: int, partition_count: int) -> bool:
        """Tell whether this may be the topic that had this id (0: unknown) and these partitions."""
        return topic_id in (0, self.topic_id) and partition_count <= len(self.shards)


@dataclass
class PlacementLookup:
    """Lets concurrent calls ask for the placement of one topic only once."""

    is_running: bool = False
    # Nobody awaits while holding its lock.  The calls do not wait for a lock instead, because that
    # wakes only one of them in each turn of the event loop.
    ended: asyncio.Condition = field(default_factory=asyncio.Condition)


class KnownShard(NamedTuple):
    """A shard, as the last node that answered sees it."""

    # The id of the shard's own group of nodes; "" if the node does not know it.
    cluster_id: str = ""
    # The members whose addresses are known.
    names: tuple[MemberName, ...] = ()
    has_leader: bool = False
    # Whether that node was a ready one of shard 0.
    is_authoritative: bool = False


class KnownShards:
    """Shared by the routings of one client and event loop."""

    def __init__(self) -> None:
        # By number, including shard 0.  Empty in a cluster that has no data shard.
        self.by_number: dict[int, KnownShard] = {}
        # The shard of each node.
        self.at: dict[MemberName, int] = {}
        # By topic.
        self.placements: dict[str, Placement] = {}
        self.lookups = WeakValueDictionary[str, PlacementLookup]()

    def learn(
        self,
        responder: MemberName,
        response: log_pb2.GetServersResponse,
        name_of: Callable[[int, str, str], MemberName],
    ) -> None:
        """Store a node's response.  `name_of` is `AddressBook.name`."""
        self.at[responder] = response.shard
        listed = {CONTROLLER, *(each.shard for each in response.shards)}
        for number in sorted(listed):
            view = view_of(response, number)
            known = self.by_number.get(number, KnownShard())
            names = tuple(
                name_of(number, each.node_id, each.address)
                for each in servers_of(view)
                if each.address
            )
            self.by_number[number] = KnownShard(
                view.cluster_id or known.cluster_id,
                names or known.names,
                has_leader=any(each.is_leader for each in view.servers),
                is_authoritative=is_authoritative(response),
            )
            self.at.update(dict.fromkeys(names, number))
        if is_authoritative(response):
            for removed in self.by_number.keys() - listed:
                del self.by_number[removed]
                self.placements.clear()

    def expect(self, shards: Iterable[int]) -> None:
        """Note that these shards exist, although no node may have listed them yet."""
        for number in (CONTROLLER, *shards):
            self.by_number.setdefault(number, KnownShard(has_leader=True))

    def names(self, shard: int) -> tuple[MemberName, ...]:
        """Return the names of a shard's members."""
        return self.by_number[shard].names if shard in self.by_number else ()

    def is_removed(self, shard: int) -> bool:
        """Return whether the cluster no longer lists a shard that the client has used."""
        return shard != CONTROLLER and shard not in self.by_number

    def topic_id(self, topic: str) -> int:
        """Return the id in a topic's remembered placement; 0 if there is none."""
        placement = self.placements.get(topic)
        return 0 if placement is None else placement.topic_id

    def seems_down(self, shard: int) -> bool:
        """Return whether the last node that answered knew no leader of a shard."""
        return shard in self.by_number and not self.by_number[shard].has_leader


def is_authoritative(response: log_pb2.GetServersResponse) -> bool:
    """Return whether a ready node of shard 0 has answered.  Other nodes may have an old list."""
    return response.shard == CONTROLLER and not response.problem


def is_unaccepted(response: log_pb2.GetServersResponse) -> bool:
    """Return whether the node is in a data shard's group that is new, refused or retired."""
    return response.shard != CONTROLLER and not response.cluster_id


def view_of(response: log_pb2.GetServersResponse, shard: int) -> log_pb2.GetServersResponse:
    """Return a response with the servers and the cluster id of `shard`, in place of shard 0's."""
    if shard == CONTROLLER:
        return response
    view = log_pb2.GetServersResponse(
        shard=response.shard, problem=response.problem, record_size_max=response.record_size_max
    )
    for each in response.shards:
        if each.shard == shard:
            view.cluster_id = each.cluster_id
            view.servers.extend(each.servers)
    return view
