"""The two roles of a shard: one controller, and any number of data shards."""

from collections.abc import Iterable

# The shard that owns the cluster metadata.  A cluster without data shards consists of it alone.
CONTROLLER = 0


def data_shards_in(shards: Iterable[int]) -> list[int]:
    """Return these shards without the controller, in their order."""
    return [each for each in shards if each != CONTROLLER]
