"""Decides what `distlog shard replace` does with moves, and with partitions that have moved.

    the move is not committed           it is cancelled if its source, its target or shard 0 is new
    the move is committed               it goes on, unless its target has lost the copy
    an owner does not serve its log     the shard with the best whole copy becomes the owner
    no shard has a whole copy           the partition is *missing*, and starts empty

Nothing here changes state.  state/moves/repair.py applies the result.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.shards.holdings import HeldCopy, Holdings, holdings_of
from distlog.cluster.shards.merging import ClusterMetadata, WaitingGroup
from distlog.state.moves.repair import Repair
from distlog.state.moves.transitions import advanced, next_step
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import Move, MovePhase, Ownership, PutOwnership, Revive
from distlog.state.tables import TERM_JUMP, State

# A move raises an ownership epoch by 1, and a repair by more.  So a copy that is at most one epoch
# behind has missed no repair, and is a prefix of the partition's current log.
REPAIR_EPOCH_STEP = 2


class MovedPartitions:
    """The decisions of one plan."""

    def __init__(
        self,
        state: State,
        own: ClusterMetadata,
        merged: ClusterMetadata | None,
        groups: Sequence[WaitingGroup],
        others: Mapping[int, Holdings],
    ) -> None:
        """Decide.

        Args:
            merged: The metadata for a new shard 0; None if only a data shard is replaced.
            others: By number, the holdings of those other data shards that have answered.
        """
        self._next_step = next_step(state)
        self._own = own
        self._metadata = merged or own
        # The cluster metadata as each Raft group knows it.
        self._views = [own, *(each.copy for each in groups)]
        self._holdings = {CONTROLLER: holdings_of(state), **others}
        self._holdings |= {each.number: each.request.holdings for each in groups}
        # The shards whose partitions this plan checks.
        self._checked = {each.number for each in groups}
        # The shards that may have other records than consumers have read at the same offsets.
        self._diverged = {each.number for each in groups if each.has_other_history(state)}
        if merged is not None:
            self._checked.add(CONTROLLER)
            if any(each.controller_epoch > own.controller_epoch for each in self._views):
                self._diverged.add(CONTROLLER)
        self._has_divergence = bool(self._diverged) or _hides_replacement(state, groups)
        self._without_safe_ends = {each.number for each in groups if each.lacks_safe_ends(state)}
        # The new rows of the ownership table.
        self._rows: dict[int, Ownership] = {}
        # By shard: the partitions whose parked copies it serves, and those that it starts empty.
        self._kept: dict[int, list[int]] = defaultdict(list)
        self._missing: dict[int, list[int]] = defaultdict(list)
        # By shard and partition id: the highest committed offset that stays valid.
        self.ends: dict[int, dict[int, int]] = defaultdict(dict)
        # By shard: the partitions that it gets back, and those of which it now hides its logs.
        self.returned: dict[int, list[int]] = defaultdict(list)
        self.stale: dict[int, list[int]] = defaultdict(list)
        self.cancelled = self._decide_move()
        self._cancelled_ids = frozenset(self.cancelled.partition_ids if self.cancelled else ())
        for partition_id in self._metadata.partition_names:
            self._decide_partition(partition_id)

    @property
    def missing_ids(self) -> list[int]:
        return [each for ids in self._missing.values() for each in ids]

    @property
    def unheard_shards(self) -> list[int]:
        """The shards that may have copies of which this plan knows nothing."""
        return sorted(self._metadata.shards.keys() - self._holdings.keys())

    def metadata(self) -> ClusterMetadata:
        """Return the cluster metadata after the repair."""
        changes = list(self._metadata.changes)
        if self._rows:
            changes.insert(0, PutOwnership(tuple(self._rows.items()), 0))
        if self.cancelled is not None:
            changes = [self.cancelled if isinstance(each, Move) else each for each in changes]
        return ClusterMetadata(changes, self._metadata.version)

    def repair(self) -> Repair | None:
        """Return None if there is nothing to repair, as in a cluster that has never had a move."""
        if not (self._rows or self.cancelled or self.ends):
            return None
        revivals = {
            shard: Revive(tuple(self._kept[shard]), tuple(self._missing[shard]))
            for shard in sorted(self.ends)
        }
        return Repair(self._next_step, self._rows, self.cancelled, revivals, dict(self.ends))

    def _decide_move(self) -> Move | None:
        """Return the step that cancels the running move, or None if that move goes on."""
        move = self._metadata.move
        if move is None or not move.is_running:
            return None
        involved = self._checked & {CONTROLLER, move.source, move.target}
        if not involved:
            return None
        problem = f"shard {min(involved)} was replaced"
        if move.phase is MovePhase.COMMITTED:
            target = self._holdings.get(move.target)
            if target is None or (target.move_id, target.digest) == (move.move_id, move.digest):
                return None
            self._checked.add(move.target)
            problem = f"shard {move.target} has lost its copy"
        return advanced(move, MovePhase.CANCELLED, problem=problem, ownership=None)

    def _decide_partition(self, partition_id: int) -> None:
        """Choose a partition's owner, and mark the copies that other shards serve as stale."""
        row = self._metadata.ownership.of(partition_id)
        known_rows = [each.ownership.of(partition_id) for each in self._views]
        # A group never accepts a lower epoch.  So a row from an abandoned history stays in force
        # unless the partition gets a higher epoch.
        is_disputed = any(
            each.epoch > row.epoch or (each.epoch == row.epoch and each.shard != row.shard)
            for each in known_rows
        )
        held = {
            shard: each.copies[partition_id]
            for shard, each in self._holdings.items()
            if partition_id in each.copies
        }
        may_have_moved = row.epoch > 0 or is_disputed
        needs_new_epoch = is_disputed
        if row.shard in self._checked and (row.shard in held or may_have_moved):
            holder = _best_holder(row, held, is_cancelled=partition_id in self._cancelled_ids)
            if holder is None:
                self._missing[row.shard].append(partition_id)
                self.ends[row.shard][partition_id] = 0
                needs_new_epoch = True
            elif holder == row.shard:
                self._keep(partition_id, row, holder, held[holder])
            else:
                self._keep(partition_id, row, holder, held[holder])
                self.returned[holder].append(partition_id)
                row = self._handed_to(holder, row)
                needs_new_epoch = True
        if needs_new_epoch:
            epoch = max(each.epoch for each in known_rows) + REPAIR_EPOCH_STEP
            self._rows[partition_id] = replace(row, epoch=epoch)
        for shard, copy in held.items():
            if shard != row.shard and copy.parking is None:
                self.stale[shard].append(partition_id)

    def _keep(self, partition_id: int, row: Ownership, shard: int, copy: HeldCopy) -> None:
        """Let a shard serve its copy, and lower committed offsets that refer to other records."""
        # Shard 0 has forgotten the moves, so it cannot tell which shards the records have passed.
        has_lost_moves = self._own.ownership.of(partition_id).epoch != row.epoch
        may_differ = not _is_prefix(row, copy) or (has_lost_moves and self._has_divergence)
        if copy.parking is not None:
            self._kept[shard].append(partition_id)
        elif shard == row.shard and not may_differ:
            # The rules for partitions that have never moved apply.
            return
        must_rewind = may_differ or shard in self._diverged | self._without_safe_ends
        self.ends[shard][partition_id] = copy.start_offset if must_rewind else copy.safe_end

    def _handed_to(self, shard: int, row: Ownership) -> Ownership:
        """Return the row that makes `shard` the owner.

        Its leader epochs are higher than any that the lost owner can have reached.
        """
        epochs = [each.shards[row.shard].epoch for each in self._views if row.shard in each.shards]
        lost_term = (max(epochs, default=0) + 1) * TERM_JUMP
        term = self._holdings[shard].term
        offset = max(0, row.leader_epoch_offset + lost_term - term)
        return Ownership(shard, row.epoch, offset, first_term=term)


def _hides_replacement(state: State, groups: Sequence[WaitingGroup]) -> bool:
    """Tell whether shard 0's lost history may contain a replacement that no epoch shows.

    If that history also added or removed the replaced shard, there are no two epochs to compare.
    But each replacement and each removal retires one group.  So there was a replacement if more
    groups were retired than shards were removed.
    """
    retired_ids = {each for group in groups for each in group.request.identity.retired_ids}
    retired_ids.difference_update(state.shards.identity.retired_ids)
    removed = state.shards.by_number.keys() - {CONTROLLER, *(each.number for each in groups)}
    return len(retired_ids) > len(removed)


def _best_holder(row: Ownership, held: Mapping[int, HeldCopy], *, is_cancelled: bool) -> int | None:
    """Return the shard that has the best copy of a partition; None if no copy is usable."""
    own = held.get(row.shard)
    if own is not None and own.epoch == row.epoch and own.parking in (None, Parking.SEALED):
        return row.shard
    ranks = {}
    for shard, copy in held.items():
        is_owner = shard == row.shard
        is_prefix = _is_prefix(row, copy)
        if not copy.is_whole or (copy.parking is Parking.INCOMING and not is_owner):
            continue
        if not is_prefix and copy.next_offset == 0:
            # With this copy, the partition would start empty without --allow-empty-partitions.
            continue
        # The owner wins a tie, except that all partitions of a cancelled move return to its source.
        wins_tie = not is_owner if is_cancelled else is_owner
        ranks[shard] = (is_prefix, copy.next_offset, wins_tie)
    return max(ranks, key=ranks.__getitem__, default=None)


def _is_prefix(row: Ownership, copy: HeldCopy) -> bool:
    """Tell whether a copy is a prefix of the partition's current log."""
    return copy.parking is not Parking.STALE and 0 <= row.epoch - copy.epoch < REPAIR_EPOCH_STEP
