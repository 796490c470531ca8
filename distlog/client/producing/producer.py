"""A producer writes records to one topic, in pipelined batches.

The log gets each record exactly once, and in order within each partition.

    produce -> the Sender of the partition's shard -> that shard's leader -> the futures

One task runs as long as the producer.  Each shard of the topic has a sender with a window and a
stream of its own, so a shard that is down holds up only the records for its partitions.
After a final refusal, or `delivery_timeout_s` without progress on any shard, the producer stops for
good, because it must not write a record behind a missing one.

The cluster forgets a producer that was idle for a week, and the sequences of a deleted topic.
The producer then continues with a new identity, unless the log may hold an unacknowledged record.
It does the same if the topic was created again on other shards.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Generator, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self

from distlog.api.log.v1 import log_pb2
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.client.arguments import Duration, Instant, check_type, key_of, record_time, several
from distlog.client.delays import delayed
from distlog.client.forks import FORKS
from distlog.client.producing.opening import admit, open_for_topic
from distlog.client.producing.partitioning import Turns
from distlog.client.producing.sender import Sender, deliver_all
from distlog.client.producing.window import BATCH_SIZE_MAX, BatchLimits, PendingBlock, Window
from distlog.client.records import (
    NULLABLE,
    PLAIN,
    STRUCTURED,
    checked,
    encoded,
    form_of,
    stored_form,
    structured,
)
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.placement import placement_of
from distlog.client.transport.routing import Routing
from distlog.client.values import DEFAULT_TOPIC, GivenHeaders, NewRecord, offset_in
from distlog.errors import (
    ClientForked,
    DistlogError,
    InvalidRequest,
    OutcomeUnknown,
    OutOfSequence,
    Overloaded,
    PartitionCountChanged,
    PartitionNotFound,
    ProducerStopped,
    ProducerUnknown,
    RecordTooLarge,
    WrongShard,
)
from distlog.records.block import PREFIX_SIZE, Block
from distlog.records.kafka.packing import NO_TIME
from distlog.records.partitions import partition_of_key
from distlog.records.producer_ids import home_of

logger = logging.getLogger("distlog.client.producer")

# How long a node may leave a block unanswered before the producer opens another stream.
RESPONSE_TIMEOUT_S = 5.0
# The node refuses the record itself, so no earlier attempt can have written it.
NEVER_WRITTEN = (InvalidRequest, RecordTooLarge)


class Producer:
    """Writes many records to one topic.  Returned by `Client.producer`.

    As an async context manager, it waits for all acknowledgements on a normal exit.

    Attributes:
        topic (str): The name of the topic.
        producer_id (int): The id that the cluster gave the producer.
        epoch (int): Grows each time that the id is opened again.
        failure (DistlogError | None): The error that stopped the producer; None while it runs.
        in_doubt_count (int): Unacknowledged records that the log may hold; set when the producer
            stops.
        duplicate_count (int): Records that were sent again, and that the cluster recognised as
            already written.
        first_offset (int | None): The offset of the first acknowledged record; None before there is
            one.
        last_offset (int | None): The offset of the last acknowledged record; None before there is
            one.
        is_closed (bool): Whether the program closed the producer.
    """

    def __init__(
        self,
        routing: Routing,
        topic: str,
        producer_id: int,
        epoch: int,
        *,
        delivery_timeout_s: float,
        answer_timeout_s: float = RESPONSE_TIMEOUT_S,
        linger_s: float = 0.0,
        limits: BatchLimits | None = None,
        tracer: Tracer = NO_TRACER,
        partition: int | None = None,
        shards: Sequence[int] = (0,),
        pack: Callable[[Block], Block] = lambda block: block,
        rate_max: int = 0,
    ) -> None:
        """Start the producer's task.  `Client.open_producer` explains the other arguments.

        Args:
            partition: The partition of all records; None to choose it for each record.
            shards: The shard of each partition of the topic.
            pack: Compresses a block.
            rate_max: The client's quota in bytes per second; 0 if it has none.
        """
        self.topic = topic
        self.producer_id = producer_id
        self.epoch = epoch
        self.failure: DistlogError | None = None
        # Whether the failure was raised to the program.
        self.is_failure_told = False
        self.in_doubt_count = 0
        # See `complete_count`; None while the producer runs.
        self._complete_count: int | None = None
        self.duplicate_count = 0
        self._routing = routing
        self._delivery_timeout_s = delivery_timeout_s
        self._response_timeout_s = min(answer_timeout_s, delivery_timeout_s)
        self._limits = limits or BatchLimits()
        self._loop = asyncio.get_running_loop()
        self.first_offset: int | None = None
        self.last_offset: int | None = None
        self.is_closed = False
        # Set while all records are acknowledged.
        self._idle = asyncio.Event()
        self._idle.set()
        self._new_window = partial(
            Window, topic, 0, 0, self._limits, tracer, pack, rate_max, now=self._loop.time
        )
        self._linger_s = linger_s
        # By shard.  A sender stays when the topic leaves its shard, for its count of records.
        self._senders: dict[int, Sender] = {}
        # Their windows.  Other threads read this list.
        self._windows: list[Window] = []
        # The sender of each partition.  Invariant: it has `_partition_count` items, and only grows.
        self._sender_of: list[Sender] = []
        # The sender of all partitions; None if they are on several shards.
        self._only: Sender | None = None
        self._partition = partition
        self._partition_count = 0
        self._add_partitions(shards)
        self._turns = Turns()
        self._has_nulls = False
        # `acknowledged_count` at the last change of identity; None before the first change.
        self._identity_renewed_at: int | None = None
        self._task = asyncio.create_task(self._run(), name=f"producer {producer_id}")
        self._task.add_done_callback(self._ended)
        FORKS.opened(self)

    @property
    def acknowledged_count(self) -> int:
        """How many records are acknowledged.

        In each partition, these are the producer's first records, without a gap.
        """
        count = 0
        for window in self._windows:
            count += window.acknowledged_count
        return count

    @property
    def complete_count(self) -> int:
        """How many records from the first one on are acknowledged without a gap.

        The count is exact only once the producer has stopped.  With several partitions, later
        records may be acknowledged too.
        """
        return self.acknowledged_count if self._complete_count is None else self._complete_count

    @property
    def is_spread(self) -> bool:
        """Whether the producer's records may go to several partitions."""
        return self._partition is None and self._partition_count > 1

    # --- What the caller does ---

    async def produce(
        self,
        value: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = (),
        partition: int | None = None,
        timestamp_ms: Instant | None = None,
        delay_s: Duration | None = None,
        deliver_at_ms: Instant | None = None,
    ) -> asyncio.Future[int]:
        """Take a record.  Waits only while the memory is full.

        The records of a partition keep the order of the calls.  You need not wait for the future:
        `flush` and `close` raise the first failure too.

        Args:
            value: The record's value.  None, with a key, writes a tombstone.
            key: The record's key.
            headers: The record's headers.
            partition: By default the key chooses the partition, and a record without a key goes to
                any.  `partition_of(offset)` returns the chosen partition.
            timestamp_ms: The record's time; by default the leader's time.
            delay_s: See `Client.produce`.
            deliver_at_ms: See `Client.produce`.

        Returns:
            A future of the record's offset.  It raises `OutcomeUnknown` if the log may hold the
            record, and another error if it does not.

        Raises:
            ProducerStopped: The producer has failed, or is closed.
            PartitionNotFound: The topic has no such partition.
        """
        if delay_s is not None or deliver_at_ms is not None:
            headers = delayed(headers, delay_s, deliver_at_ms)
        sender = self._only
        if sender is None:
            may_move = key is None and partition is None
            partition = self._choose(key_of(key), partition)
            if may_move and self._sender_of[partition].window.is_full:
                partition = await self._find_room(partition)
            sender = self._sender_of[partition]
        if sender.window.is_full:
            await self._wait_for_room(sender)
        elif sender.window.next_sequence != sender.noticed_sequence:
            await sender.let_send()
        return self._take(value, key, headers, partition, timestamp_ms)

    def produce_nowait(
        self,
        value: bytes | None,
        *,
        key: bytes | None = None,
        headers: GivenHeaders = (),
        partition: int | None = None,
        timestamp_ms: Instant | None = None,
        delay_s: Duration | None = None,
        deliver_at_ms: Instant | None = None,
    ) -> asyncio.Future[int]:
        """Take a record like `produce`, but never wait.

        Args:
            value: The record's value.  None, with a key, writes a tombstone.
            key: The record's key.
            headers: The record's headers.
            partition: By default the key chooses the partition, and a record without a key goes to
                any.  `partition_of(offset)` returns the chosen partition.
            timestamp_ms: The record's time; by default the leader's time.
            delay_s: See `Client.produce`.
            deliver_at_ms: See `Client.produce`.

        Returns:
            A future of the record's offset, as for `produce`.

        Raises:
            Overloaded: The memory is full.  The record was not taken.
            ProducerStopped: The producer has failed, or is closed.
            PartitionNotFound: The topic has no such partition.
        """
        if delay_s is not None or deliver_at_ms is not None:
            headers = delayed(headers, delay_s, deliver_at_ms)
        sender = self._only
        if sender is None:
            partition = self._choose(key_of(key), partition)
            sender = self._sender_of[partition]
        if sender.window.has_no_memory:
            self.check_working()
            raise Overloaded(
                queue="bytes of this producer that are not acknowledged",
                limit=self._limits.memory_size_max,
            )
        return self._take(value, key, headers, partition, timestamp_ms)

    async def produce_many(self, values: Iterable[bytes]) -> None:
        """Take records without keys and headers, in order.  Waits while the memory is full.

        This is the fastest method, because it returns no offsets.  `flush` and `close` return when
        the log holds all records, or raise the failure.  `acknowledged_count` shows the progress.

        Args:
            values: The value of each record.

        Raises:
            ProducerStopped: The producer has failed, or is closed.  Closing still sends the records
                that were already taken.
        """
        self.check_working()
        for value in several("values", values):
            # Saves a call for each record of a topic with one partition: there may be a million in
            # a second.
            partition = 0 if self._partition_count == 1 else self._choose(None, None)
            sender = self._sender_of[partition]
            if sender.window.is_full:
                partition = await self._find_room(partition)
                self.check_working()
            elif sender.window.next_sequence != sender.noticed_sequence:
                await sender.let_send()
                self.check_working()
            # The topic may have been created again on another shard during the wait.
            sender = self._sender_of[partition]
            window = sender.window
            record = value
            form = PLAIN
            if type(value) is not bytes:
                # Checked first, so that an invalid value changes no state.
                (record,), form = stored_form((value,))
            if window.record_count == window.acknowledged_count:
                sender.begin()
            if window.add(record, form, None, partition):
                sender.begin_block()

    async def produce_batch(
        self,
        records: Sequence[bytes | NewRecord],
        *,
        partition: int | None = None,
        timestamps_ms: Sequence[Instant] | None = None,
    ) -> asyncio.Future[range]:
        """Take records as one batch: the log gets all of them, with consecutive offsets, or none.

        Waits only while the memory is full.

        Args:
            records: Values, or records with keys and headers.
            partition: By default the keys choose the partition, and records without keys go to any.
            timestamps_ms: The time of each record; by default the leader's time.

        Returns:
            A future of the offsets.  It raises the same errors as the future of `produce`.

        Raises:
            InvalidRequest: There are no records, or their keys belong to different partitions, or
                several records have more than 4 MiB in total, counting 8 extra bytes for each.
            ProducerStopped: The producer has failed, or is closed.
            PartitionNotFound: The topic has no such partition.
        """
        records = tuple(several("records", records))
        times = []
        if timestamps_ms is not None:
            check_type("timestamps_ms", timestamps_ms, Iterable, "a list of times")
            times = [record_time(each, "timestamps_ms") for each in timestamps_ms]
        if timestamps_ms is not None and (len(times) != len(records) or NO_TIME in times):
            problem = f"must have a time for each of the {len(records)} records, or be None"
            raise InvalidRequest("timestamps_ms", problem)
        values, form = stored_form(records, times)
        size = sum(map(len, values)) + PREFIX_SIZE * len(values)
        if not values or (size > BATCH_SIZE_MAX and len(values) > 1):
            problem = (
                f"{len(values)} records of {size} bytes: a batch is one record or more, and at "
                f"most {BATCH_SIZE_MAX} bytes"
            )
            raise InvalidRequest("records", problem)
        is_named = partition is not None
        if self._partition_count > 1 or partition:
            partition = self._choose_for_all(records, partition)
        partition = partition or 0
        if self._sender_of[partition].window.is_full:
            if is_named or _keys_of(records):
                await self._wait_for_room(self._sender_of[partition])
            else:
                partition = await self._find_room(partition)
        self.check_working()
        sender = self._sender_of[partition]
        if not len(sender.window):
            sender.begin()
        offsets: asyncio.Future[range] = self._loop.create_future()
        sender.window.add_batch(values, form, offsets, partition)
        sender.begin_block()
        return offsets

    async def flush(self) -> None:
        """Wait until all records are acknowledged.

        Raises:
            OutcomeUnknown: The producer has stopped, and the log may hold unacknowledged records.
            DistlogError: Another error stopped the producer, such as `TopicNotFound`,
                `RecordTooLarge` or `ProducerFenced`.
        """
        for sender in self._senders.values():
            sender.end_linger()
        await self._idle.wait()
        if self.failure is not None:
            self.is_failure_told = True
            raise self.failure

    async def close(self) -> None:
        """Flush, then stop.

        Raises:
            DistlogError: The error that stopped the producer; see `flush`.
        """
        self.is_closed = True
        try:
            await self.flush()
        finally:
            await self.abort()

    async def abort(self) -> None:
        """Stop at once.  The log may or may not hold the unacknowledged records."""
        FORKS.closed(self)
        self.is_closed = True
        for sender in self._senders.values():
            sender.stop_linger()
        self._task.cancel()
        await asyncio.wait([self._task])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await (self.close() if is_orderly(kind) else self.give_up())

    async def give_up(self, untaken_count: int = 0) -> None:
        """Stop at once after an exception in the program, and log how many records may be lost.

        Args:
            untaken_count: Further records that still wait in a SyncProducer.
        """
        count = sum(map(len, self._windows)) + untaken_count
        if count and self.failure is None and not self.is_closed:
            logger.warning(
                "an exception or a signal stopped a producer, so its last records may be lost: "
                "call flush() first if they matter topic=%s acknowledged=%d unacknowledged=%d",
                self.topic or DEFAULT_TOPIC,
                self.acknowledged_count,
                count,
            )
        await self.abort()

    async def _wait_for_room(self, sender: Sender) -> None:
        while sender.window.is_full and self.failure is None:
            if self._only is None and sender.seems_down and not sender.window.has_no_memory:
                # The caller's next records may be for other shards.
                return
            await sender.wait_for_change()

    async def _find_room(self, partition: int) -> int:
        """Wait for room for records without a key; return another partition if this one is down.

        A busy producer fills the window of a shard long before it notices that the shard is down.
        """
        while (sender := self._sender_of[partition]).window.is_full and self.failure is None:
            other = self._choose(None, None) if sender.seems_down else partition
            if other == partition or self._sender_of[other].seems_down:
                await sender.wait_for_change()
            else:
                partition = other
        return partition

    def _choose(self, key: bytes | None, partition: int | None) -> int:
        """Return the partition of a record.  `partition` is the caller's choice, or None."""
        partition = self._partition if partition is None else partition
        if partition is not None:
            try:
                if not 0 <= partition < self._partition_count:
                    raise PartitionNotFound(self.topic or DEFAULT_TOPIC, partition)
            except TypeError:
                raise TypeError(f"partition must be a whole number, not {partition!r}") from None
            if self._partition not in (None, partition):
                problem = f"this producer writes to partition {self._partition}"
                raise InvalidRequest("partition", problem)
            return partition
        if key is not None:
            return partition_of_key(key, self._partition_count)
        if self._only is None:
            return self._choose_available()
        open_count = self._only.window.open_count
        return self._turns.choose(self.producer_id, self._partition_count, open_count)

    def _choose_available(self) -> int:
        """Return the partition of a record without a key, skipping the shards that seem down."""
        open_count = 0
        for window in self._windows:
            open_count += window.open_count
        for _ in self._sender_of:
            partition = self._turns.choose(self.producer_id, self._partition_count, open_count)
            if not self._sender_of[partition].seems_down:
                break
            if all(sender.seems_down for sender in self._senders.values()):
                break
            # Without open blocks, the turn ends at once.
            open_count = 0
        return partition

    def _choose_for_all(self, records: Sequence[bytes | NewRecord], partition: int | None) -> int:
        """Return the common partition of the records, or raise InvalidRequest."""
        partitions = {self._choose(key, partition) for key in _keys_of(records)}
        if len(partitions) > 1:
            problem = (
                "their keys belong to several partitions: name one, or produce them by themselves"
            )
            raise InvalidRequest("records", problem)
        return partitions.pop() if partitions else self._choose(None, partition)

    def _take(
        self,
        value: bytes | None,
        key: bytes | None,
        headers: GivenHeaders,
        partition: int | None,
        timestamp_ms: Instant | None,
    ) -> asyncio.Future[int]:
        if self.failure is not None or self.is_closed:
            self.check_working()
        if key is not None:
            key = key_of(key)
        if partition is not None or self._partition_count > 1:
            partition = self._choose(key, partition)
        sender = self._only or self._sender_of[partition or 0]
        window = sender.window
        # Ordinary values may join an open block that has tombstones.
        # Otherwise each change between values and tombstones would cut a block.
        is_joining = self._has_nulls and window.open_form(partition or 0) == NULLABLE
        if type(value) is bytes and not headers and timestamp_ms is None and not is_joining:
            # The usual records skip the general checks: there may be half a million in a second.
            if key is None:
                record = value
                form = PLAIN
            else:
                record = structured(value, key, ())
                form = STRUCTURED
        else:
            given = checked(value, key, headers)
            timestamp_ms = record_time(timestamp_ms)
            form = form_of(given, timestamp_ms)
            if is_joining and timestamp_ms == NO_TIME:
                form = NULLABLE
            self._has_nulls = self._has_nulls or form == NULLABLE
            record = encoded(given, form, timestamp_ms)
        if window.record_count == window.acknowledged_count:
            sender.begin()
        offset: asyncio.Future[int] = self._loop.create_future()
        if window.add(record, form, offset, partition or 0):
            sender.begin_block()
        return offset

    def check_working(self) -> None:
        """Check that the producer takes records.

        Raises:
            ProducerStopped: The producer has failed, or is closed.
            ClientForked: This is a forked child process.
        """
        if self.failure is not None:
            self.is_failure_told = True
            if isinstance(self.failure, ClientForked):
                raise self.failure
            if isinstance(self.failure, ProducerStopped):
                raise ProducerStopped(cause=self.failure.cause)
            raise ProducerStopped(cause=str(self.failure))
        if self.is_closed:
            raise ProducerStopped(cause="it is closed")

    def forked(self) -> None:
        """Refuse records in a forked child process: it has no task that sends them."""
        self.failure = ClientForked()
        self._idle = asyncio.Event()
        self._idle.set()

    # --- The task ---

    async def _run(self) -> None:
        while self.failure is None:
            senders = list(dict.fromkeys(self._sender_of))
            ended, error = await deliver_all(senders, self._patience_s)
            if isinstance(error, PartitionCountChanged):
                await self._find_new_partitions()
            elif self._may_renew_identity(error):
                try:
                    await self._renew_identity(error)
                except DistlogError as failure:
                    self._stop(failure)
            else:
                self._stop(error, ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Fail all unacknowledged records if the task ended unexpectedly."""
        if self.failure is not None:
            return
        for window in self._windows:
            window.restart(may_be_written=True)
        if not task.cancelled():
            logger.error(
                "the producer failed because of a bug in distlog: please report it",
                exc_info=task.exception(),
            )
            self._stop(OutcomeUnknown(cause=f"the producer failed: {task.exception()!r}"))
        elif self.is_closed:
            if any(self._windows):
                self._stop(ProducerStopped(cause="it was closed"))
        else:
            # Some frameworks cancel all tasks when they stop.
            # A new task would outlive the event loop.
            if any(self._windows):
                logger.warning(
                    "the event loop ended before all records were acknowledged: close the "
                    "producer or its client first topic=%s acknowledged=%d",
                    self.topic or DEFAULT_TOPIC,
                    self.acknowledged_count,
                )
            problem = (
                "somebody cancelled its task, perhaps with all tasks of the event loop: open "
                "another producer"
            )
            self._stop(ProducerStopped(cause=problem))

    def _acknowledged(self, response: log_pb2.ProduceBatchResponse) -> None:
        """Count a written block.  Raises PartitionCountChanged if new partitions need a lookup."""
        offset_type = offset_in(response.partition)
        if self.first_offset is None:
            self.first_offset = offset_type(response.base_offset)
        self.last_offset = offset_type(response.base_offset + response.record_count - 1)
        if response.duplicate:
            self.duplicate_count += response.record_count
        if not any(self._windows):
            self._idle.set()
        elif self._only is None:
            # A sender that gave up its shard would stop the working shards too.
            now = self._loop.time()
            for sender in self._senders.values():
                sender.progress_at = now
        # New records may go to added partitions.
        if response.partition_count > self._partition_count and self._partition is None:
            if response.has_shards:
                raise PartitionCountChanged(self.topic, response.partition_count)
            self._add_partitions((0,) * response.partition_count)

    def _add_partitions(self, shards: Sequence[int]) -> None:
        """Give each new partition the sender of its shard.  `shards` covers all partitions."""
        for shard in shards[len(self._sender_of) :]:
            if shard not in self._senders:
                self._add_sender(shard)
            self._sender_of.append(self._senders[shard])
        self._partition_count = len(self._sender_of)
        self._only = self._sender_of[0] if len(set(self._sender_of)) == 1 else None

    def _add_sender(self, shard: int) -> None:
        sender = Sender(
            self._routing.of_shard(shard),
            self._new_window(),
            topic=self.topic,
            delivery_timeout_s=self._delivery_timeout_s,
            response_timeout_s=self._response_timeout_s,
            linger_s=self._linger_s,
            idle=self._idle,
            on_acknowledged=self._acknowledged,
        )
        sender.use_identity(self.producer_id, self.epoch)
        self._senders[shard] = sender
        self._windows.append(sender.window)
        for window in self._windows:
            window.others = [each for each in self._windows if each is not window]

    async def _find_new_partitions(self) -> None:
        # After a failure, the next acknowledgement reports the new partitions again.
        with contextlib.suppress(DistlogError):
            deadline = Deadline(self._response_timeout_s)
            found = await placement_of(self._routing, self.topic, deadline, age_max_s=0)
            self._add_partitions(found.shards)

    def _patience_s(self, error: DistlogError) -> float:
        """Return how long to wait for the answers of other shards after one sender's error."""
        if isinstance(error, PartitionCountChanged):
            return 0.0
        return self._delivery_timeout_s if _is_forgotten(error) else self._response_timeout_s

    def _may_renew_identity(self, error: DistlogError) -> bool:
        """Return whether the cluster has forgotten this producer, and a new identity is safe."""
        has_progressed = self._identity_renewed_at != self.acknowledged_count
        is_in_doubt = any(window.is_in_doubt for window in self._windows)
        return _is_forgotten(error) and has_progressed and not is_in_doubt

    async def _renew_identity(self, error: DistlogError) -> None:
        """Take a new identity.  Raises the error if the cluster assigns none."""
        routing = self._routing
        deadline = Deadline(self._delivery_timeout_s)
        # Keeps the id if the cluster still knows it, so that opening the id elsewhere still fences
        # this producer.
        known_id = 0 if isinstance(error, ProducerUnknown) else self.producer_id
        if known_id and (isinstance(error, WrongShard) or routing.shards.by_number):
            # The refusing shard may not know that this producer is fenced.  It must not take the id
            # back from its successor.
            await admit(routing.of_shard(home_of(known_id)), known_id, self.epoch, deadline)
        identity, shards = await open_for_topic(
            routing, self.topic, self._partition, known_id, deadline
        )
        self.producer_id = identity.producer_id
        self.epoch = identity.epoch
        self._move_blocks(shards)
        self._identity_renewed_at = self.acknowledged_count
        logger.info(
            "the cluster had forgotten this producer, which goes on with another identity: no "
            "record is lost or doubled topic=%s because=%s",
            self.topic or DEFAULT_TOPIC,
            error,
        )

    def _move_blocks(self, shards: Sequence[int]) -> None:
        """Give each block to the sender of its partition's present shard, with the new identity."""
        blocks = [block for window in self._windows for block in window.take_all()]
        # If the topic has fewer partitions now, any shard refuses the blocks for the missing ones.
        missing = [shards[0] for _ in range(len(shards), self._partition_count)]
        self._sender_of.clear()
        self._add_partitions([*shards, *missing])
        for block in blocks:
            self._sender_of[block.partition].window.adopt(block)
        for sender in self._senders.values():
            sender.use_identity(self.producer_id, self.epoch)

    def _stop(self, error: DistlogError, failed: Sender | None = None) -> None:
        """Fail all unacknowledged records, and refuse new ones.

        Args:
            failed: The sender that got the error; None if the error concerns all senders.
        """
        self.failure = error
        self._complete_count = self.acknowledged_count
        for sender in self._senders.values():
            sender.stop_linger()
            blocks = sender.window.take_all()
            for block in blocks:
                self._complete_count = min(self._complete_count, block.number)
            self._fail_blocks(blocks, error, is_own=failed in (None, sender))
            sender.changed.set()
        self._idle.set()

    def _fail_blocks(
        self, blocks: Sequence[PendingBlock], error: DistlogError, *, is_own: bool
    ) -> None:
        """Fail the blocks of one shard.  `is_own` tells whether the error came from that shard."""
        # An earlier leader with another clock may have accepted a time that this leader refuses.
        is_about_time = isinstance(error, InvalidRequest) and error.field == "timestamp_ms"
        is_never_written = is_own and isinstance(error, NEVER_WRITTEN) and not is_about_time
        for index, block in enumerate(blocks):
            is_refused = is_never_written and block.partition == blocks[0].partition
            if block.may_be_written and not is_refused:
                self.in_doubt_count += block.record_count
                outcome: DistlogError = OutcomeUnknown(cause=str(error))
            else:
                outcome = error if is_own and index == 0 else ProducerStopped(cause=str(error))
            if block.span is not None:
                block.span.end(outcome.reason)
            for future in block.futures():
                if not future.done():
                    future.set_exception(outcome)
                    # Marks the exception as retrieved: `flush` and `close` raise the failure
                    # anyway.
                    future.exception()


def _keys_of(records: Sequence[bytes | NewRecord]) -> set[bytes | None]:
    return {key_of(each.key) for each in records if isinstance(each, NewRecord)} - {None}


def _is_forgotten(error: DistlogError) -> bool:
    """Return whether the cluster has forgotten the producer, or its sequences."""
    # The cluster expects the first block again if the topic was deleted and created again.
    is_topic_new = isinstance(error, OutOfSequence) and error.expected == 0 and error.actual > 0
    return is_topic_new or isinstance(error, ProducerUnknown | WrongShard)


class ProducerOpening:
    """Returned by `Client.producer`.  `async with` and `await` both give an open `Producer`."""

    def __init__(self, open_producer: Callable[[], Awaitable[Producer]]) -> None:
        self._open_producer = open_producer
        self._producer: Producer | None = None

    async def __aenter__(self) -> Producer:
        if self._producer is None:
            self._producer = await self._open_producer()
        return self._producer

    def __await__(self) -> Generator[Any, None, Producer]:
        return self.__aenter__().__await__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._producer is not None, "`async with` has opened it"
        await self._producer.__aexit__(kind, error, trace)


def is_orderly(kind: type[BaseException] | None) -> bool:
    """Return whether a `with` block ends on purpose.

    It does so without an exception, by `sys.exit`, or in a generator that is closed.
    """
    return kind is None or issubclass(kind, SystemExit | GeneratorExit)
