"""The connections of one node to all its peers, and the frames that they carry.

`PeerNetwork` takes every connection through its handshake, and keeps one connection per peer.  It
admits peers, enforces deadlines, logs problems, and decides when to dial again.  `PeerConnection`
handles the bytes, and `Pairing` chooses between two connections.  A `Stream` is one connection on
its asyncio transport.  The stream gathers the frames of one step of the event loop in one write.
"""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol, cast

from distlog.base.addresses import address_text, far_end_text
from distlog.base.display import os_problem
from distlog.base.runtime import Clock, Network
from distlog.cluster.transport.connection import (
    HEADER_SIZE,
    Event,
    Frame,
    HandshakeFinished,
    PeerConnection,
    Phase,
    VersionDiffers,
    Violated,
    encode_header,
    encode_message,
)
from distlog.cluster.transport.dialling import DialDelays, Dialler
from distlog.cluster.transport.handshake import (
    LINK_VERSION,
    REMOVED,
    STILL_CONNECTED,
    Alive,
    Greeting,
    Hello,
    Refused,
    copied_problem,
    identity_problem,
    version_problem,
)
from distlog.cluster.transport.limits import Channel, PeerLimits
from distlog.cluster.transport.log_throttle import UNIDENTIFIED, LogThrottle
from distlog.cluster.transport.pairing import Pairing
from distlog.errors import AddressUnavailable, PeerRefused

logger = logging.getLogger("distlog.peer")

DEFAULT_LIMITS = PeerLimits()
# A connection that lived shorter than this counts as a failed dial, so that a peer that accepts and
# hangs up is not dialled at once.
LIFE_MIN_S = 1.0
# The number of beats per `silence_max_s`.  A connection is closed after this many beats in a row
# without a received byte.
BEAT_COUNT = 4
# The number of a peer's earlier processes, and of its copies, that this node remembers.
PAST_COUNT = 16
ALIVE = encode_message(Alive())
# Queued bytes are joined into one write up to this size.
# Beyond this size, the copy costs more than the calls that it saves.
JOINED_SIZE_MAX = 256 << 10
CHANNELS = {int(channel): channel for channel in Channel}
# The keys of `PeerNetwork.counters`.
COUNTERS = (
    "dials_failed",
    "connections_opened",
    "connections_superseded",
    "connections_silent",
    "handshakes_expired",
    "strangers_evicted",
    "peers_refused",
    "refused_by_peer",
    "protocol_violations",
    "frames_sent",
    "frames_received",
    "frames_turned_away",
    "bytes_sent",
    "bytes_received",
)


class PeerEvents(Protocol):
    """The owner of a PeerNetwork.

    Each method is called on the loop, must return soon, and must not wait or raise.

    For each node, `peer_connected` and `peer_disconnected` alternate, and frames come only between
    these two calls.  The frames that arrive on a connection are a prefix of the frames that the
    peer sent on that connection: in order, without gaps.
    """

    def hello_received(self, hello: Hello) -> None:
        """Handle the identity of an expected peer, before this node answers the peer's greeting.

        The cluster may form because of this call.
        """

    def peer_connected(self, node_id: str) -> None:
        """Both nodes belong to the same cluster and have accepted each other.

        Frames may be sent.
        """

    def peer_disconnected(self, node_id: str) -> None:
        """Nothing more comes from this peer, and the last frames sent to it may be lost."""

    def frame_received(self, node_id: str, channel: Channel, group: int, payload: bytes) -> None:
        """Handle one message."""


class PeerNetwork:
    """Connects a node with its peers, one live connection each.

    Everything happens on the loop of `start`.
    """

    def __init__(
        self,
        *,
        network: Network,
        clock: Clock,
        random: Random,
        identity: Callable[[], Hello],
        listen_host: str,
        listen_port: int,
        peers: Mapping[str, tuple[str, int]],
        events: PeerEvents,
        is_expected: Callable[[Hello], PeerRefused | None],
        limits: PeerLimits = DEFAULT_LIMITS,
        transient_refusals: tuple[str, ...] = (),
        on_refused: Callable[[Hello, str], None] = lambda _hello, _problem: None,
    ) -> None:
        """Prepare the network; `start` opens it.

        Args:
            identity: Returns this node's Hello.  Called for every greeting.
            peers: The address of each node.  This node itself may be among the nodes.
            is_expected: Returns why a node is not welcome, or None.  Called before and again after
                `hello_received`.
            transient_refusals: The endings of refusals that usually end by themselves.  Such a
                refusal is logged only if it lasts.
            on_refused: Called with the Hello of this node that a peer has refused, and the problem.
        """
        self._network = network
        self._random = random
        self._identity = identity
        self._listen_address = (listen_host, listen_port)
        self._addresses = dict(peers)
        self._events = events
        self._is_expected = is_expected
        self._on_refused = on_refused
        self._limits = limits
        self._log_throttle = LogThrottle(clock, (STILL_CONNECTED, *transient_refusals))
        # Set by `start`, because the owner cannot tell its identity earlier.
        self._own_id = ""
        # Distinguishes the greetings of this process from the greetings of an earlier process on
        # the same data directory.
        self._incarnation = random.getrandbits(63)
        # Number of the last greeting.
        self._attempt = 0
        # Counts the restarts.  A stream that greeted under an older generation must greet again.
        self._generation = 0
        self._stopping = False
        # Every stream with a transport, in the order of creation.
        # These collections are dicts, because the order of a set differs between runs.
        self._streams: dict[Stream, None] = {}
        # Streams that came in and whose greeting has not been approved.
        self._unidentified: dict[Stream, None] = {}
        # The stream on which frames travel, for each connected node.
        self._open: dict[str, Stream] = {}
        self._peers: dict[str, Peer] = {}
        # Streams that frames were queued on since the last flush.
        # While the list is not empty, a flush is scheduled.
        self._unflushed: list[Stream] = []
        self._stream_was_lost = asyncio.Event()
        # The number of events since the start, by the names in COUNTERS.
        self.counters: dict[str, int] = dict.fromkeys(COUNTERS, 0)
        # Takes over a connection on which a node has asked for a link between shards.
        self.accept_link: Callable[[asyncio.Transport], None] | None = None
        self._server: asyncio.AbstractServer | None = None
        self._beat_timer: asyncio.TimerHandle | None = None

    # --- start and stop --------------------------------------------------------------------------

    async def start(self) -> None:
        """Listen, and dial every peer.  Raises AddressUnavailable."""
        self._loop = asyncio.get_running_loop()
        host, port = self._listen_address
        try:
            self._server = await self._network.listen(lambda: self._new_stream(None), host, port)
        except OSError as error:
            problem = os_problem(error)
            raise AddressUnavailable(address_text(host, port), problem, "--peer-listen") from None
        self._own_id = self._identity().node_id
        for node_id in self._addresses:
            if node_id != self._own_id:
                self._dial(node_id)
        self._schedule_beat()

    async def stop(self) -> None:
        """Send the queued frames and close everything, within twice `stop_deadline_s`.

        The owner is told of every disconnected peer.
        """
        self._stop_listening()
        self._stopping = True
        for stream in list(self._streams):
            stream.settled = True
            stream.finish()
            self._retire(stream)
        for peer in self._peers.values():
            if peer.dialler is not None:
                await peer.dialler.close()
        await self._wait_for_streams()
        for stream in list(self._streams):
            stream.drop()
        await self._wait_for_streams()

    def abandon(self) -> None:
        """Stop at once, as a crash does: send nothing more, and notify neither peers nor owner."""
        self._stop_listening()
        self._stopping = True
        self._open.clear()
        for stream in list(self._streams):
            stream.drop()
        for peer in self._peers.values():
            if peer.dialler is not None:
                peer.dialler.abandon()

    def _stop_listening(self) -> None:
        if self._server is not None:
            self._server.close()
        if self._beat_timer is not None:
            self._beat_timer.cancel()

    async def _wait_for_streams(self) -> None:
        """Wait until every transport is closed, or for `stop_deadline_s`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._limits.stop_deadline_s):
                while self._streams:
                    self._stream_was_lost.clear()
                    await self._stream_was_lost.wait()

    def _schedule_beat(self) -> None:
        interval_s = self._limits.silence_max_s / BEAT_COUNT
        self._beat_timer = self._loop.call_later(interval_s, self._beat)

    def _beat(self) -> None:
        """Keep quiet connections alive, and close the connections of silent peers.

        Runs BEAT_COUNT times per silence_max_s.
        """
        self._schedule_beat()
        for stream in list(self._streams):
            if stream.finished_at is None:
                continue
            # Count beats instead of time.  A process that was suspended must not blame its peers,
            # whose bytes are waiting to be read.
            stream.silent_beat_count = 0 if stream.heard else stream.silent_beat_count + 1
            if stream.silent_beat_count >= BEAT_COUNT:
                self.counters["connections_silent"] += 1
                self._log_throttled(
                    logging.WARNING,
                    "peer stopped responding: check its machine and the network",
                    stream,
                    "connection given up",
                )
                self._drop(stream)
            elif stream.has_queued:
                # Frames from `send_later` show the peer that this node is alive, too.
                stream.flush()
            elif not stream.spoke and stream.waiting_size == 0:
                stream.write(ALIVE)
            stream.heard = False
            stream.spoke = False

    # --- state -----------------------------------------------------------------------------------

    @property
    def listening_port(self) -> int:
        """The port on which peers reach this node, also if it was asked to listen on port 0."""
        assert self._server is not None, "start() first"
        sockets: Sequence[Any] = getattr(self._server, "sockets", ())
        return int(sockets[0].getsockname()[1])

    @property
    def connected_ids(self) -> tuple[str, ...]:
        """The connected nodes, to which frames can be sent."""
        return tuple(self._open)

    def hello_of(self, node_id: str) -> Hello | None:
        """Return the last Hello of a node, or None if this process never accepted the node."""
        peer = self._peers.get(node_id)
        return peer.hello if peer else None

    def connected_hello(self, node_id: str) -> Hello:
        """Return the Hello that a connected node has sent on its connection."""
        greeting = self._open[node_id].connection.peer
        assert greeting is not None, "an open connection has been greeted on"
        return greeting.hello

    def directory_of(self, node_id: str) -> str:
        """Return the directory id that a connected node has sent on its connection."""
        return self.connected_hello(node_id).directory_id

    def waiting_size(self, node_id: str) -> int:
        """Return the bytes queued for a node that the operating system has not taken yet.

        Return 0 if the node is not connected.
        """
        stream = self._open.get(node_id)
        return stream.waiting_size if stream else 0

    # --- frames ----------------------------------------------------------------------------------

    def send(self, node_id: str, channel: Channel, group: int, *payload: bytes) -> bool:
        """Queue one frame.  It leaves at the end of this step of the loop, or at `flush`.

        A payload may have several parts, which are never joined, so several nodes can be sent the
        same large part.

        Returns False, and sends nothing, if the node is not connected or too many bytes wait for
        the node.  True guarantees no delivery, because the connection may break.  Never calls back.
        """
        stream = self._open.get(node_id)
        if stream is None:
            return False
        is_queued = stream.queue(channel, group, *payload)
        if not is_queued and self._flush_later_frames(stream):
            # Frames of `send_later` were in the way.
            is_queued = stream.queue(channel, group, *payload)
        if not is_queued:
            self.counters["frames_turned_away"] += 1
            return False
        self.counters["frames_sent"] += 1
        if not self._unflushed:
            self._loop.call_soon(self.flush)
        self._unflushed.append(stream)
        return True

    def _flush_later_frames(self, stream: Stream) -> bool:
        """Flush a stream if only `send_later` has queued frames on it, and tell whether it did."""
        if not stream.has_queued or stream in self._unflushed:
            return False
        stream.flush()
        return True

    def send_later(self, node_id: str, channel: Channel, group: int, *payload: bytes) -> bool:
        """Queue one frame that is not urgent.

        The frame leaves with the next frame to this node, or after a quarter of `silence_max_s`.
        The result is as for `send`.
        """
        stream = self._open.get(node_id)
        if stream is None or not stream.queue(channel, group, *payload):
            return False
        self.counters["frames_sent"] += 1
        return True

    def flush(self) -> None:
        """Write the queued frames now.

        This saves a step of the loop if the current step has nothing more to send.
        """
        streams = self._unflushed
        self._unflushed = []
        for stream in streams:
            stream.flush()

    # --- commands of the owner -------------------------------------------------------------------

    def refuse(self, node_id: str, error: PeerRefused) -> None:
        """Hang up on a connected peer that sent something forbidden, and tell it why.

        May be called from any event.  Nothing more comes from the peer, and `peer_disconnected`
        follows in the next step of the loop.
        The peer may connect again a second later.
        """
        stream = self._open.get(node_id)
        if stream is not None and stream.connection.phase is Phase.OPEN:
            self._send_refusal(stream, error.problem, node_id)
            # In the next step, because the owner may be in the middle of an event now.
            asyncio.get_running_loop().call_soon(self._hang_up, stream)

    def locate(self, node_id: str, address: tuple[str, int]) -> None:
        """Dial a peer at this address from now on.  An existing connection stays."""
        if self._addresses.get(node_id) == address:
            return
        self._addresses[node_id] = address
        if not self._own_id or node_id == self._own_id or self._stopping:
            return
        peer = self._peer(node_id)
        self._set_dialler(peer)
        self._dial(node_id)

    def forget(self, node_id: str) -> None:
        """Stop dialling a peer."""
        self._addresses.pop(node_id, None)
        peer = self._peers.get(node_id)
        if peer is not None and peer.dialler is not None:
            peer.dialler.abandon()
            peer.dialler = None

    def greet_again(self, node_id: str) -> None:
        """Greet a node that is not connected again, with the current `identity`.

        May be called from any event.  Takes effect in the next step of the loop.
        """
        asyncio.get_running_loop().call_soon(self._greet_again, node_id)

    def _greet_again(self, node_id: str) -> None:
        peer = self._peers.get(node_id)
        if peer is None or self._stopping or node_id in self._open:
            return
        for stream in list(self._streams):
            if node_id in (stream.node_id, stream.dialled_id):
                stream.settled = True
                self._drop(stream)
        peer.backoff.succeeded()
        self._dial(node_id)

    def greet_unconnected(self) -> None:
        """Greet again every peer that is not connected.

        Takes effect in the next step of the loop.
        """
        asyncio.get_running_loop().call_soon(self._greet_unconnected)

    def _greet_unconnected(self) -> None:
        for node_id in list(self._peers):
            self._greet_again(node_id)

    def restart_connections(self) -> None:
        """Make every connection shake hands again, with the current `identity`.

        May be called from any event.  Takes effect in the next step of the loop.  A connection that
        has not greeted yet stays, since it will greet with the new identity.
        """
        self._generation += 1
        asyncio.get_running_loop().call_soon(self._restart)

    def _restart(self) -> None:
        if self._stopping:
            return
        for stream in list(self._streams):
            if stream.own is not None and stream.generation < self._generation:
                stream.settled = True
                self._drop(stream)
        for peer in list(self._peers.values()):
            peer.backoff.succeeded()
            self._dial(peer.node_id)

    # --- events of a stream ----------------------------------------------------------------------

    def stream_made(self, stream: Stream) -> None:
        """Set the deadline of a new stream's handshake, and greet if this end has dialled."""
        self._streams[stream] = None
        if self._stopping:
            stream.drop()
            return
        self._set_deadline(stream)
        if stream.dialled_id is None:
            self._unidentified[stream] = None
            if len(self._unidentified) > self._limits.unidentified_count_max:
                # Drop the oldest.  Peers greet at once, and silent connections must not
                # keep the peers out.
                self.counters["strangers_evicted"] += 1
                self._drop(next(iter(self._unidentified)))
            if stream in self._unidentified:
                problem = self._network.identity_problem(stream.transport, None)
                if problem is not None:
                    self._refuse(stream, problem, "no node")
            return
        pairing = self._peer(stream.dialled_id).pairing
        if pairing.may_dial:
            stream.write(self._greet(stream))
            pairing.dial(stream)
        else:
            self._supersede(stream)

    def stream_event(self, stream: Stream, event: Event) -> None:
        """Handle any event of a connection but a frame.

        A greeting is answered before this returns.
        """
        if isinstance(event, Greeting):
            self._greeted(stream, event)
        elif isinstance(event, HandshakeFinished):
            self._handshake_finished(stream)
        elif isinstance(event, VersionDiffers):
            self._version_differs(stream, event.protocol_version)
        elif isinstance(event, Alive):
            self._alive_received(stream, event)
        elif isinstance(event, Refused):
            # A dialled end may refuse without a greeting, so its certificate is still unchecked.
            node_id = stream.node_id or stream.dialled_id
            is_peer = self._network.identity_problem(stream.transport, node_id) is None
            self.counters["refused_by_peer"] += 1
            self._settle_as_refused(stream)
            # A removal is planned work, and every error raises an alert.
            level = logging.WARNING if event.problem == REMOVED else logging.ERROR
            self._log_throttled(level, "this node was refused by a peer", stream, event.problem)
            self._drop(stream)
            self._withdraw_if_copy(stream, event)
            if stream.own is not None and is_peer:
                self._on_refused(stream.own.hello, event.problem)
        elif isinstance(event, Violated):
            self.counters["protocol_violations"] += 1
            self._log_throttled(
                logging.WARNING,
                "peer broke the protocol: check which program uses that address",
                stream,
                event.problem,
            )
            if event.answer:
                stream.write(event.answer)
                self._hang_up(stream)
            else:
                self._drop(stream)

    def stream_lost(self, stream: Stream, problem: str) -> None:
        """Forget a stream whose transport is closed, and dial again if the peer has no stream left.

        This is the last call for a stream.
        """
        self._retire(stream)
        del self._streams[stream]
        self._stream_was_lost.set()
        self._cancel_deadline(stream)
        peer = self._peer_of(stream)
        if peer is None:
            return
        if not stream.settled:
            self._settle(stream, peer, problem)
        if peer.dialler is not None:
            peer.dialler.dial_later()

    # --- handshake -------------------------------------------------------------------------------

    def _greet(self, stream: Stream) -> bytes:
        self._attempt += 1
        stream.generation = self._generation
        return stream.connection.greet(Greeting(self._incarnation, self._attempt, self._identity()))

    def _greeted(self, stream: Stream, greeting: Greeting) -> None:
        """Refuse, drop or accept the far end, which has just said who it is."""
        hello = greeting.hello
        problem = self._peer_problem(stream, greeting)
        if problem is None:
            known = self._peers.get(hello.node_id)
            if stream.own is None and known is not None and known.pairing.is_stale(greeting):
                self._supersede(stream)
                return
            if known is not None and greeting.incarnation in known.past:
                self._refuse(stream, copied_problem(hello, came_first=True), hello.node_id)
                return
            self._events.hello_received(hello)
            # Check again: the event may have formed the cluster, and so decided who is a member.
            problem = self._peer_problem(stream, greeting)
        if stream.connection.phase is not Phase.DECIDING:
            return  # The owner has abandoned the network within its event.
        if problem is not None:
            self._refuse(stream, problem, hello.node_id)
            return
        peer = self._peer(hello.node_id)
        peer.hello = hello
        stream.node_id = hello.node_id
        self._unidentified.pop(stream, None)
        if stream.own is None:
            stream.write(self._greet(stream))
            losers = peer.pairing.answer(stream)
        else:
            losers = peer.pairing.answered(stream)
        for loser in losers:
            self._supersede(loser)
        if stream.connection.phase is Phase.DECIDING:
            stream.write(stream.connection.accept())

    def _check_process(self, peer: Peer, greeting: Greeting) -> str | None:
        """Return a problem if a process may be a copy of a running peer; otherwise None.

        If another process of the node is connected, ask that process whether it still runs.  Only
        its answer proves a copy, because other bytes may have left before it ended.  Without an
        answer, its connection ends at this write, or after `silence_max_s`.
        """
        hello = greeting.hello
        if greeting.incarnation in peer.copies:
            return copied_problem(hello, came_first=False)
        present = self._open.get(peer.node_id)
        if present is None or greeting.incarnation in (peer.incarnation, *peer.past):
            return None
        if hello.directory_id != self.directory_of(peer.node_id):
            # The owner decides which directory is the member.
            return None
        self._send_alive(present, Alive(rival=greeting.incarnation))
        return STILL_CONNECTED

    def _alive_received(self, stream: Stream, alive: Alive) -> None:
        """Answer the question of `_check_process`, or remember the answer."""
        if alive.rival is not None:
            self._send_alive(stream, Alive(copy=alive.rival))
        copies = self._peers[stream.node_id].copies
        if alive.copy is not None and alive.copy not in copies:
            copies.append(alive.copy)

    def _withdraw_if_copy(self, stream: Stream, refusal: Refused) -> None:
        """Leave all peers permanently if one of them has proved that this process is a copy.

        A restarted peer forgets its proof, so it could admit the copy and refuse the original.  And
        two copies that find each other can be a majority.
        """
        peer = self._peer_of(stream)
        if peer is None or peer.incarnation is not None:
            # A peer that had admitted this process has restarted, and has met the copy first.
            return
        # Refusals have only a text, so that all versions understand them.
        if refusal.problem == copied_problem(self._identity(), came_first=False):
            logger.error("this node no longer connects to peers problem=%s", refusal.problem)
            for other in list(self._streams):
                other.settled = True
                self._drop(other)
            self.abandon()

    def _send_alive(self, stream: Stream, alive: Alive) -> None:
        """Send, unless the queue is full.  The rival's next greeting repeats the question."""
        if stream.waiting_size < self._limits.raft.queue_size_max:
            stream.write(encode_message(alive))

    def _version_differs(self, stream: Stream, protocol_version: int) -> None:
        """Pass on a link between shards, and refuse any other version."""
        is_link = protocol_version == LINK_VERSION and stream.dialled_id is None
        if is_link and self.accept_link is not None:
            self.stream_lost(stream, "it has become a link")
            self.accept_link(stream.transport)
        else:
            problem = version_problem(protocol_version, self._identity())
            self._refuse(stream, problem, "a node of another version")

    def _peer_problem(self, stream: Stream, greeting: Greeting) -> str | None:
        """Return why the far end is not welcome, or None."""
        hello = greeting.hello
        own = stream.own.hello if stream.own else self._identity()
        problem = identity_problem(hello, own, stream.dialled_id)
        if problem is None:
            problem = self._network.identity_problem(stream.transport, hello.node_id)
        if problem is None and hello.node_id in self._peers:
            # The owner would take a copy for a restored member, and advise to remove that member.
            problem = self._check_process(self._peers[hello.node_id], greeting)
        if problem is None:
            refusal = self._is_expected(hello)
            problem = refusal.problem if refusal else None
        return problem

    def _refuse(self, stream: Stream, problem: str, claimed_id: str) -> None:
        """Tell the far end why it is not welcome, and close."""
        self._send_refusal(stream, problem, claimed_id)
        self._hang_up(stream)

    def _send_refusal(self, stream: Stream, problem: str, claimed_id: str) -> None:
        self.counters["peers_refused"] += 1
        self._settle_as_refused(stream)
        self._log_throttled(logging.WARNING, "peer refused", stream, f"{claimed_id}: {problem}")
        stream.write(stream.connection.refuse(problem))

    def _hang_up(self, stream: Stream) -> None:
        """Close once the queued bytes are sent, or at a deadline if the far end does not read."""
        if stream in self._streams:
            self._retire(stream)
            self._set_deadline(stream)
            stream.finish()

    def _handshake_finished(self, stream: Stream) -> None:
        peer = self._peers[stream.node_id]
        for loser in peer.pairing.opened(stream):
            self._supersede(loser)
        if peer.dialler is not None:
            peer.dialler.cancel_overdue()
        self._note_process(stream)
        self._cancel_deadline(stream)
        stream.finished_at = asyncio.get_running_loop().time()
        self._log_throttle.forget(stream.node_id)
        if stream.connection.phase is Phase.OPEN:
            self.counters["connections_opened"] += 1
            logger.info("peer connected peer=%s address=%s", stream.node_id, stream.address)
            self._open[stream.node_id] = stream
            stream.was_open = True
            self._events.peer_connected(stream.node_id)

    def _note_process(self, stream: Stream) -> None:
        """Record the peer's process as its current process, because that process has answered."""
        peer = self._peers[stream.node_id]
        greeting = stream.connection.peer
        assert greeting is not None, "an open connection has been greeted on"
        if peer.incarnation not in (None, greeting.incarnation):
            peer.past.append(peer.incarnation)
        peer.incarnation = greeting.incarnation

    def _set_deadline(self, stream: Stream) -> None:
        self._cancel_deadline(stream)
        stream.deadline = asyncio.get_running_loop().call_later(
            self._limits.handshake_deadline_s, self._handshake_expired, stream
        )

    def _cancel_deadline(self, stream: Stream) -> None:
        if stream.deadline is not None:
            stream.deadline.cancel()

    def _handshake_expired(self, stream: Stream) -> None:
        self.counters["handshakes_expired"] += 1
        self._log_throttled(
            logging.WARNING,
            "peer handshake timed out: check which program uses that address",
            stream,
            "given up",
        )
        self._drop(stream)

    # --- end of a stream -------------------------------------------------------------------------

    def _drop(self, stream: Stream) -> None:
        """Close a stream at once."""
        self._retire(stream)
        stream.drop()

    def _supersede(self, stream: Stream) -> None:
        self.counters["connections_superseded"] += 1
        stream.settled = True
        self._drop(stream)

    def _retire(self, stream: Stream) -> None:
        """Deliver nothing more from this stream, and tell the owner if it was open."""
        stream.connection.close()
        self._unidentified.pop(stream, None)
        peer = self._peer_of(stream)
        if peer is None:
            return
        peer.pairing.forget(stream)
        if self._open.get(peer.node_id) is stream:
            del self._open[peer.node_id]
            self._events.peer_disconnected(peer.node_id)

    def _settle_as_refused(self, stream: Stream) -> None:
        stream.settled = True
        peer = self._peer_of(stream)
        if peer is not None:
            peer.backoff.refused()

    def _settle(self, stream: Stream, peer: Peer, problem: str) -> None:
        """Count the end of a stream for the next dial, if this node did not close it on purpose."""
        if stream.finished_at is not None:
            lived_s = asyncio.get_running_loop().time() - stream.finished_at
            if stream.was_open:
                # Log only open connections: nodes without a cluster close theirs to greet again.
                self._log_throttled(logging.INFO, "peer connection lost", stream, problem)
            if lived_s >= LIFE_MIN_S:
                peer.backoff.succeeded()
            else:
                peer.backoff.failed()
        elif stream.dialled_id is not None:
            self._log_throttled(
                logging.INFO, "peer disconnected before the handshake", stream, problem
            )
            peer.backoff.failed()

    # --- peers -----------------------------------------------------------------------------------

    def _peer_of(self, stream: Stream) -> Peer | None:
        return self._peers.get(stream.node_id or stream.dialled_id or UNIDENTIFIED)

    def _peer(self, node_id: str) -> Peer:
        if node_id in self._peers:
            return self._peers[node_id]
        pairing: Pairing[Stream] = Pairing(self._own_id, node_id)
        peer = Peer(node_id, pairing, DialDelays(self._limits, self._random))
        self._peers[node_id] = peer
        if node_id in self._addresses:
            self._set_dialler(peer)
        return peer

    def _dial(self, node_id: str) -> None:
        """Connect to a peer without delay, unless a dial is running."""
        peer = self._peer(node_id)
        if peer.dialler is not None:
            peer.dialler.dial_now()

    def _set_dialler(self, peer: Peer) -> None:
        node_id = peer.node_id
        pairing = peer.pairing
        if peer.dialler is not None:
            peer.dialler.abandon()
        address = address_text(*self._addresses[node_id])
        peer.dialler = Dialler(
            network=self._network,
            address=self._addresses[node_id],
            protocol_factory=lambda: self._new_stream(node_id),
            is_wanted=lambda: pairing.may_dial,
            on_failure=lambda problem: self._dial_failed(node_id, f"{address}: {problem}"),
            backoff=peer.backoff,
            deadline_s=self._limits.handshake_deadline_s,
        )

    def _new_stream(self, dialled_id: str | None) -> Stream:
        return Stream(self, self._events.frame_received, self._limits, dialled_id)

    def _dial_failed(self, node_id: str, problem: str) -> None:
        self.counters["dials_failed"] += 1
        self._log_throttle.log(
            logging.WARNING,
            "cannot reach a peer: check that it is running and that the network allows the "
            "connection",
            node_id,
            problem,
        )

    def _log_throttled(self, level: int, event: str, stream: Stream, problem: str) -> None:
        peer = self._peer_of(stream)
        name = peer.node_id if peer else UNIDENTIFIED
        self._log_throttle.log(level, event, name, problem, stream.address)


@dataclass(slots=True, eq=False)
class Peer:
    """The state of one other node."""

    node_id: str
    pairing: Pairing[Stream]
    backoff: DialDelays
    # None for a node without an address to dial.
    dialler: Dialler | None = None
    # The node's Hello when the node was last accepted.
    hello: Hello | None = None
    # The node's process that was last connected.
    incarnation: int | None = None
    # The node's earlier processes.  They have ended, because a directory has one process at a time.
    past: deque[int] = field(default_factory=lambda: deque(maxlen=PAST_COUNT))
    # The processes that have greeted while the connected process was still running.
    copies: deque[int] = field(default_factory=lambda: deque(maxlen=PAST_COUNT))


class Stream(asyncio.Protocol):
    """One connection on its asyncio transport."""

    def __init__(
        self,
        owner: PeerNetwork,
        frame_received: Callable[[str, Channel, int, bytes], None],
        limits: PeerLimits,
        dialled_id: str | None,
    ) -> None:
        self._owner = owner
        self._frame_received = frame_received
        self._limits = {channel: limits.of_channel(channel) for channel in Channel}
        self._transport: asyncio.Transport | None = None
        self.connection = PeerConnection(limits)
        # The node that this end dialled; None if the connection came in.
        self.dialled_id = dialled_id
        # The node at the far end, after its greeting was accepted.
        self.node_id = ""
        # The generation of the identity that this end greeted with.
        # After a restart of the network, a stream of an older generation must greet again.
        self.generation = 0
        # Loop time when the handshake finished.
        self.finished_at: float | None = None
        # Whether the connection has reached the phase OPEN.
        self.was_open = False
        # Whether the end of this stream has been counted for the next dial.
        self.settled = False
        self.deadline: asyncio.TimerHandle | None = None
        # Whether bytes were received, and whether bytes were sent, since the last beat.
        self.heard = False
        self.spoke = False
        # The number of beats in a row without received bytes.
        self.silent_beat_count = 0
        # Headers and payloads for the next `flush`, and their bytes.
        self._queue: list[bytes] = []
        self._queue_size = 0
        # The bytes in the transport's buffer at the last check.
        self._unsent_size = 0

    @property
    def own(self) -> Greeting | None:
        """The greeting of this end."""
        return self.connection.own

    @property
    def peer(self) -> Greeting | None:
        """The greeting of the far end."""
        return self.connection.peer

    @property
    def address(self) -> str:
        """The address of the far end, for the log."""
        peer = self._transport.get_extra_info("peername") if self._transport else None
        return far_end_text(peer)

    @property
    def transport(self) -> asyncio.Transport:
        """The transport, from `connection_made` on."""
        assert self._transport is not None
        return self._transport

    # --- Calls from asyncio ----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._owner.stream_made(self)

    def data_received(self, data: bytes) -> None:
        self.heard = True
        frame_count = 0
        connection = self.connection
        frame_received = self._frame_received
        node_id = self.node_id
        connection.receive_data(data)
        while (event := connection.next_event()) is not None:
            if type(event) is Frame:
                frame_count += 1
                frame_received(node_id, CHANNELS[event.channel], event.group, event.payload)
                if connection.is_drained:
                    break
            else:
                self._owner.stream_event(self, event)
                node_id = self.node_id
        counters = self._owner.counters
        counters["bytes_received"] += len(data)
        counters["frames_received"] += frame_count

    def connection_lost(self, error: Exception | None) -> None:
        self.connection.close()
        self._owner.stream_lost(self, "it was closed" if error is None else str(error))

    # --- Calls from the network ------------------------------------------------------------------

    def queue(self, channel: int, group: int, *payload: bytes) -> bool:
        """Queue a frame for `flush`.

        The payload may have several parts.  Returns False if too many bytes wait already.

        An empty queue takes any frame.  Otherwise a frame above the queue's limit could never be
        sent.
        """
        limits = self._limits[CHANNELS[channel]]
        payload_size = sum(map(len, payload))
        assert payload_size <= limits.frame_size_max, "the sender must split its messages"
        size = HEADER_SIZE + payload_size
        waiting_size = self._queue_size + self._unsent_size
        if waiting_size and waiting_size + size > limits.queue_size_max:
            # `_unsent_size` may be out of date, so ask the transport.
            waiting_size = self.waiting_size
            if waiting_size and waiting_size + size > limits.queue_size_max:
                return False
        self._queue.append(encode_header(channel, group, *payload))
        self._queue += payload
        self._queue_size += size
        return True

    @property
    def has_queued(self) -> bool:
        """Whether `flush` has something to do."""
        return bool(self._queue)

    @property
    def waiting_size(self) -> int:
        """Queued bytes that the operating system has not taken yet."""
        assert self._transport is not None
        self._unsent_size = self._transport.get_write_buffer_size()
        return self._queue_size + self._unsent_size

    def flush(self) -> None:
        """Pass everything queued to the transport.  Never calls back."""
        assert self._transport is not None
        if not self._queue:
            return
        chunks = self._queue
        size = self._queue_size
        self._queue = []
        self._queue_size = 0
        if self._transport.is_closing():
            return
        if size <= JOINED_SIZE_MAX:
            self._transport.write(b"".join(chunks))
        else:
            self._write_in_pieces(chunks)
        self.spoke = True
        self._unsent_size = self._transport.get_write_buffer_size()
        self._owner.counters["bytes_sent"] += size

    def _write_in_pieces(self, chunks: list[bytes]) -> None:
        """Write large chunks as they are, and join the small chunks."""
        assert self._transport is not None
        joined: list[bytes] = []
        for chunk in chunks:
            if len(chunk) < JOINED_SIZE_MAX // 4:
                joined.append(chunk)
                continue
            self._transport.write(b"".join(joined))
            self._transport.write(chunk)
            joined = []
        self._transport.write(b"".join(joined))

    def write(self, message: bytes) -> None:
        """Send a message of the handshake, after everything queued."""
        self._queue.append(message)
        self._queue_size += len(message)
        self.flush()

    def drop(self) -> None:
        """Close at once.  Nothing more is read, and queued frames are lost."""
        assert self._transport is not None
        self.connection.close()
        self._queue = []
        self._queue_size = 0
        self._transport.abort()

    def finish(self) -> None:
        """Close after everything queued has been sent.  Nothing more is read."""
        assert self._transport is not None
        self.flush()
        self.connection.close()
        self._transport.close()
