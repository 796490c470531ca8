"""A backup of several shards is one instant, and its restore is a cluster of its own."""

import asyncio
import itertools

import pytest

from distlog.api.log.v1 import log_pb2
from distlog.backup import shared_instant
from distlog.backup.node_stream import NodeCall, NodeFailed
from distlog.backup.restore import replace_command
from distlog.client.admin import routing_of
from distlog.client.shard_admin import replace_shard
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.member_name import MemberName
from distlog.cluster.backups.write_pause import PAUSE_MAX_S, WritePause
from distlog.cluster.groups import group_lifetime
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.replica import leader_clock
from distlog.cluster.shards import publisher
from distlog.errors import InvalidRequest, OutcomeUnknown, ShardUnavailable
from tests.simulation.backups.instants import ignore
from tests.simulation.object_store.tiered import SETTINGS
from tests.simulation.shards.backups import (
    Transactions,
    back_up,
    instants_of,
    restore_group,
    restored,
    second_cluster,
)
from tests.simulation.shards.python_clients import any_client, spread, values_in
from tests.support.backup_load import BEYOND, NO_RESULT, TORN, BackupLoad, flaws_in
from tests.support.faulty_store import FaultyStore
from tests.support.running import run_by
from tests.support.simulated_shards import sharded
from tests.support.stories import wait_for_leader


def delay_freezing(monkeypatch, delays_s):
    """Let the request that fixes the instant reach each shard late."""
    ask = NodeCall.ask

    async def late(call, request, timeout_s):
        if request.step == log_pb2.BACKUP_STEP_DESCRIBE:
            await asyncio.sleep(delays_s[call.shard])
        return await ask(call, request, timeout_s)

    monkeypatch.setattr(NodeCall, "ask", late)


async def flaws_under_load(shards):
    async def transact():
        transactions = Transactions(shards, "ledger")
        for number in itertools.count():
            await transactions.write(b"%d" % number)
            await transactions.end(commit=number % 4 > 0)
            if number % 4:
                load.done["ledger"].append(b"%d" % number)

    async with any_client(shards) as client:
        load = BackupLoad(client)
        await load.create_topics()
        async with load.running(transact()):
            await load.advance(6)
            await asyncio.sleep(shards.random.uniform(0, 0.1))
            acknowledged = load.acknowledged()
            repository = await back_up(shards)
            await load.advance(1)
    async with any_client(await restored(shards, repository)) as client:
        return await flaws_in(client, acknowledged)


@pytest.mark.seeds(100, sample=1)
def test_restore_is_one_instant(seed, monkeypatch):
    async def story(shards):
        delay_freezing(monkeypatch, [shards.random.uniform(0, 1) for _ in shards])
        assert await flaws_under_load(shards) == set()

    sharded(story, 3, seed)


@run_by(sharded, 0, node_count=1)
async def test_without_the_pause_work_is_lost(shards, *, monkeypatch):
    begin = WritePause._begin

    def go_on(self):
        pause = begin(self)
        pause.replica.is_paused = False
        return pause

    monkeypatch.setattr(WritePause, "_begin", go_on)
    monkeypatch.setattr(shared_instant, "_check_indexes", ignore)
    # Otherwise shard 0 drops metadata that the others lack, and the restore does not even start.
    monkeypatch.setattr(publisher, "UPKEEP_INTERVAL_S", 1000.0)
    delay_freezing(monkeypatch, [1.0, 0.0, 0.5])
    await shards.start(3)
    await shards.ready()
    assert await flaws_under_load(shards) == {TORN, BEYOND, NO_RESULT}


@run_by(sharded, 2, node_count=1)
async def test_pause_expires_and_its_instant_is_refused(shards, *, monkeypatch):
    delay_freezing(monkeypatch, [0, PAUSE_MAX_S + 1])
    async with any_client(shards) as client:
        await client.create_topic("t", shards=[1])
        leader = await wait_for_leader(shards[1])
        taking = asyncio.create_task(instants_of(shards))
        await shards.wait_until(lambda: shards[1].leader().replica.is_paused, "the pause")
        began_at = shards.loop.time()
        await asyncio.sleep(1)
        # A second backup does not prolong the pause.
        async with leader.write_pause.held():
            await client.produce(b"waits", topic="t")
        assert shards.loop.time() - began_at == pytest.approx(PAUSE_MAX_S, abs=0.4)
        with pytest.raises(NodeFailed) as caught:
            await taking
        assert caught.value.shard == 1
        await shards.wait_until(lambda: not leader.backups.open_count, "the files are released")


@run_by(sharded, 2, node_count=1)
async def test_shard_that_is_down_pauses_no_other(shards, *, monkeypatch):
    monkeypatch.delattr(WritePause, "_begin")
    shards[0].kill_all()
    with pytest.raises(NodeFailed) as caught:
        await instants_of(shards)
    assert caught.value.shard == 0


@run_by(sharded, 2, node_count=1)
async def test_node_refuses_a_backup_of_another_shard(shards):
    async with any_client(shards) as client:
        call = NodeCall(routing_of(client), MemberName(shards[0].leader().address), 1)
        with pytest.raises(InvalidRequest, match="state of shard 1"):
            await call.ask(log_pb2.BackupRequest(), 5)


@pytest.mark.parametrize("is_decided", [False, True])
@run_by(sharded, 3, node_count=1)
async def test_transaction_ends_as_shard_0_says(shards, *, is_decided):
    async with any_client(shards) as client:
        await spread(client)
    transactions = Transactions(shards, "t")
    await transactions.write(b"in doubt")
    shards.cut(0, 1)
    if is_decided:
        with pytest.raises(OutcomeUnknown):
            await transactions.end(commit=True)
    new = await restored(shards, await back_up(shards))
    later = Transactions(new, "t")
    await later.write(b"later")
    await later.end(commit=True)
    async with any_client(new) as client:
        expected = [b"in doubt", b"later"] if is_decided else [b"later"]
        assert sorted(await values_in(client)) == sorted(3 * expected)


@run_by(sharded, 2, node_count=1)
async def test_drill_never_learns_an_old_address(shards):
    # Shard 1 misses the order that has the address of shard 2.
    shards.cut(0, 1)
    await shards.create().start()
    await shards.wait_until(lambda: shards.machines["s2n1"].log.readiness().is_ready, "shard 2")
    repository = await back_up(shards)
    shards.heal()
    new = second_cluster(shards)
    known = set()

    def watch(machine):
        table = machine.replica.state_machine.shards

        def note():
            known.update(name for each in table.by_number.values() for name, _ in each.nodes)

        note()
        table.changed.append(note)

    new.started.append(watch)
    groups = [restore_group(new, repository, each, f"r{each}") for each in range(3)]
    for group in reversed(groups):
        await group.start()
    await new.ready()
    assert known == {"r0", "r1", "r2"}
    await shards.ready()
    for cluster, value in ((new, b"drill"), (shards, b"production")):
        async with any_client(cluster) as client:
            await client.create_topic("t", shards=[1])
            await client.produce(value, topic="t")
            assert await values_in(client) == [value]


@run_by(sharded, 2, node_count=1)
async def test_only_one_group_of_the_same_backup_is_accepted(shards):
    async def refusal_of(group, first):
        group.first_shard = first.names
        await group.start()
        log = await wait_for_leader(group)
        await shards.wait_until(lambda: log.shards.own.stall, "a refusal")
        assert "was restored from" in log.shards.own.message
        problem = log.shards.own.stall
        group.kill_all()
        return problem

    earlier = await back_up(shards)
    repository = await back_up(shards)
    new = second_cluster(shards)
    await restore_group(new, repository, 0, "r0").start()
    other = restore_group(new, earlier, 1, "other")
    assert repository.choose(None).name in await refusal_of(other, new[0])
    twin = restore_group(new, repository, 1, "twin")
    assert "shard 1 is the group" in await refusal_of(twin, shards[0])
    await restore_group(new, repository, 1, "r1").start()
    await new.ready()
    assert "shard 1 is the group" in await refusal_of(twin, new[0])
    await shards.ready()


@run_by(sharded, 3, node_count=1)
async def test_chosen_topic_needs_only_its_shards(shards):
    async with any_client(shards) as client:
        for topic, shard in (("wanted", 2), ("beside", 2), ("elsewhere", 1)):
            await client.create_topic(topic, shards=[shard], retention_age_ms=3_600_000)
            await client.produce(b"value", topic=topic)
    repository = await back_up(shards)
    new = await restored(shards, repository, (0, 2), topics={"wanted"}, keeps_old_records=True)
    async with any_client(new, timeout_s=5) as client:
        assert await values_in(client, "wanted") == [b"value"]
        assert not (await client.describe_topic("wanted")).retention_age_ms
        emptied = await client.describe_topic("beside")
        assert (emptied.start_offset, emptied.high_watermark) == (1, 1)
        with pytest.raises(ShardUnavailable):
            await client.describe_topic("elsewhere")


@pytest.mark.parametrize("shard_count", [1, 2])
def test_restored_records_stay_for_one_more_period(shard_count, monkeypatch):
    monkeypatch.setattr(leader_clock, "DISTRUST_S", 1.0)
    topics = [f"t{shard}" for shard in range(shard_count)]

    async def story(shards):
        async with any_client(shards) as client:
            for shard, topic in enumerate(topics):
                await client.create_topic(topic, shards=[shard], retention_age_ms=20_000)
                await client.produce(b"old", topic=topic)
        repository = await back_up(shards)
        version = shards[0].leader().replica.state_machine.shards.version
        await asyncio.sleep(30)
        new = await restored(shards, repository)
        # Otherwise shard 0 would seem newer than shards that have run on.
        assert new[0].leader().replica.state_machine.shards.version == version
        async with any_client(new) as client:
            for waited_s, kept in ((12, [b"old"]), (20, [])):
                await asyncio.sleep(waited_s)
                for topic in topics:
                    assert await values_in(client, topic) == kept
                    assert (await client.describe_topic(topic)).retention_age_ms == 20_000

    sharded(story, shard_count, node_count=1)


def test_restored_offsets_stay_for_one_more_lifetime(monkeypatch):
    monkeypatch.setattr(group_lifetime, "SWEEP_INTERVAL_S", 0.5)
    monkeypatch.setattr(leader_clock, "DISTRUST_S", 1.0)

    async def story(shards):
        groups = (await wait_for_leader(shards[0])).groups
        await groups.lifetime.set(20_000)
        await groups.offsets.commit("nightly", [NewOffset("default", 0, 0)])
        repository = await back_up(shards)
        await asyncio.sleep(30)
        new = await restored(shards, repository)
        for waited_s, kept in ((10, ["nightly"]), (20, [])):
            await asyncio.sleep(waited_s)
            assert new[0].leader().log.groups.names() == kept

    sharded(story, 1, node_count=1)


@pytest.mark.parametrize("has_store", [False, True])
def test_history_of_a_data_shard_is_restored(has_store):
    store = FaultyStore()
    values = [b"%d" % number + bytes(30_000) for number in range(7)]

    async def story(shards):
        async with any_client(shards) as client:
            configs = {"remote.storage.enable": "true", "local.retention.bytes": 0}
            await client.create_topic("t", shards=[1], segment_size_max=65536, configs=configs)
            for value in values:
                await client.produce(value, topic="t")
        (partition,) = shards[1].leader().replica.state_machine.partitions()
        await shards.wait_until(lambda: partition.log.start_offset == 6, "the history is archived")
        repository = await back_up(shards)
        new = await restored(shards, repository, **({"history": store} if has_store else {}))
        async with any_client(shards) as client:
            await client.delete_topic("t")
        old_id = shards[1].configuration().cluster_id
        await shards.wait_until(lambda: not list(store.list(f"{old_id}/0/")), "the sweep")
        async with any_client(new) as client:
            assert await values_in(client, "t") == values

    stores = dict.fromkeys(("n1", "s1n1"), store)
    sharded(story, 2, node_count=1, stores=stores, replicated_log=SETTINGS)


@pytest.mark.sampled
@pytest.mark.parametrize("absent", [0, 1])
@pytest.mark.parametrize("shard_count", [2, 3])
@run_by(sharded, 0, node_count=1)
async def test_older_backup_supplies_an_absent_shard(shards, *, absent, shard_count):
    await shards.start(shard_count)
    await shards.ready()
    repositories = []
    async with any_client(shards) as client:
        await client.create_topic("t", partition_count=shard_count, shards="all")
        for value, left_out in ((b"old", None), (b"new", absent)):
            for partition in range(shard_count):
                await client.produce(value, topic="t", partition=partition)
            await client.create_topic(value.decode(), shards=[1 - absent])
            repositories.append(await back_up(shards, left_out))
    older, incomplete = repositories
    new = second_cluster(shards)
    for number in range(shard_count):
        repository = older if number == absent else incomplete
        await restore_group(new, repository, number, f"r{number}", skips_damage=True).start()
    replaced = int(replace_command(incomplete.choose(None), absent).split()[-1])
    # The refused groups registration request shard 0 meanwhile.
    await asyncio.sleep(5)
    async with any_client(new, 0) as client:
        plan = await replace_shard(routing_of(client), replaced, "", Deadline(30))
        await replace_shard(routing_of(client), replaced, plan.plan_id, Deadline(30))
    await new.ready()
    async with any_client(new) as client:
        expected = [b"new"] * (shard_count - 1) + [b"old"] * shard_count
        assert sorted(await values_in(client)) == expected
        await client.produce(b"value", topic="new")
