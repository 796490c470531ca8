"""Handles of processes, which stay valid when a process id is used again.

conda-forge builds Python for kernels without these calls, so its `os` and `signal` lack them.
"""

import ctypes
import os

# These numbers are the same on x86-64 and on Arm.
SEND_SIGNAL = 424
OPEN = 434
LIBC = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a file descriptor that becomes readable when the process ends."""
    return _call(OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call(SEND_SIGNAL, pidfd, number, 0, 0)


def _call(*arguments: int) -> int:
    result = LIBC.syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
