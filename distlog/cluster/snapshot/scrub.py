"""Scrubbing: rereads each segment from time to time, slowly, and replaces damaged segments.

    the interval is over, or a read has found damage -> check the segments, a window at a time
        a fault in a sealed segment: fetch an undamaged copy from a peer, check it, and put it in
            place, without a restart
        a fault in an active segment: only log it, because the segment is still being written;
            the next snapshot replaces it
    a start has set aside segments that are missing or cut short -> fetch them from a peer

A pass can take days.  So repairs run beside it, and a restart continues it (scrub_state.py).

Until the repair, reads of a damaged batch raise DATA_LOSS, and the batches around it stay readable.
All reads of a segment that is set aside are refused.
"""

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from distlog.base.disk import Disk
from distlog.base.runtime import Clock, Worker
from distlog.base.tasks import Tasks
from distlog.cluster.snapshot.messages import TransferFailed
from distlog.cluster.snapshot.scrub_state import (
    LogOffset,
    ScrubState,
    read_scrub_state,
    write_scrub_state,
)
from distlog.cluster.snapshot.transfer import Progress, SegmentFetcher, Staging
from distlog.errors import DescriptorsExhausted, DiskFailed, StorageFull
from distlog.state.machine import StateMachine
from distlog.storage.invariants import Fault
from distlog.storage.log import Log
from distlog.storage.log_mark import LogMark
from distlog.storage.segment_files import STORE, segment_path
from distlog.storage.segment_scan import SegmentScan

logger = logging.getLogger("distlog.catch_up.scrub")

# Bytes that are checked in one step.
STEP_SIZE = 2 << 20
# The interval at which the scrub collects the damage that reads have found.
POLL_INTERVAL_S = 1.0
# The longest delay before the first pass after a start.
FIRST_DELAY_MAX_S = 600.0
# The interval between two attempts to repair known damage.
REPAIR_INTERVAL_S = 10.0
# The interval at which a pass stores its cursor.  A restart repeats the work since then.
SAVE_INTERVAL_S = 10.0
# The limit on the remembered damaged segments.  The next pass finds further damaged segments.
DAMAGED_MAX = 1000
STORE_PATH = re.compile(rf"/(?P<log_id>[0-9]+)/(?P<base_offset>[0-9]+){re.escape(STORE)}$")


@dataclass(frozen=True, slots=True)
class ScrubSettings:
    """The settings of scrubbing.  Times are in seconds, and rates in bytes per second."""

    # The time from the end of a pass to the beginning of the next pass; 0 for no passes.
    interval_s: float = 86400.0
    rate_max: int = 8 << 20


@dataclass(frozen=True, slots=True)
class _Target:
    """A segment at the time when it was chosen."""

    log_id: int
    base_offset: int
    next_offset: int
    store_size: int
    batch_count: int
    path: str
    is_active: bool
    # Why the start has set the segment aside, or "".
    set_aside: str

    @property
    def start(self) -> LogOffset:
        return self.log_id, self.base_offset


class Scrub:
    """Checks and repairs the segments of one node."""

    def __init__(
        self,
        *,
        settings: ScrubSettings,
        disk: Disk,
        directory: str,
        state_machine: Callable[[], StateMachine | None],
        is_transferring: Callable[[], bool],
        staging: Staging,
        read_worker: Worker,
        clock: Clock,
    ) -> None:
        """Schedule the first pass.

        Args:
            directory: Where the scrub stores its state.
            state_machine: Returns the state of the running replica, or None.
            is_transferring: Tells whether a transfer uses `incoming`.
            read_worker: The worker of client reads.  Once it has run an operation, no earlier read
                holds a replaced file.
        """
        self._settings = settings
        self._disk = disk
        self._directory = directory
        self._state_machine = state_machine
        self._is_transferring = is_transferring
        self._staging = staging
        self._check_worker = staging.check_worker
        self._read_worker = read_worker
        self._clock = clock
        # The known damage: the problem of each damaged segment.
        self.damaged: dict[LogOffset, str] = {}
        self._saved = read_scrub_state(disk, directory)
        # The segments that wait for a check, because a read or the last process found damage.
        self._suspects = set(self._saved.damaged)
        # Where the running pass continues; None between two passes.
        self._cursor = self._saved.cursor
        self.counters: Counter[str] = Counter(
            passes=0, bytes_checked=0, faults_found=0, segments_repaired=0, repairs_failed=0
        )
        # Remembers `close`.  A cancellation alone is lost if a task group fails at the same moment.
        self._is_closed = False
        self._next_repair_at = 0.0
        # A shorter interval between passes also shortens the interval between repairs.
        self._repair_interval_s = min(REPAIR_INTERVAL_S, settings.interval_s or REPAIR_INTERVAL_S)
        # The peers that were connected at the last poll.
        self._known_peers: frozenset[str] = frozenset()
        # The state whose set-aside segments have been collected.
        self._checked_machine: StateMachine | None = None

    def start(self, tasks: Tasks) -> None:
        tasks.start(self._run_repairs())
        tasks.start(self._run_saves())
        if self._settings.interval_s:
            tasks.start(self._run_passes())

    def close(self) -> None:
        """Stop.  The next start continues the pass, and checks the damaged segments again."""
        self._is_closed = True

    def is_suspect(self, log_id: int, base_offset: int) -> bool:
        """Tell whether a segment is set aside, or a read or a check has found damage in it."""
        self._collect_suspects()
        start = (log_id, base_offset)
        target = self._target(start)
        # Beyond its limit, the scrub forgets damage.
        if target is None or target.set_aside or len(self.damaged) >= DAMAGED_MAX:
            return True
        return start in self.damaged or start in self._suspects

    async def _run_passes(self) -> None:
        if self._cursor is None:
            await asyncio.sleep(min(self._settings.interval_s, FIRST_DELAY_MAX_S))
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._state_machine() is not None:
                await self._pass()
                await asyncio.sleep(self._settings.interval_s)

    async def _run_repairs(self) -> None:
        while not self._is_closed:
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._state_machine() is None:
                continue
            self._check_set_aside()
            await self._check_suspects()
            if self.damaged and self._is_repair_due():
                self._next_repair_at = self._clock.monotonic() + self._repair_interval_s
                await self._repair_all()

    def _is_repair_due(self) -> bool:
        """Tell whether to try a repair again: after an interval, or when a new peer connects."""
        before = self._known_peers
        self._known_peers = frozenset(self._staging.peers())
        has_new_peer = bool(self._known_peers - before)
        return has_new_peer or self._clock.monotonic() >= self._next_repair_at

    async def _run_saves(self) -> None:
        """Store each change of the known damage, and from time to time the cursor."""
        saved_at = self._clock.monotonic()
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            damaged = sorted(self.damaged.keys() | self._suspects)
            state = ScrubState(self._cursor, tuple(damaged[:DAMAGED_MAX]))
            is_old = self._clock.monotonic() - saved_at >= SAVE_INTERVAL_S
            if state.damaged != self._saved.damaged or (state != self._saved and is_old):
                with suppress(StorageFull, DescriptorsExhausted):
                    await self._check_worker.submit(
                        write_scrub_state, self._disk, self._directory, state
                    )
                    self._saved = state
                saved_at = self._clock.monotonic()

    # --- Checking --------------------------------------------------------------------------------

    def _logs(self) -> Mapping[int, Log]:
        machine = self._state_machine()
        return {} if machine is None else machine.logs()

    def _target_from(self, log_id: int, offset: int) -> _Target | None:
        """Return the first segment of a log that ends after `offset`."""
        log = self._logs().get(log_id)
        if log is None or (segment := log.describe_at(offset)) is None:
            return None
        if segment.base_offset == segment.next_offset:
            return None
        return _Target(
            log_id,
            segment.base_offset,
            segment.next_offset,
            segment.store_size,
            segment.batch_count,
            segment.path,
            segment.base_offset == log.mark().segment_base_offset,
            segment.problem,
        )

    def _target(self, start: LogOffset) -> _Target | None:
        """Return the segment with this log id and base offset; None if it was removed."""
        target = self._target_from(*start)
        return target if target is not None and target.start == start else None

    def _check_set_aside(self) -> None:
        """Collect the segments that a start has set aside, once for each state of this node."""
        machine = self._state_machine()
        if machine is None or machine is self._checked_machine:
            return
        self._checked_machine = machine
        for log_id, log in machine.logs().items():
            for segment in log.describe() if log.has_set_aside else ():
                if segment.problem and (target := self._target((log_id, segment.base_offset))):
                    self._note(target, target.set_aside)

    def _collect_suspects(self) -> None:
        """Collect the segments in which reads have found damage."""
        machine = self._state_machine()
        for path in machine.take_damaged() if machine is not None else ():
            if match := STORE_PATH.search(path):
                self._suspects.add((int(match["log_id"]), int(match["base_offset"])))

    async def _check_suspects(self) -> None:
        self._collect_suspects()
        for start in sorted(self._suspects):
            if target := self._target(start):
                await self._check(target)
            self._suspects.discard(start)

    async def _pass(self) -> None:
        """Check every segment from the cursor on, at the pace of the settings."""
        checked_before = self.counters["bytes_checked"]
        first_id, first_offset = self._cursor or (0, 0)
        for log_id in sorted(each for each in self._logs() if each >= first_id):
            await self._check_log(log_id, first_offset if log_id == first_id else 0)
        self._cursor = None
        self.counters["passes"] += 1
        logger.info(
            "all segments were read again size=%d damaged=%d",
            self.counters["bytes_checked"] - checked_before,
            len(self.damaged),
        )

    async def _check_log(self, log_id: int, offset: int) -> None:
        log = self._logs().get(log_id)
        # The log may grow faster than the scrub reads.
        end = 0 if log is None else log.next_offset
        while offset < end and (target := self._target_from(log_id, offset)):
            self._cursor = target.start
            await self._check(target)
            offset = target.next_offset

    async def _check(self, target: _Target) -> None:
        if target.set_aside:
            # The damage is known, and the files may be missing.
            return
        directory = target.path.rpartition("/")[0]
        log = self._logs().get(target.log_id)
        was_damaged = target.start in self.damaged
        repaired_count = self.counters["segments_repaired"]
        try:
            if log is not None:
                # The scan opens the files itself.
                log.flush()
            scan = await self._check_worker.submit(
                lambda: SegmentScan(
                    self._disk, directory, target.base_offset, row_count=target.batch_count
                )
            )
        except DiskFailed, DescriptorsExhausted, StorageFull:
            # The segment was trimmed meanwhile, or the node lacks descriptors or space.  In the
            # second case, the next pass tries again.
            return
        steps = scan.steps()
        try:
            while True:
                before = scan.scanned.store_size
                is_done, fault = await self._check_worker.submit(_step, scan, steps)
                checked = max(0, scan.scanned.store_size - before)
                self.counters["bytes_checked"] += checked
                if fault is None and is_done and scan.scanned.batch_count < target.batch_count:
                    problem = (
                        f"the batches end at offset {scan.scanned.next_offset}, not at "
                        f"{target.next_offset}"
                    )
                    fault = Fault(target.path, scan.scanned.store_size, None, problem)
                if fault is not None or is_done:
                    break
                await asyncio.sleep(checked / self._settings.rate_max)
        finally:
            self._check_worker.submit(scan.close)
        if fault is None:
            if was_damaged:
                self.damaged.pop(target.start, None)
            if log is not None:
                scanned = scan.scanned
                log.note_latest(target.base_offset, scanned.next_offset, scanned.latest_ms)
            await asyncio.sleep(checked / self._settings.rate_max)
        elif self.counters["segments_repaired"] != repaired_count:
            # The scan may have read files that a repair has replaced since.
            self._suspects.add(target.start)
        elif self._target(target.start) is not None:
            self._note(target, f"{fault.path}: byte {fault.position}: {fault.problem}")

    def _note(self, target: _Target, problem: str) -> None:
        if self.damaged.get(target.start) != problem:
            self.counters["faults_found"] += 1
            remedy = (
                "and the node cannot replace an active segment: if other nodes have the records, "
                "stop this node, run `distlog cluster rejoin`, and start it again"
                if target.is_active
                else "so the node fetches it from a peer"
            )
            logger.error("a segment is damaged, %s problem=%s", remedy, problem)
        if len(self.damaged) < DAMAGED_MAX:
            self.damaged[target.start] = problem

    # --- Repair -----------------------------------------------------------------------------------

    async def _repair_all(self) -> None:
        if self._is_transferring():
            # The snapshot replaces the damaged segments.
            return
        for start in list(self.damaged):
            target = self._target(start)
            if target is None:
                # The segment was trimmed meanwhile.
                self.damaged.pop(start, None)
            elif not target.is_active:
                await self._repair(target)

    async def _repair(self, target: _Target) -> None:
        """Replace a sealed segment with the copy of the first peer that has it undamaged."""
        problem = "no peer is connected"
        for peer in self._staging.peers():
            if self._is_closed:
                return
            fetch = SegmentFetcher(peer, self._staging, Progress())
            try:
                async with self._staging.lock:
                    await self._replace(fetch, target)
                return
            except TransferFailed as error:
                problem = str(error)
            except (StorageFull, DescriptorsExhausted) as error:
                problem = str(error)
                break
        self.counters["repairs_failed"] += 1
        logger.warning(
            "cannot replace a damaged segment yet: start the other nodes, or fix the reported "
            "problem path=%s problem=%s",
            target.path,
            problem,
        )

    async def _replace(self, fetch: SegmentFetcher, target: _Target) -> None:
        machine = self._state_machine()
        log = self._logs().get(target.log_id)
        if machine is None or log is None:
            return
        end = target.next_offset
        has = fetch.incoming.has
        replace_segment = fetch.incoming.replace_segment
        # A mark as if the log ended with this segment.
        mark = LogMark(target.base_offset, end, 0, end, 0)
        # Files that are trimmed or deleted meanwhile are removed afterwards.
        with log.hold(target.base_offset, end):
            if target != self._target(target.start):
                # The segment was removed before this call.
                return
            listings = await fetch.listing_of(target.log_id, mark)
            expected = (target.base_offset, end, target.store_size, target.batch_count)
            if target.set_aside:
                fits = log.can_replace(listings)
            else:
                fits = [listing[:4] for listing in listings] == [expected]
            if not fits:
                raise fetch.invalid_answer("a list with other segments than this node has there")
            for listing in listings:
                if not await self._check_worker.submit(has, target.log_id, listing):
                    await fetch.segment(target.log_id, listing)
            if self._state_machine() is not machine or self._is_transferring():
                return
            for listing in listings:
                if not await fetch.write_worker.submit(replace_segment, target.log_id, listing):
                    return
            if target.set_aside:
                log.replace(listings)
        # Close the open files of the damaged segments, including the files of running reads.
        for listing in listings:
            path = segment_path(log.path, listing.base_offset, STORE)
            await self._read_worker.submit(machine.drop_idle_files, path)
        self.damaged.pop(target.start, None)
        self.counters["segments_repaired"] += len(listings)
        logger.info("a damaged segment was replaced path=%s peer=%s", target.path, fetch.peer)


def _step(scan: SegmentScan, steps: Iterator[Fault | None]) -> tuple[bool, Fault | None]:
    """Check the next windows.

    Returns whether the segment's end is reached, and the first fault.
    """
    end = scan.scanned.store_size + STEP_SIZE
    for fault in steps:
        if fault is not None or scan.scanned.store_size >= end:
            return False, fault
    return True, None
