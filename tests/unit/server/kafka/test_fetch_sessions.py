"""Fetch sessions: their cost, their fairness, their owner and their limit.

Kafka judges their errors, in the parity tests.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from distlog.records.block import Block
from distlog.records.partitions import TopicPartition, log_name
from distlog.security.authorizer import Authorizer
from distlog.server.kafka.handling.fetch_sessions import PARTITION_SIZE
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.steps.topic_ids import find_uuid
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values, read_response, request
from tests.support.kafka_recorder import Connection, Port
from tests.support.kafka_server import Client, Serving, serve
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import simulated, wait_for_leader
from tests.unit.server.kafka import secured

BATCH = kafka_batch([b"a", b"b"])
Offsets = dict[str, dict[int, int]]


class Session:
    """A client's side of a session."""

    def __init__(self, call: Callable[[dict[str, Any]], Awaitable[Any]]) -> None:
        self.call = call
        self.id = 0
        self.epoch = 0

    async def fetch(self, offsets: Offsets, **values: Any) -> Any:
        answer = await self.call(
            fetch_values(offsets, session_id=self.id, session_epoch=self.epoch, **values)
        )
        self.id = answer.session_id
        self.epoch = self.epoch + 1 if self.id else 0
        return answer


def session_of(client: Client) -> Session:
    return Session(partial(client.call, Key.FETCH, 12))


def partitions(answer: Any) -> list[Any]:
    return [each for topic in answer.responses for each in topic.partitions]


def codes(answer: Any) -> list[int]:
    return [each.error_code for each in partitions(answer)]


def with_records(answer: Any) -> list[int]:
    return [each.partition_index for each in partitions(answer) if each.records]


async def append(server: Serving, partition: int) -> None:
    await server.node.append_block(Block.from_kafka(BATCH), log_name("default", partition))


# --- Cost and fairness ---


@pytest.mark.parametrize("has_session", [True, False])
@run_by(serve)
async def test_only_changed_partitions_are_read(server: Serving, *, has_session: bool) -> None:
    await server.node.log.admin.add_partitions("default", 50)
    client = await server.connect()
    extent = server.node.calls["reads.extent"]
    session = session_of(client)

    async def fetch(first: int) -> Any:
        if has_session:
            return await session.fetch({} if first else {"default": dict.fromkeys(range(50), 0)})
        # As librdkafka does, each request begins with another partition.
        rotated = dict.fromkeys([*range(first, 50), *range(first)], 0)
        answer = await client.call(Key.FETCH, 12, fetch_values({"default": rotated}))
        assert [each.partition_index for each in partitions(answer)] == list(rotated)
        return answer

    await fetch(0)
    extent.arguments.clear()
    assert len(partitions(await fetch(1))) == (0 if has_session else 50)
    await append(server, 7)
    assert with_records(await fetch(2)) == [7]
    assert extent.arguments == [((TopicPartition("default", 7),), {})]


@run_by(serve)
async def test_partitions_take_turns_in_full_responses(server: Serving) -> None:
    await server.node.log.admin.add_partitions("default", 3)
    for partition in (0, 1, 2) * 3:
        await append(server, partition)
    session = session_of(await server.connect())
    offsets = dict.fromkeys(range(3), 0)
    served = []
    named = dict(offsets)
    for _ in range(9):
        (number,) = with_records(await session.fetch({"default": named}, max_bytes=1))
        offsets[number] += 2
        named = {number: offsets[number]}
        served.append(number)
        await append(server, number)
    assert served == [0, 1, 2] * 3


@run_by(serve)
async def test_session_reports_changes_of_leader(server: Serving) -> None:
    session = session_of(await server.connect())
    await session.fetch({"default": {0: 0}})
    waiting = asyncio.ensure_future(session.fetch({}, max_wait_s=20))
    await server.node.until(lambda: server.node.waiting_count)
    assert server.node.log.reads.tails.count == 1
    server.node.change_role(is_leader=False, has_leader=True)
    assert codes(await waiting) == codes(await session.fetch({})) == [Code.NOT_LEADER_OR_FOLLOWER]
    server.node.change_role(is_leader=True, has_leader=True)
    assert codes(await session.fetch({})) == [Code.NONE]
    assert codes(await session.fetch({})) == []


@run_by(serve)
async def test_session_serves_one_request_at_a_time(server: Serving) -> None:
    first = session_of(await server.connect())
    second = session_of(await server.connect())
    await first.fetch({"default": {0: 0}})
    waiting = asyncio.ensure_future(first.fetch({}, max_wait_s=20))
    await server.node.until(lambda: server.node.waiting_count)
    second.id = first.id
    second.epoch = 2
    assert (await second.fetch({})).error_code == Code.INVALID_FETCH_SESSION_EPOCH
    # Java replaces its session like this after a timeout.
    second.id = first.id
    await second.fetch({"default": {0: 0}})
    await append(server, 0)
    assert with_records(await waiting) == with_records(await second.fetch({})) == [0]
    assert (first.id, len(server.listener.fetch_sessions)) == (0, 1)


# --- Permissions ---


def test_other_subject_can_neither_use_nor_close_a_session(tmp_path: Path) -> None:
    async def body(server: secured.Secured) -> None:
        owner, other = [session_of(await server.client(name)) for name in ("reader", "admin")]
        await owner.fetch({"orders-1": {0: 0}})
        other.id = owner.id
        other.epoch = 1
        assert (await other.fetch({})).error_code == Code.FETCH_SESSION_ID_NOT_FOUND
        other.id = owner.id
        other.epoch = -1
        await other.fetch({})
        assert (await owner.fetch({})).error_code == Code.NONE

    secured.serve(tmp_path, body)


def test_client_without_permission_gets_no_session(tmp_path: Path) -> None:
    async def body(server: secured.Secured) -> None:
        session = session_of(await server.client("writer"))
        for session.epoch in (0, -1):
            answer = await session.fetch({"orders-1": {0: 0}, "no name": {0: 0}})
            assert (answer.session_id, len(server.server.listener.fetch_sessions)) == (0, 0)

    secured.serve(tmp_path, body)


def test_idle_session_follows_the_policy(tmp_path: Path) -> None:
    async def body(server: secured.Secured) -> None:
        session = session_of(await server.client("reader"))
        node = server.server.node
        await session.fetch({"orders-1": {0: 0}})
        node.put_rules(secured.RULES[:2])
        assert codes(await session.fetch({})) == [Code.TOPIC_AUTHORIZATION_FAILED]
        await node.append(b"a secret", topic="orders-1")
        (found,) = partitions(await session.fetch({}))
        assert (found.records, found.high_watermark) == (b"", -1)
        node.put_rules(secured.RULES)
        assert with_records(await session.fetch({})) == [0]

    secured.serve(tmp_path, body)


# --- Memory ---


@pytest.mark.parametrize("idle_s", [0, 3600])
def test_full_cache_evicts_only_idle_sessions(idle_s: int) -> None:
    async def body(server: Serving) -> None:
        await server.node.log.admin.add_partitions("default", 100)
        await append(server, 0)
        client = await server.connect()
        cache = server.listener.fetch_sessions
        sessions = [session_of(client) for _ in range(3)]
        for session in sessions:
            answer = await session.fetch({"default": dict.fromkeys(range(100), 0)})
            assert (len(partitions(answer)), with_records(answer)) == (100, [0])
        assert (len(cache), cache.dropped_count, bool(sessions[2].id)) == (2, 1, not idle_s)
        assert bool((await sessions[0].fetch({})).error_code) == (not idle_s)
        # A session that outgrows the cache ends with this response, and evicts nobody.
        answer = await sessions[1].fetch({"default": dict.fromkeys(range(300), 0)})
        assert (answer.error_code, answer.session_id, len(cache)) == (Code.NONE, 0, 1)
        assert sum(map(len, server.node.log.reads.tails.watched.values())) == 100

    size_max = 250 * PARTITION_SIZE
    serve(body, limits=KafkaLimits(fetch_sessions_size_max=size_max, fetch_session_idle_s=idle_s))


@run_by(serve)
async def test_connection_takes_its_session_with_it(server: Serving) -> None:
    client = await server.connect()
    cache = server.listener.fetch_sessions
    await client.call(Key.FETCH, 12, fetch_values({"default": {0: 0}}))
    assert len(cache) == len(server.node.log.reads.tails.watched) == 1
    client.writer.close()
    await server.node.until(lambda: not server.listener.connection_count)
    assert (len(cache), cache.size, server.node.log.reads.tails.watched) == (0, 0, {})


# --- Against a request that remembers nothing ---


class Comparison:
    """Changes logs and requests at random.

    A session and an old connection must learn what a new connection is told.
    """

    def __init__(self, port: Port, random: Random) -> None:
        self.port = port
        self.log = port.log
        self.random = random
        self.version = random.choice((7, 11, 12))
        self.wanted: dict[tuple[str, int], int] = {}

    async def call(self, connection: Connection, values: dict[str, Any]) -> Any:
        data = request(Key.FETCH, self.version, values, 1, partial(find_uuid, self.log))
        return read_response(Key.FETCH, self.version, await connection.call(data))

    async def change(self) -> None:
        log = self.log
        random = self.random
        key = TopicPartition(random.choice("ab"), random.randrange(4))
        counts = log.reads.partition_counts()
        kind = random.randrange(12)
        exists = key.partition < counts.get(key.topic, 0)
        end = log.reads.extent(key).high_watermark if exists else 0
        if kind < 5:
            self.wanted[key] = random.choice((end, end, end, 0, end + 2))
        elif kind == 5:
            self.wanted.pop(key, None)
        elif key.topic not in counts:
            await log.admin.create_topic_by_leader(key.topic)
        elif not exists:
            await log.admin.add_partitions(key.topic, key.partition + 1)
        elif kind < 10:
            await log.writes.propose_append(key, Block.from_kafka(BATCH))
        elif kind == 10:
            await log.admin.trim_topic(key, end)
        elif random.randrange(3) == 0:
            await log.admin.delete_topic(key.topic)

    async def run(self) -> None:
        old = await self.port.connect()
        session = Session(partial(self.call, await self.port.connect()))
        known: dict[tuple[str, int], Any] = {}
        for _ in range(60):
            before = dict(self.wanted) if session.id else {}
            for _ in range(self.random.randrange(4)):
                await self.change()
            shuffled = dict(self.random.sample(list(self.wanted.items()), len(self.wanted)))
            new = await self.port.connect()
            full = fetch_values(by_topic(shuffled))
            expected = await self.call(new, full)
            new.close()
            assert await self.call(old, full) == expected
            gone = by_topic({key: 0 for key in before if key not in self.wanted})
            answer = await session.fetch(
                by_topic({key: at for key, at in shuffled.items() if before.get(key) != at}),
                forgotten_topics_data=[
                    {"topic": name, "partitions": tuple(gone[name])} for name in gone
                ],
            )
            known = {key: replace(known[key], records=b"") for key in known.keys() & self.wanted}
            known |= rows(answer)
            assert known == rows(expected)


def by_topic(offsets: dict[tuple[str, int], int]) -> Offsets:
    found: Offsets = {}
    for (topic, partition), offset in offsets.items():
        found.setdefault(topic, {})[partition] = offset
    return found


def rows(answer: Any) -> dict[tuple[str, int], Any]:
    return {
        (topic.topic, each.partition_index): each
        for topic in answer.responses
        for each in topic.partitions
    }


@pytest.mark.seeds(10)
def test_memory_changes_no_response(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await wait_for_leader(cluster)
        port = Port(cluster.machines["n1"], Authorizer.open_to_all())
        await port.start()
        await Comparison(port, Random(seed)).run()
        await port.listener.stop(0)

    simulated(story, ("n1",), seed)
