"""Lets small batches wait in memory, so that they share the three writes to a segment's files.

    WriteBuffer     the latest batches of one segment
    WriteBuffers    decides for many logs when they buffer, and when they write

With keys and many partitions, most batches hold a few records, and their writes cost more than
everything else in `Log.append`.  A node may delay these writes, because a restart cuts every log
back to the checkpoint and applies the journal again.  A consumer at the end of the log gets the
batches from the buffer.  Every other use of the files writes the buffer first.  A buffer takes only
batches whose disk space is reserved.

Only a busy node buffers, and only while its owner calls `WriteBuffers.tick`.
The files of an idle node hold every applied record.
"""

from bisect import bisect_right
from collections.abc import Callable
from itertools import islice

from distlog.records.block import VIEW_SIZE_MIN, Block, crc32c_of_bytes
from distlog.storage.batch_table import CHECKED, CHECKSUM, RowFields
from distlog.storage.index import block_rows
from distlog.storage.stored_batch import StoredBatch

# The largest batch that is buffered, in bytes of store.
# A larger batch is written at once: it may be a view, which would keep its whole entry in memory.
BUFFERED_BATCH_SIZE_MAX = VIEW_SIZE_MIN - 1
# The bytes of store and the frames that one buffer may hold.
BUFFER_SIZE_MAX = 32 << 10
BUFFER_FRAME_COUNT_MAX = 512
# The memory of all buffers, and the part that a batch takes besides its frames.
BUFFERS_SIZE_MAX = 16 << 20
BATCH_OVERHEAD = 600
# A node is busy if it appends this many small batches between two ticks.
BUSY_BATCH_COUNT = 32
# Each tick of a busy node writes one in this many buffers, so that no tick blocks the event loop
# for long.
TICKS_PER_ROUND = 16
# Each tick of an idle node writes at least this many buffers, which takes about 5 ms.
IDLE_FLUSH_COUNT = 256

Flush = Callable[[], None]


class WriteBuffer:
    """Consecutive batches at the end of a segment that are not in its files yet."""

    def __init__(self, buffers: WriteBuffers) -> None:
        self.buffers = buffers
        self.batches: list[tuple[RowFields, Block]] = []
        # The bytes of store and the frames that still fit; 0 except between `begin` and `end`.
        self._store_room = 0
        self._frame_room = 0
        # The memory of the batches.
        self._size = 0

    def begin(self, flush: Flush, store_room: int, frame_room: int) -> None:
        """Accept batches up to the space that the files have reserved.

        Args:
            flush: Writes the batches, and calls `end`.
        """
        self._store_room = min(store_room, BUFFER_SIZE_MAX)
        self._frame_room = min(frame_room, BUFFER_FRAME_COUNT_MAX)
        self.buffers.flushes[self] = flush

    def add(self, row: RowFields, block: Block, size: int, frame_count: int) -> bool:
        """Keep a batch of `size` bytes; return False if it does not fit."""
        if size > self._store_room or frame_count > self._frame_room:
            return False
        self._store_room -= size
        self._frame_room -= frame_count
        self._size += size + BATCH_OVERHEAD
        self.buffers.size += size + BATCH_OVERHEAD
        self.batches.append((row, block))
        return True

    def read(self, offset: int, size_max: int, path: str) -> list[StoredBatch]:
        """Return batches as `Segment.read` does; none if `offset` lies before the buffer."""
        first = bisect_right(self.batches, offset, key=lambda batch: batch[0][0]) - 1
        found: list[StoredBatch] = []
        if first < 0:
            return found
        for row, block in self.batches[first:]:
            size_max -= len(block.frames)
            if found and size_max < 0:
                break
            found.append(StoredBatch.of(row, bytes(block.frames), path))
        return found

    def encode(self) -> tuple[bytes, bytes, bytes]:
        """Return the bytes for the store, the index and the batch table."""
        index_rows, table_rows = zip(*[encode_rows(*each) for each in self.batches], strict=True)
        frames = b"".join([block.frames for _, block in self.batches])
        return frames, b"".join(index_rows), b"".join(table_rows)

    def end(self) -> None:
        """Forget the batches, and accept none until the next `begin`."""
        if self.buffers.flushes.pop(self, None) is not None:
            self.buffers.size -= self._size
            self._store_room = 0
            self._frame_room = 0
            self._size = 0
            self.batches = []


def encode_rows(row: RowFields, block: Block) -> tuple[bytes, bytes]:
    """Return the index rows and the table row of a batch."""
    checked = CHECKED.pack(*row)
    return block_rows(block, row[0], row[1]), checked + CHECKSUM.pack(crc32c_of_bytes(checked))


class WriteBuffers:
    """The write buffers of all logs that share a `SegmentCache`.

    It belongs to the thread of these logs.
    """

    def __init__(self) -> None:
        # The memory of all buffers, and its current limit: 0 unless the node is busy.
        self.size = 0
        self._size_max = 0
        # Small batches since the last tick.
        self._batch_count = 0
        # The buffers that accept batches, the oldest first, each with the function that writes it.
        self.flushes: dict[WriteBuffer, Flush] = {}

    def admits(self, size: int) -> bool:
        """Count a batch of `size` bytes, and tell whether it may wait in memory."""
        if size > BUFFERED_BATCH_SIZE_MAX:
            return False
        self._batch_count += 1
        return self.size < self._size_max

    def tick(self, *, may_buffer: bool) -> None:
        """Write the oldest buffers, and decide whether to buffer until the next tick.

        Call it a few times per second.  Raises StorageFull, and then the unwritten batches stay
        buffered.

        Args:
            may_buffer: False if a later write could find no space.
        """
        is_busy = may_buffer and self._batch_count >= BUSY_BATCH_COUNT
        self._batch_count = 0
        self._size_max = BUFFERS_SIZE_MAX if is_busy else 0
        count = -(-len(self.flushes) // TICKS_PER_ROUND)
        if not is_busy:
            count = max(count, IDLE_FLUSH_COUNT)
        for flush in list(islice(self.flushes.values(), count)):
            flush()
