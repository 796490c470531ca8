"""Decides which records of one partition the members of a queue get, and keeps their locks.

This module reads no clock: all times are arguments.
"""

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

from distlog.cluster.queues import crashes
from distlog.cluster.queues.capacity import Room
from distlog.cluster.queues.changes import CheckNewTopic, allow_new_topic
from distlog.cluster.queues.key_lines import KeyLines
from distlog.cluster.queues.record_cache import CHUNK_COUNT_MAX, Chunk, size_of
from distlog.cluster.queues.schedule import Entry, Schedule
from distlog.cluster.queues.turns import RetryTurns
from distlog.records.delays import due_ms_of
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition
from distlog.state.queues.rows import (
    Row,
    RowArray,
    Status,
    are_delayed,
    are_folded,
    are_new,
    job_counts,
)
from distlog.state.queues.settings import QueueSettings
from distlog.state.queues.table import Position, QueueTable
from distlog.state.topics import Partition

# The last header of a dead letter that was sent back.
# The header names a queue, and all other queues pass over the record.
ONLY_FOR = "distlog-queue"
# How often a dispatcher checks again while its queue is at a limit (capacity.py).
FULL_PAUSE_MS = 1000
# A dispatcher reads no further while this many of its findings are proposed but not applied.
# *Findings* are the changes of rows that `fill` discovers, such as gaps and delays.
FINDING_COUNT_MAX = 20_000
# A row with at least this many records is read as a chunk, and not as picks (record_cache.py).
LONG_ROW_COUNT = 500
# Beyond this many jobs, the new rows of a partition cannot come from the locks of a former leader.
BACKLOG_COUNT_MIN = 10_000
# One call of `fill` looks at no more than this many ranges, or about this many records.
STEP_COUNT_MAX = 2000


class Delivery(NamedTuple):
    """A record that a member has locked."""

    partition: TopicPartition
    partition_id: int
    record: KafkaRecord
    # 1 for the first delivery.
    delivery_count: int
    # A lock of the record was lost before, so a member that reports starts must announce the
    # record.
    was_lost: bool = False
    # The record is on trial, and its member must keep lost records of other shards away from it.
    is_trial: bool = False


@dataclass(slots=True, eq=False)
class Member:
    """A worker of a queue."""

    queue: str
    member_id: str
    # The subject that has joined.  No other subject may use the member.
    subject: str
    topics: tuple[str, ...]
    client_id: str
    client_host: str
    session_s: float
    # The member's last call, in the time of the engine, which stands still while the node is
    # stalled.
    heard_s: float
    # None of the member's locks expires before this time.
    next_expiry_s: float = float("inf")
    # An ordered set.
    locks: dict[Lock, None] = field(default_factory=dict)
    isolation: crashes.Isolation = field(default_factory=crashes.Isolation)
    # The member says which records it has begun.  Otherwise each delivered record counts as begun.
    reports_starts: bool = False
    # By topic.  A take empties the topics with higher numbers first; the default is 0.
    priorities: dict[str, int] = field(default_factory=dict)
    # Counts the member's takes, so that each take begins at another topic.
    take_count: int = 0
    has_left: bool = False
    # A move or a reset has ended a lock, and the member has not named its records since.
    has_revoked_lock: bool = False
    check_new_topic: CheckNewTopic = allow_new_topic
    # The last three fields are only for a member that speaks Kafka's protocol.
    epoch: int = 0
    rack: str = ""
    # The UUID and the number of partitions of each of the member's topics.
    assigned: tuple[tuple[bytes, int], ...] = ()


@dataclass(slots=True, eq=False)
class Lock:
    """A member's claim on one delivered record."""

    member: Member
    dispatcher: Dispatcher
    # The state of the record before this delivery.
    row: Row
    expires_s: float
    is_trial: bool = False
    has_begun: bool = False
    # Only in an ordered queue: an earlier delivery has succeeded, so any end of this lock accepts.
    is_accepted: bool = False
    # Only in an embedded log: the row that is stored in case the process dies.
    crash_row: Row | None = None

    def row_after_crash(self, settings: QueueSettings) -> Row:
        return crashes.row_after_crash(
            self.row,
            settings,
            has_begun=self.has_begun,
            is_alone=len(self.member.locks) == 1 and not self.member.isolation.is_spread,
            reports_starts=self.member.reports_starts,
        )


@dataclass(slots=True)
class Take:
    """One request for records, while the dispatchers fill it."""

    member: Member
    settings: QueueSettings
    # How many more records and bytes the take has room for.
    # Only the first record may exceed the size.
    count: int
    size: int
    # The bytes that the response adds to each record, at most.
    overhead_size: int = 0
    now_ms: int = 0
    # In the time of the engine.
    now_s: float = 0.0
    expires_s: float = 0.0
    taken: list[tuple[Lock, Delivery]] = field(default_factory=list)

    @property
    def has_room(self) -> bool:
        member = self.member
        is_barred = member.has_left or member.isolation.is_barred(self.now_s)
        return self.count > 0 and self.size > 0 and not is_barred

    def cost_of(self, record: KafkaRecord) -> int:
        return size_of(record) + self.overhead_size

    def admits_lost(self, row: Row) -> bool:
        """Tell whether the member may now get a record whose lock was lost before."""
        isolation = self.member.isolation
        if not isolation.admits(is_trial=crashes.trial_of(row, self.settings) > 0):
            return False
        is_ready = isolation.has_turn(self.now_s) and isolation.is_quiet(self.now_s)
        return is_ready or not crashes.is_suspect(row, self.settings)


class Wanted(NamedTuple):
    """The records that `fill` needs next.

    With a count of 0, `fill` only yields to the event loop.
    """

    offset: int
    record_count: int
    is_fresh: bool
    # The neighbouring records are due at other times, so the read makes picks (record_cache.py).
    is_scattered: bool = False


class Source(NamedTuple):
    """The next range to look at."""

    first: int
    end: int
    # Marks the range as seen up to an offset.
    advance: Callable[[int], None]
    is_fresh: bool = False
    may_unfold: bool = False
    is_retry: bool = False


class Dispatcher:
    """Hands out the records of one partition for one queue, during one term."""

    def __init__(
        self,
        queue: str,
        partition: Partition,
        position: Position,
        *,
        is_ordered: bool,
        is_full: bool,
    ) -> None:
        self.queue = queue
        self.partition = partition
        self.position = position
        # The records from here on are fresh: this leader has not looked at them.
        self.scanned = position.cursor
        self._fresh_paused_ms = 0
        # Only in an ordered queue: all unfinished records before `scanned`.
        self.lines: KeyLines | None = None
        # Only in an ordered queue: why the record at `scanned` could not be read, or "".
        self.scan_problem = ""
        # Invariant: an unfinished record is fresh, blocked, locked, settling, a suspect, parked, a
        # pending finding, or in one of the next four: the schedule of delayed rows, the schedule
        # of folded rows, the heap of retries with a delay, or the heap of all other ranges.
        self._delays = Schedule(position, are_delayed)
        self._folds = Schedule(position, are_folded)
        self._retries: list[Entry] = []
        self._ranges: list[Entry] = []
        self._turns = RetryTurns()
        # The latest time at which `unblock` has scheduled a record.
        self._unblocked_ms = 0
        # Due ranges that could not be read, as (first, end).
        # Only the first range is tried again, because thousands of them would starve the other
        # records.
        self._parked: deque[tuple[int, int]] = deque()
        self._parked_until_ms = 0
        # By offset.
        self.locks: dict[int, Lock] = {}
        # By offset: how many outcomes of the record are proposed but not applied.
        self.settling: Counter[int] = Counter()
        # How many of the settling records wait for their dead letter.  These records count as
        # locks, because workers could otherwise fail faster than dead letters are written.
        self.failing_count = 0
        # The offsets of due records that wait for a quiet member, and whether each is on trial.
        self.suspects: dict[int, bool] = {}
        # The member that is draining to make room for a suspect.
        self._drainer: Member | None = None
        # The gaps and delays that `fill` has found, for the caller to propose.
        self.changes: list[Row] = []
        # The records that `fill` has found in need of a dead letter.
        self.failed: list[Row] = []
        # How many records had a row and were compacted away, for the caller to report.
        self.lost_count = 0
        # How many findings are proposed but not applied.
        self.finding_count = 0
        # True while a take reads records for this dispatcher.
        # Other takes would only repeat the read.
        self.is_reading = False
        # The delayed records from here on were found beyond the limit of the queue (folding.py).
        self.surplus_from: int | None = None
        self.start_over(is_ordered=is_ordered, is_full=is_full)

    def start_over(self, *, is_ordered: bool, is_full: bool) -> None:
        """Find the unfinished records again.  An ordered queue reads them all, for their keys.

        Args:
            is_full: Whether the queue is at its limit of retries.
        """
        if is_ordered:
            self.lines = KeyLines()
            self.scanned = self.position.first_unfinished
            self._retries = []
            self._ranges = []
        else:
            self.lines = None
            rows, self.scanned = _without_backlog(self.position, is_full=is_full)
            self._retries, self._ranges = _other_entries(rows)
        self.scan_problem = ""
        self.surplus_from = None
        self.reschedule()

    def is_current(self, queues: QueueTable) -> bool:
        """Return False once a reset, a deletion or a move has taken the position away."""
        return queues.position(self.queue, self.partition.partition_id) is self.position

    def schedule(self, due_ms: int, first: int, end: int) -> None:
        """Look at the range [first, end) again at `due_ms`."""
        heapq.heappush(self._ranges, (due_ms, first, end))

    def schedule_row(self, row: Row) -> None:
        """Look at a row again when it is due."""
        is_retry = row.due_ms and row.delivery_count and row.status == Status.WAITING
        heap = self._retries if is_retry else self._ranges
        heapq.heappush(heap, (row.due_ms, row.first, row.end))

    def unblock(self, first: int, end: int, now_ms: int) -> None:
        """Schedule the successor of each head in [first, end) that is finished or trimmed."""
        if self.lines is None:
            return
        for head in self.lines.heads_in(first, end):
            has_ended = head < self.partition.start_offset or self.position.row_at(head) is None
            if not has_ended or head in self.locks:
                continue
            if (successor := self.lines.pop(head)) is not None:
                # With the time 0, long lines would starve the retries.
                self.schedule(now_ms, successor, successor + 1)
                self._unblocked_ms = max(self._unblocked_ms, now_ms)

    def _follow_clock(self, now_ms: int) -> None:
        """Keep the unblocked records due if the clock has gone back."""
        if now_ms >= self._unblocked_ms:
            return
        # `fill` schedules the delayed jobs among these ranges again, by their rows.
        self._ranges = [
            (min(due_ms, now_ms) if due_ms <= self._unblocked_ms else due_ms, first, end)
            for due_ms, first, end in self._ranges
        ]
        heapq.heapify(self._ranges)
        self._unblocked_ms = now_ms

    def schedule_delay(self, row: Row) -> None:
        """Look at a delayed row when it is due.  The row must be in the position already."""
        self._delays.add(row)

    def reschedule(self) -> None:
        """Find the delayed and the folded rows again."""
        self._delays.reset()
        self._folds.reset()

    def spare(self, end: int) -> None:
        """Fold no records before this offset."""
        if self.surplus_from is not None:
            self.surplus_from = max(self.surplus_from, end)

    def is_taken(self, offset: int) -> bool:
        """Tell whether a record is locked, or its outcome is proposed but not applied."""
        return offset in self.locks or offset in self.settling

    def is_open(self, settings: QueueSettings) -> bool:
        """Tell whether `fill` may lock more records."""
        has_free_locks = len(self.locks) + self.failing_count < settings.lock_count_max
        return has_free_locks and self.finding_count < FINDING_COUNT_MAX and not self.is_reading

    def next_work_ms(self, now_ms: int, end: int, room: Room) -> int | None:
        """Return when `fill` will find work; None if work needs new records or outcomes first."""
        if self.suspects:
            return 0
        self._follow_clock(now_ms)
        begin_ms = 0 if room.may_begin_jobs else now_ms + FULL_PAUSE_MS
        times = []
        for heap in filter(None, (self._ranges, self._retries)):
            due_ms, _, _ = heap[0]
            times.append(due_ms)
        if self._parked:
            times.append(self._parked_until_ms)
        if self.scanned < end:
            scan_ms = begin_ms if room.may_look_ahead else now_ms + FULL_PAUSE_MS
            times.append(max(self._fresh_paused_ms, scan_ms))
        if delays := self._delays.upcoming():
            due_ms, _, _ = delays[0]
            times.append(max(due_ms, begin_ms))
        if folds := self._upcoming_folds():
            unfold_ms = 0 if room.may_unfold else now_ms + FULL_PAUSE_MS
            due_ms, _, _ = folds[0]
            times.append(max(due_ms, unfold_ms))
        return min(times, default=None)

    def awaits_delay(self, now_ms: int, until_ms: int) -> bool:
        """Tell whether the earliest delayed row is not due now, but will be by `until_ms`."""
        delays = self._delays.upcoming()
        return _is_due(delays, until_ms) and not _is_due(delays, now_ms)

    def delayed_offsets(self, until_ms: int, count_max: int) -> list[int]:
        """Return the first offsets of the earliest delayed rows that are due by `until_ms`.

        Long rows are left out, because they are not read as picks.
        """
        entries = [each for each in self._delays.upcoming() if each[0] <= until_ms]
        earliest = heapq.nsmallest(count_max, entries)
        return [first for _, first, end in earliest if end - first < LONG_ROW_COUNT]

    def active_heads(self) -> set[int]:
        """Return the heads that wait for no delay, so that their successors may follow soon."""
        if self.lines is None:
            return set()
        # After an outage, the heap may have 100,000 heads.  Its top has most of the next ones.
        entries = self._ranges[:CHUNK_COUNT_MAX]
        scheduled = [first for due_ms, first, _ in entries if due_ms <= self._unblocked_ms]
        return self.lines.heads.keys() & {*self.locks, *self.settling, *scheduled}

    def next_in_lines(self, heads: Iterable[int], within: range, depth_max: int) -> list[list[int]]:
        """Return for each head's line the undelivered jobs in a range, among its first jobs."""
        found = []
        for head in heads:
            if self.lines is not None and within.start - CHUNK_COUNT_MAX <= head < within.stop:
                offsets = self.lines.behind(head, within, depth_max)
                if head in within and head not in self.locks and head not in self.settling:
                    offsets.insert(0, head)
                if offsets:
                    found.append(offsets)
        return found

    def _upcoming_folds(self) -> list[Entry]:
        return self._folds.upcoming() if self.position.rows.usage.folded_count else []

    def pause_fresh(self, until_ms: int) -> None:
        self._fresh_paused_ms = until_ms

    def resume(self) -> None:
        """End the pauses of all records."""
        self._fresh_paused_ms = 0
        self._parked_until_ms = 0

    def next_parked(self, count: int) -> list[int]:
        """Return the first offsets of the parked ranges that are tried next."""
        return [first for first, _ in islice(self._parked, count)]

    def pause(self, wanted: Wanted, until_ms: int, *, keeps_turn: bool = False) -> None:
        """Set the wanted records aside until `until_ms`, because they cannot be read now.

        Args:
            keeps_turn: Try these records again before the other parked ranges.
        """
        if wanted.is_fresh:
            self.pause_fresh(until_ms)
            return
        if not self._parked:
            self._parked_until_ms = until_ms
        heaps = self._ranges, self._retries, self._delays.upcoming()
        heap = next((each for each in heaps if _begins_at(each, wanted.offset)), None)
        if wanted.offset in self.suspects:
            del self.suspects[wanted.offset]
            self._parked.append((wanted.offset, wanted.offset + 1))
        elif heap is not None:
            _, first, end = heapq.heappop(heap)
            self._parked.append((first, end))
        elif self._parked and self._parked[0][0] == wanted.offset:
            self._parked_until_ms = until_ms
            if not keeps_turn:
                self._parked.rotate(-1)
        else:
            folds = self._upcoming_folds()
            if _begins_at(folds, wanted.offset):
                _, first, end = folds[0]
                heapq.heapreplace(folds, (until_ms, first, end))

    def fill(
        self, take: Take, end: int, room: Room, chunk_at: Callable[[int, bool], Chunk | None]
    ) -> Wanted | None:
        """Lock available records below `end`.

        Returns None when there is nothing more to lock.  Otherwise the caller reads the wanted
        records, and calls `fill` again.

        Args:
            chunk_at(offset, is_fresh): Returns the records from that offset on, if they are in
                memory.
        """
        self._follow_clock(take.now_ms)
        steps = 0
        while take.has_room and self.is_open(take.settings):
            if steps >= STEP_COUNT_MAX:
                return Wanted(offset=0, record_count=0, is_fresh=False)
            source = self._next_source(take, end, room)
            if source is None:
                return None
            first, stop, advance, is_fresh, may_unfold, is_retry = source
            rows = self.position.unfinished(max(first, self.partition.start_offset), stop)
            row = next(rows, None)
            steps += 1
            # An ordered queue needs the key of each fresh record, whatever its state.
            lines = self.lines if is_fresh else None
            if row is None:
                advance(stop)
                self.unblock(first, stop, take.now_ms)
            elif lines is None and row.status == Status.FOLDED and not may_unfold:
                advance(row.end)
                self._folds.add(row)
            elif lines is None and row.due_ms > take.now_ms:
                # Schedule the row again: if the clock has gone back, no other entry covers the row.
                advance(row.end)
                self.schedule_row(row)
            elif (chunk := chunk_at(row.first, is_fresh)) is None:
                if row.first > first:
                    # The wanted record must be the first of its source, for `pause`.
                    advance(row.first)
                    continue
                return _wanted(row, stop, is_fresh)
            else:
                part = row.part(row.first, min(row.end, chunk.end))
                if lines is not None:
                    reached = self._line_up(lines, chunk, range(row.first, stop), take)
                elif row.status == Status.FOLDED:
                    reached = self._unfold(part, chunk)
                else:
                    reached = self._visit_in_turn(take, part, chunk, is_retry=is_retry)
                if is_fresh and room.has_surplus and self.surplus_from is None:
                    self.surplus_from = row.first
                steps += reached - row.first
                advance(reached)
        return None

    def _next_source(self, take: Take, end: int, room: Room) -> Source | None:
        """Return the next range to look at; None if there is none, or the member begins to drain.

        The order is: suspects, folded rows, parked ranges, scheduled rows, fresh records.
        During the turn of new jobs (turns.py), retries with a delay come last.
        """
        if self.suspects and (offset := self.suspect_for(take)) is not None:
            if take.member.isolation.is_quiet(take.now_s):
                advance = partial(self._pass_suspect, offset, self.suspects[offset])
                return Source(offset, offset + 1, advance)
            self._drainer = take.member
            take.member.isolation.drain(take.now_s)
            return None
        folds = self._upcoming_folds()
        if room.may_unfold and _is_due(folds, take.now_ms):
            _, first, stop = folds[0]
            return Source(first, stop, partial(_pass_first, folds), may_unfold=True)
        # Parked ranges were due before the scheduled rows, which may never run out.
        if self._parked and self._parked_until_ms <= take.now_ms:
            first, stop = self._parked[0]
            return Source(first, stop, self._pass_parked)
        heap = self._ranges
        delays = self._delays.upcoming()
        if delays and room.may_begin_jobs and (not heap or delays[0] < heap[0]):
            heap = delays
        retries = self._retries
        if retries and not self._turns.new_count_max and (not heap or retries[0] < heap[0]):
            heap = retries
        if _is_due(heap, take.now_ms):
            _, first, stop = heap[0]
            return Source(first, stop, partial(_pass_first, heap), is_retry=heap is retries)
        may_scan = room.may_begin_jobs and room.may_look_ahead
        if self.scanned < end and may_scan and self._fresh_paused_ms <= take.now_ms:
            return Source(self.scanned, end, self._pass_fresh, is_fresh=True)
        if _is_due(retries, take.now_ms):
            _, first, stop = retries[0]
            return Source(first, stop, partial(_pass_first, retries), is_retry=True)
        return None

    def suspect_for(self, take: Take) -> int | None:
        """Return the offset of the first suspect that the member can take now, or drain for."""
        isolation = take.member.isolation
        has_drainer = self._drainer is not None and self._drainer.isolation.is_barred(take.now_s)
        if has_drainer and not isolation.is_quiet(take.now_s):
            return None
        if isolation.has_turn(take.now_s) and isolation.admits(is_trial=False):
            for offset, is_trial in self.suspects.items():
                if isolation.admits(is_trial=is_trial):
                    return offset
        return None

    def _pass_suspect(self, first: int, was_trial: bool, offset: int) -> None:
        # After a change of the settings, `_visit` may have kept the record as a trial.
        if first < offset and self.suspects[first] == was_trial:
            del self.suspects[first]
        if self._drainer and not self.suspects:
            # Other members have taken the suspects, so the draining member may take records again.
            self._drainer.isolation.is_draining = False

    def _pass_parked(self, offset: int) -> None:
        _, end = self._parked.popleft()
        if offset < end:
            self._parked.appendleft((offset, end))

    def _pass_fresh(self, offset: int) -> None:
        self.scanned = offset
        # Only fresh records end a series, or a trickle of delayed jobs would let them starve.
        self._turns.retry_count = 0
        self.scan_problem = ""

    def _line_up(self, lines: KeyLines, chunk: Chunk, fresh: range, take: Take) -> int:
        """Add the unfinished records of a chunk to their lines, and schedule the heads.

        Returns the first offset that was not handled.
        """
        end = min(fresh.stop, chunk.end)
        head_count = 0
        head_count_max = min(take.count, self._turns.new_count_max or take.count)
        for row in self.position.unfinished(fresh.start, end):
            offset = row.first
            is_folded = row.status == Status.FOLDED
            for record in chunk.between(row.first, row.end):
                if head_count == head_count_max:
                    return offset
                if offset < record.offset and not is_folded:
                    self._skip(row, offset, record.offset)
                offset = record.offset + 1
                if is_folded and due_ms_of(record.headers) < row.due_ms:
                    # The record is finished, and must not hold up its key until the row is due.
                    continue
                if lines.add(record.offset, record.key):
                    head_count += 1
                    self.schedule_row(row.part(record.offset, offset))
                elif record.headers and take.settings.has_delays and row.is_new:
                    self._find_blocked_delay(record, take.now_ms)
            if offset < row.end and not is_folded:
                self._skip(row, offset, row.end)
        return end

    def _find_blocked_delay(self, record: KafkaRecord, now_ms: int) -> None:
        """Give a blocked job its delayed row, so that the counts and the limit of delays see it."""
        offset = record.offset
        due_ms = due_ms_of(record.headers)
        # A retry that is in flight must not be overwritten.
        if due_ms > now_ms and offset not in self.settling:
            self.changes.append(Row(offset, offset + 1, due_ms))

    def _visit_in_turn(self, take: Take, row: Row, chunk: Chunk, *, is_retry: bool) -> int:
        """Call `_visit` for the part of a row that fits into the present turn."""
        turns = self._turns
        if is_retry:
            count_max = turns.retry_count_max
            count = turns.count_retries
        elif turns.new_count_max and not row.delivery_count:
            count_max = turns.new_count_max
            count = turns.count_new_jobs
        else:
            return self._visit(take, row, chunk)
        before = len(take.taken)
        reached = self._visit(take, row.part(row.first, min(row.end, row.first + count_max)), chunk)
        count(len(take.taken) - before)
        return reached

    def _visit(self, take: Take, row: Row, chunk: Chunk) -> int:
        """Handle the records of a due row in order, while the take has room.

        Returns the offset of the first record that was not handled.
        """
        offset = row.first
        settings = take.settings
        member = take.member
        # A member may release a whole take because of one bad record.  So a record comes alone at
        # its last retry, as in Kafka.  A member that reports starts settles each record by itself.
        is_last = crashes.is_last_retry(row, settings) and not member.reports_starts
        is_suspect = crashes.is_suspect(row, settings)
        checks_delay = settings.has_delays and row.is_new
        has_failed = row.status == Status.FAILED
        for record in chunk.between(row.first, row.end):
            if offset < record.offset:
                self._skip(row, offset, record.offset)
                offset = record.offset
            if not take.has_room or len(self.locks) + self.failing_count >= settings.lock_count_max:
                return offset
            if offset in self.locks or offset in self.settling:
                pass
            elif self.lines is not None and offset not in self.lines.heads:
                # `_line_up` or `unblock` will schedule the record.
                pass
            elif record.headers and is_for_another(record, self.queue):
                self.changes.append(Row(offset, offset + 1, status=Status.FINISHED))
            elif has_failed:
                self.failed.append(row.part(offset, offset + 1))
            elif (
                checks_delay
                and record.headers
                and (due_ms := due_ms_of(record.headers)) > take.now_ms
            ):
                self.changes.append(Row(offset, offset + 1, due_ms))
            elif row.lost_count and not take.admits_lost(row):
                self.suspects[offset] = crashes.trial_of(row, settings) > 0
            elif take.taken and (is_last or take.cost_of(record) > take.size):
                # The record must wait for the next take.
                take.count = 0
                return offset
            else:
                lock = self.lock(member, row.part(offset, offset + 1), take.expires_s, settings)
                delivery = Delivery(
                    self.partition.name,
                    self.partition.partition_id,
                    unmarked(record) if record.headers else record,
                    row.delivery_count + 1,
                    row.lost_count > 0,
                    lock.is_trial and member.isolation.is_spread,
                )
                take.taken.append((lock, delivery))
                take.count = 0 if is_last else take.count - 1
                take.size -= take.cost_of(record)
                member.isolation.delivered(take.now_s, is_suspect=is_suspect)
            offset += 1
        if offset < row.end:
            self._skip(row, offset, row.end)
        return row.end

    def _unfold(self, row: Row, chunk: Chunk) -> int:
        """Give each job of a folded row its own row again.  Return the end of the row."""
        offset = row.first
        for record in chunk.between(row.first, row.end):
            due_ms = due_ms_of(record.headers)
            if due_ms >= row.due_ms:
                if offset < record.offset:
                    self.changes.append(Row(offset, record.offset, status=Status.FINISHED))
                offset = record.offset + 1
                # An outcome in flight is newer than the folded row, and must not be overwritten.
                if record.offset not in self.settling:
                    self.changes.append(Row(record.offset, offset, due_ms))
        if offset < row.end:
            self.changes.append(Row(offset, row.end, status=Status.FINISHED))
        self.spare(row.end)
        return row.end

    def _skip(self, row: Row, first: int, end: int) -> None:
        """Finish offsets that have no record."""
        self.changes.append(Row(first, end, status=Status.FINISHED))
        if not row.is_new:
            self.lost_count += end - first

    def lock(self, member: Member, row: Row, expires_s: float, settings: QueueSettings) -> Lock:
        assert row.first not in self.locks, "a record has one lock"
        lock = Lock(member, self, row, expires_s)
        self.locks[row.first] = lock
        member.locks[lock] = None
        member.isolation.lock_count += 1
        if row.lost_count:
            lock.is_trial = crashes.trial_of(row, settings) > 0
            member.isolation.count_lost(1, is_trial=lock.is_trial)
        member.next_expiry_s = min(member.next_expiry_s, expires_s)
        return lock

    def unlock(self, lock: Lock) -> None:
        del self.locks[lock.row.first]
        del lock.member.locks[lock]
        lock.member.isolation.lock_count -= 1
        if lock.row.lost_count:
            lock.member.isolation.count_lost(-1, is_trial=lock.is_trial)


def _without_backlog(position: Position, *, is_full: bool) -> tuple[RowArray, int]:
    """Return the rows to schedule in an unordered queue, and the offset of the first fresh record.

    Cancelling a job in a backlog moves the cursor, and gives the jobs before it a new row.  These
    jobs stay fresh, or they would overtake all retries and ignore their limit.  A full queue
    schedules its short rows anyway, because they may have filled that limit themselves.
    """
    if not position.rows.usage.retry_row_count:
        return position.rows.array(position.cursor), position.cursor
    rows = position.rows.array()
    counts = job_counts(rows)
    may_wait = are_new(rows) & (counts >= (LONG_ROW_COUNT if is_full else 1))
    is_backlog = may_wait & ((counts * may_wait).cumsum() > BACKLOG_COUNT_MIN)
    return rows[~is_backlog], int(rows["first"][is_backlog].min(initial=position.cursor))


def _other_entries(rows: RowArray) -> tuple[list[Entry], list[Entry]]:
    """Return the rows that are neither delayed nor folded, in the two heaps of `schedule_row`."""
    rows = rows[~are_delayed(rows) & ~are_folded(rows)]
    are_retries = (rows["due_ms"] > 0) & (rows["status"] == Status.WAITING)
    return _heap_of(rows[are_retries]), _heap_of(rows[~are_retries])


def _heap_of(rows: RowArray) -> list[Entry]:
    columns = [rows[name].tolist() for name in ("due_ms", "first", "end")]
    entries = list(zip(*columns, strict=True))
    heapq.heapify(entries)
    return entries


def _is_due(heap: list[Entry], now_ms: int) -> bool:
    """Tell whether a heap has an entry that is due."""
    return bool(heap) and heap[0][0] <= now_ms


def _begins_at(heap: list[Entry], offset: int) -> bool:
    """Tell whether the range of a heap's first entry begins at `offset`."""
    return bool(heap) and heap[0][1] == offset


def _pass_first(heap: list[Entry], offset: int) -> None:
    """Drop the records before `offset` from the first entry of a heap."""
    due_ms, _, end = heapq.heappop(heap)
    if offset < end:
        heapq.heappush(heap, (due_ms, offset, end))


def _wanted(row: Row, stop: int, is_fresh: bool) -> Wanted:
    """Return the records to read for a row, which is in a source that ends at `stop`."""
    if is_fresh:
        return Wanted(row.first, CHUNK_COUNT_MAX, is_fresh=True)
    is_short = row.end - row.first < LONG_ROW_COUNT
    is_scattered = is_short and not row.is_new and row.status != Status.FOLDED
    return Wanted(row.first, 64 + stop - row.first, is_fresh=False, is_scattered=is_scattered)


def unmarked(record: KafkaRecord) -> KafkaRecord:
    """Return a record without the header `ONLY_FOR`.

    A worker may copy the headers to a job for another queue, which would then pass over that job.
    """
    name, _ = record.headers[-1]
    return record._replace(headers=record.headers[:-1]) if name == ONLY_FOR else record


def is_for_another(record: KafkaRecord, queue: str) -> bool:
    name, value = record.headers[-1]
    return name == ONLY_FOR and value != queue.encode()
