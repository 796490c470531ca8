"""Creates logs that outlast a power cut."""

import os

from distlog.storage.log import Log


def synced_log(disk, path, limits, cache=None, *, start_offset=0):
    """Create an empty log, and make it durable as a node's next checkpoint does."""
    log = Log.create(disk, path, limits, cache, start_offset=start_offset)
    log.begin_sync()()
    disk.sync_directory(os.path.dirname(path))
    return log
