"""Puts a producer's records into its windows: chooses their partitions, and waits for room.

A record is refused if the topic lacks its partition, or if the record is too large.  The topic is
looked up first, because both may have changed.  The callers keep the records in order.
"""

from collections.abc import Sequence
from operator import itemgetter
from typing import Any

from distlog.client.arguments import Instant, key_of, whole_number
from distlog.client.producing.pages import Sink
from distlog.client.producing.partitioning import Turns
from distlog.client.producing.pipeline import FORM_SIZE_MAX, Pipeline
from distlog.client.producing.window import KEY, PARTITION, SERIAL, Item, Window
from distlog.client.records import NULLABLE, PLAIN, STRUCTURED, TIMED, as_nullable, simplest_form
from distlog.client.usual_records import usual_record
from distlog.client.values import DEFAULT_TOPIC, GivenHeaders
from distlog.errors import InvalidRequest, PartitionNotFound, RecordTooLarge
from distlog.records.partitions import partition_of_key, partitions_of_keys

# The fields of an `Item` from the stored record to the partition.
EncodedRecord = tuple[bytes, int, bool, bytes | None, int | None]


def encode(
    value: bytes | None,
    key: bytes | None,
    headers: GivenHeaders,
    partition: int | None,
    timestamp_ms: Instant | None,
) -> EncodedRecord:
    """Check and copy the arguments of `produce`.  Raises TypeError and InvalidRequest."""
    if key is not None and type(key) is not bytes:
        key = key_of(key)
    if partition is not None and type(partition) is not int:
        # Offsets are computed from this number, so it must not be one of NumPy's.
        partition = whole_number("partition", partition)
    if timestamp_ms is None and (record := usual_record(value, key, headers)) is not None:
        return record, PLAIN if record is value else STRUCTURED, True, key, partition
    record, form = simplest_form(value, key, headers, timestamp_ms)
    return record, form, form == TIMED or (form == NULLABLE and not headers), key, partition


class Accumulator:
    """Fills the windows of one pipeline."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._turns = Turns()
        # The highest form so far.  Only a record of a lower form can need a conversion.
        self._form_max = PLAIN

    async def prepare(self, encoded: EncodedRecord) -> int | None:
        """Wait until a record has room, or refuse it.  Return its partition, if that is chosen."""
        record, form, _, key, partition = encoded
        pipeline = self._pipeline
        if self.is_unknown(partition) or self._is_too_large(record, form):
            await pipeline.look_up()
            self._check_size(record, form)
        chosen_among = pipeline.partition_count
        chosen = None
        if (sender := pipeline.only) is None:
            chosen = self.choose(key, partition)
            if key is None and partition is None:
                chosen = await self.find_room(chosen)
            sender = pipeline.sender_of[chosen]
        while sender.window.is_full and pipeline.failure is None:
            if pipeline.only is None and sender.seems_down and not sender.window.has_no_memory:
                # The caller's next records may be for other shards.
                break
            await sender.wait_for_change()
        return chosen if chosen_among == pipeline.partition_count else None

    async def find_room(self, partition: int) -> int:
        """Wait for room for records without a key; return another partition if this one is down.

        A busy producer fills the window of a shard long before it notices that the shard is down.
        """
        pipeline = self._pipeline
        while (sender := pipeline.sender_of[partition]).window.is_full and pipeline.failure is None:
            other = self.choose(None, None) if sender.seems_down else partition
            if other == partition or pipeline.sender_of[other].seems_down:
                await sender.wait_for_change()
            else:
                partition = other
        return partition

    def add(
        self, encoded: EncodedRecord, sink: Sink | None, serial: int, chosen: int | None
    ) -> None:
        """Put a record into its window.  Raises PartitionNotFound and RecordTooLarge.

        Args:
            chosen: The result of `choose`, if the caller has it already.
        """
        record, form, _, key, partition = encoded
        pipeline = self._pipeline
        if partition is not None or (chosen is None and pipeline.partition_count > 1):
            chosen = self.choose(key, partition)
        chosen = chosen or 0
        sender = pipeline.only or pipeline.sender_of[chosen]
        window = sender.window
        # A record may take the form of the open block.  Otherwise each change would cut a block.
        # The values of `produce_many`, which have no sink, always keep their form.
        is_converted = False
        if form >= self._form_max:
            self._form_max = form
        elif form < NULLABLE and sink is not None:
            open_form = window.open_form(chosen)
            if open_form == NULLABLE:
                record = as_nullable(record, form, key)
                form = NULLABLE
            elif open_form == STRUCTURED and form == PLAIN:
                # Near the topic's limit, a value keeps its smaller form.
                is_converted = len(record) + FORM_SIZE_MAX <= pipeline.record_size_max
        if len(record) > pipeline.record_size_max:
            self._check_size(record, form)
        if window.record_count == window.acknowledged_count:
            sender.begin()
        if partition is not None:
            pipeline.named_serials.add(serial)
        if is_converted:
            has_work = window.add_converted(record, sink, chosen, serial)
        else:
            fails_alone = key is not None and not pipeline.stops_at_large_record
            has_work = window.add(record, form, sink, chosen, serial, fails_alone)
        if has_work:
            sender.begin_block()

    def add_burst(
        self, window: Window, items: Sequence[Item], partitions: list[int | None], start: int
    ) -> int:
        """Call `Window.add_burst` with the turns of the records without a key."""
        pipeline = self._pipeline
        count = pipeline.partition_count
        turns = self._turns.choices(pipeline.producer_id, count, window.open_count)
        return window.add_burst(items, partitions, start, pipeline.record_size_max, turns)

    # --- Refusals ---

    def may_write_to(self, partition: int) -> bool:
        """Tell whether `choose` would accept the partition that a caller has named."""
        pipeline = self._pipeline
        return 0 <= partition < pipeline.existing_count and pipeline.partition in (None, partition)

    def is_unknown(self, partition: int | None) -> bool:
        """Tell whether a partition could have been added since the last lookup."""
        if partition is None or self._pipeline.partition is not None:
            return False
        return partition >= self._pipeline.existing_count

    def _is_too_large(self, record: bytes, form: int) -> bool:
        """Tell whether a node would certainly refuse a stored record."""
        is_exact = form in (PLAIN, STRUCTURED) and not self._pipeline.is_compressed
        return len(record) > self._pipeline.record_size_max + (0 if is_exact else FORM_SIZE_MAX)

    def _check_size(self, record: bytes, form: int) -> None:
        if self._is_too_large(record, form):
            raise RecordTooLarge(len(record), self._pipeline.record_size_max)

    # --- Partitions ---

    def choose(self, key: bytes | None, partition: int | None) -> int:
        """Return the partition of a record.  `partition` is the caller's choice, or None."""
        pipeline = self._pipeline
        partition = pipeline.partition if partition is None else partition
        if partition is not None:
            if not 0 <= partition < pipeline.existing_count:
                raise PartitionNotFound(pipeline.topic or DEFAULT_TOPIC, partition)
            if pipeline.partition not in (None, partition):
                problem = f"this producer writes to partition {pipeline.partition}"
                raise InvalidRequest("partition", problem)
            return partition
        if key is not None:
            return partition_of_key(key, pipeline.partition_count)
        if pipeline.only is None:
            return self._choose_available()
        open_count = pipeline.only.window.open_count
        return self._turns.choose(pipeline.producer_id, pipeline.partition_count, open_count)

    def _choose_available(self) -> int:
        """Return the partition of a record without a key, skipping the shards that seem down."""
        pipeline = self._pipeline
        open_count = sum([window.open_count for window in pipeline.windows])
        for _ in pipeline.sender_of:
            chosen = self._turns.choose(pipeline.producer_id, pipeline.partition_count, open_count)
            if not pipeline.sender_of[chosen].seems_down:
                break
            if all(sender.seems_down for sender in pipeline.senders.values()):
                break
            # Without open blocks, the turn ends at once.
            open_count = 0
        return chosen

    def choose_all(self, items: Sequence[Item]) -> list[int | None]:
        """Return the partition of each item; None for one that may go to any."""
        pipeline = self._pipeline
        named: list[Any] = list(map(itemgetter(PARTITION), items))
        has_named = named.count(None) < len(items)
        if has_named:
            serials = [item[SERIAL] for item in items if item[PARTITION] is not None]
            pipeline.named_serials.update(serials)
        if not pipeline.is_spread:
            only = pipeline.partition or 0
            return [only if each is None else each for each in named]
        keys: list[Any] = list(map(itemgetter(KEY), items))
        if keys[0] is None and keys.count(None) == len(items):
            return named
        if not has_named and all(keys):
            return [*partitions_of_keys(keys, pipeline.partition_count)]
        indexes = [index for index, key in enumerate(keys) if key is not None]
        indexes = [index for index in indexes if named[index] is None]
        hashed = partitions_of_keys([keys[index] for index in indexes], pipeline.partition_count)
        for index, partition in zip(indexes, hashed, strict=True):
            named[index] = partition
        return named
