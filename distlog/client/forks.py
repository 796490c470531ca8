"""Detects a fork while a client is open, so that clients in the child raise ClientForked.

Otherwise they would hang: gRPC's threads do not survive a fork, and its locks keep their state.
So no client works in such a child process, not even a new client.

gRPC's fork support makes it worse: it starts threads in the child that later crash the process
(`Check failed: next_worker->state == KICKED`).  So that support is switched off before gRPC starts.

This is the only global state of the package, because it concerns the whole process.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol
from weakref import WeakSet

from distlog.errors import ClientForked

# gRPC reads this variable once, when it starts.
SUPPORT_VARIABLE = "GRPC_ENABLE_FORK_SUPPORT"


class Forked(Protocol):
    """An object that does not work in a forked child process."""

    def forked(self) -> None:
        """Called in the child process: fail everything that waits."""


class Forks:
    """The open clients of this process."""

    def __init__(self) -> None:
        self._open: WeakSet[Forked] = WeakSet()
        self._was_forked_while_open = False
        # Groups and workers connect in threads of their own.
        self._variable_lock = threading.Lock()
        os.register_at_fork(after_in_child=self._in_child)

    def opened(self, each: Forked) -> None:
        """Register an open object.  Raises ClientForked if no client works in this process."""
        self.check()
        self._open.add(each)

    @contextmanager
    def beginning(self) -> Iterator[None]:
        """Switch off gRPC's fork support while gRPC starts, unless the variable is already set."""
        with self._variable_lock:
            if SUPPORT_VARIABLE in os.environ:
                yield
                return
            os.environ[SUPPORT_VARIABLE] = "0"
            try:
                yield
            finally:
                # Child programs must not inherit the variable.
                del os.environ[SUPPORT_VARIABLE]

    def closed(self, each: Forked) -> None:
        self._open.discard(each)

    def check(self) -> None:
        """Raise ClientForked if this process was forked while a client was open."""
        if self._was_forked_while_open:
            raise ClientForked

    def _in_child(self) -> None:
        # The thread that holds the lock does not exist in the child.
        self._variable_lock = threading.Lock()
        self._was_forked_while_open = self._was_forked_while_open or bool(self._open)
        for each in self._open:
            each.forked()


FORKS = Forks()
