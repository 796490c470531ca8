"""Ends a client's `LoopThread`: when the program closes or drops the client, or at the exit.

    who ends the thread                              waits    an error of the last flush is
    `close`                                          yes      raised
    the client's last reference, or the exit         yes      printed, and raised by a later `close`
    a cyclic collection, or a thread of any client   no       logged

A collection can interrupt a thread that holds a lock which the event loop needs, and a client's
threads must not wait for each other.  In both cases the exit of the process waits instead.

The exit has two steps, because a program's exit hooks may need an open client, or may stop what the
client needs, such as a tunnel.  Python runs the hooks in reverse order:

    hooks since the first client --> flush --> hooks since `import distlog` --> the threads end
"""

import atexit
import logging
import math
from collections.abc import Callable
from functools import cache
from weakref import finalize

from distlog.base.garbage import is_collecting, watch_collections
from distlog.client.process.callback_thread import report
from distlog.client.process.child_exit import close_with_child, is_ending_by_error
from distlog.client.process.loop_thread import LoopThread, Work, is_client_thread
from distlog.errors import DistlogError

logger = logging.getLogger("distlog.client.producer")

# How long the last flush takes at most, after an exception, a cancellation or Ctrl-C.
LAST_FLUSH_S = 5.0

# The closers whose threads have not ended, oldest first.
_OPEN: dict[Closer, None] = {}


class Closer:
    """Runs a last coroutine in a thread, also if the program forgets to close its owner."""

    def __init__(
        self,
        owner: object,
        thread: LoopThread,
        last: Callable[[], Work[None]],
        flush: Callable[[], None],
    ) -> None:
        """Watch `owner`.  If a function refers to the owner, the owner is never collected.

        Args:
            flush: The first step of the exit.  It leaves all errors to `last` and to `close`.
        """
        watch_collections()
        self._thread = thread
        self._last = last
        self._flush = flush
        # Whether a call of `close` has given the program the outcome.
        self._is_reported = False
        # Whether the last coroutine has begun without anybody waiting for it.
        self._is_in_background = False
        self._on_drop = finalize(owner, self.drop)
        self._on_drop.atexit = False
        # Keeps this object, and so the hooks of a child process, until the thread has ended.
        self._on_exit = finalize(self, self._exit)
        close_with_child(self, self._on_exit)
        _OPEN[self] = None
        _register_flush()

    def close(self, last: Callable[[], Work[None]]) -> None:
        """End the thread with this coroutine, or wait for an earlier one.  Raises its error."""
        if self._thread.is_current:
            self.drop()
        # After a drop, the caller is a `__del__` of the same collection, which must not wait.
        if not (self._is_reported or self._is_in_background):
            try:
                self._end(last)
            finally:
                self._is_reported = True

    def drop(self) -> None:
        """End the thread, and wait only where that cannot deadlock."""
        if not (is_collecting() or is_client_thread()):
            self._end(self._last)
            return
        self._is_in_background = True
        ending = self._thread.begin_end(self._last_in_background)
        if ending is None:
            self._detach()
        else:
            # Behind the callbacks and log lines of the last flush, so that the exit waits for them.
            ending.outcome.add_done_callback(lambda _: report(Closer._detach, self))

    async def _last_in_background(self) -> None:
        try:
            await self._last()
        except DistlogError as error:
            logger.warning(
                "a client that was not closed has failed to write records: call close(), and "
                "handle the error problem=%s",
                error,
            )

    def flush_at_exit(self) -> None:
        if self._is_in_background:
            self._on_exit()
        elif not (self._thread.is_ended or self._thread.is_inherited):
            self._flush()

    def _exit(self) -> None:
        # A flush that began before an uncaught exception has no short limit of its own.
        is_hurried = self._thread.is_ended and is_ending_by_error()
        self._end(self._last, LAST_FLUSH_S if is_hurried else math.inf)

    def _end(self, last: Callable[[], Work[None]], timeout_s: float = math.inf) -> None:
        try:
            self._thread.end(last, timeout_s)
        finally:
            self._detach()

    def _detach(self) -> None:
        self._on_drop.detach()
        self._on_exit.detach()
        _OPEN.pop(self, None)


@cache
def _register_flush() -> None:
    atexit.register(_flush_all)


def _flush_all() -> None:
    for closer in reversed(tuple(_OPEN)):
        closer.flush_at_exit()
