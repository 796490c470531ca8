"""Tells how near the replicated tables are to their limits, for the metrics and `distlog doctor`.

A full table of producers or ids evicts the entry that was unused for longest, which harms nobody
unless its client is still at work.  So only their entries in use count.
"""

from distlog.state.kafka_producers import LIMITS
from distlog.state.kinds.topics import PARTITION_COUNT_MAX
from distlog.state.machine import StateMachine

# An entry is in use for as long as its client may retry a write.
IN_USE_MS = LIMITS.retry_ms_max


def limit_fills(state: StateMachine, now_ms: int) -> dict[str, float]:
    """Return the used share of each limit, by the limit's name."""
    since_ms = now_ms - IN_USE_MS
    transactions = state.transactions
    fills = {
        "producers": state.producers.share_used_since(since_ms),
        "kafka_producer_windows": state.kafka_producers.share_used_since(since_ms),
        "transactional_ids": transactions.share_used_since(since_ms),
        "open_transactions": transactions.open_count / transactions.limits.open_count_max,
    }
    if not state.shards.is_data_shard:
        fills["partitions"] = len(state.topic_table.partitions_by_name) / PARTITION_COUNT_MAX
        fills["groups"] = state.groups.fill
    return fills
