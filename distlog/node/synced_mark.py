"""Records once a second how far the journal is synced (storage/journal_marks.py)."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from distlog.base.disk import Disk
from distlog.base.runtime import Worker
from distlog.errors import DescriptorsExhausted, StorageFull
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal_marks import JournalMark

SYNCED_INTERVAL_S = 1.0


async def keep_synced_mark(
    disk: Disk, directory: DataDirectory, worker: Worker, durable_sequence: Callable[[], int]
) -> None:
    """Store the journal's durable sequence whenever it has risen, until cancelled.

    Raises DiskFailed.
    """
    mark = JournalMark(disk, directory, directory.synced_path)
    stored = 0
    while True:
        await asyncio.sleep(SYNCED_INTERVAL_S)
        sequence = durable_sequence()
        if sequence > stored:
            # The older mark stays true, and the next round tries again.
            with suppress(StorageFull, DescriptorsExhausted):
                await worker.submit(mark.write, sequence)
                stored = sequence
