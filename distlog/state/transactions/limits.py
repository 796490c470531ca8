"""The limits of transactions."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TransactionLimits:
    """Limits of the replicated state.

    The limits must be the same on every node, or the replicas diverge.
    """

    id_size_max: int = 512
    # At this number of transactional ids, a new one evicts the least recently used id without an
    # open transaction.
    id_count_max: int = 100_000
    # An id without an open transaction expires after this much replicated time: 7 days.
    idle_ms_max: int = 7 * 24 * 3600 * 1000
    # One hour is Flink's default.
    timeout_ms_max: int = 3600 * 1000
    # Open transactions, and the partitions that all of them have written to.
    open_count_max: int = 10_000
    open_range_count_max: int = 100_000
    # The partitions and groups that all open transactions have added.
    participant_count_max: int = 100_000
    # The offsets that all open transactions have staged, and their bytes.
    staged_count_max: int = 100_000
    staged_size_max: int = 16 << 20
    # The leader spills aborted ranges to the logs while one partition has `spill_count` ranges, or
    # all partitions together have more than `aborted_count_target`.
    # At `aborted_count_max`, no transaction can begin until the leader has spilled.
    spill_count: int = 4096
    aborted_count_target: int = 100_000
    aborted_count_max: int = 200_000


LIMITS = TransactionLimits()
