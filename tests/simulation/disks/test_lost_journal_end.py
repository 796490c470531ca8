"""A node does not start without the entries that it had synced a second before its end."""

import asyncio
from random import Random

import pytest

from distlog.cli.offline.remedies import remedy_of
from distlog.cluster.snapshot.offline import force_new_cluster, rejoin
from distlog.errors import CorruptJournal, DiskFailed, StorageFull
from distlog.node.synced_mark import SYNCED_INTERVAL_S
from distlog.offline.stopped_node import survey_directory
from distlog.storage.invariants import Invariant
from distlog.storage.journal.durability import Durability
from distlog.storage.journal.format import file_path
from distlog.storage.journal.recovery import read_operations
from tests.simulation.member_changes import join, remove, upgrade
from tests.support.damage import content, cut, files_of, flipped, torn
from tests.support.partitions import DEFAULT
from tests.support.released import LAST_RELEASE, RELEASES
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, followers, records_of, settled, simulated, wait_for_leader

ONE = ("n1",)
JOURNAL = "data/groups/0/journal"
MARK = "data/groups/0/journal.synced"
NOW = "20260131T120000Z"
# No checkpoint covers the records, so only the mark can reveal their loss.
RARELY_S = 600.0
RECORDS = [b"payment %03d" % number for number in range(10)]
# One interval, and the slowest sync of a simulated disk.
MARKED_S = SYNCED_INTERVAL_S + 0.25


async def write(cluster: SimulatedCluster, wait_s: float = MARKED_S) -> None:
    log = await wait_for_leader(cluster)
    await asyncio.sleep(1.0 + cluster.random.random())
    for record in RECORDS:
        await log.writes.propose_append(DEFAULT, block(record))
    await asyncio.sleep(wait_s)


def lose_from(machine: Machine, record: bytes, damage: str = "cut") -> None:
    """Damage a stopped node's journal at the entry with this record."""
    operations = read_operations(machine.disk, JOURNAL)
    found = next(each for each in operations if record in each.payload)
    path = file_path(JOURNAL, found.file_sequence)
    position = content(machine.disk, path).index(record)
    machine.disk = {
        "cut": lambda: cut(machine.disk, path, position),
        "cut cleanly": lambda: cut(machine.disk, path, found.position),
        "zeros": lambda: torn(machine.disk, path, found.position, b""),
        "bit": lambda: flipped(machine.disk, path, position, 0),
    }[damage]()


async def refused(machine: Machine) -> CorruptJournal:
    with pytest.raises(CorruptJournal) as caught:
        await machine.start()
    machine.kill()
    return caught.value


@pytest.mark.seeds(8, sample=1)
@pytest.mark.parametrize("damage", ["cut", "cut cleanly", "zeros", "bit"])
def test_lost_end_stops_the_start_and_changes_nothing(damage: str, seed: int) -> None:
    async def story(cluster: SimulatedCluster) -> None:
        machine = cluster["n1"]
        await write(cluster)
        machine.crash()
        lose_from(machine, cluster.random.choice(RECORDS), damage)
        before = files_of(machine.disk, "data/groups")
        assert "distlog recover" in str(await refused(machine))
        assert files_of(machine.disk, "data/groups") == before

    simulated(story, ONE, seed, checkpoint_interval_s=RARELY_S)


@run_by(simulated, ONE, checkpoint_interval_s=RARELY_S)
async def test_single_node_follows_the_remedy_of_verify(cluster: SimulatedCluster) -> None:
    machine = cluster["n1"]
    await write(cluster)
    machine.kill()
    assert not survey_directory(machine.disk, "data", deep=True).notes
    lose_from(machine, RECORDS[7])
    survey = survey_directory(machine.disk, "data", deep=True)
    (fault,) = survey.faults
    assert fault.invariant == Invariant.JOURNAL_LATEST
    assert survey.journal is not None
    assert not survey.journal.notes
    assert remedy_of(fault, survey).endswith("recover --force-new-cluster --data-dir data")
    force_new_cluster(machine.disk, "data", random=Random(1), now=NOW)
    assert not survey_directory(machine.disk, "data", deep=True).faults
    await machine.start()
    assert await records_of(await wait_for_leader(cluster)) == RECORDS[:7]


@run_by(simulated, checkpoint_interval_s=RARELY_S)
async def test_member_rejoins_after_a_lost_end(cluster: SimulatedCluster) -> None:
    await write(cluster)
    machine = followers(cluster)[0]
    machine.crash()
    lose_from(machine, RECORDS[-1], "bit")
    await refused(machine)
    rejoin(machine.disk, "data", random=Random(1), now=NOW, progress=lambda _size: None)
    cluster.watch.add(machine.name)
    await remove(cluster, machine.name)
    await join(cluster, machine.name)
    await settled(cluster, len(RECORDS))


@run_by(simulated, ONE, checkpoint_interval_s=RARELY_S, durabilities=(Durability.OS,))
async def test_mark_follows_the_flush_of_durability_os(cluster: SimulatedCluster) -> None:
    machine = cluster["n1"]
    await write(cluster, MARKED_S + 1.0)
    machine.crash()
    lose_from(machine, RECORDS[-1])
    await refused(machine)


@run_by(simulated, ONE, checkpoint_interval_s=RARELY_S)
async def test_mark_rises_on_a_full_disk(cluster: SimulatedCluster) -> None:
    machine = cluster["n1"]
    await write(cluster)
    await (await wait_for_leader(cluster)).writes.propose_append(DEFAULT, block(b"the last"))
    machine.fill_disk(0)
    await asyncio.sleep(MARKED_S)
    machine.crash()
    machine.free_disk()
    lose_from(machine, b"the last")
    await refused(machine)


@run_by(simulated, ONE, checkpoint_interval_s=RARELY_S)
async def test_mark_is_created_when_space_returns(cluster: SimulatedCluster) -> None:
    machine = cluster["n1"]

    def refuse(operation: str, path: str) -> None:
        if (operation, path) == ("write", MARK):
            raise StorageFull(path)

    machine.disk.hook = refuse
    await write(cluster)
    assert not content(machine.disk, MARK)
    machine.disk.hook = None
    await asyncio.sleep(MARKED_S)
    assert content(machine.disk.crash_keeping([]), MARK)


@run_by(simulated, ONE, checkpoint_interval_s=RARELY_S)
async def test_damaged_mark_does_not_stop_the_start(cluster: SimulatedCluster) -> None:
    machine = cluster["n1"]
    await write(cluster)
    machine.crash()
    intact = machine.disk
    for position in range(len(content(intact, MARK))):
        for disk in (flipped(intact, MARK, position, 7), cut(intact, MARK, position)):
            assert not survey_directory(disk, "data", deep=False).faults
    machine.disk = flipped(intact, MARK, 7, 7)
    await machine.start()
    await settled(cluster, len(RECORDS))


@run_by(simulated, ONE)
async def test_idle_node_writes_no_mark(cluster: SimulatedCluster) -> None:
    await write(cluster, 5.0)
    paths: list[str] = []
    cluster["n1"].disk.hook = lambda _operation, path: paths.append(path)
    await asyncio.sleep(5.0)
    assert MARK not in paths


@run_by(simulated, ONE)
async def test_failed_sync_of_the_mark_stops_the_node(cluster: SimulatedCluster) -> None:
    def fail(operation: str, path: str) -> None:
        if (operation, path) == ("sync", MARK):
            raise DiskFailed(path=path, operation=operation, problem="Input/output error")

    cluster["n1"].disk.hook = fail
    await asyncio.sleep(MARKED_S)
    assert "n1 stopped itself: DiskFailed" in cluster.failures.pop()


@pytest.mark.seeds(20, sample=2)
@pytest.mark.parametrize("durability", list(Durability))
def test_power_cuts_never_leave_the_mark_too_high(durability: Durability, seed: int) -> None:
    """The power fails under load, at each operation of the mark in turn."""

    async def story(cluster: SimulatedCluster) -> None:
        machine = cluster["n1"]
        for operation_count in range(1, 6):
            log = await wait_for_leader(cluster)

            def aim(_operation: str, path: str, count: int = operation_count) -> None:
                if path == MARK:
                    machine.crash_within(count)

            machine.disk.hook = aim
            while machine.log is log:
                writing = machine.ask(lambda log: log.writes.propose_append(DEFAULT, block(b"x")))
                await asyncio.gather(writing, return_exceptions=True)
                await asyncio.sleep(0.05 * cluster.random.random())
            await machine.start()
        if durability is Durability.OS:
            # Such a node may lose entries that it has applied.
            cluster.failures[:] = [each for each in cluster.failures if "stopped itself" in each]

    simulated(story, ONE, seed, durabilities=(durability,))


@run_by(simulated, released=("n1", "n2", "n3"))
async def test_mark_survives_the_way_back_and_forward(cluster: SimulatedCluster) -> None:
    machine = cluster["n2"]
    for _ in range(2):
        await upgrade(cluster, "n2")
        await write(cluster)
        assert machine.disk.exists(MARK)
        machine.crash()
        machine.release = RELEASES[LAST_RELEASE]
        await machine.start()
        await asyncio.sleep(3.0)
        await write(cluster)
    await upgrade(cluster, "n2")
    await settled(cluster, 4 * len(RECORDS))
