"""Raises an exception where a signal handler of the program could raise it."""

import sys
from contextlib import contextmanager

import pytest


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
