"""Conditional writes by key: in the client, in transactions and in tables."""

import asyncio

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.cluster.keys.conditions import KeyCondition
from distlog.cluster.keys.indexes import KeyIndexes
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.writes import NewAppend
from distlog.errors import (
    CorruptBatch,
    DistlogError,
    InvalidRequest,
    KeyChanged,
    NoLeader,
    NotLeader,
    OffsetMismatch,
    ProducerUnknown,
)
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from tests.simulation.keys.keyed import INDEXED, kafka_write, key_in, open_transaction, values
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import cut_off, simulated, wait_for_leader

ONE = ("n1",)
NAME = TopicPartition("t", 0)


def block_of(key):
    return Block.from_records([log_pb2.Record(key=key).SerializeToString()], ATTRIBUTE_STRUCTURED)


async def append_if(log, offset, stamp=None, key=b"k"):
    appends = [NewAppend(NAME, block_of(b"k"), stamp)]
    conditions = [KeyCondition(NAME, key, offset)]
    try:
        outcome = await log.key_conditions.propose(appends, conditions, lambda command: command, 5)
    except DistlogError as error:
        raise await log.writes.confirmed_refusal(error) from None
    return await outcome


@run_by(simulated, names=ONE)
async def test_condition_names_the_keys_last_record(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        assert await client.produce("t", b"first", key=b"k", if_offset=-1) == 0
        await client.produce("t", b"neighbour", key=b"other")
        tombstone = await client.produce("t", None, key=b"k", if_offset=0)
        for wrong in -1, 0, 1, 3:
            with pytest.raises(KeyChanged, match="partition 0 of t") as raised:
                await client.produce("t", b"wrong", key=b"k", if_offset=wrong)
            assert (raised.value.expected, raised.value.actual) == (wrong, tombstone)
        await client.produce("t", b"again", key=b"k", if_offset=tombstone)
        records = await client.history("t", b"k")
        assert [each.is_null for each in records] == [False, True, False]
        for options in {"if_offset": -1}, {"key": b"k", "if_offset": -2}:
            with pytest.raises(InvalidRequest, match="if_offset"):
                await client.produce("t", b"v", **options)
        with pytest.raises(InvalidRequest, match="an append that has its key"):
            await append_if(cluster.leader().log, -1, key=b"unwritten")


@run_by(simulated, names=ONE)
async def test_bool_is_no_condition(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED, cleanup_policy="compact")
        await client.produce("t", b"v", key=b"k")
        for name in "if_offset", "expected_offset":
            with pytest.raises(TypeError, match=f"{name} must be a whole number"):
                await client.produce("t", b"v", key=b"k", **{name: False})
            with pytest.raises(TypeError, match=f"{name} must be a whole number"):
                async with client.transaction() as transaction:
                    transaction.produce("t", b"v", key=b"k", **{name: True})
        async with client.table("t") as table:
            with pytest.raises(TypeError, match="if_offset"):
                await table.put(b"k", b"v", if_offset=False)
            with pytest.raises(TypeError, match="if_offset"):
                await table.delete(b"k", if_offset=False)


@run_by(simulated, names=ONE)
async def test_transaction_needs_all_its_conditions(cluster):
    async def write(*conditions):
        async with client.transaction() as writes:
            for topic, key, offset in conditions:
                writes.produce(topic, b"v", key=key, if_offset=offset)
        return list(writes.offsets)

    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        await client.create_topic("u", partition_count=2, configs=INDEXED)
        await client.create_topic("plain")
        far = key_in(1, 2)
        first = ("t", b"a", -1), ("t", b"a", -1), ("t", b"b", -1), ("u", far, -1)
        assert await write(*first, ("plain", b"a", None)) == [0, 1, 2, 0, 0]
        with pytest.raises(KeyChanged) as raised:
            await write(("t", b"a", 1), ("u", far, -1))
        assert (raised.value.topic, raised.value.partition) == ("u", 1)
        with pytest.raises(InvalidRequest, match="differs for one key"):
            await write(("t", b"a", 1), ("t", b"a", 3))
        assert await write(("t", b"a", 1), ("u", far, 0)) == [3, 1]


@run_by(simulated, names=ONE)
async def test_expected_offsets_of_one_partition(cluster):
    async def write(*offsets):
        async with client.transaction() as writes:
            writes.produce("other", b"v")
            for offset in offsets:
                writes.produce("t", b"v", expected_offset=offset)
        return list(writes.offsets[1:])

    async with client_of(cluster) as client:
        for topic in "t", "other":
            await client.create_topic(topic)
        assert await write(0, 0) == [0, 1]
        assert await write(2, 3) == [2, 3]
        assert await write(None, 5) == [4, 5]
        assert await write(None, 6, 6) == [6, 7, 8]
        for impossible in (9, 11), (9, 9, 10), (None, 0):
            with pytest.raises(InvalidRequest, match="cannot hold"):
                await write(*impossible)
        for wrong in 8, 10:
            with pytest.raises(OffsetMismatch, match="partition 0 of t") as raised:
                await write(wrong, wrong)
            error = raised.value
            assert (error.topic, error.partition, error.actual) == ("t", 0, 9)


@run_by(simulated)
async def test_retry_gets_the_first_result(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        log = await wait_for_leader(cluster)
        stamp = ProducerStamp((await log.writes.open_producer()).producer_id, 0, 0)
        results = await asyncio.gather(*(append_if(log, -1, stamp) for _ in range(3)))
        assert [each.base_offsets for each in results] == [(0,)] * 3
        await client.produce("t", b"later", key=b"k")
        cluster.leader().crash()
        log = await wait_for_leader(cluster)
        assert (await append_if(log, -1, stamp)).base_offsets == (0,)
        # The record may be the write of a producer that the cluster has forgotten.
        with pytest.raises(ProducerUnknown):
            await append_if(log, -1, ProducerStamp(12345, 0, 0))
        assert len(await values(client, b"k")) == 2


@run_by(simulated)
async def test_proposal_in_flight_counts_only_if_it_succeeds(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        log = await wait_for_leader(cluster)
        failing = log.writes.propose_append(NAME, block_of(b"k"), expected_offset=9)
        assert (await append_if(log, -1)).base_offsets == (0,)
        with pytest.raises(OffsetMismatch):
            await failing
        compressed = kafka_write(log, [b"other"] * 50 + [b"k"])
        with pytest.raises(KeyChanged) as raised:
            await append_if(log, 0)
        assert raised.value.actual == (await compressed).base_offset + 50
        # A client may have seen this record at a follower already.
        expected = kafka_write(log, [b"k"])
        assert (await append_if(log, 52)).base_offsets == (53,)
        assert expected.done()


@run_by(simulated, names=ONE)
async def test_conditional_write_indexes_only_its_own_record(cluster, *, monkeypatch):
    monkeypatch.setattr(KeyIndexes, "tick", lambda _self: None)
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        log = cluster.leader().log
        await append_if(log, -1)
        assert (log.key_indexes.lag, log.key_indexes.size) == (0, 8)
        ahead = kafka_write(log, [b"other"])
        assert (await append_if(log, 0)).base_offsets == (2,)
        assert (await client.last_record("t", b"other")).offset == (await ahead).base_offset
        async with client.transaction() as writes:
            writes.produce("t", b"v", key=b"first")
            writes.produce("t", b"v", key=b"k", if_offset=2)
        assert await values(client, b"first") == [b"v"]
        assert [each.offset for each in await client.history("t", b"k")] == [0, 2, 4]
        assert log.key_indexes.size == 5 * 8


@run_by(simulated)
async def test_deposed_leader_reports_no_conflict(cluster):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        await client.produce("t", b"v", key=b"k")
        old = cluster.leader()
        cut_off(cluster, old)
        with pytest.raises((NoLeader, NotLeader)):
            await append_if(old.log, 1)


@run_by(simulated)
async def test_busy_neighbour_causes_no_conflict(cluster):
    async def keep_writing():
        while True:
            await kafka_write(log, [b"neighbour"] * 3)

    async with client_of(cluster, timeout_s=3) as client:
        await client.create_topic("t", cleanup_policy="compact", configs=INDEXED)
        log = await wait_for_leader(cluster)
        table = await client.table("t")
        neighbours = [asyncio.create_task(keep_writing()) for _ in range(2)]
        offset = await client.produce("t", b"1", key=b"k", if_offset=-1)
        offset = await table.put(b"k", b"2", if_offset=offset)
        tombstone = await table.delete(b"k", if_offset=offset)
        for wrong in offset, tombstone:
            with pytest.raises(KeyChanged) as raised:
                await table.put(b"k", b"wrong", if_offset=wrong)
            assert raised.value.actual == -1
        puts = [table.put(b"k", b"%d" % number, if_absent=True) for number in range(3)]
        outcomes = await asyncio.gather(*puts, return_exceptions=True)
        (winner,) = (each for each in outcomes if not isinstance(each, KeyChanged))
        assert table.record(b"k").offset == winner
        for each in neighbours:
            each.cancel()


@run_by(sharded, node_count=1)
async def test_one_key_of_a_topic_on_several_shards(shards):
    async def write_both():
        async with client.transaction() as writes:
            for key in keys:
                writes.produce("t", b"4", key=key, if_offset=2)

    async with client_of(shards[0]) as client:
        await client.create_topic("t", partition_count=2, shards="all", configs=INDEXED)
        keys = [key_in(0, 2), key_in(1, 2)]
        for key in keys:
            async with client.transaction() as writes:
                writes.produce("t", b"1", key=key, if_offset=-1)
                writes.produce("t", b"2", key=key)
            await client.produce("t", b"3", key=key, if_offset=writes.offsets[1])
        with pytest.raises(InvalidRequest, match="only one shard"):
            await write_both()
    for key in keys:
        async with client_of(shards[0]) as fresh:
            assert await values(fresh, key) == [b"1", b"2", b"3"]


@run_by(simulated, names=ONE)
async def test_trim_during_a_wait_hides_no_change(cluster):
    async def write_both():
        async with client.transaction() as writes:
            writes.produce("t", b"stale", key=b"k", if_offset=0)
            writes.produce("t", b"v", key=b"held", if_offset=-1)

    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        await client.produce("t", b"old", key=b"k")
        end = await open_transaction(cluster.leader().log, b"held")
        writing = asyncio.create_task(write_both())
        await asyncio.sleep(0.5)
        changed = await client.produce("t", b"new", key=b"k")
        await client.trim_topic("t", start_offset=changed + 1)
        await asyncio.sleep(0.5)
        await end(False)
        with pytest.raises(KeyChanged):
            await writing


@run_by(simulated, names=ONE)
async def test_writer_follows_a_topic_that_returns_with_fewer_partitions(cluster):
    key = key_in(3, 4)
    async with client_of(cluster) as writer, client_of(cluster) as operator:
        await operator.create_topic("t", partition_count=4, configs=INDEXED)
        await writer.produce("t", b"old", key=key, if_offset=-1)
        await operator.delete_topic("t")
        await operator.create_topic("t", configs=INDEXED)
        assert await writer.produce("t", b"new", key=key, if_offset=-1) == 0


def damage_logs(monkeypatch, node_ids):
    """Let these nodes find a corrupt batch whenever they fetch a record by its key."""
    read_each = TopicReads.read_each

    async def damaged(reads, *arguments):
        if reads._attachment.node_id in node_ids:
            raise CorruptBatch("a log", 0, "its checksum is wrong")
        return await read_each(reads, *arguments)

    monkeypatch.setattr(TopicReads, "read_each", damaged)


@run_by(simulated)
async def test_damaged_leader_lets_another_node_check(cluster, *, monkeypatch):
    keys = [b"a", b"b", b"c"]
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        offsets = {key: await client.produce("t", b"old", key=key) for key in keys}
        damage_logs(monkeypatch, [cluster.leader().name])

        async def write(key):
            async with client.transaction() as writes:
                writes.produce("t", b"new", key=key, if_offset=offsets[key])

        await asyncio.gather(*map(write, keys))
        for key in keys:
            assert await values(client, key) == [b"old", b"new"]


@run_by(simulated)
async def test_damage_at_all_nodes_causes_few_elections(cluster, *, monkeypatch):
    interval_s = 10
    monkeypatch.setattr("distlog.cluster.keys.conditions.HAND_OVER_INTERVAL_S", interval_s)
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        last = await client.produce("t", b"old", key=b"k")
        damage_logs(monkeypatch, cluster.machines)
        for _ in range(2):
            first_term = cluster.leader().log.status().term
            for _ in range(10):
                with pytest.raises(CorruptBatch):
                    await client.produce("t", b"new", key=b"k", if_offset=last)
            assert 0 < cluster.leader().log.status().term - first_term <= len(cluster.machines)
            await asyncio.sleep(interval_s)


@run_by(simulated, names=ONE)
async def test_single_node_reports_its_damage(cluster, *, monkeypatch):
    async with client_of(cluster) as client:
        await client.create_topic("t", configs=INDEXED)
        last = await client.produce("t", b"old", key=b"k")
        damage_logs(monkeypatch, ONE)
        with pytest.raises(CorruptBatch):
            await client.produce("t", b"new", key=b"k", if_offset=last)
