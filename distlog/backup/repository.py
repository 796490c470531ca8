"""The backups at one URL: finds them, and reads, writes and checks their objects.

All calls block.
"""

import struct
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from distlog.backup.manifest import (
    FORMAT,
    MANIFEST_SIZE_MAX,
    MANIFESTS,
    NAME,
    Digest,
    Manifest,
    NewerFormat,
    cluster_of,
    decode_manifest,
    decode_remains,
    manifest_key,
    objects_prefix,
    segment_key,
    state_key,
)
from distlog.backup.transfers import READ_BUFFER_SIZE, Transfers, buffer_size
from distlog.base.display import printable
from distlog.base.object_store.endpoints import CHECK_ENDPOINT
from distlog.base.object_store.interface import (
    MISSING,
    ObjectStore,
    RetryPolicy,
    damaged_object,
    is_damage,
    missing_object,
    read_chunks,
)
from distlog.errors import CorruptCheckpoint, FormatUnsupported, InvalidRequest, ObjectStoreFailed
from distlog.state.archive import Archive, decode_archives
from distlog.state.checkpoint import CheckpointImage, decode_checkpoint
from distlog.state.tables import ARCHIVES
from distlog.storage.listing import SegmentListing
from distlog.storage.log_mark import LogMark
from distlog.storage.remote_segment import check_object
from distlog.storage.segment_object import LogSegment, decode_segments

# progress(done, total), in bytes.
Progress = Callable[[int, int], None]
# A backup whose time is further ahead than this was taken with a wrong clock.
AHEAD_MAX_MS = 300_000


@dataclass(frozen=True, slots=True)
class Contents:
    """One shard of a backup, whose checkpoint and list of segments are intact, and agree."""

    manifest: Manifest
    shard: int
    image: CheckpointImage
    # By log id.
    archives: Mapping[int, Archive]
    segments: Sequence[LogSegment]
    # The remains that an incomplete backup has in place of its damaged segments.
    remains: Mapping[LogSegment, Digest]

    def key_of(self, segment: LogSegment) -> str:
        """Return the key of a segment's object, or of its remains."""
        if digest := self.remains.get(segment):
            return state_key(self.manifest.cluster_id, digest)
        return segment_key(self.manifest.cluster_id, segment)


@dataclass(frozen=True, slots=True)
class Offsets:
    """Consecutive records of one partition."""

    topic: str
    partition: int
    first: int
    last: int

    @classmethod
    def of(cls, image: CheckpointImage, log_id: int, offsets: range) -> Offsets:
        """Name these offsets of a log, which may be a hidden one."""
        partition_id = image.partition_ids()[log_id]
        name = next(each.name for each in image.partitions if each.partition_id == partition_id)
        return cls(*name, offsets.start, offsets.stop - 1)

    def __str__(self) -> str:
        partition = f"topic {printable(self.topic)}, partition {self.partition}"
        return f"{partition}, offsets {self.first} to {self.last}"


class Repository:
    """The backups in one object store.

    Every method raises ObjectStoreFailed.  `is_damage` distinguishes a bad object from a bad store.
    """

    def __init__(
        self, store: ObjectStore, retry_policy: RetryPolicy | None = None, transfer_count: int = 1
    ) -> None:
        """Wrap a store.

        Args:
            retry_policy: The one that the store was opened with.
            transfer_count: The most segments to transfer at a time.  More than one needs threads.
        """
        self.store = store
        self.transfer_count = transfer_count
        self.retry_policy = retry_policy or RetryPolicy()

    def damaged(self, key: str, problem: str) -> ObjectStoreFailed:
        return damaged_object(self.store.url, key, problem)

    # --- Manifests ---

    def _listed(self) -> dict[str, int]:
        """Return the size of each manifest, by the name of its backup."""
        # A listing that leaves out a backup would let a prune delete its objects, so list twice.
        sizes = dict(self.store.list(MANIFESTS)) | dict(self.store.list(MANIFESTS))
        names = {key.removeprefix(MANIFESTS).removesuffix(".json") for key in sizes}
        return {
            name: sizes[manifest_key(name)]
            for name in sorted(names)
            if NAME.fullmatch(name) and manifest_key(name) in sizes
        }

    def cluster_ids(self) -> list[str]:
        """Return the clusters that have backups, in the order of their first backups."""
        return list(dict.fromkeys(map(cluster_of, self._listed())))

    def manifests(self, cluster_id: str) -> dict[str, Manifest | ObjectStoreFailed]:
        """Return each backup of a cluster, or why it is unreadable, by name and the oldest first.

        Raises FormatUnsupported, too.
        """
        found: dict[str, Manifest | ObjectStoreFailed] = {}
        ranks = {}
        highest_rank: tuple[int, ...] = ()
        for name, size in self._listed().items():
            if cluster_of(name) != cluster_id:
                continue
            each = self._manifest_or_damage(name, size)
            if isinstance(each, Manifest):
                highest_rank = max(highest_rank, each.rank)
                found[name] = each
                ranks[name] = (each.rank, not is_from_the_future(each))
            # A missing manifest was pruned a moment ago, unless it is still listed.
            elif each.cause != MISSING or name in self._listed():
                # Only the time in its name is known, so it ranks after the backups with earlier
                # times.
                found[name] = each
                ranks[name] = (highest_rank, True)
        return {name: found[name] for name in sorted(found, key=ranks.__getitem__)}

    def _manifest_or_damage(self, name: str, size: int) -> Manifest | ObjectStoreFailed:
        """Read a manifest, twice if necessary: one bad read must not reorder the backups."""
        for _ in range(2):
            try:
                return self.read_manifest(name, size)
            except ObjectStoreFailed as error:
                if not is_damage(error):
                    raise
                damage = error
        return damage

    def read_manifest(self, name: str, size: int) -> Manifest:
        key = manifest_key(name)
        if size > MANIFEST_SIZE_MAX:
            raise self.damaged(key, f"a manifest has at most {MANIFEST_SIZE_MAX} bytes")
        try:
            manifest = decode_manifest(self.store.get(key, 0, size))
        except NewerFormat as error:
            raise FormatUnsupported(f"backup {name}", str(error), str(FORMAT)) from None
        except ValueError as error:
            raise self.damaged(key, str(error)) from None
        if manifest.name != name:
            raise self.damaged(key, f"it describes the backup {manifest.name}")
        return manifest

    def choose(self, name: str | None) -> Manifest:
        """Return the named backup, or else the newest.

        Raises InvalidRequest if there is none, or if there are several clusters.
        """
        url = self.store.url
        if name:
            size = self._listed().get(name)
            if size is None:
                raise InvalidRequest(url, f"has no backup {name}: see `distlog backup list`")
            return self.read_manifest(name, size)
        clusters = self.cluster_ids()
        if len(clusters) > 1:
            problem = (
                f"has backups of the clusters {', '.join(clusters)}: choose one with --backup (see "
                "`distlog backup list`)"
            )
            raise InvalidRequest(url, problem)
        found = [each for cluster in clusters for each in self.manifests(cluster).values()]
        if not found:
            advice = f": {CHECK_ENDPOINT}" if self.store.endpoint_advice else ""
            raise InvalidRequest(url, f"has no backups{advice}")
        if isinstance(found[-1], ObjectStoreFailed):
            raise found[-1]
        return found[-1]

    # --- The checkpoint and the list of segments ---

    def read_state(self, cluster_id: str, digest: Digest) -> bytes:
        key = state_key(cluster_id, digest)
        data = b"".join(read_chunks(self.store, key, digest.size))
        if Digest.of(data) != digest:
            raise self.damaged(key, "its checksum is wrong")
        return data

    def segments(self, manifest: Manifest, shard: int) -> list[LogSegment]:
        digest = manifest.saved[shard].segments
        try:
            return decode_segments(self.read_state(manifest.cluster_id, digest))
        except ValueError as error:
            raise self.damaged(state_key(manifest.cluster_id, digest), str(error)) from None

    def remains(
        self, manifest: Manifest, shard: int, segments: Sequence[LogSegment]
    ) -> dict[LogSegment, Digest]:
        """Return the remains of each damaged segment.  `segments` is the shard's whole list."""
        digest = manifest.saved[shard].damaged
        if not digest:
            return {}
        try:
            return decode_remains(self.read_state(manifest.cluster_id, digest), segments)
        except ValueError as error:
            raise self.damaged(state_key(manifest.cluster_id, digest), str(error)) from None

    def saved_segments(self, manifest: Manifest, shard: int) -> set[LogSegment]:
        """Return the segments of a shard that are saved intact; none if its lists are damaged."""
        try:
            segments = self.segments(manifest, shard)
            return set(segments) - self.remains(manifest, shard, segments).keys()
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            return set()

    def contents(self, manifest: Manifest, shard: int) -> Contents:
        digest = manifest.saved[shard].checkpoint
        key = state_key(manifest.cluster_id, digest)
        data = self.read_state(manifest.cluster_id, digest)
        segments = self.segments(manifest, shard)
        try:
            image = decode_checkpoint(data, key)
            archives = decode_archives(image.sections.get(ARCHIVES, ()))
            check_coverage(image, archives, segments)
        except CorruptCheckpoint as error:
            raise self.damaged(key, error.problem) from None
        except (ValueError, struct.error) as error:
            raise self.damaged(key, str(error)) from None
        remains = self.remains(manifest, shard, segments)
        return Contents(manifest, shard, image, archives, segments, remains)

    # --- Segments ---

    def sizes(self, cluster_id: str) -> dict[str, int]:
        """Return the size of each object of a cluster's backups, by key."""
        sizes = {}
        for key, size in self.store.list(objects_prefix(cluster_id)):
            # A large directory on a network mount takes minutes.
            self.retry_policy.waiting()
            sizes[key] = size
        return sizes

    def require_listed(self, *shards: Contents) -> None:
        """Fail unless the object of each segment exists, and has the right size."""
        cluster_id = shards[0].manifest.cluster_id
        wanted: dict[str, int] = {}
        for contents in shards:
            wanted |= segment_objects(cluster_id, contents.segments, contents.remains)
        if error := first_unlisted(self.store, wanted, self.sizes(cluster_id)):
            raise error

    def check_remains(
        self, cluster_id: str, digest: Digest, advance: Callable[[int], None]
    ) -> None:
        """Fail unless the store returns the remains of a segment as they were saved."""
        key = state_key(cluster_id, digest)
        if Digest.of_chunks(read_chunks(self.store, key, digest.size), advance) != digest:
            raise self.damaged(key, "its checksum is wrong")

    def problems(self, manifest: Manifest, progress: Progress) -> list[str]:
        """Read all of a backup, and describe each object that is missing or damaged."""
        meter = Meter(progress, manifest.size)
        found = []
        for shard in manifest.saved:
            prefix = f"shard {shard}: " if manifest.is_sharded else ""
            found += [prefix + each for each in self._problems_of(manifest, shard, meter)]
        return found

    def _problems_of(self, manifest: Manifest, shard: int, meter: Meter) -> list[str]:
        found: dict[LogSegment, str] = {}
        try:
            contents = self.contents(manifest, shard)
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            return [error.problem]
        transfers = Transfers(self.transfer_count)
        stoppable = Repository(transfers.stoppable(self.store))

        def check(segment: LogSegment) -> None:
            try:
                if digest := contents.remains.get(segment):
                    stoppable.check_remains(manifest.cluster_id, digest, meter.advance)
                else:
                    key = contents.key_of(segment)
                    check_object(stoppable.store, key, segment.listing, meter.advance)
            except ObjectStoreFailed as error:
                if not is_damage(error):
                    raise
                offsets = range(segment.listing.base_offset, segment.listing.next_offset)
                lost = Offsets.of(contents.image, segment.log_id, offsets)
                found[segment] = f"{error.problem} ({lost})"

        with transfers:
            for segment in contents.segments:
                transfers.start(
                    partial(check, segment), buffer_size(segment.size, READ_BUFFER_SIZE)
                )
        return [found[segment] for segment in contents.segments if segment in found]


class Meter:
    """Counts bytes for a progress bar, from any thread."""

    def __init__(self, progress: Progress, total: int) -> None:
        self._progress = progress
        self._total = total
        self._done = 0
        self._lock = threading.Lock()

    def advance(self, size: int) -> None:
        with self._lock:
            self._done += size
            self._progress(self._done, self._total)


def is_from_the_future(manifest: Manifest) -> bool:
    return manifest.time_ms > 1000 * time.time() + AHEAD_MAX_MS


def segment_objects(
    cluster_id: str, segments: Sequence[LogSegment], remains: Mapping[LogSegment, Digest]
) -> dict[str, int]:
    """Return the size of each object that holds one of these segments, or its remains, by key."""
    sizes = {}
    for segment in segments:
        if digest := remains.get(segment):
            sizes[state_key(cluster_id, digest)] = digest.size
        else:
            sizes[segment_key(cluster_id, segment)] = segment.size
    return sizes


def first_unlisted(
    store: ObjectStore, wanted: Mapping[str, int], sizes: Mapping[str, int]
) -> ObjectStoreFailed | None:
    """Return the error for the first wanted object that is unlisted, or has another size."""
    for key, size in wanted.items():
        if key not in sizes:
            return missing_object(store.url, key)
        if sizes[key] != size:
            return damaged_object(store.url, key, f"it has {sizes[key]} bytes instead of {size}")
    return None


def check_coverage(
    image: CheckpointImage, archives: Mapping[int, Archive], segments: Sequence[LogSegment]
) -> None:
    """Raise ValueError unless the segments are exactly those that the checkpoint needs."""
    marks = image.marks()
    by_log: dict[int, list[SegmentListing]] = {log_id: [] for log_id in marks}
    if not by_log.keys() >= {*archives, *(each.log_id for each in segments)}:
        raise ValueError("a segment belongs to no log")
    for log_id, listing in sorted(segments):
        by_log[log_id].append(listing)
    for log_id, listings in by_log.items():
        archive = archives.get(log_id)
        mark = marks[log_id]
        archived = [each.listing for each in archive.segments] if archive else []
        start_offset = archive.start_offset if archive else mark.start_offset
        if listings[: len(archived)] != archived or not _covers(listings, start_offset, mark):
            raise ValueError(f"the list of segments does not match log {log_id}")


def _covers(listings: Sequence[SegmentListing], start_offset: int, mark: LogMark) -> bool:
    end = listings[0].base_offset if listings else mark.segment_base_offset
    if end > start_offset:
        return False
    for listing in listings:
        if listing.base_offset != end:
            return False
        end = listing.next_offset
    return end == mark.next_offset
