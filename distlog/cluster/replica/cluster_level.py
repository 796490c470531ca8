"""The cluster level: which parts of the replicated format the members may write.

A node stops when it applies a command that its version does not support.  So the leader proposes a newer kind of command only when every
member has reported support for it, and proposes `RaiseLevel` first.  The level never falls, and it rises only when a client uses a new
feature.  Until then every node can be downgraded.  Consumer groups work at level 3, but lose their offsets early there.  So their commands
raise the level to 4 as soon as all members support it.

    command -> check: a member is too old       -> UpgradeNeeded
                      a member has not reported -> wait for it and check again; UpgradeNeeded when the request's time is over
                      all members support it    -> RaiseLevel, then the command
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import NamedTuple

from distlog.cluster.raft.read_index import no_leader
from distlog.errors import UpgradeNeeded
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.security.policy import TRANSACTION, Action, Permission, Rule
from distlog.state.cleaning_commands import LARGE_OUTPUT_LEVEL, OLD_OUTPUT_SIZE_MAX, AppendCleaned
from distlog.state.commands import (
    ATOMIC_KAFKA_LEVEL,
    FIRST_LEVEL,
    GROUP_LIFETIME_LEVEL,
    MEMBER_EPOCHS_LEVEL,
    NEGATIVE_OFFSETS_LEVEL,
    OLD_SALT_SIZE_MIN,
    ORPHANS_LEVEL,
    PARTICIPANTS_LEVEL,
    SEALING_LEVEL,
    SHORT_SALTS_LEVEL,
    TOPIC_CONFIGS_LEVEL,
    TRANSACTIONS_LEVEL,
    AddPartitions,
    Append,
    Atomic,
    ChangePolicy,
    Command,
    CommitOffsets,
    CreateTopic,
    DeleteOffsets,
    DeleteTopic,
    ExpireGroups,
    OpenProducer,
    RemoveUser,
    SetOffsetLifetime,
    SetTopicSettings,
    SetUser,
    StoreGroup,
    TrimTopic,
)
from distlog.state.configs import SEGMENT_AGE
from distlog.state.machine import StateMachine
from distlog.state.settings import NO_SETTINGS
from distlog.state.transaction_commands import (
    NONE,
    BeginTransaction,
    EndTransaction,
    StageOffsets,
    TransactionCommand,
)

# A request waits this long for members that have not reported, which is less than the ports' timeouts, and looks again at this interval.
REPORT_WAIT_S, REPORT_POLL_S = 8.0, 0.05
# The wait ends this long before the client gives up, so that the client learns which members are missing.
ANSWER_TIME_S = 0.5
# Returns the seconds until the client of the running request gives up; None if they are unknown.
TIME_LEFT: ContextVar[Callable[[], float | None] | None] = ContextVar("time_left", default=None)


class Need(NamedTuple):
    """The cluster level that a command requires."""

    level: int
    # The feature that requires the level, worded as the start of a sentence.
    feature: str


NOTHING_NEW = Need(FIRST_LEVEL, "")
KAFKA_BATCHES = Need(2, "Kafka record batches")
KAFKA_PRODUCERS = Need(2, "Kafka producers")
NAMES_WITH_BLANKS = Need(2, "Subjects and roles with a space in their name")
PARTITIONS = Need(2, "Topics with several partitions")
GROUPS = Need(3, "Consumer groups")
CONDITIONS = Need(3, "Appends with an expected offset")
TOPIC_SETTINGS = Need(3, "Per-topic record limits and changes to segment limits")
TOPIC_CONFIGS = Need(TOPIC_CONFIGS_LEVEL, "Compaction and other new settings of topics")
NEWER_RULES = Need(3, "Rules for consumer groups, for the cluster alone, and to create topics")
TRANSACTION_RULES = Need(4, "Rules for transactional ids")
ATOMIC_WRITES = Need(TRANSACTIONS_LEVEL, "Transactions")
ATOMIC_KAFKA = Need(ATOMIC_KAFKA_LEVEL, "Batches for several partitions with an idempotency key")
USERS = Need(3, "Users with passwords")
SHORT_SALTS = Need(SHORT_SALTS_LEVEL, f"SCRAM salts of fewer than {OLD_SALT_SIZE_MIN} bytes")
LARGE_OUTPUT = Need(LARGE_OUTPUT_LEVEL, "Compacted records of more than 31 MiB")
GROUP_LIFETIME = Need(GROUP_LIFETIME_LEVEL, "Changes to the lifetime of committed offsets")
TRANSACTIONS = Need(TRANSACTIONS_LEVEL, "Kafka's transactions")
PARTICIPANTS = Need(PARTICIPANTS_LEVEL, "Transactions with transaction.version=2")
MEMBER_EPOCHS = Need(MEMBER_EPOCHS_LEVEL, "Groups with group.protocol=consumer")
NEGATIVE_OFFSETS = Need(NEGATIVE_OFFSETS_LEVEL, "Negative committed offsets")


def need_of(command: Command) -> Need:
    """Return the level that the cluster must have before `command` is applied."""
    match command:
        case Append():
            if command.expected_offset is not None:
                return CONDITIONS
            stamp = command.producer
            if command.block.attributes & ATTRIBUTE_KAFKA:
                return PARTICIPANTS if stamp is not None and stamp.may_join else KAFKA_BATCHES
            return KAFKA_PRODUCERS if stamp is not None and stamp.is_kafka else NOTHING_NEW
        case Atomic(appends) if any(each.producer and each.producer.is_kafka for each in appends):
            return ATOMIC_KAFKA
        case Atomic() | CommitOffsets(only_forward=True):
            return ATOMIC_WRITES
        case CommitOffsets(offsets=offsets):
            return NEGATIVE_OFFSETS if any(each.offset < 0 for each in offsets) else GROUPS
        case OpenProducer(is_kafka=True):
            return KAFKA_PRODUCERS
        case ChangePolicy(added=added) if any(map(_is_for_transactions, added)):
            return TRANSACTION_RULES
        case ChangePolicy(added=added) if any(map(_is_newer, added)):
            return NEWER_RULES
        case ChangePolicy(added=added) if any(" " in text for rule in added for text in rule.row):
            # Nodes of the first release would reject this change, while newer nodes apply it.
            return NAMES_WITH_BLANKS
        case SetTopicSettings(change=change):
            return TOPIC_CONFIGS if change.configs else TOPIC_SETTINGS
        case CreateTopic(settings=settings) if settings != NO_SETTINGS:
            return TOPIC_CONFIGS if settings.configs.pairs else TOPIC_SETTINGS
        case CreateTopic(partition_count=count) if count != 1:
            return PARTITIONS
        case AddPartitions():
            return PARTITIONS
        case StoreGroup(stored) if stored.has_epochs:
            return MEMBER_EPOCHS
        case StoreGroup() | DeleteOffsets():
            return GROUPS
        case ExpireGroups() | SetOffsetLifetime():
            return GROUP_LIFETIME
        case AppendCleaned(block=block) if block.size > OLD_OUTPUT_SIZE_MAX:
            return LARGE_OUTPUT
        case SetUser(user) if any(len(each.salt) < OLD_SALT_SIZE_MIN for each in user.credentials):
            return SHORT_SALTS
        case SetUser() | RemoveUser():
            return USERS
        case BeginTransaction(added=tuple()) | StageOffsets(may_join=True):
            return PARTICIPANTS
        case EndTransaction() if command.new_producer_id != NONE or command.number:
            return PARTICIPANTS
        case _:
            # A transactional append needs an open transaction, so the cluster has the level by then.
            return TRANSACTIONS if isinstance(command, TransactionCommand) else NOTHING_NEW


def _is_for_transactions(rule: Rule) -> bool:
    return isinstance(rule, Permission) and rule.topic.startswith(TRANSACTION)


def _is_newer(rule: Rule) -> bool:
    """Tell whether nodes below level 3 would reject a rule.  A resource with a colon is new: topic names have none."""
    return isinstance(rule, Permission) and (":" in rule.topic or rule.action == Action.CREATE)


class ClusterLevel:
    """The leader's view of the cluster level: the applied level, the proposed level, and the members that block a higher one."""

    def __init__(
        self, state_machine: StateMachine, lacking: Callable[[int], Sequence[str]]
    ) -> None:
        """lacking(level): returns the members that have not reported support for the level, each with the reason."""
        self._state_machine = state_machine
        self._lacking = lacking
        # The level that this node has proposed as leader, whether or not it is applied yet.
        self._proposed = FIRST_LEVEL
        # Until then, a member that has not reported is most likely still connecting.
        self._starting_until_s = asyncio.get_running_loop().time() + REPORT_WAIT_S

    @property
    def reached(self) -> int:
        """The level that holds for everything that is proposed from now on."""
        return max(self._state_machine.level, self._proposed)

    def missing(self, command: Command) -> int:
        """Return the level that must be reached before `command` is proposed; 0: it may be proposed now."""
        need = need_of(command)
        # These commands work at their own level, but better at a higher one.
        better = GROUP_LIFETIME_LEVEL if need is GROUPS else 0
        if isinstance(command, DeleteTopic) and self._state_machine.kafka_producers:
            better = ORPHANS_LEVEL
        if isinstance(command, TrimTopic):
            # Most clusters trim, and must still be able to go back to their old version.  So only a topic that asks for it counts.
            partition = self._state_machine.partition_by_id(command.partition_id)
            if partition is not None and partition.topic.settings.configs.get(SEGMENT_AGE):
                better = SEALING_LEVEL
        if self.reached < better and not self._lacking(better):
            return better
        return need.level if need.level > FIRST_LEVEL and need.level > self.reached else 0

    def check(self, command: Command) -> UpgradeNeeded | None:
        """Return an error if the cluster cannot reach the level that `command` needs; otherwise None."""
        missing = self.missing(command)
        nodes = self.lacking(missing) if missing else ""
        return UpgradeNeeded(need_of(command).feature, nodes) if nodes else None

    def lacking(self, level: int) -> str:
        """Return the members that block `level`, each with the reason in parentheses; "" if there are none."""
        return ", ".join(self._lacking(level))

    async def await_reports(self, nodes: str) -> bool:
        """Wait for the members in a result of `lacking`, within the time of the running request.  Tell whether they have reported.

        Returns False at once if one of them is known to be too old.  Raises NoLeader, after which all clients ask again, if the client
        has time for that, or if the request cannot wait and this node has only just started.
        """
        # Every release supports the first level, so only members that have not reported lack it.
        if nodes != self.lacking(FIRST_LEVEL):
            return False
        loop, left_s = asyncio.get_running_loop(), _time_left_s()
        end_s = loop.time() + (REPORT_WAIT_S if left_s is None else min(left_s, REPORT_WAIT_S))
        while nodes and loop.time() < end_s:
            await asyncio.sleep(REPORT_POLL_S)
            nodes = self.lacking(FIRST_LEVEL)
        if nodes and left_s is not None:
            is_early = left_s <= 0 and loop.time() < self._starting_until_s
            if is_early or left_s > REPORT_WAIT_S + 2 * ANSWER_TIME_S:
                raise no_leader(f"the first use of a feature waits for {nodes}")
        return not nodes

    def proposed(self, level: int) -> None:
        """Record that this node has proposed `RaiseLevel`, ahead of all waiting commands."""
        self._proposed = level

    def abandon(self) -> None:
        """Forget the proposed level: this node has lost leadership, so the proposal may be lost."""
        self._proposed = FIRST_LEVEL


def _time_left_s() -> float | None:
    """Return how long the running request may still wait; None if its client has named no limit."""
    time_left = TIME_LEFT.get()
    left_s = None if time_left is None else time_left()
    return None if left_s is None else left_s - ANSWER_TIME_S
