"""Reads a stopped node's journal: checks that it fits the checkpoint, and lists its operations."""

import dataclasses
import enum
import itertools
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from distlog.base.disk import Disk
from distlog.base.display import count_text, size_text, time_text
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.replica.checkpoints import journal_mismatch
from distlog.errors import CorruptJournal, DiskFailed, EntryCorrupt, EntryUnknown
from distlog.offline.shard_state import MetadataReplay
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.state.checkpoint import CheckpointImage, ownership_in
from distlog.state.commands import (
    NO_OP,
    AddPartitions,
    Append,
    Atomic,
    BeginCopy,
    ChangeMove,
    Command,
    CreateTopic,
    Entry,
    ReplaceShards,
    decode_entry,
    kind_of,
)
from distlog.state.configuration import (
    CONFIGURATION_START,
    Configuration,
    decode_configuration_entry,
)
from distlog.state.ids import LOCAL_ID, PARTITION_ID_SHIFT, placed
from distlog.state.kinds.shards import ApplyMetadata
from distlog.state.kinds.topics import PARTITION_COUNT_MAX
from distlog.state.settings import TopicSettings
from distlog.state.shards.ownership import OwnershipTable
from distlog.state.shards.records import Move, PutOwnership, PutTopic, Revive
from distlog.storage.invariants import Fault, Invariant, unreadable
from distlog.storage.journal.format import Operation, OperationKind, decode_vote, file_path
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.journal.recovery import OperationReader
from distlog.storage.segment_scan import Provenance, Rows

# Topic id -> the id and the name of each of its partitions, in order.
KnownTopics = dict[int, list[tuple[int, TopicPartition]]]


class LaterLog(NamedTuple):
    """A log that a move, or its repair, has created after the checkpoint."""

    partition_id: int
    is_clean: bool = False


@dataclass(slots=True)
class JournalSurvey:
    """The contents of a journal."""

    path: str
    # Index of the first entry that the journal still has; 0 if it has none.
    first_index: int = 0
    # Terms of the entries from `first_index` on.
    terms: array[int] = field(default_factory=lambda: array("Q"))
    term: int = 0
    vote: str | None = None
    operation_count: int = 0
    # Sequences of the operations: the first, the last, and the last one that an operation reports
    # as durable.
    first_sequence: int = 0
    last_sequence: int = 0
    durable_sequence: int = 0
    # Base names and sizes of the files, oldest first.
    files: list[tuple[str, int]] = field(default_factory=list)
    # The commands that take ids for new logs, and the metadata records, by raft index; only if
    # `deep`.
    created: dict[int, list[Command]] = field(default_factory=dict)
    # Filled by `add_created`.  The ids lack the bit LOCAL_ID.
    _later_logs: dict[int, LaterLog] = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.terms) - 1 if self.terms else 0

    @property
    def size(self) -> int:
        return sum(size for _, size in self.files)

    def add_created(self, topics: KnownTopics, image: CheckpointImage | None) -> None:
        """Add the partitions that the entries after a checkpoint create.

        Commands do not contain the ids of their new logs: the state machine assigns them in order
        (state/ids.py).  Applying would change the files, so this method counts in the same way.
        """
        replay = MetadataReplay(image)
        for raft_index, commands in self.created.items():
            if image is not None and raft_index <= image.raft_index:
                continue
            # The ids, as shard 0 assigns them.  Other shards get them as metadata.
            ids = itertools.count(raft_index, 1 << PARTITION_ID_SHIFT)
            for command in commands:
                if isinstance(command, CreateTopic | AddPartitions):
                    _add_assigned(topics, command, ids)
                elif isinstance(command, BeginCopy):
                    self._later_logs[next(ids)] = LaterLog(command.partition_id, command.is_clean)
                elif kind_of(command).takes_ids:
                    next(ids)
                for record in replay.effects_of(command):
                    if isinstance(record, PutTopic):
                        topics[record.topic_id] = [
                            (partition_id, TopicPartition(record.name, number))
                            for number, partition_id in enumerate(record.partition_ids)
                        ]
                    elif isinstance(record, Revive):
                        self._later_logs |= {next(ids): LaterLog(each) for each in record.empty_ids}

    def later_log(self, log_id: int) -> LaterLog | None:
        """Identify a log that is not its partition's first.  Call `add_created` before."""
        return self._later_logs.get(log_id & ~LOCAL_ID)

    def ownership(self, image: CheckpointImage | None) -> OwnershipTable:
        """Return a checkpoint's ownership table, with the metadata records after it."""
        table = ownership_in(image)
        replay = MetadataReplay(image)
        for raft_index, commands in self.created.items():
            if image is None or raft_index > image.raft_index:
                for record in itertools.chain.from_iterable(map(replay.effects_of, commands)):
                    if isinstance(record, PutOwnership):
                        table.put(record)
                    elif isinstance(record, Move) and record.ownership is not None:
                        rows = tuple((each, record.ownership) for each in record.partition_ids)
                        table.put(PutOwnership(rows, 0))
        return table

    def provenance(self, last_applied: int, *, has_entry_terms: bool = True) -> Provenance:
        """Return a function that finds the rows that contradict the journal.

        The entry that such a row names has another term, or lies after `last_applied`.

        Args:
            has_entry_terms: False for the output of compaction, whose rows keep the terms of their
                input.
        """
        terms = np.array(self.terms, dtype=np.uint64)
        first = self.first_index

        def wrong_rows(rows: Rows) -> npt.NDArray[np.intp]:
            indexes = rows["raft_index"]
            wrong = indexes > last_applied
            known = np.flatnonzero((indexes >= first) & (indexes < first + len(terms)))
            term_indexes = (indexes[known] - np.uint64(first)).astype(np.intp)
            row_terms = rows["term"][known]
            if has_entry_terms:
                wrong[known] |= row_terms != terms[term_indexes]
            else:
                # The input of compaction cannot be newer than the entry with its output.
                wrong[known] |= row_terms > terms[term_indexes]
            return np.flatnonzero(wrong)

        return wrong_rows


def _add_assigned(
    topics: KnownTopics, command: CreateTopic | AddPartitions, ids: Iterator[int]
) -> None:
    ids = map(placed, ids, itertools.cycle(command.shards or (CONTROLLER,)))
    if isinstance(command, CreateTopic):
        topic_id = next(ids)
        topics[topic_id] = [(topic_id, TopicPartition(command.name, 0))]
    else:
        topic_id = command.topic_id
    if partitions := topics.get(topic_id):
        name = partitions[0][1].topic
        count = min(command.partition_count, PARTITION_COUNT_MAX)
        for number in range(len(partitions), count):
            partitions.append((next(ids), TopicPartition(name, number)))


def survey_journal(
    disk: Disk, path: str, image: CheckpointImage | None, *, deep: bool
) -> JournalSurvey:
    """Read a journal from its first operation to its last.

    Args:
        deep: Check the contents of the entries, too.
    """
    journal = JournalSurvey(path)
    if not disk.exists(path):
        if image is not None:
            fault = Fault(path, 0, None, "the directory is missing", Invariant.FILE_PRESENT)
            journal.faults.append(fault)
        return journal
    reader = OperationReader(disk, path, image.durable_sequence if image else 0)
    # The entries that the checkpoint also has.  After a truncation, the last version counts.
    compared: dict[int, JournalEntry] = {}
    wanted = {image.previous.raft_index, image.raft_index} if image else set()
    try:
        for operation in reader:
            _take(journal, operation)
            if operation.kind == OperationKind.ENTRY:
                if operation.raft_index in wanted:
                    entry = JournalEntry(operation.payload, operation.raft_index, operation.term)
                    compared[operation.raft_index] = entry
                if deep:
                    _check_entry(journal, operation)
    except CorruptJournal as error:
        fault = Fault(error.path, error.position, None, error.problem, Invariant.JOURNAL_CHAIN)
        journal.faults.append(fault)
    except DiskFailed as error:
        journal.faults.append(unreadable(error, Invariant.JOURNAL_CHAIN))
    journal.files = [(file_path("", file.first_sequence)[1:], file.size) for file in reader.files]
    journal.notes += reader.notes
    if image is not None and not journal.faults:
        problem = journal_mismatch(
            journal.first_index,
            journal.last_index,
            image,
            lambda entry: compared.get(entry.raft_index) == entry,
        )
        if problem:
            journal.faults.append(Fault(path, 0, None, problem, Invariant.JOURNAL_FITS))
    return journal


def _take(journal: JournalSurvey, operation: Operation) -> None:
    """Apply an operation to the survey."""
    journal.operation_count += 1
    journal.first_sequence = journal.first_sequence or operation.sequence
    journal.last_sequence = operation.sequence
    journal.durable_sequence = max(journal.durable_sequence, operation.durable_sequence)
    if operation.kind == OperationKind.ENTRY:
        if not journal.terms:
            journal.first_index = operation.raft_index
        elif operation.raft_index != journal.last_index + 1:
            path = file_path(journal.path, operation.file_sequence)
            problem = f"entry {operation.raft_index} follows entry {journal.last_index}"
            raise CorruptJournal(path, operation.position, problem)
        journal.terms.append(operation.term)
    elif operation.kind == OperationKind.TRUNCATE_FROM:
        del journal.terms[max(0, operation.raft_index - journal.first_index) :]
        for raft_index in [each for each in journal.created if each >= operation.raft_index]:
            del journal.created[raft_index]
    else:
        vote = decode_vote(operation.payload)
        journal.term = operation.term
        journal.vote = vote


def _check_entry(journal: JournalSurvey, operation: Operation) -> None:
    """Check an entry and its blocks, and note the partitions that it creates."""
    try:
        entry = entry_of(operation.payload)
    except (EntryCorrupt, EntryUnknown) as error:
        path = file_path(journal.path, operation.file_sequence)
        problem = f"entry {operation.raft_index}: {error}"
        fault = Fault(path, operation.position, None, problem, Invariant.ENTRY_READABLE)
        journal.faults.append(fault)
        return
    created = [
        each
        for each in entry.commands
        if kind_of(each).takes_ids or isinstance(each, ApplyMetadata | ReplaceShards | ChangeMove)
    ]
    if created:
        journal.created[operation.raft_index] = created


def entry_of(payload: bytes) -> Entry:
    """Return the commands of an entry.

    A leader's first entry has no commands, and neither has a configuration entry.
    """
    if payload.startswith(CONFIGURATION_START):
        _, timestamp_ms = decode_configuration_entry(payload, 0)
        return Entry(timestamp_ms, ())
    return Entry(0, ()) if payload == NO_OP else decode_entry(payload)


# --- The operations -------------------------------------------------------------------------------


# The output names fields as the stored format does.
FIELD_NAMES = {"partition_id": "topic_id"}
KINDS = {
    OperationKind.ENTRY: "entry",
    OperationKind.TRUNCATE_FROM: "truncate_from",
    OperationKind.TERM_VOTE: "term_vote",
}


def operations_of(disk: Disk, path: str) -> Iterator[Operation]:
    """Yield the readable operations of a journal.

    The survey of the journal says where it ends, and why.
    """
    try:
        yield from OperationReader(disk, path)
    except CorruptJournal, DiskFailed:
        return


def operation_json(path: str, operation: Operation) -> dict[str, Any]:
    """Return an operation for JSON, without the values of records."""
    fields: dict[str, Any] = {
        "sequence": operation.sequence,
        "kind": KINDS[OperationKind(operation.kind)],
        "path": file_path(path, operation.file_sequence),
        "byte": operation.position,
        "durable_sequence": operation.durable_sequence,
    }
    if operation.kind == OperationKind.TERM_VOTE:
        return {**fields, "term": operation.term, "vote": decode_vote(operation.payload)}
    fields["raft_index"] = operation.raft_index
    if operation.kind == OperationKind.TRUNCATE_FROM:
        return fields
    fields |= {"term": operation.term, "size": len(operation.payload)}
    try:
        entry = entry_of(operation.payload)
    except (EntryCorrupt, EntryUnknown) as error:
        return {**fields, "problem": str(error)}
    if entry.commands or operation.payload.startswith(CONFIGURATION_START):
        fields["timestamp_ms"] = entry.timestamp_ms
    if operation.payload.startswith(CONFIGURATION_START):
        found, _ = decode_configuration_entry(operation.payload, operation.raft_index)
        fields["configuration"] = configuration_json(found)
    # Fields may hold bytes, which become base64, and further dataclasses.
    return {**fields, "commands": msgspec.to_builtins(list(map(command_json, entry.commands)))}


def command_json(command: Command) -> dict[str, Any]:
    """Return the fields of a command, with the count and size of its records in their place."""
    fields: dict[str, Any] = {"command": command_name(command)}
    if isinstance(command, Atomic):
        parts = [command_json(part) for part in command.parts]
        return fields | {"parts": parts, "previous_offsets": command.previous_offsets}
    if isinstance(command, Append):
        return fields | {
            "topic_id": command.partition_id,
            "record_count": command.block.record_count,
            "size": command.block.size,
            "producer": command.producer and msgspec.structs.asdict(command.producer),
            "expected_offset": command.expected_offset,
        }
    if as_json := kind_of(command).as_json:
        return fields | as_json(command)
    if isinstance(command, msgspec.Struct):
        return fields | _named_fields(command)
    assert dataclasses.is_dataclass(command)
    for each in dataclasses.fields(command):
        value = getattr(command, each.name)
        if each.name == "shards" and not value:
            continue
        if isinstance(value, Block):
            fields |= {"record_count": value.record_count, "size": value.size}
        elif isinstance(value, TopicSettings):
            fields[each.name] = [value.record_size_max, value.min_insync_replicas, value.explicit]
            fields["configs"] = dict(value.configs.pairs)
        elif dataclasses.is_dataclass(value) and not isinstance(value, type):
            fields[each.name] = dataclasses.asdict(value)
        else:
            fields[FIELD_NAMES.get(each.name, each.name)] = value
    return fields


def command_name(command: Command) -> str:
    """Return the name of a command in words: `create topic`."""
    name = kind_of(command).shown_as or type(command).__name__
    return "".join(f" {each.lower()}" if each.isupper() else each for each in name).strip()


def operation_line(operation: Operation) -> str:
    """Return an operation as text."""
    return (
        f"{operation.sequence:>8}  file {operation.file_sequence} byte {operation.position}: "
        f"{_effect(operation)}"
    )


def _effect(operation: Operation) -> str:
    if operation.kind == OperationKind.TERM_VOTE:
        return f"term {operation.term}, vote {decode_vote(operation.payload) or '-'}"
    if operation.kind == OperationKind.TRUNCATE_FROM:
        if not operation.raft_index:
            return "remove all entries"
        return f"remove the entries from {operation.raft_index} on"
    head = f"entry {operation.raft_index} of term {operation.term}"
    if operation.payload == NO_OP:
        return f"{head}: empty, the first of a new leader"
    try:
        entry = entry_of(operation.payload)
    except (EntryCorrupt, EntryUnknown) as error:
        return f"{head}: {error}"
    if operation.payload.startswith(CONFIGURATION_START):
        found, _ = decode_configuration_entry(operation.payload, operation.raft_index)
        return f"{head}, {time_text(entry.timestamp_ms)}: {'; '.join(member_lines(found))}"
    commands = "; ".join(_command_text(command) for command in entry.commands)
    return f"{head}, {time_text(entry.timestamp_ms)}: {commands}"


def _command_text(command: Command) -> str:
    if isinstance(command, Append):
        stamp = command.producer
        by = ""
        if stamp is not None:
            kind = "Kafka producer" if stamp.is_kafka else "producer"
            by = f", {kind} {stamp.producer_id} epoch {stamp.epoch} sequence {stamp.sequence}"
        records = count_text(command.block.record_count, "record")
        return (
            f"append {records} to topic {command.partition_id}, {size_text(command.block.size)}{by}"
        )
    if isinstance(command, Atomic):
        return f"atomic ({'; '.join(map(_command_text, command.parts))})"
    if as_text := kind_of(command).as_text:
        return f"{command_name(command)} ({as_text(command)})"
    if isinstance(command, msgspec.Struct):
        named = [f"{name} {value}" for name, value in _named_fields(command).items()]
        return f"{command_name(command)} ({', '.join(named)})"
    assert dataclasses.is_dataclass(command)
    values = [(each, getattr(command, each.name)) for each in dataclasses.fields(command)]
    parts = [
        f"{FIELD_NAMES.get(each.name, each.name)} {value}"
        for each, value in values
        if value != each.default and not dataclasses.is_dataclass(value)
    ]
    return f"{command_name(command)} ({', '.join(parts)})"


def _named_fields(value: msgspec.Struct) -> dict[str, Any]:
    """Return the fields of a struct, with those of an inner struct in its place."""
    fields: dict[str, Any] = {}
    for name, each in msgspec.structs.asdict(value).items():
        if isinstance(each, msgspec.Struct):
            fields |= _named_fields(each)
        else:
            fields[name] = each.name.lower() if isinstance(each, enum.Enum) else each
    return fields


# --- Configurations -------------------------------------------------------------------------------


def member_lines(configuration: Configuration) -> list[str]:
    """Return one line for each member, and for each removed directory."""
    lines = []
    for node_id, directory_id in configuration.members.items():
        role = "voter" if node_id in configuration.voters else "learner"
        addresses = configuration.addresses_of(node_id)
        where = f", peers at {addresses.peer}" if addresses.peer else ""
        where += f", clients at {addresses.client}" if addresses.client else ""
        lines.append(f"{role} {node_id}, directory {directory_id}{where}")
    lines += [f"removed {node_id}, directory {each}" for node_id, each in configuration.removed]
    return lines


def configuration_json(configuration: Configuration) -> dict[str, Any]:
    """Return the whole configuration for JSON."""
    members = []
    for node_id, directory_id in configuration.members.items():
        addresses = configuration.addresses_of(node_id)
        members.append(
            {
                "node_id": node_id,
                "directory_id": directory_id,
                "role": "voter" if node_id in configuration.voters else "learner",
                "peer_address": addresses.peer,
                "client_address": addresses.client,
            }
        )
    removed = [
        {"node_id": node_id, "directory_id": each} for node_id, each in configuration.removed
    ]
    return {"raft_index": configuration.raft_index, "members": members, "removed": removed}
