"""The parsers of relayed gRPC calls."""

import asyncio
from typing import Any

from msgspec.msgpack import encode

from distlog.cluster.pipes import (
    PIECE_SIZE_MAX,
    Cancel,
    Confirm,
    Credit,
    Kind,
    Multiplexer,
    Piece,
    PipeBroken,
    PipeHub,
)
from distlog.cluster.transport.handshake import MalformedMessage
from distlog.errors import NotRelayed
from distlog.security.subject import CERTIFICATE, COMMON_NAME, subject_of
from distlog.server.grpc.relaying.messages import CODES, Ending, Opening, decode, unpack
from distlog.server.grpc.relaying.rights import RelaySettings
from tests.fuzz.parsers.parser import Parser, msgpack_field

TERMS = RelaySettings(
    "n1",
    needs_certificates=True,
    authorities=frozenset(["ab12"]),
    access_settings={"--acl-policy": "none"},
)
OPENING = Opening(
    path="/log.v1.Log/Produce",
    metadata=[("client-id", b"app"), ("trace-bin", b"\xff")],
    auth_context={CERTIFICATE: [b"pem"], COMMON_NAME: [b"alice"]},
    address="ipv4:127.0.0.1:5000",
    timeout_s=5.0,
    authorities=TERMS.authorities,
    access_settings=TERMS.access_settings,
)
ENDING = Ending(14, "no leader", [("details-bin", b"\x08"), ("distlog-reason", b"NO_LEADER")])
OPEN = Piece(1, Kind.OPEN, 0, b"call")
FRAMES = (
    [OPEN, Piece(1, Kind.MESSAGE, 0, b"request"), Piece(1, Kind.END, 0, b""), Credit(1, 9)],
    [OPEN, Piece(1, Kind.MESSAGE, 1, bytes(PIECE_SIZE_MAX)), Piece(1, Kind.MESSAGE, 0, b"x")],
    [Piece(-1, Kind.HEADERS, 0, b""), Piece(-1, Kind.END, 0, b"status"), Confirm(False, 100)],
    [OPEN, Cancel(1, True), Credit(-1, 65536), Cancel(-1, False)],
)


async def receive(payload: bytes) -> None:
    """Give a frame to a node with one open call.  No memory and no call may stay behind."""
    hub = PipeHub()
    hub.accept = lambda pipe: None
    connection = Multiplexer(hub, "n2", lambda frame: None, str)
    own = connection.open()
    own.send(Kind.OPEN)
    await asyncio.sleep(0)
    try:
        connection.frame_received(payload)
    finally:
        connection.close()
        own.close()
        assert not hub.held_size
        assert not any(hub.open_counts.values())


def admit(data: bytes) -> object:
    opening = decode(data, Opening)
    return unpack(opening.metadata), subject_of(TERMS.admit(opening, "n2"))


def end(data: bytes) -> object:
    ending = decode(data, Ending)
    return CODES[ending.code], unpack(ending.trailers)


def pipe_parsers() -> list[Parser[Any]]:
    return [
        Parser(
            "frame of relayed calls",
            [encode(each) for each in FRAMES],
            lambda payload: asyncio.run(receive(payload)),
            (MalformedMessage,),
            msgpack_field,
        ),
        Parser(
            "relayed opening", [encode(OPENING)], admit, (PipeBroken, NotRelayed), msgpack_field
        ),
        Parser("relayed status", [encode(ENDING)], end, (PipeBroken,), msgpack_field),
    ]
