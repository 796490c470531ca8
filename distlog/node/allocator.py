"""Configures the C library's allocator for a node, which keeps needing buffers of about 1 MB.

By default, glibc maps each such buffer separately and returns it to the system at once, and the
kernel must clear its pages every time.  That takes a fifth of the leader's CPU time under
load.  With these settings, glibc keeps freed memory for the next buffer, and the node returns the
memory when the load is over.  Other C libraries are left alone.
"""

import asyncio
import ctypes
from collections.abc import Callable, Mapping

from distlog.base.runtime import Worker

MIB = 1 << 20
# Time between two checks of the load.
POLL_INTERVAL_S = 5.0
# The node counts as idle while it uses less than this share of a processor.
IDLE_SHARE = 0.2
# Option numbers of `mallopt`, from malloc.h.
TRIM_THRESHOLD = -1
TOP_PAD = -2
MMAP_THRESHOLD = -3
ARENA_MAX = -8
OPTIONS = {
    # Larger buffers are mapped separately, and returned at once.
    MMAP_THRESHOLD: 32 * MIB,
    # How much free memory to keep at the end of the heap: more than a node ever uses.
    TRIM_THRESHOLD: 1024 * MIB,
    TOP_PAD: 4 * MIB,
    # One heap for all threads: only one of them runs Python at a time, and they can reuse each
    # other's memory.
    ARENA_MAX: 1,
}


def keep_buffers() -> None:
    """Keep freed memory for the next buffer.  Call this before any thread starts."""
    # Without `malloc_trim`, the node could never return the memory.
    if hasattr(ctypes.CDLL(None), "malloc_trim"):
        _set_options(OPTIONS)


def return_buffers() -> None:
    """Return large buffers to the system at once, for a command that prefers little memory.

    By default, glibc raises its threshold after the first such buffer, and then keeps them.
    """
    _set_options({MMAP_THRESHOLD: MIB // 8})


def _set_options(options: Mapping[int, int]) -> None:
    library = ctypes.CDLL(None)
    if hasattr(library, "mallopt"):
        for option, value in options.items():
            library.mallopt(option, value)


async def return_memory(worker: Worker, process_time: Callable[[], float]) -> None:
    """Return free memory to the system each time a load is over, until cancelled.

    Args:
        process_time: The CPU time of this process in seconds.
    """
    library = ctypes.CDLL(None)
    was_busy = True
    spent_s = process_time()
    while hasattr(library, "malloc_trim"):
        await asyncio.sleep(POLL_INTERVAL_S)
        before_s = spent_s
        spent_s = process_time()
        is_busy = spent_s - before_s > IDLE_SHARE * POLL_INTERVAL_S
        if was_busy and not is_busy:
            # This takes about a millisecond per 10 MiB.
            await worker.submit(library.malloc_trim, 0)
        was_busy = is_busy
