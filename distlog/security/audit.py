"""The audit log: denied calls and administrative changes, as JSON lines in files of their own.

    {"time": "2026-01-31T12:00:00.123Z", "subject": "alice", "peer": "ipv4:10.0.0.7:51034",
     "method": "log.v1.Log.Produce", "topic": "orders", "outcome": "DENIED",
     "request_id": "8c1f..."}

The subject "" is an unknown caller, and the topic "*" is the cluster.  The outcome is DENIED, DONE,
CANCELLED (the caller had gone), or the reason of the error.  If a token was refused, the line also
has "problem", which says why.  If a call with a token was denied, the line has its "groups".  The
log contains nothing from requests except names of topics and subjects, and claims that the issuer
has signed.  The line of a relayed gRPC call has "entry": the node that the client has reached.

    note -> a rate limit for each kind -> a queue with a limit -> worker -> file
                 |
                 +-> {"time": ..., "left_out": 4711, "denied": true}
                     in place of the lines beyond the limit

If the disk accepts no lines, the node keeps running.  It logs the problem once, counts the lost
lines, and tries the disk again with the next line.
"""

import json
import logging
from collections.abc import Callable
from typing import Any, Protocol

from distlog.base.display import os_problem
from distlog.base.runtime import Clock, Worker
from distlog.base.tasks import Tasks
from distlog.base.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

# The rate limit: lines per second, and lines in one burst.  Denied calls and administrative calls
# are limited separately.
RATE_MAX = 100
BURST_MAX = 500
# Size limit of the lines that wait for a slow disk.
WAITING_SIZE_MAX = 1 << 20
# How long a stop waits for the disk.
CLOSE_TIMEOUT_S = 1.0
# Length limit of each text in a line; no valid subject, topic or address is longer.
TEXT_LENGTH_MAX = 300
DENIED = "DENIED"


class LineWriter(Protocol):
    """The destination of the lines: `RotatedFile`."""

    def append(self, data: bytes) -> None:
        """Write lines.  Blocks.  Raises OSError."""


class AuditLog:
    """The audit log of one node.  Make all calls on the event loop."""

    def __init__(
        self, lines: LineWriter, worker: Worker, clock: Clock, time_text: Callable[[int], str]
    ) -> None:
        """Create an audit log that writes to `lines` on the thread of `worker`.

        Args:
            time_text(ms): Converts a time since the Unix epoch to text.
        """
        self._lines = lines
        self._worker = worker
        self._clock = clock
        self._time_text = time_text
        # The key tells whether the limit is for denied calls.
        self._rate_limits = {
            is_denied: TokenBucket(RATE_MAX, BURST_MAX / RATE_MAX, clock.monotonic())
            for is_denied in (True, False)
        }
        # By the same key: the dropped lines that the log has not reported yet.
        self._unreported_counts = {True: 0, False: 0}
        self._waiting: list[bytes] = []
        self._waiting_size = 0
        self._writing = Tasks()
        self._has_failed = False
        self.written_count = 0
        # Number of lines that the rate limits dropped.
        self.left_out_count = 0
        # Number of lines that were lost because the disk failed or was too slow.
        self.lost_count = 0

    def note(
        self,
        *,
        subject: str,
        peer: str,
        method: str,
        topic: str,
        outcome: str,
        request_id: str,
        **more: str,
    ) -> None:
        """Log a call.  `more` holds further fields of its line."""
        is_denied = outcome == DENIED
        if not self._rate_limits[is_denied].admits(self._clock.monotonic()):
            self._unreported_counts[is_denied] += 1
            self.left_out_count += 1
            return
        self._write_omitted_count(is_denied)
        self._put(
            subject=subject[:TEXT_LENGTH_MAX],
            peer=peer[:TEXT_LENGTH_MAX],
            method=method,
            topic=topic[:TEXT_LENGTH_MAX],
            outcome=outcome,
            request_id=request_id,
            **more,
        )

    async def close(self, timeout_s: float = CLOSE_TIMEOUT_S) -> bool:
        """Write the waiting lines.

        Return False if the disk was too slow; then the worker is still busy.
        """
        for is_denied in self._rate_limits:
            self._write_omitted_count(is_denied)
        await self._writing.wait(timeout_s)
        if self._writing.is_running:
            logger.error(
                "the last lines of the audit log are lost because the disk does not respond: "
                "check the disk"
            )
        return not self._writing.is_running

    def _write_omitted_count(self, is_denied: bool) -> None:
        if count := self._unreported_counts[is_denied]:
            self._put(left_out=count, denied=is_denied)
            self._unreported_counts[is_denied] = 0

    def _put(self, **fields: Any) -> None:
        line = {"time": self._time_text(self._clock.wall_ms()), **fields}
        data = json.dumps(line).encode() + b"\n"
        if self._waiting_size + len(data) > WAITING_SIZE_MAX:
            self.lost_count += 1
            return
        self._waiting.append(data)
        self._waiting_size += len(data)
        if not self._writing.is_running:
            self._writing.keep_running(self._write)

    async def _write(self) -> None:
        while self._waiting:
            waiting = self._waiting
            self._waiting = []
            self._waiting_size = 0
            try:
                await self._worker.submit(self._lines.append, b"".join(waiting))
            except OSError as error:
                self._failed(len(waiting), error)
            except Exception:
                self.lost_count += len(waiting)
                raise
            else:
                self._succeeded(len(waiting))

    def _failed(self, count: int, error: OSError) -> None:
        self.lost_count += count
        if not self._has_failed:
            self._has_failed = True
            logger.error(
                "cannot write the audit log, and the node continues without it: free space or "
                "correct its directory problem=%s",
                os_problem(error),
            )

    def _succeeded(self, count: int) -> None:
        self.written_count += count
        if self._has_failed:
            self._has_failed = False
            logger.warning(
                "the audit log works again, but some lines were lost: check the disk lost_lines=%d",
                self.lost_count,
            )
