"""Finds the aborted ranges for a read, including the ranges that were spilled to the log."""

from collections import OrderedDict

from distlog.cluster.reads.read_worker import ReadWorker
from distlog.cluster.reads.remote_reads import RemoteReads
from distlog.state.topics import Partition
from distlog.state.transactions.aborted import Aborted, AbortedRanges, spilled_ranges

# The number of decoded spills that a node keeps.  Each spill takes up to about 1 MiB.
KEPT_COUNT_MAX = 32
# The size limit for reading one batch: a read always returns at least one batch.
ONE_BATCH = 1


class Spills:
    """Reads spilled ranges, and keeps the most recently used spills."""

    def __init__(self, worker: ReadWorker, remote: RemoteReads) -> None:
        self._remote = remote
        self._worker = worker
        # The decoded spills, by partition id and offset.
        self._kept: OrderedDict[tuple[int, int], AbortedRanges] = OrderedDict()

    async def complete(self, partition: Partition, aborted: Aborted) -> bool:
        """Add the spills that `aborted` lacks.

        Returns False if a trim or a compaction has removed a spill meanwhile.  The batches that the
        spill describes are then gone too.

        Raises CorruptBatch, NoLeader, and the errors of `RemoteReads.read`.
        """
        while aborted.unread:
            offset = aborted.unread.pop()
            key = partition.partition_id, offset
            ranges = self._kept.pop(key, None)
            if ranges is None:
                if offset < partition.uncleaned_offset:
                    return False
                if partition.is_remote(offset):
                    batches = self._remote.read(partition, offset, ONE_BATCH)
                else:
                    plan = partition.log.plan_read(offset, ONE_BATCH)
                    batches = await self._worker.submit(plan.run) if plan.blocking else plan.run()
                ranges = await self._worker.submit(spilled_ranges, batches[0], offset)
            self._kept[key] = ranges
            if len(self._kept) > KEPT_COUNT_MAX:
                self._kept.popitem(last=False)
            aborted.add(ranges)
        return True
