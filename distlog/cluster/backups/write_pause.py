"""Pauses a leader's writes, so that a backup finds all shards at one instant.

Commands are admitted as usual, and wait in the proposal queue.  backup/shared_instant.py has the
caller's side.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass

from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.replica import Replica

logger = logging.getLogger("distlog.consensus.backup")

PAUSE_MAX_S = 2.0
# Polling spares every step of the replica a check for waiters.
POLL_INTERVAL_S = 0.001


@dataclass(slots=True)
class _Pause:
    replica: Replica
    began_at: float
    expiry: asyncio.TimerHandle
    holder_count: int = 0


class WritePause:
    """Lets backups pause the writes.  Concurrent backups share one pause and its time limit."""

    def __init__(self, attachment: Attachment) -> None:
        self._attachment = attachment
        self._current: _Pause | None = None

    @contextlib.asynccontextmanager
    async def held(self) -> AsyncIterator[tuple[str, int]]:
        """Propose nothing during the body, but for at most PAUSE_MAX_S.

        Waits for the entries in flight, and yields this shard's cluster id and last raft index.
        Raises NotLeader, NoLeader, ShuttingDown.
        """
        self._attachment.require_leadership()
        pause = self._current or self._begin()
        pause.holder_count += 1
        try:
            replica = pause.replica
            while replica.state_machine.last_applied_index < replica.journal.last_index:
                await asyncio.sleep(POLL_INTERVAL_S)
                self._attachment.require_leadership()
                if pause is not self._current:
                    raise no_leader("the leader did not commit its last entries during the pause")
            yield replica.configuration.cluster_id, replica.state_machine.last_applied_index
        finally:
            pause.holder_count -= 1
            if pause is self._current and not pause.holder_count:
                self._end()

    def _begin(self) -> _Pause:
        loop = asyncio.get_running_loop()
        expiry = loop.call_later(PAUSE_MAX_S, self._end)
        self._current = _Pause(self._attachment.replica, loop.time(), expiry)
        self._current.replica.is_paused = True
        return self._current

    def _end(self) -> None:
        pause = self._current
        assert pause is not None
        self._current = None
        pause.expiry.cancel()
        pause.replica.is_paused = False
        pause.replica.schedule_step()
        duration_s = asyncio.get_running_loop().time() - pause.began_at
        logger.info("a backup has paused the writes duration_ms=%.0f", 1000 * duration_s)
