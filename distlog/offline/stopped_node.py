"""Reads the files of a stopped node, for `inspect` and `verify`.

This module accepts a data directory, the directory of one log, or a directory in the legacy format.
It opens no file for writing.
"""

import re
import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from distlog.base.disk import Disk
from distlog.base.shard_roles import CONTROLLER, data_shards_in
from distlog.errors import (
    CorruptCheckpoint,
    DataDirectoryUnusable,
    DiskFailed,
    JournalDirectoryUnusable,
)
from distlog.offline.journal_survey import JournalSurvey, KnownTopics, survey_journal
from distlog.offline.shard_state import shard_table
from distlog.offline.stored_records import batches_of
from distlog.records.partitions import TopicPartition, log_name
from distlog.state.archive import Archive, decode_archives
from distlog.state.checkpoint import CheckpointImage, Role, ownership_in, parked_in, read_checkpoint
from distlog.state.configuration import Configuration
from distlog.state.machine import DEFAULT_TOPIC, FIRST_INDEX
from distlog.state.shards.moves import ParkedRow
from distlog.state.shards.table import ShardTable
from distlog.state.tables import ARCHIVES
from distlog.state.topics import LOG_NAME, synced_log
from distlog.storage.data_directory import IS_JOURNAL_DIRECTORY, DataDirectory
from distlog.storage.invariants import Fault, Invariant, unreadable
from distlog.storage.journal_directory import PAIRING_NAME
from distlog.storage.journal_marks import is_old_copy, synced_sequence
from distlog.storage.log_mark import EMPTY_MARK, MARK_NAME, LogMark
from distlog.storage.segment_files import SUFFIXES
from distlog.storage.survey import FAULT_COUNT_MAX, LogSurvey, survey_log

Progress = Callable[[int], None]

# The names that belong in each directory.  Other files are reported and left alone.
LOG_FILES = re.compile(
    rf"[0-9]{{20}}({'|'.join(re.escape(each) for each in SUFFIXES)})|{MARK_NAME}"
)
DIRECTORY_NAMES = re.compile(
    r"FORMAT|LOCK|node\.json|journal\.json|store-mark|reserve|serf|groups|"
    r"audit\.log(\.[0-9]+)?|lost\+found|backup-.*"
)
GROUP_NAMES = re.compile(
    r"journal|journal\.synced|checkpoint|old-copy|topics|topics\.times|incoming|scrub\.json"
)
# Left behind by an interrupted replacement of a file.
TEMPORARY_NAMES = re.compile(
    r"(FORMAT|node\.json|journal\.json|scrub\.json|store-mark)\.tmp|checkpoint\.new"
)


@dataclass(frozen=True, slots=True)
class PartitionSurvey:
    """One log, and the partition that it stores."""

    # None if unknown.
    name: TopicPartition | None
    # None outside a data directory.
    partition_id: int | None
    log: LogSurvey
    # The number of partitions of its topic, including those without files.
    partition_count: int = 1
    # For a hidden log: its role, and its offsets without a record.
    # `partition_id` is then the log's own id.
    role: Role | None = None
    gap_count: int = 0
    # The segments in the object store, as of the checkpoint.
    archive: Archive | None = None
    # The id in the directory's name; None outside a data directory.
    log_id: int | None = None
    # As of the checkpoint: why the shard does not serve the log.
    parked: ParkedRow | None = None

    @property
    def record_count(self) -> int:
        """The records that clients can read."""
        if self.role is Role.CLEANING:
            return 0
        return max(0, self.log.next_offset - self.log.start_offset - self.gap_count)

    @property
    def log_name(self) -> str | None:
        """The name as text, such as `orders:3`."""
        return None if self.name is None else log_name(*self.name)


def partition_text(name: TopicPartition, partition_count: int) -> str:
    """Return a partition's name in words.

    The only partition of a topic goes by the topic's name.
    """
    return f"topic {name.topic}" + (f", partition {name.partition}" if partition_count > 1 else "")


@dataclass(slots=True)
class DirectorySurvey:
    """The contents of a directory."""

    path: str
    # None if this is one log, not a data directory.
    directory: DataDirectory | None = None
    checkpoint: CheckpointImage | None = None
    journal: JournalSurvey | None = None
    # The partitions that have files.  Those of one topic are adjacent and in order.
    partitions: list[PartitionSurvey] = field(default_factory=list)
    # The shard of each known partition, with or without files here.
    placement: dict[TopicPartition, int] = field(default_factory=dict)
    # As of the checkpoint.
    shards: ShardTable = field(default_factory=ShardTable)
    # Faults outside the logs and the journal, which have lists of their own.
    faults: list[Fault] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    # Whether the node stopped while it replaced its state.  Its files then need not fit together.
    is_switching: bool = False

    @property
    def shard(self) -> int:
        return self.directory.shard if self.directory else CONTROLLER

    @property
    def is_sharded(self) -> bool:
        data_shards = data_shards_in([self.shard, *self.placement.values()])
        return bool(data_shards or self.shards.metadata_logs)

    def all_faults(self) -> list[Fault]:
        journal = self.journal.faults if self.journal else []
        logs = [fault for partition in self.partitions for fault in partition.log.faults]
        return [*self.faults, *journal, *logs]

    def all_notes(self) -> list[str]:
        journal = self.journal.notes if self.journal else []
        return [
            *self.notes,
            *journal,
            *(note for partition in self.partitions for note in partition.log.notes),
        ]


def survey_directory(
    disk: Disk,
    path: str,
    *,
    deep: bool,
    journal_dir: str | None = None,
    progress: Progress = lambda size: None,
) -> DirectorySurvey:
    """Read the data directory of a stopped node, one log, or a legacy directory.

    Raises DataDirectoryInUse if a node runs on the directory, FormatUnsupported, and
    DataDirectoryUnusable if `path` is none of the three.  An unreadable node.json is a fault if
    `deep`; otherwise it raises DataDirectoryUnusable, too.

    Args:
        deep: Whether to check every byte.
        journal_dir: The path of the journal directory, if it has moved.
        progress: Called with the number of bytes checked so far.
    """
    path = path.rstrip("/") or "/"
    if not disk.is_directory(path):
        problem = "it is a file" if disk.exists(path) else "there is no such directory"
        raise DataDirectoryUnusable(path=path, problem=problem)
    if not DataDirectory.is_at(disk, path):
        _require_unlocked(disk, path)
        if disk.exists(f"{path}/{PAIRING_NAME}"):
            raise DataDirectoryUnusable(path, IS_JOURNAL_DIRECTORY)
        log = survey_log(disk, path, deep=deep, progress=progress)
        directory_survey = DirectorySurvey(path, partitions=[PartitionSurvey(None, None, log)])
        _note_unknown_files(disk, directory_survey, path, LOG_FILES)
        return directory_survey
    try:
        directory = DataDirectory.open_offline(disk, path)
    except DataDirectoryUnusable as error:
        if not deep:
            raise
        # Check the identity first: the other files cannot be judged without it.
        fault = Fault(path, 0, None, error.problem, Invariant.IDENTITY_READABLE)
        return DirectorySurvey(path, faults=[fault])
    try:
        directory_survey = DirectorySurvey(path, directory)
        _check_names(disk, directory_survey, directory)
        _check_install_marker(disk, directory_survey, directory)
        _check_checkpoint(disk, directory_survey, directory)
        _check_journal(disk, directory_survey, directory, journal_dir, deep)
        _check_without_checkpoint(disk, directory_survey, directory)
        _check_partitions(disk, directory_survey, directory, deep, progress)
    finally:
        directory.close()
    return directory_survey


def _check_install_marker(
    disk: Disk, directory_survey: DirectorySurvey, directory: DataDirectory
) -> None:
    if disk.exists(f"{directory.incoming_path}/switch"):
        directory_survey.is_switching = True
        directory_survey.notes.append(
            f"{directory.incoming_path}: the node stopped while it replaced its state by a copied "
            "one. Its next start completes this"
        )


def _require_unlocked(disk: Disk, path: str) -> None:
    """Refuse the log of a running node."""
    # DATA_DIR/groups/0/topics/ID lies four levels below the lock.
    parts = path.split("/")
    above = "/".join(parts[:-4]) or ("/" if path.startswith("/") else ".")
    if len(parts) > 4 and DataDirectory.is_at(disk, above):
        DataDirectory.open_offline(disk, above).close()


# --- Names ----------------------------------------------------------------------------------------


def _check_names(disk: Disk, directory_survey: DirectorySurvey, directory: DataDirectory) -> None:
    _note_unknown_files(disk, directory_survey, directory.path, DIRECTORY_NAMES)
    groups_path = directory.group_path.rpartition("/")[0]
    _note_unknown_files(disk, directory_survey, groups_path, re.compile("0"))
    _note_unknown_files(disk, directory_survey, directory.group_path, GROUP_NAMES)
    _note_unknown_files(disk, directory_survey, directory.topics_path, LOG_NAME)


def _note_unknown_files(
    disk: Disk, directory_survey: DirectorySurvey, path: str, known: re.Pattern[str]
) -> None:
    """Report names that do not belong in a directory."""
    if not disk.is_directory(path):
        return
    for name in disk.list_directory(path):
        if known.fullmatch(name):
            continue
        if TEMPORARY_NAMES.fullmatch(name):
            remark = "is left over from an interrupted write: you can remove it"
        else:
            remark = "is unknown to distlog: left alone"
        directory_survey.notes.append(f"{path}/{name} {remark}")


# --- The parts of a data directory ----------------------------------------------------------------


def _check_checkpoint(
    disk: Disk, directory_survey: DirectorySurvey, directory: DataDirectory
) -> None:
    problem = _mismatch(directory)
    if problem:
        path = f"{directory.path}/node.json"
        directory_survey.faults.append(Fault(path, 0, None, problem, Invariant.IDENTITY_FITS))
    path = directory.checkpoint_path
    try:
        image = read_checkpoint(disk, path)
    except CorruptCheckpoint as error:
        fault = Fault(error.path, 0, None, error.problem, Invariant.CHECKPOINT_READABLE)
        directory_survey.faults.append(fault)
        return
    except DiskFailed as error:
        directory_survey.faults.append(unreadable(error, Invariant.CHECKPOINT_READABLE))
        return
    directory_survey.checkpoint = image
    if image is None:
        return
    configuration = image.configuration
    compared: list[tuple[str, object, object]] = [
        ("cluster id", configuration.cluster_id, directory.cluster_id)
    ]
    try:
        directory_survey.shards = shard_table(image)
    except ValueError as error:
        fault = Fault(path, 0, None, str(error), Invariant.CHECKPOINT_READABLE)
        directory_survey.faults.append(fault)
    if configuration.raft_index == FIRST_INDEX:
        # node.json has the first voters, so compare them only with the first configuration.
        compared.insert(0, ("voters", dict(configuration.voters), directory.voters))
    # The voters in node.json are the founders, and a new member may have a founder's name.
    # So only the checkpoint shows whether this node is still that founder.
    founder_id = (directory.voters or {}).get(directory.node_id)
    if founder_id is not None and founder_id == configuration.directory_of(directory.node_id):
        compared.append(
            (f"directory ids of {directory.node_id}", founder_id, directory.directory_id)
        )
    for what, found, expected in compared:
        if found != expected:
            problem = f"its {what} differ from those in node.json"
            directory_survey.faults.append(Fault(path, 0, None, problem, Invariant.IDENTITY_FITS))


def _mismatch(directory: DataDirectory) -> str:
    """Return what is inconsistent in node.json; "" if nothing is."""
    if directory.voters is None:
        return ""
    if directory.cluster_id != Configuration.form(directory.voters).cluster_id:
        return "its cluster id does not match its voters"
    return ""


def _check_journal(
    disk: Disk,
    directory_survey: DirectorySurvey,
    directory: DataDirectory,
    journal_dir: str | None,
    deep: bool,
) -> None:
    """Survey the journal.

    Without its own journal directory, the rest of the data directory is still readable.
    """
    try:
        directory.attach_journal(journal_dir)
        journal = survey_journal(
            disk, directory.journal_path, directory_survey.checkpoint, deep=deep
        )
        directory_survey.journal = journal
        if not journal.faults:
            directory.require_journal_up_to(journal.last_sequence)
            if problem := _lost_end(disk, directory, journal):
                fault = Fault(journal.path, 0, None, problem, Invariant.JOURNAL_LATEST)
                # The reader has taken a damaged end for a harmless torn write.
                journal.notes.clear()
                directory_survey.faults.append(fault)
    except (JournalDirectoryUnusable, DataDirectoryUnusable) as error:
        fault = Fault(error.path, 0, None, error.problem, Invariant.JOURNAL_PAIRED)
        directory_survey.faults.append(fault)
    except DiskFailed as error:
        directory_survey.faults.append(unreadable(error, Invariant.JOURNAL_PAIRED))


def _lost_end(disk: Disk, directory: DataDirectory, journal: JournalSurvey) -> str:
    """Return how the marks show that a journal has been longer; "" if they do not."""
    synced = synced_sequence(disk, directory)
    if journal.last_sequence < synced:
        return f"it ends with operation {journal.last_sequence}, but the node had synced {synced}"
    if is_old_copy(disk, directory, journal.last_index):
        return "a member has found that it is missing acknowledged entries, so it is an old copy"
    return ""


def _check_without_checkpoint(
    disk: Disk, directory_survey: DirectorySurvey, directory: DataDirectory
) -> None:
    """Check that the journal is complete from the first entry on if there is no checkpoint."""
    journal = directory_survey.journal
    if journal is None or journal.faults or disk.exists(directory.checkpoint_path):
        return
    problem = ""
    if journal.first_index > FIRST_INDEX:
        problem = f"the file is missing, and the journal begins at entry {journal.first_index}"
    elif (
        not journal.first_index
        and disk.is_directory(directory.topics_path)
        and _has_synced_log(disk, directory.topics_path)
    ):
        problem = "the file is missing, the journal is empty, and there are logs with records"
    if problem:
        path = directory.checkpoint_path
        directory_survey.faults.append(Fault(path, 0, None, problem, Invariant.JOURNAL_FITS))


def _has_synced_log(disk: Disk, path: str) -> bool:
    try:
        return synced_log(disk, path) is not None
    except DiskFailed:
        # The check of that log reports the failure.
        return False


def _log_directories(disk: Disk, directory: DataDirectory) -> list[str]:
    path = directory.topics_path
    names = disk.list_directory(path) if disk.is_directory(path) else []
    return [name for name in names if LOG_NAME.fullmatch(name)]


def _check_partitions(
    disk: Disk,
    directory_survey: DirectorySurvey,
    directory: DataDirectory,
    deep: bool,
    progress: Progress,
) -> None:
    checkpoint = directory_survey.checkpoint
    marks = checkpoint.marks() if checkpoint else {}
    parked = parked_in(checkpoint)
    hidden = {each.log_id: each.role for each in checkpoint.hidden_logs} if checkpoint else {}
    on_disk = {int(name) for name in _log_directories(disk, directory)}
    journal = directory_survey.journal
    names = partition_names(checkpoint, journal)
    ownership = journal.ownership(checkpoint) if journal else ownership_in(checkpoint)
    directory_survey.placement = {
        name: ownership.shard_of(each) for each, (name, _) in names.items()
    }
    if directory_survey.is_sharded:
        directory_survey.notes.append(
            f"{directory.path} belongs to shard {directory.shard}: it has only its own partitions"
        )
    archives = _archives(directory_survey, directory)
    checked = 0
    ranks = {partition_id: rank for rank, partition_id in enumerate(names)}
    partition_ids = {partition_id: partition_id for partition_id in names}
    partition_ids |= checkpoint.partition_ids() if checkpoint else {}
    for log_id in sorted(on_disk):
        later = journal.later_log(log_id) if journal else None
        if later is not None and later.partition_id in names:
            partition_ids[log_id] = later.partition_id
            if later.is_clean:
                hidden[log_id] = Role.CLEAN
    # Hidden logs come before their partition's own log, which has the later offsets.
    known = [*hidden, *(each for each in partition_ids if each not in hidden)]
    known.sort(key=lambda each: ranks[partition_ids[each]])
    for log_id in [*known, *sorted(on_disk.difference(known))]:
        path = directory.partition_path(log_id)
        mark = marks.get(log_id)
        role = hidden.get(log_id)
        if log_id not in on_disk:
            if mark is not None:
                fault = Fault(path, 0, None, "the directory is missing", Invariant.FILE_PRESENT)
                directory_survey.faults.append(fault)
            continue
        log = _survey(
            disk, directory_survey, path, mark, role, deep, partial(_report, progress, checked)
        )
        if log is None:
            continue
        checked += log.store_size
        partition_id = partition_ids.get(log_id, log_id)
        name, count = names.get(partition_id, (None, 1))
        gap_count = _gap_count(disk, log) if role and not log.faults else 0
        shown_id = log_id if role else partition_id
        archive = archives.get(log_id)
        row = None if mark is None else parked.get(partition_id)
        partition = PartitionSurvey(
            name, shown_id, log, count, role, gap_count, archive, log_id, row
        )
        directory_survey.partitions.append(partition)
        _note_unknown_files(disk, directory_survey, path, LOG_FILES)
        if mark is None and checkpoint is not None:
            directory_survey.notes.append(_unknown(path, partition))


def _archives(directory_survey: DirectorySurvey, directory: DataDirectory) -> dict[int, Archive]:
    """Return the checkpoint's archives by log id, and check that each reaches its log."""
    checkpoint = directory_survey.checkpoint
    if checkpoint is None:
        return {}
    try:
        archives = decode_archives(checkpoint.sections.get(ARCHIVES, ()))
        marks = checkpoint.marks()
        for log_id, archive in archives.items():
            if log_id not in marks or marks[log_id].start_offset > archive.end_offset:
                raise ValueError(f"the archive of partition {log_id} does not reach its log")
    except (struct.error, ValueError) as error:
        fault = Fault(directory.checkpoint_path, 0, None, str(error), Invariant.CHECKPOINT_READABLE)
        directory_survey.faults.append(fault)
        return {}
    return archives


def _gap_count(disk: Disk, log: LogSurvey) -> int:
    batches = batches_of(disk, log, log.start_offset, log.next_offset)
    return sum(each.gap_count for each in batches)


def partition_names(
    checkpoint: CheckpointImage | None, journal: JournalSurvey | None = None
) -> dict[int, tuple[TopicPartition, int]]:
    """Return each partition's name and its topic's partition count, by partition id.

    The partitions of one topic are adjacent and in order.
    """
    topics: KnownTopics = {}
    topic_ids: dict[str, int] = {}
    if checkpoint is None:
        topics[FIRST_INDEX] = [(FIRST_INDEX, TopicPartition(DEFAULT_TOPIC, 0))]
    else:
        for each in checkpoint.partitions:
            topic_id = topic_ids.setdefault(each.name.topic, each.partition_id)
            topics.setdefault(topic_id, []).append((each.partition_id, each.name))
    if journal is not None:
        journal.add_created(topics, checkpoint)
    return {
        partition_id: (name, len(partitions))
        for partitions in topics.values()
        for partition_id, name in partitions
    }


def _survey(
    disk: Disk,
    directory_survey: DirectorySurvey,
    path: str,
    mark: LogMark | None,
    role: Role | None,
    deep: bool,
    progress: Progress,
) -> LogSurvey | None:
    """Read the log of one partition; return None and report why if that is impossible."""
    journal = directory_survey.journal
    image = directory_survey.checkpoint
    if mark is None and not disk.exists(f"{path}/{MARK_NAME}"):
        # A log writes its mark first.
        # A directory without one, inside a data directory, is not a legacy log either.
        directory_survey.notes.append(
            f"{path} holds no log: its creation, or its removal, was interrupted"
        )
        return None
    # The next start removes a log that is not in the checkpoint, and creates it again from the
    # journal.  So such a log promises nothing, and is checked against an empty mark.
    # But if the checkpoint or the journal is lost, the log's own mark counts.
    lost = _is_checkpoint_lost(directory_survey) or bool(journal and journal.faults)
    without = None if lost else EMPTY_MARK
    provenance = None
    if journal is not None and journal.terms and not lost:
        provenance = journal.provenance(
            image.raft_index if image else journal.last_index, has_entry_terms=role is None
        )
    remaining = max(1, FAULT_COUNT_MAX - len(directory_survey.all_faults()))
    try:
        return survey_log(
            disk,
            path,
            mark or without,
            deep=deep,
            is_removed=mark is None,
            fault_count_max=remaining,
            provenance=provenance,
            progress=progress,
        )
    except DiskFailed as error:
        directory_survey.faults.append(unreadable(error, Invariant.FILE_PRESENT))
    return None


def _is_checkpoint_lost(directory_survey: DirectorySurvey) -> bool:
    """Tell whether the checkpoint is missing or unreadable."""
    assert directory_survey.directory is not None
    path = directory_survey.directory.checkpoint_path
    return directory_survey.checkpoint is None and any(
        fault.path == path for fault in directory_survey.faults
    )


def _unknown(path: str, partition: PartitionSurvey) -> str:
    """Return what the next start does with a log that is not in the checkpoint."""
    if partition.name is None:
        return (
            f"{path} is not in the checkpoint: the next start removes it, unless the journal "
            "creates it"
        )
    name = partition_text(partition.name, partition.partition_count)
    return (
        f"{path} is {name}, created after the checkpoint: the next start creates it again from the "
        "journal"
    )


def _report(progress: Progress, before: int, size: int) -> None:
    progress(before + size)
