"""The program's waits for records, which run in the session's loop."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from distlog.client.groups.fetcher import Fetcher
from distlog.client.groups.progress import MemberProgress
from distlog.client.groups.results import GroupResults
from distlog.client.groups.status import MemberStatus
from distlog.client.transport.routing import Routing


@dataclass(eq=False, repr=False)
class RecordWaits:
    """Waits for the next batch or for the end, and goes back after a failed result."""

    _status: MemberStatus
    _progress: MemberProgress
    _fetcher: Fetcher
    _results: GroupResults
    _routing: Routing
    # `GroupSession.join`, and the part of it that brings an absent member back without waiting.
    _join: Callable[[], Awaitable[None]]
    _end_absence: Callable[[], None]

    async def wait(self) -> bool:
        """Wait until there is a record to take; return False at the end.  Safe to cancel.

        Raises the errors of `GroupConsumer.__anext__`.
        """
        self._routing.pool.check_process()
        self._fetcher.put_back_collected()
        self._progress.collected = None
        self._status.waiting_count += 1
        try:
            await self._join()
            if await self._until_batch():
                return True
            await self._reach_end()
            return False
        finally:
            self._status.waiting_count -= 1

    async def collect(self, count_max: int, timeout_s: float) -> None:
        """Collect `count_max` records, or fewer if the time is up.  Otherwise like `wait`."""
        self._routing.pool.check_process()
        collected = self._progress.collected
        assert collected is not None, "`begin_collecting` comes first"
        # A cancelled call may have left records.
        is_stale = collected.is_leaving or collected.is_interrupted or self._results.has_new_losses
        if is_stale or len(collected.records) > count_max:
            self._fetcher.put_back_collected()
        self._status.waiting_count += 1
        try:
            await self._join()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(None if timeout_s == math.inf else timeout_s):
                    while len(collected.records) < count_max and await self._until_batch():
                        current = self._progress.current
                        assert current is not None, "a batch has arrived"
                        start = current.taken
                        if records := current.take_records(count_max - len(collected.records)):
                            current.held.note_input(start)
                            collected.starts.setdefault(current.held, start)
                            collected.records += records
                if not collected.records:
                    await self._reach_end()
            self._status.raise_failure()
        finally:
            self._status.waiting_count -= 1

    async def _until_batch(self) -> bool:
        """Wait for a current batch; return False at the end, or if collecting must stop."""
        if self._status.has_revoked:
            self._status.rebalance_due.set()
        while not (self._status.is_closed or self._status.has_ended):
            self._status.raise_failure()
            self._check_results(may_repeat=not self._status.is_stopped)
            collected = self._progress.collected
            if self._status.is_stopped or (collected is not None and collected.is_leaving):
                break
            self._end_absence()
            if self._fetcher.is_current_batch_needed():
                return True
            if self._fetcher.ready:
                self._fetcher.receive(self._fetcher.ready.popleft())
            elif self._fetcher.is_at_end():
                if collected is not None and collected.records:
                    break
                await self._flush_results()
                if not self._results.has_new_losses:
                    break
            else:
                self._status.arrived.clear()
                await self._status.arrived.wait()
        return False

    async def _reach_end(self) -> None:
        """Wait for the last results, so that the loop raises their failure instead of ending."""
        if self._status.is_closed or self._status.has_ended:
            return
        await self._flush_results()
        self._check_results(may_repeat=False)
        self._status.has_ended = True

    async def _flush_results(self) -> None:
        # Lets a partition move during the wait.
        if self._progress.current is not None and self._progress.in_transaction is None:
            self._progress.current = None
        if self._results.has_pending_inputs():
            await self._results.flush()

    def _check_results(self, *, may_repeat: bool) -> None:
        fetcher = self._fetcher
        self._results.check(fetcher.put_back_collected, fetcher.rewind, may_repeat=may_repeat)
