"""Pipes share a connection fairly and within their limits.  The tests deliver the frames."""

import asyncio
from random import Random

import msgspec
import pytest

from distlog.cluster import pipes
from distlog.cluster.pipes import Cancel, Confirm, Kind, Multiplexer, Piece, PipeBroken, PipeHub
from distlog.cluster.transport.handshake import MalformedMessage
from distlog.cluster.transport.limits import MIB, PIPES_SIZE_MAX

FULL = bytes(pipes.PIECE_SIZE_MAX)


class End:
    def __init__(self):
        self.hub = PipeHub()
        self.frames = []
        self.accepted = []
        self.hub.accept = self.accepted.append
        self.connection = Multiplexer(self.hub, "other", self.frames.append, str)

    def open(self, *messages):
        pipe = self.connection.open()
        pipe.send(Kind.OPEN)
        for message in messages:
            pipe.send(Kind.MESSAGE, message)
        return pipe

    async def deliver(self, other):
        """Deliver the frames that this end can send now, and return their items."""
        await asyncio.sleep(0)
        items = []
        while self.frames:
            frame = self.frames.pop(0)
            assert len(frame) <= PIPES_SIZE_MAX
            other.connection.frame_received(frame)
            items += msgspec.msgpack.decode(frame, type=list[pipes.Item])
        return items


async def settle(one, other):
    while await one.deliver(other) + await other.deliver(one):
        pass


@pytest.mark.seeds(20, sample=3)
async def test_calls_of_both_ends_keep_their_messages(seed):
    random = Random(seed)
    sizes = (0, 1, 4096, 4097, len(FULL) - 129, len(FULL), len(FULL) + 1, 300_000)
    ends = End(), End()
    sent = [[random.randbytes(size) for size in random.choices(sizes, k=5)] for _ in range(8)]
    opened = [ends[at % 2].open(*messages) for at, messages in enumerate(sent)]
    await settle(*ends)
    for at, messages in enumerate(sent):
        pipe = ends[1 - at % 2].accepted[at // 2]
        assert [(await pipe.receive())[1] for _ in range(6)] == [b"", *messages]
        opened[at].close()
    await settle(*ends)
    assert [each.hub.held_size for each in ends] == [0, 0]


async def test_small_call_passes_a_full_window():
    entry = End()
    target = End()
    entry.open(bytes(MIB))
    second = entry.open(bytes(MIB))
    pieces = [each for each in await entry.deliver(target) if each.data]
    assert [each.call for each in pieces] == [1, 2, 1, 2, 1, 2, 1]
    entry.open(b"small")
    second.close()
    assert await entry.deliver(target) == [
        Cancel(2, lacks_room=False),
        Piece(3, Kind.OPEN, 0, b""),
        Piece(3, Kind.MESSAGE, 0, b"small"),
    ]
    await target.deliver(entry)
    assert {each.call for each in await entry.deliver(target)} == {1}


async def test_empty_messages_fill_the_small_window():
    entry = End()
    entry.open(*[b""] * 5000)
    assert len(await entry.deliver(End())) == pipes.SMALL_WINDOW_SIZE // pipes.OVERHEAD_SIZE


async def test_writer_waits_until_the_reader_asks_for_more():
    entry = End()
    target = End()
    writer = entry.open()
    await settle(entry, target)
    (reader,) = target.accepted
    await reader.receive()
    for _ in range(2):
        draining = asyncio.create_task(writer.drain())
        await settle(entry, target)
        assert not draining.done()
        reading = asyncio.create_task(reader.receive())
        await settle(entry, target)
        await draining
        writer.send(Kind.MESSAGE, FULL)
        await settle(entry, target)
        assert await reading == (Kind.MESSAGE, FULL)


async def test_only_a_complete_call_outlives_its_connection():
    entry = End()
    target = End()
    complete = entry.open()
    incomplete = entry.open()
    await settle(entry, target)
    for pipe in target.accepted:
        pipe.send(Kind.MESSAGE, b"response")
    target.accepted[0].send(Kind.END, b"status")
    await settle(entry, target)
    entry.connection.close()
    assert [(await complete.receive())[1] for _ in range(2)] == [b"response", b"status"]
    with pytest.raises(PipeBroken):
        await incomplete.receive()


def test_large_messages_leave_room_for_small_ones():
    hub = PipeHub()
    assert hub.has_room(100 * MIB)
    hub.held_size = 56 * MIB
    assert not hub.has_room(MIB)
    assert hub.has_room(1000)
    hub.held_size = 64 * MIB
    assert not hub.has_room(1000)


@pytest.mark.parametrize("size", [2000, 100_000])
async def test_stalled_readers_leave_room_for_writers(size):
    entry = End()
    target = End()
    entry.hub.held_size_max = pipes.WRITE_RESERVE_SIZE + MIB
    for _ in range(20):
        entry.open()
        await settle(entry, target)
        for _ in range(100_000 // size):
            target.accepted[-1].send(Kind.MESSAGE, bytes(size))
    await settle(entry, target)
    assert entry.hub.no_room_count
    writer = entry.open(bytes(2 * MIB))
    await settle(entry, target)
    target.accepted[-1].send(Kind.MESSAGE, b"acknowledged")
    await settle(entry, target)
    assert await writer.receive() == (Kind.MESSAGE, b"acknowledged")


async def test_items_out_of_place_are_malformed():
    for items in (
        [Piece(1, Kind.OPEN, 0, b"")],
        [Piece(-2, Kind.OPEN, 0, b"")],
        [Piece(2, Kind.OPEN, 1, FULL)],
        [Piece(1, Kind.HEADERS, 0, b"")],
        [Piece(1, Kind.MESSAGE, 1, b"short")],
        [Piece(1, Kind.MESSAGE, 1, FULL), Piece(1, Kind.MESSAGE, 0, b"long")],
        [Piece(1, Kind.MESSAGE, 1, FULL), Piece(1, Kind.END, 0, b"x")],
        [Piece(1, Kind.END, 0, b""), Piece(1, Kind.MESSAGE, 0, b"")],
        [Confirm(is_large=True, size=1)],
    ):
        frame = msgspec.msgpack.encode([Piece(1, Kind.OPEN, 0, b""), *items])
        with pytest.raises(MalformedMessage):
            End().connection.frame_received(frame)
