"""The ownership table: the shard that owns each partition, and the offset of its leader epochs.

The table is part of the cluster metadata.  It has a row only for a partition that differs from
`first_ownership`, so it is empty below level 7.  A row may precede its partition.
"""

from collections.abc import Iterable, Sequence

import msgspec

from distlog.state.ids import SHARD_COUNT_MAX, first_owner_of
from distlog.state.shards.records import Count, Ownership, PutOwnership, ShardNumber, Stored
from distlog.state.shards.table import decode_stored

_FIRST_OWNERSHIPS = tuple(Ownership(shard) for shard in range(SHARD_COUNT_MAX))


def first_ownership(partition_id: int) -> Ownership:
    """Return the ownership of a partition without a row."""
    return _FIRST_OWNERSHIPS[first_owner_of(partition_id)]


class OwnershipTable:
    """The owners of all partitions, as one shard knows them."""

    def __init__(self) -> None:
        # By partition id.
        self.rows: dict[int, Ownership] = {}
        # No deleted partition has had a higher leader epoch.  0 until a controller of level 7 has
        # heard a data shard, and no partition gets an offset until then.
        self.highest_epoch = 0
        # Only on the controller: the last term that each data shard has reported.
        self.terms: dict[int, int] = {}

    @classmethod
    def merged(cls, records: Iterable[object]) -> OwnershipTable:
        """Return the table that these metadata records build.  Ignore those of other types."""
        table = cls()
        for record in records:
            if isinstance(record, PutOwnership):
                table.put(record)
        return table

    def of(self, partition_id: int) -> Ownership:
        return self.rows.get(partition_id) or first_ownership(partition_id)

    def shard_of(self, partition_id: int) -> int:
        """Return the shard that owns a partition; the first owner for a deleted partition."""
        return self.of(partition_id).shard

    def put(self, record: PutOwnership) -> None:
        """Apply a metadata record.  No epoch falls, so the order of the records does not matter."""
        self.highest_epoch = max(self.highest_epoch, record.highest_epoch)
        for partition_id, ownership in record.rows:
            self.rows[partition_id] = max(self.of(partition_id), ownership, key=_rank)

    def keep_only(self, partition_ids: Iterable[int]) -> None:
        """Drop the rows of all other partitions."""
        self.rows = {each: self.rows[each] for each in partition_ids if each in self.rows}

    def records(self) -> list[PutOwnership]:
        """Return the table as the changes of an image: one, or none if the table is empty."""
        if not (self.rows or self.highest_epoch):
            return []
        return [PutOwnership(tuple(sorted(self.rows.items())), self.highest_epoch)]

    # --- Checkpoint ------------------------------------------------------------------------------

    def capture(self) -> list[bytes]:
        """Return the rows for the checkpoint: one, or none if the table is empty."""
        if not (self.rows or self.highest_epoch):
            return []
        return [msgspec.msgpack.encode(_Row(self.rows, self.highest_epoch, self.terms))]

    def restore(self, rows: Sequence[bytes]) -> None:
        """Fill an empty table from the result of `capture`.  Raises ValueError."""
        for row in rows:
            stored = decode_stored(row, _Row)
            self.rows = stored.rows
            self.highest_epoch = stored.highest_epoch
            self.terms = stored.terms


class _Row(Stored, frozen=True):
    rows: dict[Count, Ownership]
    highest_epoch: Count
    terms: dict[ShardNumber, Count]


def _rank(ownership: Ownership) -> tuple[int, int]:
    return ownership.epoch, ownership.leader_epoch_offset
