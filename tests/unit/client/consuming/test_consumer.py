"""A consumer: every record once and in order, from whichever node still answers."""

import asyncio

import pytest

from distlog.client import Client, Consumer
from distlog.client.transport.streams import BatchStream
from distlog.errors import AnswerInvalid, OffsetOutOfRange, TopicNotFound, Unreachable
from tests.support.fake_cluster import TIMESTAMP_MS, FakeCluster

pytestmark = pytest.mark.usefixtures("each_channel")


def client_of(cluster: FakeCluster, timeout_s: float = 20.0) -> Client:
    return Client(cluster.addresses, retry_pause_s=0.001, timeout_s=timeout_s)


def numbered(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


async def values_of(consumer: Consumer) -> list[bytes]:
    async with consumer:
        return [record.value async for record in consumer]


async def next_of(consumer: Consumer) -> bytes:
    return (await anext(consumer)).value


async def test_reads_from_start_to_end() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(50))
        assert await values_of(client.consume(end=50)) == numbered(50)
        assert await values_of(client.consume(start=48, end=50)) == [b"48", b"49"]
        assert await values_of(client.consume(start=50, end=50)) == []


async def test_default_start_is_first_retained_record() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(9))
        cluster.topics["default"].start_offset = 4
        assert await values_of(client.consume(end=9)) == numbered(9)[4:]
        assert await values_of(client.consume(start="earliest", end=9)) == numbered(9)[4:]
        assert await values_of(client.consume(end=3)) == []
        with pytest.raises(OffsetOutOfRange):
            await values_of(client.consume(start=0, end=9))


async def test_trim_after_first_record_does_not_reset() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(9))
        cluster.tail_count_max = 1
        async with client.consume(prefetch_size=1) as consumer:
            assert await next_of(consumer) == b"0"
            cluster.topics["default"].start_offset = 8
            with pytest.raises(OffsetOutOfRange):
                await values_of(consumer)


async def test_latest_is_fixed_on_entering_consumer() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(9))
        async with client.consume(start="latest") as consumer:
            await client.produce(b"new")
            assert await next_of(consumer) == b"new"


async def test_record_keeps_all_fields() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        await client.produce(b"")
        await client.produce(b"v", key=b"k", headers=(("h", b"1"),))
        async with client.consume() as consumer:
            plain = await anext(consumer)
            structured = await anext(consumer)
        assert plain == (0, b"", None, (), TIMESTAMP_MS)
        assert structured == (1, b"v", b"k", (("h", b"1"),), TIMESTAMP_MS)


async def test_waits_for_new_records() -> None:
    async with (
        FakeCluster() as cluster,
        client_of(cluster) as client,
        client.consume() as consumer,
    ):
        waiting = asyncio.create_task(next_of(consumer))
        await client.produce(b"a")
        assert await waiting == b"a"
        assert consumer.next_offset == 1


@pytest.mark.parametrize("count", [1, 2, 7])
async def test_broken_streams_lose_and_repeat_nothing(count: int) -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(30))
        cluster.tail_count_max = count
        assert await values_of(client.consume(end=30)) == numbered(30)
        visited = [node.calls.count("ConsumeBatch") for node in cluster.nodes]
        assert all(visited)


async def test_fails_over_from_preferred_node() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(2))
        preferred = cluster.nodes[2]
        async with client.consume(prefer=preferred.address) as consumer:
            assert await next_of(consumer) == b"0"
            assert [node.calls.count("ConsumeBatch") for node in cluster.nodes] == [0, 0, 1]
            await preferred.stop()
            assert await next_of(consumer) == b"1"
            await client.produce(b"new")
            assert await next_of(consumer) == b"new"


async def test_fails_over_to_discovered_nodes() -> None:
    async with FakeCluster() as cluster:
        client = Client(cluster.addresses[:1], retry_pause_s=0.001, timeout_s=20)
        cluster.fill(numbered(1))
        async with client, client.consume() as consumer:
            assert await next_of(consumer) == b"0"
            await cluster.nodes[0].stop()
            cluster.move_leader()
            cluster.fill([b"1"])
            assert await next_of(consumer) == b"1"


async def test_stalled_node_is_abandoned() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(3))
        cluster.nodes[0].tail_stops_at = 1
        consumer = client.consume(end=3, record_timeout_s=0.05)
        assert await values_of(consumer) == numbered(3)


async def test_gives_up_when_all_nodes_stall() -> None:
    async with FakeCluster() as cluster, client_of(cluster, timeout_s=0.2) as client:
        cluster.fill(numbered(3))
        for node in cluster.nodes:
            node.tail_stops_at = 1
        with pytest.raises(Unreachable, match="did not send offset 1 within"):
            await values_of(client.consume(start=1, end=3, record_timeout_s=0.02))


async def test_slow_reader_is_not_a_stalled_node(monkeypatch) -> None:
    cuts = []
    cut = BatchStream._cut
    monkeypatch.setattr(BatchStream, "_cut", lambda stream: cuts.append(cut(stream)))
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(3))
        async with client.consume(end=3, record_timeout_s=0.01) as consumer:
            assert await next_of(consumer) == b"0"
            # On a busy machine a record can really be late, so only the time between two reads
            # counts.
            cuts.clear()
            # Longer than the node may be silent.
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.Event().wait(), 0.05)
            assert cuts == []
            assert await next_of(consumer) == b"1"


async def test_cancelled_read_is_not_a_stalled_node() -> None:
    async with (
        FakeCluster() as cluster,
        client_of(cluster) as client,
        client.consume() as consumer,
    ):
        waiting = asyncio.create_task(next_of(consumer))
        await cluster.nodes[0].called("ConsumeBatch")
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting


@pytest.mark.parametrize(("error", "sent"), [(-1, 0), (1, 2)], ids=["repeated", "skipped"])
async def test_out_of_order_record_is_rejected(error: int, sent: int) -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(3))
        cluster.offset_error = error
        async with client.consume(start=1) as consumer:
            with pytest.raises(AnswerInvalid, match=f"sent offset {sent} where 1 comes next"):
                await next_of(consumer)


async def test_out_of_range_error_shows_range() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(3))
        with pytest.raises(OffsetOutOfRange) as caught:
            await values_of(client.consume(start=4))
        assert (caught.value.start_offset, caught.value.high_watermark) == (0, 3)
        cluster.topics["default"].start_offset = 2
        with pytest.raises(OffsetOutOfRange):
            await values_of(client.consume(start=1))


async def test_an_unknown_topic_is_an_error() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        with pytest.raises(TopicNotFound):
            await values_of(client.consume("nowhere"))


async def test_times_out_when_no_node_answers() -> None:
    async with FakeCluster() as cluster, client_of(cluster, timeout_s=0.1) as client:
        for node in cluster.nodes:
            await node.stop()
        with pytest.raises(Unreachable, match="refused"):
            await values_of(client.consume())


async def test_tail_survives_and_logs_long_outage(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("distlog.client.client.TIMEOUT_S", 0.1)
    monkeypatch.setattr("distlog.client.consuming.partition_reader.WARN_AFTER_S", 0.2)
    async with (
        FakeCluster(node_count=1) as cluster,
        Client(cluster.addresses, retry_pause_s=0.001) as client,
    ):
        cluster.fill([b"a"])
        follower = client.consume()
        assert await next_of(follower) == b"a"
        await cluster.nodes[0].stop()
        waiting = asyncio.create_task(next_of(follower))
        while "cannot read from any node" not in caplog.text:
            with pytest.raises(Unreachable):
                await client.describe_topic()
        await cluster.nodes[0].start()
        cluster.fill([b"b"])
        assert await waiting == b"b"


async def test_tail_obeys_its_timeout() -> None:
    async with FakeCluster(node_count=1) as cluster, client_of(cluster) as client:
        cluster.fill([b"a"])
        follower = client.consume(outage_timeout_s=0.1)
        assert await next_of(follower) == b"a"
        await cluster.nodes[0].stop()
        with pytest.raises(Unreachable):
            await next_of(follower)


async def test_tail_times_out_if_never_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("distlog.client.client.TIMEOUT_S", 0.1)
    async with FakeCluster(node_count=1) as cluster:
        await cluster.nodes[0].stop()
        async with Client(cluster.addresses, retry_pause_s=0.001) as client:
            with pytest.raises(Unreachable):
                await next_of(client.consume())


async def test_a_closed_consumer_ends() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        cluster.fill(numbered(2))
        consumer = client.consume()
        assert await next_of(consumer) == b"0"
        consumer.close()
        assert await values_of(consumer) == []
