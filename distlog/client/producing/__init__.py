"""Writing records: batching, producer identities, and the choice of a partition."""
