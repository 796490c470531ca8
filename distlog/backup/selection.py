"""Changes a backup's contents for a restore: drops some topics' records, or replaces segments."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

import msgspec

from distlog.backup.repository import Contents
from distlog.errors import InvalidRequest
from distlog.state.archive import Archive, ArchivedSegment
from distlog.state.checkpoint import CheckpointImage, PartitionImage, Role, parked_in
from distlog.state.shards.moves import ParkedRow
from distlog.state.tables import ABORTED_RANGES, OPEN_RANGES, PARKED, TOMBSTONES
from distlog.state.tombstones import NO_TOMBSTONES
from distlog.state.transaction_commands import PARTITION_ID
from distlog.storage.log_mark import LogMark
from distlog.storage.segment_object import LogSegment

# The sections that describe records.  Each of their rows begins with the id of its partition.
RECORD_SECTIONS = (TOMBSTONES, OPEN_RANGES, ABORTED_RANGES)


def selected(contents: Contents, topics: Collection[str]) -> Contents:
    """Keep the records of these topics, or of all topics if `topics` is empty.

    The other topics stay, but are empty, and begin at their former ends.
    The output of unfinished compaction passes is always dropped.

    Raises InvalidRequest for a topic that the backup lacks.
    """
    image = contents.image
    if unknown := set(topics) - {each.name.topic for each in image.partitions}:
        raise InvalidRequest("--topic", f"the backup has no topic {min(unknown)!r}")
    emptied = {
        each.partition_id
        for each in image.own_partitions
        if topics and each.name.topic not in topics
    }
    emptied_logs = {each.log_id for each in image.own_partitions if each.partition_id in emptied}
    image = with_marks(
        image, lambda log_id, mark: _emptied(mark) if log_id in emptied_logs else mark
    )
    hidden_logs = tuple(
        each
        for each in image.hidden_logs
        if each.role is Role.CLEAN and each.partition_id not in emptied
    )
    sections = dict(image.sections)
    for kind in RECORD_SECTIONS:
        rows = sections.get(kind, ())
        sections[kind] = [row for row in rows if PARTITION_ID.unpack_from(row)[0] not in emptied]
    sections[PARKED] = [
        msgspec.msgpack.encode(_without_records(row) if partition_id in emptied else row)
        for partition_id, row in parked_in(image).items()
    ]
    image = replace(image, hidden_logs=hidden_logs, sections=sections)
    kept = image.marks().keys() - emptied_logs
    archives = {key: each for key, each in contents.archives.items() if key in kept}
    segments = [each for each in contents.segments if each.log_id in kept]
    return replace(contents, image=image, archives=archives, segments=segments)


def _emptied(mark: LogMark) -> LogMark:
    end = mark.next_offset
    return mark._replace(start_offset=end, segment_base_offset=end, store_position=0)


def _without_records(row: ParkedRow) -> ParkedRow:
    if row.handover is None:
        return row
    end = row.handover.next_offset
    handover = msgspec.structs.replace(
        row.handover, start_offset=end, uncleaned_offset=end, tombstones=NO_TOMBSTONES, skipped=()
    )
    return msgspec.structs.replace(row, handover=handover)


def with_marks(
    image: CheckpointImage, marked: Callable[[int, LogMark], LogMark]
) -> CheckpointImage:
    """Replace the mark of each log by `marked(log_id, mark)`."""
    partitions = tuple(
        each._replace(mark=marked(each.log_id, each.mark))
        if isinstance(each, PartitionImage)
        else each
        for each in image.partitions
    )
    hidden_logs = tuple(
        each._replace(mark=marked(each.log_id, each.mark)) for each in image.hidden_logs
    )
    return replace(image, partitions=partitions, hidden_logs=hidden_logs)


def with_replacements(contents: Contents, new: Mapping[LogSegment, ArchivedSegment]) -> Contents:
    """Return the contents with the segments in `new` replaced.

    Each replacement has the same offsets as the segment that it replaces.
    """
    sizes = {
        (old.log_id, old.listing.base_offset): each.listing.store_size for old, each in new.items()
    }

    def marked(log_id: int, mark: LogMark) -> LogMark:
        size = sizes.get((log_id, mark.segment_base_offset), mark.store_position)
        return mark._replace(store_position=size)

    image = with_marks(contents.image, marked)
    archives = {
        log_id: Archive(
            each.start_offset,
            [new.get(LogSegment(log_id, row.listing), row) for row in each.segments],
        )
        for log_id, each in contents.archives.items()
    }
    segments = [
        each._replace(listing=new[each].listing) if each in new else each
        for each in contents.segments
    ]
    return replace(contents, image=image, archives=archives, segments=segments)
