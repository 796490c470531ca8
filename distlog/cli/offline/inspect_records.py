"""The output of `distlog inspect` for stored records, and for the files that a repair replaced."""

import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence

from distlog.base.disk import Disk
from distlog.base.display import count_text
from distlog.base.shard_roles import CONTROLLER, data_shards_in
from distlog.cli.common.terminal import print_remark, write_line
from distlog.cli.records.json_records import json_bytes
from distlog.errors import DataDirectoryUnusable, TopicNotFound
from distlog.offline.replaced_files import (
    KeptLog,
    KeptRecord,
    checkpointed_shard,
    kept_logs,
    kept_records,
    logs_and_placement,
)
from distlog.offline.stored_records import UNKNOWN_OUTCOME
from distlog.records.json_lines import record_fields, text_fields
from distlog.records.partitions import TopicPartition, log_name
from distlog.state.ids import first_owner_of


def shards_of(
    placement: Mapping[TopicPartition, int], topic: str | None, partition: int | None
) -> set[int]:
    """Return the shards of the partitions that `--topic` and `--partition` name."""
    return {
        shard
        for name, shard in placement.items()
        if topic in (None, name.topic, log_name(*name)) and partition in (None, name.partition)
    }


def check_shard(path: str, own: int, shards: set[int], *, has_copy: bool) -> None:
    """Fail if other shards have all the chosen partitions, and warn if they have some.

    Args:
        has_copy: Whether the files have a log of a chosen partition that another shard owns.
    """
    others = " and ".join(f"shard {each}" for each in sorted(shards - {own}))
    if has_copy:
        print_remark(f"this shows a copy from a move; the present records are on {others}")
    elif others and own not in shards:
        problem = f"it belongs to shard {own}, and these records are on {others}: look there"
        raise DataDirectoryUnusable(path, problem)
    elif others:
        print_remark(f"this shows only the partitions of shard {own}; others are on {others}")


def print_records(
    disk: Disk,
    path: str,
    topic: str | None,
    partition: int | None,
    offsets: range,
    *,
    shard: int | None = None,
) -> int:
    """Print the chosen records in `path` as lines of JSON.  Return 1 if some are unreadable.

    Args:
        shard: The shard of the files; None to tell it by their logs.
    """
    logs, placement = logs_and_placement(disk, path)
    if shard is None:
        shard = checkpointed_shard(disk, path)
    if shard is None:
        owners = (
            placement[each.name] if each.name else first_owner_of(each.log_id) for each in logs
        )
        shard = max(owners, default=CONTROLLER)
    stored = {each.name: placement[each.name] for each in logs if each.name}
    has_copy = bool(shards_of(stored, topic, partition) - {shard})
    check_shard(path, shard, shards_of(placement, topic, partition), has_copy=has_copy)
    logs = [each for each in logs if topic in (None, _topic_of(each))]
    # A topic on data shards may have no files here yet.
    if topic is not None and not logs and not data_shards_in(shards_of(placement, topic, None)):
        raise TopicNotFound(topic)
    status = 0
    for log in logs:
        if partition is not None and (log.name is None or log.name.partition != partition):
            continue
        for each in kept_records(disk, log, offsets.start):
            # A range stands for offsets that cannot be read.
            first = each.start if isinstance(each, range) else each.record.offset
            if first >= offsets.stop:
                break
            if isinstance(each, range):
                write_line(sys.stderr, f"{_title(log)}: {_offsets_text(each)} cannot be read")
                status = 1
            else:
                sys.stdout.buffer.write(_line(log, each))
    sys.stdout.buffer.flush()
    return status


def _line(log: KeptLog, kept: KeptRecord) -> bytes:
    offset, value, key, headers, timestamp_ms = kept.record
    fields = record_fields(
        _topic_of(log),
        log.name.partition if log.name else 0,
        offset,
        timestamp_ms,
        text_fields("key", key),
        headers,
        text_fields("value", value),
    )
    if log.name is None:
        fields["partition"] = None
    if kept.is_transactional:
        fields["transaction"] = UNKNOWN_OUTCOME
    return json_bytes(fields) + b"\n"


def summary_lines(disk: Disk, path: str) -> list[str]:
    """Return lines that count the records of the replaced files in `path`; [] without records."""
    counts = {log: _count(kept_records(disk, log)) for log in kept_logs(disk, path)}
    lines = []
    for log, (record_count, damaged) in counts.items():
        if record_count:
            records = count_text(record_count, "record")
            lines.append(f"  {_title(log)}: {records} from offset {log.start_offset}")
        lines += [f"  {_title(log)}: {_offsets_text(each)} cannot be read" for each in damaged]
    if not lines:
        return []
    total = sum(record_count for record_count, _ in counts.values())
    return [
        f"{path} has {count_text(total, 'record')}:",
        *lines,
        f"print them with: {records_command(path)}",
    ]


def records_command(path: str) -> str:
    return f"distlog inspect {shlex.quote(path)} --records"


def _count(found: Iterator[KeptRecord | range]) -> tuple[int, Sequence[range]]:
    """Return the number of records, and the unreadable offsets."""
    record_count = 0
    damaged: list[range] = []
    for each in found:
        if not isinstance(each, range):
            record_count += 1
        elif damaged and damaged[-1].stop == each.start:
            damaged[-1] = range(damaged[-1].start, each.stop)
        else:
            damaged.append(each)
    return record_count, damaged


def _topic_of(log: KeptLog) -> str:
    """Return the name of a log's topic.  If that is unknown, return a name that no topic has."""
    return log.name.topic if log.name else f"id:{log.log_id}"


def _title(log: KeptLog) -> str:
    if log.name is None:
        return f"topic {_topic_of(log)} (its name is lost)"
    return f"topic {log.name.topic}, partition {log.name.partition}"


def _offsets_text(offsets: range) -> str:
    return f"offsets {offsets.start} to {offsets.stop - 1}"
