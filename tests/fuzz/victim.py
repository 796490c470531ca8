"""A running node that the test drives, with one hostile and one well-behaved connection.

The node runs the real code on virtual time.
Its connections bypass the network, so it handles each frame at once.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from distlog.cluster.discovery.backend import Backend
from distlog.cluster.raft import messages
from distlog.cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    LeadershipQuery,
    LeadershipReply,
    Message,
    PreVoteReply,
    PreVoteRequest,
    VoteReply,
    VoteRequest,
)
from distlog.cluster.raft.pysyncobj_adapter import RaftSettings
from distlog.cluster.replica.replica import ReplicaSettings
from distlog.cluster.transport.connection import FrameDecoder, encode_frame, encode_message
from distlog.cluster.transport.handshake import Accepted, Greeting, Hello
from distlog.cluster.transport.limits import Channel, PeerLimits
from distlog.node.node import Node
from distlog.node.settings import DiscoverySettings, NodeInterfaces, NodeSettings
from tests.fuzz.recording import Recording
from tests.support.fake_spans import FakeTracer
from tests.support.simulated_disk import SimulatedDisk
from tests.support.simulated_machine import PEER_PORT
from tests.support.stories import THREE
from tests.support.virtual_loop import VirtualClock, VirtualLoop

VICTIM, HOSTILE, HONEST = THREE
RESERVE_SIZE = 256 << 10


class PromptWorker:
    """A worker whose jobs are done in the next step of the loop."""

    def submit(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Any] = loop.create_future()

        def run() -> None:
            if not future.cancelled():
                try:
                    future.set_result(function(*args))
                except Exception as error:
                    future.set_exception(error)

        loop.call_soon(run)
        return future

    def submit_all(self, actions: list[Any], thread_count: int) -> asyncio.Future[Any]:
        return self.submit(lambda: [action() for action in actions])

    def sync(self, file: Any) -> asyncio.Future[Any]:
        return self.submit(file.sync)

    def close(self) -> None:
        return


class Switchboard:
    """A Network without other hosts.  The test creates the incoming connections."""

    def __init__(self) -> None:
        self.factory: Callable[[], asyncio.Protocol]

    async def listen(self, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> Any:
        self.factory = factory
        return asyncio.Server(asyncio.get_running_loop(), [], factory, None, 0, None)

    def identity_problem(self, transport: asyncio.BaseTransport, node_id: str | None) -> str | None:
        return None

    async def connect(self, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> None:
        raise ConnectionRefusedError(111, "nobody listens there")


class Wire(asyncio.Transport):
    """The far end of one connection to the victim."""

    def __init__(self, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._protocol = protocol
        self.written = bytearray()
        self.is_closed = False
        protocol.connection_made(self)

    def feed(self, data: bytes) -> None:
        """Have bytes arrive at the victim, unless it has hung up."""
        if not self.is_closed:
            self._protocol.data_received(data)

    def lose(self) -> None:
        """Hang up on the victim, which notices that before the next process greets."""
        if not self.is_closed:
            self.is_closed = True
            self._protocol.connection_lost(None)

    # --- Called by the victim ---------------------------------------------------------------------

    def write(self, data: Any) -> None:
        if not self.is_closed:
            self.written += data

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    abort = close

    def is_closing(self) -> bool:
        return self.is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return ("hostile", 1) if name == "peername" else default


@dataclass(frozen=True)
class State:
    """The state that must not change without cause."""

    sequence: int
    term: int
    vote: str | None
    last_index: int
    last_applied: int
    last_applied_payload: bytes
    high_watermarks: tuple[tuple[str, int, int], ...]


class Victim:
    """A node on a copy of n1's disk from the recorded cluster."""

    def __init__(self, loop: VirtualLoop, recording: Recording, seed: int) -> None:
        self.loop = loop
        self.recording = recording
        self._board = Switchboard()
        self._attempt = 0
        self._honest: Wire | None = None
        self._honest_decoder = FrameDecoder(PeerLimits().payload_size_max())
        self.disk: SimulatedDisk = recording.disk.kill()
        settings = NodeSettings(
            node_id=VICTIM,
            data_dir="data",
            peer_listen=(VICTIM, PEER_PORT),
            peers={name: (name, PEER_PORT) for name in THREE},
            discovery=DiscoverySettings(Backend.GOSSIP),
            reserve_size=RESERVE_SIZE,
            replica=ReplicaSettings(
                raft=RaftSettings(in_flight_size_max=256 << 10, entry_size_max=1 << 20),
                checkpoint_interval_s=1e6,
            ),
        )
        ports = NodeInterfaces(
            disk=self.disk,
            clock=VirtualClock(loop),
            random=Random(seed),
            network=self._board,
            make_worker=lambda _name: PromptWorker(),
            tracer=FakeTracer(),
        )
        self.node = Node(settings, ports)

    async def start(self, *, leads: bool) -> None:
        await self.node.start("n1:8400")
        if leads:
            self._honest = self.connected(HONEST)
            raft = self.replica.raft
            while not raft.is_ready_leader:
                await self.loop.pass_time(0.01)
                self.answer()

    @property
    def replica(self) -> Any:
        return self.node.replica

    @property
    def counters(self) -> Any:
        return self.node.peers.counters

    @property
    def closures(self) -> int:
        """How many connections were closed because of their input."""
        counters = self.counters
        return int(counters["protocol_violations"] + counters["peers_refused"])

    @property
    def term(self) -> int:
        return int(self.replica.raft.term)

    @property
    def last_index(self) -> int:
        return int(self.replica.journal.last_index)

    def term_at(self, raft_index: int) -> int | None:
        """Return the term of an entry that the victim has."""
        term: int | None = self.replica.journal.term_at(raft_index)
        return term

    def abandon(self) -> None:
        self.node.abandon()

    def state(self) -> State:
        """Return the state that a hostile peer might try to change."""
        replica = self.replica
        journal = replica.journal
        applied = replica.raft.last_applied
        return State(
            sequence=journal.sequence,
            term=journal.term,
            vote=journal.vote,
            last_index=journal.last_index,
            last_applied=applied,
            last_applied_payload=journal.entry(applied).payload,
            high_watermarks=tuple(
                (topic.name, each.start_offset, each.high_watermark)
                for topic in self.node.replicated_log.reads.topics()
                for each in topic.partitions
            ),
        )

    # --- Connections ------------------------------------------------------------------------------

    def wire(self) -> Wire:
        """Return a new connection, before any message."""
        return Wire(self._board.factory())

    def greeting(self, name: str, **changes: Any) -> bytes:
        """Return the first bytes of a node that dials the victim."""
        self._attempt += 1
        hello: Hello = self.recording.hellos[name]
        # A plausible lie: the claimed durable index is never too low.
        plausible = {"durable_index": 1 << 40, **changes}
        fields = {each: getattr(hello, each) for each in hello.__struct_fields__} | plausible
        # Use a new incarnation each time, because a superseded one is refused.
        incarnation = (1 << 40) + self._attempt
        return encode_message(Greeting(incarnation, self._attempt, Hello(**fields)))

    def takes(self, name: str) -> bool:
        """Tell whether that node is still the member that it claims to be."""
        directory_id = self.recording.hellos[name].directory_id
        return bool(self.replica.configuration.directory_of(name) == directory_id)

    def connected(self, name: str) -> Wire:
        """Return a connection on which that node has been accepted."""
        wire = self.wire()
        wire.feed(self.greeting(name) + encode_message(Accepted()))
        assert not wire.is_closed
        return wire

    async def settle(self) -> None:
        """Let the victim run a step, its fsync, and the immediate consequences."""
        for _ in range(6):
            self.answer()
            await asyncio.sleep(0)

    def answer(self) -> None:
        """Make the honest peer reply as an up-to-date follower."""
        wire = self._honest
        if wire is None or not wire.written:
            return
        self._honest_decoder.receive_data(bytes(wire.written))
        wire.written.clear()
        while (frame := self._honest_decoder.next_frame()) is not None:
            if frame.channel == Channel.RAFT:
                reply = honest_reply(messages.decode(frame.payload, VICTIM))
                if reply is not None:
                    wire.feed(framed(reply))


def framed(message: Message) -> bytes:
    """Return the frame of a consensus message."""
    return encode_frame(Channel.RAFT, 0, messages.encode(message))


def honest_reply(message: Message) -> Message | None:
    term = message.sender_term
    match message:
        case AppendEntries():
            end = message.previous_index + len(message.entries) + 1
            return AppendReply(term, message.number, end, success=True, reset=False)
        case VoteRequest():
            return VoteReply(term)
        case PreVoteRequest():
            return PreVoteReply(term, message.number)
        case LeadershipQuery():
            return LeadershipReply(term, message.number)
    return None
