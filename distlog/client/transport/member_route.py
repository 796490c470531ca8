"""The way to one member: its advertised address if that is proven, otherwise an entry.

A call that finds no usable connection waits for a *search*, which probes the advertised address,
and then looks for an entry.  Concurrent calls share one search, and it outlives their timeouts.
A relayed call that fails makes the next call search again.

Calls go to the advertised address whenever it has a proven connection.  Otherwise they follow the
route's `Relay`:

    no relay --- a search finds an entry --> CHOSEN
    CHOSEN --- the member answers --> CONFIRMED
    CHOSEN, CONFIRMED --- the member answers, after an entry has failed --> OUTDATED
    any state --- the entry fails, the address is proven, or a search chooses anew --> no relay
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import grpc
import grpc.aio

from distlog.api.route import ROUTE, member_route
from distlog.client.transport.address_book import (
    PROBE_WAIT_MIN_S,
    AddressBook,
    Advertiser,
    Responder,
)
from distlog.client.transport.attempts import is_not_relayed, problem_of, read_error
from distlog.client.transport.channel import CallFailed, NodeTooOld, NoRoute, Stream
from distlog.client.transport.connections import (
    GET_SERVERS,
    HEARTBEAT,
    ClientConnection,
    Connections,
    StubMethod,
)
from distlog.client.transport.lines import Lines
from distlog.errors import Unreachable

STATUS = "/log.v1.Cluster/Status"
# The calls that a node without a cluster id gets.
WHILE_FORMING = {GET_SERVERS, STATUS, "/log.v1.Cluster/Members"}
# At a proven address, unary calls whose paths begin like this save the time for the header.
FREQUENT = ("/log.v1.Log/", HEARTBEAT, "/log.v1.Groups/CommitOffsets")
# While calls are relayed, the advertised address is probed at this interval.
PROBE_INTERVAL_S = 30.0
# If a probe fails at once at an address that should be reachable, the node probably restarts.
# Calls rely on such a probe only for this long, so that no stream stays relayed afterwards.
REFUSAL_AGE_MAX_S = 1.0
# The searches of one call.  Concurrent calls may fill the connection that a search has found.
SEARCH_COUNT_MAX = 100
# In place of a unary call's path: the way is for a stream.
FOR_STREAM = ""


class Way(NamedTuple):
    """A connection that leads to the member."""

    connections: Connections
    connection: ClientConnection
    # The address of the entry; "" for the member's proven address.
    entry: str = ""


class RelayState(Enum):
    """How far a route can rely on its entry."""

    # The member has not answered through the entry yet.  Only unary calls should use it.
    CHOSEN = auto()
    # The member has answered through the entry, so streams may open there too.
    CONFIRMED = auto()
    # The member is back after a failure, so its own address may work again.  The next call
    # searches anew.
    OUTDATED = auto()


@dataclass(slots=True)
class Relay:
    """The use of one entry for the calls to a member."""

    # The address of the entry.
    entry: str
    state: RelayState = RelayState.CHOSEN
    # If the member probably restarts: when calls stop using the entry, on the loop's clock.
    expires_at: float | None = None

    def is_usable(self, now: float) -> bool:
        has_expired = self.expires_at is not None and now > self.expires_at
        return self.state is not RelayState.OUTDATED and not has_expired


class SearchResult(NamedTuple):
    """The outcome of a search for a way to the member."""

    is_found: bool
    # Why the first entry has failed, if any was tried.
    entry_problem: str = ""


class MemberRoute:
    """Replaces `Connections` for one member.  It borrows the connections of the addresses."""

    def __init__(
        self,
        cluster_id: str,
        member: Advertiser,
        book: AddressBook,
        connections_at: Callable[[str], Connections],
        lines: Lines,
    ) -> None:
        """Begin without a way.  `cluster_id` is that of the member's shard; "" if unknown."""
        self._cluster_id = cluster_id
        self._member = member
        self._book = book
        self._connections_at = connections_at
        self._lines = lines
        self._now = asyncio.get_running_loop().time
        self._header = ((ROUTE, member_route(cluster_id, member.node_id)),)
        self._direct = connections_at(member.address)
        # Whether the member's address has been given or proven.
        self._should_be_reachable = member.address in book.given
        # The latest probe, and when one has last ended.
        self._probing: asyncio.Task[None] | None = None
        self._probed_at: float | None = None
        # Why that probe has failed, and which node has answered it instead of the member.
        self._probe_problem = ""
        self._other_responder: Responder | None = None
        # Whether the node that has answered that probe is too old for this client.
        self._is_too_old = False
        # The latest search.
        self._searching: asyncio.Task[SearchResult] | None = None
        # None if the route has no entry.
        self._relay: Relay | None = None
        # The entries that have failed since the member's last answer.
        self._failed_entries: set[str] = set()
        # The way of each stream, also after its end.
        self._streams: WeakKeyDictionary[Any, Way] = WeakKeyDictionary()

    @property
    def is_confirmed(self) -> bool:
        """Whether a stream can open now, on a way by which the member has answered."""
        way = self._way(FOR_STREAM)
        if way is None:
            return False
        is_direct = not way.entry
        return is_direct or (self._relay is not None and self._relay.state is RelayState.CONFIRMED)

    async def prepare_stream(self) -> None:
        """Find a way for a stream, which must open before the next await.  Raises CallFailed."""
        try:
            await self._find_way(FOR_STREAM)
        except NoRoute as failure:
            raise self._no_route(failure.details() or "") from None

    async def close(self) -> None:
        tasks = [each for each in (self._searching, self._probing) if each is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- What the stubs call ---

    def unary_unary(self, path: str, *serializers: Any, **options: Any) -> Callable[..., Any]:
        rpc = StubMethod("unary_unary", path, serializers, options)
        is_plain = path.startswith(FREQUENT) and path != GET_SERVERS

        async def call(request: Any, **settings: Any) -> Any:
            if self._direct.login.is_due and path != GET_SERVERS:
                await self._direct.login.renew()
            way = self._way(path)
            if is_plain and way is not None and not way.entry:
                return await self._direct.call(way.connection, rpc, request, settings)
            try:
                if path == GET_SERVERS and way is None:
                    return await self._search_and_ask(rpc, request, settings)
                return await self._call(way or await self._find_way(path), rpc, request, settings)
            except NoRoute as failure:
                return await self._call_unrelayed(rpc, request, settings, failure.details() or "")

        return call

    def unary_stream(self, path: str, *serializers: Any, **options: Any) -> Callable[..., Any]:
        return self._stream(StubMethod("unary_stream", path, serializers, options))

    def stream_stream(self, path: str, *serializers: Any, **options: Any) -> Callable[..., Any]:
        return self._stream(StubMethod("stream_stream", path, serializers, options))

    def _stream(self, rpc: StubMethod) -> Callable[..., Any]:
        def call(*arguments: Any, **settings: Any) -> Any:
            way = self._way(FOR_STREAM)
            if way is None:
                raise Unreachable(self._member.address, "its connection has just ended")
            stream = way.connections.open(way.connection, rpc, arguments, settings, self._header)
            self._streams[stream] = way
            return stream

        return call

    async def _search_and_ask(self, rpc: StubMethod, request: Any, settings: dict[str, Any]) -> Any:
        """Call `GetServers` after a search, which counts against the timeout of this call."""
        try:
            async with asyncio.timeout(settings["timeout"] + self._lines.allowance_s):
                way = await self._find_way(rpc.path)
        except TimeoutError:
            raise CallFailed(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
        if way.connection.responder is not None and not way.entry:
            # The probe has just asked the same question.
            return way.connection.responder.response
        return await self._call(way, rpc, request, settings)

    async def _call(self, way: Way, rpc: StubMethod, request: Any, settings: dict[str, Any]) -> Any:
        """Make a unary call.  Raises NoRoute if the member has not got it."""
        header = self._header if way.entry or not rpc.path.startswith(FREQUENT) else ()
        try:
            response = await way.connections.call(way.connection, rpc, request, settings, header)
        except grpc.aio.AioRpcError as failure:
            self._note_failure(way, failure)
            if is_not_relayed(failure):
                raise self._not_relayed(way, problem_of(failure)) from None
            raise
        if way.entry:
            if rpc.path in (GET_SERVERS, STATUS):
                self._note_relayed_answer()
        elif rpc.path == GET_SERVERS and not self._judge(way.connection, Responder.of(response)):
            raise NoRoute("")
        return response

    async def _call_unrelayed(
        self, rpc: StubMethod, request: Any, settings: dict[str, Any], relay_problem: str
    ) -> Any:
        """Try the advertised address after relaying has failed.  Raises CallFailed."""
        await self._await_first_probe()
        way = self._way(rpc.path)
        if way is not None and not way.entry:
            return await self._call(way, rpc, request, settings)
        connection = self._direct.identified(rpc.path)
        if connection and rpc.path in WHILE_FORMING and self._is_forming(connection.responder):
            if rpc.path == GET_SERVERS and connection.responder is not None:
                # A later answer could name a cluster, which nothing would have checked.
                return connection.responder.response
            return await self._direct.call(connection, rpc, request, settings, has_login=False)
        raise self._no_route(relay_problem)

    def _no_route(self, relay_problem: str) -> CallFailed:
        if self._is_too_old:
            return NodeTooOld()
        problem = "; ".join(filter(None, (self._probe_problem, relay_problem)))
        return NoRoute(problem, self._other_responder.response if self._other_responder else None)

    def _is_forming(self, responder: Responder | None) -> bool:
        if responder is None or responder.cluster_id:
            return False
        return responder.node_id == self._member.node_id

    # --- Finding a way ---

    def _way(self, path: str) -> Way | None:
        """Return the way for the unary call with this path, or FOR_STREAM; None if it has none."""
        connection = self._direct.identified(path)
        if connection and connection.responder and self._is_proof(connection.responder):
            if self._relay or self._member.address not in self._book.proven:
                # The proof is news to this route: `GetServers` came from another caller, and not
                # from a probe.
                self._judge(connection, connection.responder)
            return Way(self._direct, connection)
        if self._relay is None or not self._relay.is_usable(self._now()):
            return None
        if self._probed_at is None or self._now() > self._probed_at + PROBE_INTERVAL_S:
            self._start_probe(path)
        return self._way_through(self._relay.entry, path)

    def _way_through(self, address: str, path: str) -> Way | None:
        connections = self._connections_at(address)
        connection = connections.identified(path)
        if connection is None or connection.responder is None:
            return None
        is_itself = address in self._book.given and self._is_member(connection.responder)
        if is_itself or self._book.is_entry(address, connection.responder):
            return Way(connections, connection, address)
        return None

    def _is_proof(self, responder: Responder) -> bool:
        return self._book.proves(responder, self._cluster_id, self._member)

    def _is_member(self, responder: Responder | None) -> bool:
        return responder is not None and responder.is_member(self._cluster_id, self._member.node_id)

    async def _find_way(self, path: str) -> Way:
        for _ in range(SEARCH_COUNT_MAX):
            if way := self._way(path):
                return way
            if self._searching is None or self._searching.done():
                # This raises if the client is closed.
                self._connections_at(self._member.address)
                self._searching = asyncio.create_task(self._search(path))
            search = self._searching
            await asyncio.wait([search])
            if not search.cancelled() and not search.result().is_found:
                raise NoRoute(search.result().entry_problem)
        raise NoRoute("each new connection has ended immediately")

    @property
    def _awaits_probes(self) -> bool:
        """Whether a probe is so likely to succeed that a search waits for its end."""
        is_shared = self._member.address in self._book.shared
        return not is_shared and (self._should_be_reachable or self._book.reaches_advertised)

    async def _search(self, path: str) -> SearchResult:
        """Prove the advertised address, or else choose an entry."""
        began_at = self._now()
        probe = self._start_probe(path)
        await self._wait_before_relaying(probe)
        if probe.done() and not self._probe_problem:
            return SearchResult(is_found=True)
        may_restart = self._awaits_probes and self._now() - began_at < PROBE_WAIT_MIN_S
        result = await self._choose_entry(path)
        if may_restart and self._relay is not None:
            self._relay.expires_at = self._now() + REFUSAL_AGE_MAX_S
        if not result.is_found:
            # Only the advertised address is left.
            await self._await_first_probe()
        return result if self._probe_problem else SearchResult(is_found=True)

    async def _wait_before_relaying(self, probe: asyncio.Task[None]) -> None:
        """Wait for the end of a probe that should succeed, and only briefly for any other."""
        if not self._awaits_probes and self._book.probe_wait_s:
            await asyncio.wait([probe], timeout=self._book.probe_wait_s)
            if not probe.done():
                self._book.probe_wait_s = 0.0
        # The probe of another member may have succeeded meanwhile.
        if self._awaits_probes:
            await asyncio.wait([probe])

    # --- The advertised address ---

    def _start_probe(self, path: str) -> asyncio.Task[None]:
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(self._probe(path))
        return self._probing

    async def _await_first_probe(self) -> None:
        """Wait for a running probe, unless the one before it has failed."""
        if self._probing is not None and not self._probe_problem:
            await asyncio.wait([self._probing])

    async def _probe(self, path: str) -> None:
        connection = self._direct.choose(path)
        try:
            self._judge(connection, await self._direct.identify(connection))
        except grpc.aio.AioRpcError as failure:
            self._book.proven.discard(self._member.address)
            self._probe_problem = problem_of(failure)
            self._other_responder = None
            self._is_too_old = isinstance(failure, NodeTooOld)
        self._probed_at = self._now()

    def _judge(self, connection: ClientConnection, responder: Responder) -> bool:
        """Note which node has answered at the advertised address; return whether it is a proof."""
        address = self._member.address
        self._is_too_old = False
        if self._is_proof(responder):
            self._book.proven.add(address)
            self._book.reaches_advertised |= address not in self._book.given
            self._should_be_reachable = True
            self._probe_problem = ""
            self._other_responder = None
            self._relay = None
            self._failed_entries.clear()
            return True
        self._book.proven.discard(address)
        self._other_responder = responder
        if not self._cluster_id:
            self._probe_problem = "no node at the given addresses knows the id of its cluster"
        elif self._is_member(responder):
            self._probe_problem = "several members advertise this address"
        else:
            self._probe_problem = responder.mismatch_text()
        if responder.cluster_id and not self._book.is_in_cluster(responder):
            self._direct.give_up(connection)
        return False

    # --- Entries ---

    async def _choose_entry(self, path: str) -> SearchResult:
        """Set `_relay`, if any address can be the entry."""
        self._relay = None
        if not self._cluster_id:
            return SearchResult(is_found=False)
        addresses = list(dict.fromkeys((*self._book.given, *sorted(self._book.proven))))
        untried = [each for each in addresses if each not in self._failed_entries]
        failed = [each for each in addresses if each in self._failed_entries]
        problems: list[str] = []
        for group in (untried, failed):
            entry = self._connected_entry(group, path) or await self._connect(group, path, problems)
            if entry:
                if group is failed:
                    # All entries have had their turn, so a new round begins.
                    self._failed_entries = {entry}
                self._relay = Relay(entry)
                return SearchResult(is_found=True)
        return SearchResult(is_found=False, entry_problem=problems[0] if problems else "")

    def _connected_entry(self, addresses: Sequence[str], path: str) -> str:
        """Return an entry that has a connection, if possible one where the member has answered."""
        ways = [way for each in addresses if (way := self._way_through(each, path))]
        ways.sort(key=lambda way: not self._is_member(way.connection.responder))
        return ways[0].entry if ways else ""

    async def _connect(self, addresses: Sequence[str], path: str, problems: list[str]) -> str:
        """Ask all addresses at once, and return the first entry.  Adds to `problems`."""

        async def ask(address: str) -> None:
            connections = self._connections_at(address)
            connection = connections.choose(path)
            try:
                responder = await connections.identify(connection)
            except grpc.aio.AioRpcError as failure:
                problem = problem_of(failure)
            else:
                if self._way_through(address, path) or self._book.is_in_cluster(responder):
                    return
                problem = responder.mismatch_text()
                if self._book.advertiser_at(address) is None:
                    # A balancer may choose a better node for the next connection.
                    connections.give_up(connection)
            # An address that should be reachable needs no relay, but a running node.
            if not self._should_be_reachable:
                problems.append(f"through {address}: {problem}")

        # An awaited probe has just asked the member's own address.
        probed = self._member.address if self._awaits_probes else ""
        tasks = [asyncio.create_task(ask(each)) for each in addresses if each != probed]
        try:
            for asked in asyncio.as_completed(tasks):
                await asked
                if entry := self._connected_entry(addresses, path):
                    return entry
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return ""

    def _note_relayed_answer(self) -> None:
        relay = self._relay
        if relay is not None and relay.state is not RelayState.OUTDATED:
            # The member may have come back since the probe.  Probe again before a stream opens.
            is_back = self._failed_entries and self._awaits_probes and self._other_responder is None
            relay.state = RelayState.OUTDATED if is_back else RelayState.CONFIRMED
        self._failed_entries.clear()

    def _note_failure(self, way: Way, failure: grpc.aio.AioRpcError) -> None:
        if isinstance(read_error(failure, ""), Unreachable):
            self._leave(way)
        if is_not_relayed(failure):
            responder = way.connection.responder
            # A balancer chooses again for a new connection.  A member's own address would not.
            if responder is None or not self._book.is_own_address(way.entry, responder):
                way.connections.give_up(way.connection)

    def _leave(self, way: Way) -> None:
        """Make the next call search again, if the entry of this way is still in use."""
        if self._relay is not None and way.entry == self._relay.entry:
            self._failed_entries.add(way.entry)
            self._relay = None

    def _not_relayed(self, way: Way, problem: str) -> NoRoute:
        return NoRoute(f"through {way.entry or self._member.address}: {problem}")

    # --- For open streams; `Connections` explains these methods ---

    def give_up_if_silent(self, stream: Stream, silent_s: float = 0.0) -> None:
        self._leave(self._streams[stream])
        self._streams[stream].connections.give_up_if_silent(stream, silent_s)

    def explains_delay(self, stream: Stream, timeout_s: float, late_s: float) -> bool:
        return self._streams[stream].connection.explains_delay(timeout_s, late_s)

    def has_given_up(self, stream: Stream) -> bool:
        return self._streams[stream].connection.is_given_up

    def heard(self, stream: Stream) -> None:
        self._streams[stream].connection.heard_at = self._now()

    def learn_from(self, stream: Stream, failure: grpc.aio.AioRpcError) -> None:
        self._streams[stream].connections.learn_from(stream, failure)
        self._note_failure(self._streams[stream], failure)
