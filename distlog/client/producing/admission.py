"""Takes the records of a producer's calls, in the order in which the calls begin.

`take` is the route of a call: it waits in line, yields, waits for room, and adds its record.
`offer` is the only shortcut, and no guarantee depends on it: the record joins a burst.
A call that is cancelled while it waits has taken no record.

A record gets its serial when its call begins.  Another task may end the input during the wait.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from distlog.client.arguments import Instant, check_type, key_of, record_time, several, whole_number
from distlog.client.producing.accumulator import Accumulator, EncodedRecord, encode
from distlog.client.producing.futures import RecordFuture, WaitingFuture
from distlog.client.producing.intake import BUSY_COUNT, ITEM_COST, Intake
from distlog.client.producing.lines import Lines, Ticket
from distlog.client.producing.pages import NO_FUTURE, Sink
from distlog.client.producing.pipeline import Pipeline
from distlog.client.producing.window import BATCH_SIZE_MAX, RECORD_COST
from distlog.client.records import PLAIN, stored_form
from distlog.client.values import NULL, GivenHeaders, NewRecord
from distlog.errors import DistlogError, InvalidRequest, PartitionNotFound, RecordTooLarge
from distlog.records.block import PREFIX_SIZE
from distlog.records.kafka.packing import NO_TIME

# A program may block its event loop between two records.  So the producer yields at this interval,
# for enough turns to send a block.
YIELD_INTERVAL_S = 0.05
YIELD_TURN_COUNT = 10
# `produce_many` reads the clock only while fewer records than this are unacknowledged.
SLOW_COUNT_MAX = 1000
# The most bytes that `offer` puts into the intake.  One burst can take all of them.
OFFERED_SIZE_MAX = 192 << 10
# A value, a key, headers, a time and a partition.  A value of None is null, even without a key.
Row = tuple[bytes | None, bytes | None, GivenHeaders, int | None, int | None]


class Admission:
    """The entrance of one producer.  Other threads only read `oldest_serial`."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._loop = asyncio.get_running_loop()
        self._lines = Lines(self._left)
        self.accumulator = Accumulator(pipeline)
        self.intake: Intake = Intake(pipeline, self.accumulator, self._lines)
        # A burst is smaller than a block, so the caller still yields after each block.
        self._size_max = min(OFFERED_SIZE_MAX, pipeline.limits.size_max)
        self._count_max = pipeline.limits.record_count_max - 1
        # When a call yields to the event loop next.
        self._yield_at = self._loop.time() + YIELD_INTERVAL_S
        pipeline.on_stop = self._stopped

    @property
    def oldest_serial(self) -> float:
        """The serial of the oldest record that waits for a window; infinite if there is none."""
        return min(self._lines.oldest_holding, self.intake.oldest_serial)

    def close(self) -> None:
        """Close the intake, and report the waiting calls as turned down.

        The consumers must learn of those calls now, although the calls raise only when they wake.
        """
        self.intake.close()
        self._lines.release_all(self._pipeline.turn_down)
        self._pipeline.backlog.changed()

    def _stopped(self, error: DistlogError) -> None:
        # Consumers soon stop asking this producer, so a later record would hold back no commit.
        self.close()
        self.intake.fail_all(error)

    # --- One record ---

    async def take(self, encoded: EncodedRecord, sink: Sink) -> int:
        """Take a record after any wait that it needs, and return its serial."""
        record, _, _, key, partition = encoded
        with self._join_line(key, partition, len(record) + ITEM_COST) as ticket:
            self._lines.hold(ticket.serial)
            await self._until_turn(ticket)
            await self._pipeline.let_send()
            chosen = await self.accumulator.prepare(encoded)
            self._pipeline.check_working()
            self.accumulator.add(encoded, sink, ticket.serial, chosen)
            return ticket.serial

    def offer(self, encoded: EncodedRecord, sink: Sink) -> bool:
        """Put a busy producer's record into the intake, or return False if `take` must take it.

        A burst halves the cost of a record with a key.  It also stays behind the calls in line, so
        its own calls need not join them: tasks that call in loops would take turns for each record.
        """
        pipeline = self._pipeline
        size = self._lines.size + self.intake.size
        if size >= self._size_max or len(self.intake.items) >= self._count_max:
            return False
        if self._loop.time() >= self._yield_at:
            return False
        # A block's span takes its parent from the calling task.  `take_rows` takes its own bursts.
        if pipeline.tracer.is_on and sink is not NO_FUTURE:
            return False
        if not size and sum(map(len, pipeline.windows)) < BUSY_COUNT:
            return False
        # If a record or a call before it had to wait for one shard, the intake would hold up all.
        for window in pipeline.windows:
            if window.cost + size >= window.adaptive_limit.size:
                return False
        return self.intake.give(encoded, sink) > 0

    def take_nowait(self, encoded: EncodedRecord) -> RecordFuture[int]:
        """Take a record, and leave any wait to the intake.  Raises Overloaded."""
        _, _, _, key, partition = encoded
        offset: RecordFuture[int] = RecordFuture(loop=self._loop)
        self.intake.take_ready()
        is_behind = self.intake.items or (self._lines.count and self._lines.line_of(key, partition))
        if is_behind or not self._add_now(encoded, offset):
            offset = WaitingFuture(loop=self._loop)
            self.intake.give_nowait(encoded, offset)
            # Otherwise each further call of this turn would begin a burst in vain.
            self.intake.start()
        return offset

    def _add_now(self, encoded: EncodedRecord, sink: Sink) -> bool:
        """Put a record into its window, or return False if it needs a lookup."""
        pipeline = self._pipeline
        pipeline.check_working()
        try:
            chosen = None
            if (sender := pipeline.only) is None:
                _, _, _, key, partition = encoded
                chosen = self.accumulator.choose(key, partition)
                sender = pipeline.sender_of[chosen]
            if sender.window.has_no_memory:
                self.intake.refuse_for_memory()
            self.accumulator.add(encoded, sink, pipeline.next_serial(), chosen)
        except PartitionNotFound, RecordTooLarge:
            return False
        return True

    # --- Several records ---

    async def take_rows(self, rows: Iterable[Row]) -> None:
        """Take records like a loop of `produce`, but without futures.

        If a row is refused, or `rows` raises, exactly the rows before it are taken.
        """
        try:
            for value, key, headers, time_ms, partition in rows:
                encoded = encode(NULL if value is None else value, key, headers, partition, time_ms)
                if not self.offer(encoded, NO_FUTURE):
                    await self.take(encoded, NO_FUTURE)
        finally:
            self.intake.take_ready()

    async def take_batch(
        self,
        records: Sequence[bytes | NewRecord],
        partition: int | None,
        timestamps_ms: Sequence[Instant] | None,
        sink: Sink,
    ) -> int:
        """Do the work of `produce_batch`, and return the batch's serial."""
        pipeline = self._pipeline
        if partition is not None and type(partition) is not int:
            partition = whole_number("partition", partition)
        values, form = stored_form(records, _times_of(timestamps_ms, len(records)))
        size = sum(map(len, values)) + PREFIX_SIZE * len(values)
        if not values or (size > BATCH_SIZE_MAX and len(values) > 1):
            problem = (
                f"{len(values)} records of {size} bytes: a batch is one record or more, and at "
                f"most {BATCH_SIZE_MAX} bytes"
            )
            raise InvalidRequest("records", problem)
        # Only with several shards does the key decide where the batch waits.
        key = next(_keys_of(records), None) if pipeline.spread or self._lines.count else None
        with self._join_line(key, partition, size + RECORD_COST * len(values)) as ticket:
            self._lines.hold(ticket.serial)
            await self._until_turn(ticket)
            largest = max(values, key=len)
            chosen = await self.accumulator.prepare((largest, form, False, key, partition))
            pipeline.check_working()
            chosen = self._common_partition(records, partition, chosen)
            sender = pipeline.sender_of[chosen]
            if not len(sender.window):
                sender.begin()
            if partition is not None:
                pipeline.named_serials.add(ticket.serial)
            sender.window.add_batch(values, form, sink, chosen, ticket.serial)
            sender.begin_block()
            return ticket.serial

    def _common_partition(
        self, records: Sequence[bytes | NewRecord], named: int | None, chosen: int | None
    ) -> int:
        """Return the partition of a batch, or raise InvalidRequest."""
        if named is None and self._pipeline.is_spread:
            partitions = {self.accumulator.choose(key, None) for key in set(_keys_of(records))}
            if len(partitions) > 1:
                remedy = "name one, or produce them separately"
                problem = f"their keys belong to several partitions: {remedy}"
                raise InvalidRequest("records", problem)
            chosen = min(partitions, default=chosen)
        return self.accumulator.choose(None, named) if chosen is None else chosen

    async def take_many(self, values: Iterable[bytes]) -> None:
        """Do the work of `produce_many`."""
        pipeline = self._pipeline
        # The size of the values is unknown, so `offer` must put no record behind them.
        with self._join_line(None, None, OFFERED_SIZE_MAX) as ticket:
            # An iterator may read a consumer, so a value gets its serial after it was computed.
            serials = iter(pipeline.next_serial, None)
            if isinstance(values, list | tuple):
                self._lines.hold(ticket.serial)
                serials = chain(pipeline.backlog.next_serials(len(values)), serials)
            await self._until_turn(ticket)
            numbered: Iterable[tuple[bytes, int]]
            if isinstance(values, list | tuple) and pipeline.partition_count == 1:
                numbered = self._fill_blocks(values, serials)
            else:
                numbered = zip(several("values", values), serials, strict=False)
            await self._take_numbered(numbered)

    async def _take_numbered(self, values: Iterable[tuple[bytes, int]]) -> None:
        """Take values with their serials.  Each wait may end in ProducerStopped."""
        pipeline = self._pipeline
        choose = self.accumulator.choose
        pipeline.check_working()
        waiting_count = 0
        # Only this call's own time counts: `_until_turn` has dealt with the time before it.
        yield_at = self._loop.time() + YIELD_INTERVAL_S
        for record, serial in values:
            form = PLAIN
            if type(record) is not bytes:
                # Checked first, so that an invalid value changes no state.
                (record,), form = stored_form((record,))
            if len(record) > pipeline.record_size_max:
                await self.accumulator.prepare((record, form, False, None, None))
                pipeline.check_working()
            # Saves a call for each record of a topic with one partition: there may be a million in
            # a second.
            partition = 0 if pipeline.partition_count == 1 else choose(None, None)
            sender = pipeline.sender_of[partition]
            window = sender.window
            if window.cost >= window.adaptive_limit.size and window.is_full:
                partition = await self.accumulator.find_room(partition)
                pipeline.check_working()
            elif window.next_sequence != sender.noticed_sequence:
                await sender.let_send()
                pipeline.check_working()
            elif waiting_count < SLOW_COUNT_MAX and self._loop.time() >= yield_at:
                await self._yield()
                yield_at = self._yield_at
                pipeline.check_working()
            # The partition may have changed its shard during the wait, or may be gone.
            if partition and partition >= pipeline.partition_count:
                partition = choose(None, None)
            sender = pipeline.sender_of[partition]
            window = sender.window
            waiting_count = window.record_count - window.acknowledged_count
            if not waiting_count:
                sender.begin()
            if window.add(record, form, None, partition, serial):
                sender.begin_block()

    def _fill_blocks(
        self, values: Sequence[bytes], serials: Iterator[int]
    ) -> Iterator[tuple[bytes, int]]:
        """Put most values straight into the open block, and yield the others."""
        pipeline = self._pipeline
        index = 0
        while index < len(values):
            serial = next(serials)
            yield values[index], serial
            index += 1
            sender = pipeline.sender_of[0]
            window = sender.window
            # After a cut, `_take_numbered` must first let the sender work.
            if pipeline.partition_count == 1 and window.next_sequence == sender.noticed_sequence:
                index = window.fill(values, index, pipeline.record_size_max, serial)

    # --- Waiting in line ---

    def _join_line(self, key: bytes | None, partition: int | None, size: int) -> Ticket:
        pipeline = self._pipeline
        pipeline.check_working()
        return self._lines.join(pipeline.next_serial(), key, partition, size, pipeline.spread)

    def _left(self, serial: int) -> None:
        """Wake the intake, the senders and the consumers that may wait for a call that left."""
        pipeline = self._pipeline
        self.intake.notify()
        if serial < self.intake.hurried_serial:
            pipeline.end_linger()
        # If a block is as old as the call, its acknowledgement wakes the consumers.
        if serial < pipeline.serials.oldest:
            pipeline.backlog.changed()

    async def _until_turn(self, ticket: Ticket) -> None:
        """Wait until the records of all earlier calls are taken.

        The calls of a line share their yields.  If each had its own, a busy event loop would take
        only one record in several turns.
        """
        began_at = self._loop.time()
        if not ticket.is_first:
            await ticket.until_first()
            for sender in self._pipeline.senders.values():
                sender.noticed_sequence = sender.window.next_sequence
        if began_at >= self._yield_at:
            await self._yield()
        if self.intake.items and self._pipeline.failure is None:
            await self.intake.until_taken(ticket.serial)
        self._pipeline.check_working()

    async def _yield(self) -> None:
        """Let the senders work, if records wait for them."""
        if not self._pipeline.idle.is_set():
            for _ in range(YIELD_TURN_COUNT):
                await asyncio.sleep(0)
        # The interval begins only now, because the turns of a busy loop may outlast it.
        self._yield_at = self._loop.time() + YIELD_INTERVAL_S


def _times_of(timestamps_ms: Sequence[Instant] | None, record_count: int) -> list[int]:
    """Return the checked time of each record of a batch; none if the leader's time applies."""
    if timestamps_ms is None:
        return []
    check_type("timestamps_ms", timestamps_ms, Iterable, "a list of times")
    times = [record_time(time, "timestamps_ms") for time in timestamps_ms]
    if len(times) != record_count or NO_TIME in times:
        problem = f"must have a time for each of the {record_count} records, or be None"
        raise InvalidRequest("timestamps_ms", problem)
    return times


def _keys_of(records: Sequence[bytes | NewRecord]) -> Iterator[bytes | None]:
    for record in records:
        if isinstance(record, NewRecord) and record.key is not None:
            yield key_of(record.key)
