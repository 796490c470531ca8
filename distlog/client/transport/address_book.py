"""The members that advertise each address, and the rules for trusting an address.  No I/O."""

import copy
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.client.transport.member_name import MemberName
from distlog.client.transport.responses import servers_of
from distlog.client.transport.shards import view_of

# The shortest wait for a probe, while no advertised address is known to be reachable.
PROBE_WAIT_MIN_S = 0.2


class Advertiser(NamedTuple):
    """A member with its advertised address."""

    shard: int
    node_id: str
    address: str


class Responder(NamedTuple):
    """The node that has answered `GetServers`."""

    # The id of the node's own shard; "" while the node is forming.
    cluster_id: str
    node_id: str
    response: log_pb2.GetServersResponse

    @classmethod
    def of(cls, response: log_pb2.GetServersResponse) -> Responder:
        return cls(view_of(response, response.shard).cluster_id, response.node_id, response)

    def is_member(self, cluster_id: str, node_id: str) -> bool:
        """Return whether this is certainly that member."""
        return bool(cluster_id) and (self.cluster_id, self.node_id) == (cluster_id, node_id)

    def mismatch_text(self) -> str:
        """Describe this node for an error, because it has answered instead of the expected one."""
        if not self.cluster_id:
            return f"{self.node_id} answers there, and has not joined a cluster yet"
        return f"{self.node_id} of cluster {self.cluster_id} answers there"


class AddressBook:
    """Shared by the routings and routes of one client and event loop."""

    def __init__(self) -> None:
        self.given: Sequence[str] = ()
        # The id and the members of each shard, by the latest response of the cluster.
        self.cluster_ids: dict[int, str] = {}
        self._listed: dict[int, list[Advertiser]] = {}
        # The addresses that several of these members advertise.
        self.shared: set[str] = set()
        # The member of each name.  Former members stay, so an outdated name still needs a proof.
        self.named: dict[MemberName, Advertiser] = {}
        # The advertised addresses whose latest probe has succeeded.
        self.proven: set[str] = set()
        # Whether an advertised address that was not given has ever been proven.
        self.reaches_advertised = False
        # While `reaches_advertised` is false, a call waits this long for a probe before it tries an
        # entry.  After one such wait has timed out, this is 0, and no call waits.
        self.probe_wait_s = PROBE_WAIT_MIN_S

    def copy(self) -> AddressBook:
        """Return a book with the same contents, for another event loop."""
        book = copy.copy(self)
        book.cluster_ids = dict(self.cluster_ids)
        book._listed = dict(self._listed)
        book.named = dict(self.named)
        book.proven = set(self.proven)
        return book

    def learn(self, response: log_pb2.GetServersResponse) -> None:
        """Store the members of all shards, from a response of the client's cluster."""
        for shard in (CONTROLLER, *(each.shard for each in response.shards)):
            view = view_of(response, shard)
            if view.cluster_id:
                self.cluster_ids[shard] = view.cluster_id
            if view.servers:
                self._listed[shard] = [
                    Advertiser(shard, each.node_id, each.address) for each in servers_of(view)
                ]
        counts = Counter(each.address for each in self.members)
        self.shared = {address for address, count in counts.items() if count > 1}
        for member in self.members:
            self.name(*member)

    def forget(self, shard: int) -> None:
        """Forget the members of a removed shard."""
        self.cluster_ids.pop(shard, None)
        self._listed.pop(shard, None)

    @property
    def members(self) -> list[Advertiser]:
        """The members of all shards whose addresses are known."""
        return [each for members in self._listed.values() for each in members if each.address]

    def name(self, shard: int, node_id: str, address: str) -> MemberName:
        """Return the name of a member whose address is known, and remember its meaning."""
        assert address, "a member without an address has no name"
        member = Advertiser(shard, node_id, address)
        name = MemberName(address)
        if address in self.shared:
            if address not in self.given:
                self.named.setdefault(name, member)
            name = MemberName(address, node_id if shard == CONTROLLER else f"{shard}/{node_id}")
        self.named[name] = member
        return name

    def name_meant_by(self, text: str) -> MemberName:
        """Return the name that a program means by an address, or by a name from an error."""
        return next((name for name in self.named if str(name) == text), MemberName(text))

    def advertiser_at(self, address: str) -> Advertiser | None:
        """Return the member, perhaps a former one, whose name is this address alone."""
        return self.named.get(MemberName(address))

    def is_in_cluster(self, responder: Responder) -> bool:
        """Return whether a node belongs to one of the cluster's shards."""
        return responder.cluster_id == self.cluster_ids.get(responder.response.shard)

    def identifies_cluster(self, response: log_pb2.GetServersResponse) -> bool:
        """Return whether to take the id of shard 0 from a node at an advertised address.

        Usually the given nodes tell that id, but the nodes of a fenced data shard do not.  The
        responder must then be connected to a known data shard, because a cluster that was restored
        from a backup may list the same ids.
        """
        if CONTROLLER in self.cluster_ids or not response.cluster_id:
            return False
        return any(
            server.connected
            for shard in response.shards
            if shard.cluster_id == self.cluster_ids.get(shard.shard)
            for server in shard.servers
        )

    def proves(self, responder: Responder, cluster_id: str, member: Advertiser) -> bool:
        """Return whether the answer from a member's advertised address proves that address."""
        return responder.is_member(cluster_id, member.node_id) and member.address not in self.shared

    def is_entry(self, address: str, responder: Responder) -> bool:
        """Return whether the node at an address may relay calls."""
        if not self.is_in_cluster(responder):
            return False
        return address in self.given or self.is_own_address(address, responder)

    def is_own_address(self, address: str, responder: Responder) -> bool:
        """Return whether only this node advertises the address at which it has answered."""
        member = Advertiser(responder.response.shard, responder.node_id, address)
        return self.advertiser_at(address) == member and address not in self.shared
