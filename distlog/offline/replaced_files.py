"""Reads the records among the files that `recover` and `cluster rejoin` have replaced.

Such a directory is `DATA_DIR/backup-TIME`.  It has the logs in `topics`, and the node's former
checkpoint and journal, which are needed only for the names of the topics.  The directory
`groups/0` of a node has the same layout.
"""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from distlog.base.disk import Disk
from distlog.errors import CorruptBatch, CorruptCheckpoint, DiskFailed
from distlog.offline.journal_survey import survey_journal
from distlog.offline.shard_state import shard_table
from distlog.offline.stopped_node import partition_names
from distlog.records.block import ATTRIBUTE_KAFKA, PREFIX_SIZE
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.header import ATTRIBUTES_POSITION, TRANSACTIONAL
from distlog.records.partitions import TopicPartition
from distlog.state.checkpoint import Role, read_checkpoint
from distlog.state.topics import LOG_NAME
from distlog.state.transactions.aborted import ATTRIBUTES_AND_PRODUCER
from distlog.storage.log_mark import MarkFile
from distlog.storage.set_aside import read_batches
from distlog.storage.stored_batch import StoredBatch, StoredFrame
from distlog.storage.whole_files import BACKUP_PREFIX, FORMAT_NAME


class KeptLog(NamedTuple):
    """One log among the replaced files."""

    path: str
    log_id: int
    # None if only a lost journal knew the partition.
    name: TopicPartition | None
    start_offset: int


class KeptRecord(NamedTuple):
    """One record of such a log."""

    record: KafkaRecord
    # Whether the record belongs to a Kafka transaction, which may have been aborted.
    is_transactional: bool


def has_replaced_files(disk: Disk, path: str) -> bool:
    """Tell whether `path` is a directory of replaced files, also under another name."""
    if not disk.is_directory(path) or disk.exists(f"{path}/{FORMAT_NAME}"):
        return False
    has_name = path.rpartition("/")[2].startswith(BACKUP_PREFIX)
    return has_name or disk.is_directory(f"{path}/topics")


def kept_logs(disk: Disk, path: str) -> list[KeptLog]:
    """Return the logs among the replaced files in `path`, each partition's oldest part first."""
    logs, _ = logs_and_placement(disk, path)
    return logs


def logs_and_placement(disk: Disk, path: str) -> tuple[list[KeptLog], dict[TopicPartition, int]]:
    """Like `kept_logs`, but also return the shard of each known partition."""
    topics_path = f"{path}/topics"
    if not disk.is_directory(topics_path):
        return [], {}
    image = None
    with suppress(CorruptCheckpoint, DiskFailed):
        image = read_checkpoint(disk, f"{path}/checkpoint")
    journal = survey_journal(disk, f"{path}/journal", image, deep=True)
    names = {each: name for each, (name, _) in partition_names(image, journal).items()}
    partition_ids = image.partition_ids() if image else {}
    hidden = {each.log_id: each for each in image.hidden_logs} if image else {}
    sortable = []
    for entry in filter(LOG_NAME.fullmatch, disk.list_directory(topics_path)):
        log_id = int(entry)
        if log_id in hidden and hidden[log_id].role is Role.CLEANING:
            continue
        later = journal.later_log(log_id)
        partition_id = later.partition_id if later else partition_ids.get(log_id, log_id)
        is_clean = later.is_clean if later else log_id in hidden
        log_path = f"{topics_path}/{entry}"
        marks = MarkFile.open(disk, log_path)
        start_offset = marks.mark.start_offset if marks and marks.mark else 0
        log = KeptLog(log_path, log_id, names.get(partition_id), start_offset)
        sortable.append((partition_id, not is_clean, log))
    ownership = journal.ownership(image)
    placement = {name: ownership.shard_of(partition_id) for partition_id, name in names.items()}
    return [log for _, _, log in sorted(sortable)], placement


def checkpointed_shard(disk: Disk, path: str) -> int | None:
    """Return the shard of the replaced files; None if no checkpoint names it."""
    with suppress(CorruptCheckpoint, DiskFailed, ValueError):
        table = shard_table(read_checkpoint(disk, f"{path}/checkpoint"))
        if table.by_number:
            return table.number
    return None


def kept_records(disk: Disk, log: KeptLog, first: int = 0) -> Iterator[KeptRecord | range]:
    """Yield the records of a log from offset `first` on, and the offsets of unreadable batches."""
    first = max(first, log.start_offset)
    for batch in read_batches(disk, log.path, first):
        if isinstance(batch, range):
            yield batch
            continue
        try:
            records = list(batch.decoded(first))
            frames = list(batch.split()) if batch.attributes & ATTRIBUTE_KAFKA else []
        except CorruptBatch:
            yield range(batch.base_offset, batch.next_offset)
            continue
        ends = [each.next_offset for each in frames]
        flags = [_is_transactional(batch, each) for each in frames]
        for record in records:
            yield KeptRecord(record, bool(flags) and flags[bisect_right(ends, record.offset)])


def _is_transactional(batch: StoredBatch, frame: StoredFrame) -> bool:
    at = frame.position + PREFIX_SIZE + ATTRIBUTES_POSITION
    attributes, _ = ATTRIBUTES_AND_PRODUCER.unpack_from(batch.frames, at)
    return bool(attributes & TRANSACTIONAL)
