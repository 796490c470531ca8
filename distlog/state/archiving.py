"""Tiered storage in the replicated state: checks and applies the commands of archive.py."""

from __future__ import annotations

from collections.abc import Iterable

from distlog.errors import DistlogError, InvalidRequest, TopicNotFound
from distlog.state.archive import (
    ARCHIVED_COUNT_MAX,
    Archive,
    ArchiveCommand,
    TrimLocal,
    continues,
    decode_archives,
)
from distlog.state.configs import CLEANUP_POLICY
from distlog.state.results import Archived
from distlog.state.settings import SettingsChange
from distlog.state.topics import Partition, Topic, Topics


def check_archiving(topics: Topics, command: ArchiveCommand) -> DistlogError | None:
    """Return an error if the command does not fit the state, else None."""
    partition = topics.partitions.get(command.partition_id)
    if partition is None:
        return TopicNotFound(topics.last_name(command.partition_id))
    if not is_tiered(partition):
        return _refusal("the partition is not tiered")
    archive = partition.archive
    if isinstance(command, TrimLocal):
        offset = command.local_offset
        number = archive.number_at(offset) if archive else 0
        if (
            archive is None
            or not number
            or archive.segments[number - 1].listing.next_offset != offset
        ):
            return _refusal("no archived segment ends at the offset")
        return None
    listing = command.segment.listing
    if not continues(archive or Archive(partition.start_offset), listing):
        return _refusal("the segment does not continue the archive")
    if listing.next_offset > partition.log.mark().segment_base_offset:
        return _refusal("the segment is not sealed")
    if topics.archived_count >= ARCHIVED_COUNT_MAX:
        return _refusal(f"a cluster has at most {ARCHIVED_COUNT_MAX} archived segments")
    return None


def is_tiered(partition: Partition) -> bool:
    """Tell whether a partition's segments move to the object store.  They do not while it has the output of an earlier compaction."""
    return partition.topic.settings.tiering is not None and not partition.hidden


def _refusal(problem: str) -> InvalidRequest:
    return InvalidRequest("archive", problem)


def apply_archiving(topics: Topics, command: ArchiveCommand, raft_index: int) -> Archived:
    """Apply a command that `check_archiving` has accepted."""
    partition = topics.partitions[command.partition_id]
    if isinstance(command, TrimLocal):
        topics.trim_local(partition, command.local_offset, raft_index)
    else:
        partition.archive = partition.archive or Archive(partition.start_offset)
        partition.archive.add(command.segment)
    return Archived()


def check_settings(topic: Topic, change: SettingsChange) -> InvalidRequest | None:
    """Check a change of settings.  A topic with archived segments cannot become compacted, because the cleaner reads only local ones."""
    if refused := change.check(topic.settings.configs):
        return refused
    is_archived = any(partition.archive for partition in topic.partitions)
    if is_archived and change.applied_to(topic.configuration).settings.compaction is not None:
        problem = "cannot be compact while the topic has records in the object store"
        return InvalidRequest(CLEANUP_POLICY, problem)
    return None


def restore_archives(topics: Topics, rows: Iterable[bytes]) -> None:
    """Restore the checkpoint's section of archives.  Raises struct.error or ValueError."""
    for partition_id, archive in decode_archives(rows).items():
        partition = topics.partitions.get(partition_id)
        if partition is None or not (
            archive.start_offset <= partition.log.start_offset <= archive.end_offset
        ):
            raise ValueError(f"the archive of partition {partition_id} does not reach its log")
        partition.archive = archive
