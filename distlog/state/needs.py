"""The cluster level that a command requires, and the needs that several commands share."""

from __future__ import annotations

from typing import NamedTuple

from distlog.base.levels import (
    FIRST_LEVEL,
    KAFKA_LEVEL,
    PARTICIPANTS_LEVEL,
    SHARDS_LEVEL,
    TRANSACTIONS_LEVEL,
)


class Need(NamedTuple):
    """The cluster level that a command requires."""

    level: int
    # The feature that requires the level, worded as the start of a sentence.
    feature: str


NOTHING_NEW = Need(FIRST_LEVEL, "")
KAFKA_PRODUCERS = Need(KAFKA_LEVEL, "Kafka producers")
ATOMIC_WRITES = Need(TRANSACTIONS_LEVEL, "Transactions")
PARTICIPANTS = Need(PARTICIPANTS_LEVEL, "Transactions with transaction.version=2")
SHARDING = Need(SHARDS_LEVEL, "Shards")
