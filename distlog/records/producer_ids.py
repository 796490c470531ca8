"""The ids of producers in a cluster with shards, and the limit of an epoch.

    bits 58 to 61   the producer's home: the shard that gives out its epochs
    bit 57          always set, so that the id differs from all that came from a raft index
    bits 0 to 56    random

A producer uses its id on every shard.  So the id cannot come from a raft index: each shard has its
own indexes, and a replaced shard uses them again.  Older ids have their home on shard 0.
"""

from random import Random

RANDOM_BITS = 57
HOME_SHIFT = 58
HOME_MASK = 0xF
# A shard stores the sequences of at most this many partitions for one epoch of a producer.
EPOCH_PARTITION_COUNT_MAX = 1_000


def new_id_at(shard: int, random: Random) -> int:
    """Return the id of a new producer whose home is `shard`."""
    return (shard << HOME_SHIFT) | (1 << RANDOM_BITS) | random.getrandbits(RANDOM_BITS)


def home_of(producer_id: int) -> int:
    """Return the shard that gives out the epochs of a producer."""
    return (producer_id >> HOME_SHIFT) & HOME_MASK
