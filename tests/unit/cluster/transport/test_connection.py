"""The state machine of one connection: which messages are allowed when.

No input can do more than close the connection.
"""

import random
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.cluster.transport.connection import (
    HEADER,
    HEADER_SIZE,
    Frame,
    HandshakeFinished,
    PeerConnection,
    Phase,
    VersionDiffers,
    Violated,
    encode_frame,
    encode_message,
)
from distlog.cluster.transport.handshake import Accepted, Alive, Greeting, Refused
from distlog.cluster.transport.limits import CONTROL
from tests.unit.cluster.transport.byte_streams import cut, mutated
from tests.unit.cluster.transport.exchanges import LIMITS, events_of, greeting, opened

GREETING = encode_message(greeting("n2"))
ACCEPTED = encode_message(Accepted())
REFUSED = encode_message(Refused("not you"))
ALIVE = encode_message(Alive())
FRAME = encode_frame(1, 0, b"raft")


def test_both_ends_open_after_handshake() -> None:
    dialler = PeerConnection(LIMITS)
    dialled = PeerConnection(LIMITS)
    dialled.receive_data(dialler.greet(greeting("n1")))
    assert dialled.next_event() == greeting("n1")
    dialler.receive_data(dialled.greet(greeting("n2")) + dialled.accept())
    assert dialler.next_event() == greeting("n2")
    dialled.receive_data(dialler.accept())
    assert dialler.next_event() == HandshakeFinished()
    assert dialled.next_event() == HandshakeFinished()
    assert dialler.phase is dialled.phase is Phase.OPEN
    dialled.receive_data(FRAME)
    assert dialled.next_event() == Frame(1, 0, b"raft")
    assert dialled.next_event() is None


@pytest.mark.parametrize(("own", "theirs"), [("", "c"), ("c", ""), ("", "")])
def test_node_without_cluster_carries_no_frames(own: str, theirs: str) -> None:
    connection = PeerConnection(LIMITS)
    connection.greet(greeting("n1", own))
    stream = encode_message(greeting("n2", theirs)) + ACCEPTED
    assert events_of(connection, [stream])[-1] == HandshakeFinished()
    assert connection.phase is Phase.ACQUAINTED
    assert events_of(connection, [ALIVE]) == []
    assert events_of(connection, [FRAME]) == [Violated("a frame of channel 1 before the handshake")]


def test_dialler_may_be_refused_before_greeting() -> None:
    dialler = PeerConnection(LIMITS)
    dialler.greet(greeting("n1"))
    assert events_of(dialler, [REFUSED + GREETING]) == [Refused("not you")]
    assert dialler.phase is Phase.CLOSED


def test_refusal_gives_reason_and_closes() -> None:
    dialler = PeerConnection(LIMITS)
    dialled = PeerConnection(LIMITS)
    dialled.receive_data(dialler.greet(greeting("n1")) + FRAME)
    assert isinstance(dialled.next_event(), Greeting)
    dialler.receive_data(dialled.refuse("go\naway"))
    assert dialler.next_event() == Refused("go?away")
    assert dialler.phase is dialled.phase is Phase.CLOSED
    assert dialled.next_event() is None


def test_an_open_connection_can_still_be_refused() -> None:
    assert events_of(opened(), [REFUSED + FRAME]) == [Refused("not you")]
    assert opened().refuse("it floods this node") == encode_message(Refused("it floods this node"))


def test_closed_connection_ignores_input() -> None:
    connection = opened()
    connection.receive_data(FRAME + FRAME)
    assert connection.next_event() == Frame(1, 0, b"raft")
    connection.close()
    assert connection.next_event() is None
    assert events_of(connection, [FRAME]) == []


def test_other_version_can_be_refused_with_reason() -> None:
    hello = {"protocol_version": 1, "name": ["quite", "different"]}
    payload = msgspec.msgpack.encode({"kind": "greeting", "hello": hello})
    connection = PeerConnection(LIMITS)
    connection.receive_data(encode_frame(CONTROL, 0, payload))
    assert connection.next_event() == VersionDiffers(1)
    assert connection.refuse("version") == encode_message(Refused("version"))


@pytest.mark.parametrize(
    ("stream", "problem"),
    [
        (ACCEPTED, "Accepted in phase GREETING"),
        (ALIVE, "Alive in phase GREETING"),
        (REFUSED, "Refused in phase GREETING"),
        (FRAME, "a frame of channel 1 before the handshake"),
        (GREETING + GREETING, "Greeting in phase ACCEPTING"),
        (GREETING + ALIVE, "Alive in phase ACCEPTING"),
        (GREETING + FRAME, "a frame of channel 1 before the handshake"),
        (GREETING + ACCEPTED + ACCEPTED, "Accepted in phase OPEN"),
        (GREETING + ACCEPTED + GREETING, "Greeting in phase OPEN"),
        (GREETING + ACCEPTED + encode_frame(CONTROL, 0, b"\xc1"), "not a control message"),
        (b"GET / HTTP/1.1\r\n", "a client took this port for its own"),
        (GREETING[:-1] + b"\x7f", "wrong checksum"),
    ],
)
def test_unexpected_message_closes_connection(stream: bytes, problem: str) -> None:
    connection = PeerConnection(LIMITS)
    last = events_of(connection, [stream + FRAME])[-1]
    assert isinstance(last, Violated)
    assert last.problem.startswith(problem)
    assert connection.phase is Phase.CLOSED


def test_handshake_input_is_limited_in_total() -> None:
    size_max = LIMITS.handshake_size_max
    for header in (HEADER.pack(size_max, 0, CONTROL, 0), HEADER.pack(size_max, 0, 1, 0)):
        assert isinstance(events_of(PeerConnection(LIMITS), [header])[-1], Violated)
    rest = size_max - len(GREETING)
    fits = HEADER.pack(rest - HEADER_SIZE + 8, 0, CONTROL, 0)
    connection = PeerConnection(LIMITS)
    assert len(events_of(connection, [GREETING + fits])) == 1
    too_large = HEADER.pack(rest - HEADER_SIZE + 9, 0, CONTROL, 0)
    assert isinstance(events_of(PeerConnection(LIMITS), [GREETING + too_large])[-1], Violated)


def test_each_channel_has_its_own_limit() -> None:
    for channel, size_max in LIMITS.payload_size_max().items():
        assert events_of(opened(), [HEADER.pack(8 + size_max, 0, channel, 0)]) == []
        too_large = HEADER.pack(8 + size_max + 1, 0, channel, 0)
        assert isinstance(events_of(opened(), [too_large])[-1], Violated)


pieces = st.lists(
    st.sampled_from([GREETING, ACCEPTED, ALIVE, FRAME, REFUSED, FRAME[:-3], b"\x00", b"\xff"]),
    max_size=6,
)


@given(st.booleans(), pieces, st.lists(st.integers(0, 2000), max_size=12))
def test_chunking_does_not_change_events(
    well_begun: bool, stream: list[bytes], places: list[int]
) -> None:
    data = b"".join([GREETING, ACCEPTED, *stream] if well_begun else stream)
    whole = events_of(PeerConnection(LIMITS), [data])
    assert events_of(PeerConnection(LIMITS), cut(data, places)) == whole
    assert events_of(PeerConnection(LIMITS), [data[i : i + 1] for i in range(len(data))]) == whole


# --- mutated bytes
# ----------------------------------------------------------------------------------

MUTATIONS_PER_BATCH = 1000


def check_that_bytes_only_close(
    connection: PeerConnection, stream: bytes, source: random.Random
) -> str:
    """Feed a hostile stream; return the name of its last event.  Any exception fails the test."""
    place = source.randrange(len(stream) + 1)
    events = events_of(connection, [stream[:place], stream[place:]])
    assert all(
        isinstance(
            event, Frame | Greeting | HandshakeFinished | Refused | Violated | VersionDiffers
        )
        for event in events
    )
    before = connection.buffered_size
    assert before <= len(stream)
    if connection.phase is Phase.CLOSED:
        assert events_of(connection, [stream] * 3) == []
        assert connection.buffered_size == before
    return type(events[-1]).__name__ if events else "nothing"


@pytest.mark.parametrize("batch", range(10))
def test_mutated_bytes_at_most_close_connection(batch: int) -> None:
    source = random.Random(batch)
    outcomes = set()
    for _ in range(MUTATIONS_PER_BATCH):
        stream = mutated(GREETING + ACCEPTED + FRAME + ALIVE, source)
        outcomes.add(check_that_bytes_only_close(PeerConnection(LIMITS), stream, source))
    assert {"Violated", "Frame"} <= outcomes


def reframed(payload: bytes, source: random.Random) -> bytes:
    """Return a valid frame around a mutated payload, on any channel and for any group."""
    channel = source.choice([CONTROL, CONTROL, CONTROL, 1, 2, 3, source.getrandbits(32)])
    return encode_frame(channel, source.getrandbits(32), mutated(payload, source))


@pytest.mark.parametrize("batch", range(10))
@pytest.mark.slow
def test_mutated_messages_at_most_close_connection(
    batch: int,
) -> None:
    source = random.Random(100 + batch)
    payloads = [message[HEADER_SIZE:] for message in (GREETING, ACCEPTED, REFUSED, ALIVE, FRAME)]
    outcomes = set()
    for _ in range(MUTATIONS_PER_BATCH):
        stream = reframed(source.choice(payloads), source) + FRAME
        outcomes.add(check_that_bytes_only_close(opened(), stream, source))
    assert {"Violated", "Frame"} <= outcomes


@pytest.mark.parametrize(
    "make", [lambda: PeerConnection(LIMITS), lambda: opened()], ids=["greeting", "open"]
)
def test_mutated_greetings_at_most_close_connection(
    make: Callable[[], PeerConnection],
) -> None:
    source = random.Random(1)
    outcomes = set()
    for _ in range(MUTATIONS_PER_BATCH):
        stream = encode_frame(CONTROL, 0, mutated(GREETING[HEADER_SIZE:], source)) + ACCEPTED
        connection = make()
        connection.receive_data(stream)
        event = connection.next_event()
        outcomes.add(type(event).__name__)
        if connection.phase is Phase.DECIDING:
            connection.refuse("no")
    assert "Violated" in outcomes
