"""Calls between shards, and each node's view of the other shards.

    Links.call -> RemoteShard.leader -> OutgoingLink == peer port ==> IncomingLink -> Links.run

A group is *registered* if the cluster metadata lists its cluster id under its number, and its own
cluster metadata names the same shard 0.  Both ends check that for every call, and that the remote
end is a member of its group.  Only *open* methods skip these checks and make their own, so that a
group can register, or learn that it was replaced.

A node of a cluster without shards has no link and no timer here.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any, NamedTuple

import msgspec

from distlog.base.listeners import Listeners
from distlog.base.runtime import Network
from distlog.base.shard_roles import CONTROLLER
from distlog.base.throttle import Throttle
from distlog.base.version import __version__
from distlog.cluster.forwarding import OTHER_METHODS, CallHandler, ForwardedCall
from distlog.cluster.pipes import Multiplexer, PipeHub
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.replica.replica import Replica
from distlog.cluster.shards.link_connection import IncomingLink, Link
from distlog.cluster.shards.link_messages import (
    CALL_TIMEOUT_MAX_S,
    Heartbeat,
    Origin,
    Request,
    ShardNode,
    ShardView,
)
from distlog.cluster.shards.remote_shard import RemoteShard
from distlog.cluster.transport.handshake import DECODING_ERRORS
from distlog.errors import (
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ShardUnavailable,
    ShuttingDown,
    UpgradeNeeded,
)
from distlog.state.shards.records import ShardInfo
from distlog.state.tables import TERM_JUMP

__all__ = ["Links", "Method", "Origin", "ShardNode", "ShardView"]

logger = logging.getLogger("distlog.peer.links")

BEAT_INTERVAL_S = 1.0
# How long a call waits for an election, or for a connection.
LEADER_WAIT_S = 3.0
# The pause after a refusal, unless a link reports a change earlier.
RETRY_DELAY_S = 0.1
# The most links that other nodes may have open to this one.
INCOMING_COUNT_MAX = 512
# The log reports a shard that was out of reach for this many beats.
UNREACHED_BEAT_COUNT = 5
LOG_INTERVAL_S = 60.0
FIRST_SHARD_REMEDY = (
    "--first-shard must name the peer addresses of running nodes of shard 0; a single node there "
    "needs --bootstrap"
)


@dataclass(frozen=True, slots=True)
class Method[RequestBody, ResponseBody]:
    """A call between shards.  msgspec encodes its request and its response."""

    name: str
    request_type: type[RequestBody]
    response_type: type[ResponseBody]


class ServedMethod(NamedTuple):
    request_type: Any
    handler: Callable[[Origin, Any], Awaitable[Any]]
    is_open: bool


FORWARD = Method("Relay", ForwardedCall, bytes)


class Links:
    """Both ends of one node's calls between shards."""

    def __init__(
        self,
        *,
        shard: int,
        node_id: str,
        first_shard: Sequence[str],
        network: Network,
        random: Random,
        own_view: Callable[[], ShardView],
        member_handlers: Mapping[str, CallHandler],
        hub: PipeHub,
    ) -> None:
        """Begin without links, until `attach`.

        Args:
            first_shard: The peer addresses of --first-shard.
            own_view: Describes this node's shard.  It names this node as the leader only while the
                node takes writes.
            member_handlers: The handlers of the calls that members forward to each other.
            hub: Takes the gRPC calls that nodes of other shards relay.
        """
        self._shard = shard
        self._node_id = node_id
        self._first_shard = first_shard
        self._network = network
        self._random = random
        self._own_view = own_view
        self._member_handlers = member_handlers
        self._hub = hub
        self._loop = asyncio.get_running_loop()
        self._replica: Replica | None = None
        self._served: dict[str, ServedMethod] = {}
        # By number.  This node's own shard is included once this node has called its leader.
        self._remotes: dict[int, RemoteShard] = {}
        self._incoming: list[IncomingLink] = []
        # For each shard, the beats in a row at which its leader was out of reach.
        self._unreached_counts: dict[int, int] = {}
        self._throttle = Throttle(LOG_INTERVAL_S)
        self._beat_timer: asyncio.TimerHandle | None = None
        self._is_update_due = False
        self._is_closed = False
        # Wakes the calls that wait for a leader.
        self._updated = asyncio.Event()
        # Notified when the view of another shard has changed.
        self.changed: Listeners[[]] = Listeners()
        self.serve(FORWARD, self._run_forwarded)

    # --- Life -------------------------------------------------------------------------------------

    def attach(self, replica: Replica) -> None:
        """Follow the cluster metadata of this replica from now on."""
        self._replica = replica
        replica.state_machine.shards.changed.append(self.refresh)
        self.refresh()

    def refresh(self) -> None:
        """Handle a change of the metadata, a link or the own view, in the loop's next step."""
        is_used = self._shard != CONTROLLER or self._incoming or self._remotes or self._metadata
        if is_used and not self._is_update_due:
            self._is_update_due = True
            self._loop.call_soon(self._update)

    def close(self) -> None:
        """Close all links permanently."""
        self._is_closed = True
        if self._beat_timer is not None:
            self._beat_timer.cancel()
        for remote in self._remotes.values():
            remote.close()
        for link in self._incoming:
            link.close("this node stops")

    def _update(self) -> None:
        self._is_update_due = False
        for link in self._incoming:
            if link.is_impostor and self._throttle.allows(self._loop.time()):
                logger.warning(
                    "link refused: give that node its own certificate problem=%s",
                    link.closed_because,
                )
        self._incoming = [link for link in self._incoming if not link.closed_because]
        if self._is_closed or self._replica is None:
            return
        views = [remote.view for remote in self._remotes.values()]
        self._update_remotes()
        self._announce()
        self._break_distrusted_pipes()
        if self._beat_timer is None and (self._remotes or self._incoming):
            self._beat_timer = self._loop.call_later(BEAT_INTERVAL_S, self._beat)
        self._updated.set()
        self._updated.clear()
        if views != [remote.view for remote in self._remotes.values()]:
            self.changed.notify()

    def _update_remotes(self) -> None:
        metadata = self._metadata
        now_s = self._loop.time()
        numbers = {CONTROLLER, *metadata}
        for number in sorted(self._remotes.keys() - numbers - {self._shard}):
            self._remotes.pop(number).close()
        for number in sorted(numbers - {self._shard}):
            info = metadata.get(number)
            self._remote(number).update(
                now_s,
                cluster_id=info.cluster_id if info else None,
                members=info.nodes if info else (),
                seeds=self._first_shard if number == CONTROLLER else (),
                term_min=info.epoch * TERM_JUMP if info else 0,
            )
        if own := self._remotes.get(self._shard):
            members = [(node.node_id, node.peer_address) for node in self._own_view().nodes]
            own.update(now_s, self._origin().cluster_id, members, seeds=())

    def _remote(self, number: int) -> RemoteShard:
        if number not in self._remotes:
            self._remotes[number] = RemoteShard(number, self._network, self._random, self.refresh)
            self.refresh()
        return self._remotes[number]

    def _outgoing(self) -> list[Link]:
        return [link for remote in self._remotes.values() for link in remote.links()]

    def _announce(self) -> None:
        plain = self._heartbeat()
        relays_calls = self._hub.accept is not None
        with_view = msgspec.structs.replace(plain, view=self._own_view(), relays_calls=relays_calls)
        for incoming in self._incoming:
            incoming.announce(with_view)
        for outgoing in self._outgoing():
            if outgoing.remote is not None:
                outgoing.announce(plain)

    def _heartbeat(self) -> Heartbeat:
        return Heartbeat(self._origin(), release=__version__)

    def _beat(self) -> None:
        self._beat_timer = None
        for link in (*self._incoming, *self._outgoing()):
            link.beat()
        self._update()
        for number in self._remotes:
            self._warn_if_unreached(number)

    def _warn_if_unreached(self, shard: int) -> None:
        problem = self.problem(shard)
        count = self._unreached_counts.get(shard, 0) + 1 if problem else 0
        self._unreached_counts[shard] = count
        if count >= UNREACHED_BEAT_COUNT and self._throttle.allows(self._loop.time(), shard):
            logger.warning(
                "cannot reach a shard: start its nodes, or see the problem shard=%d problem=%s",
                shard,
                problem,
            )

    # --- Identities -------------------------------------------------------------------------------

    @property
    def _metadata(self) -> Mapping[int, ShardInfo]:
        return {} if self._replica is None else self._replica.state_machine.shards.by_number

    def _origin(self) -> Origin:
        assert self._replica is not None, "only a member of a group has links"
        cluster_id = self._replica.configuration.cluster_id
        if first := self._metadata.get(CONTROLLER):
            controller_id = first.cluster_id
        else:
            controller_id = "" if self._shard != CONTROLLER else cluster_id
        return Origin(self._shard, cluster_id, self._node_id, controller_id)

    def _unregistered_because(self, origin: Origin) -> str:
        """Return why this node's cluster metadata does not list a node's group, or ""."""
        name = f"{origin.node_id} of shard {origin.shard}"
        info = self._metadata.get(origin.shard)
        own_controller_id = self._origin().controller_id
        if origin.controller_id not in ("", own_controller_id):
            return (
                f"{name} belongs to cluster {origin.controller_id}, not to {own_controller_id}: "
                "check --first-shard"
            )
        if info is not None and info.cluster_id != origin.cluster_id:
            return (
                f"{name} belongs to the group {origin.cluster_id}, but that shard is the group "
                f"{info.cluster_id}: stop the wrong group, or accept the new one with `distlog "
                f"shard replace {origin.shard}`"
            )
        if not origin.controller_id:
            return f"{name} has not received the cluster metadata from shard 0 yet"
        if info is None:
            return f"the cluster has no shard {origin.shard}: see `distlog shard list`"
        return ""

    def _trust_problem(self, remote: Origin) -> str:
        """Return why only open methods may pass between this node and another one, or ""."""
        own = self._origin()
        is_own_group = remote.shard == own.shard and remote.cluster_id == own.cluster_id
        problem = self._unregistered_because(own) or self._unregistered_because(remote)
        if problem and not is_own_group:
            return problem
        view = self.view(remote.shard)
        members = [node.node_id for node in view.nodes]
        if not view.leader_id and not is_own_group:
            # Without a leader, the view may come from a node that has missed its own removal.
            members = [node_id for node_id, _ in self._metadata[remote.shard].nodes]
        return (
            ""
            if remote.node_id in members
            else f"{remote.node_id} is no member of shard {remote.shard}"
        )

    # --- Views ------------------------------------------------------------------------------------

    def view(self, shard: int) -> ShardView:
        """Return the members and the leader of a shard, from memory.  An unknown shard has none."""
        if shard == self._shard:
            return self._own_view()
        remote = self._remotes.get(shard)
        return ShardView() if remote is None else remote.view

    def last_led_view(self, shard: int) -> ShardView:
        """As `view`, but if another shard has no leader now, return its last view that had one."""
        remote = self._remotes.get(shard)
        return (remote and remote.last_led_view) or self.view(shard)

    def answering(self, shard: int) -> list[str]:
        """Return the nodes of another shard's registered group to which this node has a link."""
        remote = self._remotes.get(shard)
        return [] if remote is None else remote.answering()

    def client_addresses(self) -> list[str]:
        """Return the last client address that each node of another shard has announced."""
        views = (remote.view for shard, remote in self._remotes.items() if shard != self._shard)
        return [node.client_address for view in views for node in view.nodes if node.client_address]

    def is_silent(self, shard: int) -> bool:
        """Tell whether this node has lost its links to all nodes of another shard."""
        remote = self._remotes.get(shard)
        return shard != self._shard and remote is not None and remote.is_silent

    @property
    def has_views(self) -> bool:
        """Whether this node has a view of each other shard, or has tried all that shard's nodes."""
        remotes = (self._remotes.get(each) for each in self._metadata if each != self._shard)
        return all(remote is not None and remote.is_described_or_tried for remote in remotes)

    async def wait_for_views(self) -> None:
        """Wait for `has_views`, but at most for LEADER_WAIT_S."""
        deadline = self._loop.time() + LEADER_WAIT_S
        while not self.has_views and self._loop.time() < deadline:
            await self._next_update()

    def problem(self, shard: int) -> str:
        """Return why this node has no link to a leader of another shard, or "" if it has one."""
        remote = self._remotes.get(shard)
        if self._replica is None:
            return "this node has not joined its own shard yet"
        if remote is None:
            if shard in self._metadata:
                return "it has not answered yet"
            return f"the cluster has no shard {shard}: see `distlog shard list`"
        if remote.leader() is not None:
            return ""
        if self._shard != CONTROLLER and not self._metadata and not remote.view.nodes:
            return f"{remote.problem()} ({FIRST_SHARD_REMEDY})"
        return remote.problem()

    # --- Calling ----------------------------------------------------------------------------------

    async def call[RequestBody, ResponseBody](
        self,
        shard: int,
        method: Method[RequestBody, ResponseBody],
        request: RequestBody,
        timeout_s: float,
    ) -> ResponseBody:
        """Run a method at the leader of a shard, which may be this node's own shard.

        Waits up to LEADER_WAIT_S for a leader.  Raises the handler's error; ShardUnavailable or
        Overloaded if the call had no effect; and OutcomeUnknown if no reply came.
        """
        payload = msgspec.msgpack.encode(request)
        deadline = self._loop.time() + timeout_s
        gives_up_at = deadline
        while True:
            left_s = min(max(0.0, deadline - self._loop.time()), CALL_TIMEOUT_MAX_S)
            try:
                response = await self._call_once(shard, method.name, payload, left_s)
                break
            except ShardUnavailable:
                # The handler needs a third shard, and has waited for it already.
                raise
            except (NotLeader, NoLeader, ShuttingDown) as error:
                problem = error.problem if isinstance(error, NoLeader) else "its leader changes"
            gives_up_at = min(gives_up_at, self._loop.time() + LEADER_WAIT_S)
            if self._is_closed or self._loop.time() + RETRY_DELAY_S >= gives_up_at:
                raise ShardUnavailable(shard=shard, problem=problem, retry_delay_s=RETRY_DELAY_S)
            await self._next_update()
        try:
            return msgspec.msgpack.decode(response, type=method.response_type)
        except DECODING_ERRORS as error:
            cause = f"shard {shard} sent a malformed response to {method.name} ({error})"
            raise OutcomeUnknown(cause) from None

    async def _next_update(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(RETRY_DELAY_S):
                await self._updated.wait()

    async def forward(self, shard: int, call: ForwardedCall, timeout_s: float) -> bytes:
        """Run a call of the HTTP API at the leader of a shard.  Raises the errors of `call`."""
        return await self.call(shard, FORWARD, call, timeout_s)

    async def _call_once(self, shard: int, method: str, request: bytes, timeout_s: float) -> bytes:
        if self._is_closed:
            raise no_leader("this node stops")
        if shard == self._shard and self._own_view().leader_id == self._node_id:
            return await self.run(self._origin(), Request(0, method, request, timeout_s))
        remote = self._remote(shard) if shard == self._shard else self._remotes.get(shard)
        link = remote.leader() if remote else None
        if link is None or link.remote is None:
            raise no_leader(self.problem(shard))
        self._check_trust(link.remote.origin, method)
        # The remote end judges the call by the last Heartbeat before it.
        link.announce(self._heartbeat())
        return await link.request(method, request, timeout_s)

    def _check_trust(self, remote: Origin, method: str) -> None:
        """Raise NoLeader unless a call may pass.  The caller retries, since metadata may lag."""
        served = self._served.get(method)
        is_open = served is not None and served.is_open
        if not is_open and (problem := self._trust_problem(remote)):
            raise no_leader(problem)

    # --- Relayed gRPC calls -----------------------------------------------------------------------

    def shard_of(self, cluster_id: str) -> int | None:
        """Return the number under which a group is registered."""
        shards = (shard for shard, info in self._metadata.items() if info.cluster_id == cluster_id)
        return next(shards, None)

    def link_to(self, shard: int, node_id: str) -> Link | None:
        """Return the open link to a node of another shard, with its `pipes`."""
        remote = self._remotes.get(shard)
        link = remote.link_to(node_id) if remote else None
        if link is not None:
            # The remote end judges a call by the last Heartbeat before it.
            link.announce(self._heartbeat())
            self._add_pipes(link)
        return link

    def _add_pipes(self, link: Link) -> None:
        """Let a link carry relayed calls, if its remote end has identified itself."""
        if link.pipes is not None or link.remote is None:
            return

        def trust_problem() -> str:
            assert link.remote is not None
            return self._trust_problem(link.remote.origin)

        name = f"{link.remote.origin.node_id} of shard {link.remote.origin.shard}"
        link.pipes = Multiplexer(self._hub, name, link.send_pipes_frame, trust_problem)

    def _break_distrusted_pipes(self) -> None:
        """End the streams of nodes that were removed or replaced.  Their links stay open."""
        for link in (*self._incoming, *self._outgoing()):
            if link.pipes is not None and (problem := link.pipes.trust_problem()):
                link.pipes.break_all(problem)

    # --- Answering --------------------------------------------------------------------------------

    def serve[RequestBody, ResponseBody](
        self,
        method: Method[RequestBody, ResponseBody],
        handler: Callable[[Origin, RequestBody], Awaitable[ResponseBody]],
        is_open: bool = False,
    ) -> None:
        """Answer a method while this node leads.

        The handler is cancelled at the caller's timeout, and when the link closes.  If it raises
        NotLeader, NoLeader or ShuttingDown, the caller repeats the call.

        Args:
            is_open: Whether unregistered groups may call and answer the method.  A calling node
                must serve the method too, because it looks up this flag in its own table.
        """
        self._served[method.name] = ServedMethod(method.request_type, handler, is_open)

    def accept(self, transport: asyncio.Transport) -> None:
        """Take over a connection to the peer port on which a node has asked for a link."""
        link = IncomingLink(self._network, self.refresh, self.run, self._add_pipes)
        transport.set_protocol(link)
        link.connection_made(transport)
        if self._is_closed:
            link.refuse(f"{self._node_id} stops")
        elif self._replica is None:
            link.refuse(f"shard {self._shard} has not formed yet: start its other nodes")
        elif len(self._incoming) >= INCOMING_COUNT_MAX:
            link.refuse(f"{self._node_id} has {INCOMING_COUNT_MAX} links already")
        else:
            self._incoming.append(link)
            self.refresh()

    async def run(self, origin: Origin, request: Request) -> bytes:
        """Check a call that has arrived, run its handler, and return the encoded response."""
        name = f"{self._node_id} of shard {self._shard}"
        self._check_trust(origin, request.method)
        if self._own_view().leader_id != self._node_id:
            raise no_leader("its leader changes")
        served = self._served.get(request.method)
        if served is None:
            raise UpgradeNeeded(f"Calls of {request.method}", name)
        try:
            body = msgspec.msgpack.decode(request.body, type=served.request_type)
        except DECODING_ERRORS as error:
            raise InvalidRequest(request.method, f"{name} cannot read it ({error})") from None
        try:
            async with asyncio.timeout(request.timeout_s):
                response = await served.handler(origin, body)
        except TimeoutError:
            raise OutcomeUnknown(f"{name} did not finish {request.method} in time") from None
        return msgspec.msgpack.encode(response)

    async def _run_forwarded(self, origin: Origin, call: ForwardedCall) -> bytes:
        # The other handlers are for members only.
        handler = self._member_handlers.get(OTHER_METHODS)
        if handler is None:
            raise no_leader(f"{self._node_id} takes no calls of the HTTP API yet")
        return await handler(f"{origin.node_id} of shard {origin.shard}", call)
