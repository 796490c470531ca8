"""Fails each call of the store in turn, during a backup, a prune and a restore.

CI runs a seeded share of the faults.
"""

import asyncio
import contextlib
import shutil
import time
from pathlib import Path
from random import Random

import pytest

from distlog.backup.leases import LEASE_S
from distlog.backup.manifest import Manifest, manifest_key
from distlog.backup.prune import prune
from distlog.backup.repository import Repository
from distlog.backup.restore import Target, restore
from distlog.backup.upload import Upload
from distlog.base.disk import RealDisk
from distlog.errors import DistlogError
from tests.simulation.backups.instants import Instant, Replay, ignore, objects_of, records_in, take
from tests.simulation.object_store.tiered import EVENTS, SETTLE_S, VALUE, created, put, simulated
from tests.support.faulty_store import FaultyStore
from tests.support.single_fault import Killed, SingleFault
from tests.support.stores import store_at

LEVELS = ("store", "system")
# The offsets of each instant.  Each of them has an object that no other one needs.
OFFSETS = (range(4), range(3, 7), range(6, 10), range(6, 13))


class World:
    """A directory with the backups of the first three instants."""

    def __init__(self, directory):
        self.instants = []
        simulated(self._story, FaultyStore())
        self._original, self.root, self._scratch = (
            directory / each for each in ("original", "run", "scratch")
        )
        (self._original / "history").mkdir(parents=True)
        (self._original / "backups").mkdir()
        store = store_at(str(self._original / "backups"))
        self.names = [take(store, each).name for each in self.instants[:3]]
        self.repository = Repository(store_at(str(self.root / "backups")))
        self.history = store_at(str(self.root / "history"))
        self.data = directory / "data"
        self._restored = set()

    async def _story(self, cluster):
        log = await created(cluster)
        for offsets in OFFSETS:
            await put(log, *range(log.reads.extent(EVENTS).high_watermark, offsets.stop))
            await log.admin.trim_topic(EVENTS, offsets.start)
            await asyncio.sleep(SETTLE_S)
            self.instants.append(await Instant.of_node(log))

    def run(self, command, level, fault):
        """Run command(repository, history) on a fresh copy.

        Return its result; None if it has failed.
        """
        for path in (self.root, self.data):
            shutil.rmtree(path, ignore_errors=True)
        shutil.copytree(self._original, self.root)
        with contextlib.suppress(DistlogError, Killed):
            if level == "store":
                return command(
                    Repository(fault.in_store(self.repository.store)), fault.in_store(self.history)
                )
            with fault.in_system_calls(self.root):
                return command(self.repository, self.history)
        return None

    def each_run(self, command, level, random, step):
        """Yield each fault, and the command's result with it."""
        counted = SingleFault()
        assert self.run(command, level, counted)
        for fault in counted.each(random, step):
            yield fault, self.run(command, level, fault)

    def check(self, fault, *names):
        """Assert that these backups are listed, and that each listed backup restores completely."""
        found = self.repository.manifests(self.instants[0].cluster_id)
        assert found.keys() >= set(names), fault
        for manifest in found.values():
            assert isinstance(manifest, Manifest), fault
            assert self.repository.problems(manifest, ignore) == [], f"a backup is broken: {fault}"
            # A backup without problems has the same bytes in every run.
            if manifest.name not in self._restored:
                path = self._scratch / manifest.name
                contents = self.repository.contents(manifest, 0)
                restore(
                    self.repository,
                    contents,
                    Target(RealDisk(), str(path), "n1"),
                    Random(0),
                    ignore,
                )
                number = [each.raft_index for each in self.instants].index(
                    manifest.saved[0].raft_index
                )
                assert records_in(path)["events"] == dict.fromkeys(OFFSETS[number], VALUE)
                self._restored.add(manifest.name)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    return World(tmp_path_factory.mktemp("faults"))


@pytest.fixture
def step(request, level):
    return 1 if request.config.getoption("--full-counts") else {"store": 6, "system": 60}[level]


def later():
    """Return a time at which the lease of a killed command has expired."""
    return time.time() + LEASE_S + 1


@pytest.mark.sampled
@pytest.mark.seeds(1)
@pytest.mark.parametrize("level", LEVELS)
def test_backup(world, level, step, seed):
    def back_up(repository, _):
        return take(repository.store, world.instants[3])

    for fault, manifest in world.each_run(back_up, level, Random(seed), step):
        world.check(fault, *world.names, *([manifest.name] if manifest else []))
        again = Upload(world.repository, ignore, later).take(Replay(world.instants[3]))
        world.check(fault, *world.names, again.name)


@pytest.mark.seeds(1)
@pytest.mark.parametrize("level", LEVELS)
def test_prune(world, level, step, seed):
    def keep_two(repository, _):
        return prune(repository, 2, now=time.time)

    world.run(keep_two, level, SingleFault())
    left = objects_of(world.repository.store)
    for fault, pruned in world.each_run(keep_two, level, Random(seed), max(1, step // 3)):
        world.check(fault, *world.names[1:], *(pruned.kept if pruned else ()))
        assert prune(world.repository, 2, now=later).problems == [], fault
        found = objects_of(world.repository.store)
        assert {key: data for key, data in found.items() if "/leases/" not in key} == left, fault


@pytest.mark.sampled
@pytest.mark.seeds(1)
@pytest.mark.parametrize("skips_damage", [False, True])
@pytest.mark.parametrize("level", LEVELS)
def test_restore(world, level, skips_damage, step, seed):
    """With or without --skip-damaged, a passing fault must cost no record."""

    def restore_newest(repository, history):
        contents = repository.contents(repository.choose(None), 0)
        target = Target(RealDisk(), str(world.data), "n1", history, skips_damage=skips_damage)
        return restore(repository, contents, target, Random(0), ignore)

    def result():
        # Nodes sweep the remains of interrupted uploads.
        history = {
            key: data for key, data in objects_of(world.history).items() if "partial" not in key
        }
        return history, {each: each.read_bytes() for each in world.data.rglob("*.log")}

    world.run(restore_newest, level, SingleFault())
    expected = result()
    backups = objects_of(world.repository.store)
    assert all(expected)
    for fault, restored in world.each_run(restore_newest, level, Random(seed), step):
        assert (restored or restore_newest(world.repository, world.history)).losses == (), fault
        assert (result(), objects_of(world.repository.store)) == (expected, backups), fault


def test_finds_a_prune_that_takes_an_error_for_absence(world, monkeypatch):
    listed = Repository._listed

    def listed_if_found(repository):
        paths = {name: Path(repository.store.url, manifest_key(name)) for name in world.names}
        # `exists` answers False after any error.
        return {name: size for name, size in listed(repository).items() if paths[name].exists()}

    def run_prune(repository, _):
        return prune(repository, 2, now=time.time)

    def run_all():
        counted = SingleFault()
        world.run(run_prune, "system", counted)
        for fault in counted.each(Random(0), kinds=("error",)):
            call, path = counted.calls[fault.number]
            if fault.kind == "error" and call == "stat" and "/manifests/" in path:
                world.run(run_prune, "system", fault)
                world.check(fault, *world.names[1:])

    monkeypatch.setattr(Repository, "_listed", listed_if_found)
    with pytest.raises(AssertionError, match=r"a backup is broken: error at call \d+: \[\('stat'"):
        run_all()
