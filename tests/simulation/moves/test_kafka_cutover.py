"""Kafka's clients see a move as a new leader, and their transactions stay whole."""

import asyncio

import pytest

from distlog.server.kafka.wire.error_codes import Code
from distlog.state.shards.records import MovePhase
from tests.compat.kafka_parity.scenarios import fetching, producing
from tests.simulation.moves.moving import finish, held, move, reach, resume, start, status
from tests.simulation.shards.kafka_client import Kafka
from tests.simulation.shards.kafka_producer import Producer, begun
from tests.simulation.shards.leader_epochs import created_on, end_of, epoch_of, fetched_epoch
from tests.simulation.shards.recoveries import recover, replace, write
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

three_shards = run_by(sharded, 3, node_count=1)


@pytest.mark.parametrize("version", [1, 2])
@three_shards
async def test_open_transaction_finishes_and_a_new_one_waits(shards, *, version):
    early = await begun(shards, version)
    late = Producer(early.kafka, version, "late")
    assert not await late.open()
    assert not await late.add(1)
    await start(shards, "t", partitions=(1,), to=2)
    await reach(shards, MovePhase.QUIESCING)
    assert await late.send(1, b"late") == Code.NOT_LEADER_OR_FOLLOWER
    assert not await early.send(1, b"b")
    assert not await early.end(commit=True)
    await finish(shards)
    assert not await late.send(1, b"late", shard=2)
    assert await late.read(1, shard=2) is None
    assert not await late.end(commit=True)
    assert await late.read(1, shard=2) == [b"a", b"b", b"late"]


@three_shards
async def test_third_failure_waits_for_the_operator(shards):
    producer = await begun(shards, 2)
    await start(shards, "t", partitions=(1,), to=2)
    await reach(shards, MovePhase.WAITING)
    assert (status(shards).move.failure_count, status(shards).is_stuck) == (3, True)
    assert "the transaction 'x' is open" in status(shards).problem
    assert not await producer.end(commit=False)
    await asyncio.sleep(30)
    assert status(shards).move.phase is MovePhase.WAITING
    await resume(shards)
    await finish(shards)
    assert await producer.read(1, shard=2) == []


@three_shards
async def test_source_stays_sealed_without_the_controller(shards):
    kafka = Kafka(shards)
    await kafka.create("t", 1)
    values = fetching({"t": [0]}) | {"max_wait_ms": 20_000, "min_bytes": 1}
    waiting = asyncio.ensure_future(kafka.code(1, "Fetch", 11, **values))
    with held(MovePhase.SEALED):
        await start(shards, "t", to=2)
        await reach(shards, MovePhase.SEALED)
        shards[0].kill_all()
    assert await asyncio.wait_for(waiting, 0.1) == Code.NOT_LEADER_OR_FOLLOWER
    await asyncio.sleep(30)
    for shard in 1, 2:
        code = await kafka.code(shard, "Produce", 9, **producing({"t": [0]}))
        assert code == Code.NOT_LEADER_OR_FOLLOWER
    await shards.restart_all()
    await finish(shards)
    assert not await kafka.code(2, "Produce", 9, **producing({"t": [0]}))


@pytest.mark.parametrize("recovered", [1, 2])
@three_shards
async def test_leader_epoch_rises_and_rewinds_no_consumer(shards, *, recovered):
    await recover(shards[recovered])
    await replace(shards, recovered)
    kafka = Kafka(shards)
    former = await created_on(kafka, 2)
    await write(shards, "t", b"a", b"b")
    await move(shards, "t", to=1)
    epoch = await epoch_of(kafka)
    assert epoch >= former + 1000
    assert await fetched_epoch(kafka, 0) == epoch
    assert await end_of(kafka, former) == (former, 2)
