"""Check the data directory of a stopped node.

PATH is the data directory of a node, the directory of one log, or a data directory of
proglog-rs, which preceded distlog. The command checks every checksum, and whether the files fit
together; it changes nothing. It reports the first fault with its file, byte and offset, and says
what to do. It counts up to 100 faults. With --compare, it checks whether the logs of two
directories have the same bytes, for the offsets that both have. The exit code is 1 if there is a
fault or a difference.
"""

import argparse
import json
from dataclasses import dataclass, field
from typing import Any

from distlog.base.disk import Disk, RealDisk
from distlog.base.display import count_text
from distlog.cli.common.terminal import ProgressBar
from distlog.cli.offline.inspect_json import archive_json, fault_json, name_json
from distlog.cli.offline.inspect_lines import extent_text, title, total_lines
from distlog.cli.offline.move_journal import add_journal_dir_argument
from distlog.cli.offline.remedies import DIFFERENT, remedy_of
from distlog.errors import ConfigurationInvalid, DataDirectoryUnusable
from distlog.offline.stopped_node import DirectorySurvey, PartitionSurvey, survey_directory
from distlog.storage.comparison import common_offsets, compare_logs
from distlog.storage.invariants import Fault
from distlog.storage.segment_files import STORE
from distlog.storage.survey import FAULT_COUNT_MAX, LogSurvey

EXAMPLES = (
    "distlog verify data/n1",
    "distlog verify --compare data/n1 data/n2",
)


@dataclass(slots=True)
class Comparison:
    """The result of comparing the logs of two directories."""

    # The number of offsets that both directories have.
    record_count: int = 0
    # Whether both have the same logs, all of them empty and with the same next offset.
    both_empty: bool = True
    differences: list[Fault] = field(default_factory=list)
    # Texts that say which offsets were compared, and which offsets only one directory has.
    notes: list[str] = field(default_factory=list)

    @property
    def is_equal(self) -> bool:
        """Whether the logs are equal.  That needs a common record, unless all logs are empty."""
        return not self.differences and (self.record_count > 0 or self.both_empty)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("path", metavar="PATH", nargs="?", help="the directory to check")
    parser.add_argument("--compare", metavar=("A", "B"), nargs=2, help="two directories to compare")
    add_journal_dir_argument(parser)
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(namespace: argparse.Namespace) -> int:
    if (namespace.path is None) == (namespace.compare is None):
        problem = "name one directory, or two with --compare; see distlog verify --help"
        raise ConfigurationInvalid("distlog verify", problem)
    if namespace.compare and namespace.journal_dir:
        raise ConfigurationInvalid("--journal-dir", "does not go with --compare")
    disk = RealDisk()
    comparison: Comparison | None = None
    paths = namespace.compare or [namespace.path]
    with ProgressBar("checked") as bar:
        surveys = [
            survey_directory(
                disk,
                path,
                deep=True,
                journal_dir=namespace.journal_dir,
                progress=bar.of(path, STORE),
            )
            for path in paths
        ]
        if namespace.compare:
            comparison = compare(disk, surveys[0], surveys[1])
    faults = [fault for directory_survey in surveys for fault in directory_survey.all_faults()]
    if namespace.json:
        print(json.dumps(as_json(surveys, comparison), indent=2))
    else:
        print("\n".join(as_lines(surveys, comparison)))
    return 1 if faults or (comparison is not None and not comparison.is_equal) else 0


def compare(disk: Disk, one: DirectorySurvey, other: DirectorySurvey) -> Comparison:
    """Compare the logs of two directories."""
    if (one.directory is None) != (other.directory is None):
        problem = f"{one.path} and {other.path} are directories of different kinds"
        raise DataDirectoryUnusable(path=other.path, problem=problem)
    if one.shard != other.shard:
        problem = (
            f"it belongs to shard {other.shard}, and {one.path} to shard {one.shard}: compare two "
            "nodes of one shard"
        )
        raise DataDirectoryUnusable(path=other.path, problem=problem)
    comparison = Comparison()
    others = {partition.log_id: partition for partition in other.partitions}
    for partition in one.partitions:
        twin = others.pop(partition.log_id, None)
        if twin is None:
            comparison.both_empty = False
            comparison.notes.append(f"only {one.path} has {title(partition)}")
            continue
        offset_count = len(common_offsets(partition.log, twin.log))
        comparison.record_count += min(offset_count, partition.record_count)
        comparison.both_empty &= _are_empty(partition.log, twin.log)
        comparison.differences += compare_logs(disk, partition.log, twin.log)
        comparison.notes += compared_text(one, partition, other, twin)
    for partition in others.values():
        comparison.both_empty = False
        comparison.notes.append(f"only {other.path} has {title(partition)}")
    return comparison


def _are_empty(one: LogSurvey, other: LogSurvey) -> bool:
    """Tell whether both logs are empty, with the same next offset."""
    return (
        one.is_legacy == other.is_legacy
        and one.start_offset == one.next_offset == other.next_offset == other.start_offset
    )


def compared_text(
    one: DirectorySurvey, partition: PartitionSurvey, other: DirectorySurvey, twin: PartitionSurvey
) -> list[str]:
    """Return which offsets of two logs were compared, and which only one log has."""
    logs = (partition.log, twin.log)
    common = common_offsets(*logs)
    if not common:
        return [f"{title(partition)}: no common offset"]
    first = common.start
    end = common.stop
    sentences = [f"{title(partition)}: compared offsets {first} to {end - 1}"]
    for directory_survey, log in zip((one, other), logs, strict=True):
        if log.start_offset < first:
            sentences.append(
                f"{title(partition)}: only {directory_survey.path} has offsets {log.start_offset} "
                f"to {first - 1}"
            )
        if log.next_offset > end:
            sentences.append(
                f"{title(partition)}: only {directory_survey.path} has offsets {end} to "
                f"{log.next_offset - 1}"
            )
    return sentences


# --- The output -----------------------------------------------------------------------------------


def as_json(surveys: list[DirectorySurvey], comparison: Comparison | None) -> dict[str, Any]:
    """Return the result for `--json`; fields of `--compare` are null without it."""
    compared = comparison or Comparison()
    return {
        "directories": [
            {
                "path": directory_survey.path,
                "topics": [_partition_json(partition) for partition in directory_survey.partitions],
                "faults": [
                    _fault_json(fault, remedy_of(fault, directory_survey))
                    for fault in directory_survey.all_faults()
                ],
                "notes": directory_survey.all_notes(),
            }
            for directory_survey in surveys
        ],
        "compared_record_count": None if comparison is None else comparison.record_count,
        "is_equal": None if comparison is None else comparison.is_equal,
        "differences": [_fault_json(fault, DIFFERENT) for fault in compared.differences],
        "notes": compared.notes,
    }


def _partition_json(partition: PartitionSurvey) -> dict[str, Any]:
    return {
        **name_json(partition),
        "start_offset": partition.log.start_offset,
        "next_offset": partition.log.next_offset,
        "store_size": partition.log.store_size,
        **archive_json(partition),
    }


def _fault_json(fault: Fault, remedy: str) -> dict[str, Any]:
    return {**fault_json(fault), "remedy": remedy}


def as_lines(surveys: list[DirectorySurvey], comparison: Comparison | None) -> list[str]:
    """Return the result as text."""
    compared = comparison or Comparison()
    lines: list[str] = []
    for directory_survey in surveys:
        for partition in directory_survey.partitions:
            verdict = "damaged" if partition.log.faults else "whole"
            lines.append(
                f"{directory_survey.path}: {title(partition)}: {extent_text(partition)}: {verdict}"
            )
        lines += [f"{directory_survey.path}: {line}" for line in total_lines(directory_survey)]
        lines += [f"note: {note}" for note in directory_survey.all_notes()]
        remedies: set[str] = set()
        for fault in directory_survey.all_faults():
            lines += _fault_lines(fault, remedy_of(fault, directory_survey), remedies)
    lines += [f"note: {note}" for note in compared.notes]
    printed: set[str] = set()
    for fault in compared.differences:
        lines += _fault_lines(fault, DIFFERENT, printed)
    return [*lines, conclusion(surveys, comparison)]


def _fault_lines(fault: Fault, remedy: str, printed: set[str]) -> list[str]:
    """Return a fault, and its remedy unless that was already printed."""
    offset = "" if fault.offset is None else f", offset {fault.offset}"
    lines = [
        f"fault: {fault.path} at byte {fault.position}{offset}: {fault.problem} ({fault.invariant})"
    ]
    if remedy not in printed:
        printed.add(remedy)
        lines.append(f"  what to do: {remedy}")
    return lines


def conclusion(surveys: list[DirectorySurvey], comparison: Comparison | None) -> str:
    """Return the summary."""
    differences = comparison.differences if comparison is not None else []
    counts = [len(directory_survey.all_faults()) for directory_survey in surveys]
    wrong = []
    if any(counts):
        faults = count_text(sum(counts), "fault")
        wrong.append(f"at least {faults}" if max(counts) >= FAULT_COUNT_MAX else faults)
    if differences:
        wrong.append(count_text(len(differences), "difference"))
    records = sum(
        partition.record_count
        for directory_survey in surveys
        for partition in directory_survey.partitions
    )
    text = " and ".join(wrong) or f"nothing is wrong with {records} records"
    return text if comparison is None else text + _comparison_summary(comparison)


def _comparison_summary(comparison: Comparison) -> str:
    """Return the result of `--compare` for the summary."""
    if comparison.record_count:
        count = count_text(comparison.record_count, "record")
        if comparison.differences:
            return f" among the {count} that both keep"
        return f", and the two are equal in the {count} that both keep"
    if comparison.both_empty:
        return ", and the two are equal: both are empty"
    return ", but they have no offset in common: nothing was compared"
