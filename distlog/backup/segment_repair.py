"""Saves a segment that no node has intact, while a backup is taken.

1. Use an intact copy in an earlier backup, if there is one.
2. Otherwise use the node's damaged bytes, and replace their beginning with an earlier backup's
   copy.
3. If the result fails its check too, store it as *remains*, from which a restore saves batches.

A segment only grows.  So if it was active at an earlier backup, that backup has the beginning of
each of its three files.

A recovery or a restore changes the cluster's id, so the earlier backup may be another cluster's.
Such a copy counts only if its batch table has the right checksum, because after a recovery new
records reuse the offsets of lost records.
"""

import contextlib
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cached_property, partial

from distlog.backup.manifest import Digest, Manifest, segment_key, state_key
from distlog.backup.repository import Repository
from distlog.base.object_store.interface import (
    DAMAGED,
    RANGE_SIZE,
    Chunks,
    is_intact,
    read_chunks,
)
from distlog.errors import FormatUnsupported, ObjectStoreFailed
from distlog.storage.batch_table import ROW_SIZE, decode_row
from distlog.storage.damaged_segment import empty_listing
from distlog.storage.listing import SegmentListing, first_fault
from distlog.storage.remote_segment import check_object, object_disk
from distlog.storage.segment_object import LogSegment, Part, parts_of

# read(position, size) returns bytes of a segment's object as the node has them.
ReadRemains = Callable[[int, int], bytes]
NOTHING = Digest.of(b"")


class SegmentRepair:
    """Repairs the damaged segments of one shard.  All methods block, and raise as `Upload.take`."""

    def __init__(
        self,
        repository: Repository,
        cluster_id: str,
        *,
        shard: int,
        shard_id: str,
        copies: Iterable[LogSegment],
        archived: Collection[LogSegment],
        put: Callable[[str, Iterable[bytes]], object],
        stay_alive: Callable[[], None],
    ) -> None:
        """Prepare the repairs.

        Args:
            shard_id: The shard's own cluster id.
            copies: The segments that the store should have.  Each is checked before its use.
            archived: The segments whose listings are part of the checkpoint, and so cannot change.
            put: Writes an object to the store.
            stay_alive: Must be called often.
        """
        self._repository = repository
        self._store = repository.store
        self._cluster_id = cluster_id
        self._shard = shard
        self._shard_id = shard_id
        self._archived = archived
        self._put = put
        self._stay_alive = stay_alive
        # By log id.
        self._copies: dict[int, set[LogSegment]] = defaultdict(set)
        for each in copies:
            self._copies[each.log_id].add(each)
        # The objects that stand in for the segments that stay damaged.
        self.remains: dict[LogSegment, Digest] = {}
        self._has_stored_nothing = False

    def save(self, segment: LogSegment, read: ReadRemains) -> list[LogSegment]:
        """Store the rest of a damaged segment, and return the segments that replace it in the list.

        A node lists several missing segments as one range.  The first returned segment may begin
        before that range.  This happens if the node lacks the beginning of the range, or has listed
        that beginning as a segment of its own.
        """
        found = self._repair(segment, read)
        if self.remains.keys().isdisjoint(found):
            return found
        # One bad read, of a copy or of the node's bytes, must not make the backup incomplete.
        for each in found:
            self.remains.pop(each, None)
        return self._repair(segment, read)

    def _repair(self, segment: LogSegment, read: ReadRemains) -> list[LogSegment]:
        log_id, listing = segment
        table_part, _, _ = parts_of(listing)
        table = read(0, table_part.size)
        self._adopt_copy(segment, table)
        copies = list(self._intact_copies(segment, table))
        # The first segment is an intact copy if that copy is long enough.  Otherwise it is merged
        # from the copy and the node's remains, and ends where the next copy begins.
        first = None
        if copies and copies[0].listing.base_offset <= listing.base_offset:
            first = copies.pop(0)
        if first is None or first.listing.batch_count < listing.batch_count:
            if copies:
                listing = _ending_at(listing, copies[0].listing.base_offset)
            first = self._merge(LogSegment(log_id, listing), first, read)

        # The other copies follow.  Holes stand for the offsets that no copy has.
        found = [first]
        for copy in copies:
            found += self._hole(found[-1], copy.listing.base_offset)
            found.append(copy)
        return found + self._hole(found[-1], segment.listing.next_offset)

    def _adopt_copy(self, segment: LogSegment, table: bytes) -> None:
        """Take over the longest intact copy that the backups of other clusters have."""
        found = self._foreign_copies.get((segment.log_id, segment.listing.base_offset), {})
        for copy in sorted(found, key=lambda each: -each.size):
            table_part, _, _ = parts_of(copy.listing)
            beginning = table[: table_part.size]
            if copy != segment and zlib.crc32(beginning) != copy.listing.table_crc32:
                continue
            for key in sorted(found[copy]):
                # No lease protects these backups from a prune, and they need not be readable.
                with contextlib.suppress(ObjectStoreFailed):
                    if not is_intact(self._check, copy):
                        check_object(self._store, key, copy.listing, self._advance)
                        self._put_checked(copy, Chunks(partial(self._read_object, key, copy.size)))
                    self._copies[copy.log_id].add(copy)
                    return

    @cached_property
    def _foreign_copies(self) -> dict[tuple[int, int], dict[LogSegment, set[str]]]:
        """The segments of other clusters' backups and their keys, by log id and base offset."""
        found: dict[tuple[int, int], dict[LogSegment, set[str]]] = defaultdict(dict)
        for cluster_id in set(self._repository.cluster_ids()) - {self._shard_id}:
            saved = set()
            with contextlib.suppress(ObjectStoreFailed, FormatUnsupported):
                for manifest in self._repository.manifests(cluster_id).values():
                    self._stay_alive()
                    if isinstance(manifest, Manifest) and self._is_foreign(manifest):
                        saved |= self._repository.saved_segments(manifest, self._shard)
            for each in saved:
                copies = found[each.log_id, each.listing.base_offset]
                copies.setdefault(each, set()).add(segment_key(cluster_id, each))
        return found

    def _is_foreign(self, manifest: Manifest) -> bool:
        """Tell whether a backup has this shard under another cluster id."""
        saved = manifest.saved.get(self._shard)
        return saved is not None and saved.cluster_id != self._shard_id

    def _read_object(self, key: str, size: int) -> Iterator[bytes]:
        for chunk in read_chunks(self._store, key, size):
            self._stay_alive()
            yield chunk

    def _intact_copies(self, segment: LogSegment, table: bytes) -> Iterator[LogSegment]:
        """Yield the longest intact copy of each segment in the offsets of `segment`, in order."""
        base_offset = segment.listing.base_offset
        next_offset = segment.listing.next_offset
        end = base_offset
        has_table = any(table)
        copies = self._copies[segment.log_id]
        for copy in sorted(copies, key=lambda each: (each.listing.base_offset, -each.size)):
            if not end < copy.listing.next_offset <= next_offset:
                continue
            # Only the first copy may begin earlier, and only if the node has no table to go by.
            if copy.listing.base_offset < end and (base_offset < end or has_table):
                continue
            if not is_intact(self._check, copy):
                continue
            if copy.listing.base_offset == base_offset and not self._agrees(copy, table):
                continue
            end = copy.listing.next_offset
            yield copy

    def _agrees(self, copy: LogSegment, table: bytes) -> bool:
        """Tell whether a copy's table agrees with the intact rows of the node's table.

        They differ if the nodes went back to older copies of their disks, and wrote other records.
        """
        table_part, _, _ = parts_of(copy.listing)
        size = min(len(table), table_part.size)
        copied = b"".join(read_chunks(self._store, self._key(copy), size))
        for position in range(0, size, ROW_SIZE):
            row = table[position : position + ROW_SIZE]
            if row != copied[position : position + ROW_SIZE] and decode_row(row):
                return False
        return True

    def _merge(self, segment: LogSegment, copy: LogSegment | None, read: ReadRemains) -> LogSegment:
        """Store the node's bytes, with their beginning replaced by `copy`."""
        parts = parts_of(segment.listing)
        copied_parts = {each.suffix: each for each in parts_of(copy.listing)} if copy else {}

        def read_merged(part: Part, position: int, size: int) -> bytes:
            self._stay_alive()
            data = b""
            if copy is not None:
                copied = copied_parts[part.suffix]
                start = position - part.position
                copied_size = min(size, copied.size - start)
                if copied_size > 0:
                    data = self._store.get(self._key(copy), copied.position + start, copied_size)
            return data + read(position + len(data), size - len(data))

        def chunks(wanted: Iterable[Part] = parts) -> Iterator[bytes]:
            for part in wanted:
                end = part.position + part.size
                for position in range(part.position, end, RANGE_SIZE):
                    yield read_merged(part, position, min(RANGE_SIZE, end - position))

        table = b"".join(chunks(parts[:1]))
        if not any(table):
            # Without rows, no record has a checksum.
            return self._lost(segment)
        listing = segment.listing._replace(table_crc32=zlib.crc32(table))
        if segment not in self._archived:
            segment = segment._replace(listing=listing)
        merged = object_disk(listing, read_merged)
        if segment.listing == listing and first_fault(merged, "", listing) is None:
            self._put_checked(segment, Chunks(chunks))
        else:
            self.remains[segment] = self._put_remains(Chunks(chunks))
        return segment

    def _put_checked(self, segment: LogSegment, chunks: Chunks) -> None:
        self._put(self._key(segment), chunks)
        try:
            self._check(segment)
        except ObjectStoreFailed as error:
            if error.cause != DAMAGED:
                raise
            # The next backup must not trust this object because an older manifest names it.
            with contextlib.suppress(ObjectStoreFailed):
                self._store.delete(self._key(segment))
            raise

    def _put_remains(self, chunks: Chunks) -> Digest:
        digest = Digest.of_chunks(chunks, self._advance)
        check = partial(self._repository.check_remains, self._cluster_id, digest, self._advance)
        if not is_intact(check):
            self._put(state_key(self._cluster_id, digest), chunks)
            check()
        return digest

    def _hole(self, previous: LogSegment, end: int) -> list[LogSegment]:
        """Return a lost segment for the offsets between a segment and `end`, if there are any."""
        start = previous.listing.next_offset
        if start == end:
            return []
        return [self._lost(LogSegment(previous.log_id, empty_listing(start, end)))]

    def _lost(self, segment: LogSegment) -> LogSegment:
        if not self._has_stored_nothing:
            self._put(state_key(self._cluster_id, NOTHING), [])
            self._has_stored_nothing = True
        self.remains[segment] = NOTHING
        return segment

    def _check(self, segment: LogSegment) -> None:
        check_object(self._store, self._key(segment), segment.listing, self._advance)

    def _advance(self, _size: int) -> None:
        self._stay_alive()

    def _key(self, segment: LogSegment) -> str:
        return segment_key(self._cluster_id, segment)


def _ending_at(listing: SegmentListing, next_offset: int) -> SegmentListing:
    """Cut a guessed listing off at `next_offset`.  The offsets that it loses had no index rows."""
    unindexed_count = listing.unindexed_count - (listing.next_offset - next_offset)
    if unindexed_count < 0:
        return empty_listing(listing.base_offset, next_offset)
    return listing._replace(next_offset=next_offset, unindexed_count=unindexed_count)
