"""The backups at one URL: finds them, and reads, writes and checks their objects.  All calls block."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from distlog.base.object_store.interface import DAMAGED, MISSING, ObjectStore, read_chunks
from distlog.cli.backup.manifest import (
    FORMAT,
    MANIFEST_SIZE_MAX,
    MANIFESTS,
    NAME,
    Digest,
    Manifest,
    NewerFormat,
    cluster_of,
    decode_manifest,
    manifest_key,
    objects_prefix,
    segment_key,
    state_key,
)
from distlog.cli.console.terminal import printable
from distlog.errors import CorruptCheckpoint, FormatUnsupported, InvalidRequest, ObjectStoreFailed
from distlog.state.archive import Archive, decode_archives
from distlog.state.checkpoint import ARCHIVES, CheckpointImage, decode_checkpoint
from distlog.storage.listing import SegmentListing, first_fault
from distlog.storage.log_mark import LogMark
from distlog.storage.remote_segment import object_disk
from distlog.storage.segment_files import TABLE
from distlog.storage.segment_object import LogSegment, Part, decode_segments

# progress(done, total), in bytes.
Progress = Callable[[int, int], None]


@dataclass(frozen=True, slots=True)
class Contents:
    """A backup whose checkpoint and list of segments are intact, and agree with each other."""

    manifest: Manifest
    image: CheckpointImage
    # By partition id.
    archives: Mapping[int, Archive]
    segments: Sequence[LogSegment]


class Repository:
    """Every method raises ObjectStoreFailed; `is_damage` tells a bad object from a bad store."""

    def __init__(self, store: ObjectStore) -> None:
        self.store = store

    def damaged(self, key: str, problem: str) -> ObjectStoreFailed:
        return ObjectStoreFailed(self.store.url, DAMAGED, f"the object {key} is damaged: {problem}")

    # --- Manifests ---

    def manifests(self, cluster_id: str = "") -> dict[str, Manifest | ObjectStoreFailed]:
        """Return each backup, or why it is unreadable, by name and the oldest first.  cluster_id: only those of this cluster."""
        found: dict[str, Manifest | ObjectStoreFailed] = {}
        for key, size in sorted(self.store.list(MANIFESTS)):
            name = key.removeprefix(MANIFESTS).removesuffix(".json")
            if NAME.fullmatch(name) and key == manifest_key(name) and name.endswith(cluster_id):
                try:
                    found[name] = self.read_manifest(name, size)
                except ObjectStoreFailed as error:
                    if not is_damage(error):
                        raise
                    # A missing one was pruned a moment ago.
                    if error.cause != MISSING:
                        found[name] = error
        return found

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
        """Return the named backup, or else the newest.  Raises InvalidRequest if there is none, or if there are several clusters."""
        url = self.store.url
        found = self.manifests(cluster_of(name) if name else "")
        if not found or (name and name not in found):
            problem = (
                f"has no backup {name}: see `distlog backup list`" if name else "has no backups"
            )
            raise InvalidRequest(url, problem)
        if len(clusters := sorted(set(map(cluster_of, found)))) > 1:
            problem = f"has backups of the clusters {', '.join(clusters)}: choose one with --backup (see `distlog backup list`)"
            raise InvalidRequest(url, problem)
        chosen = found[name or max(found)]
        if isinstance(chosen, ObjectStoreFailed):
            raise chosen
        return chosen

    # --- The checkpoint and the list of segments ---

    def read_state(self, cluster_id: str, digest: Digest) -> bytes:
        key = state_key(cluster_id, digest)
        data = b"".join(read_chunks(self.store, key, digest.size))
        if Digest.of(data) != digest:
            raise self.damaged(key, "its checksum is wrong")
        return data

    def segments(self, manifest: Manifest) -> list[LogSegment]:
        try:
            return decode_segments(self.read_state(manifest.cluster_id, manifest.segments))
        except ValueError as error:
            key = state_key(manifest.cluster_id, manifest.segments)
            raise self.damaged(key, str(error)) from None

    def contents(self, manifest: Manifest) -> Contents:
        key = state_key(manifest.cluster_id, manifest.checkpoint)
        data = self.read_state(manifest.cluster_id, manifest.checkpoint)
        segments = self.segments(manifest)
        try:
            image = decode_checkpoint(data, key)
            archives = decode_archives(image.sections.get(ARCHIVES, ()))
            check_coverage(image, archives, segments)
        except CorruptCheckpoint as error:
            raise self.damaged(key, error.problem) from None
        except (ValueError, struct.error) as error:
            raise self.damaged(key, str(error)) from None
        return Contents(manifest, image, archives, segments)

    # --- Segments ---

    def sizes(self, cluster_id: str) -> dict[str, int]:
        """Return the size of each object of a cluster's backups, by key."""
        return dict(self.store.list(objects_prefix(cluster_id)))

    def absent(self, cluster_id: str, segments: Sequence[LogSegment]) -> Iterator[str]:
        """Describe each segment whose object is missing or has the wrong size."""
        sizes = self.sizes(cluster_id)
        for segment in segments:
            key = segment_key(cluster_id, segment)
            if key not in sizes:
                yield f"the object {key} is missing"
            elif sizes[key] != segment.size:
                yield f"the object {key} has {sizes[key]} bytes instead of {segment.size}"

    def check(
        self, key: str, listing: SegmentListing, advance: Callable[[int], None] = lambda _size: None
    ) -> None:
        """Read the object of a segment, and check every byte.  advance: called with the size of each read."""
        table_crc32 = table_end = 0

        def read(part: Part, position: int, size: int) -> bytes:
            nonlocal table_crc32, table_end
            data = self.store.get(key, position, size)
            if part.suffix == TABLE and position == table_end:
                table_crc32, table_end = zlib.crc32(data, table_crc32), position + size
            advance(size)
            return data

        if fault := first_fault(object_disk(listing, read), key, listing):
            raise self.damaged(key, f"at offset {fault.offset}: {fault.problem}")
        if table_crc32 != listing.table_crc32:
            raise self.damaged(key, "it holds another segment")

    def problems(self, manifest: Manifest, progress: Progress) -> list[str]:
        """Read all of a backup, and describe each object that is missing or damaged."""
        meter, found = Meter(progress, manifest.size), []
        try:
            contents = self.contents(manifest)
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            return [error.problem]
        for segment in contents.segments:
            try:
                self.check(
                    segment_key(manifest.cluster_id, segment), segment.listing, meter.advance
                )
            except ObjectStoreFailed as error:
                if not is_damage(error):
                    raise
                found.append(f"{error.problem} ({place_of(contents.image, segment)})")
        return found


class Meter:
    """Counts bytes for a progress bar."""

    def __init__(self, progress: Progress, total: int) -> None:
        self._progress = progress
        self._total = total
        self._done = 0

    def advance(self, size: int) -> None:
        self._done += size
        self._progress(self._done, self._total)


def is_damage(error: ObjectStoreFailed) -> bool:
    return error.cause in (MISSING, DAMAGED)


def is_intact(check: Callable[..., object], *arguments: object) -> bool:
    """Run a check of `Repository`, and tell whether it found no damage."""
    try:
        check(*arguments)
    except ObjectStoreFailed as error:
        if not is_damage(error):
            raise
        return False
    return True


def place_of(image: CheckpointImage, segment: LogSegment) -> str:
    """Name the records in a segment."""
    owners = {each.log_id: each.partition_id for each in image.hidden_logs}
    partition_id = owners.get(segment.log_id, segment.log_id)
    topic, number = next(
        each.name for each in image.partitions if each.partition_id == partition_id
    )
    first, end = segment.listing[:2]
    return f"topic {printable(topic)}, partition {number}, offsets {first} to {end - 1}"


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
        archive, mark = archives.get(log_id), marks[log_id]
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
