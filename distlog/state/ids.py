"""The ids of logs.  A topic shares its id with its partition 0.

    bits 48 to 62   the number of the id among those that one entry has assigned
    bit 47          set if a data shard has assigned the id, to a hidden log
    bits 43 to 46   the shard that stores the partition
    bits 0 to 42    the raft index of that entry

Shard 0 assigns the ids of all partitions.  So on a data shard, the index in an id says nothing
about that shard's own journal.  Partitions never move, so an id can name its shard for good.
"""

from __future__ import annotations

SHARD_COUNT_MAX = 16
SHARD_SHIFT = 43
LOCAL_ID = 1 << 47
PARTITION_ID_SHIFT = 48


def placed(partition_id: int, shard: int) -> int:
    """Return a new id with the number of its shard."""
    return partition_id | (shard << SHARD_SHIFT)


def shard_of(partition_id: int) -> int:
    """Return the shard that stores a partition."""
    return (partition_id >> SHARD_SHIFT) % SHARD_COUNT_MAX


def index_of(partition_id: int) -> int:
    """Return the raft index at which shard 0 has created a partition."""
    return partition_id % (1 << SHARD_SHIFT)


def rank_of(partition_id: int) -> tuple[int, int]:
    """Return a key that sorts partitions in the order of their creation."""
    return index_of(partition_id), partition_id >> PARTITION_ID_SHIFT
