"""Asks simulated nodes for the brokers that they really know."""

from typing import NamedTuple

import pytest

from distlog.node.node import Node
from distlog.security.authorizer import Authorizer
from distlog.server.kafka.messages.metadata import METADATA
from tests.support.kafka_protocol import read_response, request
from tests.support.kafka_recorder import PORT, Connection, Port
from tests.support.stories import log_of

VERSION = 4


class Listing(NamedTuple):
    """A response to Metadata, with hosts in place of broker ids; None: no broker."""

    hosts: set[str]
    controller: str | None
    # Of all partitions.
    leaders: list[str | None]


def announce_kafka_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let every node that starts from now on tell its peers an address for Kafka clients."""
    start = Node.start

    def start_with_kafka(node: Node, address: str):
        return start(node, address, f"{address.partition(':')[0]}:{PORT}")

    monkeypatch.setattr(Node, "start", start_with_kafka)


async def port_of(machine) -> Port:
    """Start a Kafka port, which lists only the addresses that its node has learned."""
    peers = log_of(machine).peers
    address_of = peers.kafka_address_of
    port = Port(machine, Authorizer.open_to_all())
    peers.kafka_address_of = address_of
    await port.start()
    return port


async def listing(connection: Connection, *topics: str) -> Listing | None:
    """Ask for Metadata.  Return None if the node closes the connection instead."""
    values = {"topics": [{"name": name} for name in topics]}
    frame = await connection.call(request(METADATA.key, VERSION, values))
    if not frame:
        return None
    response = read_response(METADATA.key, VERSION, frame)
    hosts = {each.node_id: each.host for each in response.brokers}
    leaders = [hosts.get(each.leader_id) for topic in response.topics for each in topic.partitions]
    return Listing(set(hosts.values()), hosts.get(response.controller_id), leaders)
