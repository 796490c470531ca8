"""The rules of a topic for each record, and the records of a batch that break them (KIP-467)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from distlog.base.lazy_numpy import np
from distlog.records.kafka.columns import Columns
from distlog.records.kafka.packing import NO_TIME
from distlog.records.kafka.records import KafkaRecord
from distlog.records.kafka.refusals import (
    BadRecord,
    BatchRefused,
    KeyMissing,
    RecordTooNew,
    RecordTooOld,
)


class RecordRules(NamedTuple):
    """A topic's rules for each record."""

    needs_key: bool = False
    # The range of timestamps; None: no limit.  A record without a timestamp always passes.
    earliest_ms: int | None = None
    latest_ms: int | None = None

    @property
    def needs_each_record(self) -> bool:
        """Whether every record must be checked, and not only the batch's greatest timestamp."""
        return self.needs_key or self.earliest_ms is not None

    def is_too_new(self, timestamp_ms: int) -> bool:
        return self.latest_ms is not None and timestamp_ms > self.latest_ms

    def refusal_of(self, has_key: bool, timestamp_ms: int) -> BatchRefused | None:
        """Return the first rule that a record breaks, in Kafka's order."""
        if self.needs_key and not has_key:
            return KeyMissing()
        if timestamp_ms == NO_TIME:
            return None
        if self.earliest_ms is not None and timestamp_ms < self.earliest_ms:
            return RecordTooOld(timestamp_ms, self.earliest_ms)
        if self.latest_ms is not None and timestamp_ms > self.latest_ms:
            return RecordTooNew(1 + (timestamp_ms - self.latest_ms) // 1000)
        return None

    def bad_records(self, records: Sequence[KafkaRecord]) -> Iterator[BadRecord]:
        """Yield the records that break a rule.  Offsets must count from the start of the batch."""
        for each in records:
            if refusal := self.refusal_of(each.key is not None, each.timestamp_ms):
                yield BadRecord(each.offset, refusal)

    def bad_rows(self, columns: Columns, first: int, first_timestamp: int) -> Iterator[BadRecord]:
        """Yield the bad records of columns that begin at record `first` of their batch."""
        times = columns.timestamp_deltas + first_timestamp
        is_outside = np.zeros(len(times), dtype=bool)
        if self.earliest_ms is not None:
            is_outside |= times < self.earliest_ms
        # The limit may be beyond 64 bits.
        if self.latest_ms is not None and int(times.max()) > self.latest_ms:
            is_outside |= times > self.latest_ms
        is_bad = is_outside & (times != NO_TIME)
        if self.needs_key:
            is_bad |= columns.key_sizes < 0
        for row in map(int, np.flatnonzero(is_bad)):
            if refusal := self.refusal_of(columns.key_sizes[row] >= 0, int(times[row])):
                yield BadRecord(first + row, refusal)


NO_RULES = RecordRules()


def refusal_of_batch(bad_records: Sequence[BadRecord]) -> BatchRefused:
    """Return the refusal that names these records.

    As in Kafka, a wrong time takes precedence over a missing key for the error code.
    """
    refusals = [each.refusal for each in bad_records]
    chosen = next((each for each in refusals if not isinstance(each, KeyMissing)), refusals[0])
    # A copy, so that the refusal does not contain itself.
    refusal = replace(chosen)
    refusal.bad_records = bad_records
    return refusal
