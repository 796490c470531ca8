"""Brings a shard's logs in line with the newest move and the ownership table.

The result depends only on the present state, not on the records that led to it.  So a shard that
has missed phases, and gets an image instead, needs no other code.
"""

from __future__ import annotations

from distlog.state.moves import handover
from distlog.state.moves.refusals import seal_obstacle
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import Move, MovePhase
from distlog.state.tables import State
from distlog.state.topics import Parked


def follow(state: State) -> None:
    """Call it after the move, the ownership table, or the digest of a copy has changed."""
    move = state.moves.last
    if move is None and not state.ownership.rows and not state.topic_table.parked:
        return
    _park_stale(state)
    if move is not None and move.source == state.shards.number:
        _follow_as_source(state, move)
    if move is not None and move.target == state.shards.number:
        _follow_as_target(state, move)
    _settle_leftovers(state)


def parked_by(state: State, move: Move) -> list[Parked]:
    """Return the partitions that a move has parked on this shard."""
    return [each for each in state.topic_table.parked.values() if each.move_id == move.move_id]


def _park_stale(state: State) -> None:
    """Hide the partitions that have left in a history which this shard has lost."""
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


def _follow_as_source(state: State, move: Move) -> None:
    match move.phase:
        case MovePhase.SEALED:
            _seal(state, move)
        case MovePhase.COMMITTED:
            pass
        case MovePhase.DONE:
            state.topic_table.delete_parked(parked_by(state, move), state.last_applied_index)
        case _:
            state.moves.digest = 0
            _unseal(state, parked_by(state, move))


def _seal(state: State, move: Move) -> None:
    if state.moves.digest or seal_obstacle(state, move):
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
    handover.serve(state, [each for each in sealed if each.cause is Parking.SEALED])


def _follow_as_target(state: State, move: Move) -> None:
    table = state.moves
    if move.ownership is not None and table.digest == move.digest and not table.is_activated:
        table.is_activated = True
        handover.serve(state, parked_by(state, move))


def _settle_leftovers(state: State) -> None:
    """Handle the parked partitions of moves that no longer run."""
    running = state.moves.running
    left = [
        each
        for each in state.topic_table.parked.values()
        if running is None or each.move_id != running.move_id
    ]
    _unseal(state, [each for each in left if each.cause is Parking.SEALED])
    # The incomplete copy of an owner may be all that remains of its partition.
    unwanted = [
        each
        for each in left
        if each.cause is Parking.INCOMING and each.partition.shard != state.shards.number
    ]
    state.topic_table.delete_parked(unwanted, state.last_applied_index)
