"""Kafka's transactions across shards, one event at a time."""

import asyncio
from argparse import Namespace
from dataclasses import replace

import pytest

from distlog.cli.admin.transaction import describe_transaction, list_transactions
from distlog.cluster.shards import link_connection, transactions
from distlog.cluster.shards.contacts import SILENCE_S
from distlog.cluster.shards.transactions import ShardTransactions
from distlog.errors import OutcomeUnknown, TransactionStateInvalid
from distlog.server.kafka.wire.error_codes import Code
from distlog.state import commands
from distlog.state.kinds import shards as shard_kinds
from distlog.state.shards import table
from distlog.state.transaction_commands import (
    EndTransaction,
    JoinTransaction,
    OpenTransactionalProducer,
    Participant,
    TransactionalProducer,
)
from tests.compat.kafka_parity.scenarios import producing
from tests.simulation.shards.kafka_client import code_in
from tests.simulation.shards.kafka_producer import Producer, begun
from tests.support.kafka_batches import kafka_batch
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import wait_for_leader

AGAIN = Code.NOT_LEADER_OR_FOLLOWER
two_shards = run_by(sharded, 2, node_count=1)
both_versions = pytest.mark.parametrize("version", [1, 2])


async def heal(shards):
    shards.heal()
    await shards.restart_all()
    await shards.ready()


@both_versions
@two_shards
async def test_commit_and_its_retry_wait_for_the_shard(shards, *, version):
    producer = await begun(shards, version)
    await shards[1].stop_all()
    for _ in range(2):
        assert await producer.end(commit=True) == Code.NOT_COORDINATOR
    assert await producer.read(0) == [b"a"]
    # Only the orders in the checkpoint remember the outcome.
    await shards[0].stop_all()
    await heal(shards)
    assert not await producer.end(commit=True)
    assert await producer.read(1) == [b"a"]


@both_versions
@two_shards
async def test_successor_waits_until_the_shard_fences(shards, *, version):
    zombie = await begun(shards, version)
    successor = Producer(zombie.kafka, version)
    shards.cut(0, 1)
    for _ in range(2):
        assert await successor.open() == Code.NOT_COORDINATOR
    assert not await zombie.send(1, b"b")
    await heal(shards)
    assert not await successor.open()
    assert await zombie.send(1, b"c") == Code.INVALID_PRODUCER_EPOCH
    assert await successor.read(1) == []


@both_versions
@two_shards
async def test_batch_repeats_only_one_of_its_own_transaction(shards, *, version):
    producer = await begun(shards, version)
    assert not await producer.send(1, b"a", sequence=0)
    producer.sequences[1] = 1
    assert not await producer.end(commit=True)
    _, producer_id, epoch = producer.fields.values()
    plain = kafka_batch([b"other"], producer=(producer_id, epoch, producer.sequences[1]))
    assert not await producer.kafka.code(1, "Produce", 9, **producing({"t": [1]}, plain))
    assert await producer.write(1, b"b") == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert not await producer.end(commit=False)
    assert await producer.read(1) == [b"a", b"other"]


@both_versions
@pytest.mark.parametrize("is_created_again", [False, True])
@two_shards
async def test_epoch_of_another_writer_fences_nobody(shards, *, version, is_created_again):
    producer = await begun(shards, version)
    assert not await producer.end(commit=False)
    plain = kafka_batch([b"other"], producer=(producer.fields["producer_id"], 30_000, 0))
    assert not await producer.kafka.code(1, "Produce", 9, **producing({"t": [1]}, plain))
    if is_created_again:
        await (await wait_for_leader(shards[0])).admin.delete_topic("t")
        await producer.kafka.create("t", 0, 1)
    assert not await producer.open()
    assert not await producer.write(1, b"b")
    assert not await producer.end(commit=True)
    assert (await producer.read(1))[-1] == b"b"


@two_shards
async def test_only_shard_0_times_out(shards):
    producer = await begun(shards, 2, timeout_ms=1000)
    shards.cut(0, 1)
    await asyncio.sleep(3)
    assert (await producer.read(0), await producer.read(1)) == ([], None)
    assert await producer.end(commit=False) == Code.NOT_COORDINATOR
    await heal(shards)
    assert not await producer.end(commit=False)
    assert await producer.read(1) == []


@two_shards
async def test_silent_shard_holds_up_only_its_own_transactions(shards):
    producer = await begun(shards, 1)
    assert not await producer.end(commit=True)
    shards[1].kill_all()
    await asyncio.sleep(SILENCE_S + 1)
    assert await producer.add(1) == Code.COORDINATOR_LOAD_IN_PROGRESS
    assert not await producer.write(0, b"b")
    assert not await producer.end(commit=True)


@two_shards
async def test_full_list_takes_ends_but_no_new_transaction(shards, *, monkeypatch):
    ending = await begun(shards, 1)
    lasting, new = (Producer(ending.kafka, 1, name) for name in "yz")
    assert not await new.open()
    assert not await lasting.open()
    assert not await lasting.write(1, b"b")
    shards[1].kill_all()
    monkeypatch.setattr(table, "PENDING_COUNT_MAX", 2)
    for name in "uvw":
        await ending.kafka.create(name, 0)
    assert await new.add(1) == Code.COORDINATOR_LOAD_IN_PROGRESS
    assert await ending.end(commit=True) == Code.NOT_COORDINATOR
    await heal(shards)
    log = await wait_for_leader(shards[1])
    assert await shards.wait_until(lambda: "w" in log.reads.partition_counts(), "the image")
    assert not await lasting.end(commit=True)
    assert await ending.read(1) == [b"a", b"b"]


@both_versions
@run_by(sharded, 3, node_count=1)
async def test_topic_is_created_again_on_another_shard(shards, *, version):
    producer = await begun(shards, version)
    await (await wait_for_leader(shards[0])).admin.delete_topic("t")
    await producer.kafka.create("t", 0, 2)
    assert not await producer.send(1, b"b", shard=2, sequence=0)
    assert not await producer.end(commit=True)
    assert await producer.read(1, shard=2) == [b"b"]
    assert not len((await wait_for_leader(shards[1])).transactions.table)


@two_shards
async def test_shard_0_judges_batches_without_a_copy(shards):
    producer = await begun(shards, 1)
    other = Producer(producer.kafka, 2, "y")
    assert not await other.open()
    other.fields = producer.fields | {"transactional_id": "y"}
    assert await other.send(1, b"b", sequence=1) == Code.INVALID_PRODUCER_ID_MAPPING
    assert not await producer.end(commit=False)
    assert await producer.send(1, b"b") == Code.INVALID_TXN_STATE
    shards[0].kill_all()
    assert await producer.send(1, b"b") == AGAIN


@two_shards
async def test_batch_behind_a_failed_join_is_sent_again(shards):
    producer = await begun(shards, 2)
    assert not await producer.end(commit=True)
    shards.cut(0, 1)
    assert await producer.send(1, b"b") == AGAIN
    await heal(shards)
    assert await producer.send(1, b"c", sequence=1) == AGAIN
    assert not await producer.send(1, b"b")


@pytest.mark.parametrize("partition", [0, 7])
@two_shards
async def test_batch_without_its_partition_opens_nothing(shards, *, partition):
    producer = await begun(shards, 2)
    assert not await producer.end(commit=True)
    assert await producer.send(partition, b"b", shard=1) == AGAIN
    assert not (await wait_for_leader(shards[0])).transactions.table.open_count


@two_shards
async def test_stuck_shard_opens_nothing(shards, *, monkeypatch):
    producer = await begun(shards, 2)
    assert not await producer.end(commit=True)
    monkeypatch.setattr(shard_kinds, "conflict_of", lambda *_: "a conflict")
    await producer.kafka.create("u", 0)
    assert await producer.send(1, b"b") == AGAIN
    assert not (await wait_for_leader(shards[0])).transactions.table.open_count
    assert not await producer.end(commit=False)


@two_shards
async def test_joins_leave_room_for_their_orders(shards, *, monkeypatch):
    kafka = (await begun(shards, 2)).kafka
    producers = [Producer(kafka, 2, f"p{each}") for each in range(20)]
    for each in producers:
        assert not await each.open()
    monkeypatch.setattr(link_connection, "COUNT_MAX", 8)
    monkeypatch.setattr(transactions, "JOIN_COUNT_MAX", 4)

    async def write(producer):
        while code := await producer.send(1, b"b"):
            assert code == Code.NOT_ENOUGH_REPLICAS

    async with asyncio.timeout(1):
        await asyncio.gather(*map(write, producers))


@two_shards
async def test_shard_limits_and_spills_its_aborted_ranges(shards):
    producer = await begun(shards, 2)
    copies = (await wait_for_leader(shards[1])).transactions.table
    copies.limits = replace(copies.limits, aborted_count_max=2)
    assert not await producer.end(commit=False)
    assert not await producer.write(1, b"b")
    assert not await producer.end(commit=False)
    assert await producer.write(1, b"c") == Code.NOT_ENOUGH_REPLICAS
    copies.partitions._limits = replace(copies.limits, aborted_count_target=1)
    await asyncio.sleep(1)
    assert not await producer.write(1, b"c")


@two_shards
async def test_operator_sees_the_awaited_shard(shards):
    producer = await begun(shards, 2)
    names = Namespace(id="x", topic="t")

    async def by_kafka():
        answer = await producer.kafka.ask(0, "DescribeTransactions", 0, transactional_ids=["x"])
        return answer["transaction_states"][0]

    async with client_of(shards[1]) as client:
        found = await client.describe_transaction("x")
        assert ([each.partition for each in found.partitions], found.held_count) == ([0, 1], 2)
        assert (await by_kafka())["topics"] == [{"topic": "t", "partitions": [0, 1]}]
        shards.cut(0, 1)
        _, text = await describe_transaction(client, names)
        assert "x is open, and waits for shard 1" in text
        assert code_in(await by_kafka()) == Code.COORDINATOR_LOAD_IN_PROGRESS
        for _ in range(2):
            with pytest.raises(OutcomeUnknown, match="shard 1"):
                await (await wait_for_leader(shards[0])).transactions.abort("x")
        _, text = await list_transactions(client, names)
        assert "x is aborted, and waits for shard 1" in text
        assert (await by_kafka())["transaction_state"] == "PrepareAbort"
        await heal(shards)
        with pytest.raises(TransactionStateInvalid):
            await client.abort_transaction("x")
        assert not await client.list_transactions()


@two_shards
async def test_description_does_not_wait_for_a_silent_shard(shards):
    kafka = (await begun(shards, 2)).kafka
    shards.cut(0, 1)
    await asyncio.sleep(SILENCE_S)
    async with asyncio.timeout(1):
        code = await kafka.code(0, "DescribeTransactions", 0, transactional_ids=["x"])
    assert code == Code.COORDINATOR_LOAD_IN_PROGRESS


# --- Late batches ---------------------------------------------------------------------------------


async def abort_overtakes_a_join(shards):
    """A client of the older protocol may send the newer Produce, whose batches may join."""
    producer = await begun(shards, 1)
    log = await wait_for_leader(shards[0])
    current = TransactionalProducer(*producer.fields.values())
    join = JoinTransaction(current, 1, (Participant("t", 1),), may_join=True)
    proposed = map(log.writes.propose, (EndTransaction(current, is_commit=False), join))
    await asyncio.gather(*proposed, return_exceptions=True)
    await producer.send(1, b"late")
    await producer.send(1, b"late")
    assert not await producer.write(0, b"b")
    assert not await producer.end(commit=True)
    assert await producer.read(1) == [], "a late batch was accepted"


def join_is_checked_once(monkeypatch):
    kind = commands._BY_TYPE[JoinTransaction]
    checks = [kind.check]

    def check(state, command):
        return checks.pop()(state, command) if checks else None

    monkeypatch.setitem(commands._BY_TYPE, JoinTransaction, replace(kind, check=check))


async def next_transaction_overtakes_a_join(shards):
    producer = await begun(shards, 1)
    assert not await producer.end(commit=False)
    shards.cut(0, 1)
    late = asyncio.ensure_future(producer.send(1, b"late"))
    await asyncio.sleep(0.1)
    added = asyncio.ensure_future(producer.add(1))
    await asyncio.sleep(0.1)
    shards.heal()
    await asyncio.gather(late, added)
    assert not await producer.end(commit=True)
    assert await producer.read(1) == [], "a late batch was accepted"


def waiting_batches_are_proposed(monkeypatch):
    monkeypatch.setattr(ShardTransactions, "_has_own_epoch", lambda *_: True)


async def zombie_writes_after_its_successor_has_opened(shards):
    zombie = await begun(shards, 1)
    shards.call_delay_s = 0.5
    await asyncio.sleep(5)
    assert not await Producer(zombie.kafka, 1).open()
    assert await zombie.send(1, b"late"), "a late batch was accepted"


def opening_does_not_wait(monkeypatch):
    kind = replace(commands._BY_TYPE[OpenTransactionalProducer], metadata_key=None)
    monkeypatch.setitem(commands._BY_TYPE, OpenTransactionalProducer, kind)


@pytest.mark.parametrize(
    ("story", "leave_out"),
    [
        (abort_overtakes_a_join, join_is_checked_once),
        (next_transaction_overtakes_a_join, waiting_batches_are_proposed),
        (zombie_writes_after_its_successor_has_opened, opening_does_not_wait),
    ],
)
def test_late_batch_stays_out_only_by_its_rule(story, leave_out, monkeypatch):
    sharded(story, node_count=1)
    leave_out(monkeypatch)
    with pytest.raises(AssertionError, match="a late batch was accepted"):
        sharded(story, node_count=1)
