"""The gRPC calls that a data shard serves, and the client of 0.4.0 in a cluster with shards."""

import asyncio

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import routing_of
from distlog.client.transport.attempts import read_error
from distlog.client.transport.member_name import MemberName
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.writes import Writes
from distlog.errors import InvalidRequest, NoLeader, NotLeader
from distlog.server.grpc.produce_streams import ProduceBatchCall
from distlog.server.grpc.requests import BY_KEY
from distlog.server.grpc.rpcs import RPCS, Scope
from tests.simulation.shards.python_clients import any_client, released_client, values_in
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

two_shards = run_by(
    sharded, 2, node_count=1, replicated_log=ReplicatedLogSettings(default_shards="all")
)
UPGRADE = "upgrade it to distlog 0.5.0"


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


@pytest.mark.parametrize("shard", [0, 1])
@two_shards
async def test_released_client_uses_its_topics(shards, *, shard):
    async with released_client(shards[shard].leader()) as old:
        assert await values_in(old, "") == []
        await old.create_topic("t", partition_count=2)
        await old.add_partitions("t", partition_count=4, force=True)
        await old.produce("t", b"a", partition=3)
        async with await old.open_producer("t") as producer:
            await producer.produce(b"b")
        async with old.transaction() as transaction:
            transaction.produce("t", b"c")
        assert (await old.read(0, topic="t", partition=3)).value == b"a"
        assert sorted(await values_in(old, group="g")) == [b"a", b"b", b"c"]
        assert [each.node_id for each in await old.servers()] == ["n1"]


@pytest.mark.parametrize("shard", [0, 1])
@two_shards
async def test_released_client_is_told_to_upgrade(shards, *, shard):
    async with any_client(shards) as new, released_client(shards[shard].leader()) as old:
        await new.create_topic("t", partition_count=2)
        assert (await new.describe_topic("t")).shards == (0, 1)

        async def stream(partition):
            async with await old.open_producer("t", partition=partition) as producer:
                await producer.produce(b"")

        async def transact(partition):
            async with old.transaction() as transaction:
                transaction.produce("t", b"", partition=partition)

        for partition in range(2):
            for call in (
                old.produce("t", b"", partition=partition),
                old.produce("t", b"", partition=partition, expected_offset=0),
                stream(partition),
                transact(partition),
                old.read(0, topic="t", partition=partition),
                old.trim_topic("t", start_offset=0, partition=partition),
                anext(old.consume("t", partition=partition)),
                anext(old.consume("t", group="g")),
            ):
                with pytest.raises(InvalidRequest, match=UPGRADE):
                    await asyncio.wait_for(call, 3)
        assert await values_in(new) == []
        assert not await new.list_groups()


@two_shards
async def test_released_client_knows_the_error_of_an_outage(shards):
    shards[0].kill_all()
    await asyncio.sleep(3)
    async with released_client(shards[1].leader(), timeout_s=1) as old:
        with pytest.raises(NoLeader, match="shard 0") as raised:
            await old.read(0)
    assert type(raised.value) is NoLeader


@pytest.mark.parametrize("has_rule", [True, False])
@two_shards
async def test_spreading_stops_released_clients_truthfully(shards, *, has_rule, monkeypatch):
    if not has_rule:
        monkeypatch.setattr(Writes, "may_repeat", lambda *_: False)
    async with any_client(shards) as new, released_client(shards[0].leader()) as old:
        await old.create_topic("t")
        producer = await old.open_producer("t", answer_timeout_s=1)
        consumers = [old.consume("t"), old.consume("t", group="g")]
        with monkeypatch.context() as lost:
            lost.setattr(ProduceBatchCall, "_respond", lambda *_: asyncio.Future())
            unanswered = await producer.produce(b"written")
            for consumer in consumers:
                assert (await anext(consumer)).value == b"written"
            await new.add_partitions("t", partition_count=2, shards=1, force=True)
        await asyncio.wait([unanswered])
        assert (unanswered.exception() is None) == has_rule
        for consumer in consumers:
            with pytest.raises(InvalidRequest, match=UPGRADE):
                await anext(consumer)
