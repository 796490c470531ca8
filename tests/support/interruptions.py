"""Raises an exception where a signal handler of the program could raise it."""

import _thread
import gc
import signal
import sys
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

TESTS = str(Path(__file__).parents[1])


@contextmanager
def passing_through(error, function, *, below):
    """Interrupt the block in a built-in function, and require that the block raises the error.

    Args:
        function: The name of the built-in function.
        below: The name of one of its callers.
    """

    def interrupt(frame, event, called):
        if event == "c_call" and called.__name__ == function:
            while frame is not None and frame.f_code.co_name != below:
                frame = frame.f_back
            if frame is not None:
                raise error

    sys.setprofile(interrupt)
    try:
        with pytest.raises(type(error)) as raised:
            yield
    finally:
        sys.setprofile(None)
    assert raised.value is error


@contextmanager
def handling(handler, *numbers):
    """Give these signals to `handler` during the block."""
    with ExitStack() as stack:
        for number in numbers:
            before = signal.signal(number, handler)
            stack.callback(signal.signal, number, before)
        yield


def time_out(*_):
    raise TimeoutError


class LateSignal:
    """Sends SIGUSR2 when it is freed, without running Python code."""

    __del__ = staticmethod(partial(_thread.interrupt_main, signal.SIGUSR2))


class Signal:
    """Runs a handler once, at the nth place where Python checks for signals: around a call."""

    def __init__(self, number, handler=time_out):
        self.left_count = number
        self._handler = handler

    def call(self, function, *arguments):
        # A collection runs finalizers, whose exceptions Python ignores.
        was_collecting = gc.isenabled()
        gc.disable()
        sys.setprofile(self._check)
        try:
            return function(*arguments)
        finally:
            sys.setprofile(None)
            if was_collecting:
                gc.enable()

    def _check(self, frame, event, argument):
        if event == "c_return" and argument.__name__ == "__enter__":
            # Python 3.14 checks here too, and then even a plain `with lock` keeps its lock.
            return
        if event in ("call", "c_return") and not frame.f_code.co_filename.startswith(TESTS):
            self.left_count -= 1
            if self.left_count == -1:
                self._handler()
