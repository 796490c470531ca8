"""Small journal writes run on the event loop, and leave the sync to the kernel or a worker."""

from random import Random

import pytest

from distlog.errors import StorageFull
from distlog.storage.journal.journal import LOOP_WRITE_MAX, Journal, SyncTicket
from tests.support.journal_history import DIRECTORY, sync
from tests.support.simulated_disk import SimulatedDisk


def begin(journal: Journal) -> SyncTicket:
    ticket = journal.begin_sync()
    assert ticket is not None
    return ticket


def test_small_write_runs_on_loop_without_sync() -> None:
    disk = SimulatedDisk()
    twin = SimulatedDisk()
    for each, by_loop in ((disk, True), (twin, False)):
        journal = Journal.open(each, DIRECTORY)
        journal.append(b"begins the file", 1, 1)
        ticket = begin(journal)
        assert ticket.write is None, "a new file takes several syncs, in their order"
        ticket.run()
        journal.finish_sync(ticket)
        for raft_index, payload in enumerate((b"small", bytes(5000), b"another"), 2):
            journal.append(payload, raft_index, 1)
        ticket = begin(journal)
        assert ticket.write is not None
        if by_loop:
            file = ticket.write()
            assert Journal.open(each.crash(Random(1)), DIRECTORY).last_index < 4
            file.sync()
        else:
            ticket.run()
        journal.finish_sync(ticket)
        journal.append(bytes(LOOP_WRITE_MAX), 5, 1)
        ticket = begin(journal)
        assert ticket.write is None, "what is large would hold up the loop"
    (path,) = [f"{DIRECTORY}/{name}" for name in disk.list_directory(DIRECTORY)]
    found = [each.open(path, writable=False).read_at(0, 1 << 20) for each in (disk, twin)]
    assert found[0] == found[1]


def test_loop_write_is_retried_after_full_disk() -> None:
    disk = SimulatedDisk(capacity=8000)
    journal = Journal.open(disk, DIRECTORY)
    journal.append(b"first", 1, 1)
    sync(journal)
    journal.append(bytes(9000), 2, 1)
    ticket = begin(journal)
    assert ticket.write is not None
    with pytest.raises(StorageFull):
        ticket.write()
    disk.capacity = 1 << 20
    ticket.write().sync()
    journal.finish_sync(ticket)
    assert Journal.open(disk.kill(), DIRECTORY).entries(2, 3) == [(bytes(9000), 2, 1)]
