"""Concurrent calls of `Client.produce` share blocks, and each gets the result of its own record."""

import asyncio
from itertools import chain

import pytest

from distlog.client import NewRecord, partition_of
from distlog.client.producing.single_records import SingleRecords
from distlog.client.producing.window import BATCH_SIZE
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.routing import Routing
from distlog.errors import OutcomeUnknown, RecordTooLarge, TopicNotFound, Unreachable
from tests.support.client_faults import Fault
from tests.support.fake_cluster import FakeCluster
from tests.unit.client.cancelling import cancel_tasks_of
from tests.unit.client.quick_clients import LONG_TIMEOUT_S, PAUSE_S, client_of, numbered

pytestmark = pytest.mark.usefixtures("each_channel")


async def test_waiting_calls_share_a_block() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:

        async def repeat(value: bytes) -> list[int]:
            return [await client.produce(value) for _ in range(5)]

        offsets = await asyncio.gather(*map(repeat, numbered(16)))
        assert sorted(chain.from_iterable(offsets)) == list(range(80))
        for value, told in zip(numbered(16), offsets, strict=True):
            assert {cluster.log[offset] for offset in told} == {value}
        assert cluster.block_sizes == [16] * 5


async def test_refused_record_fails_no_other() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.record_size_max = 5
        values = [b"1", b"2", b"too large", b"4", b"5"]
        calls = (client.produce(value) for value in values)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(outcomes.pop(2), RecordTooLarge)
        assert sorted(outcomes) == [0, 1, 2, 3]  # type: ignore[type-var]
        assert sorted(cluster.log) == [b"1", b"2", b"4", b"5"]


async def test_each_caller_gets_an_error_of_its_own() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        calls = (client.produce("nowhere", b"x") for _ in range(4))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {type(error) for error in errors} == {TopicNotFound}
        assert len(set(map(id, errors))) == 4
        await client.produce(b"x")


async def test_batching_keeps_partition_of_each_key() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.create_topic("orders", partition_count=4)
        keys = numbered(40)
        alone = [await client.produce("orders", b"", key=key) for key in keys]
        async with client_of(cluster) as another:
            together = await asyncio.gather(
                *(another.produce("orders", b"", key=key, headers={"h": b""}) for key in keys),
                *(another.produce("orders", b"plain") for _ in keys),
            )
        assert list(map(partition_of, together[:40])) == list(map(partition_of, alone))
        partitions = cluster.topics["orders"].partitions
        assert sum(len(each.records) for each in partitions) == 120
        for key, offset in zip(keys, together, strict=False):
            assert partitions[partition_of(offset)].records[offset].key == key


async def test_call_cancelled_in_queue_writes_nothing() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.gate.clear()
        first, *others = numbered(4)
        calls = [asyncio.create_task(client.produce(first))]
        await cluster.nodes[0].called("ProduceBatch")
        calls += [asyncio.create_task(client.produce(value)) for value in others]
        # Let the calls start waiting.
        await asyncio.sleep(0)
        calls[2].cancel()
        cluster.gate.set()
        await asyncio.wait(calls)
        assert cluster.log == [b"0", b"1", b"3"]


async def test_cancelled_shared_blocks_are_retried() -> None:
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        cluster.gate.clear()
        cluster.nodes[0].calls.clear()
        # These tasks belong to this file, so they are not cancelled.
        waiting = [asyncio.create_task(write(client.produce(b"b"))) for _ in range(3)]
        await cluster.nodes[0].called("block")
        cancel_tasks_of("distlog/client")
        cluster.gate.set()
        assert sorted(await asyncio.gather(*waiting)) == [1, 2, 3]
        assert cluster.log == [b"a", b"b", b"b", b"b"]


async def test_unreachable_cluster_fails_all_callers() -> None:
    async with FakeCluster() as cluster, client_of(cluster, timeout_s=0.5) as client:
        for node in cluster.nodes:
            await node.stop()
        calls = (client.produce(b"x") for _ in range(4))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {type(error) for error in errors} == {Unreachable}


async def test_lost_response_causes_no_duplicate() -> None:
    lost = [Fault.NONE, Fault.BREAK_AFTER, Fault.END_AFTER, Fault.MOVE_AND_BREAK_AFTER]
    async with FakeCluster(faults=lost) as cluster, client_of(cluster) as client:
        values = numbered(10)
        offsets = await asyncio.gather(*map(client.produce, values))
        assert [cluster.log[offset] for offset in offsets] == values
        assert len(cluster.log) == 10
        assert cluster.wrong_repeats == []


async def test_callers_in_one_block_keep_own_timeouts() -> None:
    async with FakeCluster(node_count=1, faults=[Fault.MUTE]) as cluster:
        routing = Routing(cluster.addresses, retry_pause_s=PAUSE_S, random=None)
        records = SingleRecords(routing)

        async def call(value: bytes, timeout_s: float) -> int:
            return await records.produce("", NewRecord(value), None, Deadline(timeout_s))

        # Their block is written but not acknowledged.
        times_s = LONG_TIMEOUT_S, 0.3, LONG_TIMEOUT_S / 2, LONG_TIMEOUT_S
        outcomes = await asyncio.gather(
            *map(call, numbered(4), times_s, strict=False), return_exceptions=True
        )
        assert isinstance(outcomes.pop(1), OutcomeUnknown | Unreachable)
        assert [cluster.log[offset] for offset in outcomes] == [b"0", b"2", b"3"]
        assert len(set(cluster.log)) == len(cluster.log)
        assert max(cluster.block_sizes) >= 2
        records.close()
        await routing.close()


async def test_headers_count_for_the_size_of_a_block() -> None:
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        headers = {"h": bytes(50_000)}
        await asyncio.gather(*(client.produce(b"", headers=headers) for _ in range(40)))
        assert len(cluster.log) == 40
        assert 1 < max(cluster.block_sizes) <= BATCH_SIZE // 50_000


async def write(call: object) -> int:
    return await call  # type: ignore[misc, no-any-return]
