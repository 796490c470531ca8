"""The futures of a producer's records.  They note which thread or task receives their failure."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Generator
from concurrent.futures._base import FINISHED, PENDING, RUNNING
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

from distlog.client.callback_thread import CallbackFuture
from distlog.client.producing.callers import OUTER, cells_of, current_caller, tasks_awaiting
from distlog.client.producing.losses import Receipts
from distlog.errors import DistlogError

Result = TypeVar("Result")

# `LightFuture` knows the private fields of `Future` up to this version of Python.
LIGHT_VERSION_MAX = (3, 14)


class RecordFuture(asyncio.Future[Result]):
    """The future of a `Producer`.

    It overrides no method, so a written record keeps the speed of asyncio's C code.  A failure
    changes its class.
    """

    __slots__ = ("_receipts",)

    def claim(self) -> bool:
        """Tell whether the program still wants the record."""
        return not self.cancelled()

    def settle(self, result: Result) -> None:
        if not self.done():
            self.set_result(result)

    def fail(self, error: BaseException, receipts: Receipts) -> None:
        for task in tasks_awaiting(self):
            receipts.note(task)
        self.set_exception(error)
        # Marks the exception as retrieved: `flush` and `close` raise the failure anyway.
        self.exception()
        self._receipts = receipts
        self.__class__ = _FailedFuture


class _FailedFuture(RecordFuture[Result]):
    __slots__ = ()

    def result(self) -> Result:
        self._note_receipt()
        return super().result()

    def exception(self) -> BaseException | None:
        self._note_receipt()
        return super().exception()

    def __await__(self) -> Generator[Any, None, Result]:
        self._note_receipt()
        return super().__await__()

    def add_done_callback(self, callback: Any, /, **options: Any) -> None:
        # `gather` takes the failure in this callback, outside its task.
        if OUTER in cells_of(callback):
            self._note_receipt()
        super().add_done_callback(callback, **options)

    def _note_receipt(self) -> None:
        if isinstance(caller := current_caller(), asyncio.Task):
            self._receipts.note(caller)


class SyncRecordFuture(CallbackFuture[Result]):
    """The future of a `SyncProducer`."""

    _receipts: Receipts | None = None
    # A finished future runs a new callback at once, in the author's thread.  That is no receipt.
    _is_adding_callback = False

    def claim(self) -> bool:
        """Keep the program from cancelling the future; return False if it has done so."""
        return self.running() or self.set_running_or_notify_cancel()

    def settle(self, result: Result) -> None:
        if not self.done():
            self.set_result(result)

    def fail(self, error: BaseException, receipts: Receipts) -> None:
        self._receipts = receipts
        # A waiting thread wakes at once, so the producer must first finish noting the failure.
        asyncio.get_running_loop().call_soon(self.set_exception, error)

    def result(self, timeout: float | None = None) -> Result:
        try:
            return super().result(timeout)
        except DistlogError:
            self._note_receipt()
            # Otherwise the future and the traceback of its error form a cycle.
            del self
            raise

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        self._note_receipt()
        return error

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        self._is_adding_callback = True
        try:
            super().add_done_callback(fn)
        finally:
            self._is_adding_callback = False

    def _note_receipt(self) -> None:
        if self._receipts is not None and not self._is_adding_callback:
            self._receipts.note(current_caller())


class _SignalSafeCondition(threading.Condition):
    """A condition whose `with` runs no Python code.

    A signal handler that raises in the methods of the standard class leaves the lock held.  The
    event loop would then wait for it for ever.  Python 3.14 leaves a gap that no class can close:
    it also runs handlers between a lock's `__enter__` and the body of the `with`.
    """

    __enter__ = property(attrgetter("_lock.__enter__"))
    __exit__ = property(attrgetter("_lock.__exit__"))


class LightFuture(SyncRecordFuture[Result]):
    """A future that gets its condition and its lists only when the program first uses it.

    Most futures are never used, and these parts would cost more than the rest of their records.
    Each method of `Future` takes the condition first, and so do `wait` and `as_completed`.
    """

    _exception = None

    def __init__(self, guard: threading.RLock) -> None:
        # Protects the state until there is a condition.  All futures of a producer share it.
        self._guard = guard
        self._own_condition: threading.Condition | None = None
        self._state = PENDING
        self._result = None

    @property
    def _condition(self) -> threading.Condition:  # type: ignore[override]
        if self._own_condition is None:
            condition = _SignalSafeCondition()
            with self._guard:
                if self._own_condition is None:
                    self._waiters = []
                    self._done_callbacks: list[Any] = []
                    self._own_condition = condition
        return self._own_condition

    def claim(self) -> bool:
        with self._guard:
            if self._own_condition is None:
                self._state = RUNNING
                return True
        return super().claim()

    def settle(self, result: Result) -> None:
        with self._guard:
            if self._own_condition is None:
                self._result = result
                self._state = FINISHED
                return
        super().settle(result)


def sync_future_maker() -> Callable[[], SyncRecordFuture[Any]]:
    """Return the function that creates the futures of one `SyncProducer`."""
    if sys.version_info[:2] > LIGHT_VERSION_MAX:
        return SyncRecordFuture
    # Reentrant, because a signal handler may use a future.
    return partial(LightFuture, threading.RLock())


AnyFuture = RecordFuture[Result] | SyncRecordFuture[Result]
