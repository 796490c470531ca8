"""How a process ends, for a `SyncClient` that the program has not closed."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable

CLOSER_NAME = "distlog exit"


def is_ending_by_error() -> bool:
    """Tell whether the process is ending because of an uncaught exception, such as Ctrl-C."""
    is_interactive = hasattr(sys, "ps1")
    is_ending = not threading.main_thread().is_alive()
    return is_ending and hasattr(sys, "last_value") and not is_interactive


def close_with_child(client: object, close: Callable[[], object]) -> None:
    """Call `close` when this process ends, if it is a child of `multiprocessing`.

    Such a child may end without running `atexit`.  It runs the finalizers of `multiprocessing`, and
    then waits for its threads.
    """
    if "multiprocessing.util" not in sys.modules:
        return
    from multiprocessing import parent_process, util

    def close_after_threads() -> None:
        for thread in threading.enumerate():
            if not thread.daemon and thread.name != CLOSER_NAME:
                thread.join()
        close()

    def begin() -> None:
        if util.is_exiting():
            threading.Thread(target=close_after_threads, name=CLOSER_NAME, daemon=False).start()

    if parent_process() is not None:
        util.Finalize(client, begin, exitpriority=0)
