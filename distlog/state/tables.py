"""The tables of the replicated state, and the sections of the checkpoint that store them.

Commands read and change a `State`.
To add a table, write its file, give `State` an attribute, and add a row to `SECTIONS`.
That row also says what a move and a new history do to the table (docs/change/extending.md).
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from msgspec.structs import replace

from distlog.base.levels import (
    DORMANT_WINDOWS_LEVEL,
    FIRST_LEVEL,
    GAPS_LEVEL,
    ORPHANS_LEVEL,
)
from distlog.base.listeners import Listeners
from distlog.errors import ShardUnavailable, TopicNotFound, WrongShard
from distlog.records.block import Block
from distlog.records.kafka.header import leader_epoch
from distlog.records.partitions import TopicPartition
from distlog.security.policy import NO_POLICY, Policy
from distlog.state.access import UserTable
from distlog.state.archive import encode_archives
from distlog.state.clock_steps import ClockStepTable
from distlog.state.gaps import GapTable
from distlog.state.groups.old_eviction import eviction_at
from distlog.state.groups.stored import GroupTable
from distlog.state.groups.timing import TimingTable
from distlog.state.ids import LOCAL_ID, PARTITION_ID_SHIFT
from distlog.state.kafka_producers import KafkaProducerTable
from distlog.state.producers import ProducerTable, fenced_window_row
from distlog.state.queues.table import QueueTable
from distlog.state.quotas import QuotaTable
from distlog.state.schemas import SchemaTable
from distlog.state.shards.moves import MoveTable
from distlog.state.shards.table import ShardTable
from distlog.state.topics import ForeignPartition, Partition, Topic, Topics
from distlog.state.transactions.table import TransactionTable
from distlog.storage.log import Log

# Entry 1 is the no-op that every journal begins with; the default topic comes with it.
FIRST_INDEX = 1
# A restore or a recovery raises the term by this much.  Kafka's clients see the term as the leader
# epoch, and ignore a leader whose epoch is below an epoch that they have seen.  The old cluster may
# have held many elections after the checkpoint.  Epochs have 31 bits, which allows 20,000 jumps.
TERM_JUMP = 100_000
PROTECTED_ROW = b"\x01"


def is_of_earlier_history(term: int, current_term: int) -> bool:
    """Tell whether a restore or a recovery lies between a term and the current one."""
    return term > 0 and term // TERM_JUMP < current_term // TERM_JUMP


@dataclass(slots=True, eq=False)
class Run:
    """Accepted appends that become one batch.  They are from one entry, and to one partition."""

    partition: Partition
    next_offset: int
    blocks: list[Block] = field(default_factory=list)
    size: int = 0


class Trim(NamedTuple):
    """A move of a partition's start."""

    old_start_offset: int
    # One past the last deleted offset that had a record, as far as the state knows.
    records_end: int
    start_offset: int


class State:
    """All replicated tables.  Only the commands that `StateMachine` applies change them."""

    def __init__(
        self, topics: Topics, producers: ProducerTable, kafka_producers: KafkaProducerTable
    ) -> None:
        """Use `StateMachine.open`."""
        self.topic_table = topics
        self.write_buffers = topics.write_buffers
        self.producers = producers
        self.kafka_producers = kafka_producers
        self.groups = GroupTable()
        self.groups.eviction = eviction_at(FIRST_LEVEL)
        self.group_timings = TimingTable()
        self.queues = QueueTable()
        self.schemas = SchemaTable()
        self.shards = ShardTable()
        self.ownership = topics.ownership
        self.moves = MoveTable()
        self.gaps = GapTable()
        self.clock_steps = ClockStepTable()
        self.transactions = TransactionTable(self.groups, topics.by_id)
        # The access policy.  Each change replaces the whole object and notifies `policy_changed`.
        self.policy: Policy = NO_POLICY
        self.policy_changed: Listeners[[]] = Listeners()
        # Whether a node has had a policy file since an operator last opened the cluster.
        # Each change notifies `policy_changed`.
        self.is_protected = False
        # The users that log in with a password.
        # Each change of a user or credential notifies `users_changed`.
        self.users = UserTable()
        self.users_changed: Listeners[[]] = Listeners()
        # Each change notifies `quotas_changed`.
        self.quotas = QuotaTable()
        self.quotas_changed: Listeners[[]] = Listeners()
        self.topic_deleted: Listeners[[Topic]] = Listeners()
        # Called with the id of a partition whose start has moved.
        self.trimmed: Listeners[[int, Trim]] = Listeners()
        # The cluster level, which determines the parts of the format that members may write.
        # Raising it notifies `level_raised`.
        self.level = FIRST_LEVEL
        self.level_raised: Listeners[[]] = Listeners()
        # The state reflects all entries up to and including this one.
        self.last_applied_index = FIRST_INDEX
        self.last_applied_term = 0
        # Totals of the appends since this state was opened, including those replayed from the
        # journal.
        self.appended_batch_count = 0
        self.appended_record_count = 0
        self.appended_size = 0
        # The same total for all commands.
        self.command_count = 0
        # The leader's time in the entry that is being applied.
        self.entry_ms = 0
        # The number of the current command within that entry.  Appends do not update it.
        self.command_number = 0
        # The entry's unwritten batches, by partition id.
        self.runs: dict[int, Run] = {}
        # How many log ids the entry has assigned.
        self._id_count = 0

    # --- Lookups ---------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """Replicated time: the highest timestamp of any entry so far."""
        return self.producers.now_ms

    def topics(self) -> Collection[Topic]:
        """Return every topic, in the order of their creation.  The collection is a live view."""
        return self.topic_table.by_id.values()

    def partitions(self) -> Collection[Partition]:
        """Return the partitions that this shard stores, in the order of their creation.

        The collection is a live view.
        """
        return self.topic_table.partitions.values()

    def logs(self) -> Mapping[int, Log]:
        """Return every log, hidden or not, by its id.  The mapping is a live view."""
        return self.topic_table.logs

    @property
    def partitions_seen(self) -> tuple[int, int, int]:
        """A value that changes whenever the set of partitions, an owner or a log's id changes."""
        partitions = self.topic_table.partitions_by_name
        newest = next(reversed(partitions.values()), None)
        newest_id = 0 if newest is None else newest.partition_id
        return len(partitions), newest_id, self.topic_table.relocation_count

    @property
    def archived_count(self) -> int:
        """The number of archived segments of all partitions."""
        return self.topic_table.archived_count

    def topic_by_id(self, topic_id: int) -> Topic | None:
        return self.topic_table.by_id.get(topic_id)

    def topic_by_name(self, name: str) -> Topic | None:
        return self.topic_table.by_name.get(name)

    def partition_by_id(self, partition_id: int) -> Partition | None:
        """Return a partition that this shard stores.  For None, `not_found` has the error."""
        return self.topic_table.partitions.get(partition_id)

    def partition_by_log(self, log_id: int) -> Partition | None:
        """Return the partition whose own log has this id."""
        return self.topic_table.partitions_by_log.get(log_id)

    def partition_by_name(self, name: TopicPartition) -> Partition | ForeignPartition | None:
        return self.topic_table.partitions_by_name.get(name)

    def stable_offset(self, partition: Partition) -> int:
        """Return a partition's last stable offset.

        That is the first offset of any open transaction, or else the high watermark.
        """
        first = self.transactions.partitions.first_open(partition.partition_id)
        if first is None:
            return partition.log.next_offset
        # A trim may pass an open transaction.
        return max(first, partition.uncleaned_offset)

    def readable_end(self, partition: Partition, *, committed: bool) -> int:
        """Return where a partition ends for a reader.

        For a reader of only `committed` records, the partition ends at the stable offset.
        """
        return self.stable_offset(partition) if committed else partition.log.next_offset

    @property
    def has_access_control(self) -> bool:
        """Tell whether there is any rule or user, or a policy file protects the cluster."""
        return bool(self.policy.rules or len(self.users) or self.is_protected)

    def protection_rows(self) -> list[bytes]:
        return [PROTECTED_ROW] if self.is_protected else []

    def restore_protection(self, rows: Sequence[bytes]) -> None:
        """Restore the result of `protection_rows`.  Raises ValueError."""
        if list(rows) not in ([], [PROTECTED_ROW]):
            raise ValueError("an unknown row")
        self.is_protected = bool(rows)

    def not_found(
        self, topic_or_partition_id: int
    ) -> TopicNotFound | WrongShard | ShardUnavailable:
        if foreign := self.topic_table.foreign.get(topic_or_partition_id):
            return foreign.refusal(self.shards.number)
        return TopicNotFound(self.topic_table.last_name(topic_or_partition_id))

    # --- Changes, for commands -------------------------------------------------------------------

    def new_ids(self, count: int) -> Sequence[int]:
        """Return ids for `count` new logs (ids.py)."""
        base = self.last_applied_index + (LOCAL_ID if self.shards.is_data_shard else 0)
        first = self._id_count
        self._id_count += count
        return [base + (number << PARTITION_ID_SHIFT) for number in range(first, first + count)]

    def set_level(self, level: int) -> None:
        self.level = level
        self.groups.eviction = eviction_at(level)
        self.kafka_producers.keeps_idle = level >= DORMANT_WINDOWS_LEVEL
        self.level_raised.notify()

    def trim(self, partition: Partition, start_offset: int) -> None:
        """Drop a partition's records before an offset, and the aborted ranges among them."""
        old_start_offset = partition.start_offset
        self.topic_table.trim(partition, start_offset, self.last_applied_index)
        if partition.start_offset > old_start_offset:
            aborted = self.transactions.partitions.aborted(partition.partition_id)
            end = aborted.run_start(start_offset) if aborted else start_offset
            self.add_gap(partition, end, start_offset)
            records_end = self.gaps.records_end(partition.partition_id, end)
            trim = Trim(old_start_offset, records_end, start_offset)
            self.trimmed.notify(partition.partition_id, trim)
        self.transactions.partitions.trimmed(partition.partition_id, partition.uncleaned_offset)

    def add_gap(self, partition: Partition, first: int, end: int) -> None:
        """Note that the offsets [first, end) of a partition have no records."""
        if self.level >= GAPS_LEVEL:
            self.gaps.add(partition.partition_id, first, end)

    def delete_topic(self, topic: Topic) -> None:
        """Delete a topic, and every row of any table that refers to the topic."""
        for partition in topic.partitions:
            self.transactions.partitions.deleted(partition.partition_id)
            self.gaps.take(partition.partition_id)
        self.transactions.staged.topic_deleted(topic.topic_id)
        self.queues.partitions_deleted({each.partition_id for each in topic.partitions})
        self._orphan_windows(topic)
        self.topic_table.delete(topic, self.last_applied_index)
        self.groups.topic_deleted(topic.topic_id)
        self.shards.tiered_ids.discard(topic.topic_id)
        self.topic_deleted.notify(topic)

    def _orphan_windows(self, topic: Topic) -> None:
        if self.level >= ORPHANS_LEVEL:
            names = {each.partition_id: each.name for each in topic.partitions}
            self.kafka_producers.deleted(names, now_ms=self.now_ms)


# --- The sections of the checkpoint --------------------------------------------------------------


class OnMove(Enum):
    """What a move of partitions does to the rows of a section.

    tests/simulation/moves/test_sections.py fills every section, and checks its declaration.
    """

    # The rows hold state of partitions, which travels in their handovers (moves/handover.py).
    CARRIED = auto()
    # A partition does not move while it has a row (moves/refusals.py).
    BLOCKS = auto()
    # The controller owns the rows, wherever the partitions are.
    CENTRAL = auto()
    # The rows are cluster metadata, which every shard has already.
    EVERYWHERE = auto()
    # The rows describe the shard itself, and stay with it.
    LOCAL = auto()
    # The rows record the shards, the owners and the move itself.  No other table may declare this.
    BOOKKEEPING = auto()


class Section(NamedTuple):
    """How a checkpoint stores a table: as rows of bytes, in one section for each of `kinds`.

    A section without rows is left out, and a node that finds an unknown section does not start.
    So a table must stay empty until the cluster has the level that introduced the table.
    """

    # The number of each kind, and what a move does to its rows.
    kinds: Mapping[int, OnMove]
    # For error messages.
    name: str
    # Returns the rows of each kind.  The function runs on the event loop, and a worker then reads
    # the lists, so the lists must be copies.
    capture: Callable[[State], Sequence[Sequence[bytes]]]
    # Returns the method that fills the empty table.
    # That method takes the rows of each kind, and raises struct.error or ValueError.
    restorer: Callable[[State], Callable[..., None]]
    # After a restore or a recovery: makes every id, epoch and lock invalid that clients may hold
    # from the lost history (cluster/snapshot/new_history.py).  It also gets a random salt.
    on_new_history: Callable[[State, int], None]


def _keep_rows(_state: State, _salt: int) -> None:
    """Change nothing: the rows are as valid in a new history as in the old one."""


def _remove_members(state: State, _salt: int) -> None:
    for name in state.groups.names():
        state.groups.remove_members(name, state.now_ms)


def _fence_transactional_ids(state: State, _salt: int) -> None:
    if state.shards.is_controller:
        # Each id gets the epoch above the highest.  One lost commit could reach the next epoch.
        state.transactions.fence_all()


def _skip_lost_epochs(state: State, _salt: int) -> None:
    """Let new topics begin above the leader epochs of the lost history's topics."""
    table = state.ownership
    if state.shards.is_controller and table.highest_epoch:
        table.highest_epoch = leader_epoch(TERM_JUMP, table.highest_epoch)
        # The next reports then count as first ones, and publish the highest epoch.
        table.terms.clear()


def _fence_parked(state: State, salt: int) -> None:
    """Fence the producers whose windows a move has taken out of their table."""
    for parked in state.topic_table.parked.values():
        if parked.handover is not None:
            windows = tuple(fenced_window_row(each, salt) for each in parked.handover.windows)
            parked.handover = replace(parked.handover, windows=windows)


# The kinds of the sections.  Offline commands and backups read some of them, too.
GROUPS = 1
COMMITTED_OFFSETS = 2
USERS = 4
TOPIC_SETTINGS = 5
OFFSET_LIFETIME = 6
TOMBSTONES = 10
ARCHIVES = 16
QUEUES = 17
QUEUE_POSITIONS = 18
QUOTAS = 19
GROUP_TIMINGS = 23
SHARD_TABLE = 24
METADATA_LOGS = 25
QUEUE_TOPICS = 26
OWNERSHIP = 27
PARKED = 29
MOVE_TABLE = 30
GAPS = 31
MIRROR_MARKS = 33
PROTECTION = 35
CLOCK_STEPS = 37
SCHEMA_SECTIONS = range(20, 23)
TRANSACTION_SECTIONS = range(11, 16)
TRANSACTIONS, OPEN_RANGES, ABORTED_RANGES, STAGED_OFFSETS, PARTICIPANT_LISTS = TRANSACTION_SECTIONS

# In the order of the file, which is also the order of restoring.
# Kinds 9 and 28, the hidden logs and the log ids, belong to checkpoint.py.
SECTIONS = (
    Section(
        {GROUPS: OnMove.CENTRAL, COMMITTED_OFFSETS: OnMove.CENTRAL},
        "consumer groups",
        capture=lambda state: state.groups.capture(),
        restorer=lambda state: state.groups.restore,
        on_new_history=_remove_members,
    ),
    Section(
        {USERS: OnMove.EVERYWHERE},
        "users",
        capture=lambda state: [state.users.rows()],
        restorer=lambda state: state.users.restore,
        on_new_history=_keep_rows,
    ),
    Section(
        {TOPIC_SETTINGS: OnMove.EVERYWHERE},
        "settings of topics",
        capture=lambda state: [state.topic_table.settings_rows()],
        restorer=lambda state: state.topic_table.restore_settings,
        on_new_history=_keep_rows,
    ),
    Section(
        {OFFSET_LIFETIME: OnMove.CENTRAL},
        "lifetime of offsets",
        capture=lambda state: [state.groups.setting_rows()],
        restorer=lambda state: state.groups.restore_settings,
        on_new_history=_keep_rows,
    ),
    Section(
        {TOMBSTONES: OnMove.CARRIED},
        "tombstones",
        capture=lambda state: [state.topic_table.tombstone_rows()],
        restorer=lambda state: state.topic_table.restore_tombstones,
        on_new_history=_keep_rows,
    ),
    Section(
        {ARCHIVES: OnMove.BLOCKS},
        "archives",
        capture=lambda state: [encode_archives(state.topic_table.archives())],
        restorer=lambda state: state.topic_table.restore_archives,
        on_new_history=_keep_rows,
    ),
    Section(
        {
            # A data shard copies an open transaction from the controller when it first needs it.
            TRANSACTIONS: OnMove.CENTRAL,
            OPEN_RANGES: OnMove.BLOCKS,
            ABORTED_RANGES: OnMove.CARRIED,
            STAGED_OFFSETS: OnMove.CENTRAL,
            PARTICIPANT_LISTS: OnMove.CENTRAL,
        },
        "transactions",
        capture=lambda state: state.transactions.capture(),
        restorer=lambda state: state.transactions.restore,
        on_new_history=_fence_transactional_ids,
    ),
    Section(
        # Every shard has a queue's settings, but its row also lists the ranges of dead letters.
        {QUEUES: OnMove.CARRIED, QUEUE_POSITIONS: OnMove.CARRIED},
        "queues",
        capture=lambda state: state.queues.capture(),
        restorer=lambda state: state.queues.restore,
        on_new_history=_keep_rows,
    ),
    Section(
        {QUOTAS: OnMove.EVERYWHERE},
        "quotas",
        capture=lambda state: [state.quotas.rows()],
        restorer=lambda state: state.quotas.restore,
        on_new_history=_keep_rows,
    ),
    Section(
        dict.fromkeys(SCHEMA_SECTIONS, OnMove.EVERYWHERE),
        "schemas",
        capture=lambda state: state.schemas.capture(),
        restorer=lambda state: state.schemas.restore,
        # The registry skips ids when it sees the jump of the term.
        on_new_history=_keep_rows,
    ),
    Section(
        {GROUP_TIMINGS: OnMove.CENTRAL},
        "settings of consumer groups",
        capture=lambda state: [state.group_timings.rows()],
        restorer=lambda state: state.group_timings.restore,
        on_new_history=_keep_rows,
    ),
    Section(
        {SHARD_TABLE: OnMove.BOOKKEEPING, METADATA_LOGS: OnMove.BOOKKEEPING},
        "shards",
        capture=lambda state: state.shards.capture(),
        restorer=lambda state: state.shards.restore,
        # `distlog shard replace` repairs this table, and that of moves.
        on_new_history=_keep_rows,
    ),
    Section(
        {QUEUE_TOPICS: OnMove.EVERYWHERE},
        "topics of queues",
        capture=lambda state: [state.queues.start_rows()],
        restorer=lambda state: state.queues.restore_starts,
        on_new_history=_keep_rows,
    ),
    Section(
        {OWNERSHIP: OnMove.BOOKKEEPING},
        "owners of partitions",
        capture=lambda state: [state.ownership.capture()],
        restorer=lambda state: state.topic_table.restore_ownership,
        on_new_history=_skip_lost_epochs,
    ),
    Section(
        {PARKED: OnMove.BOOKKEEPING},
        "parked partitions",
        capture=lambda state: [state.topic_table.parked_rows()],
        restorer=lambda state: state.topic_table.restore_parked,
        on_new_history=_fence_parked,
    ),
    Section(
        {MOVE_TABLE: OnMove.BOOKKEEPING},
        "moves",
        capture=lambda state: [state.moves.capture()],
        restorer=lambda state: state.moves.restore,
        on_new_history=_keep_rows,
    ),
    Section(
        {GAPS: OnMove.CARRIED},
        "gaps",
        capture=lambda state: [state.gaps.rows()],
        restorer=lambda state: state.gaps.restore,
        on_new_history=_keep_rows,
    ),
    Section(
        {MIRROR_MARKS: OnMove.CENTRAL},
        "marks of mirrored groups",
        capture=lambda state: [state.groups.mark_rows()],
        restorer=lambda state: state.groups.restore_marks,
        on_new_history=_keep_rows,
    ),
    Section(
        {PROTECTION: OnMove.EVERYWHERE},
        "protection by a policy file",
        capture=lambda state: [state.protection_rows()],
        restorer=lambda state: state.restore_protection,
        on_new_history=_keep_rows,
    ),
    Section(
        {CLOCK_STEPS: OnMove.LOCAL},
        "steps of clocks",
        capture=lambda state: [state.clock_steps.rows()],
        restorer=lambda state: state.clock_steps.restore,
        on_new_history=_keep_rows,
    ),
)
