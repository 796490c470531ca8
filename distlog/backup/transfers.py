"""Keeps several requests to an object store in flight, within a limit of memory.

    a transfer fails -> no further one begins; the running ones finish; its error is raised
    Ctrl-C           -> the running transfers stop at their next chunk, and abort their uploads

So a command that fails or is interrupted leaves whole objects or none, as if it had run in series.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from itertools import islice
from types import TracebackType
from typing import Any

from distlog.base.object_store.interface import RANGE_SIZE, Chunks, ObjectInfo, ObjectStore

# The running transfers of a command: their count, and the sum of their buffers.
TRANSFER_COUNT_MAX = 16
BUFFERS_SIZE_MAX = 192 << 20
# The most that one transfer buffers, to download or check an object, and to copy one.
READ_BUFFER_SIZE = 16 << 20
COPY_BUFFER_SIZE = 48 << 20
# `read_ahead` keeps this many ranges of one object in flight.
AHEAD_COUNT = 6
WAIT_STEP_S = 1.0
# An interrupted command waits this long for its transfers, because a request may hang.
STOP_S = 5.0


class _Stopped(BaseException):
    """Ends a transfer of an interrupted command."""


class Transfers:
    """Runs blocking transfers in threads.  Leaving the `with` waits for all of them."""

    def __init__(self, count_max: int, waiting: Callable[[], None] = lambda: None) -> None:
        """Begin without transfers.

        Args:
            count_max: The most transfers at a time.  With 1, they run in the caller's thread.
            waiting: Called in the caller's thread every second while it waits.
        """
        self._count_max = count_max
        self._waiting = waiting
        # The size of the buffers of each transfer that was not seen to end, the oldest first.
        self._running: dict[Future[Any], int] = {}
        self._error: BaseException | None = None
        self._is_stopped = False

    def __enter__(self) -> Transfers:
        return self

    def start(self, transfer: Callable[[], object], buffer_size: int) -> None:
        """Wait for room, and begin a transfer.  Raises the error of an earlier one."""
        if self._count_max == 1:
            transfer()
            return
        self._collect()
        while self._running and self._error is None and not self._has_room(buffer_size):
            self._wait_for_one()
        if self._error is not None:
            raise self._error
        self._running[_in_thread(transfer)] = buffer_size

    def stoppable(self, store: ObjectStore) -> ObjectStore:
        """Return the store that transfers must use, so that an interruption ends them."""
        return _StoppableStore(store, self._check)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            while self._running and (error is None or isinstance(error, Exception)):
                self._wait_for_one()
        finally:
            self._is_stopped = True
            wait(self._running, timeout=STOP_S)
        if error is None and self._error is not None:
            raise self._error

    def _has_room(self, buffer_size: int) -> bool:
        size = sum(self._running.values()) + buffer_size
        return len(self._running) < self._count_max and size <= BUFFERS_SIZE_MAX

    def _wait_for_one(self) -> None:
        wait(self._running, WAIT_STEP_S, FIRST_COMPLETED)
        self._collect()
        self._waiting()

    def _collect(self) -> None:
        for ended in [future for future in self._running if future.done()]:
            del self._running[ended]
            self._error = self._error or ended.exception()

    def _check(self) -> None:
        if self._is_stopped:
            raise _Stopped


def buffer_size(object_size: int, size_max: int) -> int:
    """Return the memory of a transfer, which holds up to three copies of a small object."""
    return min(3 * object_size, size_max)


def read_ahead(
    store: ObjectStore, waiting: Callable[[], None], key: str, size: int, position: int
) -> Iterator[bytes]:
    """As `read_chunks`, but AHEAD_COUNT requests begin at once.  Calls `waiting` while it waits."""
    end = position + size
    requests = (
        _in_thread(partial(store.get, key, start, min(RANGE_SIZE, end - start)))
        for start in range(position, end, RANGE_SIZE)
    )
    running = deque(islice(requests, AHEAD_COUNT))

    def chunks() -> Iterator[bytes]:
        while running:
            while not wait([running[0]], WAIT_STEP_S).done:
                waiting()
            data = running.popleft().result()
            running.extend(islice(requests, 1))
            yield data

    return chunks()


def _in_thread[Result](call: Callable[[], Result]) -> Future[Result]:
    """Run a call in a daemon thread.  An executor's threads would keep the process from ending."""
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="transfer", daemon=True).start()
    return future


class _StoppableStore:
    """Calls `check` whenever it has got or is about to send a chunk."""

    def __init__(self, store: ObjectStore, check: Callable[[], None]) -> None:
        self._store = store
        self._check = check
        self.url = store.url
        self.endpoint_advice = store.endpoint_advice

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        def checked() -> Iterator[bytes]:
            for chunk in chunks:
                self._check()
                yield chunk

        self._store.put(key, Chunks(checked))

    def get(self, key: str, position: int, size: int) -> bytes:
        data = self._store.get(key, position, size)
        self._check()
        return data

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        return self._store.list(prefix)

    def delete(self, key: str) -> None:
        self._store.delete(key)
