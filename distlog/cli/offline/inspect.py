"""Show the contents of the data directory of a stopped node.

PATH is the data directory of a node, the directory of one log, or a data directory of the system that preceded distlog. The command
changes nothing. Without a flag, it shows the node, its checkpoint, its journal and the segments of each topic. Each flag shows one of
these in full.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterable
from itertools import chain
from typing import Any

from distlog.base.disk import Disk, RealDisk
from distlog.cli.console.arguments import count
from distlog.cli.offline.inspect_json import batch_json, producers_json, record_json, survey_json
from distlog.cli.offline.inspect_lines import (
    batch_lines,
    checkpoint_lines,
    producer_lines,
    record_lines,
    survey_lines,
)
from distlog.cli.offline.journal_survey import operation_json, operation_line, operations_of
from distlog.cli.offline.stopped_node import DirectorySurvey, TopicSurvey, survey_directory
from distlog.cli.offline.stored_records import batches_of, record_of
from distlog.errors import ConfigurationInvalid, DataDirectoryUnusable, TopicNotFound
from distlog.state.machine import DEFAULT_TOPIC

EXAMPLES = (
    "distlog inspect data/n1",
    "distlog inspect data/n1 --topic orders --record 42",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("path", metavar="PATH", help="the data directory")
    parser.add_argument(
        "--topic", help=f"the topic for --batches and --record (default {DEFAULT_TOPIC})"
    )
    one = parser.add_mutually_exclusive_group()
    one.add_argument("--batches", action="store_true", help="each batch")
    one.add_argument(
        "--record", metavar="OFFSET", type=count, help="show one record, with key and headers"
    )
    one.add_argument("--checkpoint", action="store_true", help="show everything in the checkpoint")
    one.add_argument("--journal", action="store_true", help="show every operation in the journal")
    one.add_argument(
        "--producers", action="store_true", help="show every producer in the checkpoint"
    )
    parser.add_argument(
        "--offsets",
        metavar="FIRST-LAST",
        help="with --batches: show the batches that hold these offsets",
    )
    parser.add_argument(
        "--raw", action="store_true", help="with --record: print only the bytes of the value"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(namespace: argparse.Namespace) -> int:
    if namespace.raw and (namespace.record is None or namespace.json):
        raise ConfigurationInvalid("--raw", "needs --record, and does not go with --json")
    if namespace.offsets is not None and not namespace.batches:
        raise ConfigurationInvalid("--offsets", "needs --batches")
    # Check the arguments first: reading a directory may take long.
    offsets(namespace.offsets)
    disk = RealDisk()
    directory_survey = survey_directory(disk, namespace.path, deep=False)
    if namespace.raw:
        record = record_of(disk, chosen(directory_survey, namespace.topic).log, namespace.record)
        sys.stdout.buffer.write(record.value or b"")
        sys.stdout.buffer.flush()
    elif namespace.json:
        print(
            json.dumps(
                survey_json(directory_survey) | asked_json(disk, directory_survey, namespace),
                indent=2,
            )
        )
    else:
        for line in asked_lines(disk, directory_survey, namespace):
            print(line)
    return 0


def asked_json(
    disk: Disk, directory_survey: DirectorySurvey, namespace: argparse.Namespace
) -> dict[str, Any]:
    """Return the result of a flag under its JSON name."""
    if namespace.batches:
        topic = chosen(directory_survey, namespace.topic)
        batches = batches_of(disk, topic.log, *offsets(namespace.offsets))
        return {"batches": [batch_json(batch) for batch in batches]}
    if namespace.record is not None:
        topic = chosen(directory_survey, namespace.topic)
        return {"record": record_json(topic, record_of(disk, topic.log, namespace.record))}
    if namespace.journal:
        path = journal_path(directory_survey)
        return {"operations": [operation_json(path, each) for each in operations_of(disk, path)]}
    if namespace.producers:
        return {
            "producers": producers_json(directory_survey.checkpoint)
            if directory_survey.checkpoint
            else []
        }
    return {}


def asked_lines(
    disk: Disk, directory_survey: DirectorySurvey, namespace: argparse.Namespace
) -> Iterable[str]:
    """Return the result of a flag as text; long lists come line by line."""
    if namespace.batches:
        topic = chosen(directory_survey, namespace.topic)
        if topic.log.is_seed:
            return ["the old system kept no batches"]
        batches = batches_of(disk, topic.log, *offsets(namespace.offsets))
        return chain.from_iterable(map(batch_lines, batches))
    if namespace.record is not None:
        topic = chosen(directory_survey, namespace.topic)
        return record_lines(topic, record_of(disk, topic.log, namespace.record))
    if namespace.journal:
        return map(operation_line, operations_of(disk, journal_path(directory_survey)))
    if namespace.checkpoint:
        return checkpoint_lines(directory_survey)
    if namespace.producers:
        return producer_lines(directory_survey)
    return survey_lines(directory_survey)


def chosen(directory_survey: DirectorySurvey, name: str | None) -> TopicSurvey:
    """Return the topic that `--topic` names; by default `default`, or the only log."""
    if name is None and len(directory_survey.topics) == 1:
        return directory_survey.topics[0]
    for topic in directory_survey.topics:
        if topic.name == (name or DEFAULT_TOPIC):
            return topic
    raise TopicNotFound(name or DEFAULT_TOPIC)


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
    return directory_survey.directory.journal_path
