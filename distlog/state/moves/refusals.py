"""Says what cannot move, and what a move forbids meanwhile.  Nothing here changes the state."""

import shlex
from collections.abc import Collection

from distlog.errors import InvalidRequest, ShardUnavailable
from distlog.state.moves.queue_refusals import queue_refusals
from distlog.state.shards.records import Move
from distlog.state.tables import State
from distlog.state.topics import CUTOVER_RETRY_DELAY_S, Topic

TIERED = (
    "it has tiering, or records in the object store: exchange the nodes of shard {shard} instead. "
    "Start each new node with that shard's flags and --join, never --bootstrap, and then run "
    "`distlog cluster remove OLD_NODE --shard {shard}`"
)
OFFLINE = "its shard has no log of a partition: see `distlog doctor`"
CANCEL_FIRST = "To change what moves, first run `distlog shard moves --cancel`"


def source_refusals(state: State, partition_ids: Collection[int], target: int) -> dict[str, str]:
    """On the source: return the reason and the remedy for each topic that cannot move."""
    refusals = {}
    for partition_id in partition_ids:
        partition = state.partition_by_id(partition_id)
        if partition is None:
            foreign = state.topic_table.foreign.get(partition_id)
            refusals[foreign.topic.name if foreign else f"id {partition_id}"] = OFFLINE
        elif partition.archive is not None or partition.topic.settings.tiering is not None:
            refusals[partition.topic.name] = TIERED.format(shard=state.shards.number)
    return refusals or queue_refusals(state, frozenset(partition_ids), target)


def refusal_text(topic: str, reason: str) -> str:
    return f"the topic {topic!r} cannot move, because {reason}"


def seal_obstacle(state: State, move: Move) -> str:
    """On the source: return why the partitions cannot be sealed now, or ""."""
    if name := open_transaction(state, move):
        return (
            f"the transaction {name!r} is open: pass a longer --wait, or run "
            f"`distlog transaction abort {shlex.quote(name)}`"
        )
    for topic, reason in source_refusals(state, move.partition_ids, move.target).items():
        return f"{refusal_text(topic, reason)}. {CANCEL_FIRST}"
    return ""


def open_transaction(state: State, move: Move) -> str:
    """On the source: name a transaction that the seal must wait for; "" if there is none."""
    for partition_id in move.partition_ids:
        for producer_id in state.transactions.partitions.open_in(partition_id):
            row = state.transactions.by_producer(producer_id)
            return row.transactional_id if row and row.transactional_id else str(producer_id)
    return ""


def check_quiesced_write(state: State, producer_id: int) -> ShardUnavailable | None:
    """Refuse a transaction's batch for a quiesced partition, unless the seal waits for its end.

    A transaction that has only added such a partition holds nothing here.  It joins the new owner.
    """
    written = state.transactions.partitions.written_by(producer_id)
    if not state.moves.quiesced_ids.isdisjoint(written):
        return None
    problem = "the partition is about to move, and takes no new transaction"
    return ShardUnavailable(problem, CUTOVER_RETRY_DELAY_S, shard=state.shards.number)


def is_moving(state: State, topic: Topic) -> bool:
    moving_ids = state.moves.moving_ids
    return bool(moving_ids) and any(each.partition_id in moving_ids for each in topic.partitions)


def check_not_moving(state: State, topic: Topic, change: str) -> InvalidRequest | None:
    if not is_moving(state, topic):
        return None
    problem = (
        f"{topic.name!r} cannot {change} while it moves: wait for the move, or run "
        "`distlog shard moves --cancel`"
    )
    return InvalidRequest("topic", problem)
