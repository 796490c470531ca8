"""How a client says that it knows shards."""

from collections.abc import Iterable

# In the metadata of a call: the client sends each request to the shard of its partition.
# Nodes keep all other clients to the topics of shard 0.
KNOWS_SHARDS = ("knows-shards", "1")


def knows_shards(metadata: Iterable[tuple[str, str | bytes]] | None) -> bool:
    """Return whether the client of a call knows shards."""
    return KNOWS_SHARDS in map(tuple, metadata or ())
