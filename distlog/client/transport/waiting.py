"""A warning in the program's log when calls keep failing: the cause, and what to do about it.

Calls retry until their deadline, half a minute by default.
Without this warning, a program that cannot reach its cluster would seem to hang.
"""

import asyncio
import logging

from distlog.errors import (
    DescriptorsExhausted,
    DistlogError,
    LoginExpired,
    NoLeader,
    ObjectStoreFailed,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    ShardUnavailable,
    StorageFull,
    TokenKeyMissing,
    Unreachable,
)

logger = logging.getLogger("distlog.client.waiting")

# A call that has failed for this long is logged.  An election takes less.
SILENCE_MAX_S = 3.0
# The longest time between two failures of one series: longer than an attempt and a pause.
SERIES_GAP_S = 8.0


class Waiting:
    """Logs one warning for each series of failures in which a call has waited for long."""

    def __init__(self, hint: str = "", *, is_embedded: bool = False) -> None:
        """Begin without a failure.

        Args:
            hint: Another possible cause, to append to the warning.
            is_embedded: Whether the node runs in the client's event loop.
        """
        self._hint = hint
        # A program that blocks the event loop also stops an embedded node.  Waiting calls then time
        # out although nothing is wrong.
        self._ignored = (OutcomeUnknown, Unreachable) if is_embedded else ()
        # The last failure of a call that has waited for long, on the loop's clock.
        self._failed_at = float("-inf")

    def failed(self, error: DistlogError, failing_s: float) -> None:
        """Log the warning if it is due.  This is a `RetryListener`."""
        if failing_s < SILENCE_MAX_S or isinstance(error, self._ignored):
            return
        now = asyncio.get_running_loop().time()
        has_warned = now - self._failed_at <= SERIES_GAP_S
        self._failed_at = now
        if has_warned:
            return
        if isinstance(error, NoLeader) and error.transactional_id is not None:
            logger.warning("calls wait for the end of a transaction problem=%s", error)
        elif isinstance(error, TokenKeyMissing | LoginExpired):
            logger.warning(
                "calls wait for authentication: check the token and its issuer problem=%s",
                error.problem,
            )
        elif isinstance(error, NoLeader) and not isinstance(error, ShardUnavailable):
            # Nodes raise NoLeader for other waits too, such as for a key index.
            logger.warning(
                "calls wait until the cluster can serve them: if `distlog cluster status` shows no "
                "leader, start the nodes that are down, because a leader needs a majority "
                "problem=%s%s",
                error.problem,
                self._hint,
            )
        elif isinstance(error, ObjectStoreFailed):
            logger.warning("calls wait for the object store: check that store problem=%s", error)
        elif isinstance(error, QuotaExceeded):
            logger.warning("calls wait for a quota: raise it, or send less problem=%s", error)
        elif isinstance(error, Overloaded | StorageFull | DescriptorsExhausted):
            logger.warning(
                "calls wait, because a node has answered that it is full or overloaded: run "
                "`distlog doctor`, or send less problem=%s",
                error,
            )
        else:
            logger.warning(
                "calls fail and are retried: check that the nodes are running and that this "
                "machine can reach them problem=%s%s",
                error,
                self._hint,
            )
