"""`distlog topic configure` asks for consent to each risk of new partitions by itself."""

import pytest

from distlog.cli.admin import topic
from distlog.errors import InvalidRequest
from tests.simulation.shards.python_clients import any_client
from tests.support.commands import parsed
from tests.support.running import run_by
from tests.support.simulated_shards import sharded

two_shards = run_by(sharded, 2, node_count=1)


async def configure(client, flags):
    _, text = await topic.configure_topic(
        client, parsed(topic, None, "configure", "t", *flags.split())
    )
    return text


@pytest.mark.parametrize("flags", ["", "--cleanup-policy compact"])
@two_shards
async def test_allow_split_keeps_the_guard_for_compaction(shards, *, flags):
    async with any_client(shards) as client:
        await client.create_topic("t", cleanup_policy="delete" if flags else "compact")
        with pytest.raises(InvalidRequest, match=r"compacted.*give --force"):
            await configure(client, f"--partitions 2 --shards 0,1 --allow-split {flags}")
        assert len((await client.describe_topic("t")).partitions) == 1


@two_shards
async def test_node_keeps_the_guard_for_compaction(shards):
    async with any_client(shards) as client:
        await client.create_topic("t", cleanup_policy="compact")
        with pytest.raises(InvalidRequest, match="compacted"):
            await client.add_partitions("t", partition_count=2, shards=1, allow_split=True)


@pytest.mark.parametrize(
    ("policy", "flags", "guards"),
    [
        ("delete", "--shards 0,1 --allow-split", []),
        ("delete", "--shards 0 --force", []),
        ("delete", "--shards 0,1 --force", ["a second shard"]),
        ("compact", "--shards 0,1 --force --allow-split", ["compacted topics"]),
        ("compact", "--shards 0,1 --force", ["compacted topics", "a second shard"]),
    ],
)
@two_shards
async def test_force_prints_the_guards_that_it_lifts(shards, *, policy, flags, guards, capsys):
    async with any_client(shards) as client:
        await client.create_topic("t", cleanup_policy=policy)
        assert "only new partitions" in await configure(client, f"--partitions 2 {flags}")
    for guard, line in zip(guards, capsys.readouterr().err.splitlines(), strict=True):
        assert "--force lifted the guard" in line
        assert guard in line
