"""Show the contents of the data directory of a stopped node.

PATH is the data directory of a node, the directory of one log, or a data directory of
proglog-rs, which preceded distlog. The command changes nothing. Without a flag, it shows the node,
its checkpoint, its journal and the segments of each partition. Each flag shows one of these in
full.

PATH may also be DATA_DIR/backup-TIME, with the files that `recover` or `cluster rejoin` has
replaced. The command then counts their records, and --records prints them.
"""

import argparse
import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any

from distlog.base.disk import Disk, RealDisk
from distlog.cli.common.arguments import count
from distlog.cli.offline.inspect_json import batch_json, producers_json, record_json, survey_json
from distlog.cli.offline.inspect_lines import (
    batch_lines,
    checkpoint_lines,
    producer_lines,
    record_lines,
    survey_lines,
    title,
)
from distlog.cli.offline.inspect_records import check_shard, print_records, shards_of, summary_lines
from distlog.cli.offline.move_journal import add_journal_dir_argument
from distlog.errors import (
    ConfigurationInvalid,
    DataDirectoryUnusable,
    JournalDirectoryUnusable,
    OffsetOutOfRange,
    PartitionNotFound,
    TopicNotFound,
)
from distlog.offline.journal_survey import operation_json, operation_line, operations_of
from distlog.offline.replaced_files import has_replaced_files
from distlog.offline.stopped_node import DirectorySurvey, PartitionSurvey, survey_directory
from distlog.offline.stored_records import ShownBatch, ShownRecord, batches_of, record_of
from distlog.offline.transaction_outcomes import TransactionOutcomes
from distlog.state.checkpoint import Role
from distlog.state.machine import DEFAULT_TOPIC
from distlog.storage.data_directory import DataDirectory
from distlog.storage.invariants import Invariant

EXAMPLES = (
    "distlog inspect data/n1",
    "distlog inspect data/n1 --topic orders --record 42",
    "distlog inspect data/n1/backup-20260131T120000Z --records",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("path", metavar="PATH", help="the data directory")
    add_journal_dir_argument(parser)
    parser.add_argument(
        "--topic",
        help=f"the topic for --batches and --record (default {DEFAULT_TOPIC}), and --records (all)",
    )
    parser.add_argument(
        "--partition",
        metavar="N",
        type=count,
        help="the partition for --batches and --records (default all), and --record (default 0)",
    )
    one = parser.add_mutually_exclusive_group()
    one.add_argument("--batches", action="store_true", help="each batch")
    one.add_argument(
        "--record", metavar="OFFSET", type=count, help="show one record, with key and headers"
    )
    one.add_argument(
        "--records",
        action="store_true",
        help="print all stored records as `consume --json` does, also aborted ones",
    )
    one.add_argument("--checkpoint", action="store_true", help="show everything in the checkpoint")
    one.add_argument("--journal", action="store_true", help="show every operation in the journal")
    one.add_argument(
        "--producers", action="store_true", help="show every producer in the checkpoint"
    )
    parser.add_argument(
        "--offsets",
        metavar="FIRST-LAST",
        help="with --batches or --records: show only these offsets",
    )
    parser.add_argument(
        "--raw", action="store_true", help="with --record: print only the bytes of the value"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(namespace: argparse.Namespace) -> int:
    if namespace.raw and (namespace.record is None or namespace.json):
        raise ConfigurationInvalid("--raw", "needs --record, and does not go with --json")
    if namespace.offsets is not None and not (namespace.batches or namespace.records):
        raise ConfigurationInvalid("--offsets", "needs --batches or --records")
    # Check the arguments first: reading a directory may take long.
    offsets(namespace.offsets)
    disk = RealDisk()
    path = namespace.path.rstrip("/") or "/"
    if namespace.records:
        return _print_records(disk, path, namespace)
    if has_replaced_files(disk, path):
        return _print_summary(disk, path, namespace)
    directory_survey = survey_directory(
        disk, namespace.path, deep=False, journal_dir=namespace.journal_dir
    )
    if namespace.raw:
        record = record_of(disk, with_record(directory_survey, namespace).log, namespace.record)
        sys.stdout.buffer.write(record.value or b"")
        sys.stdout.buffer.flush()
    elif namespace.json:
        fields = survey_json(directory_survey) | asked_json(disk, directory_survey, namespace)
        print(json.dumps(fields, indent=2))
    else:
        for line in asked_lines(disk, directory_survey, namespace):
            print(line)
    return 0


def _print_records(disk: Disk, path: str, namespace: argparse.Namespace) -> int:
    choice = namespace.topic, namespace.partition, range(*offsets(namespace.offsets))
    if has_replaced_files(disk, path):
        return print_records(disk, path, *choice)
    if not DataDirectory.is_at(disk, path):
        problem = "--records needs a data directory, or its replaced files"
        raise DataDirectoryUnusable(path=path, problem=problem)
    with closing(DataDirectory.open_offline(disk, path)) as directory:
        return print_records(disk, directory.group_path, *choice, shard=directory.shard)


def _print_summary(disk: Disk, path: str, namespace: argparse.Namespace) -> int:
    flags = ("batches", "checkpoint", "journal", "producers", "json")
    if namespace.record is not None or any(getattr(namespace, each) for each in flags):
        problem = "it holds replaced files, for which `inspect` takes --records or no flag"
        raise DataDirectoryUnusable(path=path, problem=problem)
    for line in summary_lines(disk, path) or [f"{path} has no records"]:
        print(line)
    return 0


def asked_json(
    disk: Disk, directory_survey: DirectorySurvey, namespace: argparse.Namespace
) -> dict[str, Any]:
    """Return the JSON fields that a flag such as --batches adds to the overview."""
    if namespace.batches:
        batches = []
        for each in chosen(directory_survey, namespace.topic, namespace.partition):
            named = {}
            if each.name and each.partition_count > 1:
                named["partition"] = each.name.partition
            found = _batches(disk, directory_survey, each, *offsets(namespace.offsets))
            batches += [batch_json(batch) | named for batch in found]
        return {"batches": batches}
    if namespace.record is not None:
        partition = with_record(directory_survey, namespace)
        record = _record(disk, directory_survey, partition, namespace.record)
        return {"record": record_json(partition, record)}
    if namespace.journal:
        path = journal_path(directory_survey)
        return {"operations": [operation_json(path, each) for each in operations_of(disk, path)]}
    if namespace.producers:
        checkpoint = directory_survey.checkpoint
        return {"producers": producers_json(checkpoint) if checkpoint else []}
    return {}


def asked_lines(
    disk: Disk, directory_survey: DirectorySurvey, namespace: argparse.Namespace
) -> Iterable[str]:
    """Return the lines that a flag asks for, or else the overview.  Long lists are lazy."""
    if namespace.batches:
        partitions = chosen(directory_survey, namespace.topic, namespace.partition)
        return _batches_lines(disk, directory_survey, partitions, *offsets(namespace.offsets))
    if namespace.record is not None:
        partition = with_record(directory_survey, namespace)
        return record_lines(partition, _record(disk, directory_survey, partition, namespace.record))
    if namespace.journal:
        return map(operation_line, operations_of(disk, journal_path(directory_survey)))
    if namespace.checkpoint:
        return checkpoint_lines(directory_survey)
    if namespace.producers:
        return producer_lines(directory_survey)
    return survey_lines(directory_survey)


def _batches_lines(
    disk: Disk,
    directory_survey: DirectorySurvey,
    partitions: list[PartitionSurvey],
    first: int,
    end: int,
) -> Iterator[str]:
    for partition in partitions:
        if partition.log.is_legacy:
            yield "the legacy format kept no batches"
            continue
        if partition.partition_count > 1 or len(partitions) > 1:
            yield f"{title(partition)}:"
        for batch in _batches(disk, directory_survey, partition, first, end):
            yield from batch_lines(batch)


def _batches(
    disk: Disk, directory_survey: DirectorySurvey, partition: PartitionSurvey, first: int, end: int
) -> Iterator[ShownBatch]:
    outcomes = TransactionOutcomes(disk, directory_survey, partition)
    return map(outcomes.added_to, batches_of(disk, partition.log, first, end))


def _record(
    disk: Disk, directory_survey: DirectorySurvey, partition: PartitionSurvey, offset: int
) -> ShownRecord:
    record = record_of(disk, partition.log, offset)
    outcomes = TransactionOutcomes(disk, directory_survey, partition)
    return replace(record, batch=outcomes.added_to(record.batch))


def chosen(
    directory_survey: DirectorySurvey, topic: str | None, number: int | None
) -> list[PartitionSurvey]:
    """Return the logs of the partitions that `--topic` and `--partition` name.

    Without `--topic`, that is the only log, or else the topic `default`.  A partition without files
    has no log.  Raises TopicNotFound, PartitionNotFound and DataDirectoryUnusable.
    """
    found = [each for each in directory_survey.partitions if each.role is not Role.CLEANING]
    if topic is not None or len(found) != 1:
        topic = topic or DEFAULT_TOPIC
        # `--topic` also takes a name from the JSON output, such as orders:3.
        found = [each for each in found if each.name and topic in (each.name.topic, each.log_name)]
    if directory_survey.is_sharded:
        name = found[0].name if found and topic is None else None
        topic = name.topic if name else topic
        shards = shards_of(directory_survey.placement, topic, number)
        stored = {each.name: directory_survey.placement[each.name] for each in found if each.name}
        has_copy = bool(shards_of(stored, topic, number) - {directory_survey.shard})
        check_shard(directory_survey.path, directory_survey.shard, shards, has_copy=has_copy)
        if shards and not found:
            # On a data shard, even partition 0 has no files before its first record.
            return []
    if not found:
        raise TopicNotFound(topic or DEFAULT_TOPIC)
    if number is None:
        return found
    if number >= found[0].partition_count:
        raise PartitionNotFound(topic or DEFAULT_TOPIC, number)
    return [each for each in found if each.name is None or each.name.partition == number]


def with_record(
    directory_survey: DirectorySurvey, namespace: argparse.Namespace
) -> PartitionSurvey:
    """Return the log that `--record` reads.

    Raises the errors of `chosen`, and OffsetOutOfRange if the partition has no files.
    """
    found = chosen(directory_survey, namespace.topic, namespace.partition)
    if not found:
        raise OffsetOutOfRange(namespace.record, 0, 0)
    # A compacted partition has two logs: the compacted part, and then the later records.
    is_behind = found[0].role is Role.CLEAN and namespace.record >= found[0].log.next_offset
    return found[1] if is_behind and len(found) > 1 else found[0]


def offsets(text: str | None) -> tuple[int, int]:
    """Return the first offset of `--offsets`, and one past the last."""
    if text is None:
        return 0, 1 << 64
    first, dash, last = text.partition("-")
    if first.isdecimal() and (last.isdecimal() or not dash):
        if last and int(last) < int(first):
            raise ConfigurationInvalid("--offsets", f"{text} ends before it begins")
        return int(first), int(last or first) + 1
    raise ConfigurationInvalid("--offsets", f"must be OFFSET or FIRST-LAST, not {text!r}")


def journal_path(directory_survey: DirectorySurvey) -> str:
    if directory_survey.directory is None:
        raise DataDirectoryUnusable(
            path=directory_survey.path, problem="this is one log, which has no journal"
        )
    if directory_survey.journal is None:
        kinds = (Invariant.JOURNAL_PAIRED, Invariant.READABLE)
        fault = next(each for each in directory_survey.faults if each.invariant in kinds)
        raise JournalDirectoryUnusable(fault.path, fault.problem)
    return directory_survey.journal.path
