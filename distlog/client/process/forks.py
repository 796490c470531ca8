"""Keeps a forked child process away from everything that its parent's clients hold.

A child has none of its parent's threads, but shares their sockets, and has copies of their records.
It must not use these objects, and not even free them, because their finalizers would end the
parent's calls.  grpcio does not work in a child of a process that has used it, so new connections
there use the channel on h2.

Even a call that has ended enters grpcio when it is freed, which aborts or hangs a child.  So the
child hides all inherited objects from its garbage collector, and keeps those that it might drop.
At its exit the child reveals them again, except grpcio's, so that Python finalizes the program's
own objects.  Sorting them at the fork would copy the whole heap into each child.

uWSGI forks without running Python's hooks.  So this module also compares process ids.

gRPC's fork support starts threads in the child that later crash the process
(`Check failed: next_worker->state == KICKED`).  So that support is switched off before gRPC starts.
"""

import atexit
import ctypes
import gc

# Its hook for forks must be older than ours, because imports under `lock` need its lock.
import logging  # noqa: F401
import mmap
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Protocol
from weakref import WeakSet

from distlog.errors import ClientForked

# gRPC reads this variable once, when it starts.
SUPPORT_VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"
# The names of gRPC's threads on Linux begin like this.
GRPC_THREADS = (b"event_engine", b"grpc")
# Since Linux 4.14, a child gets zeros in memory that has this advice.
MADV_WIPEONFORK = 18
# How long an event loop waits for a fork.  A signal handler may interrupt that fork's hooks, and
# wait for the loop.
LOCK_TIMEOUT_S = 2.0


class Forked(Protocol):
    """An object that belongs to one process."""

    def forked(self) -> None:
        """Called in the child process, which then keeps the object for ever."""


class Forks:
    """The open objects of this process."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        # While its first byte is not 0, this is still the same process.  That saves a system call.
        self.mark = _new_mark()
        self._open: WeakSet[Forked] = WeakSet()
        # The objects that hold a part of grpcio, also after their end.
        self._kept: WeakSet[object] = WeakSet()
        # Whether the fork that is under way has switched off the garbage collector.
        self._has_paused_collector = False
        self._has_used_grpcio = False
        # Whether an ancestor has used grpcio before its fork, and whether a client was open then.
        self.lacks_grpcio = False
        self._was_forked_while_open = False
        # By process id, because the holder of an inherited lock does not exist here.
        self._locks: dict[int, threading.RLock] = {}
        os.register_at_fork(
            before=self._before_fork,
            after_in_parent=self._after_fork_in_parent,
            after_in_child=self._after_fork_in_child,
        )

    @property
    def lock(self) -> threading.RLock:
        """A lock for the threads of this process, for which a fork waits.

        Hold it during a late import.  A child would wait for ever for the rest of half a module.
        """
        return self._locks.setdefault(os.getpid(), threading.RLock())

    def pid(self) -> int:
        """Return the id of this process, after `notice`."""
        self.notice()
        return self._pid

    def notice(self) -> None:
        """Disable the inherited objects, if this is a new child."""
        if self.mark[0]:
            return
        pid = os.getpid()
        if pid != self._pid:
            with self.lock:
                if pid != self._pid:
                    self._disable_inherited()
                    self._pid = pid
                    self.mark = _new_mark()

    def check(self, owner_pid: int) -> None:
        """Raise ClientForked in any other process than this one."""
        if owner_pid != self.pid():
            raise ClientForked

    def opened(self, each: Forked) -> None:
        self.notice()
        self._open.add(each)

    def closed(self, each: Forked) -> None:
        self._open.discard(each)

    def keep_in_children(self, each: object) -> None:
        """Make sure that no forked child frees this object."""
        self._kept.add(each)

    @contextmanager
    def postponed(self) -> Iterator[None]:
        """Hold `lock`, or go on without it after LOCK_TIMEOUT_S.  For steps in an event loop."""
        with ExitStack() as stack:
            if self.lock.acquire(timeout=LOCK_TIMEOUT_S):
                stack.callback(self.lock.release)
            yield

    @contextmanager
    def beginning(self) -> Iterator[None]:
        """Switch off gRPC's fork support while gRPC starts, unless the variable is already set.

        Raises ClientForked where grpcio would certainly hang.
        """
        if self._was_forked_while_open:
            raise ClientForked
        self._has_used_grpcio = True
        # Groups and workers connect in threads of their own.
        with self.postponed(), ExitStack() as stack:
            if SUPPORT_VARIABLE not in os.environ:
                os.environ[SUPPORT_VARIABLE] = "0"
                # Child programs must not inherit the variable.
                stack.callback(os.environ.pop, SUPPORT_VARIABLE, None)
            yield

    def _before_fork(self) -> None:
        self.lock.acquire()
        self._find_grpcio()
        # In the child, the hooks of other modules run before ours, and may cause a collection.
        self._has_paused_collector = self._has_used_grpcio and gc.isenabled()
        if self._has_paused_collector:
            gc.disable()

    def _after_fork_in_parent(self) -> None:
        if self._has_paused_collector:
            gc.enable()
        self.lock.release()

    def _after_fork_in_child(self) -> None:
        try:
            self.notice()
        finally:
            if self._has_paused_collector:
                gc.enable()

    def _find_grpcio(self) -> None:
        """Look for gRPC's threads, which another library of the program may have started."""
        if not self._has_used_grpcio:
            for name in Path("/proc/self/task").glob("*/comm"):
                with suppress(OSError):
                    self._has_used_grpcio |= name.read_bytes().startswith(GRPC_THREADS)

    def _disable_inherited(self) -> None:
        if self._has_used_grpcio:
            gc.freeze()
            # A child of a child has inherited the hook.
            atexit.unregister(_unfreeze_all_but_grpcio)
            atexit.register(_unfreeze_all_but_grpcio)
        inherited = list(self._open)
        self._open = WeakSet()
        self.lacks_grpcio = self._has_used_grpcio
        if inherited and self.lacks_grpcio:
            self._was_forked_while_open = True
        _keep_for_ever([*inherited, *self._kept])
        for each in inherited:
            each.forked()


def _new_mark() -> mmap.mmap | bytes:
    """Return memory whose first byte a fork changes to 0; it is always 0 on other systems."""
    if sys.platform == "linux":
        with suppress(OSError):
            memory = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
            memory.madvise(MADV_WIPEONFORK)
            if _refuses_unknown_advice(memory):
                memory[0] = 1
                return memory
    return bytes(1)


def _refuses_unknown_advice(memory: mmap.mmap) -> bool:
    """Tell whether the system reads advice at all.  An emulator may accept and ignore any."""
    try:
        memory.madvise(-1)
    except OSError:
        return True
    return False


def _unfreeze_all_but_grpcio() -> None:
    """Let Python's exit collect the program's modules, and so flush the files that they hold."""
    was_enabled = gc.isenabled()
    gc.disable()
    gc.unfreeze()
    objects = gc.get_objects()
    # By id, because a program's metaclass may make its classes unhashable.
    kinds = {id(type(each)): type(each) for each in objects}
    kept = {key for key, kind in kinds.items() if _is_of_grpcio(kind)}
    _keep_for_ever([each for each in objects if id(type(each)) in kept])
    if was_enabled:
        gc.enable()


def _is_of_grpcio(kind: type) -> bool:
    # A plain error has only data, but its traceback would keep the program's variables.
    if issubclass(kind, BaseException) and not hasattr(kind, "__del__"):
        return False
    modules = (str(getattr(base, "__module__", "")) for base in kind.__mro__)
    return any(module.partition(".")[0] == "grpc" for module in modules)


def _keep_for_ever(objects: list[object]) -> None:
    # Python's exit would free an ordinary reference.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(objects))


FORKS = Forks()
