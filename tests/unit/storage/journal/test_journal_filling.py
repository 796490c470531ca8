"""Small writes of the journal replace zeros that were filled ahead."""

from random import Random

import pytest

from distlog.base.disk import BLOCK_SIZE
from distlog.base.reserve import Reserve, ReservedDisk
from distlog.errors import CorruptJournal, StorageFull
from distlog.storage.journal.format import file_path, operation_size
from distlog.storage.journal.journal import FILL_SIZE_MAX, Journal, read_operations
from tests.support.journal_history import DIRECTORY, History, run_ticket, state, sync
from tests.support.simulated_disk import SimulatedDisk

FIRST_FILE = file_path(DIRECTORY, 1)


def write(journal: Journal, *sizes: int) -> None:
    for size in sizes:
        journal.append(b"x" * size, journal.last_index + 1, 1)
        sync(journal)


def filled(*sizes: int) -> tuple[SimulatedDisk, Journal]:
    disk = SimulatedDisk()
    journal = Journal.open(disk, DIRECTORY, fills_ahead=True)
    write(journal, *sizes)
    return disk, journal


def zero_count(disk: SimulatedDisk) -> int:
    operations = read_operations(disk, DIRECTORY)
    return disk.size_of(FIRST_FILE) - sum(operation_size(len(each.payload)) for each in operations)


def test_few_small_writes_grow_the_file() -> None:
    disk, journal = filled()
    sizes = set()
    for _ in range(1000):
        write(journal, 200)
        sizes.add(disk.size_of(FIRST_FILE))
    assert len(sizes) <= 7


def test_zeros_are_written_and_share_the_sync() -> None:
    disk, journal = filled(100)
    operations = []
    disk.hook = lambda operation, _: operations.append(operation)
    write(journal, 5000, 100)
    assert operations == ["write", "reserve", "write", "sync", "write", "sync"]


def test_zeros_are_limited() -> None:
    disk, journal = filled(100)
    assert journal.size == BLOCK_SIZE
    write(journal, *[16_000] * 70)
    assert 0 < zero_count(disk) <= FILL_SIZE_MAX + BLOCK_SIZE


def test_large_writes_pay_for_no_zeros() -> None:
    disk, journal = filled(*[1000] * 50)
    for _ in range(3):
        write(journal, 100_000)
        assert zero_count(disk) == 0
        write(journal, 100)
        assert zero_count(disk) < 2 * BLOCK_SIZE


@pytest.mark.seeds(8)
def test_size_counts_the_zeros(seed: int) -> None:
    random = Random(seed)
    disk = SimulatedDisk()
    journal = Journal.open(disk, DIRECTORY, file_size_max=50_000, fills_ahead=True)
    for _ in range(60):
        journal.append(b"in the same ticket", journal.last_index + 1, 1)
        if random.random() < 0.1:
            journal.roll()
        write(journal, random.choice((10, 3000, 20_000)))
        if random.random() < 0.1 and (remove := journal.compact(journal.last_index)):
            remove()
        assert journal.size == disk.used
    assert Journal.open(disk.kill(), DIRECTORY).size == journal.size


def test_zeros_leave_the_reserve_alone() -> None:
    disk = SimulatedDisk()
    reserve = Reserve(disk, "/reserve", 1 << 20)
    journal = Journal.open(ReservedDisk(disk, reserve), DIRECTORY, fills_ahead=True)
    disk.capacity = disk.used + 6000
    write(journal, 5000)
    assert reserve.is_intact
    write(journal, 5000)
    assert not reserve.is_intact
    # The reserve needs the space that becomes free.
    disk.capacity += 100_000
    write(journal, 5000)
    assert zero_count(disk) == 0
    assert journal.size == disk.size_of(FIRST_FILE)


@pytest.mark.seeds(100, sample=4)
def test_power_cut_on_full_disk_loses_nothing_durable(seed: int) -> None:
    random = Random(seed)
    disk, journal = filled()
    history = History(journal)

    def cut_or_refuse(operation: str, path: str) -> None:
        recovered = Journal.open(disk.crash(random), DIRECTORY)
        history.check_recovered(recovered, durable_sequence=journal.durable_sequence)
        # A file system that copies on write may also refuse a write into allocated space.
        if operation in ("write", "reserve") and random.random() < 0.3:
            raise StorageFull(path)

    for _ in range(15):
        if random.random() < 0.2:
            journal.roll()
        history.append(random.randbytes(random.choice((8, 3000, 5000, 17_000))))
        ticket = journal.begin_sync()
        assert ticket is not None
        # This entry gets its position before the ticket writes zeros there.
        history.append(random.randbytes(50))
        disk.hook = cut_or_refuse
        try:
            run_ticket(ticket)
        except StorageFull:
            disk.hook = None
            run_ticket(ticket)
        journal.finish_sync(ticket)
    disk.hook = None
    history.sync()
    recovered = Journal.open(disk.crash_keeping([]), DIRECTORY)
    assert state(recovered) == history.now
    assert recovered.size == journal.size


def test_recovery_does_not_mention_zeros() -> None:
    disk, journal = filled(100, 5000)
    recovered = Journal.open(disk.kill(), DIRECTORY)
    assert state(recovered) == state(journal)
    assert recovered.recovery == []


@pytest.mark.parametrize("size", [100, 2 << 20])
def test_recovery_finds_proof_behind_zeros(size: int) -> None:
    disk, _ = filled(100, size, 100)
    *_, lost, last = read_operations(disk, DIRECTORY)
    disk.open(FIRST_FILE).write_at(lost.position, [bytes(last.position - lost.position)])
    with pytest.raises(CorruptJournal, match="which was durable"):
        Journal.open(disk, DIRECTORY)


def test_only_checkpoint_reveals_zeroed_last_operation() -> None:
    disk, _ = filled(100, 100)
    *_, last = read_operations(disk, DIRECTORY)
    disk.open(FIRST_FILE).write_at(last.position, [bytes(operation_size(100))])
    with pytest.raises(CorruptJournal, match="which was durable"):
        Journal.open(disk, DIRECTORY, known_durable_sequence=last.sequence)
    assert Journal.open(disk, DIRECTORY).sequence == last.sequence - 1
