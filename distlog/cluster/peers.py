"""The interface through which the replicated log learns about the other nodes.

node/membership/known_peers.py implements it.
"""

import asyncio
from typing import Protocol

from distlog.cluster.reads.read_replicas import ReadOffer
from distlog.state.configuration import Addresses

# How long Kafka clients are still told the address of a node after its connection was lost.
# Kafka lists a crashed broker for 9 s.
LOST_LISTED_S = 10.0


class Peers(Protocol):
    """The other nodes, as this node knows them from its connections."""

    # Unset while a restarted node still waits for the addresses of the other voters.
    voters_seen: asyncio.Event

    def addresses_of(self, node_id: str) -> Addresses:
        """Return the addresses that a node has announced so far."""

    def kafka_address_of(self, node_id: str) -> str:
        """Return the HOST:PORT that a connected node has announced for Kafka clients, or ""."""

    def lost_kafka_address_of(self, node_id: str) -> str:
        """Like `kafka_address_of`, for a node whose connection was lost a moment ago."""

    def last_kafka_address_of(self, node_id: str) -> str:
        """Like `kafka_address_of`, for any node that was connected since this node started."""

    def offer_of(self, node_id: str) -> ReadOffer:
        """Return which consumers a node serves as a follower.

        Return NO_OFFER unless the node is this node or is connected.
        """

    def invite(self, node_id: str, peer_address: str) -> None:
        """Dial a node at its peer address.  Raises InvalidRequest if the address is invalid."""
