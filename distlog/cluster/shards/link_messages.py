"""The messages between nodes of different shards.

    the calling node                     the called node, at its peer port
    OPENING                           ->
                                      <- Heartbeat with a view; or Refused, and close
    Heartbeat                         ->
    Request(number, method, body)     ->
                                      <- Reply(number, response or error)

Both ends repeat their Heartbeat when it changes, and once a second.  Messages are msgpack arrays on
the channel CALLS.  A decoder ignores further fields, so later versions may append some.
The calling node also relays gRPC calls on the channel PIPES (cluster/pipes.py).
"""

from typing import Annotated

import msgspec

from distlog.cluster.forwarding import Reply
from distlog.cluster.transport.connection import encode_frame
from distlog.cluster.transport.handshake import (
    DECODING_ERRORS,
    LINK_VERSION,
    VOTER_COUNT_MAX,
    MalformedMessage,
    Name,
    NameOrNone,
    Unsigned,
    printable,
)
from distlog.cluster.transport.limits import CONTROL

# The first frame of a link.  It is a greeting whose protocol version differs from the one between
# members, so releases without shards refuse it with a reason.
OPENING = encode_frame(
    CONTROL,
    0,
    msgspec.msgpack.encode({"kind": "greeting", "hello": {"protocol_version": LINK_VERSION}}),
)
# The longest time for which a node runs a call.
CALL_TIMEOUT_MAX_S = 3600.0

LongAddress = Annotated[str, msgspec.Meta(max_length=4096, pattern=r"^[^\s\x00-\x1f\x7f-\x9f]*\Z")]


class Origin(msgspec.Struct, array_like=True, frozen=True):
    """The identity of the node at one end of a link."""

    shard: Unsigned
    # The id of the node's Raft group.
    cluster_id: Name
    node_id: Name
    # The id of shard 0 in the node's cluster metadata; "" while the node has no cluster metadata.
    controller_id: NameOrNone


class ShardNode(msgspec.Struct, array_like=True, frozen=True):
    """One member of a shard.  An unknown address is ""."""

    node_id: Name
    # Whether the node that described the shard reaches this member, or is this member.
    connected: bool = False
    is_voter: bool = True
    peer_address: NameOrNone = ""
    client_address: NameOrNone = ""
    # HOST:PORT of each listener, separated by commas.
    kafka_address: LongAddress = ""
    # The last Kafka addresses, for some seconds after the member was disconnected.
    lost_kafka_address: LongAddress = ""
    # A node that describes its shard sets this only for itself, and "" for the other members.
    console_url: LongAddress = ""
    rack: NameOrNone = ""
    # Whether the member serves a share of all Kafka consumers as a follower.
    spreads_reads: bool = False


class ShardView(msgspec.Struct, array_like=True, frozen=True):
    """The members of a shard, sorted by node id, and their leader."""

    term: Unsigned = 0
    # "" if the shard has no leader, or does not answer.
    leader_id: NameOrNone = ""
    nodes: Annotated[tuple[ShardNode, ...], msgspec.Meta(max_length=VOTER_COUNT_MAX)] = ()
    # False only if shard 0 is known to have no transactional id.
    may_have_transactions: bool = True

    @property
    def leader(self) -> ShardNode | None:
        return self.node(self.leader_id)

    def node(self, node_id: str) -> ShardNode | None:
        """Return the member with this id, if there is one."""
        return next((each for each in self.nodes if each.node_id == node_id), None)


class Heartbeat(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Identifies the sender, and shows that it is alive.  The called end adds its view."""

    origin: Origin
    view: ShardView = ShardView()
    # Whether the called end serves gRPC calls on the channel PIPES.
    relays_calls: bool = False
    # The sender's version of distlog, as in `Hello`.
    release: NameOrNone = ""

    @property
    def is_leader(self) -> bool:
        """Whether the sender takes calls."""
        return self.view.leader_id == self.origin.node_id


class Request(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """One call."""

    number: Unsigned
    method: Name
    body: bytes
    # The caller stops waiting after this time.
    timeout_s: Annotated[float, msgspec.Meta(ge=0, le=CALL_TIMEOUT_MAX_S)]


LinkMessage = Heartbeat | Request | Reply

_decoder: msgspec.msgpack.Decoder[LinkMessage] = msgspec.msgpack.Decoder(LinkMessage)


def decode_link_message(payload: bytes) -> LinkMessage:
    """Parse one message.  Raises MalformedMessage."""
    try:
        return _decoder.decode(payload)
    except DECODING_ERRORS as error:
        raise MalformedMessage(f"not a message between shards ({printable(str(error))})") from None
