"""Describes the logs that a Raft group has, served or parked, for `distlog shard replace`."""

from collections.abc import Mapping

import msgspec

from distlog.state.moves.following import is_whole
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import Count
from distlog.state.tables import State


class HeldCopy(msgspec.Struct, array_like=True, frozen=True):
    """One group's logs of a partition."""

    # None if the group serves the logs.
    parking: Parking | None
    # False for an unfinished incoming copy.  Nobody can serve that, because it does not say which
    # records were aborted.
    is_whole: bool
    # The ownership epoch of the partition, as far as the group knows.
    epoch: Count
    start_offset: Count
    next_offset: Count
    # The *safe end*.  After a rollback, a group may give lost offsets to other records.  That has
    # not happened below this offset.
    safe_end: Count


class Holdings(msgspec.Struct, frozen=True):
    # By partition id.
    copies: dict[Count, HeldCopy] = {}
    term: Count = 0
    # The group's newest move with its step, and `MoveTable.digest`.
    move_id: Count = 0
    step: Count = 0
    digest: Count = 0


def holdings_of(state: State, safe_ends: Mapping[int, int] | None = None) -> Holdings:
    """Describe a group.  Only a group that may have been rolled back needs `safe_ends`."""
    copies = {}
    for partition in state.topic_table.partitions_by_log.values():
        parked = state.topic_table.parked.get(partition.partition_id)
        end = partition.log.next_offset
        copies[partition.partition_id] = HeldCopy(
            parking=None if parked is None else parked.cause,
            is_whole=parked is None or is_whole(parked),
            epoch=partition.ownership.epoch,
            start_offset=partition.start_offset,
            next_offset=end,
            safe_end=safe_ends.get(partition.partition_id, end) if safe_ends else end,
        )
    move = state.moves.last
    if move is None:
        return Holdings(copies, state.last_applied_term)
    return Holdings(copies, state.last_applied_term, move.move_id, move.step, state.moves.digest)
