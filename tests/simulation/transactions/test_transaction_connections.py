"""Transactional clients that need help from the node.

KafkaJS never repeats an EndTxn, and librdkafka may hang before it sends its offsets.
"""

import asyncio
from typing import Any

import pytest

from distlog.security.authorizer import Authorizer
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.transactions.table import TransactionState
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.scenarios import committing, instance
from tests.compat.kafka_parity.wire import Values, decoded, encoded
from tests.simulation.transactions.transactional_workers import Ports
from tests.support.kafka_recorder import Connection, Port
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import followers, simulated, wait_for_leader


async def ask(connection: Connection, api: str, version: int, **values: Any) -> Values:
    frame = await connection.call(encoded(SCHEMAS[api], version, values))
    return decoded(SCHEMAS[api], version, frame) if frame else {"error_code": "closed"}


async def named(connection: Connection, name: str, version: str = "1") -> Connection:
    software = {"client_software_name": name, "client_software_version": version}
    await ask(connection, "ApiVersions", 3, **software)
    return connection


async def opened(connection: Connection) -> Values:
    values = {"transactional_id": "x", "transaction_timeout_ms": 60_000}
    return {
        "transactional_id": "x",
        **instance(await ask(connection, "InitProducerId", 1, **values)),
    }


async def begin(connection: Connection, producer: Values) -> None:
    assert not (await ask(connection, "AddOffsetsToTxn", 1, **producer, group_id="$g"))[
        "error_code"
    ]


async def commit(connection: Connection, producer: Values) -> int:
    return (await ask(connection, "EndTxn", 1, **producer, committed=True))["error_code"]


async def state_of(cluster: SimulatedCluster) -> tuple[int, TransactionState]:
    row = (await wait_for_leader(cluster)).transactions.table.find("x")
    return row.number, row.state


@run_by(simulated)
async def test_new_leader_closes_only_connections_of_kafkajs(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    ports = Ports(cluster)
    first = await ports.connect(cluster.leader())
    successor = followers(cluster)[0]
    await begin(first, producer := await opened(first))
    java = await named(await ports.connect(successor), "apache-kafka-java")
    kafkajs = await ports.connect(successor)
    await ask(kafkajs, "ApiVersions", 2)
    # It may be searching for the coordinator on this connection.
    aiokafka = await ports.connect(successor)
    await ask(aiokafka, "ApiVersions", 0)
    await log.admin.transfer_leadership(successor.name)
    await asyncio.sleep(0.1)
    assert (kafkajs.is_closed, java.is_closed, aiokafka.is_closed) == (True, False, False)
    assert await commit(java, producer) == Code.NOT_COORDINATOR
    assert await commit(await ports.connect(successor), producer) == Code.NONE


@pytest.mark.parametrize("delay_ms", [0, 1, 3, 6, 1000])
@run_by(simulated)
async def test_old_leader_passes_the_end_on(cluster: SimulatedCluster, *, delay_ms: int) -> None:
    log = await wait_for_leader(cluster)
    ports = Ports(cluster)
    connection, *_ = [await ports.connect(m) for m in (cluster.leader(), *followers(cluster))]
    await begin(connection, producer := await opened(connection))
    transfer = asyncio.ensure_future(log.admin.transfer_leadership())
    await asyncio.sleep(delay_ms / 1000)
    assert await commit(connection, producer) == Code.NONE
    await transfer
    assert await state_of(cluster) == (1, TransactionState.COMMITTED)


@run_by(simulated)
async def test_stopping_leader_passes_the_end_on(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    port = Port(cluster.leader(), Authorizer.open_to_all())
    await port.start()
    connection = await port.connect()
    await begin(connection, producer := await opened(connection))
    await log.admin.transfer_leadership()
    log.refuse_new()
    stopping = asyncio.ensure_future(port.listener.stop())
    assert await commit(connection, producer) == Code.NONE
    await stopping
    assert await state_of(cluster) == (1, TransactionState.COMMITTED)


@pytest.mark.parametrize("software", ["", "apache-kafka-java"])
@pytest.mark.parametrize("change_count", [0, 1, 2])
@run_by(simulated)
async def test_delayed_end_spares_the_next_transaction(
    cluster: SimulatedCluster, *, change_count: int, software: str
) -> None:
    """The client repeats its commit on another connection, and begins again.

    Then the first copy arrives.
    """
    await wait_for_leader(cluster)
    ports = Ports(cluster)
    first = cluster.leader()
    second = followers(cluster)[0]
    await ports.connect(second)
    late = await named(await ports.connect(first), software, "")
    await begin(late, producer := await opened(late))
    if change_count:
        await (await wait_for_leader(cluster)).admin.transfer_leadership(second.name)
    await wait_for_leader(cluster)
    current = await ports.connect(cluster.leader())
    assert await commit(current, producer) == Code.NONE
    await begin(current, producer)
    if change_count == 2:
        await (await wait_for_leader(cluster)).admin.transfer_leadership(first.name)
        await wait_for_leader(cluster)
    assert await commit(late, producer) in (Code.NOT_COORDINATOR, "closed")
    assert await state_of(cluster) == (2, TransactionState.OPEN)


@pytest.mark.parametrize(
    ("software", "is_first", "sends_offsets", "closes"),
    [
        (("librdkafka", "2.16.0"), True, False, True),
        (("confluent-kafka-go", "2.16.0"), True, False, True),
        (("own", "1.0-rdkafka-2.16.0"), True, False, True),
        (("librdkafka", "2.16.0"), True, True, False),
        (("librdkafka", "2.16.0"), False, False, False),
        (("apache-kafka-java", "4.4.0"), True, False, False),
        (("", ""), True, False, False),
    ],
)
@run_by(simulated, ("n1",))
async def test_librdkafka_loses_its_connection_without_offsets(
    cluster: SimulatedCluster,
    *,
    software: tuple[str, str],
    is_first: bool,
    sends_offsets: bool,
    closes: bool,
) -> None:
    await wait_for_leader(cluster)
    ports = Ports(cluster)
    connection = await named(await ports.connect(cluster.leader()), *software)
    await begin(connection, producer := await opened(connection))
    if sends_offsets or not is_first:
        values = producer | committing({"default": [0]})
        await ask(await ports.connect(cluster.leader()), "TxnOffsetCommit", 2, **values)
    if not is_first:
        await begin(connection, producer)
    await asyncio.sleep(1.9)
    assert not connection.is_closed
    await asyncio.sleep(0.2)
    assert connection.is_closed == closes
    assert await state_of(cluster) == (1, TransactionState.OPEN)
