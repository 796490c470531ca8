"""Remembers failed sends, so that kombu's repetition of a send stores its message only once.

kombu opens a new connection before it repeats a send.  So the memory belongs to the client.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterator

from distlog.celery.protocol import Publish
from distlog.client.producing.repeats import RepeatableWrite

# Beyond these bytes of messages, the oldest failed sends are forgotten.
SIZE_MAX = 64 << 20
# The memory of a failed send, beyond its message.
OVERHEAD_SIZE = 4 << 10

# The writes of one message, by the name of the task queue.  "" is the write for private queues.
Writes = defaultdict[str, RepeatableWrite]


class Sends:
    """The failed sends whose messages the cluster may have."""

    def __init__(self) -> None:
        # The writes and the size of each send, by its id and that of its task.  The oldest first.
        self._failed: dict[tuple[str, str | None], tuple[Writes, int]] = {}
        self._size = 0

    @contextlib.contextmanager
    def attempt(self, request: Publish) -> Iterator[Writes]:
        """Yield the writes of a send, and keep them if the block fails or is cancelled."""
        key = request.send_id, request.task_id
        writes, size = self._failed.pop(key, (Writes(RepeatableWrite), 0))
        self._size -= size
        try:
            yield writes
        except BaseException:
            if request.send_id and any(each.has_request for each in writes.values()):
                self._keep(key, writes, OVERHEAD_SIZE + len(request.value))
            raise

    def _keep(self, key: tuple[str, str | None], writes: Writes, size: int) -> None:
        self._failed[key] = writes, size
        self._size += size
        while self._size > SIZE_MAX:
            _, forgotten_size = self._failed.pop(next(iter(self._failed)))
            self._size -= forgotten_size
