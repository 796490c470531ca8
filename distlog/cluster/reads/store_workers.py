"""Runs the blocking calls of the object store in workers of their own.

A store that stalls then delays nothing else.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from distlog.base.concurrency import shielded
from distlog.base.runtime import Worker


class StoreWorkers:
    """Up to `count_max` workers.  A new worker is created when all existing workers are busy."""

    def __init__(self, make_worker: Callable[[], Worker], count_max: int) -> None:
        self._make_worker = make_worker
        self._count_max = count_max
        # The unfinished calls of each worker.
        self._loads: dict[Worker, int] = {}
        self._is_closed = False

    def submit[Result](self, function: Callable[..., Result], *args: Any) -> asyncio.Future[Result]:
        """Run a call in the worker that has the fewest unfinished calls.

        Cancelling the future does not stop the call.
        """
        if all(self._loads.values()) and len(self._loads) < self._count_max:
            self._loads[self._make_worker()] = 0
        worker = min(self._loads, key=self._loads.__getitem__)
        self._loads[worker] += 1
        future = worker.submit(function, *args)
        future.add_done_callback(lambda _done: self._finished(worker))
        return shielded(future)

    def _finished(self, worker: Worker) -> None:
        self._loads[worker] -= 1
        if self._is_closed:
            self.close()

    def close(self) -> None:
        """Stop the idle workers now, and the busy workers when their calls end.

        A node that stops must not wait for the store.
        """
        self._is_closed = True
        for worker in [worker for worker, load in self._loads.items() if not load]:
            del self._loads[worker]
            worker.close()
