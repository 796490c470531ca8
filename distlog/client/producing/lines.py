"""The calls of a producer that wait, so that it takes records in the order in which calls begin.

Each shard has a line, or a shard that is down would hold up the records of all others.  If a topic
has several shards, the records that may go to any partition have a line of their own.

Only the first call of a line waits for the producer.  If all did, each acknowledged block would
wake every call of a large `gather`.

The records of a waiting call may be results, so the call *holds back* commits as they would.
"""

import asyncio
import math
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping
from itertools import islice

from distlog.records.partitions import partition_of_key

# So many calls wake together.  They run in order, and so share one turn of the event loop.
WAKE_COUNT = 256
# By the serial at which a call began: the future that wakes it; None if it has not slept.
Line = OrderedDict[int, asyncio.Future[None] | None]
# The shard of each partition; empty if all have the same.
Shards = Mapping[int, object]


class Lines:
    """The lines of one producer.  Other threads only read `oldest_holding`."""

    def __init__(self, on_leave: Callable[[int], None]) -> None:
        """`on_leave` gets the serial of each call that has left."""
        self._on_leave = on_leave
        # The number of calls in all lines, and the memory that their records will take, in bytes.
        self.count = 0
        self.size = 0
        self._lines: defaultdict[object, Line] = defaultdict(OrderedDict)
        # Names the line of each partition; empty if there is only one line.  It stays the same
        # while calls wait, so that no call gets ahead because its partition has moved.
        self._shards: Shards = {}
        # The serials of the calls that hold back commits, in ascending order.
        self._holding: OrderedDict[int, None] = OrderedDict()
        # The first of these serials; infinite if there is none.
        self.oldest_holding: float = math.inf

    @property
    def oldest_serial(self) -> float:
        """The serial of the call that has waited longest; infinite if there is none."""
        return min([next(iter(line)) for line in self._lines.values() if line], default=math.inf)

    def join(
        self, serial: int, key: bytes | None, partition: int | None, size: int, shards: Shards
    ) -> Ticket:
        """Put a call at the end of its record's line."""
        if not self.count:
            self._shards = shards
        line = self.line_of(key, partition)
        line[serial] = None
        self.count += 1
        self.size += size
        return Ticket(self, line, serial, size)

    def hold(self, serial: int) -> None:
        """Hold back commits for the call that has joined last, until it leaves."""
        if not self._holding:
            self.oldest_holding = serial
        self._holding[serial] = None

    def release_all(self, turn_down: Callable[[list[int]], None]) -> None:
        """Let a loss take over the serials of all calls that hold back commits."""
        if self._holding:
            turn_down(list(self._holding))
            self._holding.clear()
            self.oldest_holding = math.inf

    def line_of(self, key: bytes | None, partition: int | None) -> Line:
        if not self._shards or (key is None and partition is None):
            return self._lines[None]
        if partition is None:
            partition = partition_of_key(key or b"", len(self._shards))
        return self._lines[self._shards.get(partition)]

    def leave(self, line: Line, serial: int, size: int) -> None:
        del line[serial]
        self.count -= 1
        self.size -= size
        self._holding.pop(serial, None)
        self.oldest_holding = next(iter(self._holding), math.inf)
        self._on_leave(serial)
        first = next(iter(line.values()), None)
        if first is not None and not first.done():
            for woken in islice(line.values(), WAKE_COUNT):
                if woken is not None and not woken.done():
                    woken.set_result(None)

    def has_earlier(self, serial: int, key: bytes | None, partition: int | None) -> bool:
        """Tell whether a record's line has a call that began before a serial."""
        return self.count > 0 and next(iter(self.line_of(key, partition)), serial) < serial


class Ticket:
    """Stands for a call in its line.  As a context manager, it leaves the line at the end."""

    __slots__ = ("_line", "_lines", "_size", "serial")

    def __init__(self, lines: Lines, line: Line, serial: int, size: int) -> None:
        self._lines = lines
        self._line = line
        self._size = size
        self.serial = serial

    def __enter__(self) -> Ticket:
        return self

    def __exit__(self, *_exception: object) -> None:
        self._lines.leave(self._line, self.serial, self._size)

    @property
    def is_first(self) -> bool:
        return next(iter(self._line)) == self.serial

    async def until_first(self) -> None:
        while not self.is_first:
            woken = asyncio.get_running_loop().create_future()
            self._line[self.serial] = woken
            await woken
