"""`produce(..., expected_offset=...)` writes only if no other writer came first, despite faults."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.client import Client
from distlog.errors import InvalidRequest, OffsetMismatch
from tests.support.client_faults import Fault
from tests.support.fake_cluster import FakeCluster
from tests.support.running import run
from tests.support.sample import examples
from tests.unit.client.quick_clients import client_of

# Faults that end an attempt by themselves; the others need a deadline.
ENDING = [fault for fault in Fault if fault not in (Fault.MUTE, Fault.NOT_CAUGHT_UP)]


@settings(max_examples=examples(15))
@given(faults=st.lists(st.sampled_from(ENDING), max_size=20))
@pytest.mark.slow
def test_concurrent_updates_are_not_lost(faults: list[Fault]) -> None:
    async def add(client: Client, times: int) -> None:
        """Add 1 to the balance, which is the value of the last record."""
        seen = 0
        balance = 0
        while times:
            try:
                seen = 1 + await client.produce(b"%d" % (balance + 1), expected_offset=seen)
            except OffsetMismatch as error:
                seen = error.actual
                balance = int((await client.read(seen - 1)).value)
            else:
                balance = balance + 1
                times = times - 1

    async def scenario() -> None:
        async with FakeCluster(faults=faults) as cluster, client_of(cluster) as client:
            async with client_of(cluster, seed=2) as another:
                await asyncio.gather(add(client, 5), add(client, 5), add(another, 5))
            assert cluster.log == [b"%d" % balance for balance in range(1, 16)]

    run(scenario())


async def test_retry_of_lost_attempt_is_refused_for_sure() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill([b"a"])
        cluster.set_faults([Fault.UNKNOWN_BEFORE])
        with pytest.raises(OffsetMismatch) as refused:
            await client.produce(b"b", expected_offset=0)
        assert (refused.value.expected, refused.value.actual) == (0, 1)
        await client.produce(b"b", expected_offset=1)
        assert cluster.log == [b"a", b"b"]


async def test_partitioned_topic_has_no_single_end() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.create_topic("orders", partition_count=2)
        with pytest.raises(InvalidRequest, match="orders has 2 partitions"):
            await client.produce("orders", b"a", expected_offset=0)
        assert await client.produce("orders", b"a", partition=1, expected_offset=0) == 0
        assert await client.produce("orders", b"b", key=b"k", expected_offset=0) == 0
