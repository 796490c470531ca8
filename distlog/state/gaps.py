"""The latest run of offsets without records in each partition: aborted ones, or a mirror's gap.

A consumer group's offset may rest before such a run.  Once a trim has passed the run, only this
table shows that the group has lost nothing (cluster/shards/group_losses.py).
"""

import struct
from collections.abc import Iterable

# partition id, first offset, end offset.
ROW = struct.Struct("<QQQ")


class GapTable:
    """At most one gap for each partition."""

    def __init__(self) -> None:
        # By partition id: the first and the end offset.
        self._gaps: dict[int, tuple[int, int]] = {}

    def restore(self, rows: Iterable[bytes]) -> None:
        self._gaps = {key: (first, end) for key, first, end in map(ROW.unpack, rows)}

    def rows(self) -> list[bytes]:
        return [ROW.pack(key, *self._gaps[key]) for key in sorted(self._gaps)]

    def records_end(self, partition_id: int, offset: int) -> int:
        """Return the start of the gap that reaches up to `offset`; without one, `offset`."""
        first, end = self._gaps.get(partition_id, (0, 0))
        return first if first < offset <= end else offset

    def add(self, partition_id: int, first: int, end: int) -> None:
        """Note that the offsets [first, end) have no records, unless a later gap is known."""
        _, known_end = self._gaps.get(partition_id, (0, 0))
        if first < end and known_end < end:
            self._gaps[partition_id] = self.records_end(partition_id, first), end

    def take(self, partition_id: int) -> list[tuple[int, int]]:
        """Remove a partition's gap, and return it, if there is one."""
        return [self._gaps.pop(partition_id)] if partition_id in self._gaps else []
