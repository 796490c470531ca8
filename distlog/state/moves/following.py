"""Brings a shard's logs in line with the newest move and the ownership table.

The result depends only on the present state, not on the records that led to it.  So a shard that
has missed phases, and gets an image instead, needs no other code.  But an image deletes no sealed
log: after a recovery, that log may be the last copy.
"""

from distlog.state.image import Role
from distlog.state.moves import handover
from distlog.state.moves.refusals import seal_obstacle
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import Move, MovePhase, Revive
from distlog.state.tables import State
from distlog.state.topics import Parked


def follow(state: State, *, is_image: bool = False) -> None:
    """Call it after the move, the ownership table, or the digest of a copy has changed."""
    move = state.moves.last
    if move is None and not state.ownership.rows and not state.topic_table.parked:
        return
    _park_stale(state)
    if move is not None and move.source == state.shards.number:
        _follow_as_source(state, move, is_image=is_image)
    if move is not None and move.target == state.shards.number:
        _follow_as_target(state, move)
    _settle_leftovers(state)


def parked_by(state: State, move: Move) -> list[Parked]:
    """Return the partitions that a move has parked on this shard."""
    return [each for each in state.topic_table.parked.values() if each.move_id == move.move_id]


def is_whole(parked: Parked) -> bool:
    """Tell whether parked logs can be served.  Only their handover says what was aborted."""
    partition = parked.partition
    return (
        parked.handover is not None
        and parked.handover.next_offset == partition.log.next_offset
        and Role.CLEANING not in partition.hidden
    )


def revive(state: State, record: Revive) -> None:
    """Serve the partitions that `distlog shard replace` has decided on."""
    topics = state.topic_table
    offline_ids = {key for key, each in topics.foreign.items() if each.shard == state.shards.number}
    kept = [topics.parked.get(each) for each in record.kept_ids if each in offline_ids]
    revived = [each for each in kept if each is not None and is_whole(each)]
    empty_ids = [each for each in record.empty_ids if each in offline_ids]
    for partition_id, log_id in zip(empty_ids, state.new_ids(len(empty_ids)), strict=True):
        empty = topics.create_parked(
            partition_id, log_id, start_offset=0, move_id=0, raft_index=state.last_applied_index
        )
        revived.append(empty)
    _serve(state, revived)


def _serve(state: State, parked: list[Parked]) -> None:
    handover.serve(state, parked)
    # After a rollback, `distlog shard replace` lowers committed offsets to these ends.  No rollback
    # can change the records that a partition arrives with, so consumers need not repeat them.
    if (ends := state.shards.ends_at_no_op) is not None:
        for each in parked:
            ends[each.partition.partition_id] = each.partition.log.next_offset


def _park_stale(state: State) -> None:
    """Stop serving the partitions that have moved away without this shard's knowledge.

    A shard that was restored to a time before a move still has their old logs.
    """
    own = state.shards.number
    move = state.moves.running
    awaits_copy = move is not None and move.target == own and not state.moves.is_activated
    returning_ids = state.moves.moving_ids if awaits_copy else ()
    stale = [
        each
        for each in state.partitions()
        if each.shard != own or each.partition_id in returning_ids
    ]
    handover.park(state, stale, Parking.STALE)


def _follow_as_source(state: State, move: Move, *, is_image: bool) -> None:
    match move.phase:
        case MovePhase.SEALED:
            _seal(state, move)
        case MovePhase.COMMITTED:
            pass
        case MovePhase.DONE if not is_image:
            state.topic_table.delete_parked(parked_by(state, move), state.last_applied_index)
        case _:
            state.moves.digest = 0
            _unseal(state, parked_by(state, move))


def _seal(state: State, move: Move) -> None:
    if state.moves.has_seal or seal_obstacle(state, move):
        return
    partitions = [state.topic_table.partitions[each] for each in move.partition_ids]
    handovers = handover.park(state, partitions, Parking.SEALED, move.move_id)
    state.moves.digest = handover.digest_of(handovers)


def _unseal(state: State, sealed: list[Parked]) -> None:
    """Serve sealed partitions again, unless they have another owner by now."""
    for each in sealed:
        if each.partition.shard != state.shards.number:
            each.cause = Parking.STALE
            each.move_id = 0
    _serve(state, [each for each in sealed if each.cause is Parking.SEALED])


def _follow_as_target(state: State, move: Move) -> None:
    table = state.moves
    if move.ownership is not None and table.digest == move.digest and not table.is_activated:
        table.is_activated = True
        # A replacement may have given a partition to another shard since the commit.
        copies = parked_by(state, move)
        _serve(state, [each for each in copies if each.partition.shard == move.target])


def _settle_leftovers(state: State) -> None:
    """Handle the parked partitions of moves that no longer run."""
    running = state.moves.running
    left = [
        each
        for each in state.topic_table.parked.values()
        if running is None or each.move_id != running.move_id
    ]
    _unseal(state, [each for each in left if each.cause is Parking.SEALED])
    # An owner's copy stays until `revive` serves it, or replaces it.
    unwanted = [
        each
        for each in left
        if each.cause is Parking.INCOMING and each.partition.shard != state.shards.number
    ]
    state.topic_table.delete_parked(unwanted, state.last_applied_index)
