"""Frames of every kind recorded from a real cluster, and the disk of one of its nodes."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from distlog.cluster.raft import messages
from distlog.cluster.raft.messages import CheckpointNeeded, Message
from distlog.cluster.snapshot.messages import (
    CheckpointPart,
    CheckpointRequest,
    FileRefusal,
    Part,
    PartRequest,
    Reason,
    Segments,
    SegmentsRequest,
)
from distlog.cluster.snapshot.messages import encode as encode_file
from distlog.cluster.transport.connection import FrameDecoder, encode_frame, encode_message
from distlog.cluster.transport.handshake import (
    PROTOCOL_VERSION,
    Alive,
    Greeting,
    Hello,
    Refused,
    decode_message,
)
from distlog.cluster.transport.limits import CONTROL, Channel, PeerLimits
from distlog.errors import DistlogError
from distlog.state.configuration import Configuration, encode_configuration_entry
from distlog.storage.segment_files import SegmentLimits
from tests.support.partitions import DEFAULT
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.simulated_disk import SimulatedDisk
from tests.support.simulated_network import SimulatedHost
from tests.support.steady_cluster import (
    append,
    on_virtual_time,
    started_cluster,
)
from tests.support.stories import followers

KEPT_PER_KIND = 12
# The messages of a snapshot transfer, for n1's topic and for a missing one.
FILE_MESSAGES = (
    CheckpointRequest(1, 2, 0, 0),
    CheckpointRequest(2, 1 << 40, 5, 100, "the disk is full"),
    CheckpointPart(3, 9, 12, b"a checkpoint"),
    *(SegmentsRequest(4, topic_id, (0, 10, 5, 0, 1000), 0) for topic_id in (1, 1 << 60)),
    Segments(5, [(0, 10, 1000, 3, 77)], True),
    *(PartRequest(6, 1, base, file, 0, 512 << 10) for base in (0, 7) for file in range(3)),
    PartRequest(7, 1, 0, 0, (1 << 63) - 1, 1),
    Part(8, memoryview(b"bytes of a segment")),
    FileRefusal(9, Reason.GONE, "it was trimmed"),
)
# The last ones make a frame that arrives in pieces.
RECORD_SIZES = (1, 100, 100, 3000, 20_000)


@dataclass
class Recording:
    """A cluster's recorded traffic."""

    # Whole frames, in the order in which they arrived anywhere.
    control: list[bytes] = field(default_factory=list)
    consensus: list[bytes] = field(default_factory=list)
    # Synthetic, not recorded.
    files: list[bytes] = field(default_factory=list)
    # Each node's hello after the cluster had formed.
    hellos: dict[str, Hello] = field(default_factory=dict)
    # The disk of n1 after a clean stop.
    disk: SimulatedDisk = field(default_factory=SimulatedDisk)
    term: int = 0

    def thin_out(self) -> None:
        """Keep equally many frames of each kind, including the largest.

        Heartbeats and entries count as separate kinds.
        """
        kept: dict[tuple[str, bool], list[bytes]] = {}
        for frame, message in zip(self.consensus, self.messages(), strict=True):
            kind = (type(message).__name__, bool(getattr(message, "entries", ())))
            kept.setdefault(kind, []).append(frame)
        self.consensus = [
            frame
            for frames in kept.values()
            for frame in (
                max(frames, key=len),
                *(frames[place * len(frames) // KEPT_PER_KIND] for place in range(KEPT_PER_KIND)),
            )
        ]

    def messages(self) -> list[Message]:
        """Return the consensus messages of all nodes."""
        return [messages.decode(frame[16:], "anybody") for frame in self.consensus]

    def take(self, channel: int, payload: bytes) -> None:
        frame = encode_frame(channel, 0, payload)
        (self.control if channel == CONTROL else self.consensus).append(frame)
        if channel == CONTROL:
            hello = getattr(decode_message(payload), "hello", None)
            if hello is not None and hello.cluster_id:
                self.hellos[hello.node_id] = hello


class _Tap(asyncio.Protocol):
    """Forwards incoming bytes and records their frames."""

    def __init__(self, inner: asyncio.Protocol, recording: Recording) -> None:
        self._inner = inner
        self._recording = recording
        self._decoder = FrameDecoder(PeerLimits().payload_size_max())
        self.connection_made = inner.connection_made  # type: ignore[method-assign]
        self.connection_lost = inner.connection_lost  # type: ignore[method-assign]

    def data_received(self, data: bytes) -> None:
        self._decoder.receive_data(data)
        while (frame := self._decoder.next_frame()) is not None:
            self._recording.take(frame.channel, frame.payload)
        self._inner.data_received(data)


class _TappedHost:
    """A host of the simulated network whose connections are recorded."""

    def __init__(self, host: SimulatedHost, recording: Recording) -> None:
        self._host = host
        self._recording = recording

    def _tapped(self, factory: Callable[[], asyncio.Protocol]) -> Callable[[], asyncio.Protocol]:
        return lambda: _Tap(factory(), self._recording)

    async def listen(self, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> Any:
        return await self._host.listen(self._tapped(factory), host, port)

    def identity_problem(self, transport: asyncio.BaseTransport, node_id: str | None) -> str | None:
        return None

    async def connect(self, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> None:
        await self._host.connect(self._tapped(factory), host, port)


@lru_cache(maxsize=1)
def recorded() -> Recording:
    """Return the recording, the same for every test."""
    recording: Recording = on_virtual_time(_record)
    sent = {type(message) for message in recording.messages()}
    # CheckpointNeeded is sent only after a node was away for long.
    missing = set(messages.Message.__args__) - sent - {CheckpointNeeded}
    assert not missing, f"the recorded cluster has sent no {missing}"
    kinds = {type(decode_message(frame[16:])).__name__ for frame in recording.control}
    assert kinds >= {"Greeting", "Accepted", "Alive"}
    recording.thin_out()
    recording.consensus += [new_members(recording, count) for count in range(1, 4)]
    # A healthy cluster does not send these.
    recording.control.append(encode_message(Refused("this cluster has another name")))
    recording.control.append(encode_message(Alive(rival=1, copy=2)))
    recording.consensus += [
        encode_frame(Channel.RAFT, 0, messages.encode(CheckpointNeeded(recording.term, index)))
        for index in (1, 10, 1 << 40)
    ]
    recording.files = [encode_frame(Channel.FILES, 0, encode_file(each)) for each in FILE_MESSAGES]
    recording.control += [newer_greeting(hello) for hello in recording.hellos.values()] * 5
    return recording


async def _record() -> Recording:
    recording = Recording()
    cluster = await started_cluster(
        seed=11, host=lambda network, name: _TappedHost(network.host(name), recording)
    )
    await _use(cluster)
    await cluster["n1"].stop()
    recording.disk = cluster["n1"].disk
    recording.term = max(message.sender_term for message in recording.messages())
    for name in ("n2", "n3"):
        await cluster[name].stop()
    return recording


async def _use(cluster: SimulatedCluster) -> None:
    """Exercise everything that makes nodes send messages."""
    for number in range(3):
        await cluster.loop.until(lambda: cluster.leader() is not None)
        await cluster.loop.pass_time(0.5)
        leader = cluster.leader()
        await leader.log.admin.create_topic(f"topic{number}", SegmentLimits(1 << 20, 1 << 12))
        await leader.log.writes.open_producer()
        for size in RECORD_SIZES:
            await append(cluster, *[size * place for place in range(1, 5)])
        for follower in followers(cluster):
            # The topic does not exist, so the node asks the leader.
            with suppress(DistlogError):
                await follower.log.reads.read(DEFAULT, 10_000, size_max=1)
            with suppress(DistlogError):
                await follower.log.admin.create_topic_by_leader(f"topic{number}-{follower.name}")
        await cluster.loop.pass_time(2)
        if number == 0:
            await leader.log.admin.transfer_leadership()
        elif number == 1:
            # Isolate the leader until another node leads.  It then learns that its term is over.
            cluster.network.partition([leader.name], [each.name for each in followers(cluster)])
            await cluster.loop.pass_time(5)
            cluster.network.heal()
            await cluster.loop.pass_time(3)


def new_members(recording: Recording, count: int) -> bytes:
    """Return an AppendEntries with a configuration that has the given number of new members.

    The third has a newer version.
    """
    hello = recording.hellos["n1"]
    learners = {f"n{4 + number}": "directory" for number in range(count)}
    configuration = Configuration(hello.cluster_id, hello.voters, learners)
    payload = encode_configuration_entry(configuration, 0)
    if count == 3:
        payload = payload[:5] + b"\1" + payload[6:]
    entries = [(payload, 3, recording.term)]
    message = messages.AppendEntries(recording.term, count, 2, 2, 1, 1, entries)
    return encode_frame(Channel.RAFT, 0, messages.encode(message))


def newer_greeting(hello: Hello) -> bytes:
    """Return the greeting of a node with a later version."""
    fields = {name: getattr(hello, name) for name in hello.__struct_fields__}
    newer = Hello(**fields | {"protocol_version": PROTOCOL_VERSION + 1})
    return encode_message(Greeting(incarnation=3, attempt=1, hello=newer))
