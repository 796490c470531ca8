"""What clients of both protocols see of a tiered topic, also while its store hangs or fails."""

import asyncio
from typing import Any

import pytest

from distlog.cluster.archive import archiver
from distlog.cluster.reads.remote_reads import STALL_S
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import ObjectStoreFailed
from distlog.records.partitions import TopicPartition
from distlog.server.kafka.wire.error_codes import Code
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.scenarios import fetching, listing
from tests.compat.kafka_parity.wire import decoded, encoded
from tests.simulation.object_store.tiered import EVENTS, SETTLE_S, VALUE, created, put, simulated
from tests.simulation.transactions.transactional_workers import Ports
from tests.support.faulty_store import FaultyStore
from tests.support.kafka_recorder import Connection
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block

COLD = {EVENTS.topic: [0]}
HOT = {"default": [0]}
MAX_WAIT_S = 5


async def archived(cluster: SimulatedCluster) -> tuple[ReplicatedLog, Connection]:
    """Write ten records, of which only the last stays on the nodes.

    Return the leader, and a connection to its Kafka port.
    """
    log = await created(cluster, 10)
    await asyncio.sleep(SETTLE_S)
    assert log.reads.extent(EVENTS).remote_end == 9
    return log, await Ports(cluster).connect(cluster.leader())


async def call(connection: Connection, api: str, version: int, **values: Any) -> Any:
    frame = await connection.call(encoded(SCHEMAS[api], version, values))
    return decoded(SCHEMAS[api], version, frame)


async def fetch(connection: Connection, topics: dict[str, list[int]]) -> list[tuple[int, bool]]:
    """Return the error of each partition, and whether it has records."""
    waits = {"min_bytes": 1, "max_wait_ms": 1000 * MAX_WAIT_S}
    response = await call(connection, "Fetch", 12, **fetching(topics), **waits)
    partitions = [each for topic in response["responses"] for each in topic["partitions"]]
    return [(each["error_code"], bool(each["records"])) for each in partitions]


async def offset_at(connection: Connection, timestamp: int) -> tuple[int, int]:
    response = await call(connection, "ListOffsets", 11, **listing(COLD, timestamp))
    (partition,) = response["topics"][0]["partitions"]
    return partition["error_code"], partition["offset"]


def test_hanging_store_delays_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archiver, "STALL_S", STALL_S)

    async def story(cluster: SimulatedCluster) -> None:
        log, connection = await archived(cluster)
        cluster.is_store_hanging = True
        began_at = cluster.loop.time()
        waiting = asyncio.ensure_future(fetch(connection, COLD | HOT))
        await put(log, *range(10, 20))
        await log.writes.propose_append(TopicPartition("default", 0), block(b"hot"))
        assert await waiting == await fetch(connection, COLD | HOT) == [(0, False), (0, True)]
        assert cluster.loop.time() - began_at < 1.5
        await asyncio.sleep(STALL_S)
        assert await fetch(connection, COLD | HOT) == [(Code.KAFKA_STORAGE_ERROR, False), (0, True)]
        assert "the store hangs" in log.archiver.problem
        cluster.is_store_hanging = False
        await asyncio.sleep(SETTLE_S)
        assert await fetch(connection, COLD) == [(0, True)]
        assert (log.reads.extent(EVENTS).remote_end, log.archiver.stalled_s) == (18, 0)

    simulated(story, FaultyStore())


def test_fetch_returns_when_its_download_arrives() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        _, connection = await archived(cluster)
        began_at = cluster.loop.time()
        assert await fetch(connection, COLD) == [(0, True)]
        assert cluster.loop.time() - began_at < MAX_WAIT_S / 10

    simulated(story, FaultyStore())


@pytest.mark.parametrize("trouble", ["outage", "missing", "damaged"])
def test_failure_is_a_storage_error_and_never_out_of_range(trouble: str) -> None:
    store = FaultyStore()

    async def story(cluster: SimulatedCluster) -> None:
        _, connection = await archived(cluster)
        first = min(store.list(""))
        store.delete(first.key)
        if trouble == "damaged":
            store.put(first.key, [bytes(first.size)])
        store.fault = "fail" if trouble == "outage" else None
        assert await fetch(connection, COLD) == [(Code.KAFKA_STORAGE_ERROR, False)]
        assert await offset_at(connection, 1) == (Code.KAFKA_STORAGE_ERROR, -1)
        assert await offset_at(connection, -2) == (0, 0)

    simulated(story, store)


def test_kafka_clients_tell_the_archive_from_the_local_part() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        log, connection = await archived(cluster)
        await log.admin.trim_topic(EVENTS, 1)
        # The earliest offset, the earliest local one, the last tiered one, the first that waits for
        # its upload, and a time.
        found = [await offset_at(connection, each) for each in (-2, -4, -5, -6, 4)]
        assert found == [(0, 1), (0, 9), (0, 8), (0, 9), (0, 4)]
        topics = [{"topic": EVENTS.topic, "partitions": [0]}]
        (directory,) = (await call(connection, "DescribeLogDirs", 4, topics=topics))["results"]
        assert directory["topics"][0]["partitions"][0]["partition_size"] // len(VALUE) == 1
        assert log.reads.topic(EVENTS.topic).size // len(VALUE) == 10
        await log.admin.trim_topic(EVENTS, 9)
        assert [await offset_at(connection, each) for each in (-5, -6)] == [(0, -1), (0, 9)]

    simulated(story, FaultyStore())


@pytest.mark.parametrize("is_hanging", [False, True])
def test_python_client_reads_on_after_an_outage(is_hanging: bool) -> None:
    store = FaultyStore()

    async def story(cluster: SimulatedCluster) -> None:
        await archived(cluster)
        cluster.is_store_hanging = is_hanging
        store.fault = "fail"
        async with client_of(cluster) as client:

            async def offsets() -> list[int]:
                async with client.consume(EVENTS.topic, end="latest") as records:
                    return [each.offset async for each in records]

            reads = asyncio.gather(offsets(), client.read(4, topic=EVENTS.topic))
            await asyncio.sleep(2 * STALL_S)
            assert not reads.done()
            cluster.is_store_hanging = False
            store.fault = None
            consumed, record = await reads
            assert (consumed, record.value) == (list(range(10)), VALUE)

    simulated(story, store)


def test_consumer_names_a_hanging_store(caplog: pytest.LogCaptureFixture) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        await archived(cluster)
        cluster.is_store_hanging = True
        async with client_of(cluster, timeout_s=9) as client:
            with pytest.raises(ObjectStoreFailed):
                async with client.consume(EVENTS.topic, end="latest") as records:
                    await anext(records)
        cluster.is_store_hanging = False

    simulated(story, FaultyStore())
    assert "calls wait for the object store" in caplog.text
    assert "check that the nodes are running" not in caplog.text


def test_python_client_names_the_cause_when_it_gives_up() -> None:
    store = FaultyStore()

    async def story(cluster: SimulatedCluster) -> None:
        await archived(cluster)
        store.delete(min(store.list("")).key)
        async with client_of(cluster, timeout_s=3) as client:
            with pytest.raises(ObjectStoreFailed, match="is missing"):
                await client.read(0, topic=EVENTS.topic)

    simulated(story, store)


def test_fetch_session_returns_a_cold_partition_when_it_has_arrived() -> None:
    async def story(cluster: SimulatedCluster) -> None:
        _, connection = await archived(cluster)
        cluster.is_store_hanging = True
        opened = await call(connection, "Fetch", 12, **fetching(COLD | HOT), session_epoch=0)
        session = {"session_id": opened["session_id"], "min_bytes": 1, "max_wait_ms": 1000}
        silent = await call(connection, "Fetch", 12, **fetching({}), **session, session_epoch=1)
        assert (silent["error_code"], silent["responses"]) == (0, [])
        cluster.is_store_hanging = False
        await asyncio.sleep(1)
        later = await call(connection, "Fetch", 12, **fetching({}), **session, session_epoch=2)
        assert later["responses"][0]["partitions"][0]["records"]

    simulated(story, FaultyStore())
