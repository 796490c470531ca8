"""Copies a backup's segments to a new cluster's disk and object store, and checks every byte.

The cluster gets its own copy of the tiered history, so that no prune can take records from it.
"""

import contextlib
from collections.abc import Collection

from distlog.backup.repository import Meter
from distlog.base.disk import Disk
from distlog.base.object_store.interface import (
    UNAVAILABLE,
    Chunks,
    ObjectStore,
    damaged_object,
    is_damage,
    is_intact,
    read_chunks,
)
from distlog.errors import DistlogError, ObjectStoreFailed
from distlog.storage.data_directory import DataDirectory
from distlog.storage.listing import SegmentListing, first_fault, has_segment
from distlog.storage.page_checksums import put_checksums
from distlog.storage.remote_segment import check_object
from distlog.storage.segment_files import SUFFIXES, remove_segment, segment_path
from distlog.storage.segment_object import LogSegment, parts_of


def keep_downloads(
    disk: Disk, directory: DataDirectory, wanted: Collection[LogSegment]
) -> set[LogSegment]:
    """Return the wanted segments that an earlier run has left intact, and make them durable.

    Remove all other files of logs.
    """
    kept: set[LogSegment] = set()
    files: set[str] = set()
    for segment in wanted:
        path = directory.partition_path(segment.log_id)
        listing = segment.listing
        if has_segment(disk, path, listing, exact=True) and not first_fault(disk, path, listing):
            kept.add(segment)
            files.update(segment_path(path, listing.base_offset, each) for each in SUFFIXES)
    for log_name in disk.list_directory(directory.topics_path):
        path = f"{directory.topics_path}/{log_name}"
        for name in disk.list_directory(path):
            if f"{path}/{name}" in files:
                with contextlib.closing(disk.open(f"{path}/{name}")) as file:
                    file.sync()
            else:
                disk.remove(f"{path}/{name}")
        disk.sync_directory(path)
    return kept


def download(
    store: ObjectStore, key: str, listing: SegmentListing, disk: Disk, path: str, meter: Meter
) -> None:
    """Write the files of a segment durably.  A failure leaves no files behind."""
    try:
        for suffix, start, size in parts_of(listing):
            file = disk.open(segment_path(path, listing.base_offset, suffix), create=True)
            with contextlib.closing(file):
                position = 0
                for chunk in read_chunks(store, key, size, start):
                    file.write_at(position, [chunk])
                    position += len(chunk)
                    meter.advance(len(chunk))
                file.sync()
        disk.sync_directory(path)
        if fault := first_fault(disk, path, listing):
            raise damaged_object(store.url, key, f"at offset {fault.offset}: {fault.problem}")
        if not has_segment(disk, path, listing, exact=True):
            raise damaged_object(store.url, key, "it holds another segment")
    except DistlogError:
        # After a failed sync, the files could look intact to the next run, and not be on the disk.
        remove_segment(disk, path, listing.base_offset)
        raise


def copy_object(
    store: ObjectStore, key: str, listing: SegmentListing, new_store: ObjectStore, new_key: str
) -> None:
    """Give the new cluster its own copy of an archived segment, unless it has one.

    An error that reports damage refers to the backup's object, not to the copy.
    """
    if is_intact(check_object, new_store, new_key, listing):
        # An interrupted restore may have left the object without its checksums.
        put_checksums(new_store, new_key, listing)
        return
    try:
        put_checked(
            new_store, new_key, listing, Chunks(lambda: read_chunks(store, key, sum(listing.sizes)))
        )
    except CopyDamaged:
        check_object(store, key, listing)
        raise


class CopyDamaged(ObjectStoreFailed):
    """The new cluster's store does not return the bytes that were written to it."""


def put_checked(new_store: ObjectStore, key: str, listing: SegmentListing, chunks: Chunks) -> None:
    """Write a segment to the new cluster's store, and read it back."""
    new_store.put(key, chunks)
    try:
        check_object(new_store, key, listing)
        put_checksums(new_store, key, listing)
    except ObjectStoreFailed as error:
        if not is_damage(error):
            raise
        new_store.delete(key)
        problem = f"{error.problem}. Check this store, and run the restore again"
        raise CopyDamaged(error.url, UNAVAILABLE, problem) from None
