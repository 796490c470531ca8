"""The crash matrices of a node's files detect code that omits a sync or reorders steps."""

from collections import deque
from collections.abc import Callable
from typing import Any

import pytest

from distlog.base.disk import Disk, DiskFile
from distlog.errors import CorruptBatch, DiskFailed
from distlog.storage.journal.journal import Journal, JournalWriter, Write
from tests.crash.faulty_disks import NoDirectorySync, NoRewrite, NoSync, planted
from tests.crash.node.crashes import cut_node, fail_every_sync
from tests.crash.node.journal_life import Life as JournalLife
from tests.crash.node.journal_life import UnsyncedLife, cut_journal
from tests.crash.node.node_life import Life as NodeLife
from tests.support.crash_tally import CrashTally
from tests.support.damage import READING
from tests.support.simulated_disk import SimulatedDisk


class EagerWriter(JournalWriter):
    """Starts a file before the previous one is synced, as if one final sync were enough."""

    def write(self, writes: deque[Write], syncs: bool, is_unsynced: bool) -> None:
        touched: list[DiskFile] = []
        while writes:
            write = writes.popleft()
            if write.position == 0:
                self._file = self._disk.open(write.path, create=True)
                self._disk.sync_directory(self._directory)
            self.file.write_at(write.position, write.parts)
            touched.append(self.file)
        for file in reversed(touched):
            file.sync()


class EagerJournal(Journal):
    def __init__(self, disk: Disk, directory: str, *limits: Any) -> None:
        super().__init__(disk, directory, *limits)
        self._writer = EagerWriter(disk, directory, filled_size_max=0)


class ForgetfulWriter(JournalWriter):
    """Starts a file and ignores unsynced writes to the previous one."""

    def write(self, writes: deque[Write], syncs: bool, is_unsynced: bool) -> None:
        super().write(writes, syncs, False)


class ForgetfulJournal(Journal):
    def __init__(self, disk: Disk, directory: str, *limits: Any) -> None:
        super().__init__(disk, directory, *limits)
        self._writer = ForgetfulWriter(disk, directory, filled_size_max=0)


class CarelessJournal(Journal):
    """Treats a term and a vote as durable once they are written."""

    @property
    def must_sync(self) -> bool:
        return any(batch.position == 0 for batch in self.queue)


JOURNAL_FAULTS = {
    "the journal is never synced": planted(NoSync, lambda path: path.endswith(".journal")),
    "the name of a new journal file is not synced": planted(
        NoDirectorySync, lambda path: path.endswith("/journal")
    ),
}

NODE_FAULTS = {
    "a checkpoint is renamed without being synced": planted(
        NoSync, lambda path: path.endswith("/checkpoint.new")
    ),
    "the directory is not synced after a checkpoint's rename": planted(
        NoDirectorySync, lambda path: path.endswith("/groups/0")
    ),
    "the logs are never synced": planted(
        NoSync, lambda path: "/topics/" in path and not path.endswith("/synced")
    ),
    "the names in a log's directory are not synced": planted(
        NoDirectorySync, lambda path: "/topics/" in path
    ),
    "node.json is renamed without being synced": planted(
        NoSync, lambda path: path.endswith("/node.json.tmp")
    ),
    "the names of the data directory are not synced": planted(
        NoDirectorySync, lambda path: path == "/node"
    ),
}


@pytest.mark.parametrize("fault", JOURNAL_FAULTS)
def test_planted_journal_fault_is_found(fault: str, tally: CrashTally) -> None:
    with pytest.raises(AssertionError):
        cut_journals(lambda: JournalLife(JOURNAL_FAULTS[fault]))
    tally.count("journal", "planted faults found")


def cut_journals(begin: Callable[[], JournalLife]) -> None:
    for seed in range(10):
        cut_journal(begin(), seed, full=False)


@pytest.mark.sampled
@pytest.mark.parametrize("fault", NODE_FAULTS)
def test_planted_node_fault_is_found(fault: str, tally: CrashTally) -> None:
    with pytest.raises(AssertionError):
        cut_node(NodeLife(NODE_FAULTS[fault]), 0, full=False)
    tally.count("data directory", "planted faults found")


ORDERS = {
    "the journal forgets before the checkpoint is durable": (
        "sync_logs",
        "compact",
        "write",
        "remove_files",
    ),
    "files go before the checkpoint is durable": ("sync_logs", "remove_files", "write", "compact"),
    "the checkpoint is written before the logs are synced": (
        "write",
        "sync_logs",
        "remove_files",
        "compact",
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("order", ORDERS)
def test_reordered_checkpoint_steps_are_found(order: str, tally: CrashTally) -> None:
    life = NodeLife()
    life.checkpoint_steps = ORDERS[order]
    with pytest.raises((AssertionError, CorruptBatch)):
        cut_node(life, 0, full=False)
    tally.count("data directory", "planted faults found")


def test_early_journal_roll_is_found(tally: CrashTally) -> None:
    with pytest.raises(AssertionError):
        cut_journals(lambda: JournalLife(kind=EagerJournal))
    tally.count("journal", "planted faults found")


@pytest.mark.parametrize("kind", [ForgetfulJournal, CarelessJournal])
def test_missing_syncs_in_os_mode_are_found(kind: type[Journal], tally: CrashTally) -> None:
    with pytest.raises(AssertionError):
        cut_journals(lambda: UnsyncedLife(kind))
    tally.count("journal", "planted faults found")


def test_trusting_page_cache_at_start_is_found(tally: CrashTally) -> None:
    fail_every_sync(JournalLife, 1, (DiskFailed,))
    with pytest.raises(AssertionError):
        fail_every_sync(lambda: JournalLife(NoRewrite), 1, (DiskFailed,))
    tally.count("journal", "planted faults found")


def test_missing_sync_after_kill_is_found(tally: CrashTally) -> None:
    life = NodeLife()
    # The first run is correct; only the restart has the fault.

    def kill(operation: str, path: str) -> None:
        if operation not in READING:
            life.check(life.disk.kill())

    def through(disk: SimulatedDisk) -> Disk:
        return disk if disk is life.disk else NoDirectorySync(disk, lambda path: True)

    life.through = through
    with pytest.raises(AssertionError):
        life.live(0, kill)
    tally.count("data directory", "planted faults found")
