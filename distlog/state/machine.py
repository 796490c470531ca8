"""The Raft state machine: it applies committed entries to topics, producers, consumer groups, users and the policy.

`apply` is the only writer of the logs.  It uses no clock, no randomness and no local setting, so nodes that applied the
same entries have the same bytes, on disk and in their checkpoints.  `check` validates commands.  The leader calls it before it
proposes, and `apply` calls it again, because only then are all earlier commands applied.  A refusal is returned as an ordinary result.
An exception from this module means that the node must stop.

    entry -> decode_entry -> apply -> check -> logs, producer table -> results
    capture -> CheckpointImage -> (worker: syncs, write_checkpoint) -> checkpointed -> obsolete files are removed
    read_checkpoint -> open: logs cut back to their marks -> apply the journal's later entries
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from distlog.base.disk import Disk
from distlog.errors import (
    CorruptCheckpoint,
    DistlogError,
    EntryUnknown,
    InvalidRequest,
    OffsetMismatch,
    OffsetOutOfRange,
    OutOfSequence,
    PartitionNotAssigned,
    ProducerUnknown,
    RecordTooLarge,
    TopicExists,
    TopicNotFound,
)
from distlog.records.block import (
    ATTRIBUTE_KAFKA,
    ATTRIBUTES_KNOWN,
    PREFIX_SIZE,
    RECORD_COUNT_MAX,
    Block,
)
from distlog.records.kafka.control import control_batch
from distlog.records.partitions import TopicPartition
from distlog.security.policy import NO_POLICY, RULE_COUNT_MAX, Policy, problem_of
from distlog.state.access import UserTable
from distlog.state.archive import ArchiveSegment, TrimLocal, encode_archives
from distlog.state.archiving import (
    apply_archiving,
    check_archiving,
    check_settings,
    restore_archives,
)
from distlog.state.checkpoint import (
    ARCHIVES,
    COMMITTED_OFFSETS,
    GROUPS,
    OFFSET_LIFETIME,
    TOMBSTONES,
    TOPIC_SETTINGS,
    USERS,
    CheckpointImage,
)
from distlog.state.cleaning import (
    apply_cleaning,
    check_cleaning,
    restore_tombstones,
    tombstone_rows,
)
from distlog.state.cleaning_commands import (
    AbandonCleaning,
    AppendCleaned,
    BeginCleaning,
    CleaningCommand,
    FinishCleaning,
)
from distlog.state.commands import (
    FIRST_LEVEL,
    GROUP_LIFETIME_LEVEL,
    NO_OP,
    ORPHANS_LEVEL,
    SEALING_LEVEL,
    AddPartitions,
    Append,
    Atomic,
    ChangePolicy,
    Command,
    CommitOffsets,
    ConfigureTopic,
    CreateTopic,
    DeleteOffsets,
    DeleteTopic,
    Entry,
    ExpireGroups,
    GroupCommand,
    OpenProducer,
    OtherCommand,
    ProducerStamp,
    RaiseLevel,
    RemoveUser,
    SetOffsetLifetime,
    SetTopicSettings,
    SetUser,
    StoreGroup,
    TrimTopic,
    decode_entry,
)
from distlog.state.configuration import (
    CONFIGURATION_START,
    Configuration,
    decode_configuration_entry,
)
from distlog.state.groups.stored import CommittedOffset, GroupTable
from distlog.state.kafka_producers import ID_BITS, KafkaProducerTable, is_kafka_row
from distlog.state.producers import ProducerTable
from distlog.state.results import (
    AppendResult,
    AtomicResult,
    Cleaned,
    GroupStored,
    LevelRaised,
    OffsetLifetimeSet,
    OffsetsCommitted,
    OffsetsDeleted,
    PartitionsAdded,
    PolicyChanged,
    ProducerOpened,
    Result,
    TopicConfigured,
    TopicCreated,
    TopicDeleted,
    TopicTrimmed,
    TransactionChanged,
    UsersChanged,
)
from distlog.state.settings import (
    RETENTION_RANGE,
    TopicConfiguration,
    check_configuration,
    check_range,
    decode_settings_rows,
)
from distlog.state.topics import Partition, Topic, Topics, synced_log
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    ExpireTransactionalIds,
    OpenTransactionalProducer,
    SpillAborted,
    StageOffsets,
)
from distlog.state.transactions.table import TransactionTable
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.log import Log
from distlog.storage.retention import Retention
from distlog.storage.segment_files import SegmentLimits

__all__ = [
    "AppendResult",
    "ProducerOpened",
    "Result",
    "StateMachine",
    "TopicConfigured",
    "TopicCreated",
    "TopicDeleted",
    "TopicTrimmed",
]

# All of these are part of the replicated format: nodes that differ in one of them diverge.
DEFAULT_TOPIC = "default"
# Entry 1 is the no-op that every journal begins with; the default topic comes with it.
FIRST_INDEX = 1
DEFAULT_LIMITS = SegmentLimits(store_size_max=64 << 20, row_count_max=1 << 20)
# Partitions of all topics.
PARTITION_COUNT_MAX = 10_000
# Ids fit in 63 bits: an entry assigns fewer than 2^15 of them, and the first is its raft index.
PARTITION_ID_SHIFT = 48
TOPIC_NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")
RECORD_SIZE_MAX = 32 << 20
# A Kafka batch may hold one record of RECORD_SIZE_MAX plus its header.  Nodes enforce their own lower limits earlier.
KAFKA_BATCH_SIZE_MAX = RECORD_SIZE_MAX + (64 << 10)
# Appends of one entry are stored as one batch up to this size.
BATCH_SIZE_MAX = 4 << 20


@dataclass(slots=True, eq=False)
class _Run:
    """Accepted appends of one entry to one partition that become one batch."""

    partition: Partition
    next_offset: int
    blocks: list[Block] = field(default_factory=list)
    size: int = 0


class StateMachine:
    """The state of one Raft group on one node.  Call its methods on the event loop, unless they say otherwise."""

    def __init__(
        self,
        topics: Topics,
        producers: ProducerTable,
        kafka_producers: KafkaProducerTable,
        groups: GroupTable,
    ) -> None:
        """Use `open`."""
        self._topics = topics
        self.write_buffers = topics.write_buffers
        self._is_closed = False
        self.producers = producers
        self.kafka_producers = kafka_producers
        self.groups = groups
        self.transactions = TransactionTable(groups, topics.by_id)
        # The access policy.  Each change replaces the whole object and calls `policy_changed`.
        self.policy: Policy = NO_POLICY
        self.policy_changed: Callable[[], None] = _ignore
        # The users that log in with a password.  Each change of a user or credential calls `users_changed`.
        self.users = UserTable()
        self.users_changed: Callable[[], None] = _ignore
        # The cluster level, which determines the parts of the format that members may write.  Raising it calls `level_raised`.
        self.level = FIRST_LEVEL
        self.level_raised: Callable[[], None] = _ignore
        # The state reflects all entries up to and including this one.
        self.last_applied_index = FIRST_INDEX
        self.last_applied_term = 0
        # Totals of the appends since this state was opened, including those replayed from the journal.
        self.appended_batch_count = self.appended_record_count = self.appended_size = 0
        # For the entry being applied: its unwritten batches by partition id, and the number of partitions that it has created.
        self._runs: dict[int, _Run] = {}
        self._created_count = 0

    # --- Open and close --------------------------------------------------------------------------

    @classmethod
    def open(
        cls,
        disk: Disk,
        topics_path: str,
        image: CheckpointImage | None,
        *,
        journal_first_index: int,
        tell: Callable[[str], None] = lambda _words: None,
    ) -> StateMachine:
        """Restore the state from the checkpoint `image`, or return the initial state if `image` is None.

        `tell` receives progress messages.

        Log data newer than the checkpoint is removed, to be applied again from the journal.  The journal begins at `journal_first_index` (0
        if it is empty).  Raises CorruptCheckpoint, before removing anything, if there is no checkpoint and the journal cannot restore the
        data.  Also raises CorruptCheckpoint for a malformed section, and CorruptBatch if a log's last segment does not match the
        checkpoint.
        """
        disk.make_directory(topics_path)
        topics = Topics(disk, topics_path)
        if image is None:
            _require_all_entries(disk, topics_path, journal_first_index)
            topics.restore(None)
            topics.create(FIRST_INDEX, DEFAULT_TOPIC, DEFAULT_LIMITS, FIRST_INDEX)
            return cls(topics, ProducerTable(topics.partitions), KafkaProducerTable(), GroupTable())
        topics.restore(image, tell)
        others = [row for row in image.producer_rows if not is_kafka_row(row)]
        producers = ProducerTable.restore(topics.partitions, others, image.now_ms)
        # `capture` puts the Kafka rows last.
        kafka_producers = KafkaProducerTable.restore(image.producer_rows[len(others) :])
        rows = [
            image.sections.get(kind, ()) for kind in (GROUPS, COMMITTED_OFFSETS, OFFSET_LIFETIME)
        ]
        try:
            groups = GroupTable.restore(*rows)
        except (struct.error, ValueError) as error:
            raise CorruptCheckpoint(topics_path, f"consumer groups: {error}") from error
        try:
            topics.restore_settings(decode_settings_rows(image.sections.get(TOPIC_SETTINGS, ())))
        except (struct.error, ValueError, EntryUnknown) as error:
            raise CorruptCheckpoint(topics_path, f"settings of topics: {error}") from error
        for name, kind, restore in (
            ("tombstones", TOMBSTONES, restore_tombstones),
            ("archives", ARCHIVES, restore_archives),
        ):
            try:
                restore(topics, image.sections.get(kind, ()))
            except (struct.error, ValueError) as error:
                raise CorruptCheckpoint(topics_path, f"{name}: {error}") from error
        machine = cls(topics, producers, kafka_producers, groups)
        try:
            machine.users = UserTable(image.sections.get(USERS, ()))
        except (struct.error, ValueError) as error:
            raise CorruptCheckpoint(topics_path, f"users: {error}") from error
        try:
            machine.transactions.restore(image.sections)
        except (struct.error, ValueError) as error:
            raise CorruptCheckpoint(topics_path, f"transactions: {error}") from error
        machine.last_applied_index, machine.last_applied_term = image.raft_index, image.term
        machine.policy = image.policy
        machine.level = image.level
        groups.is_legacy = image.level < GROUP_LIFETIME_LEVEL
        return machine

    def close(self) -> None:
        """Close every log, once.  Entries after the last checkpoint are applied again at the next start."""
        if not self._is_closed:
            # By the time of a second call, the files may belong to another state machine.
            self._is_closed = True
            self._topics.close()

    # --- Lookups ---------------------------------------------------------------------------------

    def topics(self) -> Collection[Topic]:
        """Return every topic, in the order of their creation.  The collection is a live view."""
        return self._topics.by_id.values()

    def partitions(self) -> Collection[Partition]:
        """Return every partition of every topic, in the order of their creation.  The collection is a live view."""
        return self._topics.partitions.values()

    def logs(self) -> Mapping[int, Log]:
        """Return every log, hidden or not, by its id.  The mapping is a live view."""
        return self._topics.logs

    @property
    def partitions_seen(self) -> tuple[int, int]:
        """A value that changes whenever the set of partitions changes."""
        return len(self._topics.partitions), next(reversed(self._topics.partitions), 0)

    @property
    def archived_count(self) -> int:
        """The archived segments of all partitions."""
        return self._topics.archived_count

    def topic_by_id(self, topic_id: int) -> Topic | None:
        return self._topics.by_id.get(topic_id)

    def topic_by_name(self, name: str) -> Topic | None:
        return self._topics.by_name.get(name)

    def partition_by_id(self, partition_id: int) -> Partition | None:
        return self._topics.partitions.get(partition_id)

    def partition_by_name(self, name: TopicPartition) -> Partition | None:
        return self._topics.partitions_by_name.get(name)

    def stable_offset(self, partition: Partition) -> int:
        """Return the last stable offset: the first record of any open transaction, or else the high watermark."""
        first, log = self.transactions.partitions.first_open(partition.partition_id), partition.log
        # A trim may pass an open transaction.
        return log.next_offset if first is None else max(first, partition.uncleaned_offset)

    # --- Check -----------------------------------------------------------------------------------

    def check(
        self, command: Command, expected: int | None = None
    ) -> AppendResult | AtomicResult | DistlogError | None:
        """Check `command` against the current state.  Return None if it is accepted, the original result for a duplicate, or an error.

        `expected` is the producer's next sequence after those in flight (see `Admission` in distlog/cluster/replica/proposals.py).  `apply`
        passes None.
        """
        match command:
            case Append():
                return self.check_append(command, expected)
            case CommitOffsets(group, member_id, generation, offsets):
                return self.groups.check_commit(group, member_id, generation, offsets)
            case Atomic():
                return self._check_atomic(command)
            case OpenProducer():
                return self._check_open(command)
            case CreateTopic():
                return self._check_create(command)
            case AddPartitions():
                return self._check_add(command)
            case ConfigureTopic():
                return self._check_configure(command)
            case SetTopicSettings(topic_id, change):
                topic = self.topic_by_id(topic_id)
                return check_settings(topic, change) if topic else self._not_found(topic_id)
            case ChangePolicy():
                return check_change(self.policy, command)
            case TrimTopic(partition_id, start_offset):
                return self._check_trim(partition_id, start_offset)
            case DeleteTopic(topic_id):
                return self._check_delete(topic_id)
            case RaiseLevel() | ExpireGroups() | ExpireTransactionalIds():
                return None
            case (
                OpenTransactionalProducer() | BeginTransaction() | StageOffsets() | EndTransaction()
            ):
                return self.transactions.check(command)
            case SpillAborted():
                return self.transactions.partitions.check_spill(command)
            case StoreGroup(stored):
                return self.groups.check_store(stored)
            case DeleteOffsets(group, partitions):
                return self.groups.check_delete(group, partitions)
            case SetOffsetLifetime(lifetime_ms):
                return self.groups.check_lifetime(lifetime_ms)
            case BeginCleaning() | AppendCleaned() | FinishCleaning() | AbandonCleaning():
                return check_cleaning(self._topics, command, self.stable_offset)
            case ArchiveSegment() | TrimLocal():
                return check_archiving(self._topics, command)
            case SetUser(user):
                return self.users.check_set(user)
            case RemoveUser(name, mechanisms):
                return self.users.check_remove(name, mechanisms)

    def check_append(
        self, command: Append, expected: int | None = None
    ) -> AppendResult | DistlogError | None:
        """Check an append, with the same results as `check`."""
        block = command.block
        if command.partition_id not in self._topics.partitions:
            return self._not_found(command.partition_id)
        if block.attributes & ~ATTRIBUTES_KNOWN:
            return InvalidRequest("attributes", f"unknown attributes {block.attributes:#x}")
        size_max = KAFKA_BATCH_SIZE_MAX if block.attributes & ATTRIBUTE_KAFKA else RECORD_SIZE_MAX
        # A block can hold an oversized frame only if the block itself exceeds the limit.
        if len(block.frames) > size_max + PREFIX_SIZE:
            frame_size = int(block.lengths.max())
            if frame_size > size_max:
                return RecordTooLarge(frame_size, size_max)
        if command.producer is not None:
            found = self._check_producer(command.producer, command, expected)
            if isinstance(found, int):
                return AppendResult(found, block.record_count, duplicate=True)
            if found is not None:
                return found
        if command.expected_offset is None:
            return None
        # This follows the duplicate check, so that a retry gets its original result.  Offsets never decrease, so an expected offset that is
        # too low stays too low while the topic exists.  A higher one may still be reached; `_apply_append` decides that.
        next_offset = self._next_offset(command.partition_id)
        if command.expected_offset < next_offset:
            return OffsetMismatch(command.expected_offset, next_offset)
        return None

    def _check_atomic(self, command: Atomic) -> AtomicResult | DistlogError | None:
        """Check all parts against the same state.  No part can change the outcome of another, because each has its own partition."""
        appends = command.appends
        if len({each.partition_id for each in appends}) < len(appends):
            return InvalidRequest("appends", "name each partition once")
        stamps = [each.producer for each in appends if each.producer is not None]
        producers = {(each.producer_id, each.is_kafka) for each in stamps}
        if len(producers) > 1 or any(each.is_transactional for each in stamps):
            return InvalidRequest("appends", "must have the same producer, outside a transaction")
        found = [self.check_append(each) for each in appends]
        repeated = [each.base_offset for each in found if isinstance(each, AppendResult)]
        if repeated and len(repeated) == len(appends):
            return AtomicResult(tuple(repeated), duplicate=True)
        for append, each in zip(appends, found, strict=True):
            if isinstance(each, AppendResult) and (stamp := append.producer):
                # Only some sequences were used, so this is no retry.  Or a topic was created again since the first attempt.
                return OutOfSequence(stamp.producer_id, stamp.sequence + 1, stamp.sequence)
        refused = next((each for each in found if isinstance(each, DistlogError)), None)
        if refused is None and stamps and stamps[0].is_kafka:
            refused = self.kafka_producers.check_room(len(stamps), self.producers.now_ms)
        if refused is not None or command.commit is None:
            return refused
        return self._check_progress(command.commit, command.previous_offsets)

    def _check_progress(
        self, commit: CommitOffsets, previous_offsets: Sequence[int]
    ) -> DistlogError | None:
        """Check the commit of an atomic command: the member is current, and nobody has committed its input yet."""
        group, offsets = commit.group, commit.offsets
        if refused := self.groups.check_commit(group, commit.member_id, commit.generation, offsets):
            return refused
        for each, previous_offset in zip(offsets, previous_offsets, strict=True):
            topic = self.topic_by_id(each.topic_id)
            if topic is None:
                return self._not_found(each.topic_id)
            committed = self.groups.offset_of(group, each.topic_id, each.partition)
            if committed is not None and committed.offset > previous_offset:
                return PartitionNotAssigned(group, topic.name, each.partition)
        return None

    def _next_offset(self, partition_id: int) -> int:
        """Return the offset that the next append to a partition gets."""
        run = self._runs.get(partition_id)
        return (
            self._topics.partitions[partition_id].log.next_offset
            if run is None
            else run.next_offset
        )

    def _check_producer(
        self, stamp: ProducerStamp, command: Append, expected: int | None
    ) -> int | DistlogError | None:
        """Check the stamp in its producer table.  Return None to accept it, the original base offset for a duplicate, or an error."""
        if not stamp.is_kafka:
            return self.producers.check(stamp, command.partition_id, expected)
        if stamp.producer_id in self.producers:
            return ProducerUnknown(stamp.producer_id)
        name = self._topics.partitions[command.partition_id].name
        if refused := self.transactions.check_append(stamp, command.partition_id, name):
            return refused
        return self.kafka_producers.check(
            stamp,
            command.partition_id,
            command.block.record_count,
            now_ms=self.producers.now_ms,
            expected=expected,
            name=name,
        )

    def _check_open(self, command: OpenProducer) -> DistlogError | None:
        if not command.is_kafka:
            return self.producers.check_open(command.producer_id)
        if command.producer_id >> ID_BITS:
            return InvalidRequest("producer_id", f"Kafka's ids have {ID_BITS} bits")
        return None

    def _check_create(self, command: CreateTopic) -> DistlogError | None:
        name = command.name
        if not TOPIC_NAME.fullmatch(name) or name in (".", ".."):
            return InvalidRequest(
                "topic",
                "a name is 1 to 249 of the characters A-Z a-z 0-9 . _ - and neither '.' nor '..'",
            )
        if name in self._topics.by_name:
            return TopicExists(name)
        wanted = TopicConfiguration(command.limits, command.retention, command.settings)
        refused = check_configuration(wanted)
        if refused is not None:
            return refused
        if command.partition_count < 1:
            return InvalidRequest("partition_count", "a topic has at least one partition")
        return self._check_room(command.partition_count)

    def _check_room(self, partition_count: int) -> DistlogError | None:
        """Return an error if `partition_count` more partitions would exceed the cluster's limit, else None."""
        room = PARTITION_COUNT_MAX - len(self._topics.partitions)
        if partition_count <= room:
            return None
        # The error must not be retriable: only deleting a topic makes room.
        problem = (
            f"a cluster has at most {PARTITION_COUNT_MAX} partitions across all topics, and there is room "
            f"for {room} more: delete topics, or ask for fewer partitions"
        )
        return InvalidRequest("partition_count", problem)

    def _not_found(self, topic_or_partition_id: int) -> TopicNotFound:
        return TopicNotFound(self._topics.last_name(topic_or_partition_id))

    def _check_add(self, command: AddPartitions) -> DistlogError | None:
        topic = self.topic_by_id(command.topic_id)
        if topic is None:
            return self._not_found(command.topic_id)
        if command.partition_count <= topic.partition_count:
            return InvalidRequest(
                "partition_count",
                f"must be more than {topic.partition_count}, which the topic has already",
            )
        return self._check_room(command.partition_count - topic.partition_count)

    def _check_configure(self, command: ConfigureTopic) -> DistlogError | None:
        if self.topic_by_id(command.topic_id) is None:
            return self._not_found(command.topic_id)
        if command.retention_size is None and command.retention_age_ms is None:
            return InvalidRequest("retention", "the request changes nothing: name a size or an age")
        return _check_retention(command.retention_size or 0, command.retention_age_ms or 0)

    def _check_trim(self, partition_id: int, start_offset: int) -> DistlogError | None:
        partition = self._topics.partitions.get(partition_id)
        if partition is None:
            return self._not_found(partition_id)
        log = partition.log
        if start_offset > log.next_offset:
            return OffsetOutOfRange(start_offset, partition.start_offset, log.next_offset)
        return None

    def _check_delete(self, topic_id: int) -> DistlogError | None:
        topic = self.topic_by_id(topic_id)
        if topic is None:
            return self._not_found(topic_id)
        if topic.name == DEFAULT_TOPIC:
            return InvalidRequest("topic", f"{DEFAULT_TOPIC!r} always exists: trim it instead")
        return None

    # --- Apply -----------------------------------------------------------------------------------

    def apply_payload(self, raft_index: int, term: int, payload: bytes) -> list[Result]:
        """Decode and apply a committed journal entry.  No-op and configuration entries have no results.

        Raises EntryUnknown or EntryCorrupt before applying anything.  The node must then stop.
        """
        if payload == NO_OP:
            self.apply_nothing(raft_index, term)
            return []
        if payload.startswith(CONFIGURATION_START):
            # A configuration takes effect when it is appended.  Applying it only advances replicated time, as other entries do.
            _, timestamp_ms = decode_configuration_entry(payload, raft_index)
            self.apply_nothing(raft_index, term)
            self.producers.advance(timestamp_ms)
            return []
        return self.apply(raft_index, term, decode_entry(payload))

    def apply_nothing(self, raft_index: int, term: int) -> None:
        """Advance the applied index and term.  An entry that concerns only Raft needs nothing more."""
        assert raft_index == self.last_applied_index + 1, "entries are applied in order, once"
        self.last_applied_index, self.last_applied_term = raft_index, term

    def apply(self, raft_index: int, term: int, entry: Entry) -> list[Result]:
        """Apply the next committed entry and return one result for each command, in order.

        Invalid commands never raise.  Disk errors propagate, and the node must then stop.
        """
        self.apply_nothing(raft_index, term)
        self.producers.advance(entry.timestamp_ms)
        self._created_count = 0
        results: list[Result] = []
        for position, command in enumerate(entry.commands):
            if isinstance(command, Append):
                results.append(self._apply_append(command, entry.timestamp_ms))
            elif isinstance(command, Atomic):
                results.append(self._apply_atomic(command, entry.timestamp_ms))
            else:
                self._write_runs(entry.timestamp_ms)
                results.append(self._apply_other(command, position))
        self._write_runs(entry.timestamp_ms)
        return results

    def _apply_append(self, command: Append, timestamp_ms: int) -> Result:
        return (
            self.check_append(command)
            or self._check_expected(command)
            or self._add_to_run(command, timestamp_ms)
        )

    def _apply_atomic(self, command: Atomic, timestamp_ms: int) -> Result:
        mismatches = filter(None, map(self._check_expected, command.appends))
        refused = self._check_atomic(command) or next(mismatches, None)
        if refused is not None:
            return refused
        added = [self._add_to_run(each, timestamp_ms) for each in command.appends]
        if command.commit is not None:
            self._apply_group(command.commit)
        return AtomicResult(tuple(each.base_offset for each in added), duplicate=False)

    def _check_expected(self, command: Append) -> OffsetMismatch | None:
        if command.expected_offset is not None:
            next_offset = self._next_offset(command.partition_id)
            if command.expected_offset != next_offset:
                return OffsetMismatch(command.expected_offset, next_offset)
        return None

    def _add_to_run(self, command: Append, timestamp_ms: int) -> AppendResult:
        """Carry out an append that has passed all checks."""
        block = command.block
        run = self._runs.get(command.partition_id)
        if run is not None and not _fits(run, block):
            self._write_run(self._runs.pop(command.partition_id), timestamp_ms)
            run = None
        if run is None:
            partition = self._topics.partitions[command.partition_id]
            run = self._runs[command.partition_id] = _Run(partition, partition.log.next_offset)
        base_offset, record_count = run.next_offset, block.record_count
        run.blocks.append(block)
        run.size += len(block.frames)
        run.next_offset += record_count
        if command.producer is not None:
            self._record_producer(command.producer, command, base_offset)
        return AppendResult(base_offset, record_count, duplicate=False)

    def _record_producer(self, stamp: ProducerStamp, command: Append, base_offset: int) -> None:
        if stamp.is_transactional:
            end = base_offset + command.block.record_count
            self.transactions.appended(
                stamp.producer_id, command.partition_id, base_offset, end, self.producers.now_ms
            )
        if stamp.is_kafka:
            self.kafka_producers.record(
                stamp,
                command.partition_id,
                command.block.record_count,
                base_offset,
                now_ms=self.producers.now_ms,
                name=self._topics.partitions[command.partition_id].name,
            )
        else:
            self.producers.record(stamp, command.partition_id, base_offset)

    def _write_runs(self, timestamp_ms: int) -> None:
        if self._runs:
            for run in self._runs.values():
                self._write_run(run, timestamp_ms)
            self._runs.clear()

    def _write_run(self, run: _Run, timestamp_ms: int) -> None:
        block = run.blocks[0] if len(run.blocks) == 1 else Block.join(run.blocks)
        next_offset = run.partition.log.next_offset
        self._topics.append(
            run.partition,
            block,
            timestamp_ms=timestamp_ms,
            raft_index=self.last_applied_index,
            term=self.last_applied_term,
        )
        assert run.partition.log.next_offset == run.next_offset, "the log took what was promised"
        self.appended_batch_count += 1
        self.appended_record_count += run.next_offset - next_offset
        self.appended_size += len(block.frames)

    def _apply_other(self, command: OtherCommand, position: int) -> Result:
        refused = self.check(command)
        if refused is not None:
            return refused
        match command:
            case CommitOffsets():
                return self._apply_group(command)
            case CreateTopic(name, limits, retention, partition_count, settings):
                topic_id, *others = self._new_ids(partition_count)
                raft_index = self.last_applied_index
                topic = self._topics.create(topic_id, name, limits, raft_index, retention, settings)
                self._topics.add_partitions(topic, others)
                return TopicCreated(topic_id)
            case AddPartitions(topic_id, partition_count):
                topic = self._topics.by_id[topic_id]
                new_ids = self._new_ids(partition_count - topic.partition_count)
                self._topics.add_partitions(topic, new_ids)
                return PartitionsAdded(partition_count)
            case ConfigureTopic():
                return self._apply_configure(command)
            case SetTopicSettings(topic_id, change):
                topic = self._topics.by_id[topic_id]
                configuration = change.applied_to(topic.configuration)
                self._topics.configure(topic, configuration)
                return TopicConfigured(configuration.retention)
            case ChangePolicy():
                return self._apply_policy(command)
            case TrimTopic(partition_id, start_offset):
                return self._apply_trim(self._topics.partitions[partition_id], start_offset)
            case BeginCleaning() | AppendCleaned() | FinishCleaning() | AbandonCleaning():
                return self._apply_cleaning(command)
            case ArchiveSegment() | TrimLocal():
                return apply_archiving(self._topics, command, self.last_applied_index)
            case DeleteTopic(topic_id):
                for partition in self._topics.by_id[topic_id].partitions:
                    self.transactions.partitions.deleted(partition.partition_id)
                self.transactions.staged.topic_deleted(topic_id)
                self._orphan_windows(self._topics.by_id[topic_id])
                self._topics.delete(self._topics.by_id[topic_id], self.last_applied_index)
                self.groups.topic_deleted(topic_id)
                return TopicDeleted(topic_id)
            case OpenProducer(producer_id, is_kafka):
                if is_kafka:
                    return ProducerOpened(producer_id, epoch=0)
                new_id = self.last_applied_index << 16 | position
                return ProducerOpened(*self.producers.open(producer_id, new_id))
            case RaiseLevel(level):
                return self._apply_raise(level)
            case SetUser(user):
                self.users.set(user)
                self.users_changed()
                return UsersChanged()
            case RemoveUser(name, mechanisms):
                self.users.remove(name, mechanisms)
                self.users_changed()
                return UsersChanged()
            case (
                OpenTransactionalProducer() | BeginTransaction() | StageOffsets() | EndTransaction()
            ):
                return self.transactions.apply(command, self.producers.now_ms)
            case SpillAborted():
                return self._apply_spill(command)
            case ExpireTransactionalIds():
                self.transactions.expire(self.producers.now_ms)
                return TransactionChanged()
            case _:
                return self._apply_group(command)

    def _apply_cleaning(self, command: CleaningCommand) -> Cleaned:
        result = apply_cleaning(
            self._topics,
            command,
            raft_index=self.last_applied_index,
            now_ms=self.producers.now_ms,
            new_id=lambda: self._new_ids(1)[0],
        )
        partition = self._topics.partitions[command.partition_id]
        self.transactions.partitions.trimmed(command.partition_id, partition.uncleaned_offset)
        return result

    def _apply_spill(self, command: SpillAborted) -> TransactionChanged:
        partition = self._topics.partitions[command.partition_id]
        offset, block = partition.log.next_offset, Block.from_kafka(control_batch(1, command.rows))
        self._write_run(_Run(partition, offset + 1, [block]), self.producers.now_ms)
        self.transactions.partitions.spilled(command, offset)
        return TransactionChanged()

    def _apply_group(self, command: GroupCommand) -> Result:
        now_ms = self.producers.now_ms
        match command:
            case CommitOffsets(group, _, _, offsets, only_forward):
                # An offset's topic may have been deleted since the commit was proposed.
                known = [each for each in offsets if each.topic_id in self._topics.partitions]
                if only_forward:
                    known = [each for each in known if not self._rewinds(group, each)]
                self.groups.commit(group, known, now_ms)
                self.transactions.staged.supersede(group, (each[:2] for each in known))
                return OffsetsCommitted()
            case StoreGroup(stored):
                self.groups.store(stored, now_ms)
                return GroupStored(stored.generation)
            case DeleteOffsets(group, partitions):
                self.groups.forget(group, partitions)
                staged = self.transactions.staged
                staged.supersede(group, partitions or staged.places_of(group))
                return OffsetsDeleted()
            case ExpireGroups(groups):
                self.groups.expire(groups, now_ms)
                return OffsetsDeleted()
            case SetOffsetLifetime(lifetime_ms):
                self.groups.lifetime_ms = lifetime_ms
                return OffsetLifetimeSet()

    def _orphan_windows(self, topic: Topic) -> None:
        if self.level >= ORPHANS_LEVEL:
            names = {each.partition_id: each.name for each in topic.partitions}
            self.kafka_producers.deleted(names, now_ms=self.producers.now_ms)

    def _rewinds(self, group: str, new: CommittedOffset) -> bool:
        committed = self.groups.offset_of(group, new.topic_id, new.partition)
        return committed is not None and new.offset < committed.offset

    def _new_ids(self, count: int) -> Sequence[int]:
        """Return ids for `count` new partitions.  An entry's first id is its raft index, and its further ids are above any raft index."""
        first = self._created_count
        self._created_count += count
        return [
            self.last_applied_index + (number << PARTITION_ID_SHIFT)
            for number in range(first, first + count)
        ]

    def _apply_trim(self, partition: Partition, start_offset: int) -> TopicTrimmed:
        if self.level >= SEALING_LEVEL:
            # Only sealed segments are ever removed, and a quiet topic would never fill its active one.
            partition.log.roll_above(start_offset)
        self._topics.trim(partition, start_offset, self.last_applied_index)
        self.transactions.partitions.trimmed(partition.partition_id, partition.uncleaned_offset)
        return TopicTrimmed(partition.start_offset)

    def _apply_configure(self, command: ConfigureTopic) -> TopicConfigured:
        topic = self._topics.by_id[command.topic_id]
        size, age_ms = command.retention_size, command.retention_age_ms
        retention = Retention(
            topic.retention.size if size is None else size,
            topic.retention.age_ms if age_ms is None else age_ms,
        )
        self._topics.configure(topic, topic.configuration._replace(retention=retention))
        return TopicConfigured(retention)

    def _apply_policy(self, command: ChangePolicy) -> PolicyChanged:
        before, policy = self.policy, self.policy.changed(command.added, command.removed)
        self.policy = policy
        self.policy_changed()
        old, new = set(before.rules), set(policy.rules)
        return PolicyChanged(len(policy), len(new - old), len(old - new))

    def _apply_raise(self, level: int) -> LevelRaised:
        if level > self.level:
            self.level = level
            self.groups.is_legacy = level < GROUP_LIFETIME_LEVEL
            self.level_raised()
        return LevelRaised(self.level)

    @property
    def has_access_control(self) -> bool:
        """Tell whether there is any rule or user."""
        return bool(self.policy.rules or len(self.users))

    def take_changed(self) -> set[int]:
        """Return the ids of the partitions that have grown, were deleted, or have a new stable offset since the last call."""
        return self._topics.take_changed() | self.transactions.partitions.take_changed()

    def close_idle_files(self) -> None:
        """Close idle files when the process runs out of descriptors.  Any thread may call this."""
        self._topics.close_idle_files()

    def drop_idle_files(self, path: str) -> None:
        """Close the idle files of a segment that was replaced on disk.  `path` is its store file.  Any thread may call this."""
        self._topics.drop_idle_files(path)

    def note_damaged(self, path: str) -> None:
        """Report a store in which another process has found damage, as `take_damaged` returns it."""
        self._topics.note_damaged(path)

    def take_damaged(self) -> set[str]:
        """Return the paths of the stores in which a read found a damaged batch since the last call."""
        return self._topics.take_damaged()

    @property
    def is_short_of_files(self) -> bool:
        """Tell whether a checkpoint is due because too many unsynced logs need open files."""
        return self._topics.is_short_of_files

    # --- Checkpoint ------------------------------------------------------------------------------

    def capture(
        self,
        *,
        previous: JournalEntry,
        last: JournalEntry,
        configuration: Configuration,
        durable_sequence: int,
    ) -> CheckpointImage:
        """Return a snapshot of the current state.  `last` is the last applied entry, and `previous` is the one before it.

        The caller must write or abandon the image before the next capture.
        """
        assert last.raft_index == self.last_applied_index == previous.raft_index + 1
        assert last.term == self.last_applied_term
        partitions, syncs = self._topics.capture()
        group_rows, offset_rows = self.groups.capture()
        sections = {
            GROUPS: group_rows,
            COMMITTED_OFFSETS: offset_rows,
            USERS: self.users.rows(),
            TOPIC_SETTINGS: self._topics.settings_rows(),
            OFFSET_LIFETIME: self.groups.setting_rows(),
            TOMBSTONES: tombstone_rows(self._topics),
            ARCHIVES: encode_archives(self._topics.archives()),
            **self.transactions.capture(),
        }
        return CheckpointImage(
            previous=previous,
            last=last,
            configuration=configuration,
            durable_sequence=durable_sequence,
            now_ms=self.producers.now_ms,
            partitions=partitions,
            producer_rows=self.producers.capture() + self.kafka_producers.capture(),
            policy=self.policy,
            level=self.level,
            sections={kind: rows for kind, rows in sections.items() if rows},
            hidden_logs=self._topics.hidden_images(),
            syncs=syncs,
        )

    def checkpointed(self, image: CheckpointImage) -> Callable[[], None]:
        """Release the files that only older checkpoints needed, now that `image` is durable.

        Returns a function that unlinks them: run it once, in a worker.  Files that a reader holds stay, and `are_files_held` becomes true.
        A later call, which may pass the same image, releases them.
        """
        return self._topics.checkpointed(image)

    @property
    def are_files_held(self) -> bool:
        """Tell whether the last `checkpointed` had to keep obsolete files because a reader held them."""
        return self._topics.are_files_held


def _ignore() -> None:
    """Do nothing: the default for the change callbacks."""


def _require_all_entries(disk: Disk, path: str, journal_first_index: int) -> None:
    """Raise CorruptCheckpoint if the journal alone cannot rebuild the logs."""
    if journal_first_index > FIRST_INDEX:
        problem = f"there is no checkpoint, and the journal begins at entry {journal_first_index}"
        raise CorruptCheckpoint(path, problem)
    synced = synced_log(disk, path) if journal_first_index == 0 else None
    if synced is not None:
        raise CorruptCheckpoint(
            synced, "it holds records, and there is no checkpoint and no journal"
        )


def _fits(run: _Run, block: Block) -> bool:
    same = run.blocks[0].attributes == block.attributes
    record_count = run.next_offset - run.partition.log.next_offset + block.record_count
    return same and run.size + block.size <= BATCH_SIZE_MAX and record_count <= RECORD_COUNT_MAX


def _check_retention(size: int, age_ms: int) -> InvalidRequest | None:
    refused = check_range("retention_size", size, RETENTION_RANGE)
    return refused or check_range("retention_age_ms", age_ms, RETENTION_RANGE)


# --- Changes of the policy ------------------------------------------------------------------------
#
# The leader validates a policy change before proposing it, and every node validates it again when applying it.


def check_change(policy: Policy, command: ChangePolicy) -> DistlogError | None:
    """Return an error if the policy change is invalid, else None."""
    added, removed = command.added, command.removed
    if not added and not removed:
        return InvalidRequest("rules", "the request changes nothing: name a rule")
    if max(len(added), len(removed)) > RULE_COUNT_MAX:
        return InvalidRequest("rules", f"more than {RULE_COUNT_MAX} at once")
    for rule in added:
        if problem := problem_of(rule):
            return InvalidRequest("rule", problem)
    changed = policy.changed(added, removed)
    if policy.rules and not changed.rules and not command.may_open:
        problem = "without any rule, everybody may do everything: pass --open to confirm"
        return InvalidRequest("rules", problem)
    if problem := changed.problem:
        return InvalidRequest("rules", problem)
    return None
