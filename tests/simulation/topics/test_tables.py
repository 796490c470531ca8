"""The Python client's tables under compaction, aborted transactions and loss of the leader."""

import asyncio
import struct
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from distlog import Client, Table
from distlog.client.transport.connections import ClientConnection
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import KeyChanged, OffsetInGap, TransactionOpen, Unreachable, WriteHeldBack
from distlog.records.block import Block
from distlog.records.kafka.header import HEADER_SIZE, TRANSACTIONAL
from distlog.records.partitions import TopicPartition
from distlog.state.commands import ProducerStamp
from distlog.state.transaction_commands import Participant, TransactionalProducer
from tests.support.gaps import sparse_batch
from tests.support.record_batches import sealed
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.virtual_loop import VirtualLoop

SETTINGS = ReplicatedLogSettings(retention_interval_s=0.5)
EAGER = {
    "cleanup_policy": "compact",
    "configs": {"max.compaction.lag.ms": 100, "delete.retention.ms": 8_000},
}


def simulated(story: Callable[[SimulatedCluster], Awaitable[None]]) -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, 1, replicated_log=SETTINGS)
        await cluster.start()
        await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")
        await story(cluster)
        assert not cluster.failures, cluster.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


async def increment(table: Table, key: bytes) -> None:
    while True:
        record = await table.latest(key)
        with suppress(KeyChanged):
            if record is None:
                await table.put(key, b"1", if_absent=True)
            else:
                await table.put(key, b"%d" % (int(record.value) + 1), if_offset=record.offset)
            return


@run_by(simulated)
async def test_counters_survive_dying_leaders(cluster: SimulatedCluster) -> None:
    done = {b"a": 0, b"b": 0, b"c": 0}

    async def count() -> None:
        async with client_of(cluster) as client, client.table("counters") as table:
            for _ in range(20):
                key = cluster.random.choice(list(done))
                await increment(table, key)
                done[key] += 1

    async with client_of(cluster) as client:
        await client.create_topic("counters", partition_count=2, **EAGER)
        watcher = await client.table("counters")
        async with asyncio.TaskGroup() as tasks:
            for _ in range(3):
                tasks.create_task(count())
            for done_count in 10, 25, 40:
                await cluster.wait_until(
                    lambda n=done_count: sum(done.values()) >= n and cluster.leader() is not None,
                    "progress",
                )
                cluster.leader().crash()
                before = done[b"a"]
                assert int(getattr(await watcher.latest(b"a"), "value", 0)) >= before
                await cluster.restart_all()
        await watcher.latest(b"a")
        assert {key: int(value) for key, value in watcher.items()} == done


@run_by(simulated)
async def test_table_leaves_a_node_that_is_cut_off(cluster: SimulatedCluster) -> None:
    async with client_of(cluster) as client, client.table() as table:
        for name in cluster.names:
            cluster.network.partition([name], set(cluster.names) - {name})
            await client.produce(name.encode(), key=b"k")
            await cluster.wait_until(
                lambda n=name: table.get(b"k") == n.encode(), "the new value", 30
            )
            cluster.network.heal()
            await asyncio.sleep(2)


async def stored_keys(client: Client, topic: str) -> list[bytes | None]:
    return [record.key async for record in client.consume(topic, end="latest")]


@run_by(simulated)
async def test_readers_agree_with_a_dict_while_the_cleaner_runs(cluster: SimulatedCluster) -> None:
    random = cluster.random
    model = {}
    async with client_of(cluster) as client:
        await client.create_topic("t", partition_count=2, **EAGER)
        table = await client.table("t")
        changes = table.changes()
        for number in range(60):
            key = b"%d" % random.randrange(10)
            value = random.choice((None, b"", b"%d" % number))
            await client.produce("t", value, key=key)
            model[key] = value
            await asyncio.sleep(0.1)
            if number % 20 == 19:
                live = {key: value for key, value in model.items() if value is not None}
                await table.latest(key)
                async with client.table("t") as fresh:
                    assert table == fresh == live
        await asyncio.sleep(2)
        group = client.consume("t", group="g", end="latest")
        records = [record async for record in group]
        assert len(records) == len({each.key for each in records}), "it was not compacted"
        assert {each.key: each.value for each in records if not each.is_null} == live
        assert {each.lag for each in (await client.describe_group("g")).partitions} == {0}
        first = next(each for each in records if each.partition == 0)
        with pytest.raises(OffsetInGap) as raised:
            await client.read(0, topic="t", partition=0)
        assert raised.value.next_offset == first.offset
    last = {key: value async for key, value in changes}
    assert {key: value for key, value in last.items() if value is not None} == live


@run_by(simulated)
async def test_table_that_missed_a_tombstone_loads_again(cluster: SimulatedCluster) -> None:
    is_offline = False
    async with client_of(cluster) as writer, client_of(cluster, lambda: is_offline) as reader:
        await writer.create_topic("t", **EAGER)
        table = await reader.table("t")
        await table.put(b"kept", b"1")
        await table.put(b"deleted", b"1")
        changes = table.changes()
        is_offline = True
        await writer.produce("t", None, key=b"deleted")
        await writer.produce("t", b"2", key=b"new")
        await asyncio.sleep(15)
        assert await stored_keys(writer, "t") == [b"kept", b"new"]
        assert table == {b"kept": b"1", b"deleted": b"1"}
        is_offline = False
        assert await table.latest(b"deleted") is None
        assert table == {b"kept": b"1", b"new": b"2"}
    assert {change async for change in changes} == {(b"deleted", None), (b"new", b"2")}


@run_by(simulated)
async def test_load_that_outlasts_tombstones_warns(
    cluster: SimulatedCluster, *, caplog: pytest.LogCaptureFixture
) -> None:
    async with client_of(cluster) as client:
        await client.create_topic("t", **EAGER)
        for value in b"1", b"2":
            await client.produce("t", value, key=b"k")
        await asyncio.sleep(2)
        assert await client.table("t") == {b"k": b"2"}
        assert "delete.retention.ms" not in caplog.text
        await client.configure_topic("t", configs={"delete.retention.ms": 0})
        assert await client.table("t") == {b"k": b"2"}
        assert "longer than delete.retention.ms" in caplog.text


@run_by(simulated)
async def test_table_notices_a_topic_that_was_replaced_while_it_was_away(
    cluster: SimulatedCluster,
) -> None:
    is_offline = False
    async with client_of(cluster) as writer, client_of(cluster, lambda: is_offline) as reader:
        await writer.create_topic("t")
        table = await reader.table("t")
        await table.put(b"old", b"1")
        is_offline = True
        await writer.produce("t", b"1", key=b"ends the stream")
        await writer.delete_topic("t")
        await writer.create_topic("t")
        new = dict.fromkeys((b"a", b"b", b"c"), b"2")
        for key, value in new.items():
            await writer.produce("t", value, key=key)
        is_offline = False
        await cluster.wait_until(lambda: table != {b"old": b"1"}, "a change")
        assert table == new


@pytest.mark.parametrize("commit", [False, True])
@run_by(simulated)
async def test_table_sees_a_transaction_only_if_it_commits(
    cluster: SimulatedCluster, *, commit: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with client_of(cluster, timeout_s=3) as client:
        await client.create_topic("t", **EAGER)
        await client.produce("t", b"before", key=b"k")
        log = cluster.leader().log
        connection = log.transactions.connected()
        opened = await log.transactions.open_producer(
            TransactionalProducer("id"), 60_000, connection
        )
        producer = TransactionalProducer("id", opened.producer_id, opened.epoch)
        await log.transactions.begin(producer, connection, [Participant("t", 0)])

        async def write(sequence: int) -> None:
            stamp = ProducerStamp(
                opened.producer_id, opened.epoch, sequence, is_kafka=True, is_transactional=True
            )
            block = Block.from_kafka(transactional_batch(b"k", b"inside", stamp))
            await log.writes.propose_append(TopicPartition("t", 0), block, stamp)

        await write(0)
        await client.produce("t", b"behind", key=b"plain")
        await write(1)
        table = await client.table("t")
        assert table == {b"k": b"before"}
        named = "the open transaction 'id' holds back partition 0 of topic 't' from offset 1"
        for call in (table.latest(b"plain"), table.put(b"new", b"", if_absent=True)):
            with pytest.raises(TransactionOpen, match=named) as raised:
                await call
            assert isinstance(raised.value, Unreachable)
        with pytest.raises(WriteHeldBack, match=f"written at offset 4, but {named}"):
            await table.put(b"plain", b"put")
        assert caplog.text.count(named) == 1
        await log.transactions.end(producer, connection, commit=commit)
        record = await table.latest(b"k")
        assert table == {b"k": b"inside" if commit else b"before", b"plain": b"put"}
        assert await table.put(b"k", b"after", if_offset=record.offset) == 5


def transactional_batch(key: bytes, value: bytes, stamp: ProducerStamp) -> bytes:
    batch = bytearray(sparse_batch({0: (key, value)}, 1, TRANSACTIONAL))
    struct.pack_into(
        ">qhi", batch, HEADER_SIZE - 18, stamp.producer_id, stamp.epoch, stamp.sequence
    )
    return sealed(bytes(batch))


# --- Idle clients ---


def count_calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the calls of all clients from now on, by their methods."""
    counts: Counter[str] = Counter()
    find = ClientConnection.method

    def counting(connection, rpc):
        counts[rpc.path.rpartition("/")[2]] += 1
        return find(connection, rpc)

    monkeypatch.setattr(ClientConnection, "method", counting)
    return counts


@run_by(simulated)
async def test_idle_table_makes_no_calls_but_sees_changes(cluster, *, monkeypatch) -> None:
    async with client_of(cluster) as client:
        table = await client.table()
        await table.put(b"old", b"1")
        await asyncio.sleep(40)
        calls = count_calls(monkeypatch)
        await asyncio.sleep(30)
        assert calls <= Counter(GetServers=1)
        async with client_of(cluster) as other:
            await other.trim_topic(start_offset=1)
            await cluster.wait_until(lambda: b"old" not in table, "the trim", 5)
            await asyncio.sleep(11)
            await other.add_partitions(partition_count=2, force=True)
            await other.produce(b"2", key=b"new", partition=1)
            await cluster.wait_until(lambda: b"new" in table, "the new partition", 5)


@pytest.mark.parametrize("fault", ["frozen", "cut off"])
@run_by(simulated)
async def test_idle_table_leaves_a_lost_node(cluster, *, fault: str) -> None:
    async with client_of(cluster) as client, client.table() as table:
        await asyncio.sleep(40)
        lost, *others = cluster.names
        assert cluster.machines[lost].log.reads.tails.count == 1
        if fault == "frozen":
            cluster.machines[lost].pause()
        else:
            cluster.network.partition([lost], others)
        await cluster.wait_until(
            lambda: any(cluster.machines[each].log.reads.tails.count for each in others),
            "a reader at another node",
            12,
        )
        await client.produce(b"1", key=b"k")
        await cluster.wait_until(lambda: b"k" in table, "the new value", 1)
        if fault == "frozen":
            cluster.machines[lost].resume()


@run_by(simulated)
async def test_idle_group_member_sends_little_but_heartbeats(cluster, *, monkeypatch) -> None:
    async with client_of(cluster) as client, client.consume(group="g") as records:
        waiting = asyncio.ensure_future(anext(records))
        await asyncio.sleep(30)
        calls = count_calls(monkeypatch)
        await asyncio.sleep(30)
        assert calls <= Counter(GetServers=1, AttendGroup=10)
        await client.produce(b"a")
        assert (await waiting).value == b"a"
