"""Routing: the nodes of a shard, and its leader.

A new client asks only one node (`GetServers`), so that many clients do not connect to all nodes.
It remembers the leader until a node refuses a call or does not answer.
Then it follows the hint in the refusal, or asks all known nodes at once.
The majority decides, because a partitioned node may still name itself.

A client talks to one cluster: the cluster of most nodes at its given addresses.
So it ignores a node that lost its disk and formed a new cluster.

Before a node gets a call, the client checks three things:

    the cluster is *identified*   once, by the nodes at the given addresses
    a node is *verified*          if it was known to be in that cluster within POLL_AGE_MAX_S
    a connection is *confirmed*   if a node of that cluster has answered on it (`NodePool`)

Each shard has a routing of its own (`of_shard`).  The client's first routing is that of shard 0,
whichever nodes it was given.  All routings share one NodePool.  `retries` repeats calls.
"""

import asyncio
import contextlib
import itertools
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from random import Random
from typing import NoReturn

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.client.transport.address_book import Advertiser, Responder
from distlog.client.transport.attempts import (
    RetryListener,
    RetryPauses,
    first_contact_error,
    read_error,
)
from distlog.client.transport.channel import CallFailed, NoRoute
from distlog.client.transport.member_name import MemberName
from distlog.client.transport.nodes import NodePool, RemoteNode, check_address
from distlog.client.transport.responses import leader_of, normalized_address, servers_of
from distlog.client.transport.shards import (
    KnownShard,
    KnownShards,
    is_authoritative,
    is_unaccepted,
    view_of,
)
from distlog.client.transport.shared_calls import SharedCalls
from distlog.client.values import Server
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    NoLeader,
    NotLeader,
    RecordTooLarge,
    ShardUnavailable,
    Unreachable,
    UpgradeNeeded,
    causes,
)

logger = logging.getLogger("distlog.client.routing")

ADDRESS_COUNT_MAX = 64
# Every node accepts gRPC messages of this size.  An error that names a limit of at least this size
# is about messages; the limit for records is usually lower.
MESSAGE_SIZE_MIN = 12 << 20
# The timeout of a call that a node answers without asking other nodes.
ASK_TIMEOUT_S = 1.0
# For this long after such a timeout, or after a failed read, reads begin at another node.
AVOID_S = 30.0
# The timeout of one attempt.  A commit takes milliseconds in a healthy cluster.
ATTEMPT_TIMEOUT_S = 5.0
# The interval at which a client in use refreshes the list of nodes.
POLL_INTERVAL_S = 0.8
# The longest interval between the refreshes of an idle client.
POLL_INTERVAL_MAX_S = 30.0
# After this time without a refresh, the next call refreshes first: the addresses may belong to
# another cluster by now.
POLL_AGE_MAX_S = 4.0
# The timeout of a refresh.
POLL_TIMEOUT_S = 3.0
# The pause after a refresh is this multiple of its duration, so that hundreds of clients do not
# overload a busy node.
POLL_PAUSE_FACTOR = 20.0
# The longest such pause of a client in use.
POLL_PAUSE_MAX_S = 3.0

# A member, or whichever node answers at an address.
NameOrAddress = MemberName | str
# When each node last failed to serve some kind of read, on the loop's clock.
FailureTimes = dict[MemberName, float]


class Routing:
    """The known nodes and the presumed leader; shared by all calls of one client."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        retry_pause_s: float,
        random: Random | None,
        on_retry: RetryListener | None = None,
        pool: NodePool | None = None,
    ) -> None:
        """Check the addresses, without connecting.

        `RetryPauses` explains `retry_pause_s`, `random` and `on_retry`.

        Args:
            addresses: host:port of at least one node, which names the other nodes.
        """
        if not addresses or len(addresses) > ADDRESS_COUNT_MAX:
            raise InvalidRequest("addresses", f"1 to {ADDRESS_COUNT_MAX} of HOST:PORT are needed")
        for address in addresses:
            check_address(address)
        self._given = tuple(dict.fromkeys(addresses))
        self._given_names = tuple(map(MemberName, self._given))
        # For the titles in errors: a member's id, and the node that has announced its address.
        self._announced_by: dict[MemberName, tuple[str, MemberName]] = {}
        # The members that the nodes announce; empty until one has answered.
        self._announced: tuple[MemberName, ...] = ()
        # The presumed leader; None if unknown.
        self._leader_name: MemberName | None = None
        # The latest result of `leader`; None after a failure.
        self._leader: RemoteNode | None = None
        # The group of nodes that this routing talks to; "" until a node has answered.  The id stays
        # if another group replaces the shard, whereas `book` and `shards` follow the latest answer.
        self.cluster_id = ""
        # The names for which a node of another cluster answered last, with the id of that cluster.
        self._foreign: dict[MemberName, str] = {}
        # Whether the cluster is identified: by one node's conclusive answer, or by asking all.
        self._is_identified = False
        # When each node was last known to be in the cluster, on the loop's clock.  Either it
        # answered, or another member reported a connection to it.  This proves no address: the
        # pool does that for each connection.
        self._verified: dict[MemberName, float] = {}
        # When each node last let `GetServers` time out, on the loop's clock.
        self._silent_at: dict[MemberName, float] = {}
        # The questions that every reader would otherwise ask before it opens its stream.
        self._shared = SharedCalls()
        self.pool = pool or NodePool()
        self.book = self.pool.book
        self.book.given = self._given
        self.lines = self.pool.lines
        self.attempt_s = ATTEMPT_TIMEOUT_S
        self._retry_pause_s = retry_pause_s
        self._random = random
        self._on_retry = on_retry
        # Refreshes the list of nodes, from the first use on.
        self._polling: asyncio.Task[None] | None = None
        # Set by each use of a node.
        self._use = asyncio.Event()
        # The reason why the last answering node is not ready; "": it is ready.
        self._node_problem = ""
        # The largest record that the nodes accept, in bytes; 0: unknown.
        self._record_size_max = 0
        # Whether a node of the cluster has ever answered.
        self.has_answered = False
        # The number of this routing's shard.
        self.shard = CONTROLLER
        self.shards = KnownShards()
        # The routing of shard 0; None in that routing itself.
        self._controller: Routing | None = None
        # In the routing of shard 0: those of the data shards that were used.
        self._data_shards: dict[int, Routing] = {}

    def copy(self, on_retry: RetryListener) -> Routing:
        """Return a routing to the same cluster with its own connections, for another event loop."""
        copy = Routing(
            self._given,
            retry_pause_s=self._retry_pause_s,
            random=self._random,
            on_retry=on_retry,
            pool=self.pool.copy(),
        )
        copy._announced = self._announced
        copy.cluster_id = self.cluster_id
        copy.has_answered = self.has_answered
        copy.shards.by_number.update(self.shards.by_number)
        copy.shards.at.update(self.shards.at)
        return copy

    def of_shard(self, shard: int) -> Routing:
        """Return the routing of a shard.  It is closed with the routing of shard 0."""
        controller = self._controller or self
        if shard == CONTROLLER:
            return controller
        if shard not in controller._data_shards:
            routing = Routing(
                self._given,
                retry_pause_s=self._retry_pause_s,
                random=self._random,
                on_retry=self._on_retry,
                pool=self.pool,
            )
            routing._bind_to_shard(shard, controller)
            controller._data_shards[shard] = routing
        return controller._data_shards[shard]

    def _bind_to_shard(self, shard: int, controller: Routing) -> None:
        """Make this new routing that of a data shard, with all that `controller` knows of it."""
        known = controller.shards.by_number.get(shard, KnownShard())
        self.shard = shard
        self.shards = controller.shards
        self.cluster_id = known.cluster_id
        self.has_answered = controller.has_answered
        self._announced = known.names
        self._is_identified = True
        self._controller = controller

    async def shard_numbers(self) -> list[int]:
        """Ask for the shards, and return their numbers.  Raises the errors of `ask_all`."""
        await self.of_shard(CONTROLLER).ask_all()
        return sorted(self.shards.by_number) or [CONTROLLER]

    @property
    def names(self) -> tuple[MemberName, ...]:
        """Every known node, the given ones first.  A data shard has only its own."""
        if self.shard != CONTROLLER:
            return tuple(dict.fromkeys((*self._announced, *self.shards.names(self.shard))))
        return tuple(dict.fromkeys((*self._given_names, *self._announced)))

    @property
    def names_text(self) -> str:
        """The `names`, for an error."""
        return ", ".join(map(str, self.names))

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses in the `names`, each once."""
        return tuple(dict.fromkeys(name.address for name in self.names))

    def name_of(self, node_id: str, address: str) -> MemberName:
        """Return the name of a member of this shard, whose address must be known."""
        return self.book.name(self.shard, node_id, address)

    def node(self, name: MemberName) -> RemoteNode:
        """Return the node with this name."""
        node = self._node(name)
        self._note_use()
        return node

    async def node_meant_by(self, address: str) -> RemoteNode:
        """Return the node that a program means by an address.

        That is the member which advertises the address, unless the address was given.
        Raises Unreachable if a node of another cluster answers at the address of a former member,
        or if several members advertise the address and none of them answers there.
        """
        node = self.pool.at(address)
        self._note_use()
        if address in self._given:
            return node
        await self.learn_addresses()
        if self._announced and not self.cluster_id:
            # The given nodes may be fenced.  The announced ones then identify the cluster.
            with contextlib.suppress(DistlogError):
                await self.ask_all()
        members = [each for each in self.book.members if each.address == address]
        if len(members) > 1:
            node_id = (await self._get_servers(address)).node_id
            members = [each for each in members if each.node_id == node_id]
            if not members:
                raise Unreachable(address, f"another node answers there, {node_id}")
        if members:
            return self.node(self.book.name(*members[0]))
        return await self._successor_at(address) if self.book.advertiser_at(address) else node

    async def _successor_at(self, address: str) -> RemoteNode:
        """Return the node at the address of a former member.

        Raises Unreachable if that node belongs to another cluster.
        """
        response = await self.of_shard(CONTROLLER)._get_servers(address)
        responder = Responder.of(response)
        if responder.cluster_id and not self.book.is_in_cluster(responder):
            raise Unreachable(address, responder.mismatch_text())
        successor = Advertiser(response.shard, responder.node_id, address)
        return self.pool.member(responder.cluster_id, successor)

    def _note_use(self) -> None:
        self._use.set()
        if self._polling is None or self._polling.done():
            self._polling = asyncio.create_task(self._poll_for_ever())

    def _node(self, target: NameOrAddress) -> RemoteNode:
        controller = self._controller or self
        name = _as_name(target)
        member = self.book.named.get(name) if isinstance(target, MemberName) else None
        chooses_cluster = not self.cluster_id and name in self._given_names
        if member is None or chooses_cluster:
            node = self.pool.at(name.address)
        else:
            # A routing stays with its group of nodes, even if another one replaces the shard.
            own_id = self.cluster_id if member.shard == self.shard else ""
            node = self.pool.member(own_id or self.book.cluster_ids.get(member.shard, ""), member)
            node.name = name
            if not node.is_in_process:
                node.title = controller._title_of(name)
        if self.shard != CONTROLLER and self.shards.at.get(name) == self.shard:
            node.title = f"{name} of shard {self.shard}"
        has_shards = self.shards.by_number or controller._data_shards
        connections = self.pool.connections_at(node.address)
        connections.assumes_no_shards = controller.has_answered and not has_shards
        return node

    def _title_of(self, name: MemberName) -> str:
        if name in self._given_names or name not in self._announced_by:
            return str(name)
        node_id, announcer = self._announced_by[name]
        return f"{name}, the --advertise address of {node_id} according to {announcer}"

    async def verified_node(
        self, name: MemberName, *, is_idle: bool = False, prefer: str = ""
    ) -> RemoteNode:
        """Return a node after checking that it belongs to the cluster and shard.

        Open a stream to it before the next await.  Raises the errors of `servers`.

        Args:
            is_idle: The call is periodic, and does not count as a use of the client.
            prefer: The program's choice.  A given address then means the node that answers there.
        """
        try:
            return await self._verify(name, is_idle, prefer)
        except Unreachable as error:
            if not prefer or prefer in self._given or self.has_answered:
                raise
            problem = (
                f"{error.problem}; prefer={prefer!r} was not tried, because only the client's own "
                "addresses identify its cluster, so add it to them"
            )
            raise Unreachable(error.addresses, problem) from None

    async def _verify(self, name: MemberName, is_idle: bool, prefer: str) -> RemoteNode:
        await self._identify_cluster()
        is_given = name in self._given_names
        if self.shard == CONTROLLER and not self.cluster_id and not is_given:
            await self.ask_all()
        target: NameOrAddress = name
        if is_given and name.address == prefer and self.shard_at(prefer) in (None, self.shard):
            target = prefer
        node = self._node(target)
        now = asyncio.get_running_loop().time()
        is_stale = name not in self._verified or now - self._verified[name] > POLL_AGE_MAX_S
        if is_stale or not self.pool.is_confirmed(node):
            await self._shared.run(("verify", target), partial(self.servers, target))
            node = self._node(target)
        if self.shards.by_number and not self._may_be_own(name):
            problem = f"it is not a node of shard {self.shard}"
            if self._node_problem:
                problem += f"; a node says: {self._node_problem}"
            raise Unreachable(str(name), problem)
        # A stream opens without waiting, so its token and its connection must be ready.
        await self.pool.login.renew()
        if node.route is not None:
            try:
                await node.route.prepare_stream()
            except CallFailed as failure:
                raise read_error(failure, node.title) from None
        if not is_idle:
            self._note_use()
        return node

    def shard_at(self, address: str) -> int | None:
        """Return the shard of the node that answers at a given address; None if unknown."""
        responder = self.pool.connections_at(address).last_responder
        return responder.response.shard if responder else self.shards.at.get(MemberName(address))

    def _may_be_own(self, name: MemberName) -> bool:
        """Return False if a node is known to be in another shard."""
        return self.shards.at.get(name, self.shard) == self.shard

    def with_shard_named(self, error: DistlogError) -> DistlogError:
        """Return ShardUnavailable for an outage in a cluster with shards; otherwise `error`."""
        if not self.shards.by_number:
            return error
        if type(error) is Unreachable:
            problem = f"no answer from {error.addresses}: {error.problem}"
        elif type(error) is NoLeader:
            # A shard that has a leader refuses in the same way while it is closed.
            problem = error.problem
        else:
            return error
        return ShardUnavailable(problem, self._retry_pause_s, self.shard)

    def verify_again(self) -> None:
        """Check each node's cluster id before its next use: it may return in a new cluster."""
        self._verified.clear()

    def retry_pauses(self) -> RetryPauses:
        return RetryPauses(self._retry_pause_s, self._random, self._on_retry)

    async def close(self) -> None:
        self.pool.is_closed = True
        if not self.pool.is_of_this_loop:
            # The connections belonged to a loop that has ended, and ended with it.
            return
        await self.pause_polling()
        await self.pool.close()

    async def pause_polling(self) -> None:
        """End the tasks that refresh the nodes of all shards, until the next use."""
        for routing in (self, *self._data_shards.values()):
            if routing._polling is not None:
                routing._polling.cancel()
                await asyncio.gather(routing._polling, return_exceptions=True)

    # --- The nodes ---

    async def _poll_for_ever(self) -> None:
        """Keep refreshing the announced members.

        The client then survives the replacement of all nodes that it was given.
        """
        pauses = PollPauses(self._use)
        doubts_leader = False
        # The polls skip a member that no entry could reach, until a node reports it as connected.
        # Each failed poll gives up the entry's connection, and so moves the readers on it.
        unreached: set[MemberName] = set()
        now = asyncio.get_running_loop().time
        for turn in itertools.count():
            await pauses.wait()
            present = [each for each in self._announced if each not in unreached]
            names = present or self._announced or self._given_names
            # Ask the leader, which has the newest configuration, unless it was silent or cut off
            # last time: it may have lost its leadership.
            leader = None if doubts_leader else self._leader_name
            began_at = now()
            members: list[Server] = []
            asked = leader or names[turn % len(names)]
            try:
                response = await self._get_servers(asked, POLL_TIMEOUT_S)
                members = self._record_response(asked, response)
                self._announce([members])
                doubts_leader = not _reaches_leader(members)
            except InvalidRequest:
                # The next call asks all nodes, and raises the error.
                self._leader_name = None
                self._verified.clear()
            except DistlogError:
                doubts_leader = leader is not None
                if leader in self._foreign:
                    self._leader_name = None
            # Behind a balancer, the next connection may lead to a healthy node, so ask again soon.
            has_lost_entry = not members and self.pool.members and not self.book.proven
            pauses.poll_s = 0.0 if has_lost_entry else now() - began_at
            if has_lost_entry:
                unreached.add(asked)
            unreached -= self._connected_names(members)
            await self._leave_lost_nodes(members)

    def _connected_names(self, members: Sequence[Server]) -> set[MemberName]:
        return {
            self.name_of(each.node_id, each.address)
            for each in members
            if each.is_connected and each.address
        }

    async def _leave_lost_nodes(self, members: Sequence[Server]) -> None:
        """Move readers away from a node that is frozen, or cut off from its working cluster.

        At the end of a log, such a node looks like an idle one.
        """
        if all(each.is_connected for each in members) or not _reaches_leader(members):
            return
        # Any other address may be a second name of the missing member.
        connected = self._connected_names(members)
        for node in (*self.pool.nodes.values(), *self.pool.members.values()):
            # A member may be connected to its cluster, while the entry of a stream is frozen.
            is_safe = node.name in connected and node.route is None
            if not node.readers or is_safe or not self._may_be_own(node.name):
                continue
            is_lost = node.name not in connected and await self._is_lost(node)
            for stream, leave in list(node.readers.items()):
                # Behind a load balancer, another node answers on a new connection.
                if is_lost or node.connections.has_given_up(stream):
                    leave()

    async def _is_lost(self, node: RemoteNode) -> bool:
        try:
            response = await self._get_servers(node.address if node.route is None else node.name)
        except DistlogError as error:
            return isinstance(error, Unreachable)
        return not _reaches_leader(servers_of(response))

    def _announce(self, answers: Sequence[Sequence[Server]]) -> None:
        announced: dict[MemberName, None] = {}
        now = asyncio.get_running_loop().time()
        for server in (server for servers in answers for server in servers if server.address):
            name = self.name_of(server.node_id, server.address)
            announced[name] = None
            # The address of a disconnected member may belong to another cluster by now.
            if server.is_connected:
                self._verified[name] = now
                self._foreign.pop(name, None)
        self._announced = tuple(announced)[:ADDRESS_COUNT_MAX] or self._announced

    # --- The leader ---

    async def leader(self, *, is_idle: bool = False) -> RemoteNode:
        """Return the presumed leader.  Raises NoLeader or Unreachable: retry after a pause.

        `verified_node` explains `is_idle`.
        """
        try:
            await self._identify_cluster()
            name = self._leader_name or await self._find_leader()
            self._leader = await self.verified_node(name, is_idle=is_idle)
        except DistlogError as error:
            raise self.with_shard_named(error) from None
        return self._leader

    def leader_in(self, answers: Sequence[Sequence[Server]]) -> MemberName | None:
        """Return the leader according to most answers; None if none names a leader."""
        leader = leader_of(answers)
        return self.name_of(leader.node_id, leader.address) if leader else None

    def known_leader(self) -> RemoteNode | None:
        """Return the leader if it was verified recently, otherwise None."""
        polling = self._polling
        verified_at = self._verified.get(self._leader_name) if self._leader_name else None
        if polling is None or polling.done() or verified_at is None or self.pool.login.is_due:
            return None
        self.pool.check_use()
        if polling.get_loop().time() - verified_at > POLL_AGE_MAX_S:
            return None
        self._use.set()
        node = self._leader
        if node is None or node.name != self._leader_name or not self.pool.is_confirmed(node):
            return None
        return node

    def note_answer(self, node: RemoteNode) -> None:
        """Note that a verified node has answered, so that the next call needs no new check."""
        if node.name in self._verified:
            self._verified[node.name] = asyncio.get_running_loop().time()

    async def _find_leader(self) -> MemberName:
        answers = await self.ask_all()
        self._leader_name = self.leader_in(answers)
        if not self._leader_name:
            nodes = "1 node" if len(answers) == 1 else f"{len(answers)} nodes"
            problem = f"{nodes} answered and none knows a leader"
            if self._node_problem:
                problem += f"; one of them says: {self._node_problem}"
            raise NoLeader(problem=problem, retry_delay_s=self._retry_pause_s)
        return self._leader_name

    async def switch_leader(self) -> bool:
        """Ask all nodes for the leader, and switch to that node if it confirms that it leads.

        Otherwise keeps the presumed leader, and returns False.  Raises the errors of `ask_all`.
        """
        name = self.leader_in(await self.ask_all())
        if not name or self.leader_in([await self.servers(name)]) != name:
            return False
        self._leader_name = name
        return True

    def correct_size_limit(self, error: DistlogError) -> None:
        """Change an error that names gRPC's limit for messages, to name the limit for records."""
        if isinstance(error, RecordTooLarge) and error.size_max >= MESSAGE_SIZE_MIN:
            error.size_max = self.record_size_max(error.size_max)

    def note_failure(self, error: DistlogError) -> None:
        """Forget the leader after a failed write, or take the new leader from the refusal."""
        self._leader = None
        self._leader_name = None
        if isinstance(error, NotLeader):
            address = normalized_address(error.leader_address)
            if address and (address in self.book.shared or self._may_be_own(MemberName(address))):
                self._leader_name = self.name_of(error.leader_id, address)
        if self._leader_name:
            self._verified[self._leader_name] = asyncio.get_running_loop().time()

    def record_size_max(self, otherwise: int) -> int:
        """Return the nodes' limit for records; `otherwise` if it is lower or no limit is known."""
        return min(self._record_size_max or otherwise, otherwise)

    async def _identify_cluster(self) -> None:
        """Identify the cluster and its leader, at the first use.

        Asks one node, and then all nodes if that response is not conclusive.
        Raises the errors of `ask_all`.
        """
        if self._is_identified or len(self._given) == 1:
            return
        address = self._given[0]
        response = await self._get_servers_even_if_busy(address)
        if self._is_identified:
            # A concurrent call has identified the cluster meanwhile.
            return
        if not self._is_conclusive(response):
            await self.ask_all()
            return
        servers = self._record_response(MemberName(address), response)
        self._announce([servers])
        self._leader_name = self.leader_in([servers])
        self._is_identified = True

    async def _get_servers_even_if_busy(self, address: str) -> log_pb2.GetServersResponse:
        """Ask a node, with a longer timeout if it is connected but busy.

        Returns an empty response if the node is unreachable.
        """
        asked = asyncio.ensure_future(self._get_servers(address, POLL_TIMEOUT_S))
        try:
            await asyncio.wait([asked], timeout=ASK_TIMEOUT_S)
            if asked.done() or self.pool.connections_at(address).is_ready:
                return await asked
        except DistlogError:
            pass
        finally:
            asked.cancel()
        return log_pb2.GetServersResponse()

    def _is_conclusive(self, response: log_pb2.GetServersResponse) -> bool:
        """Return whether one node's response is enough to identify the cluster and its leader.

        The node must be connected to the leader, to a majority of the members, and to a majority of
        the given addresses.  This excludes a partitioned node, and a node that lost its disk and
        formed a new cluster.
        """
        servers = servers_of(response)
        connected = {server.address for server in servers if server.is_connected}
        return (
            any(each.is_leader and each.address and each.is_connected for each in servers)
            and 2 * len(connected) > len(servers)
            and 2 * len(connected.intersection(self._given)) > len(self._given)
        )

    async def ask_all(self) -> list[list[Server]]:
        """Ask all nodes for the members, and return their responses.

        Returns as soon as a majority agrees on a leader, or all nodes have answered.
        Raises Unreachable if no node of the cluster answers, and InvalidRequest if the addresses
        belong equally to two clusters.  Raises UpgradeNeeded if a node is too old, unless the
        others name a leader.
        """
        answers, errors = await self._ask(self._announced)
        if not answers:
            answers, errors = await self._ask(self._last_resort())
        if not any(answers):
            self.pool.drop_foreign_connections()
        for error in errors:
            if isinstance(error, UpgradeNeeded) and not leader_of(answers):
                raise error
        if not answers:
            self._check_shard()
            problems = dict.fromkeys(str(getattr(error, "problem", error)) for error in errors)
            raise Unreachable(addresses=self.names_text, problem="; ".join(problems))
        self._is_identified = True
        self._announce(answers)
        return answers

    def _last_resort(self) -> Sequence[str]:
        """Return the addresses to ask if no announced node answers.  Any shard knows the others."""
        others = (self.shards.names(number) for number in self.shards.by_number)
        # Only the given addresses choose the cluster.
        names = itertools.chain(*others) if self.of_shard(CONTROLLER).cluster_id else ()
        return tuple(dict.fromkeys((*self._given, *(name.address for name in names))))

    async def get_first_answer(self) -> None:
        """Get a first answer from any node.  Raises the errors of `ask_all`."""
        await self._identify_cluster()
        if not self.has_answered:
            self._leader_name = self.leader_in(await self.ask_all())

    async def learn_addresses(self) -> None:
        """Learn the other nodes once, so that the client can continue without the given nodes."""
        if not self._announced:
            with contextlib.suppress(DistlogError):
                await self._shared.run("learn", self.ask_all)

    async def _ask(
        self, targets: Sequence[NameOrAddress]
    ) -> tuple[list[list[Server]], list[DistlogError]]:
        self.pool.check_use()
        answers: dict[MemberName, log_pb2.GetServersResponse] = {}
        errors: list[DistlogError] = []
        votes: Counter[str] = Counter()

        async def ask(target: NameOrAddress) -> tuple[MemberName, log_pb2.GetServersResponse]:
            return _as_name(target), await self._get_servers(target)

        asked = [asyncio.ensure_future(ask(target)) for target in targets]
        try:
            for answered in asyncio.as_completed(asked):
                try:
                    name, response = await answered
                except DistlogError as error:
                    errors.append(error)
                    continue
                answers[name] = response
                votes.update(
                    server.id for server in response.servers if server.is_leader and server.rpc_addr
                )
                # If the nodes belong to several clusters, wait for all answers.
                clusters = {each.cluster_id for each in answers.values() if each.cluster_id}
                is_one_cluster = bool(self.cluster_id) or len(clusters) <= 1
                has_majority = any(2 * count > len(targets) for count in votes.values())
                if is_one_cluster and has_majority:
                    break
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        self._choose_cluster(answers, is_complete=len(answers) == len(targets))
        servers = []
        for name, response in answers.items():
            try:
                servers.append(self._record_response(name, response))
            except Unreachable as error:
                errors.append(error)
        return servers, errors

    def _choose_cluster(
        self, answers: Mapping[MemberName, log_pb2.GetServersResponse], *, is_complete: bool
    ) -> None:
        """Choose the cluster with the most answering nodes, unless a cluster is already chosen.

        On a tie, raises InvalidRequest if all nodes have answered, and otherwise Unreachable, since
        the missing answers may decide.
        """
        nodes = {response.cluster_id: name for name, response in answers.items()}
        counts = Counter(
            response.cluster_id for response in answers.values() if response.cluster_id
        )
        if self.cluster_id or not counts:
            return
        (chosen, count), *others = counts.most_common(2)
        if others and others[0][1] == count:
            other = others[0][0]
            problem = (
                f"{nodes[other]} belongs to cluster {other}, and {nodes[chosen]} to {chosen}: list "
                "nodes of one cluster"
            )
            if is_complete:
                raise InvalidRequest("addresses", problem)
            raise Unreachable(addresses=self.names_text, problem=problem)
        self.cluster_id = chosen

    async def servers(self, target: NameOrAddress) -> list[Server]:
        """Return the members as a node sees them.

        Raises the node's refusal, or Unreachable if the node is silent or in another cluster.
        Raises InvalidRequest if all known nodes belong to other clusters.
        """
        try:
            response = await self._get_servers(target)
        except Unreachable:
            self._check_shard()
            raise
        name = _as_name(target)
        if not (self.cluster_id or name in self._given_names or name in self.book.named):
            raise Unreachable(str(name), "no node at the given addresses knows its cluster yet")
        return self._record_response(name, response)

    async def _get_servers(
        self, target: NameOrAddress, timeout_s: float = ASK_TIMEOUT_S
    ) -> log_pb2.GetServersResponse:
        """Ask a node.  For a lost member, a node of another cluster at its address may answer."""
        name = _as_name(target)
        node = self._node(target)
        now = asyncio.get_running_loop().time
        began_at = now()
        response: log_pb2.GetServersResponse | None
        try:
            response = await node.log.GetServers(log_pb2.GetServersRequest(), timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            # The timeout for connecting has the same code as a refusal, which costs no time.
            if now() - began_at > ASK_TIMEOUT_S / 2:
                self._silent_at[name] = now()
            response = self._answer_instead(error)
            if response is None:
                has_answered = self.has_answered or self.of_shard(CONTROLLER).has_answered
                error_of = read_error if has_answered else first_contact_error
                raise error_of(error, node.title) from None
        if not self.has_answered:
            self.book.probe_wait_s = max(self.book.probe_wait_s, 2 * (now() - began_at))
        assert isinstance(response, log_pb2.GetServersResponse)
        if self.shard == CONTROLLER:
            return response
        if response.shard != CONTROLLER and self._is_foreign(response):
            # Only shard 0 knows whether the earlier group was removed or replaced.
            with contextlib.suppress(DistlogError):
                await self.of_shard(CONTROLLER).ask_all()
        return self._own_view(name, response)

    def _answer_instead(self, error: grpc.aio.AioRpcError) -> log_pb2.GetServersResponse | None:
        """Return the answer of another node at an unreached member's address, if it matters.

        It matters if it shows that another cluster has the address, or if it identifies this one.
        """
        other = error.other if isinstance(error, NoRoute) else None
        if other is not None and (self._is_foreign(other) or self.book.identifies_cluster(other)):
            return other
        return None

    def _is_foreign(self, response: log_pb2.GetServersResponse) -> bool:
        """Return whether a node knows another group of nodes as this shard."""
        is_chosen = bool(self.cluster_id and self.of_shard(CONTROLLER).cluster_id)
        return is_chosen and view_of(response, self.shard).cluster_id not in ("", self.cluster_id)

    def _own_view(
        self, name: MemberName, response: log_pb2.GetServersResponse
    ) -> log_pb2.GetServersResponse:
        """Return the part of a response that is about this data shard.

        Raises Unreachable if the node belongs to another cluster.
        """
        view = view_of(response, self.shard)
        controller = self.of_shard(CONTROLLER)
        controller.cluster_id = controller.cluster_id or response.cluster_id
        if response.cluster_id in ("", controller.cluster_id):
            self._learn_shards(name, response)
        elif not self.cluster_id or view.cluster_id != self.cluster_id:
            raise Unreachable(str(name), f"it belongs to cluster {response.cluster_id}")
        return view

    def _record_response(
        self, name: MemberName, response: log_pb2.GetServersResponse
    ) -> list[Server]:
        """Store a node's answer and return the members in it.  Raises the errors of `servers`."""
        # A node without a cluster id is accepted: it has not joined yet.
        self.cluster_id = self.cluster_id or response.cluster_id
        if response.cluster_id not in ("", self.cluster_id):
            if self.shard != CONTROLLER and is_authoritative(response):
                raise self._replaced()
            self._reject_foreign(name, response.cluster_id)
        if self.shard == CONTROLLER and (response.shards or self.shards.by_number):
            self._learn_shards(name, response)
        elif self.shard == CONTROLLER:
            self.book.learn(response)
        self._foreign.pop(name, None)
        self._verified[name] = asyncio.get_running_loop().time()
        self.has_answered = True
        self._node_problem = response.problem
        self._record_size_max = response.record_size_max or self._record_size_max
        servers = servers_of(response)
        for server in servers:
            announced = MemberName(server.address)
            known_id, _ = self._announced_by.get(announced, ("", None))
            if known_id != server.node_id:
                self._announced_by[announced] = server.node_id, name
        if response.shard != self.shard:
            self._announce([servers])
        return servers

    def _learn_shards(self, name: MemberName, response: log_pb2.GetServersResponse) -> None:
        if is_unaccepted(response) and self.of_shard(CONTROLLER).cluster_id:
            # That group lists itself, and would displace the real shard with its number.
            self.shards.at[name] = response.shard
            return
        for routing in self.of_shard(CONTROLLER)._data_shards.values():
            if routing.cluster_id in response.removed_cluster_ids:
                routing._forget_nodes()
                self.shards.placements.clear()
        earlier = set(self.shards.by_number)
        self.book.learn(response)
        self.shards.learn(name, response, self.book.name)
        for removed in earlier - self.shards.by_number.keys():
            self.of_shard(removed)._forget_nodes()

    def _forget_nodes(self) -> None:
        """Forget a removed shard, so that a new shard with its number is not taken for replaced."""
        self.book.forget(self.shard)
        self.cluster_id = ""
        self._announced = ()
        self._leader_name = None

    async def is_replaced(self) -> bool:
        """Tell whether another cluster answers at all given addresses, and this one nowhere."""
        if all(map(self._seems_foreign, self._given)):
            try:
                await self.ask_all()
            except DistlogError:
                return all(each in self._foreign for each in self._given_names)
        return False

    def _seems_foreign(self, address: str) -> bool:
        """Tell whether another cluster has answered at an address, perhaps only to a route."""
        if MemberName(address) in self._foreign:
            return True
        if address not in self.pool.nodes or self.pool.is_closed:
            return False
        responder = self.pool.connections_at(address).last_responder
        return responder is not None and self._is_foreign(responder.response)

    def _check_shard(self) -> None:
        """Raise InvalidRequest if shard 0 has named another group for this silent data shard."""
        known = self.shards.by_number.get(self.shard, KnownShard())
        if known.is_authoritative and self.cluster_id not in ("", known.cluster_id):
            raise self._replaced()

    def _replaced(self) -> InvalidRequest:
        problem = (
            f"shard {self.shard} was replaced, so its offsets may now mean other records: make "
            "another client"
        )
        return InvalidRequest("client", problem, cause=causes.SHARD_REPLACED)

    def _reject_foreign(self, name: MemberName, cluster_id: str) -> NoReturn:
        is_new = self._foreign.get(name) != cluster_id
        self._foreign[name] = cluster_id
        self._verified.pop(name, None)
        problem = (
            f"{name} belongs to cluster {cluster_id}, and this client speaks with {self.cluster_id}"
        )
        if all(each in self._foreign for each in self.names):
            if self.shard != CONTROLLER:
                raise self._replaced()
            raise InvalidRequest("addresses", f"{problem}: list nodes of one cluster")
        if is_new:
            logger.warning(
                "ignoring a node of another cluster: after a restore or a recovery, restart this "
                "program; otherwise run `distlog doctor` address=%s cluster=%s others=%s",
                str(name),
                cluster_id,
                self.cluster_id,
            )
        raise Unreachable(addresses=str(name), problem=problem)

    # --- Reads, from any node ---

    def read_order(self, prefer: str) -> tuple[MemberName, ...]:
        """Return the nodes to read from: the preferred one, the given, then the announced."""
        preferred = (self.book.name_meant_by(prefer),) if prefer else ()
        names = dict.fromkeys((*preferred, *self.names))
        if self.shards.by_number:
            names = dict.fromkeys(filter(self._may_be_own, names))
        usable = tuple(each for each in names if each not in self._foreign)
        # Nodes of other shards serve no read, but may know this shard's addresses by now.
        return usable or self.names or self.of_shard(CONTROLLER).names

    def first_read_index(self, prefer: str, failed_at: FailureTimes | None = None) -> int:
        """Return where in `read_order` to begin, so that one node does not delay each read.

        Frozen nodes come last.  Before them come the nodes that have recently failed a read.
        """
        if not self._silent_at and not failed_at:
            return 0
        forgotten_at = asyncio.get_running_loop().time() - AVOID_S
        failed_at = failed_at or {}
        ranks = []
        for name in self.read_order(prefer):
            trusted_at = max(forgotten_at, self._verified.get(name, forgotten_at))
            is_frozen = self._silent_at.get(name, trusted_at) > trusted_at
            last_failure_at = max(forgotten_at, failed_at.get(name, forgotten_at))
            ranks.append((is_frozen, last_failure_at))
        return ranks.index(min(ranks)) if ranks else 0


class PollPauses:
    """The pauses between the refreshes.  They grow for an idle client, and at a busy node."""

    def __init__(self, use: asyncio.Event) -> None:
        # Set by each use of the client.
        self._use = use
        # How long the next refresh waits for such a use.
        self._idle_s = 0.0
        # The duration of the last refresh.
        self.poll_s = 0.0

    async def wait(self) -> None:
        """Wait for the shortest pause, and then for a use of the client or the longest pause."""
        busy_s = min(POLL_PAUSE_FACTOR * self.poll_s, POLL_INTERVAL_MAX_S)
        await asyncio.sleep(max(POLL_INTERVAL_S, min(busy_s, POLL_PAUSE_MAX_S)))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(self._idle_s, busy_s)):
                await self._use.wait()
        longer_s = min(2 * self._idle_s + POLL_INTERVAL_S, POLL_INTERVAL_MAX_S - POLL_INTERVAL_S)
        self._idle_s = 0.0 if self._use.is_set() else longer_s
        self._use.clear()


def _as_name(target: NameOrAddress) -> MemberName:
    """Return the name under which a routing remembers a node's answers."""
    return target if isinstance(target, MemberName) else MemberName(target)


def _reaches_leader(members: Sequence[Server]) -> bool:
    """Tell whether the node that has listed these members leads, or is connected to a leader."""
    return any(each.is_leader and each.is_connected for each in members)
