"""Notices that a node has had no leader for longer than an election takes: it is *cut off*.

The other nodes may have a leader meanwhile, so such a node must send its clients to them.
The number of its connections does not tell: a follower that has lost only its link to the leader
still reaches a majority.  Nor can the node tell a cut link from a cluster that has no leader.
"""

import logging

from distlog.cluster.raft.voter import Raft

logger = logging.getLogger("distlog.consensus.isolation")

# An ordinary election ends well within this time.
LEADERLESS_MAX_S = 3.0
CUT_OFF = (
    f"this node has had no leader for more than {LEADERLESS_MAX_S:g} s, and may be partitioned "
    "from the others: use another node"
)


class Isolation:
    """The time that one node has been without a leader."""

    def __init__(self) -> None:
        self.is_cut_off = False
        # The first tick without a leader; None while there is one.  Counting from the last tick
        # with a leader would include the time for which the process was suspended.
        self._leaderless_since_s: float | None = None

    def tick(self, raft: Raft, now_s: float) -> bool:
        """Update `is_cut_off`, and tell whether it has changed.  Call it once per heartbeat."""
        if raft.is_leader or raft.is_led:
            self._leaderless_since_s = None
        elif self._leaderless_since_s is None:
            self._leaderless_since_s = now_s
        since_s = self._leaderless_since_s
        is_cut_off = since_s is not None and now_s - since_s > LEADERLESS_MAX_S
        if is_cut_off == self.is_cut_off:
            return False
        self.is_cut_off = is_cut_off
        if is_cut_off:
            logger.info("no leader: this node sends its clients to the other nodes")
        return True
