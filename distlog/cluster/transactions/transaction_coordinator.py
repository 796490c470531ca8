"""Coordinates Kafka's transactions on the leader.

The coordinator proposes their commands, aborts them after a timeout, and keeps their tables small.
The replicated state decides everything (distlog/state/transactions).  The leader keeps only timers,
and the order of connections.

A client that gets no response sends its request again on a new connection.  The first copy may
arrive much later, during the next transaction, and Kafka's protocol does not say which transaction
a request belongs to.  The late copy would commit half of the next transaction, or abort it.  So the
leader refuses a request on a connection that is older than the last connection of its transactional
id, or older than the leader's term.  The end of a transaction that has its own epoch
(transaction.version=2) is exempt, because its epoch names the transaction.

Only shard 0 coordinates.  The leader of a data shard merely spills its own aborted ranges.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from random import Random
from typing import Any, NamedTuple

from distlog.base.runtime import Clock
from distlog.errors import DistlogError, TransactionNotFound, TransactionStateInvalid
from distlog.state.commands import Command, CommitOffsets
from distlog.state.kafka_producers import new_producer_id
from distlog.state.machine import StateMachine
from distlog.state.metadata.transaction_copies import transaction_key
from distlog.state.results import ProducerOpened, TransactionBegun
from distlog.state.transaction_commands import (
    NONE,
    BeginTransaction,
    EndTransaction,
    ExpireTransactionalIds,
    OpenTransactionalProducer,
    Participant,
    ProducerCommand,
    StageOffsets,
    TransactionalProducer,
)
from distlog.state.transactions.table import Transaction, TransactionState, TransactionTable

logger = logging.getLogger("distlog.consensus.transaction_coordinator")

# The interval between checks for timeouts, spills and expired ids.
# A transaction's timer starts at the first check after the transaction began.
CHECK_INTERVAL_S = 0.25
# One check proposes at most this many aborts, and this many spills.
ABORTS_AT_ONCE_COUNT = 1000
SPILLS_AT_ONCE_COUNT = 16
# The leader remembers this many connections.  At the limit it forgets all connections, and their
# clients connect again.
CONNECTION_COUNT_MAX = 200_000


class ConnectionOutdated(Exception):
    """A request may be the late copy of a request that its client has repeated.

    Nothing was written.  Close the connection.
    """


class HeldBack(NamedTuple):
    """A partition that an open transaction has written to.

    Readers of committed records stop at `first_offset`.
    """

    topic: str
    partition: int
    first_offset: int
    high_watermark: int


class TransactionCoordinator:
    """The transactions of one cluster, on one node."""

    def __init__(
        self,
        *,
        clock: Clock,
        state: Callable[[], StateMachine],
        random: Callable[[], Random],
        propose: Callable[[Command], asyncio.Future[Any]],
        execute: Callable[..., Awaitable[Any]],
        leading_term: Callable[[], int],
        delegate: Callable[[Command], Awaitable[int]],
    ) -> None:
        """Create the coordinator.  `GroupCoordinator` describes the other arguments.

        Args:
            state: Returns the state machine.  Raises NoLeader while this node has no state.
            delegate: Runs a command on the leader.
        """
        self._clock = clock
        self._state = state
        self._random = random
        self._propose = propose
        self._execute = execute
        self._leading_term = leading_term
        self._delegate = delegate
        # The last term in which this node led.
        self._term = 0
        # Connections are numbered from 1 as they are accepted.
        self._connection_count = 0
        # The connections up to this number are older than this term, or were forgotten.
        self._outdated = 0
        # The newest connection of each transactional id, by (id, whether it stages offsets).
        # Clients stage offsets on a separate connection.
        self._connections: dict[tuple[str, bool], int] = {}
        # (producer id, number) of each open transaction -> its deadline on the monotonic clock.
        self._deadlines: dict[tuple[int, int], float] = {}
        self._check_at_s = 0.0
        # The proposals of `tick` that have no result yet.
        # `tick` waits for these results, so that it proposes nothing twice.
        self._proposed: set[asyncio.Future[Any]] = set()
        # Transactions that this node has aborted after their timeout, since it started.
        self.timed_out_count = 0

    @property
    def table(self) -> TransactionTable:
        """The transactions as this node has applied them.

        Raises NoLeader while it has no state.
        """
        return self._state().transactions

    def is_outdated(self, connection: int) -> bool:
        """Tell whether a connection is older than the last term in which this node led."""
        return connection <= self._outdated

    def connected(self) -> int:
        """Return the number of a client's new connection."""
        self._connection_count += 1
        return self._connection_count

    def check_producer(self, producer: TransactionalProducer) -> None:
        """Raise unless this node leads and `producer` is the current instance of its id.

        Pass the error to `confirmed_refusal`.
        """
        self.lead()
        if refused := self.table.check_producer(producer):
            raise refused

    # --- Producers -------------------------------------------------------------------------------
    #
    # Each method raises ConnectionOutdated, the errors of `TransactionTable`, and as
    # `Writes.propose_append` and its future do.
    # This node has confirmed its leadership before it raises an error that depends on its state.

    async def open_producer(
        self, producer: TransactionalProducer, timeout_ms: int, connection: int
    ) -> ProducerOpened:
        """Open a new instance of a transactional producer, and return it.

        This aborts the open transaction of the id, and fences the id's earlier instances.
        """
        self.lead()
        command = OpenTransactionalProducer(producer, timeout_ms, new_producer_id(self._random()))
        opened: ProducerOpened = await self._run(command, connection)
        return opened

    async def begin(
        self, producer: TransactionalProducer, connection: int, added: Sequence[Participant]
    ) -> int:
        """Open a transaction, unless a transaction is open, and add partitions or groups to it.

        Return the number of the transaction.
        """
        self.lead()
        command = BeginTransaction(producer, tuple(added))
        row = self.table.find(producer.transactional_id)
        if row is not None and self._is_open_with(row, producer, added):
            # A deposed leader may answer this wrongly.
            # That is harmless, because every write is checked again.
            self._check_connection(command, connection)
            return row.number
        begun: TransactionBegun = await self._run(command, connection)
        return begun.number

    def _is_open_with(
        self, row: Transaction, producer: TransactionalProducer, added: Sequence[Participant]
    ) -> bool:
        """Tell whether `row` is an open transaction of `producer` that already covers `added`."""
        if row.producer != producer or row.state != TransactionState.OPEN:
            return False
        if self.table.participants.shards_of(row.producer_id):
            # The first attempt may have timed out while it waited for these shards.
            return False
        return not row.has_list or self.table.participants.of(row.producer_id) >= set(added)

    async def stage(
        self,
        producer: TransactionalProducer,
        commit: CommitOffsets,
        connection: int,
        *,
        may_join: bool = False,
    ) -> None:
        """Add offsets, which `GroupOffsets.check_offsets` has accepted, to the open transaction.

        Args:
            may_join: As in `ProducerStamp`.
        """
        self.lead()
        command = StageOffsets(
            producer, commit.group, commit.member_id, commit.generation, commit.offsets, may_join
        )
        await self._run(command, connection)

    async def end(self, producer: TransactionalProducer, connection: int, *, commit: bool) -> None:
        """Commit or abort the open transaction.

        A repeated call succeeds too, until the next transaction begins.
        """
        self.lead()
        await self._run(EndTransaction(producer, commit), connection)

    async def end_epoch(
        self, producer: TransactionalProducer, connection: int, *, commit: bool
    ) -> ProducerOpened:
        """As `end`, and return the producer's next epoch.

        An abort also succeeds if nothing is open, and after a timeout.
        """
        self.lead()
        command = EndTransaction(producer, commit, new_producer_id=new_producer_id(self._random()))
        opened: ProducerOpened = await self._run(command, connection)
        return opened

    async def end_by_leader(self, command: EndTransaction) -> None:
        """End a transaction from any node, even from a node that is stopping.

        The command names its transaction by number, so its connection needs no check.
        """
        assert command.number, "a late copy must not end a later transaction"
        try:
            self.lead()
        except DistlogError:
            await self._delegate(command)
        else:
            await self._execute(lambda: command)

    async def _run(self, command: ProducerCommand, connection: int) -> Any:
        def checked() -> Command:
            # This runs in the same step as the proposal, so the journal has the commands in the
            # order of these checks.
            if refused := self.table.check(command):
                raise refused
            if not self._ends_own_epoch(command):
                self._check_connection(command, connection)
            return command

        return await self._execute(checked)

    def _ends_own_epoch(self, command: ProducerCommand) -> bool:
        """Tell whether a command ends the only transaction of its epoch, and the epoch with it.

        A late copy of such a command cannot end another transaction.
        """
        if not isinstance(command, EndTransaction) or command.new_producer_id == NONE:
            return False
        row = self.table.find(command.producer.transactional_id)
        return row is not None and row.is_joinable

    def _check_connection(self, command: ProducerCommand, connection: int) -> None:
        if len(self._connections) >= CONNECTION_COUNT_MAX:
            self._forget_connections()
        key = command.producer.transactional_id, isinstance(command, StageOffsets)
        if self.is_outdated(connection) or connection < self._connections.get(key, 0):
            raise ConnectionOutdated
        self._connections[key] = connection

    def _forget_connections(self) -> None:
        self._connections = {}
        self._outdated = self._connection_count

    # --- Operators -------------------------------------------------------------------------------

    def age_ms(self, row: Transaction) -> int:
        """Return how long a transaction has been open by this node's clock; 0 if it is not open."""
        is_open = row.state is TransactionState.OPEN
        return max(0, self._clock.wall_ms() - row.began_ms) if is_open else 0

    def held_by(self, row: Transaction) -> list[HeldBack]:
        """Return the open transaction's partitions on this shard, sorted."""
        state = self._state()
        written = self.table.partitions.written_by(row.producer_id)
        return sorted(
            HeldBack(*partition.name, first, partition.log.next_offset)
            for partition_id, (first, _) in written.items()
            if (partition := state.partition_by_id(partition_id))
        )

    def windows(self) -> list[bytes]:
        """Return the rows of `KafkaProducerTable` as they are now, without the dormant ones."""
        state = self._state()
        return state.kafka_producers.active(state.now_ms)

    async def abort(
        self, transactional_id: str, check: Callable[[Transaction], None] = lambda _row: None
    ) -> None:
        """Abort the open transaction of an id, and fence its producer.

        `check` sees the transaction first, and may refuse the abort by raising.

        Raises TransactionNotFound, TransactionStateInvalid, and the errors of
        `Writes.propose_append` and its future.
        """

        def command() -> Command:
            row = self.table.find(transactional_id)
            if row is None:
                raise TransactionNotFound(transactional_id[: self.table.limits.id_size_max])
            if row.state is not TransactionState.OPEN:
                raise TransactionStateInvalid(transactional_id, "no transaction is open")
            check(row)
            return EndTransaction(row.producer, is_commit=False, forced_number=row.number)

        self.lead()
        await self._execute(command, transaction_key(transactional_id))
        logger.warning("an operator aborted a transaction transactional_id=%r", transactional_id)

    # --- Leading ---------------------------------------------------------------------------------

    def lead(self) -> None:
        """Raise unless this node is a ready leader."""
        self.elected(self._leading_term())

    def elected(self, term: int) -> None:
        """Note that this node leads in a term, though it may not be ready yet.

        In a new term, start all timers again.
        """
        if term != self._term:
            self._term = term
            self._deadlines = {}
            self._forget_connections()

    def tick(self) -> None:
        """Propose the aborts, spills and expiries that are due.

        Call it often while this node leads.
        """
        self.lead()
        now_s = self._clock.monotonic()
        table = self.table
        if now_s < self._check_at_s or self._proposed:
            return
        self._check_at_s = now_s + CHECK_INTERVAL_S
        # The deadlines use the monotonic clock.  Replicated time stands still in an idle cluster,
        # and after a leader with a wrong clock.
        known = self._deadlines
        self._deadlines = {}
        overdue = []
        for row in table.open_rows():
            key = row.producer_id, row.number
            deadline_s = known.get(key, now_s + row.timeout_ms / 1000)
            self._deadlines[key] = deadline_s
            if deadline_s <= now_s:
                overdue.append(row)
        for row in overdue[:ABORTS_AT_ONCE_COUNT]:
            self._propose_own(self._timeout_of(row), partial(self._timed_out, row))
        self._propose_spills()
        if next(table.expired(self._clock.wall_ms()), None):
            self._propose_own(ExpireTransactionalIds())

    def spill(self) -> None:
        """On a data shard, call this instead of `tick`."""
        now_s = self._clock.monotonic()
        if now_s >= self._check_at_s and not self._proposed:
            self._check_at_s = now_s + CHECK_INTERVAL_S
            self._propose_spills()

    def _propose_spills(self) -> None:
        for spill in list(islice(self.table.partitions.due_spills(), SPILLS_AT_ONCE_COUNT)):
            self._propose_own(spill)

    def _timeout_of(self, row: Transaction) -> EndTransaction:
        """Return the abort of an overdue transaction.

        The producer can take over the new epoch, and go on.
        """
        new_id = new_producer_id(self._random()) if row.has_list else NONE
        return EndTransaction(row.producer, False, row.number, new_id)

    def _propose_own(self, command: Command, applied: Callable[[], None] = lambda: None) -> None:
        """Propose a command that no client has sent, and call `applied` when it succeeds.

        If the command fails, a later check proposes it again.
        """
        try:
            proposed = self._propose(command)
        except DistlogError:
            return

        def on_done(done: asyncio.Future[Any]) -> None:
            self._proposed.discard(done)
            if done.exception() is None:
                applied()

        self._proposed.add(proposed)
        proposed.add_done_callback(on_done)

    def _timed_out(self, row: Transaction) -> None:
        self.timed_out_count += 1
        logger.warning(
            "aborted a transaction after its timeout: check its producer, or raise "
            "transaction.timeout.ms transactional_id=%r timeout_ms=%d",
            row.transactional_id,
            row.timeout_ms,
        )
