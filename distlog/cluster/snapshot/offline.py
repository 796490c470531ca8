"""Commands on the data directory of a stopped node.

    rejoin              gives the directory a new identity, and stages its undamaged segments.  When
                        the node is added again as a new member, it copies only the data it lacks.
    force_new_cluster   makes the node the only voter of a new cluster, with all of its data, after
                        most voters are lost for ever.
    move_journal        moves the journal to a directory of its own, or back.  The node stays the
                        same member.

`rejoin` and `force_new_cluster` keep replaced files in a backup below the data directory.
node.json is missing while these two commands work, so no node starts meanwhile.  An interrupted
command can be repeated.

A full node leaves no space beside its reserve, so these commands use the space of the reserve.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from random import Random

from distlog.base.disk import Disk
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.replica.checkpoints import Recovered, begin_anew_unless_fit
from distlog.cluster.snapshot.install import open_state, resume_install
from distlog.cluster.snapshot.new_history import begin_history
from distlog.errors import (
    CorruptBatch,
    CorruptJournal,
    DataDirectoryUnusable,
    DiskFailed,
    JournalDirectoryUnusable,
)
from distlog.state.checkpoint import CheckpointImage, read_checkpoint, write_checkpoint
from distlog.state.configuration import Configuration
from distlog.state.machine import FIRST_INDEX
from distlog.state.topics import LOG_NAME
from distlog.storage.data_directory import IDENTITY_NAME, DataDirectory, DirectoryIdentity
from distlog.storage.incoming import Incoming
from distlog.storage.journal.journal import FILE_SIZE_MAX, Journal
from distlog.storage.journal_directory import copy_journal, examine
from distlog.storage.journal_marks import synced_sequence
from distlog.storage.log_mark import EMPTY_MARK
from distlog.storage.segment_files import STORE, SUFFIXES, Counts, list_segments, segment_path
from distlog.storage.segment_scan import SegmentScan
from distlog.storage.set_aside import set_aside
from distlog.storage.whole_files import BACKUP_PREFIX, COPY_SIZE, copy_file, move

Progress = Callable[[int], None]

# `rejoin` stages no more segments when only this many inodes are free.  It needs some to finish.
FREE_INODE_COUNT_MIN = 32


@dataclass(frozen=True, slots=True)
class Rejoining:
    """The result of `rejoin`."""

    node_id: str
    backup_path: str
    # The number of the kept segments, and the bytes of their stores.
    kept_count: int
    kept_size: int
    # The paths of the damaged segments.
    damaged: tuple[str, ...]
    # The number of undamaged segments that were not kept, for lack of inodes.
    skipped_count: int = 0
    # Whether the node had a journal directory.
    was_split: bool = False
    # The backup in the journal directory; None if that directory was not found.
    journal_backup_path: str | None = None
    shard: int = 0


def rejoin(
    disk: Disk,
    path: str,
    *,
    random: Random,
    now: str,
    node_id: str = "",
    journal_dir: str | None = None,
    progress: Progress,
) -> Rejoining:
    """Turn a stopped node's directory into the directory of a new member, and keep its segments.

    Blocks.

    Args:
        now: A text that identifies this moment, for the name of the backup.
        node_id: The owner of the directory, if node.json cannot tell it.
        progress: Called with the bytes that were checked so far.

    Raises DataDirectoryInUse if the node runs, and DataDirectoryUnusable if the owner is unknown.
    """
    with DataDirectory.hold(disk, path) as directory:
        identity = directory.identity_of(_backups(disk, path))
        name = node_id or (identity.node_id if identity is not None else "")
        if not name:
            problem = (
                f"{IDENTITY_NAME} cannot be read, so nothing says whose it is: name the node with "
                "--node-id"
            )
            raise DataDirectoryUnusable(path=path, problem=problem)
        backup = _new_backup(disk, directory, now)
        was_split = directory.is_split
        # Moving the files needs no space.
        # node.json goes first, so that no node starts before the command has finished.
        move(disk, f"{path}/{IDENTITY_NAME}", f"{backup}/{IDENTITY_NAME}")
        move(disk, directory.checkpoint_path, f"{backup}/checkpoint")
        journal_backup = directory.set_journal_aside(backup, journal_dir)
        incoming = Incoming(disk, directory.incoming_path, directory.topics_path)
        # Even without segments, this directory keeps the node from forming a cluster by itself.
        disk.make_directory(incoming.path)
        staged = _stage_all(disk, incoming, directory.topics_path, progress)
        move(disk, directory.topics_path, f"{backup}/topics")
        shard = identity.shard if identity is not None else 0
        directory.become(DirectoryIdentity(name, random.randbytes(16).hex(), shard=shard))
    return Rejoining(name, backup, *staged, was_split, journal_backup, shard)


def move_journal(
    disk: Disk, path: str, target: str | None, *, random: Random, journal_dir: str | None = None
) -> None:
    """Move the journal to the directory `target`, or back into the data directory for None.

    Blocks.  After an interruption the node has one complete journal, and the command can be
    repeated.

    Args:
        journal_dir: Where the journal directory is now, if it has moved.

    Raises DataDirectoryInUse, DataDirectoryUnusable, JournalDirectoryUnusable, StorageFull,
    DiskFailed; and CorruptJournal or CorruptCheckpoint if the journal directory does not fit the
    checkpoint.
    """
    identity = identity_at(disk, path)
    if identity is None or not disk.exists(f"{path}/{IDENTITY_NAME}"):
        problem = f"{IDENTITY_NAME} cannot be read: `distlog verify` says what to do"
        raise DataDirectoryUnusable(path=path, problem=problem)
    with closing(
        DataDirectory.open_without_journal(disk, path, identity.node_id, random)
    ) as directory:
        if target is None:
            if directory.is_split:
                directory.attach_journal(journal_dir)
                _require_no_older_copy(disk, directory)
            directory.move_journal_back(journal_dir)
        elif directory.is_split and examine(disk, target, path) is None:
            problem = (
                f"it is empty, and {path} already has a journal directory. To change that, move "
                "the journal --back first"
            )
            raise JournalDirectoryUnusable(target, problem)
        else:
            directory.empty_reserves()
            directory.move_journal_to(target, random)


def _require_no_older_copy(disk: Disk, directory: DataDirectory) -> None:
    """Raise if the journal does not fit the data directory, although both are of one generation.

    One of the two directories is then an older copy.  A move back would separate the latest
    directory from its real partner.
    """
    image = read_checkpoint(disk, directory.checkpoint_path)
    index = image.previous.raft_index if image else 0
    synced = synced_sequence(disk, directory)
    with (
        directory.naming_older_copies(),
        closing(_open_journal(disk, directory, image, synced)) as journal,
    ):
        # The journal may end before the checkpoint: the next start finishes an interrupted install.
        if journal.first_index > max(index, FIRST_INDEX):
            problem = f"it begins at entry {journal.first_index}, after the checkpoint"
            raise CorruptJournal(directory.journal_path, 0, problem)


def identity_at(disk: Disk, path: str) -> DirectoryIdentity | None:
    """Return the identity of a directory, or None if it is unknown.

    This also works after an interrupted command.

    Raises DataDirectoryInUse, DataDirectoryUnusable.
    """
    with DataDirectory.hold(disk, path) as directory:
        return directory.identity_of(_backups(disk, path))


def has_former_identity(disk: Disk, path: str) -> bool:
    """Tell whether `rejoin` or `recover` has set a directory's node.json aside."""
    return any(disk.exists(f"{backup}/{IDENTITY_NAME}") for backup in _backups(disk, path))


def _backups(disk: Disk, path: str) -> list[str]:
    """Return the existing backups, the newest first."""
    names = [name for name in disk.list_directory(path) if name.startswith(BACKUP_PREFIX)]
    return [f"{path}/{name}" for name in sorted(names, reverse=True)]


def _new_backup(disk: Disk, directory: DataDirectory, now: str) -> str:
    path = directory.path
    backup = f"{path}/{BACKUP_PREFIX}{now}"
    if disk.exists(backup):
        raise DataDirectoryUnusable(path=path, problem=f"{backup} is there already: try again")
    directory.empty_reserves()
    disk.make_directory(backup)
    return backup


def _stage_all(
    disk: Disk, incoming: Incoming, topics_path: str, progress: Progress
) -> tuple[int, int, tuple[str, ...], int]:
    """Stage the undamaged segments, while the disk has inodes.  The node copies all others again.

    Return the number and the bytes of the staged segments, the paths of the damaged segments, and
    the number of the segments for which no inodes were left.
    """
    skipped_count = 0
    count = 0
    size = 0
    damaged: list[str] = []
    names = disk.list_directory(topics_path) if disk.exists(topics_path) else []
    for name in filter(str.isdecimal, names):
        source = f"{topics_path}/{name}"
        target = incoming.staged_path(int(name))
        for base_offset, suffixes in list_segments(disk, source).items():
            has_all_files = suffixes == set(SUFFIXES)
            counts = _intact_counts(disk, source, base_offset) if has_all_files else None
            if counts is None:
                damaged.append(segment_path(source, base_offset, SUFFIXES[0]))
            elif not counts.batch_count:
                continue
            elif _lacks_inodes(disk, topics_path):
                skipped_count += 1
            else:
                _stage(disk, source, target, base_offset, counts)
                count += 1
                size += counts.store_size
                progress(size)
    return count, size, tuple(damaged), skipped_count


def _lacks_inodes(disk: Disk, path: str) -> bool:
    inodes = disk.inodes(path)
    return inodes is not None and inodes.free_count <= FREE_INODE_COUNT_MIN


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
        counts = Counts(scanned.store_size, row_count, scanned.batch_count)
    finally:
        scan.close()
    # A table that has lost its last rows looks complete.
    # Staging would cut the records of those rows from the store, and the backup shares that file.
    store_path = segment_path(directory, base_offset, STORE)
    return counts if _is_empty_from(disk, store_path, counts.store_size) else None


def _is_empty_from(disk: Disk, path: str, start: int) -> bool:
    """Tell whether a file has only readable zeros from `start` on."""
    try:
        with closing(disk.open(path, writable=False)) as file:
            positions = range(start, file.size(), COPY_SIZE)
            return not any(file.read_at(each, COPY_SIZE).strip(b"\0") for each in positions)
    except DiskFailed:
        return False


def _stage(disk: Disk, source: str, target: str, base_offset: int, counts: Counts) -> None:
    disk.make_directory(target)
    for suffix, size in zip(SUFFIXES, counts.sizes, strict=True):
        old = segment_path(source, base_offset, suffix)
        new = segment_path(target, base_offset, suffix)
        with closing(disk.open(old)) as file:
            # Cut off the reserved space, and sync the data, which may be in the page cache only.
            file.truncate(size)
            file.sync()
        if disk.exists(new):
            disk.remove(new)
        # Link instead of moving, because the backup keeps the file too.
        disk.link(old, new)
    disk.sync_directory(target)


# --- Forcing a new cluster ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NewCluster:
    """The result of `force_new_cluster`."""

    node_id: str
    backup_path: str
    old_cluster_id: str
    cluster_id: str
    # The last entry of this node.  Entries that it never received are lost.
    last_index: int
    # Missing or incomplete segments, and their offsets.  No other node can provide these segments.
    damaged: tuple[str, ...]
    # The number of transactions that were open.
    aborted_count: int
    # `backup_path`, and the backups of interrupted attempts.  Each backup may hold records.
    backups: tuple[str, ...]
    # The node's journal directory, or None.
    journal_dir: str | None = None
    # The number of the node's shard; None in a cluster without shards.
    shard: int | None = None


def force_new_cluster(
    disk: Disk,
    path: str,
    *,
    random: Random,
    now: str,
    journal_dir: str | None = None,
    without_journal: bool = False,
) -> NewCluster:
    """Make a stopped node the only voter of a new cluster with all of its data.  Blocks.

    All entries of the node's journal count, as if the node had been elected.  The other members of
    the old cluster can never connect to the new cluster.  Batches whose entries the journal lacks
    go to the backup, because nothing says which of these batches were aborted.

    The journal's marks are ignored: this is the way out for the only node with the records.

    Args:
        without_journal: The journal is lost, so continue from the checkpoint, with a new journal in
            the data directory.

    Raises DataDirectoryInUse and DataDirectoryUnusable before it changes anything,
    JournalDirectoryUnusable, and the errors of a start for damaged files.
    """
    with DataDirectory.hold(disk, path) as directory:
        identity = directory.identity_of(_backups(disk, path))
        if identity is None or identity.cluster_id is None:
            problem = "it belongs to no cluster: there is nothing to recover"
            raise DataDirectoryUnusable(path=path, problem=problem)
        directory_id = random.randbytes(16).hex()
        configuration = Configuration.form({identity.node_id: directory_id})
        is_repeated = not disk.exists(f"{path}/{IDENTITY_NAME}")
        if without_journal:
            backup = _replace_journal(disk, directory, now, journal_dir)
        else:
            directory.attach_journal(journal_dir)
            backup = _back_up(disk, directory, now, with_journal=True)
        with directory.naming_older_copies():
            image = read_checkpoint(disk, directory.checkpoint_path)
            with closing(_open_journal(disk, directory, image)) as journal:
                if is_repeated and image and image.configuration.cluster_id != identity.cluster_id:
                    # The interrupted command has begun a history, but perhaps not its journal.
                    begin_anew_unless_fit(journal, image)
                last_index = max(journal.last_index, image.raft_index if image else 0)
            _set_aside_after(disk, directory, image, last_index, backup)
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
        with closing(recovered.state_machine) as machine:
            _apply_journal(directory, recovered)
            aborted_count = 0 if identity.shard != CONTROLLER else machine.transactions.open_count
            is_shard = identity.shard != CONTROLLER or bool(machine.shards.by_number)
            begin_history(machine, disk, directory, configuration)
        backups = _backups_since_identity(disk, path)
        directory.become(
            DirectoryIdentity(
                identity.node_id,
                directory_id,
                configuration.cluster_id,
                dict(configuration.voters),
                shard=identity.shard,
            )
        )
    return NewCluster(
        node_id=identity.node_id,
        backup_path=backup,
        old_cluster_id=identity.cluster_id,
        cluster_id=configuration.cluster_id,
        last_index=last_index,
        damaged=damaged,
        aborted_count=aborted_count,
        backups=backups,
        shard=identity.shard if is_shard else None,
        journal_dir=directory.journal_directory.path if directory.journal_directory else None,
    )


def _back_up(disk: Disk, directory: DataDirectory, now: str, *, with_journal: bool) -> str:
    """Copy the files that change to a new backup, and return the backup's path.

    Remove node.json, so that no node starts before the command ends.
    """
    backup = _new_backup(disk, directory, now)
    # node.json is missing if an interrupted command has moved it to its own backup.
    identity = f"{directory.path}/{IDENTITY_NAME}"
    copy_file(disk, identity, f"{backup}/{IDENTITY_NAME}")
    copy_file(disk, directory.checkpoint_path, f"{backup}/checkpoint")
    if with_journal:
        copy_journal(disk, directory.journal_path, f"{backup}/journal")
    disk.sync_directory(backup)
    if disk.exists(identity):
        disk.remove(identity)
    disk.sync_directory(directory.path)
    return backup


def _replace_journal(
    disk: Disk, directory: DataDirectory, now: str, journal_dir: str | None
) -> str:
    """Begin a new journal at the checkpoint, and return the path of the backup."""
    image = read_checkpoint(disk, directory.checkpoint_path)
    if image is None:
        problem = (
            "it has no checkpoint, so nothing can be recovered without the journal: restore a "
            "backup"
        )
        raise DataDirectoryUnusable(path=directory.path, problem=problem)
    backup = _back_up(disk, directory, now, with_journal=False)
    # Complete an interrupted install of a snapshot first, because that needs the unchanged
    # checkpoint.
    resume_install(
        Incoming(disk, directory.incoming_path, directory.topics_path),
        directory.checkpoint_path,
        disk,
    )
    directory.set_journal_aside(backup, journal_dir)
    write_checkpoint(disk, directory.checkpoint_path, replace(image, durable_sequence=0))
    with closing(Journal.open(disk, directory.journal_path)) as journal:
        begin_anew_unless_fit(journal, image)
    return backup


def _open_journal(
    disk: Disk, directory: DataDirectory, image: CheckpointImage | None, synced: int = 0
) -> Journal:
    sequence = max(synced, image.durable_sequence if image else 0)
    return Journal.open(disk, directory.journal_path, known_durable_sequence=sequence)


def _set_aside_after(
    disk: Disk,
    directory: DataDirectory,
    image: CheckpointImage | None,
    last_index: int,
    backup: str,
) -> None:
    """Copy the batches of the entries after `last_index` to the backup: a start cuts them off."""
    marks = image.marks() if image else {}
    # Compaction's logs hold copies of records that their partitions still have.
    hidden_ids = {each.log_id for each in image.hidden_logs} if image else set()
    path = directory.topics_path
    names = disk.list_directory(path) if disk.exists(path) else []
    for name in names:
        if LOG_NAME.fullmatch(name) and int(name) not in hidden_ids:
            mark = marks.get(int(name), EMPTY_MARK)
            set_aside(disk, f"{path}/{name}", f"{backup}/topics/{name}", mark, last_index)


def _apply_journal(directory: DataDirectory, recovered: Recovered) -> None:
    """Apply all entries of the journal, and close the journal."""
    machine = recovered.state_machine
    with closing(recovered.journal) as journal:
        directory.require_journal_up_to(journal.durable_sequence)
        try:
            for raft_index in range(machine.last_applied_index + 1, journal.last_index + 1):
                entry = journal.entry(raft_index)
                machine.apply_payload(raft_index, entry.term, entry.payload)
        except CorruptBatch as error:
            raise DataDirectoryUnusable(path=directory.path, problem=str(error)) from error


def _backups_since_identity(disk: Disk, path: str) -> tuple[str, ...]:
    """Return the backup that has taken node.json last, and all later backups."""
    found = []
    for backup in _backups(disk, path):
        found.append(backup)
        if disk.exists(f"{backup}/{IDENTITY_NAME}"):
            break
    return tuple(reversed(found))
