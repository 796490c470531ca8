"""Runs blocking actions in several threads, so that they wait for the disk at the same time."""

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Sequence

from distlog.errors import DescriptorsExhausted, StorageFull


def run_in_threads(actions: Sequence[Callable[[], None]], thread_count: int) -> None:
    """Share the actions between this thread and new ones, which end with the call.

    After a failure no further action begins.  A lack of space or of descriptors never hides another
    error, such as a failed sync.
    """
    waiting = deque(actions)
    errors: list[BaseException] = []

    def work() -> None:
        while not errors:
            try:
                action = waiting.popleft()
            except IndexError:
                return
            try:
                action()
            except BaseException as error:
                errors.append(error)

    threads = []
    # At the system's limit of threads, fewer threads do the work.
    with contextlib.suppress(RuntimeError):
        for _ in range(min(thread_count, len(actions)) - 1):
            thread = threading.Thread(target=work, daemon=True)
            thread.start()
            threads.append(thread)
    work()
    for thread in threads:
        thread.join()
    for error in errors:
        if not isinstance(error, (StorageFull, DescriptorsExhausted)):
            raise error
    if errors:
        raise errors[0]
