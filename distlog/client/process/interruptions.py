"""Ctrl-C at Python's prompt and in notebooks, where the process lives on.

Both keep the last uncaught exception in `sys.last_value`, and with it the frames of its traceback.
A cancelled task keeps its frames in the same way.
"""

import asyncio
import sys
import threading
import traceback
from typing import Any

# A notebook interrupts a cell that awaits by cancelling its task.
INTERRUPTIONS = (KeyboardInterrupt, asyncio.CancelledError)


def last_uncaught() -> object:
    return getattr(sys, "last_value", None)


def is_interrupted_since(earlier: object) -> bool:
    """Tell whether an uncaught interruption has followed an earlier result of `last_uncaught`."""
    error = last_uncaught()
    return error is not earlier and isinstance(error, INTERRUPTIONS)


def is_back_at_prompt(task: asyncio.Task[Any] | None) -> bool:
    """Tell whether the process lives on after an uncaught interruption, and the task does not."""
    # An ending script still waits for its other threads.
    if getattr(threading, "_SHUTTING_DOWN", False):
        return False
    return task is None or task.done() or not task.get_loop().is_running()


def clear_frames(error: BaseException) -> None:
    """Drop the variables of an interrupted wait, so that its traceback keeps no consumer open.

    The caller's own frame still runs, so the caller must also `del self`.
    """
    traceback.clear_frames(error.__traceback__)
