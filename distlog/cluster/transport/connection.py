"""One connection between two nodes, as a state machine without a clock, a socket or an event loop.

The owner passes received bytes to `receive_data`, and then calls `next_event` until it returns
None.  `greet`, `accept` and `refuse` return the bytes to send.  Events come one at a time, because
the owner's response to a greeting decides whether the bytes after the greeting are allowed.  So the
events depend on the bytes, never on how the network cut them.

    GREETING -- their Greeting --> DECIDING -- accept() --> ACCEPTING
    ACCEPTING -- their Accepted --> OPEN or ACQUAINTED
    any phase -- a message out of place, Refused, refuse(), close() --> CLOSED, for ever

OPEN: both ends belong to the same cluster, and frames travel.
ACQUAINTED: at least one end belongs to no cluster yet; both wait, and a frame is a violation.

Messages travel in frames, all little-endian:

    size u32      bytes of what follows the checksum: 8 + payload
    crc32c u32    of everything after the checksum
    channel u8, 3 zero bytes
    group u32     the Raft group that the message belongs to; 0 is the only one now
    payload

The decoder trusts nothing.  It checks the size as soon as the size's four bytes are there, channel
and zeros as soon as the header is there, and the checksum when the frame is complete.  So the
limits bound the bytes that the decoder keeps.
"""

import struct
from collections.abc import Mapping
from enum import Enum, auto
from typing import NoReturn

import msgspec
from google_crc32c import extend as extend_crc32c
from google_crc32c import value as value_crc32c

from distlog.cluster.transport.handshake import (
    Accepted,
    Alive,
    Greeting,
    MalformedMessage,
    Message,
    Refused,
    UnsupportedVersion,
    decode_message,
    message_payload,
    printable,
)
from distlog.cluster.transport.limits import CONTROL, PeerLimits

HEADER = struct.Struct("<IIII")
HEADER_SIZE = HEADER.size
SIZE = struct.Struct("<I")
# The part of the header that the checksum covers.
TAIL = struct.Struct("<II")
TAIL_SIZE = TAIL.size

# An incomplete frame of at least this size keeps its pieces and joins them once.
# Smaller frames are cheaper to join at each arrival.
PARTIAL_SIZE_MIN = 64 << 10
PIECE_SIZE_MIN = 4 << 10

# The problems to log when a client, or a node with TLS, connects to this port.
PROBLEM = (
    "a client took this port for its own: it is the one for the other nodes, clients connect to "
    "--listen"
)
SPEAKS_TLS = (
    "the far end speaks TLS and this node does not: start all nodes with --tls-cert or none; a "
    "client connects to --listen instead"
)
# A client that connects to the port for nodes gets this response in HTTP/1.1.
# gRPC clients show the status, and curl and browsers show the text.
# Otherwise they could only report a closed connection.
TEXT = b"This port is for the other nodes. Clients connect to that of --listen.\n"
# distlog's client recognizes the status "Misdirected Request" (`client/transport/attempts.py`).
MISDIRECTED_RESPONSE = (
    b"HTTP/1.1 421 Misdirected Request\r\nContent-Type: text/plain\r\nConnection: close\r\n"
    b"Content-Length: %d\r\n\r\n%s" % (len(TEXT), TEXT)
)
# The first bytes of TLS and of HTTP, including the HTTP/2 of gRPC.
# Read as the size of a first frame, each of these beginnings exceeds the limit.
TLS = (b"\x16\x03\x01", b"\x16\x03\x03")
BEGINNINGS = (
    b"PRI ",
    b"GET ",
    b"HEAD",
    b"POST",
    b"PUT ",
    b"OPTI",
    *TLS,
)


class Phase(Enum):
    """The progress of a connection."""

    GREETING = auto()
    DECIDING = auto()
    ACCEPTING = auto()
    OPEN = auto()
    ACQUAINTED = auto()
    CLOSED = auto()


# Aliases for code that runs per message: looking up an enum member costs as much as a function
# call.
DECIDING = Phase.DECIDING
OPEN = Phase.OPEN
CLOSED = Phase.CLOSED

# The control messages that the far end may send, by phase.
EXPECTED_MESSAGES: dict[Phase, tuple[type[Message], ...]] = {
    Phase.GREETING: (Greeting, Refused),
    Phase.ACCEPTING: (Accepted, Refused),
    Phase.OPEN: (Alive, Refused),
    Phase.ACQUAINTED: (Alive,),
}


class VersionDiffers(msgspec.Struct, frozen=True):
    """The far end greets in another version of the protocol.  Answer with `refuse`."""

    protocol_version: int


class HandshakeFinished(msgspec.Struct, frozen=True):
    """Both ends have accepted each other.  `phase` tells whether frames may travel."""


class Violated(msgspec.Struct, frozen=True):
    """The far end broke the protocol.  The connection is closed and reads nothing more."""

    problem: str
    # The bytes to send before the connection is closed.
    answer: bytes = b""


class Frame(msgspec.Struct, frozen=True, gc=False):
    """One checked message of the far end."""

    channel: int
    group: int
    payload: bytes


# A Greeting must be answered with `accept` (after `greet`, if not done yet), `refuse` or `close`.
# Refused means that the far end does not accept this node; the connection is closed.
Event = Greeting | VersionDiffers | HandshakeFinished | Refused | Alive | Frame | Violated


class MalformedFrame(Exception):
    """The far end sent bytes that are not a frame.

    Close the connection, since nothing after them can be trusted.
    """


class ClientReceived(MalformedFrame):
    """The bytes come from a client, which connected to the wrong port."""


class FrameDecoder:
    """Splits a stream of bytes into frames."""

    def __init__(self, payload_size_max: Mapping[int, int]) -> None:
        """Accept the channels in `payload_size_max`, each with its largest payload."""
        self._payload_size_max = payload_size_max
        # The largest payload that is accepted now, on any channel.
        # The connection lowers it during the handshake.
        self.payload_size_limit = max(payload_size_max.values())
        # Received bytes.  The bytes before `_start` have been returned as frames.
        self._buffer = b""
        self._start = 0
        # Whether the buffer is empty after the frame that was returned last.
        self.is_drained = False
        # An incomplete large frame.  It precedes the bytes in the buffer.
        self._partial: _PartialFrame | None = None

    @property
    def buffered_size(self) -> int:
        """Received bytes that belong to no complete frame yet."""
        partial_size = self._partial.received_size if self._partial else 0
        return len(self._buffer) - self._start + partial_size

    def receive_data(self, data: bytes) -> None:
        """Take more bytes of the stream."""
        partial = self._partial
        if partial is not None and partial.missing_size:
            used = partial.receive(data)
            self._buffer = data
            self._start = used
        elif self._start == len(self._buffer):
            self._buffer = data
            self._start = 0
        else:
            self._buffer = self._buffer[self._start :] + data
            self._start = 0

    def next_frame(self) -> Frame | None:
        """Return the next complete frame; None until more data arrives.

        Raises MalformedFrame, and again at every further call.
        """
        if self._partial is not None:
            return self._complete(self._partial)
        buffer = self._buffer
        start = self._start
        available = len(buffer) - start
        if available < HEADER_SIZE:
            if available >= SIZE.size:
                (size,) = SIZE.unpack_from(buffer, start)
                if not TAIL_SIZE <= size <= self.payload_size_limit + TAIL_SIZE:
                    self._refuse_size(size)
            return None
        size, crc32c, channel, group = HEADER.unpack_from(buffer, start)
        if not TAIL_SIZE <= size <= self.payload_size_limit + TAIL_SIZE:
            self._refuse_size(size)
        # The three zero bytes are read as the upper part of the channel's number.
        payload_size_max = self._payload_size_max.get(channel)
        if payload_size_max is None:
            raise MalformedFrame(f"unknown channel {channel:#x}")
        if size - TAIL_SIZE > payload_size_max:
            raise MalformedFrame(f"frame of {size} bytes is over the limit of channel {channel}")
        payload_start = start + HEADER_SIZE
        tail_start = payload_start - TAIL_SIZE
        end = tail_start + size
        if len(buffer) < end:
            if size >= PARTIAL_SIZE_MIN:
                header = buffer[start:payload_start]
                self._partial = _PartialFrame(header, buffer[payload_start:], end - len(buffer))
                self._buffer = b""
                self._start = 0
            return None
        tail = buffer[tail_start:payload_start]
        payload = buffer[payload_start:end]
        if extend_crc32c(value_crc32c(tail), payload) != crc32c:
            raise MalformedFrame("wrong checksum")
        self._start = end
        self.is_drained = end == len(buffer)
        return Frame(channel, group, payload)

    def _complete(self, partial: _PartialFrame) -> Frame | None:
        if partial.missing_size:
            return None
        frame = partial.frame()
        self._partial = None
        self.is_drained = False
        return frame

    def _refuse_size(self, size: int) -> NoReturn:
        if problem := client_problem(SIZE.pack(size)):
            raise ClientReceived(problem)
        if size < TAIL_SIZE:
            raise MalformedFrame(f"frame size {size} is smaller than a header")
        raise MalformedFrame(f"frame of {size} bytes where {self.payload_size_limit} is the limit")


class PeerConnection(FrameDecoder):
    """The state of one connection, equal for the dialling and the dialled end."""

    def __init__(self, limits: PeerLimits) -> None:
        FrameDecoder.__init__(self, limits.payload_size_max())
        self._handshake_size_max = limits.handshake_size_max
        self.payload_size_limit = limits.handshake_size_max - HEADER_SIZE
        self._frame_size_max = max(limits.payload_size_max().values())
        self.phase = Phase.GREETING
        # The greetings of this end and of the far end.  Each is set once, when it was sent or read.
        self.own: Greeting | None = None
        self.peer: Greeting | None = None

    def greet(self, greeting: Greeting) -> bytes:
        """Return this end's greeting.

        The dialling end greets first.  The dialled end greets after it has approved the far end.
        """
        assert self.own is None, "an end greets once"
        self.own = greeting
        return encode_message(greeting)

    def accept(self) -> bytes:
        """Accept the far end, whose greeting was the last event."""
        assert self.phase is Phase.DECIDING
        assert self.own is not None
        self.phase = Phase.ACCEPTING
        return encode_message(Accepted())

    def refuse(self, problem: str) -> bytes:
        """Close, and return the message that tells the far end why.

        Before the far end has greeted, only the dialled end may call this.
        """
        assert self.phase in (Phase.GREETING, Phase.DECIDING, Phase.OPEN)
        self.phase = Phase.CLOSED
        return encode_message(Refused(printable(problem)))

    def close(self) -> None:
        """Read nothing more.  Bytes that are still on their way are dropped."""
        self.phase = Phase.CLOSED

    def receive_data(self, data: bytes) -> None:
        """Take bytes from the network."""
        if self.phase is not CLOSED:
            FrameDecoder.receive_data(self, data)

    def next_event(self) -> Event | None:
        """Return the next event; None until more bytes arrive."""
        assert self.phase is not DECIDING, "the greeting wants an answer first"
        try:
            while self.phase is not CLOSED:
                frame = self.next_frame()
                if frame is None:
                    return None
                if frame.channel == CONTROL:
                    event = self._control(frame)
                    if event is not None:
                        return event
                elif self.phase is OPEN:
                    return frame
                else:
                    problem = f"a frame of channel {frame.channel} before the handshake"
                    return self._violated(problem)
        except ClientReceived as error:
            self.phase = Phase.CLOSED
            return Violated(str(error), MISDIRECTED_RESPONSE)
        except MalformedFrame as error:
            return self._violated(str(error))
        return None

    def _control(self, frame: Frame) -> Event | None:
        """Handle one control frame.  An empty Alive is no event."""
        if self.phase in (Phase.GREETING, Phase.ACCEPTING):
            self.payload_size_limit -= HEADER_SIZE + len(frame.payload)
        try:
            message = decode_message(frame.payload)
        except UnsupportedVersion as error:
            if self.phase is not Phase.GREETING:
                return self._violated("a second greeting")
            self.phase = Phase.DECIDING
            return VersionDiffers(error.protocol_version)
        except MalformedMessage as error:
            return self._violated(str(error))
        # The far end can refuse only after this end has greeted.
        unprovoked = isinstance(message, Refused) and self.own is None
        if not isinstance(message, EXPECTED_MESSAGES[self.phase]) or unprovoked:
            return self._violated(f"{type(message).__name__} in phase {self.phase.name}")
        if isinstance(message, Greeting):
            self.phase = Phase.DECIDING
            self.peer = message
            return message
        if isinstance(message, Refused):
            self.phase = Phase.CLOSED
            return message
        if isinstance(message, Accepted):
            return self._finished()
        return None if message == Alive() else message

    def _finished(self) -> HandshakeFinished:
        assert self.own is not None
        assert self.peer is not None
        clusters = {self.own.hello.cluster_id, self.peer.hello.cluster_id}
        if "" in clusters:
            self.phase = Phase.ACQUAINTED
            self.payload_size_limit = self._handshake_size_max
        else:
            assert len(clusters) == 1, "a greeting from another cluster must be refused"
            self.phase = Phase.OPEN
            self.payload_size_limit = self._frame_size_max
        return HandshakeFinished()

    def _violated(self, problem: str) -> Violated:
        self.phase = Phase.CLOSED
        return Violated(problem)


def encode_message(message: Message) -> bytes:
    """Return the frame of a message of the handshake."""
    return encode_frame(CONTROL, 0, message_payload(message))


def encode_header(channel: int, group: int, *payload: bytes) -> bytes:
    """Return the 16 bytes before a payload, which may have several parts."""
    crc32c = value_crc32c(TAIL.pack(channel, group))
    size = TAIL_SIZE
    for part in payload:
        crc32c = extend_crc32c(crc32c, part)
        size += len(part)
    return HEADER.pack(size, crc32c, channel, group)


def encode_frame(channel: int, group: int, payload: bytes) -> bytes:
    """Return header and payload joined.  Use it for small frames, since it copies."""
    return encode_header(channel, group, payload) + payload


class _PartialFrame:
    """A large frame that arrives in many pieces.

    The pieces are joined once, when the last piece has arrived.
    """

    def __init__(self, header: bytes, payload: bytes, missing_size: int) -> None:
        """Begin with the checked `header`, and the beginning of the payload."""
        self._header = header
        self._pieces: list[bytes | bytearray | memoryview] = [payload]
        self._size = len(payload)
        # Bytes that have not arrived yet.
        self.missing_size = missing_size

    @property
    def received_size(self) -> int:
        return len(self._header) + self._size

    def receive(self, data: bytes) -> int:
        """Take the bytes of the frame from the beginning of `data`, and return their number."""
        used = min(len(data), self.missing_size)
        last = self._pieces[-1]
        if used >= PIECE_SIZE_MIN:
            self._pieces.append(data if used == len(data) else memoryview(data)[:used])
        elif isinstance(last, bytearray):
            # Small pieces share a buffer, since each object would take a multiple of its bytes.
            last += data[:used]
        else:
            self._pieces.append(bytearray(data[:used]))
        self._size += used
        self.missing_size -= used
        return used

    def frame(self) -> Frame:
        """Return the whole frame.  Raises MalformedFrame."""
        payload = b"".join(self._pieces)
        _, crc32c, channel, group = HEADER.unpack(self._header)
        if extend_crc32c(value_crc32c(self._header[-TAIL_SIZE:]), payload) != crc32c:
            raise MalformedFrame("wrong checksum")
        return Frame(channel, group, payload)


def client_problem(beginning: bytes) -> str:
    """Return a problem if the first four bytes of a connection come from a client, or ""."""
    if not beginning.startswith(BEGINNINGS):
        return ""
    return SPEAKS_TLS if beginning.startswith(TLS) else PROBLEM
