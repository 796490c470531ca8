"""The commands on the backups of two shards."""

import json
from dataclasses import replace

import pytest

from distlog.backup import upload as upload_module
from distlog.backup.manifest import is_complete, segment_key
from distlog.backup.node_stream import NodeFailed
from distlog.backup.repository import Repository
from distlog.backup.upload import Upload
from distlog.cli.main import main
from distlog.errors import Unreachable
from tests.simulation.backups.instants import Replay, ignore, objects_of
from tests.simulation.shards.backups import instants_of
from tests.simulation.shards.python_clients import any_client
from tests.support.simulated_shards import sharded
from tests.support.stores import store_at


@pytest.fixture(scope="module")
def instants():
    """One instant without shards, and three of two shards.  Only shard 1 gets later records."""
    found = []

    async def story(shards):
        async with any_client(shards) as client:
            await client.produce(b"first")
            found.append(await instants_of(shards))
            await shards.add()
            await client.create_topic("far", shards=[1])
            for _ in range(3):
                await client.produce(b"value", topic="far")
                found.append(await instants_of(shards))

    sharded(story, 1, node_count=1)
    return found


class Backups:
    def __init__(self, path, capsys):
        self._path = path
        self._capsys = capsys
        (path / "store").mkdir()
        self.url = str(path / "store")
        self.repository = Repository(store_at(self.url))

    def take(self, instant, down=None):
        def connect(chosen):
            if down in chosen:
                raise NodeFailed(Unreachable(chosen[down], "it is down"), down)
            self.streams = [Replay(instant[shard]) for shard in chosen]
            return self.streams

        addresses = {each.shard: ["a", "b"] for each in instant}
        if down is not None:
            addresses[down] = ["a", "b"]
        self.upload = Upload(self.repository, ignore)
        return self.upload.from_any(addresses, connect, 0, ignore)

    def run(self, status, *arguments):
        found = main([*arguments, self.url])
        printed = "".join(self._capsys.readouterr())
        assert found == status, printed
        return printed

    def restore(self, status, *flags):
        return self.run(status, "restore", "--data-dir", str(self._path / "data"), *flags)


@pytest.fixture
def backups(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(upload_module, "RETRY_PAUSE_S", 0)
    return Backups(tmp_path, capsys)


def test_backups_go_on_when_a_cluster_gains_a_shard(instants, backups):
    names = [backups.take(each).name for each in instants[:2]]
    assert [each.read_count for each in backups.streams] == [0, 1]
    assert all(each.is_completed for each in backups.streams)
    # A wrong clock does not change the order.
    names.append(backups.take([replace(each, time_ms=1) for each in instants[2]]).name)
    _, *rows = map(str.split, backups.run(0, "backup", "list").splitlines())
    assert [(row[0], row[-1]) for row in rows] == list(zip(names, "122", strict=True))
    pruned = json.loads(backups.run(0, "backup", "prune", "--keep", "1", "--json"))
    assert pruned["removed"] == names[:2]
    assert len([key for key in objects_of(backups.repository.store) if "/0/" in key]) == 2
    assert "intact: 2 shards, 2 topics" in backups.run(0, "backup", "verify")


def test_loss_in_a_data_shard_fails_verify_and_prune(instants, backups):
    backups.take(instants[1])
    manifest = backups.take(instants[2])
    (segment,) = backups.repository.segments(manifest, 1)
    backups.repository.store.delete(segment_key(manifest.cluster_id, segment))
    assert backups.run(1, "backup", "verify").startswith("shard 1: ")
    assert "nothing was deleted" in backups.run(1, "backup", "prune", "--keep", "1")
    assert "LOST: topic far" in backups.restore(0, "--shard", "1", "--skip-damaged")


@pytest.mark.parametrize("down", [0, 1])
def test_backup_without_a_shard_is_incomplete(instants, backups, down):
    complete = backups.take(instants[1])
    backups.take(instants[2], down)
    newest = backups.take(instants[3], down)
    assert list(backups.upload.absent) == [down]
    assert not any(each.is_completed for each in backups.streams)
    assert "1 of 2" in backups.run(0, "backup", "list")
    assert f"MISSING: all of shard {down}" in backups.run(1, "backup", "verify")
    pruned = json.loads(backups.run(0, "backup", "prune", "--keep", "1", "--json"))
    assert pruned["kept"] == [complete.name, newest.name]
    refusal = backups.restore(1, "--shard", str(down))
    assert f"is missing shard {down}" in refusal
    assert f"--backup {complete.name}" in refusal
    assert f"distlog shard replace {down}" in refusal
    saved = ("--shard", str(1 - down))
    assert complete.name in backups.restore(1, *saved)
    assert "then run `distlog shard replace 0`" in backups.restore(0, *saved, "--skip-damaged")


@pytest.mark.parametrize("own_id", [None, "1" * 16])
def test_earlier_backup_mends_a_data_shard(instants, backups, own_id):
    backups.take(instants[1])
    first, further = instants[2]
    ((segment, data),) = further.objects.items()
    damaged = replace(
        further,
        cluster_id=own_id or further.cluster_id,
        objects={segment: data.replace(b"value", b"wrong", 1)},
        damages={segment: "rot"},
    )
    assert is_complete(backups.take([first, damaged]).name)
    backups.run(0, "backup", "verify")


def test_restore_takes_one_shard_and_names_the_others(instants, backups):
    name = backups.take(instants[1]).name
    assert "restore each of them (0, 1)" in backups.restore(1)
    assert "has no shard 2" in backups.restore(1, "--shard", "2")
    printed = backups.restore(0, "--shard", "1", "--topic", "far")
    assert f"--shard 0 --backup {name} --topic=far" in printed
    assert "--bootstrap --shard 1 --first-shard" in printed
    # This directory lacks the shard's other topics.
    assert "shard replace" not in printed


def test_restore_spares_the_running_shards(instants, backups):
    backups.take(instants[1])
    assert "`distlog shard replace 1`" in backups.restore(0, "--shard", "1")


def test_removed_shard_is_not_absent(instants, backups):
    assert is_complete(backups.take(instants[1], down=2).name)
    assert not backups.upload.absent


def test_prune_keeps_the_last_copy_of_an_absent_shard(instants, backups):
    backups.take(instants[1], down=0)
    last_copy = backups.take(instants[2], down=0)
    newest = backups.take(instants[3], down=1)
    pruned = json.loads(backups.run(0, "backup", "prune", "--keep", "1", "--json"))
    assert pruned["kept"] == [last_copy.name, newest.name]
    backups.restore(0, "--shard", "1", "--backup", last_copy.name, "--skip-damaged")
