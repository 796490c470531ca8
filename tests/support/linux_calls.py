"""Calls of Linux that conda-forge's Python lacks, because it is built for older systems.

A pidfd is a handle of a process, which stays valid when the process id is used again.
"""

import ctypes
import os

# These numbers are the same on x86-64 and on Arm.
SEND_SIGNAL = 424
OPEN = 434
# <linux/memfd.h>.
MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
LIBC = ctypes.CDLL(None, use_errno=True)


def pidfd_open(pid: int) -> int:
    """Return a file descriptor that becomes readable when the process ends."""
    return _call(OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call(SEND_SIGNAL, pidfd, number, 0, 0)


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file in memory, which can be sealed."""
    return _checked(LIBC.memfd_create(name.encode(), MFD_CLOEXEC | MFD_ALLOW_SEALING))


def _call(*arguments: int) -> int:
    return _checked(LIBC.syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
