"""Decides when small batches wait in memory, so that several of them share the three writes to a segment's files.

With keys and many partitions, most batches hold a few records, and their writes cost more than everything else in `Log.append`.  A node
may delay them: a restart cuts every log back to the checkpoint and applies the journal again.  Reads see buffered batches at once, and a
sync writes them first.  Their disk space is reserved when they are appended.

Only a busy node buffers, and only while its owner calls `WriteBuffers.tick`.  The files of an idle node hold every applied record.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

# Bytes of store.  A larger batch is written at once.
BUFFERED_BATCH_SIZE_MAX = 4 << 10
# Buffered bytes at which a segment writes its batches, and at which all segments stop buffering.
SEGMENT_BUFFER_SIZE_MAX = 32 << 10
BUFFERS_SIZE_MAX = 8 << 20
# A node is busy if it appends this many small batches between two ticks.
BUSY_BATCH_COUNT = 32
# Each tick of a busy node writes one in this many buffers, so that no tick blocks the event loop for long.
TICKS_PER_ROUND = 16
# Each tick of an idle node writes at least this many: about 5 ms.
IDLE_FLUSH_COUNT = 256

Flush = Callable[[], None]


class WriteBuffers:
    """The write buffers of all logs that share a `SegmentCache`.  It belongs to the thread of these logs."""

    def __init__(self) -> None:
        # Buffered bytes, and their current limit: 0 unless the node is busy.
        self.size = 0
        self._size_max = 0
        # Small batches since the last tick.
        self._batch_count = 0
        # The function that writes each buffer, and then calls `remove`.  The oldest buffer comes first.
        self._flushes: dict[Flush, None] = {}

    def admits(self, size: int) -> bool:
        """Count a batch of `size` bytes, and tell whether it may wait in memory."""
        if size > BUFFERED_BATCH_SIZE_MAX:
            return False
        self._batch_count += 1
        return self.size < self._size_max

    def add(self, flush: Flush) -> None:
        """Register a buffer that has got its first batch.  The caller adds the size of each batch to `size`."""
        self._flushes[flush] = None

    def remove(self, flush: Flush, size: int) -> None:
        """Forget a buffer of `size` bytes that was written or dropped."""
        del self._flushes[flush]
        self.size -= size

    def tick(self, *, may_buffer: bool) -> None:
        """Write the oldest buffers, and decide whether to buffer until the next tick.  Call it a few times per second.

        may_buffer: False if a later write could find no space.  Raises StorageFull, and then the unwritten batches stay buffered.
        """
        is_busy = may_buffer and self._batch_count >= BUSY_BATCH_COUNT
        self._batch_count = 0
        self._size_max = BUFFERS_SIZE_MAX if is_busy else 0
        count = -(-len(self._flushes) // TICKS_PER_ROUND)
        for flush in list(
            islice(self._flushes, count if is_busy else max(count, IDLE_FLUSH_COUNT))
        ):
            flush()
