"""The offline commands on the directories of two shards."""

import base64
import json
import re
import shutil

import pytest

import distlog
from distlog.cli.main import main
from distlog.errors import DataDirectoryUnusable
from distlog.state.access import encode_user
from distlog.state.shards import table
from tests.simulation.shards.backups import Transactions, copy_out
from tests.simulation.shards.python_clients import any_client
from tests.support.simulated_shards import sharded


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Has `early/N` from before the first checkpoint of shard N, and `late/N` from after it."""
    root = tmp_path_factory.mktemp("shards")

    def copy_all(shards, name):
        for group in shards:
            copy_out(group.leader().disk, "data", root / name / str(group.shard))

    async def story(shards):
        transactions = Transactions(shards, "both")
        async with any_client(shards) as client:
            await client.set_user("alice", "a password")
            await client.create_topic("empty", shards=[1])
            await client.create_topic("both", shards=[1])
            await client.add_partitions("both", partition_count=2, shards=[0], force=True)
            await transactions.write(b"committed")
            await transactions.end(commit=True)
            copy_all(shards, "early")
            await transactions.write(b"aborted later")
            for group in shards:
                await group.leader().replica.checkpoints.write_last()
            await transactions.end(commit=False)
            await client.set_user("alice", "another password")
            copy_all(shards, "late")
        user = shards[1].leader().replica.state_machine.users.find("alice")
        (root / "user").write_bytes(encode_user(user))

    with pytest.MonkeyPatch.context() as patch:
        # The topics then arrive in parts.
        patch.setattr(table, "PART_SIZE_MAX", 40)
        sharded(story, 2, node_count=1, checkpoint_interval_s=1000.0)
    return root


@pytest.fixture
def run(capsys):
    def run(status, *arguments):
        found = main(list(map(str, arguments)))
        printed = "".join(capsys.readouterr())
        assert found == status, printed
        return printed

    return run


@pytest.mark.parametrize("shard", [0, 1])
@pytest.mark.parametrize("moment", ["early", "late"])
def test_verify_names_the_own_partitions(root, run, moment, shard):
    printed = run(0, "verify", root / moment / str(shard))
    assert f"topic both, partition {1 - shard}" in printed
    assert f"topic both, partition {shard}" not in printed
    assert "in this shard's 1 of 2 partitions" in printed
    assert f"belongs to shard {shard}" in printed


@pytest.mark.parametrize("flag", ["--batches", "--records"])
def test_foreign_partition_is_neither_empty_nor_missing(root, run, flag):
    topic = ("inspect", root / "late/1", flag, "--topic")
    assert "others are on shard 0" in run(0, *topic, "both")
    assert "are on shard 0: look there" in run(1, *topic, "both", "--partition", 1)
    assert "are on shard 0: look there" in run(1, *topic, "default")
    assert run(0, *topic, "empty") == ""
    assert "shard" not in run(1, *topic, "unknown")


def test_checkpoint_shows_the_shards(root, run):
    printed = run(0, "inspect", root / "late/0", "--checkpoint")
    assert re.search(r"topic empty, id \d+: on shard 1", printed)
    assert re.search(
        r"shard 1: cluster \w+, nodes s1n1 at s1n1:8401; \d+ metadata records? pending", printed
    )
    fields = json.loads(run(0, "inspect", root / "late/1", "--json"))
    assert fields["node"]["shard"] == 1
    foreign = [each["name"] for each in fields["checkpoint"]["topics"] if each["mark"] is None]
    assert foreign == ["default", "both:1"]


@pytest.mark.parametrize("shard", [0, 1])
def test_outcome_after_the_checkpoint_is_found(root, run, shard):
    printed = run(0, "inspect", root / "late" / str(shard), "--batches", "--topic", "both")
    assert re.findall("committed|aborted by entry|open", printed) == [
        "committed",
        "aborted by entry",
    ]


@pytest.mark.parametrize("shard", [0, 1])
def test_metadata_records_show_no_keys(root, run, shard):
    printed = "".join(
        run(0, "inspect", root / "late" / str(shard), flag, *form)
        for flag in ("--journal", "--checkpoint")
        for form in ([], ["--json"])
    )
    assert ("obey" if shard else "set user") in printed
    assert "\\x" not in printed
    row = (root / "user").read_bytes()
    for piece in (row[start : start + 9] for start in range(len(row) - 32, len(row) - 9)):
        assert piece.hex() not in printed
        assert base64.b64encode(piece).decode() not in printed


def test_nodes_of_two_shards_are_not_compared(root, run):
    assert "two nodes of one shard" in run(
        1, "verify", "--compare", root / "late/0", root / "late/1"
    )


def test_rejoin_keeps_the_shard(root, run, tmp_path):
    path = shutil.copytree(root / "late/1", tmp_path / "data")
    assert "remove s1n1 --shard 1" in run(0, "cluster", "rejoin", "--data-dir", path, "--yes")
    assert json.loads(run(0, "inspect", path, "--json"))["node"]["shard"] == 1
    (replaced,) = path.glob("backup-*")
    assert "aborted later" in run(0, "inspect", replaced, "--records", "--topic", "both")


@pytest.mark.parametrize("name", ["early/0", "late/0", "late/1"])
def test_open_refuses_a_shard(root, run, tmp_path, name):
    path = shutil.copytree(root / name, tmp_path / "data")
    with pytest.raises(DataDirectoryUnusable, match=f"only shard {name[-1]}"), distlog.open(path):
        pass
    run(0, "verify", path)
