"""Opens a voter's journal as a power cut would leave it."""

from distlog.storage.journal.durability import Durability
from distlog.storage.journal.journal import Journal
from tests.support.journal_history import DIRECTORY, sync
from tests.support.simulated_disk import SimulatedDisk


def open_journal(disk: SimulatedDisk, file_size_max: int = 64 << 20) -> Journal:
    """Return a journal that has begun its file, with entry 1."""
    journal = Journal.open(disk, DIRECTORY, file_size_max=file_size_max, durability=Durability.OS)
    journal.append(b"begins the file", 1, 1)
    sync(journal)
    return journal


def after_power_cut(disk: SimulatedDisk) -> Journal:
    """Open the journal after losing all unsynced writes."""
    return Journal.open(disk.crash_keeping([]), DIRECTORY)
