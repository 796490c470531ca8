"""Restores, from backups, the archived segments that a running cluster's object store has lost.

An object's name fixes its bytes.  So a backup of any cluster will do, such as the one from which
this cluster was restored.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from distlog.backup.download import copy_object
from distlog.backup.leases import BACKUP, Lease
from distlog.backup.manifest import segment_key
from distlog.backup.repository import Meter, Offsets, Progress, Repository
from distlog.backup.transfers import COPY_BUFFER_SIZE, Transfers, buffer_size
from distlog.base.object_store.interface import ObjectStore, is_intact
from distlog.cluster.archive.inventory import LostSegment, lost_segments
from distlog.errors import ObjectStoreFailed
from distlog.state.archive import decode_archives
from distlog.state.checkpoint import CheckpointImage
from distlog.state.tables import ARCHIVES
from distlog.storage.remote_segment import check_object
from distlog.storage.segment_object import LogSegment


@dataclass(slots=True)
class HistoryResult:
    """The result of `restore_history`.  Each table maps an object's key to its records' offsets."""

    restored: dict[str, Offsets] = field(default_factory=dict)
    # The objects of which no backup has an intact copy.
    missing: dict[str, Offsets] = field(default_factory=dict)


def restore_history(
    repository: Repository,
    history: ObjectStore,
    current_state: Callable[[], CheckpointImage],
    progress: Progress,
    lease_refused: Callable[[ObjectStoreFailed], None],
    now: Callable[[], float],
) -> HistoryResult:
    """Copy each lost object into the cluster's store, and read it back.  Blocks.

    Args:
        history: The object store of the cluster.
        current_state: Asks the cluster for its state.
        lease_refused: Called if no lease protects the backups from a prune.
        now: Returns the seconds since the Unix epoch.

    Raises:
        ObjectStoreFailed: One of the two stores fails.
    """
    image = current_state()
    archives = decode_archives(image.sections.get(ARCHIVES, ()))
    lost = lost_segments(history, {key: each.segments for key, each in archives.items()})
    segment_sizes = [sum(each.row.listing.sizes) for each in lost]
    meter = Meter(progress, sum(segment_sizes))
    cluster_ids = repository.cluster_ids()
    restored = set()
    transfers = Transfers(repository.transfer_count)
    store = transfers.stoppable(repository.store)

    def put_back(segment: LostSegment) -> None:
        # Check the backup's copy first: a damaged copy must not replace what the store still has.
        key = next(_intact_copies(store, cluster_ids, segment), None)
        if key:
            copy_object(store, key, segment.row.listing, transfers.stoppable(history), segment.key)
            restored.add(segment.key)
        meter.advance(sum(segment.row.listing.sizes))

    with contextlib.ExitStack() as stack:
        for cluster_id in cluster_ids:
            lease = Lease(repository, cluster_id, BACKUP, now)
            stack.enter_context(lease.held_if_possible(lease_refused))
        with transfers:
            for segment, size in zip(lost, segment_sizes, strict=True):
                transfers.start(partial(put_back, segment), buffer_size(size, COPY_BUFFER_SIZE))
    # Retention may have removed segments meanwhile.  They are no loss.
    archives = decode_archives(current_state().sections.get(ARCHIVES, ()))
    result = HistoryResult()
    for segment in lost:
        archive = archives.get(segment.log_id)
        first = segment.row.listing.base_offset
        end = segment.row.listing.next_offset
        if archive is not None and archive.start_offset < end:
            offsets = range(max(first, archive.start_offset), end)
            table = result.restored if segment.key in restored else result.missing
            table[segment.key] = Offsets.of(image, segment.log_id, offsets)
    return result


def _intact_copies(
    store: ObjectStore, cluster_ids: Sequence[str], lost: LostSegment
) -> Iterator[str]:
    for cluster_id in cluster_ids:
        key = segment_key(cluster_id, LogSegment(lost.log_id, lost.row.listing))
        if is_intact(check_object, store, key, lost.row.listing):
            yield key
