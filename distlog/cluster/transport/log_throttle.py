"""Log lines about peers, limited to a rate that people can read.

An unreachable or refused peer is dialled again every second, and anybody may connect at any rate.
The counters count every event.  But the log gets the same warning about the same peer once a
minute, whatever its source port, and warnings of one kind once a second.  Some problems are
*transient*: they usually pass by themselves, because one node learns something a moment later than
another.  A transient problem is logged only if it lasts.
"""

import logging

from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle

REPEAT_S = 60.0
INTERVAL_S = 1.0
# A transient problem is logged once it has lasted for GRACE_S.
GRACE_S = 5.0
# If the problem is not seen for longer than this, the count of GRACE_S starts again.
GRACE_GAP_S = 10.0
# The id for all nodes that have not been identified.
# These nodes share one allowance, so the table stays small.
UNIDENTIFIED = ""

logger = logging.getLogger("distlog.peer")


class LogThrottle:
    """Decides which warnings are logged."""

    def __init__(self, clock: Clock, transient_refusals: tuple[str, ...] = ()) -> None:
        """Begin with no history.  `transient_refusals` holds the endings of their texts."""
        self._clock = clock
        self._transient_refusals = transient_refusals
        # Its keys are (node id or UNIDENTIFIED, event).
        self._events = Throttle(INTERVAL_S)
        # (node id or UNIDENTIFIED, event) -> a throttle whose keys are (host, problem).
        # It has only the lines of the last REPEAT_S, so INTERVAL_S limits its size.
        self._recent: dict[tuple[str, str], Throttle] = {}
        # (node id or UNIDENTIFIED, event) -> when a transient problem was first and last seen.
        self._lasting: dict[tuple[str, str], tuple[float, float]] = {}

    def log(self, level: int, event: str, node_id: str, problem: str, address: str = "") -> None:
        """Log a line, unless a similar line was logged just now.

        Args:
            node_id: A known node, or UNIDENTIFIED.
            address: The far end of the connection, if there is one.
        """
        now = self._clock.monotonic()
        key = node_id, event
        # A peer sends its refusal only as a text, so the text's ending tells its kind.
        is_transient = problem.endswith(self._transient_refusals)
        if is_transient and not self._lasts(key, now):
            return
        if self._events.is_held(now, key):
            return
        recent = self._recent.setdefault(key, Throttle(REPEAT_S))
        recent.prune(now)
        host, _, _port = address.rpartition(":")
        if not recent.allows(now, (host, problem)):
            return
        self._events.allows(now, key)
        text = f"{address}: {problem}" if address else problem
        logger.log(level, "%s peer=%s problem=%s", event, node_id or "?", text)

    def _lasts(self, key: tuple[str, str], now: float) -> bool:
        since, last = self._lasting.get(key, (now, now))
        if now - last > GRACE_GAP_S:
            since = now
        self._lasting[key] = (since, now)
        return now - since >= GRACE_S

    def forget(self, node_id: str) -> None:
        """Forget the problems of a node that has worked again.

        The next warning about the node then waits for INTERVAL_S, not for REPEAT_S.  That wait
        stays, because a peer may finish handshakes and then break the protocol at any rate.
        """
        for table in (self._recent, self._lasting):
            for name, event in list(table):
                if name == node_id:
                    del table[name, event]
