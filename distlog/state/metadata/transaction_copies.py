"""Keeps a copy of each open transaction on the data shards that it writes to.

    shard 0                                          data shard
    the transaction adds a partition   OpenCopy  ->  accepts the transaction's batches
    the transaction ends, in any way   CloseCopy ->  closes the ranges, and drops the copy

One command on shard 0 still decides the outcome.  No vote is needed: acknowledged records are
durable, and a data shard never ends a transaction by itself.

A producer must not learn of an end before the shards have closed their copies.  Otherwise its next
batches would join the old copies.  So it waits for the metadata records with its `transaction_key`.
"""

from collections.abc import Iterable, Mapping, Sequence

from distlog.base.shard_roles import CONTROLLER
from distlog.errors import DistlogError, ShardUnavailable
from distlog.records.partitions import TopicPartition
from distlog.state.results import Result
from distlog.state.shards.records import CloseCopy, OpenCopy
from distlog.state.tables import State
from distlog.state.transaction_commands import (
    GROUP,
    BeginTransaction,
    Participant,
    ProducerCommand,
)
from distlog.state.transactions.participants import shard_participant
from distlog.state.transactions.table import Transaction, TransactionState

KEY_PREFIX = "transaction "
RETRY_DELAY_S = 0.1


def transaction_key(transactional_id: str) -> str:
    """Return the key of a transaction's metadata records.  Its producer id can change."""
    return KEY_PREFIX + transactional_id


# --- Shard 0 -------------------------------------------------------------------------------------


def apply_and_publish(state: State, command: ProducerCommand) -> Result:
    """Apply a command as `TransactionTable.apply` does, and publish what follows from it."""
    if isinstance(command, BeginTransaction):
        return begin(state, command, by_data_shard(state, command.added or ()))
    table = state.transactions
    name = command.producer.transactional_id
    before = table.find(name)
    shards = [] if before is None else table.participants.shards_of(before.producer_id)
    result = table.apply(command, state.now_ms)
    after = table.find(name)
    if before and after and after.state is not TransactionState.OPEN:
        is_commit = after.state is TransactionState.COMMITTED
        record = CloseCopy(name, before.producer_id, before.number, is_commit)
        for shard in shards:
            state.shards.send(shard, record, transaction_key(name))
    return result


def by_data_shard(state: State, added: Iterable[Participant]) -> dict[int, list[Participant]]:
    """Return the partitions among `added` that data shards store."""
    found: dict[int, list[Participant]] = {}
    for each in added:
        if each.partition != GROUP:
            partition = state.partition_by_name(TopicPartition(*each))
            if partition is not None and partition.shard != CONTROLLER:
                found.setdefault(partition.shard, []).append(each)
    return found


def begin(
    state: State, command: BeginTransaction, foreign: Mapping[int, Sequence[Participant]]
) -> Result:
    """Apply a command, and tell each shard in `foreign` to accept batches for its partitions."""
    table = state.transactions
    for shard in foreign:
        log = state.shards.metadata_logs.get(shard)
        if log is None or log.is_full:
            problem = "it takes no new transactions until it has applied its metadata"
            return ShardUnavailable(problem=problem, retry_delay_s=RETRY_DELAY_S, shard=shard)
    result = table.apply(command, state.now_ms)
    row = table.find(command.producer.transactional_id)
    if isinstance(result, DistlogError) or row is None:
        return result
    # The names of partitions cannot tell later who has a copy, because topics may be deleted.
    table.participants.add(row.producer_id, map(shard_participant, foreign))
    for shard, partitions in foreign.items():
        record = OpenCopy(
            transactional_id=row.transactional_id,
            producer_id=row.producer_id,
            epoch=row.epoch,
            number=row.number,
            timeout_ms=row.timeout_ms,
            began_ms=row.began_ms,
            is_joinable=row.is_joinable,
            partitions=tuple(partitions),
        )
        state.shards.send(shard, record, transaction_key(row.transactional_id))
    return result


# --- The data shards -----------------------------------------------------------------------------


def open_copy(state: State, record: OpenCopy) -> None:
    row = Transaction(
        transactional_id=record.transactional_id,
        producer_id=record.producer_id,
        epoch=record.epoch,
        timeout_ms=record.timeout_ms,
        number=record.number,
        state=TransactionState.OPEN,
        began_ms=record.began_ms,
        used_ms=record.began_ms,
        has_list=True,
        has_new_epoch=record.is_joinable,
    )
    state.transactions.open_copy(row, map(Participant._make, record.partitions))
    # Between transactions, another writer may have used the id with an epoch that shard 0 never
    # gave out.  Its window would fence every later instance of the producer.
    for name in map(TopicPartition._make, record.partitions):
        if partition := state.partition_by_name(name):
            log_id = partition.partition_id
            state.kafka_producers.drop_above(record.producer_id, record.epoch, log_id, name)


def close_copy(state: State, record: CloseCopy) -> None:
    row = state.transactions.find(record.transactional_id)
    if row is not None and (row.producer_id, row.number) == (record.producer_id, record.number):
        state.transactions.close_copy(row, is_commit=record.is_commit)
