"""The side of a member that runs in the program's thread.  It takes no lock, and never waits.

A record counts as processed when the program asks for the next record.  Until then it is
"in progress".  Only this side, and `Fetcher.collect` while the program waits for it, advance
in the current batch.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass

from distlog.base.lazy_numpy import import_numpy_if_due
from distlog.client.batches import NO_RECORDS, Batch
from distlog.client.group_values import TopicPartition
from distlog.client.groups.progress import (
    ASSIGNED,
    CollectedRecords,
    HeldPartition,
    MemberProgress,
    MemberStatus,
)
from distlog.client.groups.results import GroupResults
from distlog.client.process.callback_thread import is_main_thread
from distlog.client.process.interruptions import last_uncaught
from distlog.client.process.loop_thread import call_soon
from distlog.client.values import Record
from distlog.errors import InvalidRequest

logger = logging.getLogger("distlog.client.group_session")


@dataclass(eq=False, repr=False)
class ProgramInputs:
    """Hands the arrived records to the program, and notes which of them are processed."""

    _status: MemberStatus
    _progress: MemberProgress
    _results: GroupResults

    @property
    def assignment(self) -> frozenset[TopicPartition]:
        partitions = tuple(self._progress.held.values())
        return frozenset(each.partition for each in partitions if not each.is_leaving)

    def mark_processed(self) -> None:
        """Mark the records in progress as processed."""
        self._status.request_count += 1
        if self._status.is_called_back:
            return
        collected = self._progress.collected
        if collected is not None and collected.is_returned:
            for held, start in collected.starts.items():
                self._results.end_input(held, start)
            self._progress.collected = None
        current = self._progress.current
        if collected is None and current is not None:
            if current.held.position != current.taken:
                self._results.end_input(current.held, current.held.position or 0)
            current.held.position = current.taken

    def stop(self) -> None:
        self._status.is_stopped = True
        if self._status.loop is not None:
            call_soon(self._status.loop, self._status.arrived.set)

    def begin_loop(self) -> None:
        """Rewind to the records that an earlier loop left in progress, by `break` or an error."""
        self._results.begin_loop()
        self._recall_interrupted_records()
        current = self._progress.current
        if current is None or not current.is_in_loop:
            return
        if current.held.position is None or current.held.position == current.taken:
            return
        current.records = NO_RECORDS
        current.taken = current.held.position
        logger.warning(
            "a new loop redelivers the record at which the previous loop stopped: if that record "
            "was processed, call commit() between the loops group=%r topic=%s partition=%d "
            "offset=%d",
            self._status.group,
            current.held.partition.topic,
            current.held.partition.partition,
            current.taken,
        )

    def take_record(self, is_in_loop: bool = False) -> Record | None:
        """Mark the records in progress as processed, and return the next record.

        Returns None if that record has not arrived: call `Fetcher.wait`.
        """
        # These lines run for every record, so without producers they call no function.
        status = self._status
        status.request_count += 1
        current = self._progress.current
        if self._progress.collected is not None or current is None:
            return None
        held = current.held
        backlog = self._results.backlog
        if backlog.producers and held.position != current.taken:
            self._results.end_input(held, held.position or 0)
        if backlog.failed_at > self._results.losses_seen_at:
            return None
        held.position = current.taken
        if held.state is not ASSIGNED or status.failure is not None or status.is_stopped:
            return None
        try:
            for record in current.records:
                current.taken = record.offset + 1
                current.is_in_loop = is_in_loop
                return record
        except BaseException:
            # A signal handler has raised, and the iterator may have passed a record.
            current.records = NO_RECORDS
            raise
        # If Ctrl-C interrupts the next lines, the next call decodes the records again.
        current.records = NO_RECORDS
        if current.taken >= current.batch.wanted.stop:
            return None
        records, current.decoded_end = current.batch.decode_from(current.taken)
        for record in records:
            held.note_input(current.taken)
            current.taken = record.offset + 1
            current.is_in_loop = is_in_loop
            current.records = records
            return record
        # These offsets are a gap.
        held.position = current.decoded_end
        current.taken = current.decoded_end
        return None

    def take_batch(
        self, is_in_loop: bool = False, record_count_max: int | None = None
    ) -> Batch | None:
        """Like `take_record`, for the rest of the batch, or for `record_count_max` records."""
        self.mark_processed()
        current = self._progress.current
        if current is None or current.held.is_leaving or self._status.failure is not None:
            return None
        if (
            self._progress.collected is not None
            or self._status.is_stopped
            or self._results.has_new_losses
        ):
            return None
        part = current.next_part(record_count_max)
        current.records = NO_RECORDS
        while part.is_gap:
            current.held.position = part.wanted.stop
            current.taken = part.wanted.stop
            if current.taken == current.batch.wanted.stop:
                return None
            part = current.next_part(record_count_max)
        current.held.note_input(current.taken)
        current.taken = part.wanted.stop
        current.is_in_loop = is_in_loop
        return part

    def begin_collecting(self) -> None:
        """Mark the records in progress as processed, before a call of `collect`."""
        # `collect` decodes in the session's thread, while the program's other tasks run.
        import_numpy_if_due()
        self._recall_interrupted_records()
        self.mark_processed()
        self._progress.collected = self._progress.collected or CollectedRecords()

    def _recall_interrupted_records(self) -> None:
        if self._progress.collected is not None and self._progress.collected.is_interrupted:
            self._progress.collected.is_returned = False

    def take_collected(self) -> list[Record]:
        """Return the records that `collect` has gathered.  They are then in progress."""
        collected = self._progress.collected
        if collected is None or self._status.is_closed:
            return []
        collected.earlier_error = last_uncaught()
        collected.is_watched = is_main_thread() and not self._status.is_in_block
        collected.is_returned = True
        if not collected.records:
            self._progress.collected = None
        return collected.records

    def begin_transaction(self, *, is_beside_loop: bool) -> None:
        """Begin a transaction that covers the records in progress, and all uncommitted ones.

        Args:
            is_beside_loop: Whether an `async` callback begins it, so that the loop can go on.
        """
        self._status.raise_failure()
        if self._progress.in_transaction is not None or self._status.has_left:
            problem = "it is closed" if self._status.has_left else "it is in another transaction"
            raise InvalidRequest("consumer", problem)
        current = self._progress.current
        partitions = [] if current is None else [current.held]
        if self._progress.collected is not None:
            partitions += self._progress.collected.starts
        for each in (self._progress.dropped, *self._progress.held.values()):
            if each is not None and each.position != each.committed:
                partitions.append(each)
        self._progress.in_transaction = list(dict.fromkeys(partitions))
        self._progress.processed_at_begin = (
            self._progress.processed_offsets() if is_beside_loop else None
        )

    def end_transaction(self) -> Mapping[HeldPartition, int | None]:
        """Mark the transaction's inputs as processed, and return the offsets at which they end."""
        self.mark_processed()
        partitions = tuple(self._progress.in_transaction or ())
        return {held: self._progress.processed(held) for held in partitions}
