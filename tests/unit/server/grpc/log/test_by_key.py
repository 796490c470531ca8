"""Produce and ProduceStream choose the partition by the key, if the request asks for that."""

import re
from typing import Any

from kafka.partitioner.default import murmur2

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.api.record_size import size_metadata
from distlog.records.partitions import partition_of_key
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.paths import ROOT
from tests.support.running import run_by

VECTOR = re.compile(r'^\| `"(.*)"` \| `0x(\w{8})` \| (\d+) \|$', re.M)


def by_key(**fields: Any) -> log_pb2.ProduceRequest:
    return log_pb2.ProduceRequest(**{"topic": "t", "key": b"k", "partition": 4294967295} | fields)


@run_by(serve)
async def test_keys_go_to_their_published_partitions(server: Serving) -> None:
    await server.node.create("t", 12)
    vectors = VECTOR.findall((ROOT / "docs/use/grpc.md").read_text("utf-8"))
    assert len(vectors) == 7
    stream = server.log.ProduceStream()
    for text, digest, partition in vectors:
        key = text.encode()
        assert murmur2(key) == int(digest, 16)
        await stream.write(by_key(key=key))
        for written in await stream.read(), await server.log.Produce(by_key(key=key)):
            assert written.partition == int(partition)
            place = {"partition": written.partition, "offset": written.offset}
            assert (await server.log.Consume(log_pb2.ConsumeRequest(topic="t", **place))).key == key


@run_by(serve)
async def test_key_alone_chooses_no_partition(server: Serving) -> None:
    await server.node.create("t", 12)
    assert (await server.log.Produce(by_key())).partition != 0
    assert (await server.log.Produce(by_key(topic=""))).partition == 0
    for request in by_key(partition=None), by_key(partition=None, key=bytes(65537)):
        for call in server.log.Produce(request), server.log.ProduceStream([request]).read():
            refused = await refusal(call)
            assert type(refused.error) is errors.InvalidRequest
            assert "send 4294967295" in str(refused.error)
    assert server.node.high_watermark("t") == 0


@run_by(serve)
async def test_keys_of_a_batch_go_to_partition_0_only_by_choice(server: Serving) -> None:
    def batch(*keys: bytes | None, **fields: int) -> log_pb2.ProduceBatchRequest:
        records = [log_pb2.NewRecord(key=key) for key in keys]
        return log_pb2.ProduceBatchRequest(topic="t", records=records, **fields)

    await server.node.create("t", 12)
    own_key = next(key for key in map(bytes, range(99)) if partition_of_key(key, 12) == 0)
    mixed = batch(own_key, None, b"k")
    response = await server.log.ProduceBatch([mixed]).read()
    assert "partition_count = 12" in str(response.error)
    refused = await refusal(server.log.Transact(log_pb2.TransactRequest(appends=[mixed])))
    assert type(refused.error) is errors.InvalidRequest
    assert server.node.high_watermark("t") == 0
    for chosen in batch(own_key, None), batch(b"k", partition_count=12), batch(b"k", partition=1):
        assert not (await server.log.ProduceBatch([chosen]).read()).HasField("error")


@run_by(serve)
async def test_partition_0_can_still_be_chosen(server: Serving) -> None:
    await server.node.create("t", 12)
    own_key = next(key for key in map(bytes, range(99)) if partition_of_key(key, 12) == 0)
    for fields in (
        {"expected_offset": 0},
        {"partition": 0},
        {"partition_count": 12},
        {"key": None},
        {"key": own_key},
        {"topic": ""},
    ):
        assert (await server.log.Produce(by_key(**{"partition": None} | fields))).partition == 0


@run_by(serve)
async def test_producer_must_name_partition_0_too(server: Serving) -> None:
    await server.node.create("t", 12)
    producer = await server.log.OpenProducer(log_pb2.OpenProducerRequest())
    request = by_key(
        partition=None, producer_id=producer.producer_id, producer_epoch=producer.epoch
    )
    refused = await refusal(server.log.Produce(request, metadata=size_metadata(10)))
    assert type(refused.error) is errors.InvalidRequest


@run_by(serve)
async def test_largest_key_finds_its_partition(server: Serving) -> None:
    await server.node.create("t", 7)
    key = bytes(64 << 10)
    assert (await server.log.Produce(by_key(key=key))).partition == partition_of_key(key, 7)


@run_by(serve)
async def test_refusals_write_nothing(server: Serving) -> None:
    await server.node.create("t")
    producer = await server.log.OpenProducer(log_pb2.OpenProducerRequest())
    for request, error_class, words in (
        (by_key(key=None), errors.InvalidRequest, "is missing"),
        (by_key(key=bytes(65537)), errors.InvalidRequest, "above 65536"),
        (by_key(producer_id=producer.producer_id), errors.InvalidRequest, "producer_id"),
        (by_key(expected_offset=0), errors.InvalidRequest, "expected_offset"),
        (by_key(partition_count=2), errors.PartitionCountChanged, "1"),
        (by_key(topic="nowhere"), errors.TopicNotFound, "nowhere"),
    ):
        for call in server.log.Produce(request), server.log.ProduceStream([request]).read():
            refused = await refusal(call)
            assert type(refused.error) is error_class
            assert words in refused.text
    assert server.node.high_watermark("t") == 0


@run_by(serve)
async def test_follower_names_the_leader_of_an_unknown_topic(server: Serving) -> None:
    server.node.change_role(is_leader=False, has_leader=True)
    assert isinstance((await refusal(server.log.Produce(by_key()))).error, errors.NotLeader)
