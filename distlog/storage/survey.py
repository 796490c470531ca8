"""Reading a log's directory without changing it, for `distlog inspect` and `distlog verify`.

A shallow survey trusts synced data and checks only what follows it.
A deep one checks every checksum and every row (segment_scan.py).
No file is opened for writing.  Notes describe the changes that the next start would make.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from itertools import pairwise

from distlog.base.disk import Disk
from distlog.errors import CorruptBatch, DataDirectoryUnusable
from distlog.storage.batch_table import ROW_SIZE as TABLE_ROW_SIZE
from distlog.storage.invariants import Fault, Invariant
from distlog.storage.legacy import LegacySegment, legacy_segments
from distlog.storage.log_mark import MARK_NAME, LogMark, MarkFile, damaged_slots
from distlog.storage.segment import SegmentFiles
from distlog.storage.segment_check import marked_extent, sealed_extent, walk_batches
from distlog.storage.segment_files import (
    STORE,
    SUFFIXES,
    TABLE,
    Extent,
    list_segments,
    segment_path,
)
from distlog.storage.segment_scan import Provenance, Scanned, SegmentScan

# The survey of a log ends after this many faults.
FAULT_COUNT_MAX = 100


@dataclass(frozen=True, slots=True)
class SegmentSurvey:
    """One segment, as a survey found it."""

    base_offset: int
    next_offset: int
    batch_count: int
    # Bytes of frames.  The files may be larger, by reserved space.
    store_size: int
    # None in an empty segment, and in a legacy one, which stored no times.
    first_timestamp_ms: int | None
    last_timestamp_ms: int | None
    # Raft index and term of the first and the last batch; None if unknown, and in a deep survey.
    first_entry: tuple[int, int] | None = None
    last_entry: tuple[int, int] | None = None
    # Offsets without an index row.
    unindexed_count: int = 0

    @property
    def record_count(self) -> int:
        return self.next_offset - self.base_offset


@dataclass(slots=True)
class LogSurvey:
    """One log, as a survey found it."""

    path: str
    # Whether it is a legacy directory.
    is_legacy: bool
    start_offset: int
    next_offset: int
    # The end of the synced data; None if there is no mark.
    promised_offset: int | None
    segments: list[SegmentSurvey] = field(default_factory=list)
    # The faults in synced data.  A shallow survey finds at most one for each segment.  A deep
    # survey finds all, up to a limit.
    faults: list[Fault] = field(default_factory=list)
    # Harmless deviations from the format, in sentences.
    notes: list[str] = field(default_factory=list)

    @property
    def store_size(self) -> int:
        return sum(segment.store_size for segment in self.segments)


def survey_log(
    disk: Disk,
    path: str,
    mark: LogMark | None = None,
    *,
    deep: bool = False,
    is_removed: bool = False,
    fault_count_max: int = FAULT_COUNT_MAX,
    provenance: Provenance | None = None,
    progress: Callable[[int], None] = lambda size: None,
) -> LogSurvey:
    """Read a log's directory.  Raises DataDirectoryUnusable if there is no log.

    Args:
        mark: The checkpoint's mark.  With None, the log's own mark counts.
        is_removed: Whether the log is missing from the checkpoint.  The next start then removes the
            log, and an interrupted removal may have left any part of it.
        provenance: Finds the synced rows that came from no entry of the journal, in a deep survey.
        progress: Called with the bytes of frames that were checked so far.
    """
    found = list_segments(disk, path)
    marks = MarkFile.open(disk, path)
    if marks is None and mark is None:
        if not found:
            raise DataDirectoryUnusable(path=path, problem="there is no log in it")
        if not any(TABLE in suffixes for suffixes in found.values()):
            return _survey_legacy(disk, path, found)
    survey = _Survey(disk, path, found, mark or (marks.mark if marks else None), deep, progress)
    survey.provenance = provenance
    survey.fault_count_max = fault_count_max
    survey.read_mark(mark, marks)
    log = survey.run()
    if mark is not None and marks is not None and not is_removed:
        survey.hold_against(marks, mark)
    return log


class _Survey:
    """One pass over the segments of a log, in the order of their offsets."""

    def __init__(
        self,
        disk: Disk,
        path: str,
        found: dict[int, set[str]],
        mark: LogMark | None,
        deep: bool,
        progress: Callable[[int], None],
    ) -> None:
        self._disk = disk
        self._path = path
        self._found = found
        self._deep = deep
        self._progress = progress
        self._checked_size = 0
        self.provenance: Provenance | None = None
        self.fault_count_max = FAULT_COUNT_MAX
        # The time of the last batch so far.
        self._last_timestamp_ms: int | None = None
        first = min(found, default=0)
        last = max(found, default=0)
        # Without a mark, all segments but the last count as synced, as in recovery.
        self._mark = mark or LogMark(first, last, 0, last, 0)
        start = self._mark.start_offset
        self._log = LogSurvey(path, False, start, start, mark.next_offset if mark else None)
        if mark is None:
            self._note(
                f"{path}/{MARK_NAME} is missing, empty or unreadable: nothing says what was synced"
            )

    def read_mark(self, checkpointed: LogMark | None, own: MarkFile | None) -> None:
        """Read the file with the log's own mark."""
        path = f"{self._path}/{MARK_NAME}"
        if own is None:
            if checkpointed is not None:
                self._note(f"{path} is missing: the next start makes it from the checkpoint")
            return
        for position in damaged_slots(self._disk, self._path):
            problem = "the mark that begins here does not have its checksum"
            self._log.faults.append(Fault(path, position, None, problem, Invariant.MARK_READABLE))

    def hold_against(self, marks: MarkFile, checkpointed: LogMark) -> None:
        """Compare the log's own mark with a checkpoint's and, after `run`, with the log."""
        path = f"{self._path}/{MARK_NAME}"
        own = marks.mark
        log = self._log
        if any(fault.invariant == Invariant.MARK_READABLE for fault in log.faults):
            # The current slot is damaged, and the other slot is older.
            return
        if own is None:
            self._note(f"{path} says nothing: the next start writes it from the checkpoint")
            return
        if own == checkpointed:
            return
        problem = mark_mismatch(own, checkpointed)
        if not problem and not log.faults:
            problem = log_mismatch(self._disk, self._path, own, self._found, log.next_offset)
        if problem:
            log.faults.append(Fault(path, 0, own.next_offset, problem, Invariant.MARK_FITS))

    def run(self) -> LogSurvey:
        log = self._log
        mark = self._mark
        bases = list(self._found)
        for base_offset, following in pairwise([*bases, None]):
            assert base_offset is not None
            if len(log.faults) >= self.fault_count_max:
                self._note(f"{self._path}: not looked at from {base_offset:020d}{STORE} on")
                log.next_offset = max(log.next_offset, mark.next_offset)
                return log
            if following is not None and following <= mark.start_offset:
                self._note(f"{self._file(base_offset)} was trimmed: the next start removes it")
            elif base_offset > mark.segment_base_offset and base_offset != log.next_offset:
                self._note(f"{self._file(base_offset)} follows what is not whole: it goes as well")
            else:
                if base_offset > log.next_offset:
                    self._missing(log.next_offset, base_offset)
                elif log.segments and base_offset < log.next_offset:
                    problem = f"the segment before it goes to offset {log.next_offset - 1}"
                    self._fault(base_offset, STORE, problem, Invariant.SEGMENTS_CHAIN)
                self._segment(base_offset, self._expected_end(base_offset, following))
        if log.next_offset < mark.next_offset:
            self._missing(log.next_offset, mark.next_offset)
        return log

    def _expected_end(self, base_offset: int, following: int | None) -> int:
        """Return one past the last offset that this segment must have."""
        mark = self._mark
        if base_offset < mark.segment_base_offset:
            return mark.segment_base_offset if following is None else following
        return mark.next_offset if base_offset == mark.segment_base_offset else base_offset

    def _segment(self, base_offset: int, expected_end: int) -> None:
        missing = set(SUFFIXES) - self._found[base_offset]
        if missing:
            path = self._file(base_offset, min(missing))
            fault = Fault(path, 0, base_offset, "the file is missing", Invariant.FILE_PRESENT)
            self._report(fault, expected_end)
            self._log.next_offset = max(self._log.next_offset, expected_end)
        elif self._deep:
            self._scan(base_offset, expected_end)
        else:
            self._glance(base_offset, expected_end)

    # --- The deep check of a segment --------------------------------------------------------------

    def _scan(self, base_offset: int, expected_end: int) -> None:
        log = self._log
        before = len(self._log.faults)
        scan = SegmentScan(
            self._disk,
            self._path,
            base_offset,
            provenance=self._provenance_until(expected_end),
            progress=lambda size: self._progress(self._checked_size + size),
        )
        cut = False
        try:
            for fault in scan.faults():
                if not self._report(fault, expected_end):
                    # The next start cuts the log here, so later data does not matter.
                    cut = True
                    break
                if len(log.faults) >= self.fault_count_max:
                    break
            scanned = scan.scanned
            if not cut and len(log.faults) < self.fault_count_max:
                self._ends(base_offset, scanned, expected_end, before)
        finally:
            scan.close()
        self._checked_size += scanned.store_size
        log.segments.append(
            SegmentSurvey(
                base_offset,
                scanned.next_offset,
                scanned.batch_count,
                scanned.store_size,
                scanned.first_timestamp_ms,
                scanned.last_timestamp_ms,
                unindexed_count=scanned.unindexed_count,
            )
        )
        log.next_offset = max(scanned.next_offset, expected_end)

    def _ends(self, base_offset: int, scanned: Scanned, expected_end: int, before: int) -> None:
        """Check how a segment continues the previous segment, and where it ends.

        Args:
            before: The number of faults that were found before this segment.
        """
        first = scanned.first_timestamp_ms
        last = self._last_timestamp_ms
        if first is not None and last is not None and first < last and expected_end > base_offset:
            problem = "the time of its first batch is before that of the last one before it"
            self._fault(base_offset, TABLE, problem, Invariant.TIMES_ORDERED)
        self._last_timestamp_ms = scanned.last_timestamp_ms or last
        if scanned.next_offset < expected_end:
            path = self._file(base_offset, TABLE)
            position = scanned.batch_count * TABLE_ROW_SIZE
            if all(fault.path != path for fault in self._log.faults[before:]):
                problem = f"the batches end at offset {scanned.next_offset}, not at {expected_end}"
                fault = Fault(path, position, scanned.next_offset, problem, Invariant.FILE_SIZE)
                self._log.faults.append(fault)
        elif base_offset == self._mark.segment_base_offset and len(self._log.faults) == before:
            self._glance_at_mark(base_offset)

    def _glance_at_mark(self, base_offset: int) -> None:
        files = SegmentFiles.open(self._disk, self._path, base_offset)
        try:
            marked_extent(files, self._mark)
        except CorruptBatch as error:
            fault = Fault(
                error.path, error.position, base_offset, error.problem, Invariant.MARK_FITS
            )
            self._log.faults.append(fault)
        finally:
            files.close()

    def _provenance_until(self, expected_end: int) -> Provenance | None:
        ask = self.provenance
        if ask is None:
            return None
        # Later data was never committed: its entries may have been replaced by another leader's.
        return lambda rows: ask(rows[rows["base_offset"] < expected_end])

    # --- The shallow check of a segment, as in recovery -------------------------------------------

    def _glance(self, base_offset: int, expected_end: int) -> None:
        with closing(SegmentFiles.open(self._disk, self._path, base_offset)) as files:
            extent, fault = self._extent(files, base_offset, expected_end)
            if fault is None and extent.next_offset < expected_end:
                position = extent.batch_count * TABLE_ROW_SIZE
                problem = f"the batches end at offset {extent.next_offset}, not at {expected_end}"
                fault = Fault(files.table.path, position, extent.next_offset, problem)
            if fault is not None:
                self._report(fault, expected_end)
            self._log.segments.append(_describe(files, extent))
            self._log.next_offset = max(extent.next_offset, expected_end)

    def _extent(
        self, files: SegmentFiles, base_offset: int, expected_end: int
    ) -> tuple[Extent, Fault | None]:
        """Return how far the segment is intact, and the fault that ends it, if any."""
        start = Extent(0, base_offset, 0, 0)
        try:
            if base_offset == self._mark.segment_base_offset:
                start = marked_extent(files, self._mark)
            elif expected_end > base_offset:
                return sealed_extent(files, expected_end), None
        except CorruptBatch as error:
            return start, Fault(error.path, error.position, base_offset, error.problem)
        return walk_batches(files, start)

    # --- Faults and notes -------------------------------------------------------------------------

    def _missing(self, first: int, end: int) -> None:
        problem = f"no segment has offsets {first} to {end - 1}"
        fault = Fault(self._file(first), 0, first, problem, Invariant.SEGMENTS_CHAIN)
        self._log.faults.append(fault)
        self._log.next_offset = end

    def _fault(self, base_offset: int, suffix: str, problem: str, invariant: Invariant) -> None:
        """Record a fault at the beginning of a segment's file."""
        path = self._file(base_offset, suffix)
        self._log.faults.append(Fault(path, 0, base_offset, problem, invariant))

    def _report(self, fault: Fault, expected_end: int) -> bool:
        """Record a fault.

        Returns False if it concerns data that was never synced, which is no fault.
        """
        assert fault.offset is not None, "every fault of a segment has an offset"
        if fault.offset < expected_end:
            self._log.faults.append(fault)
            return True
        self._note(
            f"{fault.path} is not whole at byte {fault.position}, offset {fault.offset} "
            f"({fault.problem}): that was never synced, the next start cuts or repairs it"
        )
        return False

    def _note(self, sentence: str) -> None:
        self._log.notes.append(sentence)

    def _file(self, base_offset: int, suffix: str = STORE) -> str:
        return segment_path(self._path, base_offset, suffix)


def _describe(files: SegmentFiles, extent: Extent) -> SegmentSurvey:
    base_offset = files.index.base_offset
    counts = (extent.batch_count, extent.store_size)
    try:
        if extent.batch_count:
            first = files.table.row(0)
            last = files.table.row(extent.batch_count - 1)
            return SegmentSurvey(
                base_offset,
                extent.next_offset,
                *counts,
                first.timestamp_ms,
                last.timestamp_ms,
                (first.raft_index, first.term),
                (last.raft_index, last.term),
                extent.unindexed_count,
            )
    except CorruptBatch:
        # A deep survey reports the damaged row as a fault.
        pass
    return SegmentSurvey(
        base_offset,
        extent.next_offset,
        *counts,
        None,
        None,
        unindexed_count=extent.unindexed_count,
    )


def _survey_legacy(disk: Disk, path: str, found: dict[int, set[str]]) -> LogSurvey:
    """Survey a legacy directory.

    It has no checksums, so only the order of its records can be checked.
    """
    bases = [base_offset for base_offset in found if STORE in found[base_offset]]
    first = min(found)
    log = LogSurvey(path, True, first, first, None)
    for base_offset in found.keys() - set(bases):
        store = segment_path(path, base_offset, STORE)
        problem = "the file is missing"
        log.faults.append(Fault(store, 0, base_offset, problem, Invariant.FILE_PRESENT))
    for segment in legacy_segments(disk, path, bases):
        if segment.base_offset > log.next_offset and log.segments:
            before = log.segments[-1]
            problem = (
                f"the records end at offset {before.next_offset}, and the next segment begins at "
                f"{segment.base_offset}"
            )
            store = segment_path(path, before.base_offset, STORE)
            log.faults.append(
                Fault(
                    store, before.store_size, before.next_offset, problem, Invariant.SEGMENTS_CHAIN
                )
            )
        log.segments.append(_describe_legacy(segment))
        log.notes += segment.deviations()
        log.next_offset = segment.next_offset
        segment.close()
    return log


def _describe_legacy(segment: LegacySegment) -> SegmentSurvey:
    return SegmentSurvey(
        segment.base_offset, segment.next_offset, 0, segment.store_size, None, None
    )


def mark_mismatch(own: LogMark, checkpointed: LogMark) -> str:
    """Return why a log's own mark contradicts a checkpoint; empty if it does not.

    Three things happen in order: data is synced, the log's mark is written, and the checkpoint is
    written.  And a start cuts nothing before it has written the checkpoint's mark to the log.  So
    after any power failure the log's own mark is not behind the checkpoint's, and the data before
    that mark exists.
    """
    for what, marked, known in (
        ("was synced up to offset", own.next_offset, checkpointed.next_offset),
        ("was trimmed up to offset", own.start_offset, checkpointed.start_offset),
        ("continues in segment", own.segment_base_offset, checkpointed.segment_base_offset),
        ("has a last batch of time", own.last_timestamp_ms, checkpointed.last_timestamp_ms),
    ):
        if marked < known:
            return f"it {what} {marked}, and the checkpoint says {known}"
    if max(own.start_offset, own.segment_base_offset) > own.next_offset:
        return (
            f"it says start offset {own.start_offset} and segment {own.segment_base_offset}, and "
            f"ends before, at offset {own.next_offset}"
        )
    return ""


def log_mismatch(
    disk: Disk, path: str, own: LogMark, found: dict[int, set[str]], next_offset: int
) -> str:
    """Return why a log's own mark contradicts the log; empty if it does not.

    Args:
        next_offset: The offset up to which the log is intact.
        found: The suffixes that exist, by base offset.
    """
    end = own.next_offset
    base_offset = own.segment_base_offset
    if end > next_offset:
        return f"it was synced up to offset {end}, and the log is whole up to {next_offset}"
    if base_offset == end:
        # Not all names of an empty segment need to have reached the disk.
        if base_offset in found or base_offset == next_offset:
            return ""
        return f"it refers to segment {base_offset}, and there is none"
    if found.get(base_offset) != set(SUFFIXES):
        # A trim removes the segment of a mark only together with a checkpoint that has the same
        # mark.
        return f"it refers to segment {base_offset}, and there is none"
    files = SegmentFiles.open(disk, path, base_offset)
    try:
        extent = marked_extent(files, own)
        row = files.table.row(extent.batch_count - 1)
    except CorruptBatch:
        return (
            f"no batch of segment {base_offset} ends at offset {end} and byte {own.store_position}"
        )
    finally:
        files.close()
    if row.timestamp_ms != own.last_timestamp_ms:
        return f"the batch that ends at offset {end} is not of time {own.last_timestamp_ms}"
    return ""
