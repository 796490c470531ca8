"""Repairs moves and moved partitions after a shard has lost history.

cluster/shards/moved_partitions.py decides, and kinds/replacing.py applies these steps.
"""

from distlog.base.shard_roles import CONTROLLER
from distlog.state.moves.following import revive
from distlog.state.moves.transitions import publish
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import (
    Count,
    Ownership,
    PutOwnership,
    Revive,
    ShardNumber,
    Stored,
    StoredMove,
)
from distlog.state.shards.table import MOVES, replaced_key
from distlog.state.tables import State
from distlog.state.topics import Parked


class Repair(Stored, frozen=True):
    """The part of a replacement that concerns moves."""

    # The plan holds only while this is the next step of any move.
    next_step: Count
    # The new rows of the ownership table, by partition id.
    rows: dict[Count, Ownership]
    # The step that cancels the running move.
    cancelled: StoredMove | None
    revivals: dict[ShardNumber, Revive]
    # By shard, as in `Registrant`.
    ends: dict[ShardNumber, dict[Count, Count]]


def publish_owners(state: State, repair: Repair) -> None:
    """Change the owners, and then cancel the move, so that its source knows whether to serve."""
    rows = tuple((key, each) for key, each in repair.rows.items() if state.topic_table.find(key))
    if rows:
        record = PutOwnership(rows, 0)
        state.topic_table.put_ownership(record)
        state.shards.announce(record, MOVES, awaited_by=repair.revivals, is_forced=True)
    if repair.cancelled is not None:
        publish(state, repair.cancelled)


def send_revivals(state: State, repair: Repair) -> None:
    """Let the owners serve.  Call it after the new groups have been sent their images."""
    for shard, record in repair.revivals.items():
        if shard == CONTROLLER:
            revive(state, record)
        else:
            state.shards.send(shard, record, replaced_key(shard))


def stale_copies(state: State) -> list[Parked]:
    """Return the logs that this shard hides, because their partitions have other owners."""
    return [
        each
        for each in state.topic_table.parked.values()
        if each.cause is Parking.STALE and each.partition.shard != state.shards.number
    ]


def offline_count(state: State) -> int:
    """Count the partitions that this shard owns, does not serve, and expects from no move."""
    if state.moves.last is None:
        return 0
    foreign = state.topic_table.foreign
    ids = (state.ownership.rows.keys() & foreign.keys()) - state.moves.moving_ids
    return len([each for each in ids if foreign[each].shard == state.shards.number])
