"""`Client.produce` writes each record once, and its errors say whether the record was written."""

import asyncio
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.api.log.v1 import log_pb2
from distlog.client import Client
from distlog.client.producing.identities import Delivery, IdentityPool
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.routing import Routing
from distlog.errors import (
    OutcomeUnknown,
    RecordTooLarge,
    StorageFull,
    TopicNotFound,
    Unreachable,
)
from tests.support.client_faults import Fault
from tests.support.fake_cluster import RECORD_SIZE_MAX, FakeCluster
from tests.support.running import run
from tests.support.sample import examples

pytestmark = pytest.mark.usefixtures("each_channel")

# Faults that end an attempt by themselves; the others need a deadline.
ENDING = [fault for fault in Fault if fault not in (Fault.MUTE, Fault.NOT_CAUGHT_UP)]


def client_of(cluster: FakeCluster, timeout_s: float = 20.0) -> Client:
    return Client(cluster.addresses, retry_pause_s=0.001, timeout_s=timeout_s)


@settings(max_examples=examples(15))
@given(faults=st.lists(st.sampled_from(ENDING), max_size=20))
@pytest.mark.slow
def test_records_are_exact_under_any_faults(
    faults: list[Fault],
) -> None:
    async def scenario() -> None:
        async with FakeCluster(faults=faults) as cluster, client_of(cluster) as client:
            values = [b"%d" % number for number in range(10)]
            offsets = [await client.produce(value) for value in values]
            assert cluster.log == values
            assert offsets == list(range(10))

    run(scenario())


@settings(max_examples=10)
@given(faults=st.lists(st.sampled_from(ENDING), max_size=20))
@pytest.mark.slow
def test_concurrent_calls_write_once_each(faults: list[Fault]) -> None:
    async def scenario() -> None:
        async with FakeCluster(faults=faults) as cluster, client_of(cluster) as client:
            values = [b"%d" % number for number in range(40)]
            offsets = await asyncio.gather(*(client.produce(value) for value in values))
            assert [cluster.log[offset] for offset in offsets] == values
            assert Counter(cluster.log) == Counter(values)

    run(scenario())


async def test_property_detects_missing_deduplication() -> None:
    faulty = FakeCluster(faults=[Fault.BREAK_AFTER], remembers=False)
    async with faulty as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        assert cluster.log == [b"a", b"a"]


async def test_identity_is_reused_for_next_record() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        for _ in range(5):
            await client.produce(b"a")
        assert cluster.nodes[0].calls.count("OpenProducer") == 1
        assert cluster.nodes[0].calls.count("ProduceBatch") == 1
        assert cluster.nodes[0].calls.count("block") == 5


async def test_default_topic_aliases_share_sequence() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        await client.produce(b"b", topic="default")
        await client.produce(b"c")
        assert cluster.log == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    ("value", "topic", "error"),
    [(bytes(RECORD_SIZE_MAX + 1), "", RecordTooLarge), (b"", "nowhere", TopicNotFound)],
    ids=["size", "topic"],
)
async def test_a_refused_record_leaves_no_trace(
    value: bytes, topic: str, error: type[Exception]
) -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        with pytest.raises(error):
            await client.produce(value, topic=topic)
        assert await client.produce(b"next") == 0
        assert cluster.log == [b"next"]
        assert cluster.nodes[0].calls.count("OpenProducer") == 1


async def test_expired_idle_identity_is_replaced() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.produce(b"a")
        cluster.expire(1 << 16)
        await client.produce(b"b")
        assert cluster.log == [b"a", b"b"]


async def test_produce_works_in_recreated_topic() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.create_topic("jobs")
        await asyncio.gather(*(client.produce(b"old", topic="jobs") for _ in range(4)))
        await client.delete_topic("jobs")
        await client.create_topic("jobs")
        for number in range(8):
            assert await client.produce(b"new", topic="jobs") == number


async def test_timeout_after_send_has_unknown_outcome() -> None:
    faulty = FakeCluster(faults=[Fault.NONE, Fault.MUTE])
    async with faulty as cluster, client_of(cluster, timeout_s=1.5) as client:
        await client.produce(b"a")
        with pytest.raises(OutcomeUnknown, match="no answer within"):
            await client.produce(b"b")
        # The record was written, but the client cannot know that, so it does not reuse the
        # identity.
        await client.produce(b"c")
        assert cluster.log == [b"a", b"b", b"c"]
        assert cluster.nodes[0].calls.count("OpenProducer") == 2


async def test_later_refusal_keeps_outcome_unknown() -> None:
    faulty = FakeCluster(faults=[Fault.ELECTION_AFTER])
    async with faulty as cluster, client_of(cluster, timeout_s=1.0) as client:
        cluster.election_length = 1_000_000
        # Every attempt after the first is refused with NoLeader, which means that it wrote
        # nothing.
        with pytest.raises(OutcomeUnknown):
            await client.produce(b"a")
        assert cluster.log == [b"a"]


async def test_no_attempt_starts_just_before_deadline() -> None:
    # Without the limit, attempts would start at 0, 0.4, 1.2 and 2.8 s, and the last would get a
    # fifteenth of the time.
    faulty = FakeCluster(faults=[*[Fault.FULL] * 3, Fault.MUTE])
    async with (
        faulty as cluster,
        Client(cluster.addresses, retry_pause_s=0.4, timeout_s=3.0) as client,
    ):
        with pytest.raises(StorageFull):
            await client.produce(b"a")
        assert cluster.log == []


async def test_unreachable_cluster_means_not_written() -> None:
    async with FakeCluster() as cluster, client_of(cluster, timeout_s=0.1) as client:
        for node in cluster.nodes:
            await node.stop()
        with pytest.raises(Unreachable, match="refused"):
            await client.produce(b"a")


async def test_transport_limit_raises_record_too_large() -> None:
    async with FakeCluster(message_size_max=4096) as cluster, client_of(cluster) as client:
        with pytest.raises(RecordTooLarge) as caught:
            await client.produce(bytes(10_000))
        assert caught.value.size_max == 4096


async def test_refused_retry_keeps_outcome_unknown() -> None:
    async with FakeCluster(node_count=1) as cluster:
        routing = Routing(cluster.addresses, retry_pause_s=0.001, random=None)
        identities = IdentityPool(routing)
        request = log_pb2.ProduceRequest(record=b"a")
        is_written = asyncio.Event()

        async def send(node: RemoteNode, timeout_s: float) -> log_pb2.ProduceResponse:
            if is_written.is_set():
                raise TopicNotFound("default")
            await node.log.Produce(request, timeout=timeout_s)
            is_written.set()
            return await asyncio.Future()

        delivery = Delivery([request], send, Deadline(20))
        first = asyncio.create_task(identities.deliver(delivery))
        await is_written.wait()
        first.cancel()
        await asyncio.wait([first])
        with pytest.raises(OutcomeUnknown):
            await identities.deliver(delivery)
        # The next record must not reuse the sequence of one that may have been written.
        request = log_pb2.ProduceRequest(record=b"b")

        async def send_next(node: RemoteNode, timeout_s: float) -> log_pb2.ProduceResponse:
            answer: log_pb2.ProduceResponse = await node.log.Produce(request, timeout=timeout_s)
            return answer

        assert (await identities.deliver(Delivery([request], send_next, Deadline(20)))).offset == 1
        assert cluster.log == [b"a", b"b"]
        await routing.close()
