"""Group commit: all queued journal operations share one write and one fsync.

Operations that arrive meanwhile share the next write and fsync.

    start -> ticket -> [worker] write + fdatasync -> acknowledgeable() -> start again -> finished()

With durability OS most tickets only write, and small ones do so at once on the loop.  A background
flush syncs the written data after `FLUSH_INTERVAL_S`, when it reaches `FLUSH_SIZE`, or on request.

    first unsynced write -> timer -> flush -> [worker] fdatasync -> durable

Only one sync runs at a time, because the kernel reports a failed write only once, to one of the
syncs.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from distlog.base import histogram as measures
from distlog.base.runtime import Worker
from distlog.errors import DescriptorsExhausted, DistlogError, StorageFull
from distlog.storage.journal.journal import Flush, Journal, SyncTicket

logger = logging.getLogger("distlog.consensus.journal_sync")

# On a full disk: the pause before the journal's write is tried again.
SPACE_RETRY_DELAY_S = 0.5
# With durability OS, a flush begins after this delay or at this many unsynced bytes, unless another
# sync is running.
FLUSH_INTERVAL_S = 0.5
FLUSH_SIZE = 16 << 20


class JournalSync:
    """Schedules the writes and syncs of one journal."""

    def __init__(
        self,
        journal: Journal,
        worker: Worker,
        *,
        guarded: Callable[[Callable[[], object]], None],
        acknowledgeable: Callable[[], None],
        finished: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        """Prepare to sync a journal through a worker.

        Args:
            guarded: Runs the body of a loop callback, and stops the node if that body raises.
            acknowledgeable: Called whenever more operations become acknowledgeable.
            finished: Called after `acknowledgeable`, unless the ticket completed at once on the
                loop.
            now: A clock in seconds.
        """
        self._journal = journal
        self._worker = worker
        self._guarded = guarded
        self._acknowledgeable = acknowledgeable
        self._finished = finished
        self._now = now
        self._loop = asyncio.get_running_loop()
        # How long syncs took, in seconds.
        self.durations = measures.Histogram(measures.DURATIONS_S)
        # How many bytes were written at a time, whether synced or not.
        self.sizes = measures.Histogram(measures.SIZES)
        self._began_at = 0.0
        # The number of syncs that have returned.
        self.synced_count = 0
        # The ticket in progress and the worker's future for it, or None.
        self._ticket: SyncTicket | None = None
        self._writing: asyncio.Future[None] | None = None
        # The ticket's write found no space, and is tried again.
        self.lacks_space = False
        # The flush in progress, the worker's future for it, and the timer for the next flush.
        self._flush: Flush | None = None
        self._flushing: asyncio.Future[None] | None = None
        self._flush_timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    @property
    def is_running(self) -> bool:
        """Tell whether a write or a sync waits for the disk."""
        return self._writing is not None or self._flushing is not None

    def close(self) -> None:
        """Stop scheduling work, and ignore the results of any I/O in progress."""
        self._is_closed = True
        if self._flush_timer is not None:
            self._flush_timer.cancel()

    # --- Tickets --------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin to write the queued operations, unless a ticket is already in progress."""
        while self._ticket is None and self._journal.queue:
            if self._flush is not None and self._journal.must_sync:
                # `_finish_flush` calls `start` again.
                return
            self._ticket = self._journal.begin_sync()
            if self._ticket is None:
                return
            self._write()

    def _write(self) -> None:
        ticket = self._ticket
        if self._is_closed or ticket is None:
            return
        self._began_at = self._now()
        try:
            if ticket.write is None:
                self._writing = self._worker.submit(ticket.run)
            else:
                file = ticket.write()
                if not ticket.syncs:
                    self._written(ticket)
                    return
                self._writing = self._worker.sync(file)
        except (StorageFull, DescriptorsExhausted) as error:
            self._write_later(error)
            return
        self._writing.add_done_callback(lambda done: self._guarded(partial(self._finish, done)))

    def _write_later(self, error: DistlogError) -> None:
        # A retry is safe: the node has acknowledged nothing that depends on this write.
        if not self.lacks_space:
            logger.warning(
                "the journal cannot be written: free space on its disk, or raise the limit of "
                "open files; the node retries automatically problem=%s",
                error,
            )
        self.lacks_space = True
        self._loop.call_later(SPACE_RETRY_DELAY_S, self._guarded, self._write_again)
        # The data of earlier tickets must still be flushed on time.
        self._flush_in_time()

    def _write_again(self) -> None:
        assert self._ticket is not None, "what found no space stays until it does"
        if self._flush is not None and self._ticket.syncs:
            self._loop.call_later(SPACE_RETRY_DELAY_S, self._guarded, self._write_again)
            return
        self._write()
        # The write may have completed synchronously, and more operations may be queued by now.
        self.start()

    def _finish(self, done: asyncio.Future[None]) -> None:
        ticket = self._ticket
        if self._is_closed or done.cancelled() or ticket is None:
            return
        self._writing = None
        try:
            # After a failed write or fsync the page cache may differ from the disk, so the process
            # must stop.
            done.result()
        except (StorageFull, DescriptorsExhausted) as error:
            self._write_later(error)
            return
        self._written(ticket)
        self.start()
        self._finished()

    def _written(self, ticket: SyncTicket) -> None:
        self._ticket = None
        self.lacks_space = False
        self._journal.finish_sync(ticket)
        self.sizes.add(ticket.size)
        if ticket.syncs:
            self.synced_count += 1
            self.durations.add(self._now() - self._began_at)
        self._acknowledgeable()
        if not ticket.syncs:
            self._flush_in_time()

    # --- Background flush -----------------------------------------------------------------------

    def _flush_in_time(self) -> None:
        if self._journal.unsynced_size >= FLUSH_SIZE:
            self._begin_flush()
        elif self._flush_timer is None and self._journal.unsynced_size:
            self._flush_timer = self._loop.call_later(FLUSH_INTERVAL_S, self._on_timer)

    def _on_timer(self) -> None:
        self._flush_timer = None
        if not self._is_closed:
            self._guarded(self._begin_flush)

    def _begin_flush(self) -> None:
        """Begin to sync the written operations, unless a sync is in progress."""
        ticket = self._ticket
        is_ticket_syncing = self._writing is not None and ticket is not None and ticket.syncs
        if self._flush is not None or is_ticket_syncing:
            return
        self._flush = self._journal.begin_flush()
        if self._flush is not None:
            self._flushing = self._worker.sync(self._flush.file)
            finish = partial(self._finish_flush, self._flush, self._now())
            self._flushing.add_done_callback(lambda done: self._guarded(lambda: finish(done)))

    def _finish_flush(self, flush: Flush, began_at: float, done: asyncio.Future[None]) -> None:
        if self._is_closed or done.cancelled():
            return
        self._flush = None
        self._flushing = None
        # A failed sync stops the process, even though no acknowledgement waited for it.
        done.result()
        self.synced_count += 1
        self.durations.add(self._now() - began_at)
        self._journal.finish_flush(flush)
        self.start()
        self._flush_in_time()

    # --- Waiting --------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Wait until all operations that are acknowledgeable now are durable."""
        sequence = self._journal.acknowledgeable_sequence
        while self._journal.durable_sequence < sequence and not self._is_closed:
            self._begin_flush()
            await self._ended()

    async def drain(self) -> None:
        """Wait until all operations are durable, except those for which the disk has no space."""
        journal = self._journal
        while journal.durable_sequence < journal.sequence and not self._is_closed:
            self.start()
            if self.lacks_space:
                await self.flush()
                return
            self._begin_flush()
            await self._ended()

    async def _ended(self) -> None:
        """Wait until the current write or flush has completed and its callback has run."""
        under_way = [each for each in (self._writing, self._flushing) if each is not None]
        # `_finish` and `_finish_flush` were registered first, so they run before this wait returns.
        await asyncio.wait(under_way, return_when=asyncio.FIRST_COMPLETED)
