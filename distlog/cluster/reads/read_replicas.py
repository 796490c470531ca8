"""The leader's list of the followers and learners to which it may send Kafka's consumers.

The list is only a hint.  A follower checks for itself that it is up to date before it serves
(server/kafka/steps/follower_reads.py).
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from distlog.cluster.raft.voter import Raft

# A follower has caught up if it has the entries that were committed this many heartbeats ago.
LAG_TICKS_MAX = 4


class ReadOffer(NamedTuple):
    """The consumers that a node serves as a follower."""

    # The node serves the consumers in this rack; "" if the node has no rack.
    rack: str = ""
    # Whether the node serves a share of all consumers.
    spreads: bool = False


NO_OFFER = ReadOffer()


class ReadReplicas:
    """The offers of all nodes, and the followers that are current enough to serve consumers."""

    def __init__(self, offer_of: Callable[[str], ReadOffer]) -> None:
        # Returns the offer of this node or of a connected node; otherwise NO_OFFER.
        self.offer_of = offer_of
        # The followers with an offer that had caught up at the last tick.
        # Empty unless this node leads.
        self.caught_up: dict[str, ReadOffer] = {}
        # The commit index at the last ticks, the oldest first.
        self._commit_indexes: deque[int] = deque(maxlen=LAG_TICKS_MAX)

    def tick(self, raft: Raft) -> None:
        """Update `caught_up`.  Call it once per heartbeat."""
        self._commit_indexes.append(raft.commit_index)
        self.caught_up = {}
        for follower in sorted(raft.recently_active(raft.followers.progress)):
            progress = raft.followers.progress[follower]
            if progress.match_index is None or progress.space_cause:
                continue
            if progress.match_index >= self._commit_indexes[0]:
                offer = self.offer_of(follower)
                if offer != NO_OFFER:
                    self.caught_up[follower] = offer
