"""Lets a queue download the backlog of only a few archived partitions at a time.

Takes visit the ready partitions in turn, and get a few jobs from each.  With hundreds of archived
partitions, the cache would lose each downloaded batch long before its last job is taken.  So only
partitions with a *turn* download fresh records.  A turn lasts until its partition has handed out
all that was downloaded for it, so a slow worker causes no more downloads than a fast one.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator

from distlog.cluster.queues.dispatch import Dispatcher

TURN_COUNT_MAX = 16


class ReplayTurns:
    """The turns of one topic of a queue."""

    def __init__(self) -> None:
        # The dispatchers that have a turn, and whether each has read records in it.
        self._has_read: dict[Dispatcher, bool] = {}
        # The dispatchers that wait for a turn, the oldest first.
        self._waiting: OrderedDict[Dispatcher, None] = OrderedDict()

    def may_download(self, dispatcher: Dispatcher, wants: Callable[[Dispatcher], bool]) -> bool:
        """Tell whether a partition may begin a download.  If not, it waits for its turn.

        Args:
            wants: Tells whether the asking take may use a partition.  Turns of other partitions do
                not hold the take up, because their workers may be gone.
        """
        if self._waiting and self._has_read.get(dispatcher):
            del self._has_read[dispatcher]
        has_room = len(self._has_read) < TURN_COUNT_MAX and not self._waiting
        if dispatcher in self._has_read or has_room or not any(map(wants, self._has_read)):
            self._waiting.pop(dispatcher, None)
            self._has_read[dispatcher] = False
            return True
        self._waiting[dispatcher] = None
        return False

    def note_read(self, dispatcher: Dispatcher) -> None:
        """Note that a partition has read fresh records from the object store."""
        self._waiting.pop(dispatcher, None)
        self._has_read[dispatcher] = True

    def pass_on(self, is_replaying: Callable[[Dispatcher], bool]) -> Iterator[Dispatcher]:
        """End the turns of partitions that do not use them, and yield those whose turns begin."""
        if self._waiting:
            for dispatcher in [each for each in self._has_read if not is_replaying(each)]:
                del self._has_read[dispatcher]
        while self._waiting and len(self._has_read) < TURN_COUNT_MAX:
            dispatcher, _ = self._waiting.popitem(last=False)
            self._has_read[dispatcher] = False
            yield dispatcher

    def drop(self, dispatcher: Dispatcher) -> None:
        self._has_read.pop(dispatcher, None)
        self._waiting.pop(dispatcher, None)
