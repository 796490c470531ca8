"""The text output of `distlog inspect`: the most important things first, one per line."""

import struct
from collections import Counter
from collections.abc import Iterator

from distlog.base.display import count_text, size_text, time_text
from distlog.errors import EntryUnknown
from distlog.offline.journal_survey import member_lines
from distlog.offline.shard_state import shard_lines
from distlog.offline.stopped_node import (
    DirectorySurvey,
    PartitionSurvey,
    partition_names,
    partition_text,
)
from distlog.offline.stored_records import (
    ShownBatch,
    ShownRecord,
    kafka_batch_line,
    producer_of,
)
from distlog.records.block import ATTRIBUTE_STRUCTURED
from distlog.state.checkpoint import (
    CheckpointImage,
    PartitionImage,
    Role,
    moves_in,
    ownership_in,
    parked_in,
)
from distlog.state.image import ForeignImage
from distlog.state.kafka_producers import ORPHAN_BIT, is_kafka_row
from distlog.state.settings import NO_SETTINGS, decode_settings_rows
from distlog.state.shards.moves import Parking
from distlog.state.tables import (
    COMMITTED_OFFSETS,
    GROUP_TIMINGS,
    GROUPS,
    OPEN_RANGES,
    PROTECTION,
    QUEUES,
    QUOTAS,
    TOMBSTONES,
    TOPIC_SETTINGS,
    TRANSACTIONS,
    USERS,
)
from distlog.state.tombstones import decode_tombstones
from distlog.storage.survey import SegmentSurvey

# The suffix of a partition's name, by the role of its log.
ROLE_TEXTS = {None: "", Role.CLEAN: " (compacted part)", Role.CLEANING: " (unfinished compaction)"}
PARKING_TEXTS = {
    Parking.INCOMING: "incoming copy",
    Parking.SEALED: "sealed for a move",
    Parking.STALE: "stale copy",
}


def survey_lines(directory_survey: DirectorySurvey) -> list[str]:
    """Return the overview."""
    lines = _node_lines(directory_survey)
    for partition in directory_survey.partitions:
        if lines:
            lines.append("")
        lines += _partition_lines(partition)
    totals = total_lines(directory_survey)
    if totals:
        lines += ["", *totals]
    lines += [f"note: {note}" for note in directory_survey.all_notes()]
    lines += [
        f"fault: {fault.path} at byte {fault.position}: {fault.problem}"
        for fault in directory_survey.all_faults()
    ]
    if directory_survey.all_faults():
        lines.append(f"check everything with: distlog verify {directory_survey.path}")
    return lines


def _node_lines(directory_survey: DirectorySurvey) -> list[str]:
    directory = directory_survey.directory
    image = directory_survey.checkpoint
    journal = directory_survey.journal
    lines: list[str] = []
    if directory is not None:
        cluster = directory.cluster_id or "none yet"
        lines.append(f"node {directory.node_id}, directory {directory.directory_id}")
        lines.append(
            f"cluster {cluster}, voters {', '.join(sorted(directory.voters or {})) or '-'}"
        )
        at = "none yet"
        if image is not None:
            at = f"entry {image.raft_index} of term {image.term}, {time_text(image.now_ms)}"
        lines.append(f"checkpoint: {at}")
    if journal is not None:
        entries = f"entries {journal.first_index} to {journal.last_index}"
        lines.append(
            f"journal: {entries if journal.terms else 'no entries'}, {size_text(journal.size)}, "
            f"term {journal.term}, vote {journal.vote or '-'}"
        )
        if directory is not None and directory.journal_directory is not None:
            lines.append(f"journal directory: {directory.journal_directory.path}")
    return lines


def _partition_lines(partition: PartitionSurvey) -> list[str]:
    lines = [f"{title(partition)}: {extent_text(partition)}"]
    return lines + [_segment_line(segment, partition) for segment in partition.log.segments]


def _segment_line(segment: SegmentSurvey, partition: PartitionSurvey) -> str:
    parts = [count_text(segment.record_count, "offset" if partition.role else "record")]
    if not partition.log.is_legacy:
        parts.append(count_text(segment.batch_count, "batch", "batches"))
    parts.append(size_text(segment.store_size))
    if segment.first_entry and segment.last_entry:
        parts.append(_range_text("entry", "entries", segment.first_entry[0], segment.last_entry[0]))
        parts.append(_range_text("term", "terms", segment.first_entry[1], segment.last_entry[1]))
    if segment.first_timestamp_ms is not None and segment.last_timestamp_ms is not None:
        first = time_text(segment.first_timestamp_ms)
        last = time_text(segment.last_timestamp_ms)
        parts.append(first if first == last else f"{first} to {last}")
    return f"  {segment.base_offset:020d}  {', '.join(parts)}"


def _range_text(singular: str, plural: str, first: int, last: int) -> str:
    return f"{singular} {first}" if first == last else f"{plural} {first} to {last}"


def title(partition: PartitionSurvey) -> str:
    """Return the name of a log."""
    if partition.partition_id is None:
        return "a log of the old system" if partition.log.is_legacy else "a log"
    if partition.name is None:
        return f"a topic with id {partition.partition_id}"
    text = partition_text(partition.name, partition.partition_count) + ROLE_TEXTS[partition.role]
    return f"{text} ({PARKING_TEXTS[partition.parked.cause]})" if partition.parked else text


def total_lines(directory_survey: DirectorySurvey) -> list[str]:
    """Return the number of records of each topic that has several partitions."""
    totals: Counter[tuple[str, int]] = Counter()
    for each in directory_survey.partitions:
        if each.name is not None and each.partition_count > 1:
            totals[each.name.topic, each.partition_count] += each.record_count
    placement = directory_survey.placement.items()
    foreign = Counter(name.topic for name, shard in placement if shard != directory_survey.shard)
    lines = []
    for (topic, count), record_count in totals.items():
        own = f"this shard's {count - foreign[topic]} of " if foreign[topic] else ""
        lines.append(
            f"topic {topic}: {count_text(record_count, 'record')} in {own}{count} partitions"
        )
    return lines


def extent_text(partition: PartitionSurvey) -> str:
    """Return what a log contains, in words."""
    log = partition.log
    archive = partition.archive
    archived = ""
    if archive is not None:
        archived = (
            f"; the object store (not read) has offsets {archive.start_offset} to "
            f"{archive.end_offset - 1} in {count_text(len(archive.segments), 'segment')}, "
            f"{size_text(archive.size)}"
        )
    if log.next_offset == log.start_offset:
        return f"no records, next offset {log.next_offset}{archived}"
    return (
        f"offsets {log.start_offset} to {log.next_offset - 1} in "
        f"{count_text(len(log.segments), 'segment')}, {size_text(log.store_size)}{archived}"
    )


# --- The results of the flags ---------------------------------------------------------------------


def batch_lines(batch: ShownBatch) -> list[str]:
    """Return one batch, and the Kafka batches in it."""
    last = batch.next_offset - 1
    parts = [
        count_text(batch.record_count - batch.gap_count, "record"),
        f"{size_text(batch.size)} at byte {batch.position} of {batch.segment_base_offset:020d}.log",
        f"entry {batch.raft_index} of term {batch.term}",
        time_text(batch.timestamp_ms or 0),
    ]
    if batch.attributes & ATTRIBUTE_STRUCTURED:
        parts.append("with keys or headers")
    line = f"{_range_text('offset', 'offsets', batch.base_offset, last)}: {', '.join(parts)}"
    return [line, *map(kafka_batch_line, batch.kafka_batches)]


def record_lines(partition: PartitionSurvey, record: ShownRecord) -> list[str]:
    """Return one record; bytes that are not text are escaped."""
    batch = record.batch
    lines = [
        f"{title(partition)}, offset {record.offset}",
        f"  where: {record.path}, bytes {record.position} to {record.position + record.size - 1}",
    ]
    if batch.timestamp_ms is not None:
        within = _range_text("offset", "offsets", batch.base_offset, batch.next_offset - 1)
        lines.append(f"  batch: {within}, entry {batch.raft_index} of term {batch.term}")
    if record.timestamp_ms is not None:
        lines.append(f"  time: {time_text(record.timestamp_ms)}")
    if record.is_intact is not None:
        verdict = "right" if record.is_intact else "WRONG: this record or a neighbour is damaged"
        lines.append(f"  checksum of the batch: {verdict}")
    if record.transaction is not None:
        lines.append(f"  transaction: {record.transaction}")
    if record.key is not None:
        lines.append(f"  key: {bytes_text(record.key)}")
    lines += [f"  header {name}: {bytes_text(content)}" for name, content in record.headers]
    size = "" if record.value is None else f", {count_text(len(record.value), 'byte')}"
    lines.append(f"  value{size}: {bytes_text(record.value)}")
    return lines


def bytes_text(content: bytes | None) -> str:
    """Return bytes as text in quotes; unprintable characters are escaped."""
    if content is None:
        return "null"
    try:
        text = content.decode("utf-8")
    except UnicodeDecodeError:
        return repr(content)[1:]
    escaped = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
    return f"'{escaped}'"


def checkpoint_lines(directory_survey: DirectorySurvey) -> list[str]:
    """Return everything in the checkpoint.  Producers are only counted."""
    image = directory_survey.checkpoint
    if image is None:
        return ["there is no checkpoint"]
    configuration = image.configuration
    lines = [
        f"after entry {image.raft_index} of term {image.term} "
        f"({count_text(len(image.last.payload), 'byte')})",
        f"the entry before: {image.previous.raft_index} of term {image.previous.term} "
        f"({count_text(len(image.previous.payload), 'byte')})",
        f"replicated time: {time_text(image.now_ms)}",
        f"journal durable up to operation {image.durable_sequence}",
        f"cluster {configuration.cluster_id}",
    ]
    lines += member_lines(configuration)
    lines += shard_lines(directory_survey.shards)
    names = partition_names(image)
    ownership = ownership_in(image)
    if ownership.highest_epoch:
        lines.append(f"new partitions begin at leader epoch {ownership.highest_epoch} or above")
    if move := moves_in(image).last:
        lines.append(
            f"last move: {count_text(len(move.partition_ids), 'partition')} from shard "
            f"{move.source} to shard {move.target}, {move.phase.name.lower()}"
        )
    parked = parked_in(image)
    for partition in image.partitions:
        name = partition_text(*names[partition.partition_id])
        lines += _image_lines(partition, name, ownership.shard_of(partition.partition_id))
        if row := ownership.rows.get(partition.partition_id):
            lines.append(
                f"  owned by shard {row.shard} in ownership epoch {row.epoch}, leader epoch "
                f"offset {row.leader_epoch_offset}"
            )
        if partition.partition_id in parked:
            lines.append(f"  not served: {PARKING_TEXTS[parked[partition.partition_id].cause]}")
    for log_id, partition_id, role, mark in image.hidden_logs:
        lines.append(f"{partition_text(*names[partition_id])}{ROLE_TEXTS[role]}, id {log_id}")
        lines.append(f"  offsets from {mark.start_offset} to before {mark.next_offset}")
    for partition_id, tombstones in map(decode_tombstones, image.sections.get(TOMBSTONES, ())):
        lines.append(
            f"{partition_text(*names[partition_id])}: last compacted "
            f"{time_text(tombstones.finished_ms)}, no tombstone to remove before offset "
            f"{tombstones.first_offset}"
        )
    kafka_window_count = sum(map(is_kafka_row, image.producer_rows))
    lines.append(count_text(len(image.producer_rows) - kafka_window_count, "producer"))
    if kafka_window_count:
        lines.append(f"{count_text(kafka_window_count, 'window')} of Kafka producers")
    lines += _section_lines(image)
    # The rules have the format of a policy file.  Their subjects need no escaping or quoting.
    lines.append(f"policy of {count_text(len(image.policy.rules), 'rule')}")
    lines += [f"  {', '.join(rule.row)}" for rule in image.policy.rules]
    return lines


def _section_lines(image: CheckpointImage) -> list[str]:
    """Return the state of the features above the first cluster format level."""
    counts = {kind: len(rows) for kind, rows in image.sections.items()}
    lines = [f"cluster format level {image.level}"]
    if GROUPS in counts:
        offsets = count_text(counts.get(COMMITTED_OFFSETS, 0), "committed offset")
        lines.append(f"{count_text(counts[GROUPS], 'consumer group')} with {offsets}")
    if GROUP_TIMINGS in counts:
        lines.append(f"settings of {count_text(counts[GROUP_TIMINGS], 'consumer group')}")
    if QUEUES in counts:
        lines.append(count_text(counts[QUEUES], "queue"))
    if TRANSACTIONS in counts:
        ranges = count_text(counts.get(OPEN_RANGES, 0), "open range")
        lines.append(f"{count_text(counts[TRANSACTIONS], 'transactional id')} with {ranges}")
    if QUOTAS in counts:
        lines.append(count_text(counts[QUOTAS], "quota"))
    if USERS in counts:
        lines.append(count_text(counts[USERS], "user"))
    if PROTECTION in counts:
        lines.append("protected by a policy file")
    if TOPIC_SETTINGS in counts:
        lines.append(f"further settings of {count_text(counts[TOPIC_SETTINGS], 'topic')}")
        lines += _config_lines(image)
    return lines


def _config_lines(image: CheckpointImage) -> list[str]:
    try:
        settings = decode_settings_rows(image.sections[TOPIC_SETTINGS])
    except (struct.error, ValueError, EntryUnknown) as error:
        return [f"  unreadable: {error}"]
    return [
        f"  topic {each.name.topic}: {bytes_text(f'{name}={value}'.encode())}"
        for each in image.partitions
        for name, value in settings.get(each.partition_id, NO_SETTINGS).configs.pairs
    ]


def _image_lines(partition: PartitionImage | ForeignImage, name: str, shard: int) -> list[str]:
    if isinstance(partition, ForeignImage):
        return [f"{name}, id {partition.partition_id}: on shard {shard}"]
    mark = partition.mark
    limits = partition.limits
    kept = partition.retention
    retention = []
    if kept.size:
        retention.append(f"the newest {size_text(kept.size)}")
    if kept.age_ms:
        retention.append(f"records younger than {kept.age_ms / 1000:g} s")
    log = f", log id {partition.log_id}" if partition.later_log_id else ""
    return [
        f"{name}, id {partition.partition_id}{log}",
        f"  offsets from {mark.start_offset} to before {mark.next_offset}, the last of "
        f"{time_text(mark.last_timestamp_ms)}",
        f"  active segment {mark.segment_base_offset:020d}, durable up to byte "
        f"{mark.store_position}",
        f"  segments of {size_text(limits.store_size_max)} or "
        f"{count_text(limits.row_count_max, 'record')}",
        f"  keeps {' and '.join(retention) or 'everything'}",
    ]


def producer_lines(directory_survey: DirectorySurvey) -> Iterator[str]:
    """Yield each producer in the checkpoint, the least recently used first."""
    image: CheckpointImage | None = directory_survey.checkpoint
    names = {each: partition_text(*found) for each, found in partition_names(image).items()}
    if not image or not image.producer_rows:
        yield "the checkpoint has no producers"
        return
    for row in image.producer_rows:
        producer = producer_of(row)
        kind = "Kafka producer" if producer.is_kafka else "producer"
        yield (
            f"{kind} {producer.producer_id}, epoch {producer.epoch}, last used "
            f"{time_text(producer.last_used_ms)}"
        )
        for window in producer.windows:
            known = ", ".join(f"{each} at {offset}" for each, offset in window.offsets.items())
            is_orphan = window.topic_id & ORPHAN_BIT
            unknown = "a deleted partition" if is_orphan else f"topic with id {window.topic_id}"
            name = names.get(window.topic_id, unknown)
            yield f"  {name}: next sequence {window.next_sequence}; sequences {known or '-'}"
