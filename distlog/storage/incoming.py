"""Segments that are being copied from a peer, beside the node's own logs: `groups/0/incoming/`.

    parts/PARTITION_ID/BASE.{log,idx,batch}    being copied: the whole table, and the beginning of
                                               the other files
    topics/PARTITION_ID/BASE.{log,idx,batch}   complete, synced, and checked against their own table
    switch                                     the checkpoint for which the staged segments replace
                                               the node's own (cluster/snapshot/install.py)

Staged segments do not belong to a certain transfer.  Segments with the same base offset have the
same bytes on all nodes at all times, so a later transfer from any peer can use them.  A crash may
leave any part of `parts`.  A file gets a name in `topics` only when all its bytes are durable.
These names are durable only after `sync_names`: until then a power cut costs another copy.
"""

from collections.abc import Container, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial

from distlog.base.disk import Disk, DiskFile, Octets, rewrite
from distlog.errors import CorruptBatch, StorageFull
from distlog.storage.listing import (
    Prefix,
    SegmentListing,
    first_fault,
    has_segment,
    scan_segment,
    verified_prefix,
)
from distlog.storage.log_mark import LogMark
from distlog.storage.segment_files import (
    INDEX,
    STORE,
    SUFFIXES,
    TABLE,
    Counts,
    list_segments,
    remove_segment,
    segment_path,
)

COPY_SIZE = 1 << 20
# The files of a *small* segment have at most this many bytes.  Its syncs cost more than its bytes.
SMALL_SIZE_MAX = 256 << 10


class Incoming:
    """The directory `incoming`.  One thread at a time may use it, and every call blocks."""

    def __init__(self, disk: Disk, path: str, topics_path: str, spare_size: int = 0) -> None:
        """Remember the paths, and create nothing.

        Args:
            spare_size: The bytes of the disk that a transfer leaves free.
        """
        self.disk = disk
        self.path = path
        self._spare_size = spare_size
        self.topics_path = topics_path

    def staged_path(self, partition_id: int) -> str:
        """Return the directory of a topic's complete staged segments."""
        return f"{self.path}/topics/{partition_id:020d}"

    def part_path(self, partition_id: int) -> str:
        return f"{self.path}/parts/{partition_id:020d}"

    def own_path(self, partition_id: int) -> str:
        """Return the directory of the node's own log of a topic."""
        return f"{self.topics_path}/{partition_id:020d}"

    def has(self, partition_id: int, listing: SegmentListing) -> bool:
        """Tell whether a complete segment is staged."""
        return has_segment(self.disk, self.staged_path(partition_id), listing, exact=True)

    def has_own_table(self, partition_id: int, listing: SegmentListing) -> bool:
        """Tell whether the node's own log has a segment with this table.  Checks no records."""
        return has_segment(self.disk, self.own_path(partition_id), listing, exact=False)

    def has_own_intact(self, partition_id: int, listing: SegmentListing) -> bool:
        """Tell whether the node's own log has an undamaged segment.  Checks every byte."""
        path = self.own_path(partition_id)
        return self.has_own_table(partition_id, listing) and not first_fault(
            self.disk, path, listing
        )

    def keep_only(self, wanted: Mapping[int, Container[int]]) -> None:
        """Remove all segments except `wanted`, which has the base offsets by partition id."""
        for kind in ("topics", "parts"):
            path = f"{self.path}/{kind}"
            if not self.disk.exists(path):
                continue
            for name in self.disk.list_directory(path):
                if not name.isdecimal():
                    continue
                directory = f"{path}/{name}"
                bases = wanted.get(int(name), ())
                for base_offset in list_segments(self.disk, directory):
                    if base_offset not in bases:
                        remove_segment(self.disk, directory, base_offset)
                if not self.disk.list_directory(directory):
                    self.disk.remove(directory)

    def begin(
        self, partition_id: int, listing: SegmentListing, table: bytes, takes_over: bool = True
    ) -> SegmentPart:
        """Begin to copy a segment.

        Raises StorageFull before the disk is full.

        Args:
            table: The rows of the segment's batch table, whose checksum matches the listing.
            takes_over: Whether to reuse the data that is already here or in the node's own log.
        """
        size = sum(listing.sizes) + self._spare_size
        if self.disk.free_space(self.topics_path) < size:
            raise StorageFull(path=self.path)
        directory = self.part_path(partition_id)
        base_offset = listing.base_offset
        self.disk.make_directory(directory, durable=False)
        part = SegmentPart(self, partition_id, listing)
        part.write_table(table)
        table_path = segment_path(directory, base_offset, TABLE)
        if not takes_over:
            part.take_over(Prefix(0, 0), directory)
            return part
        found: list[tuple[Prefix, str]] = []
        for path in (directory, self.staged_path(partition_id), self.own_path(partition_id)):
            store_path = segment_path(path, base_offset, STORE)
            prefix = verified_prefix(
                self.disk, table_path, base_offset, store_path, listing.batch_count
            )
            found.append((prefix, path))
        # Among equally long prefixes `max` takes the first, which is already in place.
        prefix, path = max(found, key=lambda each: each[0].store_size)
        part.take_over(prefix, path)
        return part

    def finish(self, part: SegmentPart) -> int:
        """Sync a copied segment, check every byte of it, and return its greatest record time.

        Raises CorruptBatch, and then the segment is removed.
        """
        self._sync([part])
        return self._stage(part)

    def finish_all(self, parts: Sequence[SegmentPart]) -> dict[SegmentPart, int]:
        """Like `finish`, but the segments share their waits for the disk.

        The result lacks the damaged segments.
        """
        self._sync(parts)
        latest = {}
        for part in parts:
            with suppress(CorruptBatch):
                latest[part] = self._stage(part)
        return latest

    def _sync(self, parts: Sequence[SegmentPart]) -> None:
        try:
            self.disk.run_together(
                [partial(part.sync, suffix) for part in parts for suffix in SUFFIXES]
            )
        finally:
            for part in parts:
                part.close()

    def _stage(self, part: SegmentPart) -> int:
        source = self.part_path(part.partition_id)
        fault, scanned = scan_segment(self.disk, source, part.listing)
        if fault is not None:
            remove_segment(self.disk, source, part.listing.base_offset)
            raise CorruptBatch(fault.path, fault.position, fault.problem)
        target = self.staged_path(part.partition_id)
        self.disk.make_directory(target, durable=False)
        for suffix in SUFFIXES:
            old_path, new_path = [
                segment_path(path, part.listing.base_offset, suffix) for path in (source, target)
            ]
            self.disk.rename(old_path, new_path)
            # A snapshot may be larger than the page cache, and must not push other data out.
            # But the installation would read thousands of small segments back in series.
            if not is_small(part.listing):
                self.disk.drop_cache(new_path)
        return scanned.latest_ms

    def sync_names(self) -> None:
        """Make the names of all staged segments durable."""
        path = f"{self.path}/topics"
        if self.disk.exists(path):
            names = self.disk.list_directory(path)
            sync_directories(self.disk, [path, *(f"{path}/{name}" for name in names)])

    def replace_segment(self, partition_id: int, listing: SegmentListing) -> bool:
        """Replace a damaged segment of the node's own log with the staged copy.

        Returns False if the copy is not staged any more.

        Readers may open old and new files side by side, and a crash may leave any mix of them.
        That is safe, because undamaged bytes are equal in both.
        """
        if not self.has(partition_id, listing):
            return False
        source = self.staged_path(partition_id)
        target = self.own_path(partition_id)
        for suffix in SUFFIXES:
            old_path, new_path = [
                segment_path(path, listing.base_offset, suffix) for path in (source, target)
            ]
            self.disk.rename(old_path, new_path)
        self.disk.sync_directory(target)
        return True

    def is_empty(self) -> bool:
        """Tell whether nothing is staged or being copied."""
        paths = [f"{self.path}/{name}" for name in ("parts", "topics")]
        return not any(self.disk.exists(path) and self.disk.list_directory(path) for path in paths)

    def clear(self) -> None:
        """Remove everything."""
        self.keep_only({})
        for name in ("parts", "topics"):
            path = f"{self.path}/{name}"
            if self.disk.exists(path) and not self.disk.list_directory(path):
                self.disk.remove(path)


class SegmentPart:
    """A segment that is being copied."""

    def __init__(self, incoming: Incoming, partition_id: int, listing: SegmentListing) -> None:
        self._incoming = incoming
        self.partition_id = partition_id
        self.listing = listing
        # The bytes that each file has so far, in the order of SUFFIXES.
        self.sizes = [0, 0, 0]
        self._files: dict[str, DiskFile] = {}

    def write_table(self, table: bytes) -> None:
        file = self._file(TABLE)
        file.truncate(0)
        file.write_at(0, [table])
        self.sizes[2] = len(table)

    def take_over(self, prefix: Prefix, path: str) -> None:
        """Begin with `prefix`: the part of the segment in directory `path` that matches the table.

        The index is not checked here, but later with the whole segment.
        """
        own = self._incoming.part_path(self.partition_id)
        wanted = Counts(prefix.store_size, prefix.row_count, 0).sizes
        for file_number, suffix in enumerate((STORE, INDEX)):
            file = self._file(suffix)
            if path == own:
                rewrite(file, 0, wanted[file_number])
            else:
                file.truncate(0)
                self._copy(
                    segment_path(path, self.listing.base_offset, suffix), file, wanted[file_number]
                )
            self.sizes[file_number] = min(file.size(), wanted[file_number])
            file.truncate(self.sizes[file_number])

    def _copy(self, path: str, file: DiskFile, size: int) -> None:
        disk = self._incoming.disk
        if not size or not disk.exists(path):
            return
        with closing(disk.open(path, writable=False)) as source:
            for position in range(0, size, COPY_SIZE):
                data = source.read_at(position, min(COPY_SIZE, size - position))
                if not data:
                    break
                file.write_at(position, [data])

    def write(self, suffix: str, position: int, data: Octets) -> None:
        """Write bytes that a peer has sent.

        Raises StorageFull, and then earlier bytes are kept.
        """
        self._file(suffix).write_at(position, [data])

    def sync(self, suffix: str) -> None:
        file = self._file(suffix)
        file.write_back(0, file.size())
        file.sync()

    def close(self) -> None:
        for file in self._files.values():
            file.close()
        self._files.clear()

    def _file(self, suffix: str) -> DiskFile:
        file = self._files.get(suffix)
        if file is None:
            disk = self._incoming.disk
            listing = self.listing
            path = segment_path(
                self._incoming.part_path(self.partition_id), listing.base_offset, suffix
            )
            file = disk.open(path, create=not disk.exists(path))
            self._files[suffix] = file
        return file


def is_small(listing: SegmentListing) -> bool:
    return sum(listing.sizes) <= SMALL_SIZE_MAX


def sync_directories(disk: Disk, paths: Sequence[str]) -> None:
    """Make the names in many directories durable, in any order.  Blocks."""
    disk.run_together([partial(disk.sync_directory, path) for path in paths])


def check_listing(listing: list[SegmentListing], mark: LogMark) -> str:
    """Return why a list of segments cannot belong to a log with this mark; empty if it can."""
    if not listing:
        is_empty = mark.start_offset >= mark.next_offset
        return "" if is_empty else "it has no segments, and the log has records"
    end = listing[0].base_offset
    if end > mark.start_offset:
        return f"it begins at offset {end}, and the log at {mark.start_offset}"
    for segment in listing:
        if segment.base_offset != end or segment.next_offset <= end:
            return f"segment {segment.base_offset} does not follow offset {end}"
        end = segment.next_offset
    last = listing[-1]
    if end != mark.next_offset:
        return f"it ends at offset {end}, and the log at {mark.next_offset}"
    if last.base_offset == mark.segment_base_offset and last.store_size != mark.store_position:
        return f"it ends at byte {last.store_size}, and the log at {mark.store_position}"
    if min(map(min, listing)) < 0 or any(not each.batch_count for each in listing):
        return "a segment of it has no batches"
    if any(each.counts.row_count < each.batch_count for each in listing):
        return "a segment of it has fewer index rows than batches"
    return ""
