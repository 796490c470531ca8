"""The age of the tombstones in a *clean log*, which is the compacted part of a partition.

Compaction may remove a tombstone `delete.retention.ms` after the pass that first kept it.
Until that pass, readers could still get the value that the tombstone deletes.
Counting from the tombstone's own time would let a slow reader see the value and miss its deletion.
"""

import struct
from typing import NamedTuple

# How many passes a partition remembers.  This is part of the replicated format.
PASS_COUNT_MAX = 8
# A row of the checkpoint: partition_id, first_offset, finished_ms; then the passes.
HEAD = struct.Struct("<QQq")
PASS = struct.Struct("<Qq")


class Tombstones(NamedTuple):
    """When compaction passes first kept the tombstones of one partition, in replicated time."""

    # The first tombstone that a pass may remove; the end of the clean log if there is none.
    first_offset: int = 0
    # When the last pass finished.
    finished_ms: int = 0
    # End offset and time of some passes, ascending.
    # A tombstone's age counts from the first of these passes that ends beyond the tombstone.
    passes: tuple[tuple[int, int], ...] = ()

    def horizon(self, cutoff_ms: int) -> int:
        """Return the offset below which all tombstones were first kept at or before `cutoff_ms`."""
        return max((end for end, time_ms in self.passes if time_ms <= cutoff_ms), default=0)

    def after_pass(self, end_offset: int, first_offset: int, now_ms: int) -> Tombstones:
        """Return the state after a pass up to `end_offset`.

        `first_offset` is the first tombstone in the pass's output that a later pass may remove.
        """
        passes = [
            (end, time_ms)
            for end, time_ms in self.passes
            if end > first_offset or end == end_offset
        ]
        if not passes or passes[-1][0] < end_offset:
            passes.append((end_offset, now_ms))
        if len(passes) > PASS_COUNT_MAX:
            # Forget the pass whose two neighbours are closest in time.  Its tombstones then count
            # from the next pass, so they only stay longer.
            times = [time_ms for _, time_ms in passes]
            inner = range(1, len(passes) - 1)
            forgotten = min(inner, key=lambda at: times[at + 1] - times[at - 1])
            del passes[forgotten]
        return Tombstones(first_offset, now_ms, tuple(passes))


NO_TOMBSTONES = Tombstones()


def encode_tombstones(partition_id: int, tombstones: Tombstones) -> bytes:
    head = HEAD.pack(partition_id, tombstones.first_offset, tombstones.finished_ms)
    return head + b"".join(PASS.pack(*each) for each in tombstones.passes)


def decode_tombstones(row: bytes) -> tuple[int, Tombstones]:
    """Return the partition id and its state.  Raises struct.error."""
    partition_id, first_offset, finished_ms = HEAD.unpack_from(row)
    passes = tuple(PASS.iter_unpack(row[HEAD.size :]))
    return partition_id, Tombstones(first_offset, finished_ms, passes)
