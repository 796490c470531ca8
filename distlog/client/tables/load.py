"""One load of a table: reads all partitions of a topic from their starts, and then follows them."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace

from distlog.base.lazy_numpy import import_numpy_if_due
from distlog.base.runtime import SystemClock
from distlog.client.batches import Received, columns_from
from distlog.client.consuming.partition_reader import PartitionReader, ReadSettings
from distlog.client.tables.contents import Contents
from distlog.client.transport.read_ahead import ReadAhead
from distlog.client.transport.routing import Routing
from distlog.client.transport.timeouts import LineTimeout
from distlog.client.values import TopicRange
from distlog.errors import DistlogError, InvalidRequest, Unreachable


class Moment:
    """A point in time on two clocks, because either clock alone can understate an age.

    The loop's clock stands still while the machine sleeps, and the wall clock can be set back.
    """

    def __init__(self) -> None:
        self._loop_s = asyncio.get_running_loop().time()
        self._wall_ms = SystemClock().wall_ms()

    def age_ms(self) -> float:
        now = Moment()
        return max(1000 * (now._loop_s - self._loop_s), now._wall_ms - self._wall_ms)


class TopicLoad:
    """Keeps `contents` up to date with one topic, until `close` or a failure."""

    def __init__(
        self,
        routing: Routing,
        settings: ReadSettings,
        topic: TopicRange,
        prefix: bytes,
        wake: Callable[[], None],
        is_awaited: Callable[[], bool],
    ) -> None:
        """Prepare a load, which `catch_up` starts.

        Args:
            wake: Asks for a new description of the topic.  Called when a reader has failed, or has
                found more partitions.
            is_awaited: Tells whether a call of the program waits for the table.
        """
        self._routing = routing
        self._settings = replace(settings, topic_id=topic.topic_id)
        self._wake = wake
        self._is_awaited = is_awaited
        # The newest description, and its start offsets by partition.
        self.topic = topic
        self._starts: dict[int, int] = {}
        self.contents = Contents(prefix)
        # By partition: the records before this offset are in `contents`.
        self.positions: dict[int, int] = {}
        # The table has seen all deletions up to this moment.
        self._current_at = Moment()
        # Whether a reader has passed a gap since the last `catch_up`.
        self._has_skipped = False
        self._read_ahead = ReadAhead(settings.prefetch_size)
        self._readers: dict[int, PartitionReader] = {}
        self._tasks: list[asyncio.Task[None]] = []
        # Set when a position moves or the load ends.
        self._moved = asyncio.Event()
        self.failure: DistlogError | None = None
        self.is_ended = False

    async def catch_up(self, topic: TopicRange, asked_at: Moment) -> bool:
        """Read up to the committed ends in `topic`; return False if a deletion may be missing.

        Raises the error of a reader.  Raises Unreachable if no record arrives for the client's
        timeout, unless a quota is the reason.

        Args:
            topic: A description of the topic.
            asked_at: When that description was requested.
        """
        self._adopt(topic)
        ends = {each.partition: each.stable_offset for each in topic.partitions}
        for partition, end in ends.items():
            self._readers[partition].expect(end)
        while not self.has_reached(ends) and not self.is_ended:
            try:
                async with LineTimeout(
                    self._settings.timeout_s, self._routing.lines.explains_delay
                ):
                    await self.moved()
            except TimeoutError:
                if self.waits_for_quota:
                    continue
                problem = f"no record of {topic.name} arrived for {self._settings.timeout_s:g} s"
                raise Unreachable(self._routing.names_text, problem) from None
        if self.failure is not None:
            raise self.failure
        self.contents.settle(ends)
        # The cleaner keeps a tombstone for at least `delete_retention_ms`, and leaves a gap when it
        # removes the tombstone.  So only a late reader that has passed a gap can miss a deletion.
        is_late = self._has_skipped and self._current_at.age_ms() >= topic.delete_retention_ms
        self._current_at = asked_at
        self._has_skipped = False
        return not is_late

    @property
    def waits_for_quota(self) -> bool:
        """Whether a node has just said that a quota holds records back."""
        since_s = asyncio.get_running_loop().time() - self._settings.record_timeout_s
        return any(each.held_back_at > since_s for each in self._readers.values())

    def has_reached(self, ends: Mapping[int, int]) -> bool:
        return all(self.positions.get(partition, 0) >= end for partition, end in ends.items())

    async def moved(self) -> None:
        """Wait until a position moves, or the load ends."""
        await self._moved.wait()

    def close(self) -> None:
        """Stop reading.  The contents stay."""
        self.is_ended = True
        for task in self._tasks:
            task.cancel()
        for reader in self._readers.values():
            reader.close()
        self._notify()

    def _adopt(self, topic: TopicRange) -> None:
        """Open new partitions, and forget the records that retention has removed."""
        self.topic = topic
        partitions = topic.partitions
        self.contents.has_partitions = len(partitions) > 1
        starts = {each.partition: each.start_offset for each in partitions}
        if starts != self._starts:
            self._starts = starts
            self.contents.trim(starts)
        for each in partitions[len(self._readers) :]:
            reader = PartitionReader(
                self._routing,
                self._settings,
                each.partition,
                start=each.start_offset,
                end=None,
                share=self._read_ahead.share(len(partitions)),
                counts_partitions=each.partition == 0,
            )
            self._readers[each.partition] = reader
            self.positions[each.partition] = each.start_offset
            task = asyncio.create_task(self._follow(reader))
            self._tasks.append(task)
            task.add_done_callback(self._on_task_done)

    async def _follow(self, reader: PartitionReader) -> None:
        while (found := await reader.next()) is not None:
            if isinstance(found, Received):
                await self._apply(found)
            elif found > len(self._readers):
                self._wake()

    async def _apply(self, batch: Received) -> None:
        if batch.partition == 0 and len(self._readers) > 1:
            batch = replace(batch, of_several=True)
        if self._is_awaited():
            import_numpy_if_due()
        offset = batch.wanted.start
        while offset < batch.wanted.stop:
            offset = self._apply_from(batch, offset)
            # Prefetched batches arrive without waiting, and the program's other tasks must run too.
            await asyncio.sleep(0)

    def _apply_from(self, batch: Received, offset: int) -> int:
        """Apply some records from `offset` on, and return the end of their offsets."""
        stop = batch.wanted.stop
        # A batch that was under way may hold records that `_adopt` has trimmed already.
        offset = max(offset, self._starts[batch.partition])
        if offset < stop:
            if found := columns_from(batch, offset):
                columns, stop = found
                count = self.contents.apply_columns(batch.partition, columns)
            else:
                records, stop = batch.decode_singly(offset)
                count = self.contents.apply(batch.partition, records)
            self._has_skipped |= count < stop - offset
        self.positions[batch.partition] = stop
        self._notify()
        return stop

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        failure = failure_of(task)
        if not self.is_ended:
            self.failure = failure
            self.close()
            self._wake()

    def _notify(self) -> None:
        moved = self._moved
        self._moved = asyncio.Event()
        moved.set()


def failure_of(task: asyncio.Task[None]) -> DistlogError:
    """Return why a task of a table has ended."""
    error = None if task.cancelled() else task.exception()
    if isinstance(error, DistlogError):
        return error
    problem = "somebody cancelled its tasks" if error is None else f"it failed with {error!r}"
    failure = InvalidRequest("table", f"{problem}: open it again")
    failure.__cause__ = error
    return failure
