"""Compares the archived segments with a listing of the object store, to find lost history.

The sweep cannot do this, because it waits a whole interval after an election, and a loss would
vanish from `distlog doctor` meanwhile.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distlog.base.object_store.interface import ObjectStore
from distlog.state.archive import ArchivedSegment
from distlog.storage.segment_object import cluster_prefix, object_key


class LostSegment(NamedTuple):
    """An archived segment whose object is missing, or has the wrong size."""

    log_id: int
    row: ArchivedSegment

    @property
    def key(self) -> str:
        return object_key(self.row.cluster_id, self.log_id, self.row.listing)


def lost_segments(
    store: ObjectStore, rows: Mapping[int, Sequence[ArchivedSegment]]
) -> list[LostSegment]:
    """Return the segments in `rows`, a map by log id, that the store has lost.  Blocks.

    The result includes segments that the cluster has deleted meanwhile.  Raises ObjectStoreFailed.
    """
    lost = [LostSegment(log_id, row) for log_id, each in rows.items() for row in each]
    # List twice, because one listing that leaves out an object must not raise an alarm.
    for _ in range(2):
        sizes: dict[str, int] = {}
        for cluster_id in sorted({each.row.cluster_id for each in lost}):
            sizes.update(store.list(cluster_prefix(cluster_id)))
        lost = [each for each in lost if sizes.get(each.key) != sum(each.row.listing.sizes)]
    return lost
