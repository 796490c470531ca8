"""Installs a snapshot: replaces the node's state atomically, even across crashes.

    commit_snapshot   the transfer is complete -> write the marker `incoming/switch`
                      -> replace `checkpoint`, which is the commit point
    open_state        link the segments into their logs -> cut the logs to the checkpoint
                      -> begin a new journal -> remove `incoming`

Until the new `checkpoint` is durable, the old state is unchanged.
Afterwards every start repeats `open_state` until `incoming/switch` is removed.
A segment keeps both names until its name in the log is durable, because a rename could lose both.

If this node does not have a checkpoint's last entry, the checkpoint supersedes the whole journal.
Earlier entries are in the checkpoint, and later entries follow an entry that was never committed.
Term and vote stay, because this node must never vote twice in a term (docs/decisions/recovery.md).
"""

import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace

from distlog.base.disk import Disk
from distlog.cluster.replica.checkpoints import Recovered, recover
from distlog.errors import DiskFailed
from distlog.records.block import crc32c
from distlog.state.checkpoint import (
    CheckpointImage,
    encode_checkpoint,
    read_checkpoint,
    write_checkpoint,
)
from distlog.storage.incoming import Incoming, sync_directories
from distlog.storage.journal.durability import Durability
from distlog.storage.journal.journal import UNLIMITED_SIZE
from distlog.storage.listing import SegmentListing, has_segment
from distlog.storage.segment_files import SUFFIXES, list_segments, remove_segment, segment_path
from distlog.storage.whole_files import read_whole

INSTALL_MARKER_NAME = "switch"
PROBE_NAME = "probe"
# The marker: the magic, the checkpoint's raft index and term, and the CRC32C of the checkpoint's
# file.  The CRC32C of these fields follows.
INSTALL_MARKER = struct.Struct("<8sQQI")
INSTALL_MARKER_CRC = struct.Struct("<I")
MAGIC = b"distlogS"
# Segments by partition id.
Listings = Mapping[int, Sequence[SegmentListing]]


class SnapshotIncomplete(Exception):
    """A part of the new state is missing.  Copy it, and try again."""


def commit_snapshot(
    incoming: Incoming,
    checkpoint_path: str,
    image: CheckpointImage,
    listings: Listings,
    *,
    durable_sequence: int,
    disk: Disk,
) -> None:
    """Make a transferred checkpoint the current checkpoint.

    Blocks.  Logs and journal must be closed, and `open_state` must follow.

    Args:
        listings: The segments of each changed partition, staged or in this node's own log.
        durable_sequence: The durable sequence of this node's own journal.
        disk: The disk to which the replica writes.  If it is full, the installation may use its
            reserve, because the snapshot may be the only way to free the space of deleted records.

    Raises SnapshotIncomplete, StorageFull and DiskFailed.  After SnapshotIncomplete the old state
    is unchanged.
    """
    for partition_id, segments in listings.items():
        _require_all(incoming, partition_id, segments)
    for log_id in image.marks():
        # Create and sync the directory of every log.  The transfer has made none for an empty log,
        # and an existing directory may not be durable yet.
        disk.make_directory(incoming.own_path(log_id), durable=False)
    disk.sync_directory(incoming.topics_path)
    image = replace(image, durable_sequence=durable_sequence, syncs=())
    disk.make_directory(incoming.path)
    incoming.sync_names()
    _write_install_marker(disk, incoming, image)
    _require_links(disk, incoming)
    # This is the commit point.
    write_checkpoint(disk, checkpoint_path, image)


def _require_links(disk: Disk, incoming: Incoming) -> None:
    """Raise SnapshotIncomplete if the file system has no hard links.

    After the installation it would be too late to find out.
    """
    probe = f"{incoming.path}/{PROBE_NAME}"
    if disk.exists(probe):
        disk.remove(probe)
    try:
        disk.link(f"{incoming.path}/{INSTALL_MARKER_NAME}", probe)
    except DiskFailed as error:
        raise SnapshotIncomplete(f"its file system must have hard links: {error}") from error
    disk.remove(probe)


def _require_all(incoming: Incoming, partition_id: int, listings: Sequence[SegmentListing]) -> None:
    """Make sure that a log will have exactly these segments in their range.

    Raises SnapshotIncomplete.
    """
    disk = incoming.disk
    own = incoming.own_path(partition_id)
    for listing in listings:
        if incoming.has(partition_id, listing):
            continue
        if not has_segment(disk, own, listing, exact=True):
            raise SnapshotIncomplete(
                f"log {partition_id} is missing the segment of offset {listing.base_offset}"
            )
        # An earlier transfer may have staged a shorter copy, which would replace the node's own.
        remove_segment(disk, incoming.staged_path(partition_id), listing.base_offset)
    if listings and disk.exists(own):
        first = listings[0].base_offset
        end = listings[-1].next_offset
        bases = {listing.base_offset for listing in listings}
        for base_offset in list_segments(disk, own):
            if first <= base_offset < end and base_offset not in bases:
                problem = (
                    f"{own} has a segment at offset {base_offset}, where no other node has one"
                )
                raise SnapshotIncomplete(problem)


def _write_install_marker(disk: Disk, incoming: Incoming, image: CheckpointImage) -> None:
    path = f"{incoming.path}/{INSTALL_MARKER_NAME}"
    if disk.exists(path):
        disk.remove(path)
    checksum = crc32c(b"".join(encode_checkpoint(image)))
    with closing(disk.open(path, create=True)) as file:
        file.write_at(0, [encode_install_marker(image.raft_index, image.term, checksum)])
        file.sync()
    disk.sync_directory(incoming.path)


def encode_install_marker(raft_index: int, term: int, checksum: int) -> bytes:
    """Return the bytes of `switch` for a checkpoint.  `checksum` is the CRC-32C of its file."""
    data = INSTALL_MARKER.pack(MAGIC, raft_index, term, checksum)
    return data + INSTALL_MARKER_CRC.pack(crc32c(data))


def open_state(
    incoming: Incoming,
    *,
    journal_path: str,
    checkpoint_path: str,
    topics_path: str,
    journal_file_size_max: int,
    journal_size_max: int = UNLIMITED_SIZE,
    disk: Disk,
    durability: Durability = Durability.FSYNC,
    synced_sequence: int = 0,
    report: Callable[[str], None] = lambda _message: None,
) -> Recovered:
    """Open the state of a replica, after completing an interrupted installation.

    Blocks.  Raises the errors of `recover`.

    Args:
        disk: The disk to which the replica writes.
        synced_sequence: The journal must reach this sequence.
        report: Called on this thread with the progress.
    """
    is_installing = resume_install(incoming, checkpoint_path, disk)
    recovered = recover(
        disk,
        journal_path=journal_path,
        checkpoint_path=checkpoint_path,
        topics_path=topics_path,
        journal_file_size_max=journal_file_size_max,
        journal_size_max=journal_size_max,
        durability=durability,
        is_checkpoint_transferred=is_installing,
        synced_sequence=synced_sequence,
        report=report,
    )
    if is_installing:
        _finish_install(incoming)
    return recovered


def resume_install(incoming: Incoming, checkpoint_path: str, disk: Disk) -> bool:
    """Link staged segments into their logs if their checkpoint is the current checkpoint.

    Return True in that case.
    """
    path = f"{incoming.path}/{INSTALL_MARKER_NAME}"
    if not disk.exists(path):
        return False
    # A killed process may have left the new checkpoint without a durable name.
    disk.sync_directory(checkpoint_path.rpartition("/")[0] or ".")
    marker = _read_install_marker(disk, path)
    if marker is not None and disk.exists(checkpoint_path):
        _, _, checksum = marker
        if checksum == crc32c(read_whole(disk, checkpoint_path)):
            _link_staged(incoming, disk)
            return True
    current = read_checkpoint(disk, checkpoint_path)
    if marker is not None and current is not None and current.raft_index >= marker[0]:
        # The marker is older than the current checkpoint.
        # Its segments may have two names, so they must not be changed.
        _finish_install(incoming)
    else:
        _remove_install_marker(incoming)
    return False


def _read_install_marker(disk: Disk, path: str) -> tuple[int, int, int] | None:
    with closing(disk.open(path, writable=False)) as file:
        return decode_install_marker(file.read_at(0, INSTALL_MARKER.size + INSTALL_MARKER_CRC.size))


def decode_install_marker(data: bytes) -> tuple[int, int, int] | None:
    """Return a checkpoint's raft index, term and checksum, or None for a torn marker."""
    if len(data) < INSTALL_MARKER.size + INSTALL_MARKER_CRC.size:
        return None
    (marker_crc,) = INSTALL_MARKER_CRC.unpack_from(data, INSTALL_MARKER.size)
    if marker_crc != crc32c(data[: INSTALL_MARKER.size]):
        return None
    magic, raft_index, term, checksum = INSTALL_MARKER.unpack_from(data)
    return (raft_index, term, checksum) if magic == MAGIC else None


def _link_staged(incoming: Incoming, disk: Disk) -> None:
    """Link every staged segment into its log, durably."""
    path = f"{incoming.path}/topics"
    if not disk.exists(path):
        return
    # A log's directory may be new.
    targets = [incoming.topics_path]
    for name in disk.list_directory(path):
        source = f"{path}/{name}"
        target = incoming.own_path(int(name))
        targets.append(target)
        disk.make_directory(target, durable=False)
        for base_offset in list_segments(disk, source):
            for suffix in SUFFIXES:
                staged = segment_path(source, base_offset, suffix)
                named = segment_path(target, base_offset, suffix)
                if not disk.exists(staged):
                    continue
                # An existing file equals the staged file, or is a part of it.
                # After a crash here the staged name still exists.
                if disk.exists(named):
                    disk.remove(named)
                disk.link(staged, named)
    sync_directories(disk, targets)


def _finish_install(incoming: Incoming) -> None:
    """Remove the staged segments, and then `switch`."""
    incoming.clear()
    # If a crash brought a staged file back without `switch`, the node would not know that the file
    # is linked into a log.
    incoming.disk.sync_directory(incoming.path)
    _remove_install_marker(incoming)


def _remove_install_marker(incoming: Incoming) -> None:
    for name in (PROBE_NAME, INSTALL_MARKER_NAME):
        if incoming.disk.exists(f"{incoming.path}/{name}"):
            incoming.disk.remove(f"{incoming.path}/{name}")
    incoming.disk.sync_directory(incoming.path)
