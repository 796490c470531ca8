"""Keeps the records of a range of times, and knows where a consumer can continue behind it.

Producers choose the times, so a record of the range may lie behind one that is too new for it.

A reader without an end time filters nothing, or it would lose the late records.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress

from distlog.client.batches import Batch, Received, Run
from distlog.errors import InvalidRequest
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.records.kafka import BatchRefused, records_of


class TimeFilter:
    """Tests the batches of one consumer, which arrive in order within each partition."""

    def __init__(self, times_ms: range) -> None:
        self._times_ms = times_ms
        # By partition: the first offset that is too new, and the first kept offset behind it.
        self._too_new: dict[int, int] = {}
        self._late: dict[int, int] = {}

    def select(self, received: Received) -> Iterator[Received]:
        """Yield batches that cover the same offsets, in which other records count as gaps."""
        if not isinstance(received, Run):
            yield self._selected(received)
        elif received.partition not in self._too_new and self._has_whole(received):
            yield received
        else:
            yield from map(self._selected, received.split())

    def _has_whole(self, run: Run) -> bool:
        return all(
            row.timestamp_ms in self._times_ms and not row.attributes & ATTRIBUTE_KAFKA
            for row in run.rows
        )

    def _selected(self, batch: Batch) -> Batch:
        # A malformed batch raises its error when the program reaches it.
        with suppress(BatchRefused):
            are_kept = {self._note(batch.partition, *timed) for timed in _times_of(batch)}
            if False not in are_kept:
                return batch
            if True not in are_kept:
                return batch.from_offset(batch.wanted.stop)
        return batch.within(self._times_ms)

    def _note(self, partition: int, offset: int, timestamp_ms: int) -> bool:
        """Note a record, and return whether it is in the range."""
        is_kept = timestamp_ms in self._times_ms
        if timestamp_ms >= self._times_ms.stop:
            self._too_new.setdefault(partition, offset)
        elif is_kept and partition in self._too_new:
            self._late.setdefault(partition, offset)
        return is_kept

    def continuation(self, positions: Mapping[int, int]) -> dict[int, int]:
        """Return the offsets from which a reader neither skips nor repeats a record.

        Raises InvalidRequest if there are none.
        """
        if any(positions[partition] > offset for partition, offset in self._late.items()):
            problem = (
                "the times are out of order, so no offset lies between the returned records and "
                "the later ones: continue with the time of `end` as `start`"
            )
            raise InvalidRequest("positions", problem)
        return {
            partition: min(offset, self._too_new.get(partition, offset))
            for partition, offset in positions.items()
        }


def _times_of(batch: Batch) -> list[tuple[int, int]]:
    """Return the offset and the time of each record, or of the first if all have one time."""
    if not batch.attributes & ATTRIBUTE_KAFKA:
        return [(batch.wanted.start, batch.timestamp_ms)]
    return [(record.offset, record.timestamp_ms) for record in records_of(batch, batch.wanted)]
