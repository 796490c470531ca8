"""Commands on the data directory of a stopped node that cannot continue as the member that it was.

    rejoin              gives the directory a new identity, and stages its undamaged segments.  When the node is added to the cluster again
                        as a new member, it copies only what it lacks.
    force_new_cluster   makes the node the only voter of a new cluster, with all of its data, after most voters are lost for ever.

Both keep replaced files in a backup below the data directory.  node.json is missing while they work, so no node starts meanwhile.  An
interrupted command can be repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from distlog.base.disk import Disk
from distlog.cluster.replica.checkpoints import Recovered
from distlog.cluster.snapshot.install import open_state
from distlog.errors import CorruptBatch, DataDirectoryUnusable, DiskFailed
from distlog.state.checkpoint import write_checkpoint
from distlog.state.configuration import Configuration
from distlog.storage.data_directory import IDENTITY_NAME, DataDirectory, DirectoryIdentity
from distlog.storage.incoming import Incoming
from distlog.storage.journal.journal import FILE_SIZE_MAX
from distlog.storage.segment_files import SUFFIXES, Counts, list_segments, segment_path
from distlog.storage.segment_scan import SegmentScan

BACKUP_PREFIX = "backup-"
COPY_SIZE = 1 << 20
Progress = Callable[[int], None]


@dataclass(frozen=True, slots=True)
class Rejoining:
    """The result of `rejoin`."""

    node_id: str
    backup_path: str
    # The undamaged segments and their bytes of store; and the paths of the damaged ones.
    kept_count: int
    kept_size: int
    damaged: tuple[str, ...]


def rejoin(
    disk: Disk, path: str, *, random: Random, now: str, node_id: str = "", progress: Progress
) -> Rejoining:
    """Turn the directory of a stopped node into one of a new member that keeps its segments.  Blocks.

    now: a text that identifies this moment, for the name of the backup.  node_id: the owner, if node.json cannot tell it.  progress:
    called with the bytes that were checked so far.  Raises DataDirectoryInUse if the node runs, and DataDirectoryUnusable if the owner is
    unknown.
    """
    with DataDirectory.hold(disk, path) as directory:
        identity = directory.identity_of(_backups(disk, path))
        name = node_id or (identity.node_id if identity is not None else "")
        if not name:
            problem = f"{IDENTITY_NAME} cannot be read, so nothing says whose it is: name the node with --node-id"
            raise DataDirectoryUnusable(path=path, problem=problem)
        backup = _back_up(disk, directory, now, moves=True)
        incoming = Incoming(disk, directory.incoming_path, directory.topics_path)
        staged = _stage_all(disk, incoming, directory.topics_path, progress)
        _move(disk, directory.topics_path, f"{backup}/topics")
        directory.become(DirectoryIdentity(name, random.randbytes(16).hex()))
    return Rejoining(name, backup, *staged)


def identity_at(disk: Disk, path: str) -> DirectoryIdentity | None:
    """Return the identity of a directory, also if a command on it was interrupted; None if it is unknown.

    Raises DataDirectoryInUse, DataDirectoryUnusable.
    """
    with DataDirectory.hold(disk, path) as directory:
        return directory.identity_of(_backups(disk, path))


def _backups(disk: Disk, path: str) -> list[str]:
    """Return the existing backups, the newest first."""
    names = [name for name in disk.list_directory(path) if name.startswith(BACKUP_PREFIX)]
    return [f"{path}/{name}" for name in sorted(names, reverse=True)]


def _back_up(disk: Disk, directory: DataDirectory, now: str, *, moves: bool) -> str:
    """Back up the identity, the journal and the checkpoint, and return the directory of the backup.

    moves: move the files instead of copying them, which needs no space.  In both cases node.json is removed, so no node starts before the
    command has finished.
    """
    path, backup = directory.path, f"{directory.path}/{BACKUP_PREFIX}{now}"
    if disk.exists(backup):
        raise DataDirectoryUnusable(path=path, problem=f"{backup} is there already: try again")
    disk.make_directory(backup)
    identity = f"{path}/{IDENTITY_NAME}"
    if moves:
        _move(disk, identity, f"{backup}/{IDENTITY_NAME}")
        _move(disk, directory.checkpoint_path, f"{backup}/checkpoint")
        _move(disk, directory.journal_path, f"{backup}/journal")
        return backup
    _copy(disk, identity, f"{backup}/{IDENTITY_NAME}")
    _copy(disk, directory.checkpoint_path, f"{backup}/checkpoint")
    disk.make_directory(f"{backup}/journal")
    for name in disk.list_directory(directory.journal_path):
        _copy(disk, f"{directory.journal_path}/{name}", f"{backup}/journal/{name}")
    disk.sync_directory(f"{backup}/journal")
    disk.sync_directory(backup)
    if disk.exists(identity):
        disk.remove(identity)
    disk.sync_directory(path)
    return backup


def _move(disk: Disk, old: str, new: str) -> None:
    """Move a file or a directory, durably."""
    if disk.exists(old):
        disk.rename(old, new)
        for path in (new, old):
            disk.sync_directory(path.rpartition("/")[0])


def _copy(disk: Disk, old: str, new: str) -> None:
    if not disk.exists(old):
        # The file never existed, or an interrupted command has moved it to its own backup.
        return
    source, target = disk.open(old, writable=False), disk.open(new, create=True)
    try:
        for position in range(0, source.size(), COPY_SIZE):
            target.write_at(position, [source.read_at(position, COPY_SIZE)])
        target.sync()
    finally:
        source.close()
        target.close()


def _stage_all(
    disk: Disk, incoming: Incoming, topics_path: str, progress: Progress
) -> tuple[int, int, tuple[str, ...]]:
    """Stage every undamaged segment.  Returns their number and bytes, and the damaged ones."""
    count = size = 0
    damaged: list[str] = []
    names = disk.list_directory(topics_path) if disk.exists(topics_path) else []
    for name in filter(str.isdecimal, names):
        source, target = f"{topics_path}/{name}", incoming.staged_path(int(name))
        for base_offset, suffixes in list_segments(disk, source).items():
            counts = (
                _intact_counts(disk, source, base_offset) if suffixes == set(SUFFIXES) else None
            )
            if counts is None:
                damaged.append(segment_path(source, base_offset, SUFFIXES[0]))
            elif counts.batch_count:
                _stage(disk, source, target, base_offset, counts)
                count, size = count + 1, size + counts.store_size
                progress(size)
    return count, size, tuple(damaged)


def _intact_counts(disk: Disk, directory: str, base_offset: int) -> Counts | None:
    """Check every byte of a segment, and return how much data it has; None if it is damaged."""
    try:
        scan = SegmentScan(disk, directory, base_offset)
    except DiskFailed:
        return None
    try:
        if next(scan.faults(), None) is not None:
            return None
        scanned = scan.scanned
        row_count = scanned.next_offset - base_offset - scanned.unindexed_count
        return Counts(scanned.store_size, row_count, scanned.batch_count)
    finally:
        scan.close()


def _stage(disk: Disk, source: str, target: str, base_offset: int, counts: Counts) -> None:
    disk.make_directory(target)
    for suffix, size in zip(SUFFIXES, counts.sizes, strict=True):
        old, new = (segment_path(path, base_offset, suffix) for path in (source, target))
        file = disk.open(old)
        try:
            # Cut off the reserved space, and sync the data, which may be in the page cache only.
            file.truncate(size)
            file.sync()
        finally:
            file.close()
        if disk.exists(new):
            disk.remove(new)
        # A link, since the backup keeps the file too.
        disk.link(old, new)
    disk.sync_directory(target)


# --- Alone --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NewCluster:
    """The result of `force_new_cluster`."""

    node_id: str
    backup_path: str
    old_cluster_id: str
    cluster_id: str
    # The last entry of this node.  Entries that it never received are lost.
    last_index: int
    # Missing or incomplete segments, and their offsets.  No other node can provide them.
    damaged: tuple[str, ...]


def force_new_cluster(disk: Disk, path: str, *, random: Random, now: str) -> NewCluster:
    """Make a stopped node the only voter of a new cluster with all of its data.  Blocks.

    All entries of its journal count, as if it had been elected.  The other members of the old cluster can never connect to the new one.
    Raises DataDirectoryInUse, DataDirectoryUnusable, and the errors of a start for damaged files.  Nothing was changed then.
    """
    with DataDirectory.hold(disk, path) as directory:
        identity = directory.identity_of(_backups(disk, path))
        if identity is None or identity.cluster_id is None:
            problem = "it belongs to no cluster: there is nothing to recover"
            raise DataDirectoryUnusable(path=path, problem=problem)
        directory_id = random.randbytes(16).hex()
        configuration = Configuration.form({identity.node_id: directory_id})
        # The files are copied, because the node continues with its own state.
        backup = _back_up(disk, directory, now, moves=False)
        recovered = open_state(
            Incoming(disk, directory.incoming_path, directory.topics_path),
            journal_path=directory.journal_path,
            checkpoint_path=directory.checkpoint_path,
            topics_path=directory.topics_path,
            journal_file_size_max=FILE_SIZE_MAX,
            disk=disk,
        )
        logs = recovered.state_machine.logs().values()
        segments = [segment for log in logs for segment in log.describe()]
        damaged = tuple(
            f"{segment.path}: offsets {segment.base_offset} to {segment.next_offset - 1}"
            for segment in segments
            if segment.problem
        )
        last_index = _checkpoint_everything(disk, directory, recovered, configuration)
        directory.become(
            DirectoryIdentity(
                identity.node_id,
                directory_id,
                configuration.cluster_id,
                dict(configuration.voters),
            )
        )
    return NewCluster(
        node_id=identity.node_id,
        backup_path=backup,
        old_cluster_id=identity.cluster_id,
        cluster_id=configuration.cluster_id,
        last_index=last_index,
        damaged=damaged,
    )


def _checkpoint_everything(
    disk: Disk, directory: DataDirectory, recovered: Recovered, configuration: Configuration
) -> int:
    """Apply all entries of the journal and write a checkpoint.  Returns the index of the last entry."""
    journal, machine = recovered.journal, recovered.state_machine
    try:
        for raft_index in range(machine.last_applied_index + 1, journal.last_index + 1):
            entry = journal.entry(raft_index)
            machine.apply_payload(raft_index, entry.term, entry.payload)
        if journal.last_index >= 2:
            image = machine.capture(
                previous=journal.entry(journal.last_index - 1),
                last=journal.entry(journal.last_index),
                configuration=configuration,
                durable_sequence=journal.durable_sequence,
            )
            image.sync_logs()
            write_checkpoint(disk, directory.checkpoint_path, image)
        return journal.last_index
    except CorruptBatch as error:
        raise DataDirectoryUnusable(path=directory.path, problem=str(error)) from error
    finally:
        machine.close()
        journal.close()
