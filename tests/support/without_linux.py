"""Hides the features of Linux that Python lacks on macOS.

Tests install this file as `sitecustomize.py`; nothing imports it.

It imitates the documented differences, and cannot replace a test on a Mac.
"""

import ctypes
import errno
import fcntl
import itertools
import os
import random
import resource
import select
import socket
import sys
import weakref

F_FULLFSYNC = 51
OPEN_MAX = 10_240
UNLIMITED = 2**63 - 1

for name in (
    *("fdatasync", "posix_fallocate", "posix_fadvise", "memfd_create", "pidfd_open", "eventfd"),
    *("pipe2", "sched_getaffinity", "copy_file_range", "splice", "O_DIRECT", "O_TMPFILE", "O_PATH"),
):
    vars(os).pop(name, None)
del select.epoll

real_symbol = ctypes.CDLL.__getitem__
real_fcntl = fcntl.fcntl
real_pair = socket.socketpair
real_bind = socket.socket.bind
real_get = resource.getrlimit
real_set = resource.setrlimit
bound = weakref.WeakSet()
# The fixtures cannot reserve their ports here.  Linux picks no port above 60999, so it never gives
# one of these to a concurrent test.
ports = itertools.count(random.SystemRandom().randrange(61_000, 65_000))


def symbol(library, name):
    if name in ("prctl", "mallopt", "malloc_trim", "syscall"):
        raise AttributeError(name)
    return real_symbol(library, name)


def control(descriptor, command, *arguments):
    if command != F_FULLFSYNC:
        return real_fcntl(descriptor, command, *arguments)
    with open(os.path.join(os.path.dirname(__file__), "full_syncs"), "a") as record:
        print(os.readlink(f"/proc/self/fd/{descriptor}"), file=record)
    return os.fsync(descriptor)


def pair(family=None, kind=socket.SOCK_STREAM, protocol=0):
    if kind == socket.SOCK_SEQPACKET:
        raise OSError(errno.EPROTONOSUPPORT, "Protocol not supported")
    return real_pair(family, kind, protocol)


def bind(self, address):
    """Refuse the address of another socket of this process, in spite of SO_REUSEADDR."""
    if address == ("127.0.0.1", 0):
        address = ("127.0.0.1", next(ports))
    if any(each.fileno() >= 0 and each.getsockname() == address for each in bound):
        raise OSError(errno.EADDRINUSE, "Address already in use")
    real_bind(self, address)
    bound.add(self)


def get_limit(which):
    soft, hard = real_get(which)
    return (soft, UNLIMITED) if which == resource.RLIMIT_NOFILE else (soft, hard)


def set_limit(which, limits):
    if limits[0] > OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    hard = real_get(which)[1]
    real_set(which, (min(limits[0], hard), hard))


def refuse_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", arguments[0])


ctypes.CDLL.__getitem__ = symbol
fcntl.F_FULLFSYNC = F_FULLFSYNC
fcntl.fcntl = control
socket.socketpair = pair
socket.socket.bind = bind
resource.getrlimit = get_limit
resource.setrlimit = set_limit
set_limit(resource.RLIMIT_NOFILE, (256, UNLIMITED))
sys.addaudithook(refuse_proc)
