"""Keeps the last error of each unfinished job, in the leader's memory.

The list of jobs shows these errors.  A dead letter that was refused at first gets its reason here.
"""

from collections import OrderedDict

from distlog.cluster.queues.dispatch import Dispatcher

REASON_LENGTH_MAX = 4096
# The memory of the errors of all queues.  Beyond it, the oldest errors are forgotten.
ERRORS_SIZE_MAX = 16 << 20
# The memory of an error, beyond its text.
ERROR_OVERHEAD_SIZE = 250

# The queue, the partition id, the version of the position, and the offset.
JobKey = tuple[str, int, int, int]


class LastErrors:
    """The errors of one term."""

    def __init__(self) -> None:
        # The oldest first.
        self._texts: OrderedDict[JobKey, str] = OrderedDict()
        self._size = 0

    def find(self, dispatcher: Dispatcher, offset: int) -> str:
        """Return the last error of a job; "" if it is not known."""
        return self._texts.get(_key(dispatcher, offset), "")

    def keep(self, dispatcher: Dispatcher, offset: int, text: str) -> None:
        """Replace the last error of a job.  With "", the job has none."""
        self.drop(dispatcher, offset)
        if not text:
            return
        text = text[:REASON_LENGTH_MAX]
        self._texts[_key(dispatcher, offset)] = text
        self._size += _size_of(text)
        while self._size > ERRORS_SIZE_MAX:
            _, oldest = self._texts.popitem(last=False)
            self._size -= _size_of(oldest)

    def drop(self, dispatcher: Dispatcher, offset: int) -> None:
        if text := self._texts.pop(_key(dispatcher, offset), ""):
            self._size -= _size_of(text)

    def clear(self) -> None:
        self._texts.clear()
        self._size = 0


def _key(dispatcher: Dispatcher, offset: int) -> JobKey:
    return dispatcher.queue, dispatcher.partition.partition_id, dispatcher.position.version, offset


def _size_of(text: str) -> int:
    # Unlike `sys.getsizeof`, this size does not change when Python caches the text's encoding.
    return ERROR_OVERHEAD_SIZE + len(text) * (1 if text.isascii() else 4)
