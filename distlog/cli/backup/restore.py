"""Makes the data directory of a new cluster of one node from a backup.

    check that the backup is complete -> begin the directory -> download and check the segments; copy the history
        -> abort open transactions, in a much later term -> write the checkpoint and the journal -> finish the directory

No node starts on the directory before the last step.  An interrupted restore can be repeated: it keeps the new cluster's id, and with it
the history that it has already copied.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from random import Random

from distlog.base.disk import Disk
from distlog.base.object_store.interface import MISSING, ObjectStore, read_chunks
from distlog.cli.backup.manifest import segment_key
from distlog.cli.backup.repository import (
    Contents,
    Meter,
    Progress,
    Repository,
    is_damage,
    is_intact,
)
from distlog.cli.console.units import size_text
from distlog.cluster.replica.checkpoints import recover
from distlog.errors import DataDirectoryUnusable, ObjectStoreFailed
from distlog.state.archive import Archive, encode_archives
from distlog.state.checkpoint import ARCHIVES, CheckpointImage, write_checkpoint
from distlog.state.commands import NO_OP, Command, ConfigureTopic, Entry
from distlog.state.configuration import Configuration
from distlog.state.machine import StateMachine
from distlog.state.transaction_commands import EndTransaction
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.listing import first_fault, has_segment
from distlog.storage.segment_files import segment_path
from distlog.storage.segment_object import LogSegment, object_key, parts_of

# Kafka's clients ignore a leader whose epoch, the term, is below one that they have seen.  The old cluster may have held many elections
# after the backup.  Epochs have 31 bits, which leaves room for 20,000 restores in a row.
TERM_JUMP = 100_000


@dataclass(frozen=True, slots=True)
class Target:
    """Where to restore to."""

    disk: Disk
    path: str
    node_id: str
    # The new cluster's object store.  Without one, archived records go to the disk.
    history: ObjectStore | None = None
    # Remove the age limit of every topic.
    keeps_old_records: bool = False


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of `restore`."""

    cluster_id: str
    # The bytes in the data directory, and in the new cluster's object store.
    local_size: int
    archived_size: int
    aborted_count: int
    # The topics that move records to an object store, and those that drop records by their age.
    tiered_topics: tuple[str, ...]
    expiring_topics: tuple[str, ...]


def restore(
    repository: Repository, contents: Contents, target: Target, random: Random, progress: Progress
) -> Restored:
    """Restore a backup.  Blocks.  Raises ObjectStoreFailed, DataDirectoryUnusable, DataDirectoryInUse, DiskFailed, StorageFull."""
    source_id, disk = contents.manifest.cluster_id, target.disk
    for problem in repository.absent(source_id, contents.segments):
        raise ObjectStoreFailed(repository.store.url, MISSING, problem)
    archives = contents.archives if target.history else {}
    local, archived = _divide(contents, archives)
    local_size, archived_size = (sum(each.size for each in part) for part in (local, archived))
    directory = DataDirectory.begin(disk, target.path, target.node_id, random, may_repeat=True)
    with contextlib.closing(directory):
        _require_space(target, local_size, has_history=bool(contents.archives))
        configuration = Configuration.form({directory.node_id: directory.directory_id})
        directory.form(configuration.cluster_id, configuration.voters)
        meter = Meter(progress, local_size + archived_size)
        if target.history is not None:
            _copy_history(
                repository, source_id, archived, target.history, configuration.cluster_id, meter
            )
        for log_id in contents.image.marks():
            disk.make_directory(directory.partition_path(log_id))
        for segment in local:
            path = directory.partition_path(segment.log_id)
            _download(repository, segment_key(source_id, segment), segment, disk, path, meter)
        image = _adopted(contents, archives, configuration)
        with contextlib.closing(
            StateMachine.open(disk, directory.topics_path, image, journal_first_index=0)
        ) as machine:
            aborted_count = machine.transactions.open_count
            _begin_cluster(machine, image, directory, target)
            tiered = tuple(each.name for each in machine.topics() if each.settings.tiering)
            expiring = tuple(each.name for each in machine.topics() if each.retention.age_ms)
        _begin_journal(disk, directory)
        directory.finish()
    return Restored(
        configuration.cluster_id, local_size, archived_size, aborted_count, tiered, expiring
    )


def _divide(
    contents: Contents, archives: Mapping[int, Archive]
) -> tuple[list[LogSegment], list[LogSegment]]:
    """Return the segments for the disk, and those for the object store.  Recently archived ones are in both."""
    marks = contents.image.marks()
    local = [
        each
        for each in contents.segments
        if each.log_id not in archives
        or each.listing.next_offset > marks[each.log_id].start_offset
        or each.listing.base_offset == marks[each.log_id].segment_base_offset
    ]
    archived = [
        LogSegment(log_id, row.listing)
        for log_id, each in archives.items()
        for row in each.segments
    ]
    return local, archived


def _require_space(target: Target, size: int, *, has_history: bool) -> None:
    free_size = target.disk.free_space(target.path)
    if size > free_size:
        problem = f"the backup needs {size_text(size)}, and only {size_text(free_size)} are free: take a larger disk"
        if has_history and target.history is None:
            problem += ", or pass --object-store, which then takes the history of tiered topics"
        raise DataDirectoryUnusable(target.path, problem)


def _copy_history(
    repository: Repository,
    source_id: str,
    segments: Sequence[LogSegment],
    store: ObjectStore,
    cluster_id: str,
    meter: Meter,
) -> None:
    """Give the new cluster its own copy of each archived segment, so that a prune cannot take it away."""
    history, present = Repository(store), dict(store.list(f"{cluster_id}/"))
    for segment in segments:
        old_key, key = segment_key(source_id, segment), object_key(cluster_id, *segment)
        if key not in present or not is_intact(history.check, key, segment.listing):
            store.put(key, read_chunks(repository.store, old_key, segment.size))
            try:
                history.check(key, segment.listing)
            except ObjectStoreFailed as error:
                if is_damage(error):
                    # Name the original if the damage is there.
                    repository.check(old_key, segment.listing)
                raise
        meter.advance(segment.size)


def _download(
    repository: Repository, key: str, segment: LogSegment, disk: Disk, path: str, meter: Meter
) -> None:
    """Write the files of a segment durably, and check every byte of them."""
    listing = segment.listing
    for suffix, start, size in parts_of(listing):
        file = disk.open(segment_path(path, listing.base_offset, suffix), create=True)
        with contextlib.closing(file):
            position = 0
            for chunk in read_chunks(repository.store, key, size, start):
                file.write_at(position, [chunk])
                position += len(chunk)
                meter.advance(len(chunk))
            file.sync()
    disk.sync_directory(path)
    if fault := first_fault(disk, path, listing):
        raise repository.damaged(key, f"at offset {fault.offset}: {fault.problem}")
    if not has_segment(disk, path, listing, exact=True):
        raise repository.damaged(key, "it holds another segment")


def _adopted(
    contents: Contents, archives: Mapping[int, Archive], configuration: Configuration
) -> CheckpointImage:
    """Return the checkpoint for the new cluster, which owns `archives`.  The logs of all other partitions begin with their history."""
    image, cluster_id = contents.image, configuration.cluster_id
    own = {
        log_id: Archive(
            each.start_offset, [row._replace(cluster_id=cluster_id) for row in each.segments]
        )
        for log_id, each in archives.items()
    }
    starts = {key: each.start_offset for key, each in contents.archives.items() if key not in own}
    partitions = tuple(
        each._replace(mark=each.mark._replace(start_offset=starts[each.partition_id]))
        if each.partition_id in starts
        else each
        for each in image.partitions
    )
    sections = {**image.sections, ARCHIVES: encode_archives(own)}
    return replace(image, configuration=configuration, partitions=partitions, sections=sections)


def _begin_cluster(
    machine: StateMachine, image: CheckpointImage, directory: DataDirectory, target: Target
) -> None:
    """Apply the first entries of the new cluster, and write its checkpoint."""
    commands: list[Command] = [
        EndTransaction(row.producer, is_commit=False, forced_number=row.number)
        for row in machine.transactions.open_rows()
    ]
    if target.keeps_old_records:
        commands += [ConfigureTopic(each.topic_id, None, 0) for each in machine.topics()]
    term = image.term + TERM_JUMP
    machine.apply(image.raft_index + 1, term, Entry(image.now_ms, tuple(commands)))
    # The journal begins with these two.  The old cluster's last entries might name its members.
    previous, last = (JournalEntry(NO_OP, image.raft_index + step, term) for step in (2, 3))
    for entry in (previous, last):
        machine.apply_nothing(entry.raft_index, term)
    final = machine.capture(
        previous=previous, last=last, configuration=image.configuration, durable_sequence=0
    )
    final.sync_logs()
    write_checkpoint(target.disk, directory.checkpoint_path, final)


def _begin_journal(disk: Disk, directory: DataDirectory) -> None:
    """Open the directory as a node does after a snapshot.  That writes the journal, and proves that a node can start."""
    recovered = recover(
        disk,
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
        is_checkpoint_transferred=True,
    )
    recovered.state_machine.close()
    recovered.journal.close()
