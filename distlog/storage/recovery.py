"""Opens a log's directory, and decides what to keep, cut, rebuild or set aside.

Both ways of opening start from a mark.  All data before the mark was synced, so recovery checks
only that it is present.  A damaged byte is found later, by the read that needs it.

- `cut_to` (in a node) removes everything after the mark, since the journal has those records.  The
  mark's segment must be intact up to the mark: applying the journal continues there, and every node
  must roll at the same batch.  The caller does the removal, together with those of other logs.
- `recover` (a log on its own) checks each batch after the mark, and cuts the log at the first batch
  that is not intact.

If data before the mark is missing, the log is never cut there.  A sealed segment goes into
quarantine instead: its files stay as they are, and reads are refused until the segment is replaced.
`recover` does the same with the mark's segment, and continues in a new segment.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import pairwise

from distlog.base.disk import Disk, rewrite
from distlog.errors import CorruptBatch
from distlog.storage.batch_table import ROW_SIZE as TABLE_ROW_SIZE
from distlog.storage.index import ROW_SIZE as INDEX_ROW_SIZE
from distlog.storage.invariants import Fault
from distlog.storage.log_mark import LogMark
from distlog.storage.segment import TIME_MAX_MS, Segment, SegmentCache, SegmentFiles
from distlog.storage.segment_check import (
    ends_right,
    last_intact_row,
    marked_extent,
    rebuild_index,
    sealed_extent,
    walk_batches,
)
from distlog.storage.segment_files import (
    INDEX,
    STORE,
    SUFFIXES,
    Extent,
    SegmentLimits,
    Sizes,
    list_segments,
    remove_segment,
    segment_path,
)
from distlog.storage.stored_times import StoredTime

# The size of each unit that `Counts` counts.
UNITS = (1, INDEX_ROW_SIZE, TABLE_ROW_SIZE)


@dataclass(frozen=True, slots=True)
class Tail:
    """The data of a log after a checkpoint's mark."""

    disk: Disk
    directory: str
    # The mark's segment, and the sizes of its files at the mark; None if it has no later batches.
    base_offset: int
    sizes: Sizes | None
    # The base offsets of the later segments, the last first: a crash in between leaves no gap.
    later: Sequence[int]

    def remove(self) -> None:
        """Remove the data.  Any thread may call this.

        The cut of the files needs no sync.  If a power cut undoes it, the next start has the same
        checkpoint, and cuts again.  A checkpoint with a later mark has synced these files.
        """
        for base_offset in self.later:
            remove_segment(self.disk, self.directory, base_offset)
        if self.sizes is None:
            return
        # The table comes first, so that no row names missing data.
        for suffix, size in reversed(list(zip(SUFFIXES, self.sizes, strict=True))):
            path = segment_path(self.directory, self.base_offset, suffix)
            with closing(self.disk.open(path)) as file:
                file.truncate(size)


@dataclass(slots=True)
class RecoveredLog:
    """The segments of an opened log, ascending; the last one is active."""

    start_offset: int
    last_timestamp_ms: int
    segments: list[Segment] = field(default_factory=list)
    # One sentence for each change.
    notes: list[str] = field(default_factory=list)
    # Names were created or removed, and the directory is not synced yet.
    names_changed: bool = False
    # After `cut_to`: the data that the files still have beyond the segments.
    tail: Tail | None = None

    @property
    def next_offset(self) -> int:
        return self.segments[-1].next_offset


class Recovery:
    """One opening of one log's directory."""

    def __init__(
        self, disk: Disk, directory: str, limits: SegmentLimits, cache: SegmentCache
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._limits = limits
        self._cache = cache
        # The suffixes that exist, by base offset.  Removed segments are removed here too.
        self._found = list_segments(disk, directory)
        self._log = RecoveredLog(0, 0)

    # --- The two ways -----------------------------------------------------------------------------

    def cut_to(self, mark: LogMark) -> RecoveredLog:
        """Return the log with exactly the data before `mark`.  The caller must remove its `tail`.

        Raises CorruptBatch if the mark's segment is not intact up to the mark.
        Nothing that a start needs has been removed then.
        """
        mark = self._after_trim(mark)
        self._log = RecoveredLog(mark.start_offset, mark.last_timestamp_ms)
        self._remove_trimmed(mark)
        self._known_segments(mark)
        extent, files = self._marked_segment(mark)
        base_offset = mark.segment_base_offset
        later = [base for base in reversed(self._found) if base > base_offset]
        for base in later:
            self._note_removal(base, "it begins after the checkpoint, and the journal has it")
        # Reserved space without a batch stays, and the next append overwrites it.
        has_batches = len(files.table.written_after(extent.batch_count)) > 0
        files.narrow(extent.counts(base_offset))
        if has_batches:
            files.forget_spare()
        if later or has_batches:
            sizes = files.counts.sizes if has_batches else None
            self._log.tail = Tail(self._disk, self._directory, base_offset, sizes, later)
        self._activate(files, extent, changed=False)
        return self._result()

    def recover(self, mark: LogMark | None, doubt: str = "") -> RecoveredLog:
        """Keep the data before the mark, and every whole batch after it.

        Args:
            doubt: Why more may have been synced than the mark says; empty if the mark is certain.
        """
        mark = self._after_trim(mark or self._infer_mark())
        self._log = RecoveredLog(mark.start_offset, mark.last_timestamp_ms)
        if doubt:
            self._note(doubt)
        self._remove_trimmed(mark)
        self._known_segments(mark)
        try:
            extent, files = self._marked_segment(mark)
        except CorruptBatch as error:
            if mark.next_offset == mark.segment_base_offset:
                # The segment was empty at the mark and is damaged now.
                # A crash does not cause that.
                raise
            fault = Fault(error.path, error.position, mark.segment_base_offset, error.problem)
            self._quarantine(mark.segment_base_offset, mark.next_offset, fault)
            self._remove_later(mark.segment_base_offset)
            self._start_segment(mark.next_offset)
            return self._result()
        self._walk(mark.segment_base_offset, files, extent, cautious=bool(doubt))
        return self._result()

    def _result(self) -> RecoveredLog:
        """Return the log, after limiting the times of its unreadable segments by their neighbours.

        A search for a later time can then skip these segments.
        """
        segments = self._log.segments
        if all(each.quarantine is None for each in segments):
            return self._log
        ahead_ms = max(each.ahead_ms for each in segments)
        next_ms = self._log.last_timestamp_ms
        for following, segment in pairwise(reversed(segments)):
            if segment.quarantine is None:
                continue
            if following.batch_count:
                with suppress(CorruptBatch):
                    next_ms = following.batch_of(following.base_offset).timestamp_ms
                self._cache.drop(following.path)
            segment.latest_ms = min(next_ms + ahead_ms, TIME_MAX_MS)
        return self._log

    # --- Before the mark --------------------------------------------------------------------------

    def _infer_mark(self) -> LogMark:
        """Return a mark for a log that has lost its mark: all but the last segment were synced."""
        first = min(self._found, default=0)
        last = max(self._found, default=0)
        return LogMark(first, last, 0, last, 0)

    def _after_trim(self, mark: LogMark) -> LogMark:
        """Move a mark to the next segment if its segment was sealed, trimmed and removed since.

        That segment was sealed exactly at the mark.  So the next append began a new segment there,
        and will do so again.
        """
        base_offset = mark.segment_base_offset
        if mark.start_offset < mark.next_offset or mark.next_offset == base_offset:
            return mark
        if self._found.get(base_offset) == set(SUFFIXES):
            return mark
        if self._found.get(mark.next_offset, set(SUFFIXES)) != set(SUFFIXES):
            # The names of the next segment's files were never synced.
            remove_segment(self._disk, self._directory, mark.next_offset)
            del self._found[mark.next_offset]
        return mark._replace(segment_base_offset=mark.next_offset, store_position=0)

    def _remove_trimmed(self, mark: LogMark) -> None:
        """Remove segments whose trim was durable but whose removal was not."""
        bases = [base for base in self._found if base < mark.segment_base_offset]
        for base_offset, next_base in pairwise([*bases, mark.segment_base_offset]):
            if next_base <= mark.start_offset:
                self._remove(base_offset, f"it lies below the start offset {mark.start_offset}")

    def _known_segments(self, mark: LogMark) -> None:
        """Check that the sealed segments before the mark exist and follow each other.

        Sets aside the offsets that are missing.
        """
        bases = [base for base in self._found if base < mark.segment_base_offset]
        end = bases[0] if bases else mark.segment_base_offset
        if mark.start_offset < end:
            self._missing(mark.start_offset, end)
        times = self._cache.times.read(self._directory) if self._cache.times and bases else {}
        for base_offset, end in pairwise([*bases, mark.segment_base_offset]):
            try:
                segment = self._sealed_segment(base_offset, end, times.pop(base_offset, None))
            except CorruptBatch as error:
                fault = Fault(error.path, error.position, base_offset, error.problem)
                self._quarantine(base_offset, end, fault)
                continue
            self._log.segments.append(segment)
            if segment.next_offset < end:
                self._missing(segment.next_offset, end)

    def _missing(self, first: int, end: int) -> None:
        problem = f"no segment has offsets {first} to {end - 1}"
        fault = Fault(segment_path(self._directory, first, STORE), 0, first, problem)
        self._quarantine(first, end, fault)

    def _sealed_segment(self, base_offset: int, end: int, time: StoredTime | None) -> Segment:
        """Check a segment that may hold offsets up to `end`.  Its last row says how far it goes."""
        self._check_present(base_offset)
        files = SegmentFiles.open(
            self._disk, self._directory, base_offset, self._limits, self._cache.maps
        )
        try:
            extent = sealed_extent(files, end)
            self._repair_index(files, extent)
            segment = self._segment(base_offset, extent)
            if time is not None and time.is_of(files.table):
                segment.latest_ms = min(segment.latest_ms, time.latest_ms)
        finally:
            files.close()
        self._log.last_timestamp_ms = max(self._log.last_timestamp_ms, extent.last_timestamp_ms)
        return segment

    def _marked_segment(self, mark: LogMark) -> tuple[Extent, SegmentFiles]:
        """Open the segment of the mark, and find the mark's row in its table."""
        base_offset = mark.segment_base_offset
        if mark.next_offset == base_offset and not self._has_bytes(base_offset):
            # The segment was empty, so not all of its names need to have reached the disk.
            remove_segment(self._disk, self._directory, base_offset)
            start = Extent(0, base_offset, 0, mark.last_timestamp_ms)
            return start, self._create(base_offset)
        self._check_present(base_offset)
        files = SegmentFiles.open(
            self._disk, self._directory, base_offset, self._limits, self._cache.maps
        )
        try:
            extent = marked_extent(files, mark)
            self._repair_index(files, extent)
        except BaseException:
            files.close()
            raise
        return extent, files

    def _has_bytes(self, base_offset: int) -> bool:
        for suffix in self._found.get(base_offset, set()):
            file = self._disk.open(
                segment_path(self._directory, base_offset, suffix), writable=False
            )
            size = file.size()
            file.close()
            if size:
                return True
        return False

    def _check_present(self, base_offset: int) -> None:
        missing = set(SUFFIXES) - self._found.get(base_offset, set())
        if missing == {INDEX}:
            # Only the index can be rebuilt.  Store and table hold data that exists nowhere else.
            self._disk.open(segment_path(self._directory, base_offset, INDEX), create=True).close()
            self._log.names_changed = True
        elif missing:
            path = segment_path(self._directory, base_offset, min(missing))
            raise CorruptBatch(path=path, position=0, problem="the file is missing")

    # --- After the mark ---------------------------------------------------------------------------

    def _walk(
        self, base_offset: int, files: SegmentFiles, start: Extent, *, cautious: bool
    ) -> None:
        """Follow the whole batches from `start` through the segments, and cut where they end."""
        while True:
            extent, fault = walk_batches(files, start)
            if fault and cautious and self._keep_unacknowledged(files, base_offset, extent, fault):
                return
            if extent != start:
                self._rebuild_index(files, start, extent)
            if fault:
                self._note(
                    f"cut {files.store.path} at offset {extent.next_offset}: {fault.problem}"
                )
            following = extent.next_offset
            if fault or following == base_offset or self._found.get(following) != set(SUFFIXES):
                break
            self._rewrite(files, start, extent)
            # Sync even without new batches: the exact size of the files, which marks the segment as
            # complete, may not be durable.
            self._finish(files, extent, changed=True)
            files.close()
            self._log.segments.append(self._segment(base_offset, extent))
            base_offset = following
            files = SegmentFiles.open(
                self._disk, self._directory, base_offset, self._limits, self._cache.maps
            )
            start = Extent(0, base_offset, 0, extent.last_timestamp_ms)
        self._remove_later(base_offset)
        self._rewrite(files, start, extent)
        self._activate(files, extent, changed=extent != start)

    def _keep_unacknowledged(
        self, files: SegmentFiles, base_offset: int, extent: Extent, fault: Fault
    ) -> bool:
        """Set a segment aside if intact rows follow the fault, and return whether that was done.

        Without a reliable mark, these rows may have been synced.
        """
        last = last_intact_row(files.table, extent.batch_count + 1)
        if last is None:
            return False
        files.close()
        self._quarantine(base_offset, last.next_offset, fault)
        self._remove_later(base_offset)
        self._start_segment(last.next_offset)
        return True

    def _remove_later(self, base_offset: int) -> None:
        for later in reversed([base for base in self._found if base > base_offset]):
            self._remove(later, "it follows what was never synced and is not whole")

    # --- Steps of both ways -----------------------------------------------------------------------

    def _activate(self, files: SegmentFiles, extent: Extent, *, changed: bool) -> None:
        self._finish(files, extent, changed=changed)
        base_offset = files.index.base_offset
        segment = Segment(self._disk, self._directory, base_offset, self._cache, files)
        segment.set_extent(extent)
        self._log.segments.append(segment)
        self._log.last_timestamp_ms = max(self._log.last_timestamp_ms, extent.last_timestamp_ms)

    def _finish(self, files: SegmentFiles, extent: Extent, *, changed: bool) -> None:
        """Cut a segment's files to their whole batches.

        The cut is durable, because a crash that undid it would bring back damaged batches.
        """
        counts = extent.counts(files.index.base_offset)
        if files.counts != counts:
            files.narrow(counts)
            files.truncate()
            changed = True
        if changed:
            files.sync()

    def _rewrite(self, files: SegmentFiles, start: Extent, extent: Extent) -> None:
        """Write the batches after the mark again.

        They may be in the page cache only, and are about to count as synced.
        """
        if extent == start:
            return
        base_offset = files.index.base_offset
        before = start.counts(base_offset)
        now = extent.counts(base_offset)
        for suffix, first, end, unit in zip(SUFFIXES, before, now, UNITS, strict=True):
            path = segment_path(self._directory, base_offset, suffix)
            file = self._disk.open(path)
            try:
                rewrite(file, first * unit, end * unit)
            finally:
                file.close()

    def _repair_index(self, files: SegmentFiles, extent: Extent) -> None:
        """Rebuild the index of synced batches if its end is wrong.

        If the end is right, the whole index counts as right.
        """
        if ends_right(files, extent):
            return
        start = Extent(0, files.index.base_offset, 0, 0)
        try:
            self._rebuild_index(files, start, extent)
        except CorruptBatch as error:
            if files.index.row_count < extent.counts(files.index.base_offset).row_count:
                raise
            # The index rows exist and the store is damaged.
            # The read that needs the damaged batch reports it.
            self._note(f"found {error.path} corrupt at byte {error.position}: {error.problem}")

    def _rebuild_index(self, files: SegmentFiles, start: Extent, extent: Extent) -> None:
        count = rebuild_index(files, start, extent)
        if count:
            files.index.sync()
            self._note(f"rebuilt {count} rows of {files.index.path} from the store")

    def _segment(self, base_offset: int, extent: Extent) -> Segment:
        segment = Segment(self._disk, self._directory, base_offset, self._cache)
        segment.set_extent(extent)
        return segment

    def _quarantine(self, base_offset: int, next_offset: int, fault: Fault) -> None:
        segment = self._segment(base_offset, Extent(0, next_offset, 0, 0))
        segment.quarantine = fault.error()
        self._log.segments.append(segment)
        self._note(
            f"offsets {base_offset} to {next_offset - 1} cannot be read: {fault.path} is corrupt "
            f"at byte {fault.position} ({fault.problem}); its files are kept"
        )

    def _start_segment(self, base_offset: int) -> None:
        files = self._create(base_offset)
        segment = Segment(self._disk, self._directory, base_offset, self._cache, files)
        self._log.segments.append(segment)

    def _create(self, base_offset: int) -> SegmentFiles:
        self._log.names_changed = True
        return SegmentFiles.create(
            self._disk, self._directory, base_offset, self._limits, self._cache.maps
        )

    def _remove(self, base_offset: int, reason: str) -> None:
        remove_segment(self._disk, self._directory, base_offset)
        del self._found[base_offset]
        self._note_removal(base_offset, reason)

    def _note_removal(self, base_offset: int, reason: str) -> None:
        self._log.names_changed = True
        path = segment_path(self._directory, base_offset, STORE)
        self._note(f"removed {path} and its index and table: {reason}")

    def _note(self, sentence: str) -> None:
        self._log.notes.append(sentence)
