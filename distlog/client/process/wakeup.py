"""Wakes a thread without ever waiting for it.

`threading.Event.set` waits for a lock.  The waiting thread may hold that lock while its signal
handler waits for the event loop, so the loop must not set an `Event`.
"""

import contextlib
import threading


class Wakeup:
    """Like an `Event` for one waiter at a time, except that a wait also clears it."""

    def __init__(self) -> None:
        # Unlocked means set.
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        if self._lock.locked():
            # Another thread may have been faster.
            with contextlib.suppress(RuntimeError):
                self._lock.release()

    def clear(self) -> None:
        self._lock.acquire(blocking=False)

    def wait(self, timeout_s: float | None = None) -> None:
        self._lock.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s))
