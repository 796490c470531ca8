"""The ids of logs.  A topic shares its id with its partition 0.

    bits 48 to 62   the number of the id among those that one entry has assigned
    bit 47          set if a data shard has assigned the id, to a log of its own
    bits 43 to 46   the partition's first owner
    bits 0 to 42    the raft index of that entry

Shard 0 assigns the ids of all partitions.  So on a data shard, the index in an id says nothing
about that shard's own journal.

The first owner's log has the id of its partition.  Any later log of the partition has a new id.
The ownership table (shards/ownership.py) names the present owner.
"""

SHARD_COUNT_MAX = 16
SHARD_SHIFT = 43
LOCAL_ID = 1 << 47
PARTITION_ID_SHIFT = 48


def placed(partition_id: int, shard: int) -> int:
    """Return a new id with the number of its shard."""
    return partition_id | (shard << SHARD_SHIFT)


def first_owner_of(partition_id: int) -> int:
    """Return the shard on which a partition was created."""
    return (partition_id >> SHARD_SHIFT) % SHARD_COUNT_MAX


def index_of(partition_id: int) -> int:
    """Return the raft index at which shard 0 has created a partition."""
    return partition_id % (1 << SHARD_SHIFT)


def rank_of(partition_id: int) -> tuple[int, int]:
    """Return a key that sorts partitions in the order of their creation."""
    return index_of(partition_id), partition_id >> PARTITION_ID_SHIFT
