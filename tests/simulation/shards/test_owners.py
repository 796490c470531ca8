"""A partition works on a shard that its id does not name, in a log with another id."""

import asyncio
import json

import pytest

from distlog.cli.main import main
from tests.simulation.moves.moving import move
from tests.simulation.object_store.tiered import SETTINGS
from tests.simulation.shards.backups import Transactions, back_up, copy_out, restored
from tests.simulation.shards.python_clients import any_client
from tests.simulation.shards.queue_jobs import state_of
from tests.simulation.shards.recoveries import (
    read,
    recover,
    remove,
    replace,
    require_same_metadata,
    snapshot,
    write,
)
from tests.support.faulty_store import FaultyStore
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

three_shards = run_by(sharded, 3, node_count=1)


async def hand_over(shards, target):
    """Move the topic `t`, write checkpoints, and return the new partition."""
    await move(shards, "t", to=target)
    await asyncio.sleep(2)
    await write_checkpoints(shards)
    return state_of(shards[target]).topic_by_name("t").partitions[0]


async def write_checkpoints(shards):
    for group in shards:
        await group.leader().replica.checkpoints.write_last()


@pytest.mark.parametrize("target", [0, 2])
@three_shards
async def test_backup_restores_the_later_owner(shards, *, target):
    await write(shards, "t")
    await hand_over(shards, target)
    await write(shards, "t", b"a", b"b")
    repository = await back_up(shards)
    assert await read(await restored(shards, repository, topics={"t"}), "t") == [b"a", b"b"]
    new = await restored(shards, repository, prefix="e", topics={"default"})
    async with any_client(new) as client:
        emptied = await client.describe_topic("t")
    assert (emptied.start_offset, emptied.high_watermark) == (2, 2)


@pytest.mark.parametrize("has_store", [False, True])
def test_later_owner_archives_and_sweeps(has_store):
    store = FaultyStore()
    values = [b"%d" % number + bytes(30_000) for number in range(7)]

    async def story(shards):
        configs = {"remote.storage.enable": "true", "local.retention.bytes": 0}
        await write(shards, "t", segment_size_max=65536)
        partition = await hand_over(shards, 2)
        async with any_client(shards) as client:
            await client.configure_topic("t", configs=configs)
        await write(shards, "t", *values)
        await shards.wait_until(lambda: partition.log.start_offset == 6, "the history is archived")
        await asyncio.sleep(3 * SETTINGS.sweep_interval_s)
        prefix = f"{shards[2].configuration().cluster_id}/0/{partition.log_id:020d}/"
        assert len(list(store.list(prefix))) == 3
        assert await read(shards, "t") == values
        repository = await back_up(shards)
        new = await restored(shards, repository, **({"history": store} if has_store else {}))
        async with any_client(shards) as client:
            await client.delete_topic("t")
        await shards.wait_until(lambda: not list(store.list(prefix)), "the sweep")
        assert await read(new, "t") == values

    stores = dict.fromkeys(("n1", "s1n1", "s2n1"), store)
    sharded(story, 3, node_count=1, stores=stores, replicated_log=SETTINGS)


@pytest.mark.parametrize("knows_owner", [False, True])
@three_shards
async def test_new_controller_keeps_the_topic_of_a_removed_shard(shards, *, knows_owner):
    await write(shards, "t")
    early = snapshot(shards[0])
    await hand_over(shards, 2)
    await write(shards, "t", b"a")
    assert await remove(shards, 1)
    shards.by_number.pop(1).kill_all()
    await recover(shards[0], None if knows_owner else early)
    assert "DELETES" not in await replace(shards, 0)
    await require_same_metadata(shards)
    assert await read(shards, "t") == [b"a"]


def test_offline_commands_name_the_partition_and_its_owner(tmp_path, capsys):
    found = []

    async def story(shards):
        await write(shards, "t")
        found.append(await hand_over(shards, 2))
        transactions = Transactions(shards, "t")
        await transactions.write(b"a value")
        await transactions.end(commit=False)
        for group in shards:
            copy_out(group.leader().disk, "data", tmp_path / str(group.shard))

    def run(status, *arguments):
        assert main(list(map(str, arguments))) == status
        return "".join(capsys.readouterr())

    sharded(story, 3, node_count=1, checkpoint_interval_s=1000.0)
    (partition,) = found
    source = tmp_path / "1"
    owner = tmp_path / "2"
    assert "topic t" in run(0, "verify", owner)
    assert "topic t" not in run(0, "verify", source)
    assert "on shard 2: look there" in run(1, "inspect", source, "--records", "--topic", "t")
    assert "aborted" in run(0, "inspect", owner, "--batches", "--topic", "t")
    printed = run(0, "inspect", owner, "--checkpoint")
    assert f"id {partition.partition_id}, log id {partition.log_id}" in printed
    assert "owned by shard 2 in ownership epoch 1" in printed
    topic = json.loads(run(0, "inspect", owner, "--json"))["checkpoint"]["topics"][-1]
    assert (topic["shard"], topic["log_id"]) == (2, partition.log_id)
    run(0, "cluster", "rejoin", "--data-dir", owner, "--yes")
    (replaced,) = owner.glob("backup-*")
    assert "a value" in run(0, "inspect", replaced, "--records", "--topic", "t")
