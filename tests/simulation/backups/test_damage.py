"""Backups of a node with damaged segments, and what becomes of incomplete backups."""

import asyncio
import contextlib
import json
import time
from dataclasses import replace
from random import Random

import pytest

from distlog.backup import upload as upload_module
from distlog.backup.manifest import is_complete, segment_key
from distlog.backup.node_stream import NodeFailed
from distlog.backup.prune import prune
from distlog.backup.repository import Repository
from distlog.backup.restore import Target, restore
from distlog.backup.salvage import missing_offsets
from distlog.backup.upload import Upload
from distlog.base.disk import RealDisk
from distlog.cli.main import main
from distlog.errors import ObjectStoreFailed, Unreachable
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.state.settings import TopicSettings
from distlog.storage.segment_files import INDEX, STORE, SUFFIXES, TABLE, segment_path
from tests.simulation.backups.instants import (
    Instant,
    Replay,
    from_any,
    ignore,
    objects_of,
    records_in,
    take,
)
from tests.simulation.object_store.tiered import SETTINGS, keys
from tests.simulation.short_journals import LIMITS
from tests.support import stories
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.single_fault import SingleFault
from tests.support.stores import store_at
from tests.support.stories import wait_for_leader

# Three values fill a segment.  The earlier instant has 8 records, and the later one 14.  So the
# segment at 6 has grown between them, and the one at 12 is active.
VALUES = dict(enumerate(b"%2d" % number + b"x" * 5000 for number in range(14)))
EARLIER_COUNT = 8


class Node:
    """The files of the topic `events` on a single node, and its object store."""

    def __init__(self, machine, path, store):
        self._machine = machine
        self._path = path
        self.store = store

    def _open(self, base_offset, suffix):
        path = segment_path(self._path, base_offset, suffix)
        return contextlib.closing(self._machine.disk.open(path))

    def flip(self, base_offset, suffix, position):
        with self._open(base_offset, suffix) as file:
            file.write_at(position, [bytes([file.read_at(position, 1)[0] ^ 1])])
            file.sync()

    def cut(self, base_offset, suffix, size):
        with self._open(base_offset, suffix) as file:
            file.truncate(size)
            file.sync()

    def remove(self, *base_offsets, suffixes=SUFFIXES):
        for base_offset in base_offsets:
            for suffix in suffixes:
                self._machine.disk.remove(segment_path(self._path, base_offset, suffix))
        self._machine.disk.sync_directory(self._path)


def instants(damage, *, restarts=True, configs=None, start_offset=0):
    """Return an intact instant, and a later one after damage(node)."""
    found = []
    store = FaultyStore()
    events = TopicPartition("events", 0)

    async def story(cluster):
        log = await wait_for_leader(cluster)
        machine = cluster.machines["n1"]
        options = {}
        if configs is not None:
            options["settings"] = TopicSettings(configs=TIERED.configs.changed(configs.items()))
        await log.admin.create_topic("events", LIMITS, **options)
        for offset, value in VALUES.items():
            if offset == EARLIER_COUNT:
                found.append(await Instant.of_node(log))
            await log.writes.propose_append(events, Block.from_records([value]))
        await log.writes.propose_append(TopicPartition("default", 0), Block.from_records([b"new"]))
        await log.admin.trim_topic(events, start_offset)
        await asyncio.sleep(1)
        await machine.replica.checkpoints.write_last()
        node = Node(machine, log._attachment.partition(events).log.path, store)
        if restarts:
            await machine.stop()
        damage(node)
        if restarts:
            await machine.start()
            # The simulation has noticed the damage, too.
            cluster.failures[:] = [
                each for each in cluster.failures if "lacks a segment" not in each
            ]
        found.append(await Instant.of_node(await wait_for_leader(cluster)))

    stories.simulated(story, names=("n1",), replicated_log=SETTINGS, stores={"n1": store})
    return found


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(upload_module, "RETRY_PAUSE_S", 0)


def back_up(repository, *nodes):
    """Take a backup from nodes that have these instants."""
    streams = []

    def connect(address):
        streams.append(Replay(nodes[int(address)]))
        return streams[-1]

    addresses = [str(number) for number in range(len(nodes))]
    manifest = from_any(Upload(repository, ignore), addresses, connect, 0, ignore)
    assert any(each.is_completed for each in streams) == is_complete(manifest.name)
    return manifest


def missing_after_restore(repository, manifest, path, start_offset=0):
    """Restore a backup.  Return the offsets that it lacks, which it must have named."""
    contents = repository.contents(manifest, 0)
    assert repository.problems(manifest, ignore) == []
    named = [(each.first, each.last) for each in missing_offsets(repository.store, contents)]
    target = Target(RealDisk(), str(path), "n1", skips_damage=not is_complete(manifest.name))
    losses = restore(repository, contents, target, Random(0), ignore).losses
    assert named == [each for loss in losses for each in loss.lost]
    missing = [offset for first, last in named for offset in range(first, last + 1)]
    kept = {at: value for at, value in VALUES.items() if at >= start_offset and at not in missing}
    assert records_in(path) == {"default": {0: b"new"}, "events": kept}
    assert main(["verify", str(path)]) == 0
    return missing


def flip_object(store, key):
    data = bytearray(objects_of(store)[key])
    data[-1] ^= 1
    store.put(key, [bytes(data)])


def cut_object(store, key):
    store.put(key, [objects_of(store)[key][:-6000]])


KEPT = {"configs": {"local.retention.bytes": "-2"}}
# The damage, the options of `instants`, and the missing offsets without and with an earlier backup.
CASES = {
    "short store": (lambda node: node.cut(3, STORE, 6000), {}, [4, 5], []),
    "bad byte": (lambda node: node.flip(0, STORE, 6000), {"restarts": False}, [1], []),
    "bad row": (lambda node: node.flip(3, TABLE, 70), {}, [4], []),
    "bad last row": (lambda node: node.flip(3, TABLE, 130), {}, [5], []),
    "table without its last row": (lambda node: node.cut(3, TABLE, 128), {}, [5], []),
    "no table": (lambda node: node.remove(3, suffixes=[TABLE]), {}, [3, 4, 5], []),
    "no files": (lambda node: node.remove(3), {"restarts": False}, [3, 4, 5], []),
    "first segments gone": (
        lambda node: node.remove(0, 3),
        {"start_offset": 1},
        [1, 2, 3, 4, 5],
        [],
    ),
    "newer segments gone": (lambda node: node.remove(3, 6, 9), {}, [*range(3, 12)], [8, 9, 10, 11]),
    "grown, old byte": (lambda node: node.flip(6, STORE, 100), {}, [6], []),
    "grown, old row": (lambda node: node.flip(6, TABLE, 10), {}, [6], []),
    "grown, short": (lambda node: node.cut(6, STORE, 100), {}, [6, 7, 8], [8]),
    "active": (lambda node: node.flip(12, STORE, 100), {"restarts": False}, [12], [12]),
    "local copy of archived": (lambda node: node.remove(3, 9), KEPT, [], []),
    "table of archived": (lambda node: node.flip(9, TABLE, 10), KEPT, [], []),
    "object gone": (
        lambda node: node.store.delete(keys(node.store)[0]),
        {"configs": {}},
        [0, 1, 2],
        [],
    ),
    "object short": (
        lambda node: cut_object(node.store, keys(node.store)[2]),
        {"configs": {}},
        [7, 8],
        [8],
    ),
    "object rotten": (
        lambda node: flip_object(node.store, keys(node.store)[3]),
        {"configs": {}},
        [11],
        [11],
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("case", CASES)
def test_damage_costs_only_what_no_copy_has(case, store_url, tmp_path):
    damage, options, *expected = CASES[case]
    earlier, later = instants(damage, **options)
    alone = Repository(FaultyStore())
    after = Repository(store_at(store_url))
    back_up(after, earlier)
    for number, repository in enumerate((alone, after)):
        manifest = back_up(repository, later)
        start_offset = options.get("start_offset", 0)
        missing = missing_after_restore(repository, manifest, tmp_path / str(number), start_offset)
        assert missing == expected[number]
        assert is_complete(manifest.name) == (not missing)


@pytest.mark.seeds(60, sample=2)
def test_random_damage_is_named_exactly(seed, tmp_path):
    random = Random(seed)

    def damage(node):
        for base_offset in random.sample([0, 3, 6, 9], random.randint(1, 4)):
            suffix, size = random.choice([(STORE, 15_000), (TABLE, 192), (INDEX, 48)])
            match random.randrange(4):
                case 0:
                    node.remove(base_offset, suffixes=random.choice([SUFFIXES, [suffix]]))
                case 1:
                    node.cut(base_offset, suffix, random.randrange(0, size, random.choice([1, 64])))
                case _:
                    node.flip(base_offset, suffix, random.randrange(size))

    earlier, later = instants(damage)
    repository = Repository(FaultyStore())
    if has_earlier := random.random() < 0.6:
        back_up(repository, earlier)
    missing = missing_after_restore(repository, back_up(repository, later), tmp_path / "d")
    assert not has_earlier or all(offset >= EARLIER_COUNT for offset in missing)


def test_nodes_with_different_damage_give_a_complete_backup(tmp_path):
    first = instants(lambda node: node.remove(0, 9))[1]
    second = instants(lambda node: node.remove(3, 6))[1]
    repository = Repository(FaultyStore())
    manifest = back_up(repository, first, second)
    assert is_complete(manifest.name)
    assert missing_after_restore(repository, manifest, tmp_path / "d") == []


@pytest.mark.parametrize("operation", ["put", "get"])
def test_one_bad_transfer_is_not_blamed_on_the_node(damaged, operation):
    def run(fault):
        repository = Repository(FaultyStore())
        manifest = take(fault.in_store(repository.store), damaged[0])
        assert repository.problems(manifest, ignore) == []
        return segment_key(manifest.cluster_id, repository.segments(manifest, 0)[0])

    counted = SingleFault()
    key = run(counted)
    run(SingleFault(counted.calls.index((operation, key)), "damaged"))


def test_one_bad_read_of_a_copy_makes_no_backup_incomplete():
    # This segment has grown, so only the earlier backup and the node together have all of it.
    earlier, later = instants(lambda node: node.flip(6, STORE, 100))
    (copy,) = [each for each in earlier.objects if each.listing.base_offset == 6]

    def run(fault):
        store = FaultyStore()
        take(store, earlier)
        return Upload(Repository(fault.in_store(store)), ignore).take(Replay(later), repaired=[0])

    counted = SingleFault()
    run(counted)
    read = ("get", segment_key(earlier.cluster_id, copy))
    numbers = [number for number, call in enumerate(counted.calls) if call == read]
    assert numbers
    for number in numbers:
        fault = SingleFault(number, "damaged")
        # The command may fail and name the store.
        with contextlib.suppress(ObjectStoreFailed):
            assert is_complete(run(fault).name), fault


def test_node_that_is_down_does_not_stop_the_backup(damaged):
    def connect(address):
        if address == "down":
            raise NodeFailed(Unreachable(address, "refused"))
        return Replay(damaged[1])

    upload = Upload(Repository(FaultyStore()), ignore)
    assert not is_complete(from_any(upload, ["up", "down"], connect, 0, ignore).name)


FORMER_ID = "f" * 16


def test_backup_of_a_former_cluster_mends_a_segment(tmp_path):
    def damage(node):
        node.flip(3, STORE, 6000)
        # This segment has grown since.
        node.flip(6, STORE, 100)

    earlier, later = instants(damage)
    repository = Repository(FaultyStore())
    back_up(repository, replace(earlier, cluster_id=FORMER_ID))
    manifest = back_up(repository, later)
    assert is_complete(manifest.name)
    assert prune(repository, 0, cluster_id=FORMER_ID, now=time.time).removed
    assert missing_after_restore(repository, manifest, tmp_path / "d") == []


def test_unreadable_backup_of_another_cluster_stops_nothing(damaged):
    def deny(_operation, key):
        if key.startswith(f"backups/{FORMER_ID}/"):
            raise ObjectStoreFailed(store.url, "credentials", "AccessDenied")

    store = FaultyStore()
    back_up(Repository(store), replace(damaged[2], cluster_id=FORMER_ID))
    store.hook = deny
    assert not is_complete(back_up(Repository(store), damaged[1]).name)


@pytest.mark.parametrize("is_of_former_cluster", [False, True])
def test_copy_from_another_history_is_not_used(is_of_former_cluster, monkeypatch, tmp_path):
    with monkeypatch.context() as patch:
        patch.setitem(VALUES, 3, b"no" + b"x" * 5000)
        other, _ = instants(ignore)
    _, later = instants(lambda node: node.flip(3, STORE, 6000))
    assert other.cluster_id == later.cluster_id
    repository = Repository(FaultyStore())
    back_up(repository, replace(other, cluster_id=FORMER_ID) if is_of_former_cluster else other)
    assert missing_after_restore(repository, back_up(repository, later), tmp_path / "d") == [4]


@pytest.fixture(scope="module")
def damaged():
    """An intact instant, one that lacks the offsets 9 to 11 and 12, and the same one intact."""

    def damage(node):
        node.remove(9)
        node.flip(12, STORE, 100)

    now_ms = time.time_ns() // 1_000_000
    earlier, later = instants(damage, restarts=False)
    repaired = instants(ignore, restarts=False)[1]
    return (
        replace(earlier, time_ms=now_ms - 7_200_000),
        replace(later, time_ms=now_ms - 1000),
        replace(repaired, time_ms=now_ms),
    )


def test_commands_know_an_incomplete_backup(damaged, store_url, tmp_path, capsys):
    repository = Repository(store_at(store_url))
    complete, incomplete = (back_up(repository, each).name for each in damaged[:2])
    assert main(["backup", "list", store_url, "--max-age", "3h", "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)["backups"]
    assert [each["is_complete"] for each in listed] == [True, False]
    assert main(["backup", "list", store_url, "--max-age", "1h"]) == 1
    assert "no complete backup is younger than 1h" in capsys.readouterr().err
    assert main(["backup", "verify", store_url, "--backup", incomplete]) == 1
    assert "MISSING: topic events, partition 0, offsets 9 to 12" in capsys.readouterr().out
    command = ["restore", store_url, "--data-dir", str(tmp_path / "d")]
    assert main(command) == 1
    assert f"--skip-damaged, or the newest complete backup with --backup {complete}" in (
        capsys.readouterr().err
    )
    assert not (tmp_path / "d").exists()
    assert main([*command, "--skip-damaged"]) == 0
    assert "LOST: topic events, partition 0, offsets 9 to 12" in capsys.readouterr().out
    contents = repository.contents(repository.choose(None), 0)
    flip_object(repository.store, contents.key_of(max(contents.remains)))
    assert main(["backup", "verify", store_url]) == 1
    assert "its checksum is wrong (topic events" in capsys.readouterr().out


def test_incomplete_backups_displace_only_each_other(damaged, tmp_path):
    earlier, later, repaired = damaged
    repository = Repository(FaultyStore())
    complete = back_up(repository, earlier)
    older, newer = (back_up(repository, replace(later, time_ms=later.time_ms + n)) for n in (0, 1))
    pruned = prune(repository, 1, now=time.time)
    assert (pruned.removed, pruned.kept) == ([older.name], [complete.name, newer.name])
    assert repository.problems(complete, ignore) == []
    assert missing_after_restore(repository, newer, tmp_path / "d") == [9, 10, 11, 12]
    # The next backup does not mistake the remains for the segments, and no trace of them stays.
    assert is_complete(back_up(repository, repaired).name)
    assert prune(repository, 1, now=time.time).removed == [complete.name, newer.name]
    back_up(fresh := Repository(FaultyStore()), repaired)
    assert objects_of(repository.store) == objects_of(fresh.store)
