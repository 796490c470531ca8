"""The batches that have arrived at a consumer, and the program's position in them.

The consumer's event loop adds batches while the program waits.  Between these waits the program
takes records in its own thread, where a signal handler may raise after any call.  Such an exception
neither loses nor repeats a record.  A second handler may raise before `put_back` has begun, so its
callers first drop `records`.  The next request then does the work.
"""

from collections import deque
from dataclasses import replace
from itertools import islice
from operator import length_hint

from distlog.client.batches import NO_RECORDS, Batch, Received, Run
from distlog.client.values import Record
from distlog.errors import AnswerInvalid


class Arrivals:
    """A queue of batches, which the program takes as records or as whole batches."""

    def __init__(self) -> None:
        # The current batch, its remaining records, and the last returned record.
        self._batch: Received | None = None
        self.records = NO_RECORDS
        self.last: Record | None = None
        # The batches of which no record was returned yet.  Some are only gaps.
        self._batches: deque[Received] = deque()
        # By partition: the offset after the last returned record of finished batches.
        self.positions: dict[int, int] = {}
        # Whether the program has stopped or closed the consumer.  Any thread may set these.
        self.is_stopped = False
        self.is_closed = False

    def begin(self, partition: int, offset: int) -> None:
        """Note where a partition's new reader starts, unless earlier batches are still here."""
        batches = (self._batch, *self._batches)
        if not any(batch and batch.partition == partition for batch in batches):
            self.positions[partition] = offset

    def add(self, batch: Received) -> bool:
        """Append a batch.  Return False if it is only a gap, which the position passes at once."""
        if self._batch is None and not self._batches and batch.is_gap:
            self._advance(batch)
            return False
        self._batches.append(batch)
        return True

    def passed_offsets(self) -> dict[int, int]:
        """Return the offset after the last returned record, by partition."""
        if self.last is None:
            return dict(self.positions)
        return {**self.positions, self.last.partition: int(self.last.offset) + 1}

    def count(self, enough: int) -> int:
        """Return the number of records that have arrived.  Counting stops at `enough`."""
        if self.records is NO_RECORDS:
            self.put_back()
        if not length_hint(self.records):
            self.records = iter(list(self.records))
        count = length_hint(self.records)
        if not count:
            # After the last record of a batch, the position also passes the gap behind that record.
            self._advance(self._batch)
            while self._batches and self._batches[0].is_gap:
                self._advance(self._batches.popleft())
        for batch in self._batches:
            if count >= enough:
                break
            count += batch.count_records()
        return count

    def take_record(self) -> Record | None:
        """Return the next record if it has arrived.  Otherwise return None."""
        if self.is_stopped:
            return None
        try:
            while (record := next(self.records, None)) is None:
                if not self._open_batch():
                    return None
        except BaseException:
            self.records = NO_RECORDS
            self.put_back()
            raise
        self.last = record
        return record

    def take_records(self, count_max: int) -> list[Record]:
        """Return the records that have arrived, up to a limit."""
        records: list[Record] = []
        before = self._batch, self.last, self._batches.copy()
        try:
            # The loop must not stand here.  Python 3.14 checks for signals at a loop's jump back,
            # and a `try` in the same function does not always cover that jump.
            self._fill(records, count_max)
        except AnswerInvalid:
            # The position has passed these records.  The next call raises the error.
            if not records:
                raise
        except BaseException:
            if not self.is_closed:
                self._batch, self.last, self._batches = before
                self.records = NO_RECORDS
                for batch in reversed(self._batches):
                    self.positions[batch.partition] = batch.wanted.start
                self.put_back()
            raise
        return records

    def _fill(self, records: list[Record], count_max: int) -> None:
        while len(records) < count_max and not self.is_stopped:
            if part := list(islice(self.records, count_max - len(records))):
                self.last = part[-1]
                records += part
            elif not self._open_batch():
                break

    def put_back(self) -> None:
        """Make the current batch an arrived one, from behind the last returned record on.

        A signal handler may raise while a record is decoded, and `records` has then passed it.
        """
        batch = self._batch
        if batch is None:
            self._advance(None)
            return
        start = batch.wanted.start if self.last is None else self.last.offset + 1
        rest = replace(batch, wanted=range(start, batch.wanted.stop))
        self._advance(None)
        self.positions[batch.partition] = start
        if rest.wanted:
            self._batches.appendleft(rest)

    def _open_batch(self) -> bool:
        """Go from the finished batch to the next one; return False if that has not arrived."""
        if self.records is NO_RECORDS:
            self.put_back()
        if not self._batches:
            return False
        self._advance(self._batch)
        batch = self._batches[0]
        wanted = batch.wanted
        records, stop = batch.decode_from(wanted.start)
        if self.is_closed:
            # Another thread has closed the consumer meanwhile.
            return False
        if stop == wanted.stop:
            del self._batches[0]
        else:
            batch = replace(batch, wanted=range(wanted.start, stop))
            self._batches[0] = replace(batch, wanted=range(stop, wanted.stop))
        self.records = records
        self._batch = batch
        return True

    def take_batch(self) -> Batch | None:
        """Return the next batch, or the rest of the current one; None if none has arrived."""
        if self._batch is not None:
            self.put_back()
        while self._batches and not self.is_stopped:
            batch = self._batches[0]
            if isinstance(batch, Run):
                stored = reversed(list(batch.split()))
                if not self.is_closed:
                    del self._batches[0]
                    self._batches.extendleft(stored)
                continue
            try:
                is_gap = batch.is_gap
            except AnswerInvalid:
                self._advance(self._batches.popleft())
                raise
            # A signal handler runs only at calls and loops, so none can lose the batch from here.
            self._advance(batch)
            if not self.is_closed:
                del self._batches[0]
            if not is_gap:
                return batch
        return None

    def _advance(self, batch: Received | None) -> None:
        """Finish the current batch, and move the position behind `batch` if one is given."""
        if batch is not None:
            self.positions[batch.partition] = batch.wanted.stop
        elif self.last is not None:
            self.positions = self.passed_offsets()
        self._batch = None
        self.records = NO_RECORDS
        self.last = None

    def clear(self) -> None:
        """Drop all records, and keep the positions."""
        self._advance(None)
        self._batches.clear()
