"""The limits of consumer groups."""

from dataclasses import dataclass

DAY_MS = 24 * 3600 * 1000


@dataclass(frozen=True, slots=True)
class StoredLimits:
    """Limits of the replicated state.

    The limits must be the same on every node, or the replicas diverge.
    """

    group_count_max: int = 20_000
    # Number of committed offsets of all groups.
    offset_count_max: int = 200_000
    # Size limits in bytes for the metadata of one offset, and for all rows together.
    metadata_size_max: int = 4 << 10
    rows_size_max: int = 64 << 20
    # Number of members in a group, and the size of their subscriptions and assignments.
    member_count_max: int = 1000
    group_size_max: int = 4 << 20
    # The share of the limit of groups, offsets or rows at which the table of groups is full.
    full_share: float = 0.9
    # A full table may evict a group that has been idle for longer than this, in replicated time.
    abandoned_ms: int = 45 * DAY_MS
    # The maximum lifetime that an operator can give to offsets.
    lifetime_ms_max: int = 1 << 62
    # The lifetime of a group with neither offsets nor members: long enough to look at the group.
    unused_lifetime_ms: int = 5 * 60 * 1000
    # The lifetime of every group without members, below cluster level 4.
    legacy_lifetime_ms: int = 7 * DAY_MS


@dataclass(frozen=True, slots=True)
class SessionLimits:
    """Limits for members, in seconds, and for their requests.  Only the leader applies them."""

    session_s_min: float = 1.0
    session_s_max: float = 1800.0
    # How long a distlog client may take to release a partition.
    # Kafka's clients may choose any time, as in Kafka.
    rebalance_s_max: float = 3600.0
    # The first rebalance of an empty group waits `gather_s` after each new member, and at most
    # `gather_s_max` in all.
    gather_s: float = 0.3
    gather_s_max: float = 3.0
    # A Kafka client must join with the member id that it was given within its session timeout, and
    # at most within this time.
    pending_s_max: float = 300.0
    # How many assignment strategies a Kafka client may offer.
    protocol_count_max: int = 100
    # How many partitions one request may name.  A cluster has no more partitions than this.
    named_count_max: int = 10_000
    # The memory of all members of all groups, stored or not.
    members_size_max: int = 128 << 20
    # The memory that one member needs in addition to its subscription.
    member_overhead_size: int = 1 << 10
    # Subscriptions above this size may use only half of `members_size_max`, so that they cannot
    # keep ordinary members out.
    usual_subscription_size: int = 16 << 10
    # The regular expression of a subscription: its bytes, the instructions of its program, and the
    # memory for matching it.
    pattern_size_max: int = 4 << 10
    pattern_instruction_count_max: int = 5000
    pattern_memory_size_max: int = 256 << 10
    # The time between two heartbeats of Kafka's consumer protocol.
    heartbeat_s: float = 1.0
    # The time between two heartbeats while partitions move to the member.
    receiving_heartbeat_s: float = 0.1
    # The longest wait for a response, as a fraction of the session timeout.
    parked_part: float = 1 / 3


STORED = StoredLimits()
SESSIONS = SessionLimits()
