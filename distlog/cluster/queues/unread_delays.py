"""Finds the delayed jobs and the gaps that no worker has reached: they do not count as waiting.

A queue learns the time of a job when a worker reaches that job.  Without this module, one reminder
for next week, or one aborted transaction, would make an autoscaler start a worker.  The findings
serve only for counts and for the list of jobs.

A record is *unread* if it is beyond the cursor, or has a new row.  The cursor passes such records
when a later job is settled or cancelled first.
"""

import contextlib
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from distlog.base.runtime import Worker
from distlog.cluster.queues.capacity import DELAYED_COUNT_MAX
from distlog.cluster.reads.status import Consistency
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.errors import DistlogError
from distlog.records.delays import DELAY_HEADER, due_ms_of
from distlog.records.kafka.reading import gaps_in
from distlog.state.queues.rows import are_new
from distlog.state.queues.table import Position
from distlog.state.topics import Partition
from distlog.storage.log import StoredBatch

READ_SIZE = 256 << 10
# One call of `search` makes at most this many reads.
READ_COUNT_MAX = 16
# A search for the next unread record copies this many rows at a time.
ROWS_PER_LOOK = 16_000

Offsets = npt.NDArray[np.int64]


class Unread(NamedTuple):
    """A queue in one partition."""

    partition: Partition
    position: Position
    # One past the last record that the queue may deliver.
    end: int
    reads_committed: bool
    has_delays: bool


@dataclass(slots=True)
class Findings:
    # The queue's `reads_committed` and `has_delays`, on which the findings depend.
    settings: tuple[bool, bool] = (False, False)
    # The records before this offset were searched.
    end: int = 0
    # The offsets of the delayed jobs in ascending order, and the due time of each.
    offsets: array[int] = field(default_factory=lambda: array("q"))
    times_ms: array[int] = field(default_factory=lambda: array("q"))
    # The first and the end offsets of the ranges without a record, in ascending order.
    gap_firsts: array[int] = field(default_factory=lambda: array("q"))
    gap_ends: array[int] = field(default_factory=lambda: array("q"))

    def add_gap(self, first: int, end: int) -> None:
        if self.gap_ends and self.gap_ends[-1] == first:
            self.gap_ends[-1] = end
        else:
            self.gap_firsts.append(first)
            self.gap_ends.append(end)


class Delays(NamedTuple):
    """The delayed jobs among the unread records of a range."""

    # How many of them are not due.
    pending_count: int
    # The earliest due time of any of them; None if there is none.
    earliest_ms: int | None
    # The first unread offset that has no delay; None if there is none.
    undelayed_offset: int | None
    # How many unread offsets have no record.
    gap_count: int = 0


class UnreadDelays:
    """The findings of one leader."""

    def __init__(self, reads: TopicReads, worker: Worker) -> None:
        self._reads = reads
        self._worker = worker
        self._found: dict[Position, Findings] = {}
        # The number of all jobs and gaps in `_found`.
        self._count = 0

    def delays_in(self, position: Position, within: range, now_ms: int) -> Delays:
        """Describe the delayed jobs that were found so far."""
        findings = self._found.get(position)
        if findings is None or not (findings.offsets or findings.gap_ends):
            first = _first_unread(position, within.start)
            return Delays(0, None, first if first in within else None)
        firsts, ends = _unread_ranges(position, within)
        unread_count = int((ends - firsts).sum())
        if findings.gap_ends:
            firsts, ends = _without_gaps(firsts, ends, findings)
        offsets = np.array(findings.offsets)
        is_unread = _are_inside(offsets, firsts, ends)
        times_ms = np.array(findings.times_ms)[is_unread]
        return Delays(
            pending_count=int((times_ms > now_ms).sum()),
            earliest_ms=int(times_ms.min()) if len(times_ms) else None,
            undelayed_offset=_first_missing(offsets[is_unread], firsts, ends),
            gap_count=unread_count - int((ends - firsts).sum()),
        )

    def has_gaps(self, position: Position) -> bool:
        return position in self._found and bool(self._found[position].gap_ends)

    def pending_offsets(
        self, position: Position, within: range, now_ms: int, count: int
    ) -> Iterator[list[int]]:
        """Yield the found jobs of a range that are not due, in parts of at most `count`."""
        findings = self._found.get(position) or Findings()
        first = within.start
        while True:
            start = bisect_left(findings.offsets, first)
            stop = min(start + count, bisect_left(findings.offsets, within.stop))
            if start >= stop:
                return
            offsets = np.array(findings.offsets[start:stop])
            times_ms = np.array(findings.times_ms[start:stop])
            yield offsets[times_ms > now_ms].tolist()
            first = int(offsets[-1]) + 1

    def due_ms(self, position: Position, offset: int) -> int:
        """Return the time of a job that was found; 0 for any other offset."""
        findings = self._found.get(position) or Findings()
        index = bisect_left(findings.offsets, offset)
        is_found = index < len(findings.offsets) and findings.offsets[index] == offset
        return findings.times_ms[index] if is_found else 0

    def keep_only(self, backlogs: Sequence[Unread]) -> None:
        """Forget the other positions, and the jobs that workers have reached."""
        kept = {each.position: (each.reads_committed, each.has_delays) for each in backlogs}
        self._found = {
            key: each for key, each in self._found.items() if kept.get(key) == each.settings
        }
        for position, findings in self._found.items():
            if findings.gap_ends:
                passed_count = bisect_right(findings.gap_ends, position.first_unfinished)
                del findings.gap_firsts[:passed_count]
                del findings.gap_ends[:passed_count]
            if passed_count := bisect_left(findings.offsets, position.cursor):
                ranges = _unread_ranges(position, range(findings.offsets[0], position.cursor))
                is_unread = _are_inside(np.array(findings.offsets[:passed_count]), *ranges)
                for column in findings.offsets, findings.times_ms:
                    left = np.array(column[:passed_count])[is_unread]
                    column[:passed_count] = array("q", left.tobytes())
        self._count = sum(len(each.offsets) + len(each.gap_ends) for each in self._found.values())

    async def search(self, backlogs: Sequence[Unread]) -> None:
        """Search some more of the unread records.  Small backlogs come first."""
        read_count = 0
        for backlog in sorted(backlogs, key=lambda each: each.end - self._next_offset(each)):
            # A worker meets the same problem, and then the leader reports it.
            with contextlib.suppress(DistlogError):
                while self._next_offset(backlog) < backlog.end:
                    if read_count == READ_COUNT_MAX or self._count >= DELAYED_COUNT_MAX:
                        return
                    read_count += 1
                    await self._read(backlog)

    def _findings(self, backlog: Unread) -> Findings:
        settings = backlog.reads_committed, backlog.has_delays
        return self._found.setdefault(backlog.position, Findings(settings))

    def _next_offset(self, backlog: Unread) -> int:
        partition = backlog.partition
        findings = self._findings(backlog)
        # Counts are not worth a download from the object store.
        local_offset = max(partition.start_offset, partition.log.start_offset)
        findings.end = _first_unread(backlog.position, max(findings.end, local_offset))
        return findings.end

    async def _read(self, backlog: Unread) -> None:
        first = self._next_offset(backlog)
        batches = await self._reads.read(
            backlog.partition.name,
            first,
            size_max=READ_SIZE,
            consistency=Consistency.LOCAL,
            uncommitted=not backlog.reads_committed,
            waits=False,
        )
        delayed = [
            each for each in batches if backlog.has_delays and DELAY_HEADER in bytes(each.frames)
        ]
        jobs = await self._worker.submit(_delayed_jobs, delayed, first) if delayed else []
        findings = self._findings(backlog)
        for offset, due_ms in jobs:
            # Another search may have read the same records meanwhile.
            if offset >= findings.end:
                findings.offsets.append(offset)
                findings.times_ms.append(due_ms)
                self._count += 1
        for batch in batches:
            with batch.guard():
                for gap_first, gap_end in gaps_in(batch):
                    if gap_end > findings.end:
                        findings.add_gap(max(gap_first, findings.end), gap_end)
                        findings.end = gap_end
                        self._count += 1
        findings.end = max(findings.end, batches[-1].next_offset)


def _first_unread(position: Position, first: int) -> int:
    """Return the first unread offset from `first` on.  It may be the end of the log."""
    if position.rows.usage.retry_row_count:
        while len(rows := position.rows.next_rows(first, ROWS_PER_LOOK)):
            if len(new := rows["first"][are_new(rows)]):
                return max(first, int(new[0]))
            first = int(rows["end"][-1])
    return max(first, position.cursor)


def _unread_ranges(position: Position, within: range) -> tuple[Offsets, Offsets]:
    """Return the first and the end offsets of a range's unread parts.  Some may be empty."""
    rows = position.rows.array(_first_unread(position, within.start))
    rows = rows[are_new(rows)]
    firsts = np.append(rows["first"].astype(np.int64), position.cursor)
    ends = np.append(rows["end"].astype(np.int64), within.stop)
    return firsts.clip(within.start, within.stop), ends.clip(within.start, within.stop)


def _without_gaps(firsts: Offsets, ends: Offsets, findings: Findings) -> tuple[Offsets, Offsets]:
    """Return the parts of the sorted ranges that lie outside the gaps."""
    gaps = np.array(findings.gap_firsts), np.array(findings.gap_ends)
    bounds = np.unique(np.concatenate((firsts, ends, *gaps)))
    lows = bounds[:-1]
    is_kept = _are_inside(lows, firsts, ends) & ~_are_inside(lows, *gaps)
    return lows[is_kept], bounds[1:][is_kept]


def _are_inside(offsets: Offsets, firsts: Offsets, ends: Offsets) -> npt.NDArray[np.bool_]:
    """Tell for each offset whether more of the sorted ranges have begun than ended."""
    return firsts.searchsorted(offsets, "right") > ends.searchsorted(offsets, "right")


def _first_missing(offsets: Offsets, firsts: Offsets, ends: Offsets) -> int | None:
    """Return the first offset of the ranges that the ascending `offsets` lack, or None."""
    starts = offsets.searchsorted(firsts)
    incomplete = np.flatnonzero(offsets.searchsorted(ends) - starts < ends - firsts)
    if not len(incomplete):
        return None
    first = int(firsts[incomplete[0]])
    later = offsets[starts[incomplete[0]] :]
    # All offsets before the first gap equal their counterparts in the range.
    return first + int((later == np.arange(first, first + len(later))).sum())


def _delayed_jobs(batches: Sequence[StoredBatch], first: int) -> list[tuple[int, int]]:
    """Return the offset and the due time of each delayed job.  Raises CorruptBatch."""
    return [
        (record.offset, due_ms)
        for batch in batches
        for record in batch.decoded(first)
        if (due_ms := due_ms_of(record.headers))
    ]
