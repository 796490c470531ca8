"""Asynchronous syncs by the kernel, without a thread that waits for each of them.

    begin(file) -> number; the kernel syncs -> `descriptor` becomes readable
        -> finished(): [(number, its failure or None)]

Linux's native asynchronous I/O supports fdatasync on every file system (IOCB_CMD_FDSYNC, Linux
4.18, io_submit(2)).  A thread could do the same, but it has to be woken, and competes with the
event loop for the interpreter's lock twice per sync.  That doubles the CPU time.  On a busy
node, a small append would spend most of its time on these handovers.

If the kernel does not support it (macOS, an old kernel, a sandbox, an unknown architecture), `open`
or `begin` returns None, and the caller syncs in a thread.
The module calls the C library's `syscall`, since Python has no function for it.
"""

import ctypes
import os
import platform
import sys
from contextlib import suppress
from typing import Self

from distlog.base.disk import DiskFile, sync_failure
from distlog.errors import DiskFailed

# The numbers of io_setup, io_destroy, io_getevents and io_submit, from Linux's
# include/uapi/asm-generic/unistd.h and arch/x86/entry/syscalls/syscall_64.tbl.
SYSTEM_CALLS = {"x86_64": (206, 207, 208, 209), "aarch64": (0, 1, 4, 2)}
# From include/uapi/linux/aio_abi.h.
IOCB_CMD_FDSYNC = 3
IOCB_FLAG_RESFD = 1
# The limit on the syncs that run at the same time.
IN_FLIGHT_MAX = 8


class _SyncRequest(ctypes.Structure):
    """struct iocb, of a little-endian machine."""

    _fields_ = [
        ("data", ctypes.c_uint64),
        ("key", ctypes.c_uint32),
        ("rw_flags", ctypes.c_uint32),
        ("opcode", ctypes.c_uint16),
        ("priority", ctypes.c_int16),
        ("descriptor", ctypes.c_uint32),
        ("buffer", ctypes.c_uint64),
        ("size", ctypes.c_uint64),
        ("offset", ctypes.c_int64),
        ("reserved", ctypes.c_uint64),
        ("flags", ctypes.c_uint32),
        ("result_descriptor", ctypes.c_uint32),
    ]


class _Event(ctypes.Structure):
    """struct io_event."""

    _fields_ = [
        ("data", ctypes.c_uint64),
        ("request", ctypes.c_uint64),
        ("result", ctypes.c_int64),
        ("result2", ctypes.c_int64),
    ]


class KernelSync:
    """A queue of syncs in the kernel, for one thread."""

    def __init__(self, calls: tuple[int, int, int, int], context: int, descriptor: int) -> None:
        """Use `open`."""
        _, self._destroy, self._get_events, self._submit = calls
        self._context = ctypes.c_ulong(context)
        # Becomes readable when a sync has finished.
        self.descriptor = descriptor
        # The kernel copies the request, so one object serves all syncs.
        self._request = _SyncRequest(
            opcode=IOCB_CMD_FDSYNC, flags=IOCB_FLAG_RESFD, result_descriptor=descriptor
        )
        self._requests = (ctypes.POINTER(_SyncRequest) * 1)(ctypes.pointer(self._request))
        self._events = (_Event * IN_FLIGHT_MAX)()
        # The number of the last sync, and the path of each running sync by its number.
        self._number = 0
        self._paths: dict[int, str] = {}
        # PyDLL keeps the interpreter's lock: neither call blocks, and releasing the lock costs more
        # than the calls do.
        self._call = ctypes.PyDLL(None).syscall

    @classmethod
    def open(cls) -> Self | None:
        """Return a queue; None if the kernel offers none."""
        calls = SYSTEM_CALLS.get(platform.machine())
        if sys.platform != "linux" or sys.byteorder != "little" or calls is None:
            return None
        # A Python that was built for an old C library lacks eventfd.
        if not hasattr(os, "eventfd"):
            return None
        io_setup, io_destroy, _, _ = calls
        context = ctypes.c_ulong(0)
        if ctypes.PyDLL(None).syscall(io_setup, IN_FLIGHT_MAX, ctypes.byref(context)) != 0:
            return None
        try:
            descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        except OSError:
            ctypes.PyDLL(None).syscall(io_destroy, context)
            return None
        return cls(calls, context.value, descriptor)

    def begin(self, file: DiskFile) -> int | None:
        """Start a sync of everything written to `file` so far.

        Returns the number under which `finished` reports the sync.
        The file may be closed meanwhile.
        Returns None if the kernel refuses; the caller must then use a thread.
        """
        descriptor = file.descriptor()
        if descriptor is None or len(self._paths) == IN_FLIGHT_MAX:
            return None
        number = self._number + 1
        self._request.descriptor = descriptor
        self._request.data = number
        if self._call(self._submit, self._context, 1, self._requests) != 1:
            return None
        self._number = number
        self._paths[number] = file.path
        return number

    def finished(self) -> list[tuple[int, DiskFailed | None]]:
        """Return the syncs that have finished since the last call, each with its failure or None.

        Does not wait.

        A failure must stop the process.
        It is reported only once: another sync of the same data would succeed without writing it.
        """
        with suppress(BlockingIOError):
            os.eventfd_read(self.descriptor)
        count = self._call(self._get_events, self._context, 0, IN_FLIGHT_MAX, self._events, None)
        assert count >= 0, "the queue and its events are there until `close`"
        return [self._ended(int(event.data), int(event.result)) for event in self._events[:count]]

    def _ended(self, number: int, result: int) -> tuple[int, DiskFailed | None]:
        path = self._paths.pop(number)
        if result == 0:
            return number, None
        # The kernel returns a negative error number.
        return number, sync_failure(path, OSError(-result, os.strerror(-result)))

    def close(self) -> None:
        """Close the queue.  Blocks until the running syncs have finished."""
        ctypes.CDLL(None).syscall(self._destroy, self._context)
        os.close(self.descriptor)
