"""Proposes the outcomes of a queue's records, and writes their dead letters."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

from distlog.base.concurrency import shielded
from distlog.base.tasks import log_failure, refusal_for
from distlog.base.throttle import Throttle
from distlog.cluster.queues.dead_letter_targets import DeadLetterTargets
from distlog.cluster.queues.dispatch import ONLY_FOR, Dispatcher
from distlog.cluster.queues.last_errors import REASON_LENGTH_MAX, LastErrors
from distlog.cluster.queues.record_cache import RecordCache
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError
from distlog.records.block import Block
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.encoding import encode_batch, encode_fields, encode_placed
from distlog.state.commands import Command, SettleRecords, WriteDeadLetter
from distlog.state.queues.rows import Row, Status
from distlog.state.queues.settings import QueueSettings
from distlog.state.topics import Partition

logger = logging.getLogger("distlog.consensus.queues")

DEAD_LETTER_HEADER = "__dlq.errors."
# The reason for a dead letter that is written in a later attempt, if this leader does not have the
# original reason.
REASON_LOST = "The record was rejected, or has reached its delivery limit."
# The pause before a record is looked at again, after its outcome was refused.
REFUSED_PAUSE_MS = 1000
# The same pause after the record's dead letter was refused.
DEAD_LETTER_PAUSE_MS = 5000
# How many rows of outcomes one command has.
ROW_COUNT_MAX = 10_000
# How many dead letters are under way at the same time.  They share the rounds of Raft.
DEAD_LETTER_COUNT_MAX = 128
# How many of these are large, or may be because their record is not read yet.
LARGE_LETTER_COUNT_MAX = 16
LARGE_LETTER_SIZE_MIN = 16 << 10
# Neighbours often fail together, and each read unpacks a whole batch.
READ_AHEAD_COUNT = 200
WARN_INTERVAL_S = 60.0


class Settling:
    """The outcomes that are on their way to the replicated state."""

    def __init__(
        self,
        attachment: Attachment,
        writes: Writes,
        records: RecordCache,
        targets: DeadLetterTargets,
        clock: LeaderClock,
        changed: Callable[[Dispatcher], None],
    ) -> None:
        """Begin without outcomes.

        Args:
            changed(dispatcher): Called when records of the dispatcher may have become available.
        """
        self._attachment = attachment
        self._writes = writes
        self._records = records
        self._targets = targets
        self._clock = clock
        self._changed = changed
        self._throttle = Throttle(WARN_INTERVAL_S)
        self._tasks = attachment.term_tasks.child(_log_bug)
        self._room = asyncio.Semaphore(DEAD_LETTER_COUNT_MAX)
        self._large_room = asyncio.Semaphore(LARGE_LETTER_COUNT_MAX)
        # Dead letters read their records in turns.  Otherwise all would miss the cache together.
        self._read_turn = asyncio.Lock()
        self.errors = LastErrors()
        # By queue: why its last dead letter could not be written.
        self.problems: dict[str, str] = {}
        # Since the node started: "accepted", "retried", "lock_lost", "dead_letter",
        # "dead_letter_failed", "discarded", "cancelled" and "lost".
        self.counts: Counter[str] = Counter()

    def stop(self) -> None:
        self.errors.clear()
        self.problems.clear()

    def accept(self, dispatcher: Dispatcher, offsets: Sequence[int]) -> list[asyncio.Future[Any]]:
        """Finish records, as `store` does.

        Consecutive offsets share one row from the start, because most outcomes take this path.
        """
        self.counts["accepted"] += len(offsets)
        found = set(offsets)
        firsts = sorted([each for each in found if each - 1 not in found])
        ends = sorted([each + 1 for each in found if each + 1 not in found])
        runs = zip(firsts, ends, strict=True)
        return self.store(dispatcher, [Row(*each, status=Status.FINISHED) for each in runs])

    def cancel(self, dispatcher: Dispatcher, rows: Sequence[Row]) -> list[asyncio.Future[Any]]:
        """Finish single records that no worker has accepted, as `store` does."""
        self.counts["cancelled"] += len(rows)
        for row in rows:
            self.errors.drop(dispatcher, row.first)
        finished = [Row(row.first, row.end, status=Status.FINISHED) for row in rows]
        return self.store(dispatcher, finished)

    def store(self, dispatcher: Dispatcher, rows: Sequence[Row]) -> list[asyncio.Future[Any]]:
        """Propose the outcomes of records.

        No member gets these records until the returned futures are done.
        """
        futures = []
        for first in range(0, len(rows), ROW_COUNT_MAX):
            part = rows[first : first + ROW_COUNT_MAX]
            dispatcher.settling.update(_offsets(part))
            future = self.propose_rows(
                dispatcher.queue, dispatcher.partition, dispatcher.position.version, part
            )
            future.add_done_callback(partial(self._stored, dispatcher, part))
            futures.append(future)
        return futures

    def _stored(
        self, dispatcher: Dispatcher, rows: Sequence[Row], done: asyncio.Future[Any]
    ) -> None:
        is_refused = done.cancelled() or done.exception() is not None
        pause_ms = self._clock.wall_ms() + REFUSED_PAUSE_MS
        _end_settling(dispatcher, _offsets(rows))
        unfinished = [row for row in rows if is_refused or row.status != Status.FINISHED]
        for row in _merged(unfinished):
            if is_refused:
                dispatcher.schedule(max(row.due_ms, pause_ms), row.first, row.end)
            else:
                dispatcher.schedule_row(row)
        self.offer_next(dispatcher, rows)

    def offer_next(self, dispatcher: Dispatcher, rows: Sequence[Row]) -> None:
        """Offer the records that have become available, now that these rows have an answer."""
        if dispatcher.lines is not None:
            now_ms = self._clock.wall_ms()
            for row in rows:
                dispatcher.unblock(row.first, row.end, now_ms)
        self._changed(dispatcher)

    def store_findings(self, dispatcher: Dispatcher, settings: QueueSettings) -> None:
        """Propose the changes and the dead letters that `Dispatcher.fill` has found."""
        changes = _merged(dispatcher.changes)
        failed = dispatcher.failed
        dispatcher.changes = []
        dispatcher.failed = []
        if changes:
            dispatcher.finding_count += len(changes)
            future = self.propose_rows(
                dispatcher.queue, dispatcher.partition, dispatcher.position.version, changes
            )
            future.add_done_callback(partial(self._findings_stored, dispatcher, changes))
        for row in failed:
            reason = self.errors.find(dispatcher, row.first) or REASON_LOST
            self.fail(dispatcher, settings, row, reason)
        if dispatcher.lost_count:
            self.report_loss(dispatcher.queue, dispatcher.partition, dispatcher.lost_count)
            dispatcher.lost_count = 0

    def _findings_stored(
        self, dispatcher: Dispatcher, changes: Sequence[Row], done: asyncio.Future[Any]
    ) -> None:
        dispatcher.finding_count -= len(changes)
        if done.exception() is None:
            for row in changes:
                if row.status != Status.FINISHED:
                    dispatcher.schedule_delay(row)
        else:
            at_ms = self._clock.wall_ms() + REFUSED_PAUSE_MS
            dispatcher.pause_fresh(at_ms)
            for row in _merged([Row(each.first, each.end) for each in changes]):
                dispatcher.schedule(at_ms, row.first, row.end)
        self.offer_next(dispatcher, changes)

    def propose_rows(
        self, queue: str, partition: Partition, version: int, rows: Sequence[Row]
    ) -> asyncio.Future[Any]:
        """Propose new states for disjoint ranges.  Nobody needs to await the future."""
        command = SettleRecords(queue, partition.partition_id, version, tuple(_merged(rows)))
        future = self._propose(command)
        # Retrieve any error, so that asyncio does not log it as unhandled.
        future.add_done_callback(lambda done: done.exception())
        return future

    def _propose(self, command: Command) -> asyncio.Future[Any]:
        try:
            return self._writes.propose_as_leader(command)
        except DistlogError as error:
            future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            future.set_exception(error)
            return future

    def report_loss(self, queue: str, partition: Partition, count: int) -> None:
        if partition.topic.settings.mirror_source:
            # The workers of a mirror topic's queue run at the source, whose trims it follows.
            return
        self.counts["lost"] += count
        if self._throttle.allows(self._clock.monotonic(), "lost"):
            logger.warning(
                "unfinished records of a queue were removed from their topic: lengthen its "
                "retention, or add workers group=%r topic=%s partition=%d offsets=%d",
                queue,
                *partition.name,
                count,
            )

    def report_early_retry(self, dispatcher: Dispatcher) -> None:
        if self._throttle.allows(self._clock.monotonic(), "early"):
            logger.warning(
                "a job is retried early, because its topic would delete it first: lengthen the "
                "retention, or give the queue a dead-letter topic group=%r topic=%s",
                dispatcher.queue,
                dispatcher.partition.name.topic,
            )

    # --- Dead letters ----------------------------------------------------------------------------

    def discard(self, dispatcher: Dispatcher, row: Row) -> Row:
        """Count a failed record that gets no dead letter, and return the row to store."""
        self.counts["discarded"] += 1
        self.errors.drop(dispatcher, row.first)
        return Row(row.first, row.end, status=Status.FINISHED)

    def fail(
        self,
        dispatcher: Dispatcher,
        settings: QueueSettings,
        row: Row,
        reason: str,
        *,
        is_final: bool = True,
    ) -> asyncio.Future[Any]:
        """End the deliveries of a record permanently.

        The future is done when the outcome is stored.  Nobody needs to await the future.

        Args:
            is_final: If the dead letter cannot be written, the record waits for it.  Otherwise the
                record then stays as it was, and the future has the error.
        """
        if settings.discards:
            (stored,) = self.store(dispatcher, [self.discard(dispatcher, row)])
            return stored
        dispatcher.settling[row.first] += 1
        dispatcher.failing_count += 1
        return self._tasks.start(
            self._fail(dispatcher, settings, row, reason[:REASON_LENGTH_MAX], is_final)
        )

    async def _fail(
        self, dispatcher: Dispatcher, settings: QueueSettings, row: Row, reason: str, is_final: bool
    ) -> None:
        queue = dispatcher.queue
        try:
            async with self._room:
                is_written = await self._write_dead_letter(dispatcher, settings, row, reason)
        except Exception as raised:
            # After a bug, too, the record must get another turn.
            error = refusal_for(raised, logger, f"{dispatcher.partition.partition_id}-{row.first}")
            if not is_final:
                # A take may have passed over the record meanwhile.
                dispatcher.schedule_row(row)
                raise error from None
            replica = self._attachment.attached
            if replica is not None and not dispatcher.is_current(replica.state_machine.queues):
                raise error from None
            target_name = settings.dead_letter_topic_of(dispatcher.partition.name.topic)
            self._dead_letter_failed(queue, target_name, error)
            self.errors.keep(dispatcher, row.first, reason)
            due_ms = self._clock.wall_ms() + DEAD_LETTER_PAUSE_MS
            (stored,) = self.store(dispatcher, [row._replace(due_ms=due_ms, status=Status.FAILED)])
            await shielded(stored)
        else:
            if is_written:
                self.counts["dead_letter"] += 1
            self.errors.drop(dispatcher, row.first)
            self.problems.pop(queue, None)
        finally:
            _end_settling(dispatcher, [row.first])
            dispatcher.failing_count -= 1
            self.offer_next(dispatcher, [row])

    async def _write_dead_letter(
        self, dispatcher: Dispatcher, settings: QueueSettings, row: Row, reason: str
    ) -> bool:
        async with self._large_room:
            command = await self._dead_letter(dispatcher, settings, row, reason)
            written = self._writes.propose_as_leader(command)
            if len(command.block.frames) >= LARGE_LETTER_SIZE_MIN:
                await written
        return bool(await written)

    async def _dead_letter(
        self, dispatcher: Dispatcher, settings: QueueSettings, row: Row, reason: str
    ) -> WriteDeadLetter:
        source = dispatcher.partition
        offset = row.first
        target_name = settings.dead_letter_topic_of(source.name.topic)
        target = await self._targets.target(source, target_name)
        found = await self._read_failed(dispatcher, offset, settings.reads_committed)
        record = found or KafkaRecord(offset, None, None, (), 0)
        facts = {
            "topic": source.name.topic,
            "partition": source.name.partition,
            "offset": offset,
            "group": dispatcher.queue,
            "delivery.count": row.delivery_count,
            "message": reason,
        }
        is_empty = record.key is None and record.value is None
        if settings.copies_records and found is not None and is_empty:
            # Otherwise the letter would look like one without a copy, and could not go back.
            facts["empty"] = "true"
        headers = own_headers(record)
        headers += [
            (DEAD_LETTER_HEADER + name, str(fact).encode(errors="replace"))
            for name, fact in facts.items()
        ]
        value = record.value if settings.copies_records else None
        key = record.key if settings.copies_records else None
        letter = encode_placed(0, encode_fields(value, key, headers))
        batch = encode_batch(letter, 1, 0, -1, self._clock.wall_ms())
        return WriteDeadLetter(
            dispatcher.queue,
            source.partition_id,
            dispatcher.position.version,
            offset,
            target.partition_id,
            Block.from_kafka(batch),
        )

    async def _read_failed(
        self, dispatcher: Dispatcher, offset: int, committed: bool
    ) -> KafkaRecord | None:
        """Return the record for a dead letter; None if it was trimmed or compacted away."""
        source = dispatcher.partition
        reader = dispatcher, "dead letters", committed
        # A download must not hold up the letters of other records.
        async with nullcontext() if source.is_remote(offset) else self._read_turn:
            if offset < source.start_offset:
                return None
            chunk = self._records.find(reader, offset)
            if chunk is None:
                chunk = await self._records.read(
                    source, offset, READ_AHEAD_COUNT, committed=committed, waits=True
                )
                self._records.keep(reader, chunk)
        return next(chunk.between(offset, offset + 1), None)

    def clear_problems(self) -> None:
        """Forget the problems of queues in which no record needs a dead letter any more.

        That can happen after a reset or a trim.
        """
        queues = self._attachment.state.queues.by_name
        if self._tasks:
            return
        for name in list(self.problems):
            positions = queues[name].positions.values() if name in queues else ()
            if not any((each.rows.array()["status"] == Status.FAILED).any() for each in positions):
                del self.problems[name]

    def _dead_letter_failed(self, queue: str, target_name: str, error: DistlogError) -> None:
        self.counts["dead_letter_failed"] += 1
        self.problems[queue] = str(error)
        if self._throttle.allows(self._clock.monotonic(), "dead letter"):
            logger.warning(
                "cannot write a dead letter, so its record stays unfinished: fix the reported "
                "problem group=%r topic=%s problem=%s",
                queue,
                target_name,
                error,
            )


def own_headers(record: KafkaRecord) -> list[tuple[str, bytes | None]]:
    """Return the headers of a record without those that queues have added."""
    return [
        (name, value)
        for name, value in record.headers
        if not name.startswith(DEAD_LETTER_HEADER) and name != ONLY_FOR
    ]


def _merged(rows: Sequence[Row]) -> list[Row]:
    """Sort the rows, and join neighbours in the same state."""
    merged: list[Row] = []
    for row in sorted(rows):
        if merged and merged[-1].end == row.first and merged[-1][2:] == row[2:]:
            merged[-1] = row.part(merged[-1].first, row.end)
        else:
            merged.append(row)
    return merged


def _offsets(rows: Sequence[Row]) -> list[int]:
    return [offset for row in rows for offset in range(row.first, row.end)]


def _end_settling(dispatcher: Dispatcher, offsets: Sequence[int]) -> None:
    for offset in offsets:
        count = dispatcher.settling.pop(offset)
        if count > 1:
            dispatcher.settling[offset] = count - 1


def _log_bug(error: BaseException) -> None:
    """Log a bug, because nobody needs to await a dead letter."""
    if not isinstance(error, DistlogError):
        log_failure(error)
