"""Keeps the files of a checkpoint while a peer copies it.

A copy can take days.  Retention, compaction and tiering would remove its segments meanwhile.
Only the checkpoint's own segments stay, so a copy costs at most their size.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from distlog.base.runtime import Clock
from distlog.base.tasks import Tasks

logger = logging.getLogger("distlog.catch_up.source")

# The files are released when their peer has received nothing for this long.  The peer then
# continues with a newer checkpoint.
IDLE_MAX_S = 600.0
POLL_INTERVAL_S = 1.0


@dataclass(slots=True)
class _Lease:
    unpins: Sequence[Callable[[], None]]
    used_at: float


class KeptFiles:
    """The files that one node keeps: those of one checkpoint for each peer."""

    def __init__(
        self,
        *,
        pin_all: Callable[[], Sequence[Callable[[], None]]],
        is_disk_short: Callable[[], bool],
        clock: Clock,
        tasks: Tasks,
    ) -> None:
        """Keep nothing yet.  `pin_all` pins all segments, and returns the functions that unpin."""
        self._pin_all = pin_all
        self._is_disk_short = is_disk_short
        self._clock = clock
        self._leases: dict[str, _Lease] = {}
        self._tasks = tasks.child()

    def keep(self, peer: str) -> None:
        """Keep the files of the newest checkpoint for a peer, instead of its earlier files."""
        self.release(peer)
        if not self._is_disk_short():
            self._leases[peer] = _Lease(self._pin_all(), self._clock.monotonic())
            if not self._tasks.is_running:
                self._tasks.start(self._watch())

    def renew(self, peer: str) -> None:
        """Note that a peer's copy has advanced."""
        if lease := self._leases.get(peer):
            lease.used_at = self._clock.monotonic()

    def release(self, peer: str) -> None:
        """Let the next checkpoint remove the files that only this peer needed."""
        if lease := self._leases.pop(peer, None):
            for unpin in lease.unpins:
                unpin()

    def close(self) -> None:
        for peer in list(self._leases):
            self.release(peer)

    async def _watch(self) -> None:
        while self._leases:
            await asyncio.sleep(POLL_INTERVAL_S)
            is_short = self._is_disk_short()
            for peer, lease in list(self._leases.items()):
                if is_short or self._clock.monotonic() - lease.used_at >= IDLE_MAX_S:
                    cause = "the disk runs short" if is_short else "the copy does not advance"
                    logger.info("no longer keeping files for a copy peer=%s cause=%s", peer, cause)
                    self.release(peer)
