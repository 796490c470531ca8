"""Notices that a follower hears its leader but does not keep up, for example on a full disk.

Such a node may miss the removal of a user or a rule for any length of time.  So it must stop
deciding by the users and rules that it has.
A node without a leader is not stale: it may be the last one that can serve reads.
"""

import logging
from collections import deque

from distlog.cluster.raft.voter import Raft

logger = logging.getLogger("distlog.consensus.staleness")

# A follower is stale if it has not applied an entry this long after it heard that the entry is
# committed.
LAG_MAX_S = 10.0
# A follower stays stale for this long without a leader, so that an election does not let removed
# users in.
LEADERLESS_S = 3.0
STALE = (
    f"this node is more than {LAG_MAX_S:g} s behind its leader, so it refuses authentication and "
    "reads: use another node, and check the disk of this one"
)


class Staleness:
    """The lag of one node."""

    def __init__(self) -> None:
        self.is_stale = False
        # The time and the leader's commit index at each tick of the last LAG_MAX_S, the oldest
        # first.
        self._heard: deque[tuple[float, int]] = deque()
        # The commit index that left `_heard` last.  This node should have applied it by now.
        self._due_index = 0
        self._led_at_s = float("-inf")

    def tick(self, raft: Raft, now_s: float) -> bool:
        """Update `is_stale`, and tell whether it has changed.  Call it once per heartbeat."""
        self._heard.append((now_s, raft.leader_commit_index))
        while self._heard[0][0] <= now_s - LAG_MAX_S:
            _, self._due_index = self._heard.popleft()
        if raft.is_led:
            self._led_at_s = now_s
        is_following = not raft.is_leader and now_s - self._led_at_s < LEADERLESS_S
        is_stale = is_following and raft.last_applied < self._due_index
        if is_stale == self.is_stale:
            return False
        self.is_stale = is_stale
        if is_stale:
            logger.warning("%s applied=%d committed=%d", STALE, raft.last_applied, self._due_index)
        else:
            logger.info("this node serves authentication and reads again")
        return True
