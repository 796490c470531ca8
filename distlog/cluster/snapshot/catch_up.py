"""Catching up: a node that is too far behind fetches a snapshot from a peer, and installs it.

A snapshot is a checkpoint and its segments.

    the leader requests a transfer -> a peer with a checkpoint that is new enough
        -> a round (transfer.py) -> another round, if the last round fetched much -> `install`

After a short round, the leader's journal usually still has the entries that follow the checkpoint.
Otherwise the leader requests another transfer.  Any connected peer can be the source, and followers
come before the leader.  After a failure the node tries the next peer.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace

from distlog.base.backoff import Backoff
from distlog.base.runtime import Clock
from distlog.base.tasks import Tasks
from distlog.cluster.snapshot.messages import Reason, TransferFailed
from distlog.cluster.snapshot.transfer import (
    LogCopy,
    OwnLogs,
    Progress,
    Round,
    SegmentFetcher,
    Staging,
    TransferredSnapshot,
)
from distlog.errors import DescriptorsExhausted, DistlogError, StorageFull

logger = logging.getLogger("distlog.catch_up.catch_up")

# If a round fetches more than this many bytes, but fewer than the round before it, another round
# follows.
LITTLE_SIZE = 32 << 20
# The delay between two failed attempts.
RETRY_DELAY_S = 0.5
# The longest delay between two failed installations.
INSTALL_DELAY_MAX_S = 30.0
# The node abandons a transfer that the leader has not asked for within this time, because the node
# has then caught up without the transfer.
NEEDED_FOR_S = 30.0
# A transfer is stalled after this long without progress.  The node looks at it at this interval.
STALL_S = 120.0
WATCH_INTERVAL_S = 30.0
# The copied segments whose times are noted in one step of the event loop.
NOTED_PER_STEP = 1000
# The time between two searches for leftovers.
LEFTOVERS_INTERVAL_S = 60.0
# How long the node waits for the leader to confirm that it has all records.
CONFIRM_TIMEOUT_S = 10.0


class CatchUp:
    """The transfers of one node, one at a time."""

    def __init__(
        self,
        *,
        staging: Staging,
        applied_index: Callable[[], int],
        own: OwnLogs,
        install: Callable[[TransferredSnapshot], Awaitable[bool]],
        clock: Clock,
        tasks: Tasks,
    ) -> None:
        """Begin without a transfer.

        Args:
            applied_index: Returns the last entry that this node has applied.
            install: Installs a snapshot.  Returns False if this node does not need the snapshot
                any more, or lacks a part of it.
        """
        self._staging = staging
        self._applied_index = applied_index
        self._own = own
        self._install = install
        self._clock = clock
        # The first entry that the leader has, and when the leader last said so.
        self._first_index = 0
        self._needed_at = 0.0
        self._work = tasks.child()
        self._watch = tasks.child()
        # Remembers `close`.  A cancellation alone is lost if a task group fails at the same moment.
        self._is_closed = False
        # The work of this transfer's rounds, by log id.
        self._copies: dict[int, LogCopy] = {}
        self._is_installing = False
        # A peer that has just begun to write a checkpoint that is new enough, or "".
        # The node asks this peer once more before it asks the next peer.
        self._waited_for = ""
        # Why the last round or installation has failed; "" after a complete round.
        # `Progress.problem` forgets it earlier, when the next round advances.
        self._last_problem = ""
        # None if no transfer is running.
        self._progress: Progress | None = None
        self.counters: Counter[str] = Counter(
            copies_begun=0, copies_finished=0, rounds_failed=0, stalls=0
        )

    # --- Events ----------------------------------------------------------------------------------

    def needed(self, first_index: int) -> None:
        """Note that this node needs entries before `first_index`, which the leader has compacted.

        The replica calls this with every heartbeat until the node has caught up.
        """
        self._first_index = first_index
        self._needed_at = self._clock.monotonic()
        if self._is_needed and not self._is_closed and not self._work.is_running:
            self._work.start(self._run())

    def close(self) -> None:
        """Begin no further transfer.  The owner of `tasks` cancels the running one."""
        self._is_closed = True

    @property
    def progress(self) -> Progress | None:
        """The progress of the running transfer; None if there is none."""
        return replace(self._progress) if self._progress is not None else None

    # --- The transfer -----------------------------------------------------------------------------

    async def _run(self) -> None:
        async with self._staging.lock:
            try:
                await self._copy()
            finally:
                self._watch.cancel()
                self._progress = None
                self._copies = {}

    async def _copy(self) -> None:
        self.counters["copies_begun"] += 1
        progress = Progress()
        self._progress = progress
        self._watch.start(self._watch_progress(progress))
        logger.info(
            "this node is too far behind for the leader's journal and copies a checkpoint "
            "applied_index=%d first_index=%d",
            self._applied_index(),
            self._first_index,
        )
        failures = 0
        backoff = Backoff(2 * RETRY_DELAY_S, INSTALL_DELAY_MAX_S)
        self._waited_for = ""
        self._last_problem = ""
        while self._is_needed:
            copied = await self._round(progress, failures)
            if self._is_closed:
                return
            if copied is None:
                if not self._waited_for:
                    failures += 1
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            self._is_installing = True
            is_installed = await self._install(copied)
            self._is_installing = False
            if is_installed:
                self.counters["copies_finished"] += 1
                self._progress = None
                await self._note_times()
                return
            # A segment that counts as done may be missing.
            self._copies = {}
            failures += 1
            self._report(progress, "going over to the copied state failed: the node's log says why")
            # Each installation interrupts the service for a moment, so the delay grows with each
            # failure.
            await asyncio.sleep(backoff.next_s())
        logger.info("the copy is not needed any more applied_index=%d", self._applied_index())
        await self._staging.write_worker.submit(self._staging.incoming.clear)

    async def _note_times(self) -> None:
        """Tell the installed logs the times of their copied segments, which seeks need."""
        done = (
            (log_id, *each) for log_id, copy in self._copies.items() for each in copy.done.items()
        )
        for number, (log_id, listing, latest_ms) in enumerate(done, 1):
            if latest_ms is not None and (log := self._own.find(log_id)):
                log.note_latest(listing.base_offset, listing.next_offset, latest_ms)
            if not number % NOTED_PER_STEP:
                await asyncio.sleep(0)

    async def _watch_progress(self, progress: Progress) -> None:
        """Notice when the transfer stalls.

        Received bytes alone are no progress: rounds that always fail still fetch the new records.
        A transfer advances if one round keeps working, or if less is missing than ever before.
        """
        missing_min = math.inf
        idle_s = 0.0
        while True:
            before = replace(progress)
            await asyncio.sleep(WATCH_INTERVAL_S)
            missing = progress.size - progress.done_size if progress.size else math.inf
            has_worked = (
                progress.done_size > before.done_size or progress.listed_count > before.listed_count
            )
            is_same_round = progress.round_count == before.round_count
            if missing < missing_min or (is_same_round and (has_worked or self._is_installing)):
                missing_min = min(missing, missing_min)
                idle_s = 0.0
                progress.stall = ""
                continue
            idle_s += WATCH_INTERVAL_S
            if idle_s >= STALL_S:
                self._report_stall(progress)

    def _report_stall(self, progress: Progress) -> None:
        cause = self._last_problem or "it waits for a disk, or cannot keep up with the writes"
        if not progress.stall:
            self.counters["stalls"] += 1
            logger.warning(
                "the snapshot transfer makes no progress: fix the reported problem, and it "
                "continues problem=%s",
                cause,
            )
        progress.stall = cause

    @property
    def _is_needed(self) -> bool:
        """Tell whether this node still needs an entry that the leader has compacted."""
        is_recent = self._clock.monotonic() - self._needed_at < NEEDED_FOR_S
        return is_recent and self._applied_index() < self._first_index

    async def _round(self, progress: Progress, failures: int) -> TransferredSnapshot | None:
        """Run rounds until little is missing.  Return None if a round fails."""
        peers = self._staging.peers()
        if not peers:
            self._report(progress, "no peer is connected that could be copied from")
            return None
        peer = peers[failures % len(peers)]
        copied: TransferredSnapshot | None = None
        last_size = math.inf
        while True:
            fetched_before = progress.fetched_size
            index_min = max(self._first_index, self._applied_index() + 1)
            if copied is not None:
                index_min = max(index_min, copied.image.raft_index)
            fetch = SegmentFetcher(peer, self._staging, progress)
            before = copied
            try:
                copied = await Round(fetch, self._own, self._copies).run(index_min)
            except TransferFailed as error:
                self.counters["rounds_failed"] += 1
                self._report(progress, str(error))
                is_new = error.reason is Reason.TOO_OLD and self._waited_for != peer
                self._waited_for = peer if is_new else ""
                return None
            except (StorageFull, DescriptorsExhausted) as error:
                self.counters["rounds_failed"] += 1
                self._report_no_space(progress, error)
                self._waited_for = ""
                return None
            progress.problem = ""
            self._last_problem = ""
            is_same = before is not None and before.image.raft_index == copied.image.raft_index
            size = progress.fetched_size - fetched_before
            # The first round compares all segments, so it can be long although it fetches little.
            is_outdated = before is None and copied.image.raft_index < self._first_index
            if is_same or not (is_outdated or LITTLE_SIZE < size < last_size):
                return copied
            last_size = math.inf if before is None else size

    def _report(self, progress: Progress, problem: str) -> None:
        if self._last_problem != problem:
            logger.info("the copy waits problem=%s", problem)
        self._last_problem = problem
        progress.problem = problem

    def _report_no_space(self, progress: Progress, error: DistlogError) -> None:
        missing = progress.size - progress.done_size
        problem = (
            f"{error}: about {missing} bytes are still to be copied, and the disk has no room for "
            "them"
        )
        if not self._last_problem:
            logger.warning(
                "the snapshot transfer waits for disk space: free some, and it continues. If "
                "the node still has deleted records, stop it and run `distlog cluster rejoin` "
                "missing=%d problem=%s",
                missing,
                error,
            )
        self._last_problem = problem
        progress.problem = problem


class Leftovers:
    """Removes staged segments that the node does not need any more.

    An interrupted transfer leaves its segments for the next transfer.  `distlog cluster rejoin`
    also stages the segments of a directory.  If the node then catches up without the staged
    segments, nothing else would remove them.
    """

    def __init__(
        self,
        *,
        staging: Staging,
        is_wanted: Callable[[], bool],
        confirm: Callable[[], Awaitable[object]],
    ) -> None:
        """Prepare the search.

        Args:
            is_wanted: Tells whether a transfer or a repair needs staged segments.
            confirm: Returns when this node has all records that were acknowledged before the call.
                Raises DistlogError if no leader can confirm that.
        """
        self._staging = staging
        self._is_wanted = is_wanted
        self._confirm = confirm
        self.counters: Counter[str] = Counter(cleared=0)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(LEFTOVERS_INTERVAL_S)
            if not self._is_wanted() and not await self._on_disk(self._staging.incoming.is_empty):
                await self._poll()

    async def _poll(self) -> None:
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await self._confirm()
        except DistlogError, TimeoutError:
            # This node may lack records, and need the staged segments.
            return
        async with self._staging.lock:
            if self._is_wanted():
                return
            await self._on_disk(self._staging.incoming.clear)
        self.counters["cleared"] += 1
        logger.info("what was staged for a copy is not needed and was removed")

    def _on_disk[Result](self, operation: Callable[[], Result]) -> Awaitable[Result]:
        return self._staging.write_worker.submit(operation)
