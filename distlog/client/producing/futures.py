"""The futures of a producer's records.  They note which thread or task receives their failure."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from typing import Any, TypeVar

from distlog.client.callback_thread import CallbackFuture
from distlog.client.producing.callers import OUTER, cells_of, current_caller, tasks_awaiting
from distlog.client.producing.losses import Receipts
from distlog.errors import DistlogError

Result = TypeVar("Result")


class RecordFuture(asyncio.Future[Result]):
    """The future of a `Producer`.

    It overrides no method, so a written record keeps the speed of asyncio's C code.  A failure
    changes its class.
    """

    __slots__ = ("_receipts",)

    def claim(self) -> bool:
        """Tell whether the program still wants the record."""
        return not self.cancelled()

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

    def fail(self, error: BaseException, receipts: Receipts) -> None:
        self._receipts = receipts
        self.set_exception(error)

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


def copy_outcome(
    target: RecordFuture[Result] | SyncRecordFuture[Result], source: asyncio.Future[Result]
) -> None:
    """Copy the outcome of a record to the future of its caller."""
    if isinstance(target, RecordFuture) and target.cancelled():
        return
    error = source.exception()
    if error is None:
        target.set_result(source.result())
    else:
        assert isinstance(source, _FailedFuture), "only `fail` sets an exception"
        target.fail(error, source._receipts)
