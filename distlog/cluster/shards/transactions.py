"""The calls between shards for Kafka's transactions (state/metadata/transaction_copies.py).

    data shard -- Join -----> shard 0         a batch has arrived, and no copy accepts it
    shard 0 ------- HeldBack --> data shard   an operator asks what transactions hold back

A copy may be out of date.  So only shard 0 gives a producer a final error.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import NamedTuple

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.forwarding import COUNT_MAX
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.gate import RETRY_DELAY_S
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.shards import Shards
from distlog.cluster.transactions.transaction_coordinator import HeldBack, TransactionCoordinator
from distlog.cluster.writes import Writes
from distlog.errors import (
    DistlogError,
    OutcomeUnknown,
    Overloaded,
    ProducerFenced,
    ShardUnavailable,
    TransactionNotFound,
    TransactionStateInvalid,
)
from distlog.records.partitions import TopicPartition
from distlog.state.metadata.transaction_copies import KEY_PREFIX, transaction_key
from distlog.state.transaction_commands import JoinTransaction, Participant, TransactionalProducer
from distlog.state.transactions.table import ABORTED_QUEUE, Transaction, TransactionState

JOIN_TIMEOUT_S = 3.0
# A Join waits for a metadata record.  So Joins may use only half of a link's calls, or they could
# block the poll that fetches that record.
JOIN_COUNT_MAX = COUNT_MAX // 2
HELD_BACK_TIMEOUT_S = 2.0
# A reply ends with the transaction that reaches this number of partitions.
HELD_BACK_COUNT_TARGET = 2000
# The errors of a copy, which must not reach a producer.
COPY_REFUSALS = (ProducerFenced, TransactionNotFound, TransactionStateInvalid)


class Join(NamedTuple):
    """The batches that wait at the calling shard."""

    producer: TransactionalProducer
    partitions: tuple[Participant, ...]
    may_join: bool


JOIN = Method("Join", Join, type(None))
# The request has the producer id and the number of each transaction.  The reply may cover only the
# first few transactions.
HELD_BACK = Method("HeldBack", list[tuple[int, int]], list[list[HeldBack]])


class Holdings(NamedTuple):
    """The partitions that a transaction holds back in all shards."""

    held: list[HeldBack]
    # The shards that have not applied the end yet, or do not answer about an open transaction.
    awaited_shards: list[int]


class ShardTransactions:
    """Both ends of these calls, on one node."""

    def __init__(
        self,
        attachment: Attachment,
        writes: Writes,
        shards: Shards,
        coordinator: TransactionCoordinator,
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._shards = shards
        self._coordinator = coordinator
        # The calls of Join that wait for shard 0.
        self._join_count = 0
        shards.links.serve(JOIN, self._answer_join)
        shards.links.serve(HELD_BACK, self._answer_held_back)

    # --- Batches ---------------------------------------------------------------------------------

    async def admit(
        self, producer: TransactionalProducer, names: Sequence[TopicPartition], *, may_join: bool
    ) -> None:
        """On a data shard, return when a producer's batches may be proposed.

        Raises the refusal of shard 0, or an error after which the producer sends the batches again.
        """
        self._attachment.require_leadership()
        partitions = tuple(map(Participant._make, names))
        if self._coordinator.table.check_writes(producer, partitions, may_join=may_join):
            await self._join(Join(producer, partitions, may_join))
        table = self._coordinator.table
        limit = table.limits.aborted_count_max
        is_first = not table.partitions.written_by(producer.producer_id)
        if is_first and table.partitions.aborted_count >= limit:
            raise Overloaded(ABORTED_QUEUE, limit)

    async def _join(self, join: Join) -> None:
        # A shard that applies no metadata would never get its copy of the transaction, and the
        # transaction could not even abort.  Such a shard may also have admitted the producer by
        # outdated rules.
        self._shards.require_current()
        if self._join_count >= JOIN_COUNT_MAX:
            raise Overloaded("transactions that wait for shard 0", JOIN_COUNT_MAX)
        self._join_count += 1
        try:
            await self._shards.links.call(CONTROLLER, JOIN, join, JOIN_TIMEOUT_S)
        except OutcomeUnknown as error:
            # The batches are not written, whatever shard 0 has done.
            raise ShardUnavailable(error.cause, RETRY_DELAY_S, shard=CONTROLLER) from None
        finally:
            self._join_count -= 1
        if not self._has_own_epoch(join.producer):
            # During the call, the producer may have given the batches up, and begun the next
            # transaction in the same epoch.  If it still wants them, it sends them again.
            raise copy_changed()

    def _has_own_epoch(self, producer: TransactionalProducer) -> bool:
        copy = self._coordinator.table.find(producer.transactional_id)
        return copy is not None and copy.producer == producer and copy.is_joinable

    async def _answer_join(self, origin: Origin, join: Join) -> None:
        """Return after the caller has opened its copy, or raise why its batches are refused."""
        command = JoinTransaction(join.producer, origin.shard, join.partitions, join.may_join)
        await self._writes.execute(lambda: command)

    # --- Descriptions, on the leader of shard 0 --------------------------------------------------

    def awaited(self, row: Transaction) -> list[int]:
        """Return the shards that have not applied the end of an id's last transaction."""
        if row.state is TransactionState.OPEN or not self._shards.is_sharded:
            return []
        return sorted(self._shards.awaited(transaction_key(row.transactional_id)))

    def ending_rows(self) -> list[Transaction]:
        """Return the transactions that have ended, but still hold readers back on some shard."""
        metadata_logs = self._attachment.state.shards.metadata_logs.values()
        keys = {key for each in metadata_logs for key in each.awaited if key.startswith(KEY_PREFIX)}
        rows = (self._coordinator.table.find(key.removeprefix(KEY_PREFIX)) for key in sorted(keys))
        return [row for row in rows if row is not None and self.awaited(row)]

    async def holdings(self, rows: Collection[Transaction]) -> dict[Transaction, Holdings]:
        """Return what these transactions hold back on the data shards."""
        found = {row: Holdings([], self.awaited(row)) for row in rows}
        if not self._shards.is_sharded:
            return found
        by_shard = defaultdict(list)
        for row in rows:
            for shard in self._coordinator.table.participants.shards_of(row.producer_id):
                by_shard[shard].append(row)
        shards = sorted(by_shard.keys() & self._attachment.state.shards.metadata_logs.keys())
        answers = await asyncio.gather(*(self._ask(each, by_shard[each]) for each in shards))
        for shard, answer in zip(shards, answers, strict=True):
            for position, row in enumerate(by_shard[shard]):
                if answer is None:
                    found[row].awaited_shards.append(shard)
                else:
                    found[row].held.extend(answer[position])
        return found

    async def _ask(self, shard: int, rows: Sequence[Transaction]) -> list[list[HeldBack]] | None:
        """Return the partitions of each transaction on a shard; None if it does not answer."""
        # DescribeTransactions asks once for each id, so waits for a leader would add up.
        if not self._shards.links.view(shard).leader_id:
            return None
        wanted = [(row.producer_id, row.number) for row in rows]
        found: list[list[HeldBack]] = []
        try:
            while rest := wanted[len(found) :]:
                page = await self._shards.links.call(shard, HELD_BACK, rest, HELD_BACK_TIMEOUT_S)
                found += page
        except DistlogError:
            return None
        return found

    async def _answer_held_back(
        self, _origin: Origin, wanted: list[tuple[int, int]]
    ) -> list[list[HeldBack]]:
        await self._attachment.replica.reads.wait()
        found = []
        count = 0
        for producer_id, number in wanted:
            copy = self._coordinator.table.by_producer(producer_id)
            found.append(self._coordinator.held_by(copy) if copy and copy.number == number else [])
            count += len(found[-1])
            if count >= HELD_BACK_COUNT_TARGET:
                break
        return found


def copy_changed() -> DistlogError:
    """Return an error that makes a producer send its batch again, so that shard 0 checks it."""
    return no_leader("this shard's copy of the transaction has just changed")
