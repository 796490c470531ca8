"""Chooses the node of a shard from which the next attempt of a backup reads."""

import time
from collections.abc import Sequence

from distlog.backup.node_stream import NodeDamaged, NodeFailed
from distlog.client.transport.attempts import RETRIED
from distlog.client.transport.member_name import MemberName
from distlog.errors import LoginExpired, ObjectStoreFailed

# An attempt that uploads something renews the time limit for further attempts, at most this often.
RENEWAL_COUNT_MAX = 10


class NodeChoice:
    """Tries the nodes of one shard in turn.

    If no node gives an intact backup, a second round asks the nodes with damaged segments again.
    The backup then repairs those segments.
    """

    def __init__(self, names: Sequence[MemberName], timeout_s: float) -> None:
        self._timeout_s = timeout_s
        # The nodes to try, in order.  A node whose error may pass is appended again.
        self._waiting = list(names)
        # Each node gets one attempt, even after the deadline.
        self._untried = set(names)
        self._damaged: list[MemberName] = []
        # The deadline counts from a failure, because an attempt may take hours.
        self._deadline: float | None = None
        # How often progress has restarted the deadline.
        self._renewal_count = 0
        # The bytes that the backup had uploaded at this shard's last failure.
        self._uploaded_size = 0
        # Whether the second round has begun.
        self.repairs = False

    @property
    def name(self) -> MemberName:
        return self._waiting[0]

    def restart_deadline(self) -> None:
        self._deadline = None

    def move_on(self, failure: NodeFailed, uploaded_size: int) -> bool:
        """Choose the next node after a failure.  Return False if none is left, or no time."""
        name = self._waiting.pop(0)
        self._untried.discard(name)
        error = failure.error
        if isinstance(failure, NodeDamaged):
            self._damaged.append(name)
        if isinstance(error, RETRIED) and not isinstance(error, ObjectStoreFailed):
            self._waiting.append(name)

        # A long backup outlives many tokens.
        may_renew = self._renewal_count < RENEWAL_COUNT_MAX or isinstance(error, LoginExpired)
        if uploaded_size > self._uploaded_size and may_renew:
            self._renewal_count += 1
            self.restart_deadline()
        self._uploaded_size = uploaded_size
        if self._deadline is None:
            self._deadline = time.monotonic() + self._timeout_s

        is_out_of_time = time.monotonic() >= self._deadline and not self._untried
        if self._waiting and not is_out_of_time:
            return True
        if self.repairs or not self._damaged:
            return False
        self.repairs = True
        self._waiting = self._damaged.copy()
        self._untried = set(self._waiting)
        self.restart_deadline()
        return True
