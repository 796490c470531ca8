"""Counts the reads that a node serves to its clients.

Records and bytes are counted in whole batches, as they are read.
"""

from collections.abc import Sequence

from distlog.storage.stored_batch import StoredBatch


class ServedReads:
    """The reads, records and bytes served since the node started."""

    def __init__(self) -> None:
        self.read_count = 0
        self.record_count = 0
        self.size = 0

    def add(self, batches: Sequence[StoredBatch]) -> None:
        """Count one read and the batches that it returned."""
        self.read_count += 1
        for batch in batches:
            self.record_count += batch.record_count
            self.size += len(batch.frames)
