"""The state machine of a move, on the controller.  The package's docstring draws it."""

from typing import Any

from msgspec.structs import replace

from distlog.base.levels import SHRINKING_MOVES_LEVEL
from distlog.errors import DistlogError, InvalidRequest, ShardUnavailable
from distlog.state.metadata.changes import apply_change
from distlog.state.metadata.queue_metadata import FROM_BEGINNING, topics_of
from distlog.state.moves.following import follow
from distlog.state.moves.refusals import TIERED, is_moving, refusal_text
from distlog.state.shards.records import DropTopic, Move, MovePhase
from distlog.state.shards.table import MOVES
from distlog.state.tables import State
from distlog.state.topics import Topic

COPYING, QUIESCING, SEALED, COMMITTED, DONE, WAITING, CANCELLED = MovePhase

# The phases that a leader may propose after each phase.  A phase repeats when the settings change.
NEXT_PHASES = {
    COPYING: (COPYING, QUIESCING, CANCELLED),
    QUIESCING: (QUIESCING, SEALED, COPYING, WAITING, CANCELLED),
    SEALED: (COMMITTED, COPYING, WAITING, CANCELLED),
    COMMITTED: (DONE,),
    WAITING: (COPYING, CANCELLED),
    DONE: (),
    CANCELLED: (),
}
RETRY_DELAY_S = 0.1


def next_step(state: State) -> int:
    return 1 if state.moves.last is None else state.moves.last.step + 1


def advanced(move: Move, phase: MovePhase, **changes: Any) -> Move:
    """Return the next step of a move."""
    return replace(move, step=move.step + 1, phase=phase, **changes)


def check_transition(state: State, move: Move) -> DistlogError | None:
    """Return an error unless `move` begins a move, or is the next step of the running one."""
    last = state.moves.last
    if move.step != next_step(state):
        problem = "the move has just changed"
        return ShardUnavailable(problem, RETRY_DELAY_S, shard=state.shards.number)
    if (move.ownership is not None) != (move.phase in (COMMITTED, DONE)):
        return InvalidRequest("move", "only the commit changes the owner")
    if last is None or last.move_id != move.move_id:
        return check_idle(state) or _check_begin(state, move) or _check_logs(state, move)
    if move.phase not in NEXT_PHASES[last.phase]:
        problem = f"it is {last.phase.name.lower()} already: see `distlog shard moves`"
        return InvalidRequest("move", problem)
    return _check_logs(state, move) if move.phase in (SEALED, COMMITTED) else None


def check_idle(state: State) -> InvalidRequest | None:
    if state.moves.running is None:
        return None
    problem = "one move runs at a time: wait for `distlog shard moves`, or add --cancel to that"
    return InvalidRequest("move", problem)


def check_target(state: State, target: int) -> InvalidRequest | None:
    if target not in state.shards.by_number:
        problem = (
            f"there is no shard {target}: start its nodes with --shard {target}, or choose from "
            "`distlog shard list`"
        )
        return InvalidRequest("target", problem)
    if target in state.moves.draining:
        problem = f"shard {target} is draining: first run `distlog shard drain {target} --undo`"
        return InvalidRequest("target", problem)
    return None


def _check_begin(state: State, move: Move) -> DistlogError | None:
    are_distinct = len(set(move.partition_ids)) == len(move.partition_ids)
    if move.phase is not COPYING or move.source == move.target or not are_distinct:
        return InvalidRequest("move", "it must begin by copying each partition to another shard")
    for partition_id in move.partition_ids:
        partition = state.topic_table.find(partition_id)
        if partition is None or partition.shard != move.source:
            return InvalidRequest("move", "its topics have changed: run the command again")
        if partition.topic.settings.tiering is not None:
            reason = TIERED.format(shard=move.source)
            return InvalidRequest("move", refusal_text(partition.topic.name, reason))
    return check_target(state, move.target)


def _check_logs(state: State, move: Move) -> ShardUnavailable | None:
    """Refuse a step that a shard would apply without the earlier changes of topics and queues."""
    for shard in (move.source, move.target):
        log = state.shards.metadata_logs.get(shard)
        if log is not None and log.is_full:
            problem = "too many metadata records wait for it"
            return ShardUnavailable(problem, RETRY_DELAY_S, shard=shard)
    return None


def publish(state: State, move: Move, *, is_forced: bool = True) -> None:
    """Make a step of a move take effect here, and tell the data shards.

    Args:
        is_forced: Source and target get the step even if their metadata logs are full.
    """
    if move.phase is SEALED:
        _store_topics_of_queues(state)
    apply_change(state, move)
    state.shards.announce(move, MOVES, awaited_by=(move.source, move.target), is_forced=is_forced)
    follow(state)


def _store_topics_of_queues(state: State) -> None:
    """Record which queues read the moving topics.

    For a topic on shard 0, only the queue's positions say so, and the seal removes the positions.
    """
    for queue in state.queues.by_name.values():
        for topic in topics_of(state, queue):
            if is_moving(state, topic):
                queue.starts.setdefault(topic.topic_id, FROM_BEGINNING)


def remove_topic(state: State, topic: Topic) -> None:
    """Take a topic out of an uncommitted move.  Call it before the topic is deleted."""
    move = state.moves.running
    if move is None or move.phase is COMMITTED:
        return
    deleted_ids = {each.partition_id for each in topic.partitions}
    kept_ids = tuple(each for each in move.partition_ids if each not in deleted_ids)
    if not kept_ids or state.level < SHRINKING_MOVES_LEVEL:
        publish(state, advanced(move, CANCELLED, problem=f"the topic {topic.name!r} was deleted"))
    elif move.phase is SEALED:
        # The source must seal again: the topic's handover may carry the fences of all producers.
        publish(state, advanced(move, QUIESCING, partition_ids=kept_ids))
    else:
        # Each step lists all partitions, so many deletions would overfill an absent shard's log.
        publish(state, advanced(move, move.phase, partition_ids=kept_ids), is_forced=False)


def delete_copies(state: State, topic: Topic) -> None:
    """Tell source and target of a topic's deletion, if their full metadata logs have left it out.

    An image deletes no topic with parked logs.  These logs would stay, and their shard would
    refuse a new topic of the same name.
    """
    move = state.moves.running
    if move is None or state.level < SHRINKING_MOVES_LEVEL:
        return
    for shard in (move.source, move.target):
        log = state.shards.metadata_logs.get(shard)
        if log is not None and log.needs_image and shard not in topic.shards:
            state.shards.send(shard, DropTopic(topic.topic_id), MOVES)
