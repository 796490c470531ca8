"""Import a data directory of proglog-rs, the system that preceded distlog.

The log becomes the topic `default` in a new data directory, and its node is a cluster of its own.
distlog checks and copies every record, and does not change the old directory.
"""

import argparse
import os
import shlex
import time
from collections.abc import Callable
from contextlib import closing
from random import Random, SystemRandom

from distlog.base.disk import Disk, RealDisk
from distlog.base.display import count_text
from distlog.cli.common.terminal import ProgressBar
from distlog.cli.offline.node_settings import (
    add_node_settings,
    node_settings,
    start_command,
    then_moving_journal,
)
from distlog.errors import DataDirectoryUnusable
from distlog.records.partitions import TopicPartition
from distlog.state.checkpoint import CheckpointImage, PartitionImage, write_checkpoint
from distlog.state.commands import NO_OP
from distlog.state.configuration import Configuration
from distlog.state.kinds.appends import RECORD_SIZE_MAX
from distlog.state.machine import DEFAULT_LIMITS, DEFAULT_TOPIC, FIRST_INDEX
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal.journal import Journal, JournalEntry
from distlog.storage.legacy import LegacySegment, import_legacy, open_legacy
from distlog.storage.log_mark import LogMark
from distlog.storage.segment_files import STORE

EXAMPLES = ("distlog import old-data --data-dir data/n1",)
# The settings of `distlog serve` that an import needs.
NEEDED = ("node_id", "data_dir", "journal_dir")
# The journal begins with two entries: the no-op of every journal, and the no-op of the first
# leader.
FIRST_TERM = 1
ENTRIES = (JournalEntry(NO_OP, FIRST_INDEX, 0), JournalEntry(NO_OP, FIRST_INDEX + 1, FIRST_TERM))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("legacy_dir", metavar="LEGACY_DIR", help="the directory to import")
    add_node_settings(parser, NEEDED)


def run(namespace: argparse.Namespace) -> int:
    config = node_settings(namespace, NEEDED)
    with then_moving_journal(config), ProgressBar("copied") as bar:
        mark = adopt(
            RealDisk(),
            namespace.legacy_dir,
            str(config.data_dir),
            config.node_id,
            random=SystemRandom(),
            now_ms=time.time_ns() // 1_000_000,
            progress=bar.of(namespace.legacy_dir, STORE),
        )
    records = count_text(mark.next_offset - mark.start_offset, "record")
    print(f"imported {records} into topic {DEFAULT_TOPIC} of {config.data_dir}")
    print(f"start it with: {shlex.join(start_command(config))}")
    return 0


def adopt(
    disk: Disk,
    legacy_path: str,
    data_path: str,
    node_id: str,
    *,
    random: Random,
    now_ms: int,
    progress: Callable[[int], None] = lambda size: None,
) -> LogMark:
    """Make the data directory of a one-node cluster whose default topic is the legacy log.

    If this is interrupted, no node starts on the directory.
    Raises DataDirectoryUnusable if one of the directories is not suitable, and CorruptBatch or
    RecordTooLarge if the legacy log cannot be imported.  After these errors nothing was made.
    """
    inside = os.path.realpath(data_path) + "/"
    if inside.startswith(os.path.realpath(legacy_path) + "/"):
        problem = "it lies in the directory to import, which must not change"
        raise DataDirectoryUnusable(path=data_path, problem=problem)
    segments = open_legacy(disk, legacy_path, RECORD_SIZE_MAX)
    try:
        with closing(DataDirectory.begin(disk, data_path, node_id, random)) as directory:
            mark = _fill(disk, directory, segments, now_ms, progress)
            directory.finish()
    finally:
        for segment in segments:
            segment.close()
    return mark


def _fill(
    disk: Disk,
    directory: DataDirectory,
    segments: list[LegacySegment],
    now_ms: int,
    progress: Callable[[int], None],
) -> LogMark:
    configuration = Configuration.form({directory.node_id: directory.directory_id})
    directory.form(configuration.cluster_id, configuration.voters)
    mark = import_legacy(
        disk,
        segments,
        directory.partition_path(FIRST_INDEX),
        timestamp_ms=now_ms,
        raft_index=FIRST_INDEX,
        limits=DEFAULT_LIMITS,
        progress=progress,
    )
    previous, last = ENTRIES
    image = CheckpointImage(
        previous=previous,
        last=last,
        configuration=configuration,
        durable_sequence=_write_journal(disk, directory),
        now_ms=now_ms,
        partitions=(
            PartitionImage(FIRST_INDEX, TopicPartition(DEFAULT_TOPIC, 0), DEFAULT_LIMITS, mark),
        ),
        producer_rows=(),
    )
    write_checkpoint(disk, directory.checkpoint_path, image)
    return mark


def _write_journal(disk: Disk, directory: DataDirectory) -> int:
    """Write the journal that fits the checkpoint; return its durable sequence."""
    journal = Journal.open(disk, directory.journal_path)
    journal.set_term_vote(FIRST_TERM, directory.node_id)
    for entry in ENTRIES:
        journal.append(*entry)
    ticket = journal.begin_sync()
    assert ticket is not None, "there is something to sync"
    ticket.run()
    journal.finish_sync(ticket)
    journal.close()
    return journal.durable_sequence
