"""Reads a topic's records from the files of a node, which may be running.

A checkpoint frees the journal's older entries.  So the records come from the logs up to the
checkpoint, and from the journal after it, and the result does not depend on when checkpoints occur.
A call to the node would not do: it would exist in production, and a killed node cannot answer.
"""

from collections.abc import Iterator
from itertools import chain

from distlog.base.disk import Disk, RealDisk
from distlog.client import NewRecord
from distlog.errors import CorruptJournal, DiskFailed, Unreachable
from distlog.offline.journal_survey import JournalSurvey, entry_of
from distlog.offline.stopped_node import partition_names
from distlog.records.block import Block
from distlog.state.checkpoint import CheckpointImage, Role, read_checkpoint
from distlog.state.commands import Append, AppendMirrored, Atomic, Command, WriteDeadLetter
from distlog.storage.data_directory import GROUPS_NAME
from distlog.storage.journal.format import OperationKind
from distlog.storage.journal.recovery import read_operations
from distlog.storage.journal_directory import FILES_NAME
from distlog.storage.set_aside import read_batches
from distlog.storage.stored_batch import StoredBatch

# A running node may replace its checkpoint during a read, and delete the files that it frees.
ATTEMPT_COUNT_MAX = 20


def journal_records(
    data_dir: str, journal_dir: str | None, topic: str, *, is_running: bool
) -> list[NewRecord] | None:
    """Return the records, one partition after the other; None if the files lack the topic."""
    disk = RealDisk()
    group_path = f"{data_dir}/{GROUPS_NAME}/0"
    journal_path = f"{journal_dir or group_path}/{FILES_NAME}"
    if not disk.exists(journal_path):
        return None
    for _ in range(ATTEMPT_COUNT_MAX):
        image = read_checkpoint(disk, f"{group_path}/checkpoint")
        try:
            entries = _entries_after(disk, journal_path, _index_of(image), is_running)
            records = _records(disk, group_path, image, entries, topic)
        except DiskFailed:
            if not is_running:
                raise
            continue
        if _index_of(read_checkpoint(disk, f"{group_path}/checkpoint")) == _index_of(image):
            return records
    raise Unreachable(data_dir, "its files change faster than they can be read: pause the node")


def _index_of(image: CheckpointImage | None) -> int:
    return image.raft_index if image else 0


def _entries_after(
    disk: Disk, path: str, checkpoint_index: int, is_running: bool
) -> dict[int, list[Command]]:
    """Return the commands of the entries that no leader has replaced, by raft index."""
    entries: dict[int, list[Command]] = {}
    try:
        for operation in read_operations(disk, path):
            if operation.kind == OperationKind.TRUNCATE_FROM:
                while entries and next(reversed(entries)) >= operation.raft_index:
                    entries.popitem()
            elif operation.kind == OperationKind.ENTRY and operation.raft_index > checkpoint_index:
                entries[operation.raft_index] = list(entry_of(operation.payload).commands)
    except CorruptJournal:
        # An operation that the node writes during the read looks like a gap.
        if not is_running:
            raise
    return entries


def _records(
    disk: Disk,
    group_path: str,
    image: CheckpointImage | None,
    entries: dict[int, list[Command]],
    topic: str,
) -> list[NewRecord] | None:
    names = partition_names(image, JournalSurvey(group_path, created=entries))
    records: dict[int, list[NewRecord]] = {
        partition_id: [] for partition_id, (name, _) in names.items() if name.topic == topic
    }
    if not records:
        return None
    for partition_id, found in records.items():
        if image is not None:
            found += _checkpointed(disk, group_path, image, partition_id)
    for command in chain.from_iterable(entries.values()):
        for partition_id, block in _blocks_of(command):
            if partition_id in records:
                records[partition_id] += _records_in(block)
    return list(chain.from_iterable(records.values()))


def _checkpointed(
    disk: Disk, group_path: str, image: CheckpointImage, partition_id: int
) -> Iterator[NewRecord]:
    """Yield the records of a partition that the checkpoint covers."""
    owners = image.partition_ids()
    unfinished = {each.log_id for each in image.hidden_logs if each.role is Role.CLEANING}
    marks = {
        log_id: mark
        for log_id, mark in image.marks().items()
        if owners[log_id] == partition_id and log_id not in unfinished
    }
    # A compacted partition has two logs, and its own log continues the clean one.
    for log_id, mark in sorted(marks.items(), key=lambda each: each[1].start_offset):
        for batch in read_batches(disk, f"{group_path}/topics/{log_id:020d}", mark.start_offset):
            if isinstance(batch, range):
                # The batch is damaged, or the node is still writing it.
                continue
            if batch.base_offset >= mark.next_offset:
                break
            for record in batch.decoded(mark.start_offset):
                yield NewRecord(record.value, record.key, record.headers)


def _blocks_of(command: Command) -> Iterator[tuple[int, Block]]:
    """Yield each block that a command appends, with the id of its partition."""
    if isinstance(command, Append | AppendMirrored):
        yield command.partition_id, command.block
    elif isinstance(command, Atomic):
        yield from ((each.partition_id, each.block) for each in command.appends)
    elif isinstance(command, WriteDeadLetter):
        yield command.target_id, command.block


def _records_in(block: Block) -> Iterator[NewRecord]:
    batch = StoredBatch(0, block.record_count, block.attributes, 0, 0, 0, 0, bytes(block.frames))
    for record in batch.decoded(0):
        yield NewRecord(record.value, record.key, record.headers)
