"""A thread for the program's code that a `SyncClient` calls: logging handlers and callbacks.

Such code may use the client, or wait for a lock whose holder waits for the client.  In the thread
of the event loop, both would be a deadlock.  So the event loop only queues these calls.

A producer's `flush` and `close` return after the callbacks of its records, unless a callback is
stuck.  Other calls wait only briefly, because the queued callbacks may belong to other threads.
"""

import contextlib
import contextvars
import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Protocol

from distlog.base.runtime import SystemClock
from distlog.client.process.wakeup import Wakeup

logger = logging.getLogger("distlog.client.callbacks")


# For `flush` and `close`, a callback counts as stuck after this time.
FLUSH_CALLBACK_TIMEOUT_S = 5.0
# How long any other call waits for all callbacks together.
CALLBACK_TIMEOUT_S = 0.1
# With this many waiting callbacks, log lines are dropped, and producers wait.
WAITING_COUNT_MAX = 10_000
# The packages that log in the client's event loop.
LOGGING_PACKAGES = ("asyncio", "casbin", "concurrent", "distlog", "grpc", "opentelemetry")

# The attribute `callbacks` is the CallbackThread that handles the log lines of this thread.
_current = threading.local()


class Origin:
    """Stands for a producer in the callbacks of its futures, without keeping it alive."""

    # Whether any future of the producer has got a callback.
    has_callbacks = False


class Callback(Protocol):
    """What waits in a `CallbackThread`.  A future with a callback waits there itself."""

    def run_callback(self) -> object: ...

    def is_from(self, origin: Origin, serial: float) -> bool:
        """Tell whether this is the callback of a producer's record before a serial."""


class _PostedCall:
    def __init__(self, call: Callable[[], object], future: Callback | None = None) -> None:
        self.run_callback = call
        self._future = future

    def is_from(self, origin: Origin, serial: float) -> bool:
        return self._future is not None and self._future.is_from(origin, serial)


class CallbackThread:
    """Runs callbacks one at a time, in order."""

    def __init__(self) -> None:
        self._thread = threading.Thread(target=self._work, name="distlog callbacks", daemon=True)
        # The first callback stays here while it runs.
        self.waiting: deque[Callback] = deque()
        self._posted = Wakeup()
        # When the first callback began, or became due, on the monotonic clock.
        self._began_at = 0.0
        # The locks on which callers wait for the end of a callback.
        self._waiters: dict[Callback, list[threading.Lock]] = {}
        self._is_ended = False
        # A second thread, for `call_aside`.  Most programs never need it.
        self._aside: CallbackThread | None = None

    @property
    def is_full(self) -> bool:
        return len(self.waiting) >= WAITING_COUNT_MAX

    @property
    def is_current(self) -> bool:
        """Whether the caller is a callback."""
        return threading.current_thread() is self._thread

    def start(self) -> None:
        self._thread.start()

    def post(self, callback: Callable[..., object], *arguments: object) -> None:
        """Queue a callback, with the caller's context variables."""
        self.post_all([_PostedCall(partial(contextvars.copy_context().run, callback, *arguments))])

    def post_all(self, callbacks: Sequence[Callback]) -> None:
        if not self.waiting:
            self._began_at = SystemClock.monotonic()
        self.waiting.extend(callbacks)
        self._posted.set()

    def post_aside(self, function: Callable[[], object]) -> None:
        """Queue a function for the second thread.  Only the event loop calls this."""
        if self._aside is None:
            aside = CallbackThread()
            try:
                aside.start()
            except RuntimeError:
                # The process is ending, or gets no further thread.
                function()
                return
            self._aside = aside
        self._aside.post(function)

    def offer(self, callback: Callable[..., object], *arguments: object) -> None:
        """Like `post`, but drop the callback if too many wait."""
        if not self.is_full:
            self.post(callback, *arguments)

    def catch_up(self) -> None:
        """Wait for the queued callbacks, but at most for CALLBACK_TIMEOUT_S."""
        if self.waiting:
            self._wait_for(self._last(), CALLBACK_TIMEOUT_S, total_s=CALLBACK_TIMEOUT_S)

    def drain(self) -> None:
        """Wait for the queued callbacks, unless one is stuck."""
        self._wait_for(self._last(), FLUSH_CALLBACK_TIMEOUT_S)

    def drain_from(self, origin: Origin, serial: float, stuck_s: float) -> bool:
        """Wait for the queued callbacks of a producer's records before a serial.

        Returns False once any callback has run for `stuck_s`.
        """
        if not (origin.has_callbacks and self.waiting) or self.is_current:
            return True
        # A copy, because other threads change the queue.
        own = (each for each in reversed(self.waiting.copy()) if each.is_from(origin, serial))
        return self._wait_for(next(own, None), stuck_s)

    def _last(self) -> Callback | None:
        try:
            return self.waiting[-1]
        except IndexError:
            return None

    def _wait_for(self, last: Callback | None, stuck_s: float, total_s: float = math.inf) -> bool:
        """Wait until a callback has run.  Return False if one is stuck, or after `total_s`."""
        if last is None or self.is_current or not self._thread.is_alive():
            return True
        end = SystemClock.monotonic() + total_s

        def left_s() -> float:
            return min(self._began_at + stuck_s, end) - SystemClock.monotonic()

        if left_s() <= 0:
            return False
        reached = threading.Lock()
        reached.acquire()
        self._waiters.setdefault(last, []).append(reached)
        if last not in self.waiting:
            self._release_waiters(last)
            return True
        while not reached.acquire(timeout=max(0, left_s())):
            if left_s() <= 0:
                return False
        return True

    def _release_waiters(self, callback: Callback) -> None:
        for reached in self._waiters.pop(callback, ()):
            reached.release()

    def end(self) -> None:
        """End the thread as soon as no callback waits."""
        self._is_ended = True
        self._posted.set()
        if self._aside is not None:
            self._aside.end()

    @contextlib.contextmanager
    def taking_logs(self) -> Iterator[None]:
        """Handle the log lines of the calling thread."""
        divert_loggers()
        _current.callbacks = self
        try:
            yield
        finally:
            _current.callbacks = None

    def _work(self) -> None:
        waiting = self.waiting
        while waiting or not self._is_ended:
            self._posted.wait()
            while waiting:
                self._began_at = SystemClock.monotonic()
                try:
                    waiting[0].run_callback()
                except BaseException:
                    # The failing callback may be a logging handler.
                    with contextlib.suppress(Exception):
                        logger.exception("a callback of the program has raised an exception")
                ended = waiting.popleft()
                if self._waiters:
                    self._release_waiters(ended)
                # The callback may hold the last reference to a client.
                del ended


def loop_callbacks() -> CallbackThread | None:
    """Return the thread for callbacks if the caller is the event loop of a `SyncClient`."""
    return getattr(_current, "callbacks", None)


def call_back[Future: Callback](
    context: contextvars.Context, callback: Callable[[Future], object], future: Future
) -> None:
    """Run the callback of a future, but not in the event loop of a `SyncClient`."""
    if callbacks := loop_callbacks():
        callbacks.post_all([_PostedCall(partial(context.run, callback, future), future)])
        return
    try:
        callback(future)
    except Exception:
        # As for the futures of the standard library.
        logging.getLogger("concurrent.futures").exception(
            "exception calling callback for %r", future
        )


def call_aside(function: Callable[[], object]) -> None:
    """Call a function that may wait for a caller's lock, but not in the loop of a `SyncClient`.

    The function does not queue behind the callbacks either, because one of them may wait for it.
    """
    if callbacks := loop_callbacks():
        callbacks.post_aside(function)
    else:
        function()


def report[Result](callback: Callable[[Result], object], argument: Result) -> None:
    """Call a function of the program, but not in the event loop of a `SyncClient`."""
    if callbacks := loop_callbacks():
        callbacks.offer(callback, argument)
    else:
        callback(argument)


def divert_loggers() -> None:
    """Let `taking_logs` cover the loggers of all modules that are imported by now.

    Each logger needs the filter itself, because filters are not inherited.
    """
    for name, each in tuple(logging.root.manager.loggerDict.items()):
        is_used = name.partition(".")[0] in LOGGING_PACKAGES
        if is_used and isinstance(each, logging.Logger):
            each.addFilter(_is_handled_here)
            if type(each).isEnabledFor is logging.Logger.isEnabledFor:
                vars(each).setdefault("isEnabledFor", partial(_is_enabled, each))


def _is_enabled(source: logging.Logger, level: int) -> bool:
    """Answer like `Logger.isEnabledFor`, but without the global lock of `logging`.

    `dictConfig` holds that lock while it creates and closes handlers, which may wait for a client.
    """
    if source.disabled or level <= source.manager.disable:
        return False
    return level >= source.getEffectiveLevel()


def _is_handled_here(line: logging.LogRecord) -> bool:
    callbacks = loop_callbacks()
    if callbacks is not None:
        callbacks.offer(lambda: logging.getLogger(line.name).handle(line))
    return callbacks is None


def is_main_thread() -> bool:
    """Tell whether signal handlers, such as that of Ctrl-C, run in the calling thread."""
    return threading.current_thread() is threading.main_thread()
