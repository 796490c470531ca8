"""The offline commands on the directories of a source and a target."""

import asyncio
import json
import re
import shutil

import pytest

from distlog.cli.main import main
from distlog.state.shards.records import MovePhase
from tests.simulation.moves import moving
from tests.simulation.shards import recoveries
from tests.simulation.shards.backups import Transactions, copy_out
from tests.support.simulated_shards import sharded

MOMENTS = ("copying", "sealed", "done", "stale")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Has `MOMENT/journal/N` from before a checkpoint of shard N, and `MOMENT/checkpoint/N`."""
    root = tmp_path_factory.mktemp("moves")

    async def copy_all(shards, moment):
        await asyncio.sleep(1)
        for group in shards:
            leader = group.leader()
            copy_out(leader.disk, "data", root / moment / "journal" / str(group.shard))
            await leader.replica.checkpoints.write_last()
            copy_out(leader.disk, "data", root / moment / "checkpoint" / str(group.shard))

    async def story(shards):
        await recoveries.write(shards, "t", on=0)
        transactions = Transactions(shards, "t")
        for value, commit in (b"first", True), (b"second", False):
            await transactions.write(value)
            await transactions.end(commit=commit)
        saved = recoveries.snapshot(shards[0])
        for phase in MovePhase.COPYING, MovePhase.SEALED, MovePhase.DONE:
            with moving.held(phase):
                if phase is MovePhase.COPYING:
                    await moving.start(shards, "t", to=1)
                await moving.reach(shards, phase)
                await copy_all(shards, phase.name.lower())
        await recoveries.recover(shards[0], saved)
        await recoveries.replace(shards, 0)
        await copy_all(shards, "stale")

    sharded(story, 2, node_count=1, checkpoint_interval_s=1000.0)
    return root


@pytest.fixture
def run(capsys):
    def run(*arguments, status=0):
        found = main(list(map(str, arguments)))
        printed = "".join(capsys.readouterr())
        assert found == status, printed
        return printed

    return run


@pytest.mark.parametrize("shard", ["0", "1"])
@pytest.mark.parametrize("stored_in", ["journal", "checkpoint"])
@pytest.mark.parametrize("moment", MOMENTS)
def test_commands_find_the_records(root, run, tmp_path, moment, stored_in, shard):
    path = shutil.copytree(root / moment / stored_in / shard, tmp_path / "data")
    assert "a topic with id" not in run("verify", path)
    for flag in "--journal", "--checkpoint":
        run("inspect", path, flag)
        json.loads(run("inspect", path, flag, "--json"))
    run("recover", "--force-new-cluster", "--data-dir", path, "--yes")
    run("verify", path)
    records = ("inspect", path, "--records", "--topic", "t")
    if (moment, shard) == ("done", "0"):
        assert "are on shard 1: look there" in run(*records, status=1)
    else:
        assert re.findall("first|second", run(*records)) == ["first", "second"]


@pytest.mark.parametrize(
    ("name", "title", "outcomes"),
    [
        ("copying/checkpoint/1", "topic t (incoming copy):", []),
        ("sealed/checkpoint/0", "topic t (sealed for a move):", ["committed", "aborted"]),
        ("done/checkpoint/1", "topic t:", ["committed", "aborted"]),
        ("stale/checkpoint/0", "topic t (stale copy):", ["committed", "aborted"]),
    ],
)
def test_inspect_knows_parked_logs(root, run, name, title, outcomes):
    assert title in run("inspect", root / name)
    batches = run("inspect", root / name, "--batches", "--topic", "t")
    assert re.findall("committed|aborted|open", batches) == outcomes


@pytest.mark.parametrize("name", ["copying/journal/1", "stale/checkpoint/0"])
def test_rejoin_keeps_a_parked_log(root, run, tmp_path, name):
    path = shutil.copytree(root / name, tmp_path / "data")
    run("cluster", "rejoin", "--data-dir", path, "--yes")
    (replaced,) = path.glob("backup-20*")
    assert "second" in run("inspect", replaced, "--records", "--topic", "t")
