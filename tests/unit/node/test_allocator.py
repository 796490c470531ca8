"""After a burst, memory is returned to the system."""

import subprocess
import sys

STORY = """
import asyncio
from benchmarks.harness.processes import resident_mb
from distlog.node import allocator
from distlog.base.runtime import ThreadWorker
import os
import time

allocator.POLL_INTERVAL_S = 0.01
allocator.IDLE_SHARE = 1.0
allocator.keep_buffers()

async def main():
    buffers = [bytes(1 << 20) for _ in range(300)]
    # The memory still in use lies above the freed part, so the heap does not shrink by itself.
    last = bytes(1 << 20)
    del buffers
    held = resident_mb(os.getpid())
    worker = ThreadWorker('memory')
    returning = asyncio.create_task(allocator.return_memory(worker, time.process_time))
    async with asyncio.timeout(20):
        while resident_mb(os.getpid()) > held - 250:
            await asyncio.sleep(0.01)
    returning.cancel()
    print(len(last))

asyncio.run(main())
"""


def test_burst_memory_is_returned() -> None:
    done = subprocess.run([sys.executable, "-c", STORY], capture_output=True, text=True)
    assert done.stdout == f"{1 << 20}\n", done.stderr
