"""Counts how often code waits for the syncs of a simulated disk."""

from tests.support.damage import SYNCING


class SyncWaits:
    """The syncs of one `run_together` count once.  Only paths that contain `part` count."""

    def __init__(self, disk, part=""):
        self.count = 0
        self.sync_count = 0
        self._part = part
        self._run_together = disk.run_together
        disk.run_together = self._count_once
        disk.hook = self._count

    def _count(self, operation, path):
        if operation in SYNCING and self._part in path:
            self.count += 1
            self.sync_count += 1

    def _count_once(self, actions):
        before = self.count
        self._run_together(actions)
        self.count = min(self.count, before + 1)
