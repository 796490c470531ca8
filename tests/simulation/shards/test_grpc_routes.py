"""The gRPC calls that a data shard serves, and plain stubs in a cluster with shards."""

import asyncio

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import routing_of
from distlog.client.transport.attempts import read_error
from distlog.client.transport.member_name import MemberName
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.errors import InvalidRequest, NoLeader, NotLeader, WrongShard
from distlog.server.grpc.handling.requests import BY_KEY
from distlog.server.grpc.handling.rpcs import RPCS, Scope
from tests.simulation.moves import moving
from tests.simulation.shards.python_clients import PlainStubs, any_client, values_in
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

two_shards = run_by(
    sharded, 2, node_count=1, replicated_log=ReplicatedLogSettings(default_shards="all")
)
REMEDY = "knows-shards: 1"
RECORDS = [{"value": b"b"}]


@two_shards
async def test_other_calls_name_the_first_leader(shards):
    names = {name for name, rpc in RPCS.items() if rpc.scope is Scope.CONTROLLER}
    assert names
    async with any_client(shards) as client:
        node = routing_of(client).node(MemberName(shards[1].leader().address))
        for name in names:
            method = log_pb2.DESCRIPTOR.pool.FindMethodByName(name)
            stub = getattr(node, method.containing_service.name.lower())
            with pytest.raises(grpc.aio.AioRpcError) as raised:
                await getattr(stub, method.name)(getattr(log_pb2, method.input_type.name)())
            error = read_error(raised.value, "")
            assert (type(error), error.leader_address) == (NotLeader, shards[0].leader().address)
        commit = {"group": "g", "offsets": [{"topic": "default"}]}
        with pytest.raises(grpc.aio.AioRpcError, match="only a transaction on shard 0"):
            await node.log.Transact(log_pb2.TransactRequest(commit=commit))


@two_shards
async def test_by_key_needs_a_topic_on_the_controller(shards):
    async with any_client(shards) as client:
        await client.create_topic("spread", partition_count=2)
        request = log_pb2.ProduceRequest(key=b"k", partition=BY_KEY)
        stubs = [
            routing_of(client).node(MemberName(shards[each].leader().address)).log
            for each in (0, 1)
        ]
        assert (await stubs[0].Produce(request)).partition == 0
        request.topic = "spread"
        for stub in stubs:
            with pytest.raises(grpc.aio.AioRpcError, match="partitions on data shards"):
                await stub.Produce(request)


async def refusal_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await asyncio.wait_for(call, 3)
    return read_error(raised.value, "")


def attendance(topic):
    return log_pb2.AttendGroupRequest(
        group="g",
        member_id="m",
        number=1,
        topics=[topic],
        session_timeout_ms=10_000,
        release_timeout_ms=10_000,
    )


@two_shards
async def test_plain_stubs_keep_their_topics_on_the_controller(shards):
    plain = PlainStubs(shards[0].leader())
    await plain.cluster.CreateTopic(log_pb2.CreateTopicRequest(topic="t", partition_count=2))
    growth = log_pb2.AddPartitionsRequest(topic="t", partition_count=4, force=True)
    await plain.cluster.AddPartitions(growth)
    await plain.log.Produce(log_pb2.ProduceRequest(topic="t", partition=3, record=b"a"))
    await plain.produce_batch(log_pb2.ProduceBatchRequest(topic="t", records=RECORDS))
    read = await plain.log.Consume(log_pb2.ConsumeRequest(topic="t", partition=3))
    assert read.record == b"a"
    assert (await plain.groups.AttendGroup(attendance("t"))).generation
    async with any_client(shards) as client:
        assert (await client.describe_topic("t")).shards == (0,)
        assert sorted(await values_in(client)) == [b"a", b"b"]


@two_shards
async def test_data_shard_sends_plain_stubs_to_the_controller(shards):
    plain = PlainStubs(shards[1].leader())
    servers = (await plain.log.GetServers(log_pb2.GetServersRequest())).servers
    assert [each.id for each in servers] == ["n1"]
    error = await refusal_of(plain.log.Produce(log_pb2.ProduceRequest()))
    assert (type(error), error.leader_address) == (NotLeader, shards[0].leader().address)


@two_shards
async def test_plain_stubs_cannot_use_a_spread_topic(shards):
    plain = PlainStubs(shards[0].leader())
    async with any_client(shards) as client:
        await client.create_topic("t", partition_count=2)
        assert (await client.describe_topic("t")).shards == (0, 1)
        for partition in range(2):
            place = {"topic": "t", "partition": partition}
            append = log_pb2.ProduceBatchRequest(**place, records=RECORDS)
            for call in (
                plain.log.Produce(log_pb2.ProduceRequest(**place)),
                plain.log.Transact(log_pb2.TransactRequest(appends=[append])),
                plain.log.Consume(log_pb2.ConsumeRequest(**place)),
                plain.log.ConsumeBatch(log_pb2.ConsumeBatchRequest(**place)).read(),
                plain.cluster.TrimTopic(log_pb2.TrimTopicRequest(**place)),
                plain.groups.AttendGroup(attendance("t")),
            ):
                assert REMEDY in (await refusal_of(call)).problem
            with pytest.raises(InvalidRequest, match=REMEDY):
                await plain.produce_batch(append)
        assert await values_in(client) == []
        assert not await client.list_groups()


@two_shards
async def test_plain_stubs_know_the_error_of_an_outage(shards):
    shards[0].kill_all()
    await asyncio.sleep(3)
    error = await refusal_of(PlainStubs(shards[1].leader()).log.Consume(log_pb2.ConsumeRequest()))
    assert type(error) is NoLeader
    assert "shard 0" in error.problem


async def first_write(plain):
    """Create the topic t, write to it as a producer, and return that request."""
    await plain.cluster.CreateTopic(log_pb2.CreateTopicRequest(topic="t"))
    opened = await plain.log.OpenProducer(log_pb2.OpenProducerRequest())
    request = log_pb2.ProduceBatchRequest(
        topic="t", records=RECORDS, producer_id=opened.producer_id, producer_epoch=opened.epoch
    )
    await plain.produce_batch(request)
    return request


@two_shards
async def test_spreading_stops_plain_stubs_truthfully(shards):
    plain = PlainStubs(shards[0].leader())
    request = await first_write(plain)
    async with any_client(shards) as client:
        await client.add_partitions("t", partition_count=2, shards=1, force=True)
    # A refusal would say that the first attempt has written nothing.
    assert (await plain.produce_batch(request)).duplicate
    request.sequence += 1
    with pytest.raises(InvalidRequest, match=REMEDY):
        await plain.produce_batch(request)


@two_shards
async def test_move_leaves_a_repeated_write_of_plain_stubs_in_doubt(shards):
    plain = PlainStubs(shards[0].leader())
    request = await first_write(plain)
    await moving.move(shards, "t", to=1)
    with pytest.raises(WrongShard):
        await plain.produce_batch(request)
