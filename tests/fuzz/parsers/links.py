"""The parsers of links between shards."""

from types import SimpleNamespace
from typing import Any

import msgspec

from distlog.cluster.forwarding import Reply
from distlog.cluster.shards.link_connection import OutgoingLink
from distlog.cluster.shards.link_messages import (
    OPENING,
    Heartbeat,
    Origin,
    Request,
    ShardNode,
    ShardView,
    decode_link_message,
)
from distlog.cluster.transport.connection import HEADER_SIZE, encode_frame
from distlog.cluster.transport.handshake import MalformedMessage, Refused
from distlog.cluster.transport.limits import CONTROL, Channel
from tests.fuzz.parsers.parser import Parser, msgpack_field

NODE = ShardNode("n1", True, True, "h:8401", "h:8400", "h:9092,h:9094", console_url="http://h:8405")
HEARTBEAT = Heartbeat(Origin(1, "ab12", "n1", "cd34"), ShardView(3, "n1", (NODE, ShardNode("n2"))))
MESSAGES = (
    HEARTBEAT,
    Request(1, "Orders", b"\x90", 5.0),
    Reply(1, b"", "NO_LEADER", {"problem": "x"}),
)


def receive(payload: bytes) -> None:
    """Give a link the payload in a frame of each channel, and bare.  No error may escape."""
    identity = encode_frame(Channel.CALLS, 0, msgspec.msgpack.encode(HEARTBEAT))
    network: Any = SimpleNamespace(identity_problem=lambda *_: None)
    transport: Any = SimpleNamespace(write=len, close=tuple, get_write_buffer_size=int)
    channels = CONTROL, Channel.CALLS, Channel.PIPES
    for data in (payload, *(encode_frame(each, 0, payload) for each in channels)):
        for before in (b"", identity):
            link = OutgoingLink(network, lambda: None)
            link.connection_made(transport)
            link.data_received(before + data)
            assert link.closed_because.isprintable()


def link_parsers() -> list[Parser[Any]]:
    payloads = [msgspec.msgpack.encode(each) for each in MESSAGES]
    controls = [OPENING[HEADER_SIZE:], msgspec.msgpack.encode(Refused("it stops"))]
    return [
        Parser(
            "message of a link", payloads, decode_link_message, (MalformedMessage,), msgpack_field
        ),
        Parser("frame of a link", [*payloads, *controls], receive, (), msgpack_field),
    ]
