"""Each partition is its own log, and each response names its partition."""

from typing import Any

import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.api.status import error_from_message
from distlog.base.levels import HIGHEST_LEVEL
from distlog.records.block import Block
from distlog.server.common.limits import ServerLimits
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.running import run_by


async def create(server: Serving, partition_count: int = 3) -> None:
    request = log_pb2.CreateTopicRequest(topic="orders", partition_count=partition_count)
    answer = await server.cluster.CreateTopic(request)
    assert answer.partition_count == partition_count


def produce(**fields: Any) -> log_pb2.ProduceRequest:
    return log_pb2.ProduceRequest(**{"topic": "orders", "record": b"x"} | fields)


def block(**fields: Any) -> log_pb2.ProduceBatchRequest:
    encoded = Block.from_records([b"x"]).encode()
    return log_pb2.ProduceBatchRequest(**{"topic": "orders", "block": encoded} | fields)


@run_by(serve)
async def test_each_partition_has_offsets_of_its_own(server: Serving) -> None:
    await create(server)
    for partition, offset in (2, 0), (2, 1), (0, 0), (1, 0):
        answer = await server.log.Produce(produce(record=b"%d" % partition, partition=partition))
        assert (answer.partition, answer.offset) == (partition, offset)
    for partition in range(3):
        request = log_pb2.ConsumeRequest(topic="orders", partition=partition)
        answer = await server.log.Consume(request)
        assert (answer.partition, answer.record) == (partition, b"%d" % partition)
    described = await server.cluster.DescribeTopic(log_pb2.DescribeTopicRequest(topic="orders"))
    assert described.topic.high_watermark == 1
    assert [each.high_watermark for each in described.topic.partitions] == [1, 2]


@run_by(serve)
async def test_every_stream_names_its_partition(server: Serving) -> None:
    await create(server)
    one = server.log.ProduceStream()
    many = server.log.ProduceBatch()
    for partition in 1, 2, 0:
        await one.write(produce(partition=partition))
        await many.write(block(partition=partition))
    assert [(await one.read()).partition for _ in range(3)] == [1, 2, 0]
    answers = [await many.read() for _ in range(3)]
    assert [(each.partition, each.partition_count) for each in answers] == [
        (1, 3),
        (2, 3),
        (0, 3),
    ]
    request = log_pb2.ConsumeRequest(topic="orders", partition=2)
    assert (await server.log.ConsumeStream(request).read()).partition == 2
    batches = log_pb2.ConsumeBatchRequest(topic="orders", partition=2)
    assert (await server.log.ConsumeBatch(batches).read()).partition == 2
    time = log_pb2.OffsetForTimeRequest(topic="orders", partition=2)
    assert (await server.log.OffsetForTime(time)).partition == 2
    trim = log_pb2.TrimTopicRequest(topic="orders", partition=2, start_offset=1)
    trimmed = await server.cluster.TrimTopic(trim)
    assert (trimmed.partition, trimmed.start_offset) == (2, 1)


@run_by(serve)
async def test_trim_needs_a_partition_if_there_are_several(server: Serving, *, monkeypatch) -> None:
    await create(server, 2)
    await server.log.Produce(log_pb2.ProduceRequest(topic="orders", partition=0))
    unnamed = log_pb2.TrimTopicRequest(topic="orders", start_offset=1)
    refused = await refusal(server.cluster.TrimTopic(unnamed))
    assert "orders has 2 partitions" in str(refused)
    named = log_pb2.TrimTopicRequest(topic="orders", partition=0)
    assert (await server.cluster.TrimTopic(named)).start_offset == 0
    # Below the level, the stubs of the last release still trim partition 0.
    monkeypatch.setattr("distlog.cluster.admin.TRIM_PARTITION_LEVEL", HIGHEST_LEVEL + 1)
    assert (await server.cluster.TrimTopic(unnamed)).start_offset == 1


@run_by(serve)
async def test_single_partition_responses_are_unchanged(server: Serving) -> None:
    stream = server.log.ProduceBatch()
    await stream.write(block(topic=""))
    assert await stream.read() == log_pb2.ProduceBatchResponse(base_offset=0, record_count=1)
    opened = await server.log.OpenProducer(log_pb2.OpenProducerRequest())
    assert opened.partition_count == 0
    described = await server.cluster.DescribeTopic(log_pb2.DescribeTopicRequest())
    assert not described.topic.partitions


@run_by(serve)
async def test_partitions_are_added_and_counted(server: Serving) -> None:
    await create(server, 2)
    request = log_pb2.AddPartitionsRequest(topic="orders", partition_count=5)
    assert (await server.cluster.AddPartitions(request)).partition_count == 5
    opened = await server.log.OpenProducer(log_pb2.OpenProducerRequest(topic="orders"))
    assert opened.partition_count == 5
    assert (await server.log.Produce(produce(partition=4))).partition == 4


@run_by(serve)
async def test_missing_partition_is_named_as_requested(server: Serving) -> None:
    await create(server)
    expected = errors.PartitionNotFound("orders", 3).fields()
    stream = server.log.ProduceBatch()
    await stream.write(block(partition=3))
    assert error_from_message((await stream.read()).error).fields() == expected
    for call in (
        server.log.Produce(produce(partition=3)),
        server.log.Consume(log_pb2.ConsumeRequest(topic="orders", partition=3)),
        server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest(topic="orders", partition=3)).read(),
    ):
        refused = await refusal(call)
        assert refused.error is not None
        assert refused.error.fields() == expected


@run_by(serve)
async def test_log_name_does_not_address_partition(server: Serving) -> None:
    await create(server)
    for call in (
        server.log.Produce(produce(topic="orders:1")),
        server.log.Consume(log_pb2.ConsumeRequest(topic="orders:1")),
        server.cluster.DescribeTopic(log_pb2.DescribeTopicRequest(topic="orders:1")),
        server.cluster.DeleteTopic(log_pb2.DeleteTopicRequest(topic="orders:1")),
    ):
        assert isinstance((await refusal(call)).error, errors.InvalidRequest)
    assert server.node.log.reads.partition_count("orders") == 3


@pytest.mark.parametrize(("topic", "partition_count"), [("orders", 3), ("default", 1)])
@run_by(serve)
async def test_stale_partition_count_is_refused(
    server: Serving, *, topic: str, partition_count: int
) -> None:
    await create(server)
    right = produce(topic=topic, partition_count=partition_count)
    assert (await server.log.Produce(right)).offset == 0
    wrong = produce(topic=topic, partition_count=2)
    expected = errors.PartitionCountChanged(topic, partition_count).fields()
    for call in server.log.Produce(wrong), server.log.ProduceStream(iter([wrong])).read():
        refused = await refusal(call)
        assert refused.error is not None
        assert refused.error.fields() == expected
    stream = server.log.ProduceBatch(iter([block(topic=topic, partition_count=2)]))
    assert (await stream.read()).error.reason == errors.PartitionCountChanged.reason
    assert server.node.high_watermark(topic) == 1


@run_by(serve, ServerLimits(partitions_refresh_interval_s=0.01))
async def test_reader_of_all_partitions_gets_count(server: Serving) -> None:
    await create(server)
    await server.node.append(b"x", topic="orders")
    request = log_pb2.ConsumeBatchRequest(topic="orders", counts_partitions=True)
    stream = server.log.ConsumeBatch(request)
    assert await stream.read() == log_pb2.ConsumeBatchResponse(partition_count=3)
    assert (await stream.read()).frames
    await server.node.log.admin.add_partitions("orders", 4)
    # The count also arrives while nothing is written.
    assert await stream.read() == log_pb2.ConsumeBatchResponse(partition_count=4)
    await server.node.append(b"y", topic="orders")
    assert (await stream.read()).base_offset == 1


@run_by(serve)
async def test_single_partition_reader_gets_no_count(server: Serving) -> None:
    await server.node.append(b"x")
    stream = server.log.ConsumeBatch(log_pb2.ConsumeBatchRequest(counts_partitions=True))
    answer = await stream.read()
    assert (answer.record_count, answer.partition_count) == (1, 0)
