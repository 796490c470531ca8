"""The commands that an entry can hold, and their encoding (docs/change/formats.md).

    entry     type u8 (100), version u8, kind u8, zero u16, command_count u32, timestamp_ms i64
    command   kind u8, flags u8, zero u16, body_size u32, body

The type byte is pysyncobj's: 100 means that the rest is opaque to it.  Everything is little-endian.  An entry of an unknown
version, with an unknown kind, or with reserved bits set was written by a newer version.  A node never skips such an entry, because
its state would diverge permanently.  This module checks only the format; `StateMachine.check` checks commands against the state.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace

from msgspec import Struct

from distlog.errors import EntryCorrupt, EntryUnknown, InvalidRequest
from distlog.records.block import ATTRIBUTES_KNOWN, Block
from distlog.records.block import HEADER as BLOCK_HEADER
from distlog.security.passwords import Mechanism
from distlog.security.policy import Rule
from distlog.security.users import StoredUser
from distlog.state.access import (
    decode_change,
    decode_removal,
    decode_user,
    encode_change,
    encode_removal,
    encode_user,
)
from distlog.state.archive import (
    ARCHIVE_KINDS,
    ArchiveCommand,
    ArchiveSegment,
    TrimLocal,
    decode_archive_command,
    encode_archive_command,
)
from distlog.state.cleaning_commands import (
    CLEANING_KINDS,
    AbandonCleaning,
    AppendCleaned,
    BeginCleaning,
    CleaningCommand,
    FinishCleaning,
    decode_cleaning,
    encode_cleaning,
)
from distlog.state.configs import (
    NO_CONFIGS,
    ConfigChanges,
    decode_config_changes,
    decode_configs,
    encode_configs,
)
from distlog.state.group_commands import (
    decode_commit,
    decode_forgotten,
    decode_names,
    decode_stored_group,
    encode_commit,
    encode_forgotten,
    encode_names,
)
from distlog.state.groups.stored import LIFETIME, CommittedOffset, StoredGroup, encode_group
from distlog.state.settings import (
    NO_SETTINGS,
    SETTINGS,
    SettingsChange,
    TopicSettings,
    decode_settings,
    decode_settings_change,
    encode_settings,
    encode_settings_change,
)
from distlog.state.transaction_commands import (
    TRANSACTION_FLAGS,
    TRANSACTION_KINDS,
    TransactionCommand,
    decode_transaction_command,
    encode_transaction_command,
)
from distlog.storage.retention import KEEP_ALL, Retention
from distlog.storage.segment_files import SegmentLimits

# pysyncobj's no-op entry, which has no commands.  Every journal and every leader's term begins with one.
NO_OP = b"\x01"
ENTRY_TYPE_OPAQUE = 100
ENTRY_VERSION = 1
ENTRY_KIND_COMMANDS = 1
# A new producer's id combines the raft index with the command's position in the entry, and has 16 bits for the position.
COMMAND_COUNT_MAX = 1 << 16

# The cluster level determines the parts of this format that members may write (distlog/cluster/replica/cluster_level.py).  The first
# release supports only level 1.
FIRST_LEVEL, HIGHEST_LEVEL = 1, 5
# From this level on, offsets have a replicated lifetime, and a full table of consumer groups evicts idle ones.
GROUP_LIFETIME_LEVEL = 4
# From this level on, committed offsets can be negative.
NEGATIVE_OFFSETS_LEVEL = 4
# From this level, deleting a topic keeps the windows of its Kafka producers for a new topic of the same name.
ORPHANS_LEVEL = 4
# From this level on, there are transactions of both kinds, and commits that only move forward.
TRANSACTIONS_LEVEL = 4
# From this level on, members of a consumer group can have their own epochs.
MEMBER_EPOCHS_LEVEL = 4
# From this level on, topics have configs, such as those of compaction.
TOPIC_CONFIGS_LEVEL = 4
# From this level on, Kafka's transactions list their partitions and groups, and can each have their own epoch (transaction.version=2).
PARTICIPANTS_LEVEL = 5
# Below this level, nodes refuse a SCRAM salt of fewer bytes.
SHORT_SALTS_LEVEL, OLD_SALT_SIZE_MIN = 5, 8
# From this level on, a trim seals the active segment if it removes records of it.
SEALING_LEVEL = 5
# From this level on, the appends of an atomic command can have a Kafka producer.
ATOMIC_KAFKA_LEVEL = 5

APPEND, CREATE_TOPIC, TRIM_TOPIC, DELETE_TOPIC, OPEN_PRODUCER, CONFIGURE_TOPIC, CHANGE_POLICY = (
    range(1, 8)
)
RAISE_LEVEL, ADD_PARTITIONS = 8, 9
COMMIT_OFFSETS, STORE_GROUP, DELETE_OFFSETS = 10, 11, 12
SET_USER, REMOVE_USER = 13, 14
SET_TOPIC_SETTINGS = 15
EXPIRE_GROUPS, SET_OFFSET_LIFETIME = 16, 17
ATOMIC = 30
# The append carries a producer stamp.
FLAG_PRODUCER = 1
# The append belongs to the open transaction of a Kafka producer.
FLAG_TRANSACTIONAL = 2
# The append carries an expected offset.
FLAG_EXPECTED_OFFSET = 4
# The append may join a transaction by itself.
FLAG_MAY_JOIN = 8
# CREATE_TOPIC carries a retention; it carries a partition count other than 1.
FLAG_RETENTION, FLAG_PARTITIONS = 1, 2
# SET_TOPIC_SETTINGS creates a topic: a CREATE_TOPIC body follows the settings, and the CREATE_TOPIC flags apply.
FLAG_CREATION = 4
# The body of SET_TOPIC_SETTINGS begins with configs.
FLAG_CONFIGS = 8
# CONFIGURE_TOPIC changes the retention size; it changes the retention age.
FLAG_RETENTION_SIZE, FLAG_RETENTION_AGE = 1, 2
# The producer speaks Kafka's protocol.
FLAG_KAFKA = 1
# CHANGE_POLICY may remove the last rule, which gives everybody full access.
FLAG_OPEN = 1
# COMMIT_OFFSETS ignores offsets below the committed ones.
FLAG_FORWARD = 1
# The flags that a command of each kind may have; there are no others.
FLAGS = {
    APPEND: FLAG_PRODUCER | FLAG_TRANSACTIONAL | FLAG_EXPECTED_OFFSET | FLAG_MAY_JOIN,
    CREATE_TOPIC: FLAG_RETENTION | FLAG_PARTITIONS,
    TRIM_TOPIC: 0,
    DELETE_TOPIC: 0,
    OPEN_PRODUCER: FLAG_KAFKA,
    CONFIGURE_TOPIC: FLAG_RETENTION_SIZE | FLAG_RETENTION_AGE,
    CHANGE_POLICY: FLAG_OPEN,
    RAISE_LEVEL: 0,
    ADD_PARTITIONS: 0,
    COMMIT_OFFSETS: FLAG_FORWARD,
    ATOMIC: 0,
    STORE_GROUP: 0,
    DELETE_OFFSETS: 0,
    SET_USER: 0,
    REMOVE_USER: 0,
    SET_TOPIC_SETTINGS: FLAG_RETENTION | FLAG_PARTITIONS | FLAG_CREATION | FLAG_CONFIGS,
    EXPIRE_GROUPS: 0,
    SET_OFFSET_LIFETIME: 0,
    **dict.fromkeys(ARCHIVE_KINDS, 0),
    **dict.fromkeys(CLEANING_KINDS, 0),
    **TRANSACTION_FLAGS,
}

ENTRY_HEADER = struct.Struct("<BBBHIq")
COMMAND_HEADER = struct.Struct("<BBHI")
APPEND_HEAD = struct.Struct("<Q")
STAMPED_APPEND_HEAD = struct.Struct("<QQQII")
# Follows the head if FLAG_EXPECTED_OFFSET is set.
EXPECTED_OFFSET = struct.Struct("<Q")
# The segment limits.  RETENTION and PARTITION_COUNT follow, each only if its flag is set, and then the name.
CREATE_TOPIC_HEAD = struct.Struct("<QQ")
RETENTION = struct.Struct("<QQ")
PARTITION_COUNT = struct.Struct("<I")
TRIM_TOPIC_BODY = struct.Struct("<QQ")
DELETE_TOPIC_BODY = struct.Struct("<Q")
OPEN_PRODUCER_BODY = struct.Struct("<Q")
CONFIGURE_TOPIC_BODY = struct.Struct("<QQQ")
RAISE_LEVEL_BODY = struct.Struct("<I")
ADD_PARTITIONS_BODY = struct.Struct("<QI")
# topic_id; then the change.
SET_TOPIC_SETTINGS_HEAD = struct.Struct("<Q")

# The number of commands that follow; then a PREVIOUS_OFFSET for each offset of their commit.
ATOMIC_HEAD = struct.Struct("<I")
PREVIOUS_OFFSET = struct.Struct("<Q")
# The previous offset that every committed offset satisfies.
ANY_PREVIOUS_OFFSET = (1 << 64) - 1

# Kafka's sequences are 31 bits wide: 0 follows the highest one.
KAFKA_SEQUENCE_COUNT = 1 << 31


# Each append creates the next two on every node, and a frozen dataclass takes ten times as long for that.
class ProducerStamp(Struct, frozen=True, gc=False):
    """Identifies an append by its producer, epoch and sequence.  Sequences start at 0 in each epoch and partition."""

    producer_id: int
    epoch: int
    # A producer of distlog numbers its appends.  A Kafka producer numbers its records, and this is the first one of the append.
    sequence: int
    is_kafka: bool = False
    is_transactional: bool = False
    # The write begins its transaction, and adds itself to it, unless a transaction has ended in its epoch.
    may_join: bool = False

    def next_sequence(self, record_count: int) -> int:
        """Return the sequence that follows this append of `record_count` records."""
        if self.is_kafka:
            return (self.sequence + record_count) % KAFKA_SEQUENCE_COUNT
        return self.sequence + 1


class Append(Struct, frozen=True):
    """Append a block's records to the partition with this id."""

    partition_id: int
    block: Block
    producer: ProducerStamp | None = None
    # If set, the append succeeds only if its first record gets this offset.
    expected_offset: int | None = None


@dataclass(frozen=True, slots=True)
class CreateTopic:
    """Create an empty topic.

    Each partition has an id of its own.  The first id that an entry assigns is its raft index, and each further one adds 1 << 48.
    """

    name: str
    limits: SegmentLimits
    retention: Retention = KEEP_ALL
    partition_count: int = 1
    settings: TopicSettings = NO_SETTINGS


@dataclass(frozen=True, slots=True)
class AddPartitions:
    """Give a topic more partitions, so that it has `partition_count`.  Their ids are assigned as in `CreateTopic`."""

    topic_id: int
    partition_count: int


@dataclass(frozen=True, slots=True)
class ConfigureTopic:
    """Change a topic's retention, in bytes and milliseconds.  0 means no limit, and None leaves the value unchanged."""

    topic_id: int
    retention_size: int | None
    retention_age_ms: int | None


@dataclass(frozen=True, slots=True)
class SetTopicSettings:
    """Change settings of a topic atomically."""

    topic_id: int
    change: SettingsChange


@dataclass(frozen=True, slots=True)
class TrimTopic:
    """Drop the records of one partition below `start_offset`."""

    partition_id: int
    start_offset: int


@dataclass(frozen=True, slots=True)
class DeleteTopic:
    """Delete a topic with everything in it; its id is never used again."""

    topic_id: int


@dataclass(frozen=True, slots=True)
class OpenProducer:
    """Open a new producer (id 0), or begin a new epoch of a known one, which fences its older instances.

    A Kafka producer is always new, and `producer_id` is the id to give it.
    """

    producer_id: int
    is_kafka: bool = False


@dataclass(frozen=True, slots=True)
class ChangePolicy:
    """Add rules to the policy and then remove others, atomically.  Adding an existing rule or removing a missing one is not an error."""

    added: tuple[Rule, ...]
    removed: tuple[Rule, ...]
    # Allows the change to remove the last rule, which gives everybody full access.
    may_open: bool = False


@dataclass(frozen=True, slots=True)
class RaiseLevel:
    """Raise the cluster level, so that members may write the parts of the format that `level` adds.  The level never decreases."""

    level: int


@dataclass(frozen=True, slots=True)
class CommitOffsets:
    """Commit offsets for a consumer group."""

    group: str
    # member_id "" with generation -1 is a commit from outside the group, allowed only while the group has no members.
    member_id: str
    generation: int
    offsets: tuple[CommittedOffset, ...]
    # Ignore offsets below the committed ones, so that a delayed commit cannot rewind the group behind a transaction.
    only_forward: bool = False


@dataclass(frozen=True, slots=True)
class Atomic:
    """Apply all of the appends and the commit, or none.  The appends go to different partitions, and have the same producer.

    An entry holds them as ordinary commands after this one, and counts each of them.
    """

    appends: tuple[Append, ...]
    commit: CommitOffsets | None = None
    # For each offset of the commit: the group must not have committed more than this.  Otherwise the input was processed already.
    previous_offsets: tuple[int, ...] = ()

    @property
    def parts(self) -> tuple[Append | CommitOffsets, ...]:
        return self.appends if self.commit is None else (*self.appends, self.commit)


@dataclass(frozen=True, slots=True)
class StoreGroup:
    """Store the result of a consumer group's completed rebalance."""

    group: StoredGroup


@dataclass(frozen=True, slots=True)
class DeleteOffsets:
    """Delete a group's committed offsets for the given (topic id, partition) pairs.  With no pairs, delete the whole group."""

    group: str
    partitions: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True, slots=True)
class ExpireGroups:
    """Delete those of the named consumer groups that have been idle for longer than their lifetime."""

    groups: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SetOffsetLifetime:
    """Set how long a consumer group without members keeps its offsets.  0 means for ever."""

    lifetime_ms: int


@dataclass(frozen=True, slots=True)
class SetUser:
    """Add a user, or replace its credentials for the mechanisms that `user` has."""

    user: StoredUser


@dataclass(frozen=True, slots=True)
class RemoveUser:
    """Remove a user's credentials for `mechanisms`, or all if it is empty.  A user with no credentials left is removed."""

    name: str
    mechanisms: tuple[Mechanism, ...] = ()


# Commands whose body is a few fixed-size numbers.  Unlike appends, they are applied one by one.
SmallCommand = TrimTopic | DeleteTopic | OpenProducer | ConfigureTopic | RaiseLevel | AddPartitions
GroupCommand = CommitOffsets | StoreGroup | DeleteOffsets | ExpireGroups | SetOffsetLifetime
UserCommand = SetUser | RemoveUser
OtherCommand = (
    CreateTopic
    | SetTopicSettings
    | ChangePolicy
    | SmallCommand
    | ArchiveCommand
    | CleaningCommand
    | GroupCommand
    | UserCommand
    | TransactionCommand
)
Command = Append | Atomic | OtherCommand


@dataclass(frozen=True, slots=True)
class Entry:
    """Commands that are applied together, in order, at one replicated time (milliseconds since the Unix epoch)."""

    timestamp_ms: int
    commands: tuple[Command, ...]


def encode_entry(commands: Sequence[Command], timestamp_ms: int) -> bytes:
    """Return an entry's payload.  There are 1 to COMMAND_COUNT_MAX commands, and `check` has accepted them."""
    parts: list[bytes | memoryview] = [b""]
    count = _encode_commands(commands, parts)
    assert 0 < count <= COMMAND_COUNT_MAX, "an entry holds at least one command"
    parts[0] = ENTRY_HEADER.pack(
        ENTRY_TYPE_OPAQUE, ENTRY_VERSION, ENTRY_KIND_COMMANDS, 0, count, timestamp_ms
    )
    return b"".join(parts)


def entry_time_ms(payload: bytes) -> int | None:
    """Return the leader's time in an entry; None for a no-op."""
    return None if payload == NO_OP else int(ENTRY_HEADER.unpack_from(payload)[-1])


def _encode_commands(commands: Sequence[Command], parts: list[bytes | memoryview]) -> int:
    """Add the encoded commands to `parts`, and return their number with the parts of atomic ones."""
    count = len(commands)
    for command in commands:
        if isinstance(command, Append):
            _encode_append(command, parts)
            continue
        kind, flags, body = _encode_body(command)
        parts += (COMMAND_HEADER.pack(kind, flags, 0, len(body)), body)
        if isinstance(command, Atomic):
            count += _encode_commands(command.parts, parts)
    return count


def command_count(command: Command) -> int:
    """Return how many commands an entry's header counts for this one."""
    return 1 + len(command.parts) if isinstance(command, Atomic) else 1


def command_size(command: Command) -> int:
    """Return the encoded size of a command.  The entry's header adds ENTRY_HEADER.size once."""
    if isinstance(command, Append):
        head = APPEND_HEAD if command.producer is None else STAMPED_APPEND_HEAD
        expected_size = 0 if command.expected_offset is None else EXPECTED_OFFSET.size
        return COMMAND_HEADER.size + head.size + expected_size + command.block.encoded_size
    parts_size = sum(map(command_size, command.parts)) if isinstance(command, Atomic) else 0
    return COMMAND_HEADER.size + len(_encode_body(command)[2]) + parts_size


def _encode_append(command: Append, parts: list[bytes | memoryview]) -> None:
    # The parts of the block go straight into the entry: `block.encode` would copy a large one once more.
    block, stamp = command.block, command.producer
    if stamp is None:
        flags, head = 0, APPEND_HEAD.pack(command.partition_id)
    else:
        flags = FLAG_PRODUCER | FLAG_TRANSACTIONAL * stamp.is_transactional
        flags |= FLAG_MAY_JOIN * stamp.may_join
        head = STAMPED_APPEND_HEAD.pack(
            command.partition_id, stamp.producer_id, stamp.sequence, stamp.epoch, stamp.is_kafka
        )
    if command.expected_offset is not None:
        flags |= FLAG_EXPECTED_OFFSET
        head += EXPECTED_OFFSET.pack(command.expected_offset)
    size = len(head) + block.encoded_size
    parts += (COMMAND_HEADER.pack(APPEND, flags, 0, size), head, *block.parts())


def _encode_body(command: Atomic | OtherCommand) -> tuple[int, int, bytes]:
    """Return kind, flags and body."""
    match command:
        case CommitOffsets(group, member_id, generation, offsets, only_forward):
            body = encode_commit(group, member_id, generation, offsets)
            return COMMIT_OFFSETS, FLAG_FORWARD * only_forward, body
        case CreateTopic():
            return _encode_create(command)
        case SetTopicSettings(topic_id, change):
            body = SET_TOPIC_SETTINGS_HEAD.pack(topic_id) + encode_settings_change(change)
            return _with_configs(change.configs, 0, body)
        case ChangePolicy(added, removed, may_open):
            return CHANGE_POLICY, FLAG_OPEN * may_open, encode_change(added, removed)
        case TrimTopic(partition_id, start_offset):
            return TRIM_TOPIC, 0, TRIM_TOPIC_BODY.pack(partition_id, start_offset)
        case DeleteTopic(topic_id):
            return DELETE_TOPIC, 0, DELETE_TOPIC_BODY.pack(topic_id)
        case OpenProducer(producer_id, is_kafka):
            return OPEN_PRODUCER, FLAG_KAFKA * is_kafka, OPEN_PRODUCER_BODY.pack(producer_id)
        case ConfigureTopic(topic_id, size, age_ms):
            flags = FLAG_RETENTION_SIZE * (size is not None)
            flags |= FLAG_RETENTION_AGE * (age_ms is not None)
            body = CONFIGURE_TOPIC_BODY.pack(topic_id, size or 0, age_ms or 0)
            return CONFIGURE_TOPIC, flags, body
        case RaiseLevel(level):
            return RAISE_LEVEL, 0, RAISE_LEVEL_BODY.pack(level)
        case AddPartitions(topic_id, partition_count):
            return ADD_PARTITIONS, 0, ADD_PARTITIONS_BODY.pack(topic_id, partition_count)
        case Atomic(parts=parts, previous_offsets=previous_offsets):
            previous = b"".join(map(PREVIOUS_OFFSET.pack, previous_offsets))
            return ATOMIC, 0, ATOMIC_HEAD.pack(len(parts)) + previous
        case StoreGroup(stored):
            return STORE_GROUP, 0, encode_group(stored)
        case DeleteOffsets(group, partitions):
            return DELETE_OFFSETS, 0, encode_forgotten(group, partitions)
        case ExpireGroups(groups):
            return EXPIRE_GROUPS, 0, encode_names(groups)
        case SetOffsetLifetime(lifetime_ms):
            return SET_OFFSET_LIFETIME, 0, LIFETIME.pack(lifetime_ms)
        case BeginCleaning() | AppendCleaned() | FinishCleaning() | AbandonCleaning():
            kind, body = encode_cleaning(command)
            return kind, 0, body
        case ArchiveSegment() | TrimLocal():
            kind, body = encode_archive_command(command)
            return kind, 0, body
        case SetUser(user):
            return SET_USER, 0, encode_user(user)
        case RemoveUser(name, mechanisms):
            return REMOVE_USER, 0, encode_removal(name, mechanisms)
        case _:
            return encode_transaction_command(command)


def _encode_create(command: CreateTopic) -> tuple[int, int, bytes]:
    limits, retention = command.limits, command.retention
    flags, parts = 0, [CREATE_TOPIC_HEAD.pack(limits.store_size_max, limits.row_count_max)]
    if retention != KEEP_ALL:
        flags |= FLAG_RETENTION
        parts.append(RETENTION.pack(retention.size, retention.age_ms))
    if command.partition_count != 1:
        flags |= FLAG_PARTITIONS
        parts.append(PARTITION_COUNT.pack(command.partition_count))
    body = b"".join((*parts, command.name.encode()))
    if command.settings == NO_SETTINGS:
        return CREATE_TOPIC, flags, body
    body = encode_settings(command.settings) + body
    return _with_configs(command.settings.configs.pairs, flags | FLAG_CREATION, body)


def _with_configs(configs: ConfigChanges, flags: int, body: bytes) -> tuple[int, int, bytes]:
    if configs:
        return SET_TOPIC_SETTINGS, flags | FLAG_CONFIGS, encode_configs(configs) + body
    return SET_TOPIC_SETTINGS, flags, body


def decode_entry(payload: bytes) -> Entry:
    """Parse and check an entry's payload, including the type byte.

    Raises EntryUnknown if a newer version wrote the entry, and EntryCorrupt if it is malformed.  In both cases the node must stop before it
    applies any part of the entry.
    """
    if len(payload) < ENTRY_HEADER.size:
        raise EntryCorrupt(position=len(payload), problem="shorter than its header")
    entry_type, version, kind, zero, count, timestamp_ms = ENTRY_HEADER.unpack_from(payload)
    if entry_type != ENTRY_TYPE_OPAQUE:
        raise EntryUnknown(found=f"type {entry_type}")
    if version != ENTRY_VERSION or kind != ENTRY_KIND_COMMANDS or zero:
        raise EntryUnknown(found=f"version {version}, kind {kind}, reserved {zero}")
    if not 0 < count <= COMMAND_COUNT_MAX:
        raise EntryCorrupt(position=5, problem=f"{count} commands")
    commands: list[Command] = []
    position = ENTRY_HEADER.size
    while count > 0:
        command, position = _decode_command(payload, position)
        commands.append(command)
        count -= 1 if type(command) is Append else command_count(command)
    if count:
        raise EntryCorrupt(position=5, problem="it counts only a part of an atomic command")
    if position != len(payload):
        raise EntryCorrupt(position=position, problem="bytes after the last command")
    return Entry(timestamp_ms, tuple(commands))


def _decode_command(payload: bytes, position: int) -> tuple[Command, int]:
    body = position + COMMAND_HEADER.size
    if body > len(payload):
        raise EntryCorrupt(position=position, problem="it ends within a command's header")
    kind, flags, zero, size = COMMAND_HEADER.unpack_from(payload, position)
    end = body + size
    if kind not in FLAGS:
        raise EntryUnknown(found=f"command kind {kind}")
    if zero or flags & ~FLAGS[kind]:
        raise EntryUnknown(found=f"command kind {kind} with flags {flags:#x}, reserved {zero}")
    if end > len(payload):
        raise EntryCorrupt(position=position, problem="it ends within a command")
    if kind == APPEND:
        return _decode_append(payload, body, end, flags), end
    if kind == ATOMIC:
        return _decode_atomic(payload, body, end)
    if kind == CREATE_TOPIC:
        return _decode_create(payload, body, end, flags), end
    if kind == SET_TOPIC_SETTINGS:
        return _decode_settings(payload, body, end, flags), end
    if kind == CHANGE_POLICY:
        return ChangePolicy(*decode_change(payload[body:end], body), may_open=bool(flags)), end
    if kind in (COMMIT_OFFSETS, STORE_GROUP, DELETE_OFFSETS, EXPIRE_GROUPS, SET_OFFSET_LIFETIME):
        return _decode_group_command(kind, flags, payload[body:end], body), end
    if kind in ARCHIVE_KINDS:
        return decode_archive_command(kind, payload[body:end], body), end
    if kind in CLEANING_KINDS:
        return decode_cleaning(kind, payload[body:end], body), end
    if kind in TRANSACTION_KINDS:
        return _decode_transaction_command(kind, flags, payload[body:end], body), end
    if kind in (SET_USER, REMOVE_USER):
        return _decode_user_command(kind, payload[body:end], body), end
    return _decode_small(kind, flags, payload[body:end], body), end


def _decode_atomic(payload: bytes, start: int, end: int) -> tuple[Atomic, int]:
    """Return an atomic command with its parts, and where they end."""
    try:
        (count,) = ATOMIC_HEAD.unpack_from(payload[start:end])
        previous = PREVIOUS_OFFSET.iter_unpack(payload[start + ATOMIC_HEAD.size : end])
    except struct.error as error:
        raise EntryCorrupt(position=start, problem=f"a body of {end - start} bytes") from error
    appends, commit = [], None
    for number in range(1, count + 1):
        if payload[end : end + 1] == bytes([ATOMIC]):
            raise EntryCorrupt(position=end, problem="an atomic command within another")
        part, end = _decode_command(payload, end)
        if isinstance(part, Append):
            appends.append(part)
        elif isinstance(part, CommitOffsets) and number == count:
            commit = part
        else:
            raise EntryUnknown(found=f"{type(part).__name__} as part {number} of an atomic command")
    command = Atomic(tuple(appends), commit, tuple(offset for (offset,) in previous))
    if len(command.previous_offsets) != (len(commit.offsets) if commit else 0):
        raise EntryCorrupt(position=start, problem="its previous offsets do not match its commit")
    return command, end


def _decode_append(payload: bytes, start: int, end: int, flags: int) -> Append:
    stamp = expected_offset = None
    is_transactional, may_join = bool(flags & FLAG_TRANSACTIONAL), bool(flags & FLAG_MAY_JOIN)
    has_stamp, has_expected = flags & FLAG_PRODUCER, flags & FLAG_EXPECTED_OFFSET
    expected_start = start + (STAMPED_APPEND_HEAD.size if has_stamp else APPEND_HEAD.size)
    block_start = expected_start + EXPECTED_OFFSET.size * bool(has_expected)
    if block_start + BLOCK_HEADER.size > end:
        raise EntryCorrupt(position=start, problem="the append is shorter than its header")
    if has_expected:
        (expected_offset,) = EXPECTED_OFFSET.unpack_from(payload, expected_start)
    if has_stamp:
        partition_id, producer_id, sequence, epoch, kind = STAMPED_APPEND_HEAD.unpack_from(
            payload, start
        )
        if kind > 1:
            raise EntryUnknown(found=f"an append by a producer of kind {kind}")
        stamp = ProducerStamp(producer_id, epoch, sequence, bool(kind), is_transactional, may_join)
    else:
        (partition_id,) = APPEND_HEAD.unpack_from(payload, start)
    if is_transactional and not (stamp and stamp.is_kafka):
        raise EntryUnknown(found="a transactional append without a Kafka producer")
    if may_join and not is_transactional:
        raise EntryUnknown(found="an append that joins a transaction, and is not transactional")
    try:
        block = Block.decode(memoryview(payload)[block_start:end], known=ATTRIBUTES_KNOWN)
    except InvalidRequest as error:
        _, attributes, zero, _, _ = BLOCK_HEADER.unpack_from(payload, block_start)
        if attributes & ~ATTRIBUTES_KNOWN or zero:
            raise EntryUnknown(
                found=f"block attributes {attributes:#x}, reserved {zero}"
            ) from error
        raise EntryCorrupt(position=block_start, problem=f"block: {error.problem}") from error
    return Append(partition_id, block, stamp, expected_offset)


def _decode_create(payload: bytes, start: int, end: int, flags: int) -> CreateTopic:
    has_retention, has_partitions = flags & FLAG_RETENTION, flags & FLAG_PARTITIONS
    retention_start = start + CREATE_TOPIC_HEAD.size
    partitions_start = retention_start + RETENTION.size * bool(has_retention)
    name_start = partitions_start + PARTITION_COUNT.size * bool(has_partitions)
    if name_start > end:
        raise EntryCorrupt(position=start, problem="the topic creation is shorter than its header")
    limits = SegmentLimits(*CREATE_TOPIC_HEAD.unpack_from(payload, start))
    retention, partition_count = KEEP_ALL, 1
    # Each command has exactly one encoding, so a flag that comes with the default value is corruption.
    if has_retention:
        retention = Retention(*RETENTION.unpack_from(payload, retention_start))
        if retention == KEEP_ALL:
            raise EntryCorrupt(
                position=start, problem="the retention flag is set, but the retention is unlimited"
            )
    if has_partitions:
        (partition_count,) = PARTITION_COUNT.unpack_from(payload, partitions_start)
        if partition_count == 1:
            raise EntryCorrupt(
                position=start, problem="the partitions flag is set, but the partition count is 1"
            )
    try:
        name = payload[name_start:end].decode()
    except UnicodeDecodeError as error:
        raise EntryCorrupt(
            position=name_start, problem="the topic name is not valid UTF-8"
        ) from error
    return CreateTopic(name, limits, retention, partition_count)


def _decode_settings(
    payload: bytes, start: int, end: int, flags: int
) -> CreateTopic | SetTopicSettings:
    try:
        if flags & FLAG_CREATION:
            configs = NO_CONFIGS
            if flags & FLAG_CONFIGS:
                configs, start = decode_configs(payload, start)
            if start + SETTINGS.size > end:
                raise ValueError("the settings are truncated")
            settings = decode_settings(payload, start)._replace(configs=configs)
            if settings == NO_SETTINGS:
                raise ValueError("a topic without settings must use CREATE_TOPIC")
            created = _decode_create(payload, start + SETTINGS.size, end, flags)
            return replace(created, settings=settings)
        if flags & ~FLAG_CONFIGS:
            raise ValueError("creation flags are set without FLAG_CREATION")
        changes, start = decode_config_changes(payload, start) if flags else ((), start)
        (topic_id,) = SET_TOPIC_SETTINGS_HEAD.unpack_from(payload[start:end])
        change = decode_settings_change(payload[start + SET_TOPIC_SETTINGS_HEAD.size : end])
        return SetTopicSettings(topic_id, replace(change, configs=changes))
    except (struct.error, ValueError) as error:
        raise EntryCorrupt(position=start, problem=f"settings of a topic: {error}") from error


def _decode_group_command(kind: int, flags: int, body: bytes, position: int) -> GroupCommand:
    try:
        if kind == COMMIT_OFFSETS:
            return CommitOffsets(*decode_commit(body), only_forward=bool(flags))
        if kind == STORE_GROUP:
            return StoreGroup(decode_stored_group(body))
        if kind == EXPIRE_GROUPS:
            return ExpireGroups(decode_names(body))
        if kind == SET_OFFSET_LIFETIME:
            return SetOffsetLifetime(*LIFETIME.unpack(body))
        return DeleteOffsets(*decode_forgotten(body))
    except (struct.error, ValueError) as error:
        raise EntryCorrupt(position=position, problem=f"consumer group: {error}") from error


def _decode_transaction_command(
    kind: int, flags: int, body: bytes, position: int
) -> TransactionCommand:
    try:
        return decode_transaction_command(kind, flags, body)
    except (struct.error, ValueError) as error:
        raise EntryCorrupt(position=position, problem=f"transaction: {error}") from error


def _decode_user_command(kind: int, body: bytes, position: int) -> UserCommand:
    try:
        return SetUser(decode_user(body)) if kind == SET_USER else RemoveUser(*decode_removal(body))
    except (struct.error, ValueError) as error:
        raise EntryCorrupt(position=position, problem=f"user: {error}") from error


def _decode_small(kind: int, flags: int, body: bytes, position: int) -> SmallCommand:
    try:
        if kind == TRIM_TOPIC:
            return TrimTopic(*TRIM_TOPIC_BODY.unpack(body))
        if kind == DELETE_TOPIC:
            return DeleteTopic(*DELETE_TOPIC_BODY.unpack(body))
        if kind == OPEN_PRODUCER:
            (producer_id,) = OPEN_PRODUCER_BODY.unpack(body)
            return OpenProducer(producer_id, is_kafka=bool(flags))
        if kind == RAISE_LEVEL:
            return _decode_raise(body)
        if kind == ADD_PARTITIONS:
            return AddPartitions(*ADD_PARTITIONS_BODY.unpack(body))
        topic_id, size, age_ms = CONFIGURE_TOPIC_BODY.unpack(body)
    except struct.error as error:
        raise EntryCorrupt(position=position, problem=f"a body of {len(body)} bytes") from error
    has_size, has_age = flags & FLAG_RETENTION_SIZE, flags & FLAG_RETENTION_AGE
    if (size and not has_size) or (age_ms and not has_age):
        raise EntryCorrupt(position=position, problem="the retention flag is missing")
    return ConfigureTopic(topic_id, size if has_size else None, age_ms if has_age else None)


def _decode_raise(body: bytes) -> RaiseLevel:
    (level,) = RAISE_LEVEL_BODY.unpack(body)
    if level > HIGHEST_LEVEL:
        raise EntryUnknown(found=f"level {level} of the cluster")
    return RaiseLevel(level)
