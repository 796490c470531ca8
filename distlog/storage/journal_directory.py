"""A directory for the journal outside the data directory (`--journal-dir`).

This module also checks that a journal directory and a data directory belong together.

    LOCK           held by the process that uses the directory
    journal.json   the pairing.  The data directory has a copy
    journal/       the journal's files: entries, term and vote
    reserve        space on this disk for the entries that the node has accepted

A node that starts without its latest journal forgets votes and acknowledged entries.  So the
pairing has a generation, which rises at each start and each orderly stop: first in the journal
directory, then in the data directory.  After any crash the journal directory therefore has the data
directory's generation or the next one.  Any other difference means that one of the two directories
is an older copy.  Within a generation, the checkpoint and the mark `journal.synced` say which
operations the journal must have.

Generation 0 means that no node uses this journal: a move has not finished.
Only such a journal is ever overwritten.
"""

import json
from dataclasses import asdict, dataclass, replace

import msgspec

from distlog.base.disk import Disk, DiskLock
from distlog.errors import DataDirectoryInUse, JournalDirectoryUnusable, StorageFull
from distlog.storage.journal.format import sequence_of_name
from distlog.storage.whole_files import (
    BACKUP_PREFIX,
    CHECKSUM_KEY,
    FORMAT_NAME,
    LOCK_NAME,
    RESERVE_NAME,
    TEMPORARY,
    copy_file,
    empty_reserve,
    json_checksum,
    move,
    read_small,
    replace_json,
)

PAIRING_NAME = "journal.json"
FILES_NAME = "journal"
# Besides backups, a directory with only these names counts as empty.
LEFTOVERS = frozenset({LOCK_NAME, RESERVE_NAME, PAIRING_NAME + TEMPORARY, "lost+found"})
IF_LOST = (
    "If the journal is lost, run `distlog cluster rejoin`; if no other node has the records, "
    "`distlog recover --force-new-cluster --without-journal`"
)


@dataclass(frozen=True, slots=True)
class Pairing:
    """The content of journal.json."""

    # Random, hexadecimal; drawn whenever the journal leaves the data directory.
    journal_id: str
    node_id: str
    directory_id: str
    # The last known real paths of both directories.
    # Only the ids decide whether two belong together.
    data_dir: str
    journal_dir: str
    generation: int = 0
    # The journal's last durable operation when the generation began.
    sequence: int = 0

    def write(self, disk: Disk, directory: str) -> None:
        """Write the pairing to a directory.  Blocks; durable on return."""
        replace_json(disk, directory, PAIRING_NAME, asdict(self))


def read_pairing(disk: Disk, directory: str) -> Pairing | None:
    """Return the pairing in a directory; None if it has none.

    Raises ValueError if the file is damaged.
    """
    path = f"{directory}/{PAIRING_NAME}"
    if not disk.exists(path):
        return None
    try:
        values = json.loads(read_small(disk, path))
        if not isinstance(values, dict) or values.pop(CHECKSUM_KEY, None) != json_checksum(values):
            raise ValueError("its checksum is wrong")
        return msgspec.convert(values, Pairing)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ValueError(f"{PAIRING_NAME} is damaged ({error})") from error


def examine(disk: Disk, path: str, data_path: str) -> Pairing | None:
    """Return the pairing in the journal directory `path`; None if it is empty or missing.

    Changes nothing.  Raises JournalDirectoryUnusable if `path` cannot be a journal directory for
    `data_path`, whichever node they belong to.
    """
    real = disk.real_path(path).rstrip("/") + "/"
    data = disk.real_path(data_path).rstrip("/") + "/"
    if real.startswith(data) or data.startswith(real):
        problem = (
            f"it overlaps the data directory {data_path}: name two directories of which neither "
            "contains the other"
        )
        raise JournalDirectoryUnusable(path, problem)
    if not disk.exists(path):
        return None
    if not disk.is_directory(path):
        raise JournalDirectoryUnusable(path, "it is not a directory: name one")
    names = set(disk.list_directory(path)) - LEFTOVERS
    if FORMAT_NAME in names:
        problem = "it is a data directory: check whether --data-dir and --journal-dir are swapped"
        raise JournalDirectoryUnusable(path, problem)
    try:
        pairing = read_pairing(disk, path)
    except ValueError as error:
        problem = (
            f"its {error}: replace it by the one in the data directory, if you are sure that this "
            f"is the latest journal. {IF_LOST}"
        )
        raise JournalDirectoryUnusable(path, problem) from error
    if pairing is None and not all(name.startswith(BACKUP_PREFIX) for name in names):
        problem = (
            f"it is not empty and has no {PAIRING_NAME}: name the node's journal directory, or an "
            "empty one for a new node"
        )
        raise JournalDirectoryUnusable(path, problem)
    return pairing


def require_empty(disk: Disk, path: str, data_path: str) -> None:
    """Raise JournalDirectoryUnusable unless `path` can take the journal of a new data directory."""
    if (found := examine(disk, path, data_path)) is not None:
        problem = (
            f"it holds the journal of node {found.node_id} in {found.data_dir}, but {data_path} "
            "holds no node. Mount the data's disk, or correct --data-dir. If that data is lost, "
            "name an empty directory, and let the node come back as a new member. Keep these "
            "files: they may hold the only copy of the newest records"
        )
        raise JournalDirectoryUnusable(path, problem)


def mismatch(found: Pairing | None, own: Pairing, directory_id: str) -> str:
    """Return why a node must not use a journal directory, with the remedy; "" if it may.

    Args:
        found: The pairing in the journal directory.
        own: The pairing in the data directory.
        directory_id: The id in node.json; "" while an offline command replaces that file.
    """
    if found is None:
        return (
            f"it is empty or missing, but node {own.node_id} kept its journal in "
            f"{own.journal_dir}, and would forget its votes and acknowledged records. Mount the "
            f"journal's disk, or correct --journal-dir. {IF_LOST}"
        )
    if found.node_id != own.node_id:
        return (
            f"it holds the journal of node {found.node_id}, not {own.node_id}: name that one's "
            f"own, which was in {own.journal_dir}"
        )
    if found.journal_id != own.journal_id or directory_id not in ("", found.directory_id):
        return (
            f"it holds the journal of another data directory of a node {found.node_id}, which was "
            f"in {found.data_dir}. One of the two is from another cluster, or from before a move, "
            f"a rejoin or a recover: name the pair that ran last. {IF_LOST}"
        )
    generations = f"the journal has generation {found.generation}, the data {own.generation}"
    if found.generation < own.generation:
        return (
            f"it is an older copy ({generations}), so the node would forget votes and acknowledged "
            f"records. Mount the latest journal, which was in {own.journal_dir}. {IF_LOST}"
        )
    if found.generation > own.generation + 1:
        return (
            f"the data directory is an older copy ({generations}). Mount the latest data, which "
            f"was in {found.data_dir}. If that is lost, run `distlog cluster rejoin`; if no other "
            "node has the records, `distlog recover --force-new-cluster --without-journal`"
        )
    return ""


class JournalDirectory:
    """A journal directory that this process holds."""

    def __init__(self, disk: Disk, path: str, data_path: str) -> None:
        """Lock the directory, and create it if it is missing.

        Blocks.  Raises DataDirectoryInUse, and the errors of `examine`.
        """
        examine(disk, path, data_path)
        disk.make_directory(path)
        self._disk = disk
        self.path = disk.real_path(path)
        self.files_path = f"{self.path}/{FILES_NAME}"
        self.reserve_path = f"{self.path}/{RESERVE_NAME}"
        try:
            self._lock: DiskLock | None = disk.lock(f"{self.path}/{LOCK_NAME}")
        except DataDirectoryInUse as error:
            holder = "another process: stop that one, or give each node its own --journal-dir"
            raise DataDirectoryInUse(path, holder) from error
        try:
            # The pairing that was found under the lock, or that was written last.
            self.pairing = examine(disk, path, data_path)
        except BaseException:
            self.close()
            raise

    def write(self, pairing: Pairing, disk: Disk | None = None) -> None:
        """Replace the pairing.  Blocks; durable on return.

        Args:
            disk: Another disk to write through, which may use this directory's reserve.
        """
        pairing.write(disk or self._disk, self.path)
        self.pairing = pairing

    def empty(self) -> None:
        """Delete a journal that the data directory has taken back.  Blocks."""
        assert self.pairing is not None
        disk = self._disk
        # Remove the reserve first, because the next step needs space.
        if disk.exists(self.reserve_path):
            disk.remove(self.reserve_path)
        # An older copy of the data directory must not take the remaining files for its journal.
        self.write(replace(self.pairing, generation=0))
        if disk.exists(self.files_path):
            remove_journal(disk, self.files_path)
            disk.remove(self.files_path)
            disk.sync_directory(self.path)
        disk.remove(f"{self.path}/{PAIRING_NAME}")
        disk.sync_directory(self.path)

    def set_aside(self, backup_name: str) -> str:
        """Move the journal to a backup directory on its own disk, and return the backup's path.

        The directory then counts as empty.  Blocks.
        """
        backup = f"{self.path}/{backup_name}"
        empty_reserve(self._disk, self.path)
        self._disk.make_directory(backup)
        for name in (FILES_NAME, PAIRING_NAME):
            move(self._disk, f"{self.path}/{name}", f"{backup}/{name}")
        return backup

    def close(self) -> None:
        if self._lock is not None:
            self._lock.release()
            self._lock = None


def journal_files(disk: Disk, path: str) -> list[str]:
    """Return the names of the journal's files in a directory, which may be missing."""
    return list(filter(sequence_of_name, disk.list_directory(path) if disk.exists(path) else ()))


def copy_journal(disk: Disk, old: str, new: str) -> None:
    """Replace the journal's files in the directory `new` by those in `old`.

    Blocks; durable on return.
    """
    disk.make_directory(new)
    # A killed process may have created the directory without a sync.
    disk.sync_directory(new.rpartition("/")[0])
    remove_journal(disk, new)
    try:
        for name in journal_files(disk, old):
            copy_file(disk, f"{old}/{name}", f"{new}/{name}")
    except StorageFull:
        # No node deletes a partial copy, so it would keep the disk full.
        remove_journal(disk, new)
        raise
    disk.sync_directory(new)


def remove_journal(disk: Disk, path: str) -> None:
    """Delete the journal's files in a directory, and nothing else.  Blocks; durable on return."""
    for name in journal_files(disk, path):
        disk.remove(f"{path}/{name}")
    if disk.exists(path):
        disk.sync_directory(path)
