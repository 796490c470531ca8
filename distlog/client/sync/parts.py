"""What a `SyncClient` has in each process, and how that ends if the program does not close it."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from weakref import finalize

from distlog.client.callback_thread import CallbackThread
from distlog.client.client import Client
from distlog.client.forks import FORKS
from distlog.client.loop_thread import LoopThread, Work

CLOSER_NAME = "distlog exit"


class Parts:
    """The async client and its threads."""

    def __init__(self, owner: object, client: Client) -> None:
        self.pid = FORKS.pid()
        self.client = client
        # The program cannot block the event loop of this client.
        client.needs_group_thread = False
        self.callbacks = CallbackThread()
        self.thread = LoopThread(self.callbacks)

        def close() -> Work[None]:
            return client._abort() if is_ending_by_error() else client.close()

        # Closes the client even if the program forgets to: at exit, or when the owner is
        # garbage-collected.  So `close` must not refer to the owner.
        self.close = finalize(owner, self.thread.end, close)
        close_with_child(owner, self.close)


def is_ending_by_error() -> bool:
    """Tell whether the process is ending because of an uncaught exception, such as Ctrl-C."""
    is_interactive = hasattr(sys, "ps1")
    is_ending = not threading.main_thread().is_alive()
    return is_ending and hasattr(sys, "last_value") and not is_interactive


def close_with_child(client: object, close: Callable[[], object]) -> None:
    """Call `close` when this process ends, if it is a child of `multiprocessing`.

    Such a child may end without running `atexit`.  It runs the finalizers of `multiprocessing`, and
    waits for its threads.  Python 3.11 does so in this order, and Python 3.13 in the opposite one.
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
        if not util.is_exiting():
            return
        if threading.main_thread().is_alive():
            threading.Thread(target=close_after_threads, name=CLOSER_NAME, daemon=False).start()
        else:
            close()

    if parent_process() is not None:
        util.Finalize(client, begin, exitpriority=0)
