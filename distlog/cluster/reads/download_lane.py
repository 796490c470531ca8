"""Limits the running downloads of one kind of reader, and wakes the others in turn."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any

# A read may begin its downloads while fewer downloads and fewer bytes than this are running.
DOWNLOAD_COUNT_MAX = 32
DOWNLOAD_SIZE_MAX = 16 << 20
# Beyond this many waiting reads, the oldest is woken at once.
WAITING_COUNT_MAX = 20_000
# A woken read may never come back, so further reads are woken after this time.
WAKE_INTERVAL_S = 0.01


class DownloadLane:
    """The running downloads, and the reads that wait for room.

    A waiting read is only woken.  It begins its download when it reads again, so that the node
    downloads nothing for a reader that is busy or gone.
    """

    def __init__(self, has_memory: Callable[[], bool]) -> None:
        self._has_memory = has_memory
        # When each running download began, the oldest first.
        self.began_at: dict[asyncio.Future[Any], float] = {}
        self._size = 0
        # The futures that wake the waiting reads, by what they want, the oldest first.
        self._waiting: OrderedDict[Hashable, asyncio.Future[None]] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def has_room(self) -> bool:
        is_busy = len(self.began_at) >= DOWNLOAD_COUNT_MAX or self._size >= DOWNLOAD_SIZE_MAX
        return not is_busy and self._has_memory()

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    def add(self, download: asyncio.Future[Any], size: int, now: float) -> None:
        """Count a download until it ends."""

        def ended(_download: object) -> None:
            del self.began_at[download]
            self._size -= size
            self._wake()

        self.began_at[download] = now
        self._size += size
        download.add_done_callback(ended)

    def turn(self, wanted: Hashable) -> asyncio.Future[None]:
        """Return a future that is done when a read should try again to begin its download."""
        if wanted not in self._waiting:
            if len(self._waiting) == WAITING_COUNT_MAX:
                self._wake_oldest()
            self._waiting[wanted] = asyncio.get_running_loop().create_future()
            self._set_timer()
        return self._waiting[wanted]

    def _wake(self) -> None:
        if self._waiting and self.has_room:
            for _ in range(min(len(self._waiting), DOWNLOAD_COUNT_MAX - len(self.began_at))):
                self._wake_oldest()

    def _wake_oldest(self) -> None:
        _, woken = self._waiting.popitem(last=False)
        woken.set_result(None)

    def _set_timer(self) -> None:
        if self._timer is None and self._waiting:
            self._timer = asyncio.get_running_loop().call_later(WAKE_INTERVAL_S, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._wake()
        self._set_timer()
