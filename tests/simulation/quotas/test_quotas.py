"""Quotas on a simulated cluster: each protocol holds its rate, and all share the buckets.

A throttled client loses nothing.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.base import runtime
from distlog.client import Client
from distlog.client.transport.nodes import RemoteNode
from distlog.errors import InvalidRequest, LoginExpired, OutcomeUnknown
from distlog.node.embedded.channel import InProcessChannel
from distlog.records.block import Block
from distlog.records.kafka.unpacking import GZIP
from distlog.security.authorizer import Authorizer
from distlog.server.common.quotas import BURST_S, CREDIT_S, Meters
from distlog.server.grpc.handling.context import StreamContext
from distlog.server.grpc.handling.throttling import LISTED_BYTE_S, SCHEMA_JOB_S
from distlog.server.grpc.log import consume
from distlog.server.grpc.services import Services
from distlog.server.http.merge import Merge
from distlog.state.commands import ChangeQuota
from distlog.state.quotas import QUOTA_COUNT_MAX, TIME, QuotaEntity, QuotaTable
from tests.compat.kafka_parity.conversation import SCHEMAS, Conversation
from tests.compat.kafka_parity.quota_scenarios import USER, WRITE, entry
from tests.compat.kafka_parity.scenarios import fetching, producing
from tests.compat.kafka_parity.share_scenarios import ACCEPT, JOINING, Session
from tests.compat.kafka_parity.wire import decoded, encoded
from tests.simulation.clients import UNANSWERED
from tests.simulation.consoles import Console, basic, consoles_of
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_recorder import Connection, Port
from tests.support.partitions import DEFAULT as DEFAULT_PARTITION
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, followers, log_of, records_of, simulated, wait_for_leader
from tests.support.tokens import signed, tokens_of
from tests.support.virtual_loop import VirtualClock
from tests.unit.security.fake_worker import Worker

RATE = 10_000
EACH_SUBJECT = QuotaEntity("*", "")
DEFAULT = {"default": [0]}


class Node(Port):
    """A Kafka listener that conversations can use."""

    async def connect(self, *, for_login: bool = False) -> Connection:
        return await super().connect()

    async def settle(self, api: str) -> None:
        """A node responds after the change."""

    def talk(self) -> Conversation:
        return Conversation(self, "", 0, "")

    async def limit(self, write: float = 0, read: float = 0, time: float = 0) -> None:
        await self.log.admin.by_leader(ChangeQuota(EACH_SUBJECT, (write, read, time)))


def now() -> float:
    return asyncio.get_running_loop().time()


def batch_of(size: int, number: int = 0) -> bytes:
    return kafka_batch([b"%d" % number + bytes(size)])


async def node_of(cluster: SimulatedCluster, name: str, meters: Meters | None = None) -> Node:
    node = Node(cluster.machines[name], Authorizer.open_to_all(), meters=meters)
    await node.start()
    return node


def run(body: Callable[[Node, Client], Awaitable[None]]) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await wait_for_leader(cluster)
        node = await node_of(cluster, "n1")
        async with client_of(cluster, on_retry=lambda error: pytest.fail(str(error))) as client:
            await body(node, client)
        await node.listener.stop(0)

    simulated(story, ("n1",))


def is_at_rate(size: float, began_s: float, slack_s: float = 1.5) -> bool:
    return abs(now() - began_s + BURST_S - size / RATE) <= slack_s + 0.05 * size / RATE


# --- The table ---


@run_by(simulated)
async def test_follower_relays_a_change(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    follower = await node_of(cluster, followers(cluster)[0].name)
    entries = [entry([(USER, "alice")], (WRITE, 7))]
    answer = await follower.talk().call("AlterClientQuotas", 1, entries=entries)
    assert answer["entries"][0]["error_code"] == 0
    assert follower.log.quotas.current == {QuotaEntity("alice", ""): (7, 0, 0)}
    await follower.listener.stop(0)


@pytest.mark.seeds(8, sample=2)
def test_changes_survive_crashes(seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        random = Random(seed)
        wanted = {}
        for _ in range(8):
            subject = random.choice("abc")
            rate = random.choice((0, 1, 2, 3))
            command = ChangeQuota(QuotaEntity(subject), (rate, None, None))
            wanted[command.entity] = (rate, 0, 0)
            victim = random.choice(list(cluster.machines.values()))
            for attempt in range(100):
                await wait_for_leader(cluster)
                asked = cluster.leader().ask(lambda log, own=command: log.admin.by_leader(own))
                if not attempt:
                    cluster.loop.call_later(0.01 * random.random(), victim.crash)
                with suppress(*UNANSWERED):
                    await asyncio.wait_for(asked, 5)
                    break
                await asyncio.sleep(0.5)
            await asyncio.sleep(1)
            await victim.start()
            await asyncio.sleep(2)
        await asyncio.sleep(3)
        for each in cluster.machines.values():
            assert log_of(each).quotas.current == {
                entity: rates for entity, rates in wanted.items() if any(rates)
            }

    simulated(story, seed=seed)


def test_full_table_takes_changes_but_no_rows() -> None:
    table = QuotaTable()
    restored = QuotaTable()
    for number in range(QUOTA_COUNT_MAX):
        table.change(QuotaEntity(f"ü{number}", "*"), (1, None, 0.5))
    assert isinstance(table.check(EACH_SUBJECT, (1, None, None)), InvalidRequest)
    assert table.check(QuotaEntity("ü7", "*"), (2, None, None)) is None
    restored.restore(table.rows())
    assert list(restored.rates.items()) == list(table.rates.items())


# --- Kafka's protocol ---


@run_by(run)
async def test_pipelined_batches_keep_order_at_the_rate(node: Node, client: Client) -> None:
    await node.limit(write=RATE)
    connection = await node.connect()
    began_s = now()
    for number in range(30):
        request = producing(DEFAULT, batch_of(RATE, number))
        connection.send(encoded(SCHEMAS["Produce"], 8, request))
    answers = [decoded(SCHEMAS["Produce"], 8, await connection.receive()) for _ in range(30)]
    assert is_at_rate(30 * RATE, began_s)
    offsets = [each["responses"][0]["partition_responses"][0]["base_offset"] for each in answers]
    assert offsets == list(range(30))
    assert (answers[0]["throttle_time_ms"], answers[-1]["throttle_time_ms"] // 100) == (0, 10)


@run_by(run)
async def test_new_connections_wait_too(node: Node, client: Client) -> None:
    await node.limit(write=RATE)
    began_s = now()
    for _ in range(20):
        await node.talk().call("Produce", 8, **producing(DEFAULT, batch_of(RATE)))
    assert is_at_rate(20 * RATE, began_s)


@run_by(run)
async def test_large_batches_hold_a_low_rate(node: Node, client: Client) -> None:
    await node.limit(write=RATE)
    c = node.talk()
    began_s = now()
    for _ in range(4):
        await c.call("Produce", 8, **producing(DEFAULT, batch_of(10 * RATE)))
    assert is_at_rate(30 * RATE, began_s)


@pytest.mark.parametrize("is_valid", [True, False])
def test_unpacking_costs_its_time(monkeypatch: pytest.MonkeyPatch, is_valid: bool) -> None:
    async def body(node: Node, client: Client) -> None:
        await node.limit(time=10)
        batch = kafka_batch([bytes(RATE)], codec=GZIP)
        c = node.talk()
        began_s = now()
        for _ in range(12):
            await c.call("Produce", 8, **producing(DEFAULT, batch if is_valid else batch[:-1]))
        # Each job takes a tenth of a second.
        # The pause behind a request knows only the jobs before it.
        assert now() - began_s == pytest.approx(10 - BURST_S, abs=0.5)

    monkeypatch.setattr(runtime.time, "thread_time", count(step=0.1).__next__)
    run(body)


@run_by(run)
async def test_huge_batches_get_only_the_credit(node: Node, client: Client) -> None:
    await node.limit(write=RATE / 10)
    c = node.talk()
    began_s = now()
    waits_s = []
    for _ in range(8):
        sent_s = now()
        await c.call("Produce", 8, **producing(DEFAULT, batch_of(4 * RATE)))
        waits_s.append(round(now() - sent_s))
    assert (waits_s[:3], waits_s[-1]) == ([0, 20, 20], 40)
    assert now() - began_s >= 7 * 40 - CREDIT_S - BURST_S


@run_by(run)
async def test_removing_the_quota_ends_a_long_pause(node: Node, client: Client) -> None:
    await node.limit(write=1)
    c = node.talk()
    await c.call("Produce", 8, **producing(DEFAULT, batch_of(RATE)))
    waiting = asyncio.create_task(c.call("Produce", 8, **producing(DEFAULT)))
    # Longer than all time limits of a connection.
    await asyncio.sleep(700)
    assert not waiting.done()
    await node.limit()
    assert "responses" in await asyncio.wait_for(waiting, 1)


@run_by(run)
async def test_pause_keeps_the_sessions_of_its_connection(node: Node, client: Client) -> None:
    c = node.talk()
    timeouts = {"session_timeout_ms": 6000, "rebalance_timeout_ms": 6000}
    protocols = {"protocol_type": "consumer", "protocols": [{"name": "p", "metadata": b""}]}
    joined = await c.call("JoinGroup", 3, group_id="g", **timeouts, **protocols)
    member = {key: joined[key] for key in ("member_id", "generation_id")} | {"group_id": "g"}
    await c.call("SyncGroup", 2, **member)
    worker = JOINING | {"group_id": "s", "member_id": "a"}
    await c.call("ShareGroupHeartbeat", 1, **worker)
    await node.limit(write=100)
    await c.call("Produce", 8, **producing(DEFAULT, batch_of(2 * RATE)))
    began_s = now()
    assert (await c.call("Heartbeat", 2, **member))["error_code"] == 0
    assert now() - began_s > 100
    assert node.log.queues.member("s", "a", "")


async def log_in(connection: Connection, clock: VirtualClock, life_s: int) -> int:
    """Finish a login whose SaslHandshake is answered; return the error code."""
    token = signed(exp=clock.wall_ms() // 1000 + life_s)
    message = {"auth_bytes": f"n,,\x01auth=Bearer {token}\x01\x01".encode()}
    response = await connection.call(encoded(SCHEMAS["SaslAuthenticate"], 1, message))
    return decoded(SCHEMAS["SaslAuthenticate"], 1, response)["error_code"]


@pytest.mark.parametrize(("batch_count", "is_renewed"), [(5, True), (12, False)])
@run_by(simulated, ("n1",))
async def test_renewal_passes_up_to_a_minute_of_writes(
    cluster: SimulatedCluster, *, batch_count: int, is_renewed: bool
) -> None:
    await wait_for_leader(cluster)
    clock = VirtualClock(cluster.loop)
    authorizer = Authorizer.open_to_all()
    authorizer.administrators = frozenset(["oidc:alice"])
    node = Node(cluster.machines["n1"], authorizer, tokens=tokens_of(clock), clock=clock)
    await node.start()
    await node.limit(write=RATE)
    connection = await node.connect()
    handshake = encoded(SCHEMAS["SaslHandshake"], 1, {"mechanism": "OAUTHBEARER"})
    produce = encoded(SCHEMAS["Produce"], 8, producing(DEFAULT, batch_of(10 * RATE)))
    await connection.call(handshake)
    assert await log_in(connection, clock, 15) == 0
    began_s = now()
    connection.send(produce * batch_count + handshake)
    responses = [await connection.receive() for _ in range(batch_count + 1)]
    assert all(responses) == is_renewed
    if is_renewed:
        assert now() - began_s < 15
        assert await log_in(connection, clock, 3600) == 0
        # The debt is paid afterwards.
        for _ in range(6):
            await connection.call(produce)
        assert is_at_rate((batch_count + 5) * 10 * RATE, began_s)
    else:
        # Each stored batch has its response, and none came after the expiry or the credit.
        stored_count = len(await records_of(node.log))
        assert stored_count == sum(map(bool, responses)) <= (15 + CREDIT_S) // 10 + 1
    await node.listener.stop(0)


@run_by(run)
async def test_fetches_hold_the_rate_and_never_wait_long(node: Node, client: Client) -> None:
    c = node.talk()
    for number in range(10):
        await c.call("Produce", 8, **producing(DEFAULT, batch_of(3 * RATE, number)))
    await node.limit(read=RATE)
    offset = 0
    began_s = now()
    pauses_ms = set()
    while offset < 10:
        sent_s = now()
        answer = await c.call("Fetch", 11, **fetching(DEFAULT, offset))
        assert now() - sent_s < 0.6
        if records := answer["responses"][0]["partitions"][0]["records"]:
            assert int.from_bytes(records[:8]) == offset
            offset += 1
        pauses_ms.add(answer["throttle_time_ms"])
    assert is_at_rate(9 * 3 * RATE, began_s)
    assert max(pauses_ms) == 500


@run_by(run)
async def test_flood_of_small_requests_is_slowed(node: Node, client: Client) -> None:
    await node.limit(time=0.01)
    c = node.talk()
    began_s = now()
    answers = [await c.call("Metadata", 9, topics=[]) for _ in range(20)]
    assert now() - began_s > 10
    assert answers[-1]["throttle_time_ms"] > 0


@run_by(run)
async def test_share_consumer_acknowledges_while_throttled(node: Node, client: Client) -> None:
    c = node.talk()
    own = {"group_id": "s", "member_id": "a"}
    await c.call("Produce", 8, **producing(DEFAULT, kafka_batch([bytes(10 * RATE)] * 3)))
    configs = {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": "2000"}
    await node.log.queue_admin.configure("s", configs)
    await c.call(
        "ShareGroupHeartbeat", 1, **JOINING | own | {"subscribed_topic_names": ["default"]}
    )
    await node.limit(read=RATE)
    session = Session(await c.uuid_of("default"))
    began_s = now()
    got = []
    accepts = []
    pauses_ms = []
    while len(got) < 3:
        answer = await c.call("ShareFetch", 2, **session.fetching(*accepts, **own))
        parts = [part for each in answer["responses"] for part in each["partitions"]]
        assert answer["throttle_time_ms"] <= 500
        pauses_ms.append(answer["throttle_time_ms"])
        assert not any(part["acknowledge_error_code"] for part in parts)
        ranges = [each for part in parts for each in part["acquired_records"]]
        accepts = [(each["first_offset"], each["last_offset"], ACCEPT) for each in ranges]
        got += [(each["first_offset"], each["delivery_count"]) for each in ranges]
    assert got == [(0, 1), (1, 1), (2, 1)]
    assert pauses_ms.count(500) > len(pauses_ms) / 2
    assert is_at_rate(20 * RATE, began_s)


# --- The Python client, which must not retry anything ---


@run_by(run)
async def test_producer_keeps_order_at_the_rate(node: Node, client: Client) -> None:
    await client.set_quota(subject="*", producer_byte_rate=RATE)
    values = [b"%05d" % number * 400 for number in range(300)]
    began_s = now()
    async with client.producer() as producer:
        await (await producer.produce(b"first"))
        for value in values:
            await producer.produce(value)
    assert is_at_rate(300 * 2000, began_s)
    assert await records_of(node.log, start=1) == values
    (usage,) = await client.quota_usage()
    assert usage.write_rate == pytest.approx(RATE, rel=0.25)
    assert usage.throttled_percentage > 75


@run_by(run)
async def test_producers_that_share_a_quota_wait_from_their_first_batch(
    node: Node, client: Client
) -> None:
    async def produce() -> None:
        async with client.producer() as producer:
            for _ in range(50):
                await producer.produce(bytes(2000))

    await client.set_quota(subject="*", producer_byte_rate=RATE)
    began_s = now()
    await asyncio.gather(*(produce() for _ in range(16)))
    assert len(await records_of(node.log)) == 16 * 50
    assert now() - began_s > 160 - CREDIT_S - 20


@run_by(simulated, ("n1",))
async def test_producer_that_outruns_its_quota_names_it(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.set_quota(subject="*", producer_byte_rate=10)
        producer = await client.producer(delivery_timeout_s=20)
        await (await producer.produce(bytes(RATE)))
        began_s = now()
        with pytest.raises(OutcomeUnknown, match="a quota has held the records back for 20 s"):
            await (await producer.produce(b"late"))
        assert now() - began_s < 25


@run_by(run)
async def test_table_loads_through_pauses_longer_than_its_timeout(
    node: Node, client: Client
) -> None:
    for key in (b"a", b"b"):
        await client.produce("", bytes(5 * RATE), key=key)
    await client.set_quota(subject="*", consumer_byte_rate=RATE // 10)
    began_s = now()
    async with client.table("") as table:
        assert (len(table), now() - began_s > 40) == (2, True)


def test_throttled_reader_outlives_many_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    write_all = StreamContext.write_all
    notes = count(1)

    async def write_until_expiry(context: Any, messages: Any) -> None:
        if messages == (consume.THROTTLED,) and next(notes) % 3 == 0:
            raise LoginExpired("the token has expired")
        await write_all(context, messages)

    async def body(node: Node, client: Client) -> None:
        for _ in range(2):
            await client.produce("", bytes(10 * RATE))
        await client.set_quota(subject="*", consumer_byte_rate=RATE // 10)
        assert [each.offset async for each in client.consume(end="latest")] == [0, 1]
        assert next(notes) > 30

    monkeypatch.setattr(StreamContext, "write_all", write_until_expiry)
    run(body)


@run_by(simulated)
async def test_throttled_producer_outlives_its_leader(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    values = [b"%05d" % number * 400 for number in range(100)]
    async with client_of(cluster) as client:
        await client.set_quota(subject="*", producer_byte_rate=RATE)
        began_s = now()
        cluster.loop.call_later(5, cluster.leader().crash)
        async with client.producer() as producer:
            await (await producer.produce(b"first"))
            for value in values:
                await producer.produce(value)
    # Each leader grants a burst, and the batch behind it.
    assert now() - began_s > 100 * 2000 / RATE - 2 * (BURST_S + 1)
    assert await records_of(await wait_for_leader(cluster), start=1) == values


@run_by(run)
async def test_single_large_records_wait(node: Node, client: Client) -> None:
    await client.set_quota(subject="ANONYMOUS", producer_byte_rate=10 * RATE)
    began_s = now()
    for _ in range(10):
        await client.produce("", bytes(10 * RATE))
    assert is_at_rate(10 * RATE, began_s)


@run_by(run)
async def test_group_reads_at_the_rate_and_keeps_its_member(node: Node, client: Client) -> None:
    await client.create_topic("t", partition_count=4)
    for number in range(12):
        await client.produce("t", bytes(10 * RATE), partition=number % 4)
    await client.set_quota(subject="*", consumer_byte_rate=RATE, request_percentage=1)
    began_s = now()
    got = []
    generations = set()
    async with client.consume("t", group="g", end="latest", session_timeout_s=6) as records:
        async for record in records:
            got.append((record.partition, record.offset))
            generations.add(node.log.groups.describe("g").generation)
    assert sorted(got, key=lambda each: each[0]) == [divmod(each, 3) for each in range(12)]
    assert len(generations) == 1
    # The last batch is paid for afterwards.
    assert 110 - BURST_S <= now() - began_s <= 120


@run_by(run)
async def test_partitions_of_a_reader_take_turns(node: Node, client: Client) -> None:
    await client.create_topic("t", partition_count=20)
    for number in range(40):
        await client.produce("t", bytes(RATE), partition=number % 20)
    await client.set_quota(subject="*", consumer_byte_rate=RATE)
    began_s = now()
    arrivals = [
        (now() - began_s, record.partition) async for record in client.consume("t", end="latest")
    ]
    for number, (time_s, _) in enumerate(arrivals):
        assert number - BURST_S - 1 <= time_s <= number + 1
    assert len({partition for _, partition in arrivals[:22]}) == 20


@run_by(run)
async def test_small_batches_are_read_at_the_rate(node: Node, client: Client) -> None:
    for _ in range(200):
        await client.produce("", bytes(RATE // 10))
    await client.set_quota(subject="*", consumer_byte_rate=RATE)
    began_s = now()
    assert [each.offset async for each in client.consume(end="latest")] == list(range(200))
    # The stream pays for its last run afterwards.
    assert 19 - BURST_S <= now() - began_s <= 20


@pytest.mark.parametrize("method", ["ConsumeStream", "ConsumeRecords"])
@run_by(run)
async def test_plain_stream_reads_at_the_rate(node: Node, client: Client, *, method: str) -> None:
    for _ in range(10):
        await client.produce("", bytes(10 * RATE))
    await client.set_quota(subject="*", consumer_byte_rate=RATE)
    services = Services(node.log, random_bytes=Random(1).randbytes, now=now)
    call = InProcessChannel(services.handlers).unary_stream(
        f"/log.v1.Log/{method}", log_pb2.ConsumeRequest.SerializeToString
    )
    began_s = now()
    stream = call(log_pb2.ConsumeRequest())
    size = 0
    while size < 100 * RATE:
        size += len(await stream.read())
    stream.cancel()
    # The stream pays for its last record afterwards.
    assert is_at_rate(90 * RATE, began_s)


@run_by(run)
async def test_worker_keeps_its_locks(node: Node, client: Client) -> None:
    for _ in range(4):
        await client.produce("", bytes(10 * RATE))
    await client.set_quota(subject="*", consumer_byte_rate=RATE, request_percentage=1)
    began_s = now()
    got = []
    async with client.queue("", group="q", lock_s=2) as jobs:
        async for job in jobs:
            got.append((job.offset, job.attempt))
            await asyncio.sleep(3)
            await job.accept()
            if len(got) == 4:
                break
    assert got == [(offset, 1) for offset in range(4)]
    assert is_at_rate(33 * RATE, began_s)


def test_grpc_charges_unpacking_and_schemas(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        worker = Worker()
        services = Services(log, random_bytes=Random(1).randbytes, now=now, worker=worker)
        await log.admin.by_leader(ChangeQuota(EACH_SUBJECT, (None, None, 1e6)))
        in_process: Any = SimpleNamespace(channel=lambda: InProcessChannel(services.handlers))
        node = RemoteNode("n1:8400", in_process=in_process)
        meter = services.meters.find("", "")

        async def cost_s(call: Awaitable[object]) -> float:
            before_s = meter.usage().totals[TIME]
            with suppress(grpc.aio.AioRpcError):
                await call
            # This worker returns before the loop has charged its job.
            await asyncio.sleep(0)
            return meter.usage().totals[TIME] - before_s

        packed = Block.from_kafka(kafka_batch([bytes(RATE)], codec=GZIP))
        stream = node.produce_batch()
        await stream.write(log_pb2.ProduceBatchRequest(block=packed.encode()).SerializeToString())
        assert await cost_s(stream.read()) > 1
        stream.cancel()
        assert await cost_s(node.log.Consume(log_pb2.ConsumeRequest())) > 1
        assert await cost_s(node.schemas.CheckSchema(log_pb2.CheckSchemaRequest())) > SCHEMA_JOB_S
        name = "s" * 200
        await node.schemas.ConfigureSchemas(
            log_pb2.ConfigureSchemasRequest(subject=name, compatibility="NONE")
        )
        empty_s = await cost_s(node.schemas.ListSchemas(log_pb2.ListSchemasRequest(prefix="x")))
        listed_s = await cost_s(node.schemas.ListSchemas(log_pb2.ListSchemasRequest()))
        assert listed_s - empty_s > len(name) * LISTED_BYTE_S

    monkeypatch.setattr(runtime.time, "thread_time", count().__next__)
    simulated(story, ("n1",))


# --- HTTP, and all protocols together ---


@run_by(simulated)
async def test_http_writes_count_at_the_leader(cluster: SimulatedCluster) -> None:
    consoles, follower = await consoles_of(cluster)
    log = await wait_for_leader(cluster)
    await log.admin.by_leader(ChangeQuota(QuotaEntity("alice", "app"), (RATE, RATE, None)))
    app = basic("alice") | {"client-id": "app"}
    path = "/v1/topics/default/records"
    assert await consoles[follower.name].ask("POST", path, app, "x" * 10 * RATE) == 201
    for console in consoles.values():
        status, error = await console.call("POST", path, app, "x")
        assert (status, error["metadata"]["quota"]) == (429, WRITE)
        assert await console.ask("POST", path, basic("alice"), "x") == 201
    reader = consoles[follower.name]
    assert [await reader.ask("GET", path, app) for _ in range(2)] == [200, 429]
    _, shown = await reader.call("GET", "/v1/quotas", app)
    throttled = [each["node_id"] for each in shown["usage"] if each["throttled_percentage"]]
    assert sorted(throttled) == sorted([follower.name, log.nodes().leader_id])
    await asyncio.sleep(10)
    assert await reader.ask("POST", path, app, "x") == 201
    assert await reader.ask("GET", path, app) == 200


@run_by(simulated, ("n1",))
async def test_http_tail_waits(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    console = Console(cluster, cluster.machines["n1"], local_names=())
    await log.writes.propose_append(DEFAULT_PARTITION, block(b"x" * 10 * RATE))
    await log.admin.by_leader(ChangeQuota(EACH_SUBJECT, (None, RATE, None)))
    began_s = now()
    url = "/v1/topics/default/tail?offset=0&follow=false"
    _, events = await console.call("GET", url, {})
    assert b"x" * 10 * RATE in b"".join(events)
    assert is_at_rate(10 * RATE, began_s)


def test_export_without_matches_costs_its_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def slow_step(merge: Merge, budget: Any, step: Any = Merge.step) -> Any:
        await asyncio.sleep(1)
        return await step(merge, budget)

    async def story(cluster: SimulatedCluster) -> None:
        log = await wait_for_leader(cluster)
        console = Console(cluster, cluster.machines["n1"], local_names=())
        await log.writes.propose_append(DEFAULT_PARTITION, block(b"x"))
        await log.admin.by_leader(ChangeQuota(EACH_SUBJECT, (None, None, 10)))
        began_s = now()
        assert (await console.fetch("GET", "/v1/topics/default/export?q=y", {}))[0] == 200
        assert now() - began_s == pytest.approx(1 + 10 - BURST_S, abs=0.5)

    monkeypatch.setattr(Merge, "step", slow_step)
    simulated(story, ("n1",))


@run_by(simulated, ("n1",))
async def test_registry_waits_instead_of_failing_a_serializer(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    console = Console(cluster, cluster.machines["n1"], local_names=())
    await log.admin.by_leader(ChangeQuota(EACH_SUBJECT, (None, None, 10)))
    console.services.meters.find("", "").worked(0.5)
    began_s = now()
    assert await console.call("GET", "/subjects", {}) == (200, [])
    assert now() - began_s == pytest.approx(5 - BURST_S, abs=0.2)


@run_by(simulated, ("n1",))
async def test_protocols_share_a_bucket(cluster: SimulatedCluster) -> None:
    await wait_for_leader(cluster)
    console = Console(cluster, cluster.machines["n1"], local_names=())
    node = await node_of(cluster, "n1", console.services.meters)
    await node.limit(write=RATE)
    await node.talk().call("Produce", 8, **producing(DEFAULT, batch_of(5 * RATE)))
    assert await console.ask("POST", "/v1/topics/default/records", {}, "x") == 429
    in_process: Any = SimpleNamespace(channel=lambda: InProcessChannel(console.services.handlers))
    began_s = now()
    await RemoteNode("n1:8400", in_process=in_process).log.Produce(
        log_pb2.ProduceRequest(record=b"x")
    )
    assert now() - began_s == pytest.approx(5 - BURST_S, abs=0.2)
    await node.listener.stop(0)
