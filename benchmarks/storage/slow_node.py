"""Runs a node of any version whose syncs and checkpoints a benchmark controls.

    python slow_node.py DIRECTORY serve ...

While DIRECTORY/slow exists, each sync takes SYNC_S, and otherwise no time.  No sync reaches the
disk, so the machine's own disk does not count.  While DIRECTORY/held exists, no checkpoint is due.
"""

import os
import runpy
import sys
import time

from distlog.base.kernel_sync import KernelSync
from distlog.cluster.replica.checkpoints import Checkpoints

# As on ext4 with 1 ms for a write: the data, the file system's journal, and its commit block.
SYNC_S = 0.003


def main() -> None:
    directory = sys.argv.pop(1)
    write_if_due = Checkpoints.write_if_due

    def sync(_descriptor: int) -> None:
        if os.access(f"{directory}/slow", os.F_OK):
            time.sleep(SYNC_S)

    def write_unless_held(checkpoints: Checkpoints) -> None:
        if not os.access(f"{directory}/held", os.F_OK):
            write_if_due(checkpoints)

    os.fsync = sync
    os.fdatasync = sync
    KernelSync.open = lambda: None
    Checkpoints.write_if_due = write_unless_held
    runpy.run_module("distlog", run_name="__main__")


if __name__ == "__main__":
    main()
