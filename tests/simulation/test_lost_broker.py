"""Metadata lists a dead node for a while, because librdkafka's transactional producer hangs if its coordinator vanishes at once."""

from __future__ import annotations

import asyncio

from distlog.node.membership.known_peers import LOST_LISTED_S
from distlog.node.node import Node
from distlog.security.authorizer import Authorizer
from distlog.server.kafka.messages.metadata import METADATA
from tests.support.kafka_protocol import read_response, request
from tests.support.kafka_recorder import PORT, Port
from tests.support.stories import led, simulated

VERSION = 4


def test_dead_leader_stays_listed_only_briefly_and_with_topics(monkeypatch):
    start = Node.start
    monkeypatch.setattr(Node, "start", lambda node, address: start(node, address, kafka(address)))

    async def story(cluster) -> None:
        await led(cluster)
        dead = cluster.leader()
        dead.kill()
        log = await led(cluster)
        address_of = log.kafka_address_of
        port = Port(cluster.leader(), Authorizer.open_to_all())
        log.kafka_address_of = address_of
        await port.start()
        connection = await port.connect()

        async def hosts(*topics: str) -> set[str]:
            values = {"topics": [{"name": name} for name in topics]}
            frame = await connection.call(request(METADATA.key, VERSION, values))
            return {each.host for each in read_response(METADATA.key, VERSION, frame).brokers}

        living = set(cluster.machines) - {dead.name}
        assert await hosts("default") == living | {dead.name}
        assert await hosts() == living
        await asyncio.sleep(LOST_LISTED_S)
        assert await hosts("default") == living

    simulated(story)


def kafka(client_address: str) -> str:
    return f"{client_address.partition(':')[0]}:{PORT}"
