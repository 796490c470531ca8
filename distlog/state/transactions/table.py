"""The table of transactional ids: it fences producers, and begins and ends their transactions.

    open -> EMPTY -> begin -> OPEN -> end -> COMMITTED or ABORTED -> begin -> OPEN ...

A row keeps its outcome until the next transaction begins, so a producer that has lost the response
can ask again.
Each row is immutable bytes, which the checkpoint stores unchanged (docs/change/formats.md).

The network can delay a write until after its transaction has ended.  Such a write must not join the
next transaction, but Kafka's protocol does not number transactions.  With transaction.version=2
each end begins a new epoch, in which the late write is refused.  Other producers keep their epoch,
and add each partition and group before they write to it.  Their transactions refuse writes to any
partition or group that was not added.
"""

import struct
from collections import Counter, OrderedDict
from collections.abc import Collection, Container, Iterable, Iterator
from enum import IntEnum
from itertools import islice, takewhile
from typing import Any, NamedTuple

from distlog.errors import (
    DistlogError,
    InvalidRequest,
    Overloaded,
    ProducerFenced,
    TransactionNotFound,
    TransactionStateInvalid,
    causes,
)
from distlog.records.partitions import TopicPartition
from distlog.state.entry import ProducerStamp
from distlog.state.groups.stored import NAME, GroupTable
from distlog.state.recent_rows import used_since
from distlog.state.results import Done, ProducerOpened, Result, TransactionBegun
from distlog.state.transaction_commands import (
    NONE,
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    Participant,
    ProducerCommand,
    StageOffsets,
    TransactionalProducer,
)
from distlog.state.transactions.limits import LIMITS, TransactionLimits
from distlog.state.transactions.participants import Participants
from distlog.state.transactions.partitions import PartitionTransactions
from distlog.state.transactions.staged import StagedOffsets

# The highest epoch that a producer gets.
# Kafka's epochs have 15 bits, and the very highest epoch is reserved for a forced abort.
EPOCH_MAX = (1 << 15) - 2
# One command drops at most this many expired ids, so that no entry costs more than a few
# milliseconds.
EXPIRED_AT_ONCE_COUNT = 1000
# The fields of `Transaction` from `producer_id` to `previous_epoch`; then the transactional id.
# `has_list` and `has_new_epoch` are stored as bits in the byte of the state.
ROW_HEAD = struct.Struct("<qhiQBqqqh")
HAS_LIST = 0x40
HAS_NEW_EPOCH = 0x80
ABORTED_QUEUE = "aborted ranges in memory"


class TransactionState(IntEnum):
    """The state of an id's latest transaction."""

    # No transaction has begun in this epoch.
    EMPTY = 0
    OPEN = 1
    COMMITTED = 2
    ABORTED = 3


class Transaction(NamedTuple):
    """A transactional id with its producer and its latest transaction.

    Times are replicated, in milliseconds since the Unix epoch.
    """

    transactional_id: str
    producer_id: int
    epoch: int
    timeout_ms: int
    # Counts the transactions of this id from 1.
    number: int
    state: TransactionState
    began_ms: int
    used_ms: int
    # The instance that asked for this epoch, and may repeat its request.
    # NONE if a new instance or an operator began the epoch.
    previous_producer_id: int = NONE
    previous_epoch: int = NONE
    # The open transaction accepts only its participants.
    # Transactions that began below level 5 accept everything.
    has_list: bool = False
    # The end of the previous transaction began this epoch, so no transaction has ended in it.
    # False for EMPTY, and for a transaction without a list.
    has_new_epoch: bool = False

    @property
    def producer(self) -> TransactionalProducer:
        return TransactionalProducer(self.transactional_id, self.producer_id, self.epoch)

    @property
    def is_joinable(self) -> bool:
        """Tell whether a write of this epoch cannot be a late write of an ended transaction.

        Every write then belongs to the open transaction, or else to the next transaction.
        """
        return self.has_new_epoch or self.state is TransactionState.EMPTY


class TransactionTable:
    """All transactional ids, with the ranges, offsets and participants of their transactions."""

    def __init__(
        self, groups: GroupTable, topic_ids: Container[int], limits: TransactionLimits = LIMITS
    ) -> None:
        assert limits.open_count_max < limits.id_count_max, "a full table can evict an id"
        self._groups = groups
        self._topic_ids = topic_ids
        self.limits = limits
        # Each id is in one of these two mappings, in the order of its last change.
        # Idle ids are many, so they are kept as bytes.
        self._idle: OrderedDict[str, bytes] = OrderedDict()
        self._open: dict[str, Transaction] = {}
        # Producer id -> transactional id.
        self._ids: dict[int, str] = {}
        self.partitions = PartitionTransactions(limits)
        self.staged = StagedOffsets(limits)
        self.participants = Participants(limits)
        # Transactions that have ended since the state was opened: "committed", "aborted" by a
        # producer, and "forced" to abort.
        self.ended_counts: Counter[str] = Counter()

    def restore(self, *sections: Iterable[bytes]) -> None:
        """Fill an empty table from the result of `capture`.

        Raises struct.error or ValueError for invalid rows.
        """
        ids, open_ranges, aborted_ranges, staged, participants = sections
        for row in ids:
            self._put(_decode(row))
        self.partitions.restore(open_ranges, aborted_ranges)
        self.staged.restore(staged)
        self.participants.restore(participants)

    def capture(self) -> list[list[bytes]]:
        """Return the rows of the five sections of a checkpoint."""
        ids = [*self._idle.values(), *map(_encode, self._open.values())]
        return [ids, *self.partitions.capture(), self.staged.capture(), self.participants.capture()]

    # --- Lookups ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._ids)

    @property
    def open_count(self) -> int:
        return len(self._open)

    def share_used_since(self, since_ms: int) -> float:
        """Return the share of the limit of ids that the open and the recently used ones take."""
        idle = used_since(reversed(self._idle.values()), lambda row: _decode(row).used_ms, since_ms)
        return (len(self._open) + len(idle)) / self.limits.id_count_max

    def find(self, transactional_id: str) -> Transaction | None:
        row = self._idle.get(transactional_id)
        return self._open.get(transactional_id) if row is None else _decode(row)

    def by_producer(self, producer_id: int) -> Transaction | None:
        transactional_id = self._ids.get(producer_id)
        return None if transactional_id is None else self.find(transactional_id)

    def rows(self) -> Iterator[Transaction]:
        """Return all ids as they are now.

        The caller may yield to the event loop while it iterates.
        """
        idle = list(self._idle.values())
        opened = list(self._open.values())
        return (row for rows in (map(_decode, idle), opened) for row in rows)

    def open_rows(self) -> Collection[Transaction]:
        """Return the open transactions, the oldest first.  The collection is a live view."""
        return self._open.values()

    def expired(self, now_ms: int) -> Iterator[Transaction]:
        """Yield the ids that have been idle for too long, the oldest first."""
        oldest_ms = now_ms - self.limits.idle_ms_max
        return takewhile(lambda row: row.used_ms < oldest_ms, map(_decode, self._idle.values()))

    # --- Check -----------------------------------------------------------------------------------

    def check(self, command: ProducerCommand) -> DistlogError | None:
        """Return why a command is refused, or None.

        Only `apply` checks the state of the transaction, because an earlier attempt may still be in
        flight and change that state.
        """
        producer = command.producer
        if isinstance(command, EndTransaction) and command.new_producer_id != NONE:
            if _repeats_end(command, self.find(producer.transactional_id)):
                return None
            return self.check_producer(producer) or self._check_new_id(command.new_producer_id)
        if not isinstance(command, OpenTransactionalProducer):
            return self.check_producer(producer)
        name = producer.transactional_id
        limits = self.limits
        if not NAME.fullmatch(name) or len(name.encode()) > limits.id_size_max:
            problem = f"must be 1 to {limits.id_size_max} bytes of UTF-8 without control characters"
            return InvalidRequest("transactional_id", problem)
        if not 0 < command.timeout_ms <= limits.timeout_ms_max:
            return InvalidRequest(
                "timeout_ms",
                f"must be 1 to {limits.timeout_ms_max}",
                cause=causes.TRANSACTION_TIMEOUT_INVALID,
            )
        if refused := self._check_new_id(command.new_producer_id):
            return refused
        row = self.find(name)
        if row is None or producer.producer_id == NONE or _is_retry(row, producer):
            return None
        return None if row.producer == producer else ProducerFenced(row.producer_id, row.epoch)

    def _check_new_id(self, producer_id: int) -> DistlogError | None:
        if producer_id < 0 or producer_id in self._ids:
            return InvalidRequest("new_producer_id", "it is negative or in use")
        return None

    def check_producer(self, producer: TransactionalProducer) -> DistlogError | None:
        """Return an error unless this is the current instance of its transactional id."""
        row = self.find(producer.transactional_id)
        if row is None or not (row.producer_id == producer.producer_id or _is_retry(row, producer)):
            return TransactionNotFound(producer.transactional_id[: self.limits.id_size_max])
        if producer != row.producer or row.epoch > EPOCH_MAX:
            return ProducerFenced(row.producer_id, row.epoch)
        return None

    def check_append(
        self, stamp: ProducerStamp, partition_id: int, name: TopicPartition
    ) -> DistlogError | None:
        """Check the append of a Kafka producer, before the table of windows checks it.

        Each window has its own epoch.  So the windows alone would let a fenced producer write to
        any partition to which its successor has not written yet.
        """
        row = self.by_producer(stamp.producer_id)
        if row is None:
            return TransactionNotFound("") if stamp.is_transactional else None
        if stamp.epoch != row.epoch:
            return ProducerFenced(row.producer_id, row.epoch)
        if not stamp.is_transactional:
            return TransactionStateInvalid(row.transactional_id, "the batch is not transactional")
        refused = self._check_write(row, Participant(*name), may_join=stamp.may_join)
        return refused or self.partitions.check_append(partition_id, stamp.producer_id)

    def check_writes(
        self, producer: TransactionalProducer, targets: Iterable[Participant], *, may_join: bool
    ) -> DistlogError | None:
        """Return why a producer may not write to all of these partitions now, or None."""
        row = self.find(producer.transactional_id)
        refused = self.check_producer(producer)
        if refused or row is None:
            return refused
        refusals = (self._check_write(row, each, may_join=may_join) for each in targets)
        return next(filter(None, refusals), None)

    def _check_write(
        self, row: Transaction, target: Participant, *, may_join: bool
    ) -> DistlogError | None:
        if may_join and row.is_joinable:
            return self._check_begin(row)
        if row.has_list and target not in self.participants.of(row.producer_id):
            problem = "the open transaction has not added this partition or group"
            return TransactionStateInvalid(row.transactional_id, problem)
        return _check_open(row)

    def _check_begin(self, row: Transaction) -> DistlogError | None:
        if row.state is TransactionState.OPEN:
            return None
        limits = self.limits
        if len(self._open) >= limits.open_count_max:
            return Overloaded("open transactions", limits.open_count_max)
        if self.partitions.aborted_count >= limits.aborted_count_max:
            return Overloaded(ABORTED_QUEUE, limits.aborted_count_max)
        return None

    # --- Apply, after `check` has returned None --------------------------------------------------

    def apply(self, command: ProducerCommand, now_ms: int) -> Result:
        """Apply a command at the replicated time `now_ms`."""
        row = self.find(command.producer.transactional_id)
        if isinstance(command, OpenTransactionalProducer):
            return self._open_producer(command, row, now_ms)
        assert row is not None, "`check` has found the producer"
        match command:
            case BeginTransaction():
                return self._add(command, row, now_ms)
            case StageOffsets():
                return self._stage(command, row, now_ms) or Done()
            case EndTransaction():
                return self._end(command, row, now_ms)

    def appended(
        self, producer_id: int, partition_id: int, first: int, end: int, now_ms: int
    ) -> None:
        """Add the offsets [first, end) to a producer's transaction, and open it if necessary.

        `check_append` must have accepted the append.
        """
        transactional_id = self._ids[producer_id]
        if transactional_id not in self._open:
            self._begin(_decode(self._idle[transactional_id]), now_ms)
        self.partitions.appended(partition_id, producer_id, first, end)

    def _open_producer(
        self, command: OpenTransactionalProducer, row: Transaction | None, now_ms: int
    ) -> ProducerOpened:
        name, old_id, old_epoch = command.producer
        # Flink finds the ids that it has used by their epochs, so a new id must get epoch 0.
        producer_id = command.new_producer_id
        epoch = 0
        number = 0
        if row is None:
            if len(self) >= self.limits.id_count_max:
                least_recent = next(iter(self._idle.values()))
                self._drop(_decode(least_recent))
        elif _is_retry(row, command.producer):
            return ProducerOpened(row.producer_id, row.epoch)
        else:
            if row.state is TransactionState.OPEN:
                self._close(row, "aborted", now_ms)
            self._drop(row)
            number = row.number
            if row.epoch < EPOCH_MAX:
                producer_id = row.producer_id
                epoch = row.epoch + 1
        self._put(
            Transaction(
                transactional_id=name,
                producer_id=producer_id,
                epoch=epoch,
                timeout_ms=command.timeout_ms,
                number=number,
                state=TransactionState.EMPTY,
                began_ms=0,
                used_ms=now_ms,
                previous_producer_id=old_id,
                previous_epoch=old_epoch,
            )
        )
        return ProducerOpened(producer_id, epoch)

    def _add(self, command: BeginTransaction, row: Transaction, now_ms: int) -> Result:
        added = command.added or ()
        if refused := self._check_begin(row) or self.participants.check(row.producer_id, added):
            return refused
        row = self._begin(row, now_ms, has_list=command.added is not None)
        if row.has_list:
            self.participants.add(row.producer_id, added)
        return TransactionBegun(row.number)

    def _begin(self, row: Transaction, now_ms: int, *, has_list: bool = True) -> Transaction:
        """Open a transaction, unless one is open.  Return its row."""
        if row.state is not TransactionState.OPEN:
            row = row._replace(
                state=TransactionState.OPEN,
                number=row.number + 1,
                began_ms=now_ms,
                used_ms=now_ms,
                has_list=has_list,
                has_new_epoch=has_list and row.is_joinable,
            )
            self._put(row)
        return row

    def _stage(self, command: StageOffsets, row: Transaction, now_ms: int) -> DistlogError | None:
        # A topic may have been deleted since the command was proposed.
        offsets = [each for each in command.offsets if each.topic_id in self._topic_ids]
        # All checks happen now, so that the commit cannot fail.
        refused = (
            self._check_write(row, Participant(command.group), may_join=command.may_join)
            or self._groups.check_commit(
                command.group,
                command.member_id,
                command.generation,
                offsets,
                now_ms,
                is_transactional=True,
            )
            or self.staged.check(row.transactional_id, command.group, offsets)
        )
        if refused is None:
            self._begin(row, now_ms)
            self.staged.stage(row.transactional_id, command.group, offsets)
        return refused

    def _end(self, command: EndTransaction, row: Transaction, now_ms: int) -> Result:
        """End a transaction.  Return the producer's new epoch if the command asks for one."""
        state = TransactionState.COMMITTED if command.is_commit else TransactionState.ABORTED
        is_open = row.state is TransactionState.OPEN
        wants_epoch = command.new_producer_id != NONE
        number = command.forced_number or command.number or row.number
        if number != row.number or (command.forced_number and not is_open):
            return TransactionStateInvalid(row.transactional_id, "its transaction has ended")
        if command.producer != row.producer:
            return _outcome_of_retry(row, state)
        if is_open:
            outcome = "forced" if command.forced_number else state.name.lower()
            self._close(row, outcome, now_ms)
        elif wants_epoch and not command.is_commit:
            # The first write of the transaction may still be on its way, so even this abort needs a
            # new epoch.
            row = row._replace(began_ms=now_ms)
        elif row.state is state and not wants_epoch:
            return Done()
        else:
            return _not_open(row)
        self._drop(row)
        row = row._replace(state=state, used_ms=now_ms, has_list=False, has_new_epoch=wants_epoch)
        if wants_epoch:
            row = _in_next_epoch(row, command.new_producer_id)
        elif command.forced_number:
            # Without a new epoch, the producer's next batches would begin another transaction, and
            # the producer would commit only those batches.
            row = row._replace(epoch=row.epoch + 1, previous_producer_id=NONE, previous_epoch=NONE)
        self._put(row)
        return ProducerOpened(row.producer_id, row.epoch) if wants_epoch else Done()

    def _close(self, row: Transaction, outcome: str, now_ms: int) -> None:
        """End an open transaction in its partitions and groups."""
        is_commit = outcome == "committed"
        self.partitions.end(row.producer_id, is_commit=is_commit)
        self.participants.end(row.producer_id)
        for group, offsets in self.staged.end(row.transactional_id, is_commit=is_commit).items():
            self._groups.commit(group, offsets, now_ms)
        self.ended_counts[outcome] += 1

    def open_copy(self, row: Transaction, added: Iterable[Participant]) -> None:
        """On a data shard: store an open transaction of shard 0, with more partitions."""
        known = self.find(row.transactional_id)
        if known != row:
            if known is not None:
                # A recovery has lost the end of the earlier transaction.
                self.close_copy(known, is_commit=False)
            self._put(row)
        self.participants.add(row.producer_id, added)

    def close_copy(self, row: Transaction, *, is_commit: bool) -> None:
        """On a data shard: end a transaction in the partitions here, and forget it."""
        self.partitions.end(row.producer_id, is_commit=is_commit)
        self.participants.end(row.producer_id)
        self._drop(row)

    def fence_all(self) -> None:
        """Fence every producer, whatever its epoch.  The next instance gets a new producer id."""
        assert not self._open, "the caller aborts the open transactions first"
        for row in self.rows():
            self._put(
                row._replace(
                    epoch=EPOCH_MAX + 1,
                    previous_producer_id=NONE,
                    previous_epoch=NONE,
                    has_new_epoch=False,
                )
            )

    def expire(self, now_ms: int) -> None:
        """Drop some of the ids that have been idle for too long."""
        for row in list(islice(self.expired(now_ms), EXPIRED_AT_ONCE_COUNT)):
            self._drop(row)

    def _put(self, row: Transaction) -> None:
        name = row.transactional_id
        self._drop(row)
        self._ids[row.producer_id] = name
        if row.state is TransactionState.OPEN:
            self._open[name] = row
        else:
            self._idle[name] = _encode(row)

    def _drop(self, row: Transaction) -> None:
        self._ids.pop(row.producer_id, None)
        self._open.pop(row.transactional_id, None)
        self._idle.pop(row.transactional_id, None)


def _is_retry(row: Transaction, producer: TransactionalProducer) -> bool:
    previous = row.previous_producer_id, row.previous_epoch
    return producer.producer_id != NONE and (producer.producer_id, producer.epoch) == previous


def _repeats_end(command: EndTransaction, row: Transaction | None) -> bool:
    """Tell whether a command retries the end that began the present epoch.

    That end was the producer's own or a timeout's, and nothing has happened in the epoch since.
    """
    if row is None or command.forced_number or row.state is TransactionState.OPEN:
        return False
    return row.has_new_epoch and _is_retry(row, command.producer)


def _outcome_of_retry(row: Transaction, wanted: TransactionState) -> Result:
    return ProducerOpened(row.producer_id, row.epoch) if row.state is wanted else _not_open(row)


def _in_next_epoch(row: Transaction, new_producer_id: int) -> Transaction:
    row = row._replace(previous_producer_id=row.producer_id, previous_epoch=row.epoch)
    if row.epoch < EPOCH_MAX:
        return row._replace(epoch=row.epoch + 1)
    return row._replace(producer_id=new_producer_id, epoch=0)


def _check_open(row: Transaction) -> TransactionStateInvalid | None:
    return None if row.state is TransactionState.OPEN else _not_open(row)


def _not_open(row: Transaction) -> TransactionStateInvalid:
    problem = "no transaction is open"
    if row.state is not TransactionState.EMPTY:
        problem += f", and the last one was {row.state.name.lower()}"
    return TransactionStateInvalid(row.transactional_id, problem)


def _encode(row: Transaction) -> bytes:
    bits = int(row.state)
    if row.has_list:
        bits |= HAS_LIST
    if row.has_new_epoch:
        bits |= HAS_NEW_EPOCH
    head = ROW_HEAD.pack(
        row.producer_id,
        row.epoch,
        row.timeout_ms,
        row.number,
        bits,
        row.began_ms,
        row.used_ms,
        row.previous_producer_id,
        row.previous_epoch,
    )
    return head + row.transactional_id.encode()


def _decode(row: bytes) -> Transaction:
    fields: list[Any] = [row[ROW_HEAD.size :].decode(), *ROW_HEAD.unpack_from(row)]
    # The place of `state`, whose byte also holds the two flags.
    bits = fields[5]
    fields[5] = TransactionState(bits & ~(HAS_LIST | HAS_NEW_EPOCH))
    return Transaction._make((*fields, bool(bits & HAS_LIST), bool(bits & HAS_NEW_EPOCH)))
