"""Reads delayed jobs into the cache shortly before they are due.

The first jobs of a wave may lie in hundreds of batches, and each read takes milliseconds.  If the
reads began only at the due time, the jobs would wait for each other.  Reading ahead is optional: a
take reads whatever is missing, and reports the errors.
"""

import asyncio
import contextlib
from collections.abc import Iterable

from distlog.cluster.queues.dispatch import Dispatcher
from distlog.cluster.queues.record_cache import PICK_OVERHEAD_SIZE, PICKS_SIZE_MAX, RecordCache
from distlog.cluster.reads.remote_reads import Downloading
from distlog.errors import DistlogError

AHEAD_MS = 10_000
# One round looks at this many bytes of jobs.  Far more would evict picks before they are due.
AHEAD_SIZE_MAX = PICKS_SIZE_MAX // 16

# A dispatcher, and whether its queue reads only committed records.
Reader = tuple[Dispatcher, bool]


async def read_ahead(
    records: RecordCache, readers: Iterable[Reader], now_ms: int, all_count: int
) -> None:
    """Make picks for the readers whose next delayed job is due soon, but not yet.

    Args:
        all_count: The number of delayed and retried jobs of all readers.
    """
    until_ms = now_ms + AHEAD_MS
    soon = [(each, committed) for each, committed in readers if each.awaits_delay(now_ms, until_ms)]
    size = 0
    for reader in soon:
        share = AHEAD_SIZE_MAX // len(soon)
        with contextlib.suppress(Downloading, DistlogError, OSError):
            size += await _pick_until(records, reader, until_ms, share, all_count)
        # Each reader may exceed its share by one job, so large jobs could overflow the cache.
        if size >= 2 * AHEAD_SIZE_MAX:
            return


async def _pick_until(
    records: RecordCache, reader: Reader, until_ms: int, size_max: int, all_count: int
) -> int:
    """Make picks for the next jobs of one reader, and return the size of these jobs."""
    dispatcher, committed = reader
    size = 0
    for offset in dispatcher.delayed_offsets(until_ms, size_max // PICK_OVERHEAD_SIZE):
        if records.find((*reader, True), offset):
            # The record is still in the chunk of fresh records.
            continue
        picked_count = 0
        if records.find_pick(reader, offset) is None:
            await asyncio.sleep(0)
            picked_count = await records.pick(
                reader,
                dispatcher.partition,
                offset,
                dispatcher.position.rows,
                is_taken=dispatcher.is_taken,
                all_count=all_count,
                committed=committed,
            )
        pick = records.find_pick(reader, offset)
        assert pick is not None, "`pick` keeps the wanted record"
        size += pick.size
        if picked_count and (dispatcher.is_taken(offset) or not dispatcher.position.row_at(offset)):
            # A member has got the job during the read.
            records.drop_pick(reader, offset)
        # After a single pick, the batch may have used up its share of the cache.  Each further job
        # would then cost a read of its own.
        if size >= size_max or picked_count == 1:
            break
    return size
