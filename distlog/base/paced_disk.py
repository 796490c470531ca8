"""Frees the space of large removed files in small steps, so that the journal can sync in between.

    remove: open, unlink, sync the directory -> queue -> [thread] truncate a step, pause, ... ->
        close

The name is removed at once, and only a descriptor keeps the file.  So the kernel frees the rest
when the process ends, and a start finds nothing to clean up.  Truncating would destroy the data for
other users of the file, so it needs proof that there are no other users.  Only Linux gives that
proof, and elsewhere files are freed at once.

On overlayfs, the proof misses a map whose descriptor is closed.
A node's own maps keep a descriptor, and must go on doing so.
"""

import fcntl
import os
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from distlog.base.disk import RealDisk
from distlog.errors import DescriptorsExhausted

STEP_SIZE = 2 << 20
# After a step, the disk rests for this multiple of the step's duration.
PAUSE_FACTOR = 20
# Some file systems do the work later, so even a quick step needs a pause.
PAUSE_MIN_S = 0.005
# A disk that fills up waits at most this long for its space.
PAUSE_MAX_S = 0.1
# Pauses shrink so that no file waits longer than this.
WAIT_MAX_S = 60.0
# With less free space than this, all files are freed at once.
FREE_SIZE_MIN = 2 << 30
# They are also freed at once with less free space than this multiple of the reserve.
# A full node needs up to 2.25 times its reserve before it takes writes again.
RESERVE_FACTOR = 3
# The waiting files of a file system take at most 1/DESCRIPTORS_PART of the process's descriptors.
# Further files are freed at once.
DESCRIPTORS_PART = 64


@dataclass(slots=True)
class _Removed:
    """A file without a name."""

    descriptor: int
    # The bytes that are left.
    size: int
    deadline: float


class PacedDisk(RealDisk):
    """The machine's file system, with paced removal.  Any thread may use it."""

    def __init__(
        self,
        monotonic: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
        *,
        reserve_size: int = 0,
    ) -> None:
        self._monotonic = monotonic
        self._sleep = sleep
        self.free_size_min = max(FREE_SIZE_MIN, RESERVE_FACTOR * reserve_size)
        # By device, oldest first.
        # Invariant: each queue has at least one file, and a thread that frees its first file.
        self._queues: dict[int, deque[_Removed]] = {}
        self._lock = threading.Lock()

    def remove(self, path: str) -> None:
        descriptor = self._open_to_pace(path)
        if descriptor is None:
            super().remove(path)
            return
        with ExitStack() as stack, suppress(DescriptorsExhausted):
            stack.callback(_close, descriptor)
            super().remove(path)
            # Without this sync, a power cut could bring the name back with a truncated file, which
            # recovery takes for damage.
            self.sync_directory(os.path.dirname(path) or ".")
            with suppress(OSError):
                # Free the file's pages in memory at once.
                # Large writes are a tenth faster if they can reuse these pages.
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            if self._enqueue(descriptor):
                stack.pop_all()

    def _open_to_pace(self, path: str) -> int | None:
        """Return a descriptor of a file whose removal should be paced, otherwise None.

        Such a file is large, has no other user, and lies on a disk with enough free space.
        """
        with suppress(OSError), ExitStack() as stack:
            if hasattr(fcntl, "F_SETLEASE") and os.lstat(path).st_size > STEP_SIZE:
                descriptor = os.open(
                    path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
                )
                stack.callback(_close, descriptor)
                if self._has_space(descriptor) and _is_only_user(descriptor, name_count=1):
                    stack.pop_all()
                    return descriptor
        return None

    def _has_space(self, descriptor: int) -> bool:
        status = os.fstatvfs(descriptor)
        return status.f_bavail * status.f_frsize >= self.free_size_min

    def _enqueue(self, descriptor: int) -> bool:
        """Pass a file to the thread of its device.  Return False if the caller must close it."""
        # RuntimeError: the process may start no more threads.
        with self._lock, suppress(OSError, RuntimeError):
            status = os.fstat(descriptor)
            device = status.st_dev
            queue = self._queues.get(status.st_dev, deque())
            # A reader may have opened the file just before it lost its name.
            is_unused = _is_only_user(descriptor, name_count=0)
            if is_unused and len(queue) < self.open_max() // DESCRIPTORS_PART:
                if not queue:
                    threading.Thread(target=self._free, args=(device,), daemon=True).start()
                queue.append(_Removed(descriptor, status.st_size, self._monotonic() + WAIT_MAX_S))
                self._queues[device] = queue
                return True
        return False

    def _free(self, device: int) -> None:
        """Free the files of one device, until none is left."""
        with self._lock:
            queue = self._queues[device]
        while True:
            # Closing frees whatever is left, also after an error.
            with suppress(OSError):
                self._shrink(queue[0], queue)
            _close(queue[0].descriptor)
            with self._lock:
                queue.popleft()
                if not queue:
                    del self._queues[device]
                    return

    def _shrink(self, file: _Removed, queue: deque[_Removed]) -> None:
        while file.size and self._has_space(file.descriptor):
            began_at = self._monotonic()
            if began_at >= file.deadline:
                return
            file.size = max(0, file.size - STEP_SIZE)
            os.ftruncate(file.descriptor, file.size)
            step_s = self._monotonic() - began_at
            with self._lock:
                step_count = 1 + sum(each.size for each in queue) // STEP_SIZE
            affordable_s = (file.deadline - began_at) / step_count - step_s
            wanted_s = min(max(PAUSE_FACTOR * step_s, PAUSE_MIN_S), PAUSE_MAX_S)
            self._sleep(max(0.0, min(wanted_s, affordable_s)))


def _is_only_user(descriptor: int, name_count: int) -> bool:
    """Tell whether a file has this many names, and no other descriptor or map in any process.

    Linux grants a write lease only if the file has no other descriptor or map.
    """
    if os.fstat(descriptor).st_nlink != name_count:
        return False
    try:
        # If a program opens the file during the lease, the kernel sends a signal.
        # The default, SIGIO, would end this process.
        fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:
        return False
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True


def _close(descriptor: int) -> None:
    with suppress(OSError):
        os.close(descriptor)
