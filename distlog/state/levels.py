"""The cluster levels, which determine the parts of the replicated format that members may write.

distlog/cluster/replica/cluster_level.py raises the level.
"""

from __future__ import annotations

from typing import NamedTuple

# The first release supports only level 1.
FIRST_LEVEL = 1
HIGHEST_LEVEL = 8
# From this level on, committed offsets have a replicated lifetime, and a full table of consumer
# groups evicts idle groups.
GROUP_LIFETIME_LEVEL = 4
# From this level on, deleting a topic keeps the last sequence numbers of its Kafka producers, for a
# new topic of the same name.
ORPHANS_LEVEL = 4
# From this level on, there are Kafka's transactions, atomic commands, and forward-only commits.
TRANSACTIONS_LEVEL = 4
# From this level on, topics have configs, such as those of compaction.
TOPIC_CONFIGS_LEVEL = 4
# From this level on, Kafka's transactions list their partitions and groups, and can each have their
# own epoch (transaction.version=2).
PARTICIPANTS_LEVEL = 5
# From this level on, a trim that reaches into the active segment seals that segment.
SEALING_LEVEL = 5
# A cluster with data shards rises to this level as soon as all its nodes support it.
FENCING_LEVEL = 7
# From this level on, admitting a producer again in its epoch counts as a use of its id.
KEEP_ALIVE_LEVEL = 7
# From this level on, the idle windows of Kafka producers stay while their table has room.
DORMANT_WINDOWS_LEVEL = 8
# From this level on, deleting a topic removes it from a move, and does not cancel the move.
SHRINKING_MOVES_LEVEL = 8


class Need(NamedTuple):
    """The cluster level that a command requires."""

    level: int
    # The feature that requires the level, worded as the start of a sentence.
    feature: str


NOTHING_NEW = Need(FIRST_LEVEL, "")
KAFKA_PRODUCERS = Need(2, "Kafka producers")
ATOMIC_WRITES = Need(TRANSACTIONS_LEVEL, "Transactions")
PARTICIPANTS = Need(PARTICIPANTS_LEVEL, "Transactions with transaction.version=2")
SHARDING = Need(6, "Shards")
