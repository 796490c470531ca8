"""The Python client's reads and administration on several shards."""

import asyncio

import pytest

from distlog.api.shards import knows_shards
from distlog.client.admin import all_servers, at_shard, routing_of
from distlog.client.topic_admin import list_available
from distlog.errors import InvalidRequest, PartitionNotFound, ShardUnavailable, TopicNotFound
from distlog.server.grpc.admin.topic_descriptions import TopicDescriptions
from tests.simulation.shards.python_clients import any_client, client_at, spread, values_in
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

three_shards = run_by(sharded, 3, node_count=1)


async def filled(shards):
    """Write the number of each shard to its partition of "t"; return the partitions by shard."""
    async with any_client(shards) as client:
        partitions = await spread(client)
        for shard, partition in partitions.items():
            await client.produce("t", b"%d" % shard, partition=partition)
    return partitions


@run_by(sharded, 2)
async def test_any_address_is_enough(shards):
    for name, machine in shards.machines.items():
        async with client_at(machine) as client, asyncio.timeout(1):
            assert await client.list_topics()
            await client.create_topic(name, shards=1)
            await client.produce(name, b"x")
            assert await values_in(client, name, group=name) == [b"x"]
            assert [each.node_id for each in await all_servers(client)] == list(shards.machines)
            members = await at_shard(client, 1).members()
            assert [each.node_id for each in members] == list(shards[1].machines)


@pytest.mark.parametrize("down", [0, 1])
@three_shards
async def test_reads_need_only_their_shards(shards, *, down):
    partitions = await filled(shards)
    assert partitions[1] == 0, "the partition that reports the others"
    partition = partitions[2]
    shards[down].kill_all()
    await asyncio.sleep(3)
    async with any_client(shards, timeout_s=3) as client:
        consumer = client.consume("t", outage_timeout_s=60)
        assert {int((await anext(consumer)).value) for _ in range(2)} == {0, 1, 2} - {down}
        assert (await client.read("t", 0, partition=partition)).value == b"2"
        assert (await client.offset_for_time("t", 0, partition=partition)).found
        assert await values_in(client, partition=partition) == [b"2"]
        assert await client.trim_topic("t", start_offset=1, partition=partition) == 1
        for call in (
            client.describe_topic("t"),
            client.list_topics(),
            values_in(client),
            client.table("t"),
            client.read("t", 0, partition=partitions[down]),
            anext(client.consume("t", partition=partitions[down])),
        ):
            with pytest.raises(ShardUnavailable) as raised:
                await call
            assert raised.value.shard == down
        await shards.restart_all()
        assert int((await anext(consumer)).value) == down


@three_shards
async def test_group_goes_on_without_a_shard(shards):
    await filled(shards)
    shards[1].kill_all()
    async with any_client(shards) as client, client.consume("t", group="g") as consumer:
        assert {(await anext(consumer)).value for _ in range(2)} == {b"0", b"2"}
        await consumer.commit()
        topics, unavailable = await list_available(client)
        assert ([each.name for each in topics], unavailable) == (["default"], {"t": [1]})
        await shards.restart_all()
        assert (await anext(consumer)).value == b"1"


@three_shards
async def test_table_follows_its_topic_to_other_shards(shards):
    async with any_client(shards) as client:
        await spread(client, cleanup_policy="compact")
        contents = {b"%d" % number: b"v" for number in range(9)}
        async with client.table("t") as table:
            for key, value in contents.items():
                await table.put(key, value, if_absent=True)
            assert dict(await client.table("t")) == contents
            await client.delete_topic("t")
            await client.create_topic("t", shards=2)
            await client.produce("t", b"new", key=b"0")
            assert (await table.latest(b"0")).value == b"new"
            assert dict(table) == {b"0": b"new"}


@three_shards
async def test_cut_off_shard_denies_no_new_topic(shards):
    shards.cut(0, 2)
    async with any_client(shards, 0) as client:
        await client.create_topic("t", shards=1)
    shards[0].kill_all()
    shards[1].kill_all()
    async with any_client(shards, 2, timeout_s=8) as client:
        with pytest.raises(ShardUnavailable):
            await client.read("t", 0)


@three_shards
async def test_cut_off_shard_denies_no_new_partition(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t", shards=1)
        shards.cut(0, 1)
        adding = asyncio.create_task(client.add_partitions("t", partition_count=2))
        await asyncio.sleep(0.5)
        shards.loop.call_later(1, shards.heal)
        reading = anext(client.consume("t", partition=1))
        record, *_ = await asyncio.gather(reading, client.produce("t", b"x", partition=1), adding)
        assert record.value == b"x"


@three_shards
async def test_wrong_names_and_placements(shards):
    async with any_client(shards) as client:
        await spread(client)
        with pytest.raises(TopicNotFound):
            await client.produce("missing", b"")
        with pytest.raises(PartitionNotFound):
            await client.read("t", 0, partition=3)
        for wrong in (7, 16, -1, [], "", "some"):
            with pytest.raises(InvalidRequest, match="shard"):
                await client.create_topic("u", shards=wrong)
        with pytest.raises(TypeError, match="shards"):
            await client.create_topic("u", shards=1.5)
        await client.create_topic("u")
        with pytest.raises(InvalidRequest, match="allow_split"):
            await client.configure_topic("u", partition_count=2, configs={"distlog.shards": 1})
        assert not (await client.describe_topic("u")).configs


@pytest.mark.parametrize("fault", ["kill", "pause"])
@three_shards
async def test_open_table_names_the_shard_that_is_down(shards, *, fault):
    async with any_client(shards, timeout_s=10) as client:
        await spread(client, cleanup_policy="compact")
        async with client.table("t") as table:
            getattr(shards[1].used()[0], fault)()
            for _ in range(2):
                with pytest.raises(ShardUnavailable) as raised:
                    await table.latest(b"key")
                assert raised.value.shard == 1
            shards[1].used()[0].resume()


@run_by(sharded, 1, node_count=1)
async def test_read_finds_the_first_data_shard(shards):
    async with any_client(shards, 0) as reader, any_client(shards, 0) as writer:
        await reader.describe_topic()
        await shards.add()
        await writer.create_topic("t", shards=1)
        await writer.produce("t", b"x")
        # As before the reader's next refresh.
        routing_of(reader).shards.by_number.clear()
        assert (await reader.read("t", 0)).value == b"x"


@three_shards
async def test_error_names_a_command_that_works_without_shard_0(shards):
    shards[0].kill_all()
    async with any_client(shards, timeout_s=3) as client:
        with pytest.raises(ShardUnavailable, match=r"shard 0 is not .* `distlog doctor`"):
            await client.list_shards()


@run_by(sharded, 1, node_count=1)
async def test_unary_calls_have_no_header_without_shards(shards, *, monkeypatch):
    seen = []
    describe = TopicDescriptions.describe

    async def note_header(self, request, call):
        seen.append(knows_shards(call.context.invocation_metadata()))
        return await describe(self, request, call)

    monkeypatch.setattr(TopicDescriptions, "describe", note_header)
    async with any_client(shards) as client:
        await client.describe_topic()
        await shards.add()
        await asyncio.sleep(5)
        await client.describe_topic()
    assert seen == [False, True]


@three_shards
async def test_client_places_partitions_before_it_has_seen_shards(shards):
    async with any_client(shards, 0) as client:
        await client.create_topic("t")
        (await routing_of(client).leader()).connections.assumes_no_shards = True
        await client.add_partitions("t", partition_count=4, shards="all", force=True)
        assert (await client.describe_topic("t")).shards != (0,)


@three_shards
async def test_data_shard_reports_the_limit_for_records(shards):
    async with any_client(shards) as client:
        shard = at_shard(client, 1)
        await client.servers()
        await shard.servers()
        assert shard.record_size_max == client.record_size_max
