"""The two roles of a shard: one controller, and any number of data shards."""

# The shard that owns the cluster metadata.  A cluster without data shards consists of it alone.
CONTROLLER = 0
