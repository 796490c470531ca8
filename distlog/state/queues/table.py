"""The table of queues.

A queue's position in a partition is a cursor, and the unfinished ranges below it.

    offsets   0 1 2 3 4 5 6 7 8 9 ...
              . . x . . x x .|
                             cursor

The records marked x are unfinished: one row has [2, 3), and another row has [5, 7).
All records from the cursor on are unfinished, too, and have no stored state yet.

So a slow or delayed record costs one row, and holds up no other record.
Invariant: only a reset makes a finished record unfinished again.
"""

import struct
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from distlog.state.fields import FieldReader, encode_text
from distlog.state.queues.rows import Row, Rows, Status, Usage
from distlog.state.shards.records import Count, TopicStart
from distlog.state.shards.table import decode_stored

QUEUE_COUNT_MAX = 10_000
# The partitions that all queues read, each counted once for each queue.
POSITION_COUNT_MAX = 100_000
# The delayed jobs of all queues, which the leader checks.
# Every checkpoint has the rows of all delayed jobs, and must stay far below `CHECKPOINT_SIZE_MAX`.
ALL_DELAYED_COUNT_MAX = 5_000_000
# The dead letters of one queue that went back ahead of older ones.
SENT_LETTER_COUNT_MAX = 1000

# Partition id, version, cursor, number of dead letters.
POSITION_HEAD = struct.Struct("<QQQQ")
# The number of a queue's ranges of dead letters.
COUNT = struct.Struct("<I")
# One such range: partition id, first offset, end offset.
DEAD_RANGE = struct.Struct("<QQQ")


@dataclass(slots=True, eq=False)
class Position:
    """The progress of one queue in one partition."""

    # The raft index of the last start or reset.  Outcomes with an older version are refused.
    version: int
    cursor: int
    dead_count: int = 0
    # Invariant: all rows are below the cursor.
    rows: Rows = field(default_factory=Rows)

    @property
    def first_unfinished(self) -> int:
        """All records before this offset are finished."""
        return self.rows.first_offset if self.rows else self.cursor

    def unfinished(self, first: int, end: int) -> Iterator[Row]:
        """Yield the unfinished parts of [first, end), in order.

        Stop iterating before the position changes.
        """
        if first >= end:
            return
        if first < self.cursor:
            for row in self.rows.between(first, end):
                is_inside = first <= row.first and row.end <= end
                yield row if is_inside else row.part(max(first, row.first), min(end, row.end))
        if end > self.cursor:
            yield Row(max(first, self.cursor), end)

    def row_at(self, offset: int) -> Row | None:
        """Return the state of one record; None if it is finished."""
        return next(self.unfinished(offset, offset + 1), None)

    def change(self, new: Row) -> None:
        """Give the unfinished records of a range a new state.

        The cursor moves to at least the end of the range.
        Earlier records that it passes on the way stay unfinished.
        """
        if new.first >= self.cursor:
            self._advance(new.first)
            self.cursor = new.end
            if new.status != Status.FINISHED:
                self.rows.append(new)
            return
        self._advance(new.end)
        old_rows = list(self.rows.between(new.first, new.end))
        parts: list[Row] = []
        for old in old_rows:
            if old.first < new.first:
                parts.append(old.part(old.first, new.first))
            if new.status != Status.FINISHED:
                parts.append(new.part(max(old.first, new.first), min(old.end, new.end)))
            if old.end > new.end:
                parts.append(old.part(new.end, old.end))
        if old_rows:
            self.rows.replace(old_rows, parts)

    def _advance(self, cursor: int) -> None:
        """Move the cursor forward, and keep the records that it passes as unfinished."""
        if cursor <= self.cursor:
            return
        last = self.rows.last()
        if last is not None and last.end == self.cursor and last.is_new:
            self.rows.replace([last], [Row(last.first, cursor)])
        else:
            self.rows.append(Row(self.cursor, cursor))
        self.cursor = cursor

    def fold(self, folded: Row) -> None:
        """Replace the rows of a range with one folded row, unless they no longer match that row."""
        old_rows = list(self.rows.between(folded.first, folded.end))
        if (
            old_rows
            and (old_rows[0].first, old_rows[-1].end) == (folded.first, folded.end)
            and all(each.is_delayed and each.due_ms >= folded.due_ms for each in old_rows)
            and sum(each.job_count for each in old_rows) == folded.delivery_count
        ):
            self.rows.replace(old_rows, [folded])


@dataclass(slots=True, eq=False)
class StoredQueue:
    """The applied state of one queue."""

    # The settings that were given, by name (settings.py).  Each change replaces the whole object.
    configs: dict[str, str] = field(default_factory=dict)
    # By partition id.
    positions: dict[int, Position] = field(default_factory=dict)
    # Counts the changes of `starts`, and the positions that were added, replaced or dropped.
    # The checkpoint does not store it.
    generation: int = 0
    usage: Usage = field(default_factory=Usage)
    # By partition id of a dead-letter topic: the offsets that hold the queue's dead letters that
    # were not sent back yet.  A range may hold other records, too.  No range is empty.
    dead_letters: dict[int, range] = field(default_factory=dict)
    # By partition id: the offsets in that range whose letters went back singly.  No set is empty,
    # and none has the start of its range.
    sent_letters: dict[int, set[int]] = field(default_factory=dict)
    # The queue's topics, by id.  Shard 0 lists only those that had partitions on data shards
    # when the queue began; its positions name the others.
    starts: dict[int, TopicStart] = field(default_factory=dict)
    # The raft index at which `starts` last gained a topic.
    started_index: int = 0

    def awaits_redrive(self, partition_id: int, offset: int) -> bool:
        """Tell whether a dead letter at this place has yet to go back."""
        is_sent = offset in self.sent_letters.get(partition_id, ())
        return offset in self.dead_letters.get(partition_id, ()) and not is_sent

    def letter_ranges(self, partition_id: int) -> list[range]:
        """Split a range of dead letters at each sent one.  Only the first part is never empty."""
        whole = self.dead_letters[partition_id]
        sent = sorted(self.sent_letters.get(partition_id, ()))
        starts = [whole.start, *(offset + 1 for offset in sent)]
        return list(map(range, starts, [*sent, whole.stop], strict=False))

    def add_letter_range(self, partition_id: int, part: range) -> None:
        """Restore the next part that `letter_ranges` has returned."""
        if earlier := self.dead_letters.get(partition_id):
            self.sent_letters.setdefault(partition_id, set()).add(earlier.stop)
            part = range(earlier.start, part.stop)
        self.dead_letters[partition_id] = part

    def pass_letters(self, partition_id: int, end: int) -> None:
        """Forget the dead letters before `end`, and the sent ones that follow at once."""
        sent = self.sent_letters.pop(partition_id, set())
        while end in sent:
            end += 1
        stop = self.dead_letters[partition_id].stop
        if end >= stop:
            self.drop_dead_letters([partition_id])
            return
        self.dead_letters[partition_id] = range(end, stop)
        if later := {offset for offset in sent if offset > end}:
            self.sent_letters[partition_id] = later

    def drop_dead_letters(self, partition_ids: Iterable[int]) -> None:
        for partition_id in partition_ids:
            del self.dead_letters[partition_id]
            self.sent_letters.pop(partition_id, None)
        if not self.dead_letters:
            # The counts may include letters that were trimmed, deleted or skipped.
            for position in self.positions.values():
                position.dead_count = 0


class QueueTable:
    """All queues.  A queue never expires, because it would repeat its jobs if it began again."""

    def __init__(self) -> None:
        self.by_name: dict[str, StoredQueue] = {}
        # The totals of all queues.
        self.position_count = 0
        self.usage = Usage()
        # By partition id: the number of queues that have a position there, if any has.
        self.reader_counts: Counter[int] = Counter()

    def position(self, name: str, partition_id: int) -> Position | None:
        queue = self.by_name.get(name)
        return None if queue is None else queue.positions.get(partition_id)

    def put(self, queue: StoredQueue, partition_id: int, position: Position) -> None:
        """Add a position, or replace the queue's position in that partition."""
        self.drop(queue, [partition_id])
        queue.positions[partition_id] = position
        self.position_count += 1
        self.reader_counts[partition_id] += 1
        queue.generation += 1
        self._count(queue, position, 1)

    def change(self, name: str, partition_id: int, rows: Iterable[Row]) -> None:
        queue = self.by_name[name]
        position = queue.positions[partition_id]
        self._count(queue, position, -1)
        for row in rows:
            if row.status == Status.FOLDED:
                position.fold(row)
            else:
                position.change(row)
        self._count(queue, position, 1)

    def drop(self, queue: StoredQueue, partition_ids: Iterable[int]) -> None:
        for partition_id in partition_ids:
            position = queue.positions.pop(partition_id, None)
            if position is not None:
                self.position_count -= 1
                self.reader_counts[partition_id] -= 1
                if not self.reader_counts[partition_id]:
                    del self.reader_counts[partition_id]
                queue.generation += 1
                self._count(queue, position, -1)

    def partitions_deleted(self, partition_ids: set[int]) -> None:
        for queue in self.by_name.values():
            self.drop(queue, [each for each in queue.positions if each in partition_ids])
            queue.drop_dead_letters(partition_ids.intersection(queue.dead_letters))
            # A topic has the id of its first partition.
            for topic_id in partition_ids.intersection(queue.starts):
                del queue.starts[topic_id]

    def _count(self, queue: StoredQueue, position: Position, sign: int) -> None:
        queue.usage.add(position.rows.usage, sign)
        self.usage.add(position.rows.usage, sign)

    def capture(self) -> tuple[list[bytes], list[bytes]]:
        """Return the rows for the checkpoint: a row for each queue, and a row for each position."""
        queues = []
        positions = []
        for name, queue in self.by_name.items():
            ranges = [
                DEAD_RANGE.pack(partition_id, offsets.start, offsets.stop)
                for partition_id in queue.dead_letters
                for offsets in queue.letter_ranges(partition_id)
            ]
            configs = encode_configs(queue.configs.items())
            queues.append(b"".join((encode_text(name), COUNT.pack(len(ranges)), *ranges, configs)))
            for partition_id, each in queue.positions.items():
                head = POSITION_HEAD.pack(partition_id, each.version, each.cursor, each.dead_count)
                positions.append(b"".join((encode_text(name), head, *each.rows.pages())))
        return queues, positions

    def restore(self, queues: Sequence[bytes], positions: Sequence[bytes]) -> None:
        """Fill an empty table from the result of `capture`.  Raises struct.error or ValueError."""
        for fields in map(FieldReader, queues):
            name = fields.text()
            (count,) = fields.unpack(COUNT)
            stored = StoredQueue()
            for _ in range(count):
                partition_id, first, end = fields.unpack(DEAD_RANGE)
                stored.add_letter_range(partition_id, range(first, end))
            stored.configs = dict(decode_configs(fields))
            self.by_name[name] = stored
        for fields in map(FieldReader, positions):
            queue = self.by_name.get(fields.text())
            if queue is None:
                raise ValueError("a position without a queue")
            partition_id, version, cursor, dead_count = fields.unpack(POSITION_HEAD)
            rows = Rows(fields.rest())
            self.put(queue, partition_id, Position(version, cursor, dead_count, rows))

    def start_rows(self) -> list[bytes]:
        return [
            msgspec.msgpack.encode((name, queue.started_index, queue.starts))
            for name, queue in self.by_name.items()
            if queue.starts
        ]

    def restore_starts(self, rows: Sequence[bytes]) -> None:
        """Add the result of `start_rows` to the restored queues.  Raises ValueError."""
        for row in rows:
            name, index, starts = decode_stored(row, tuple[str, Count, dict[int, TopicStart]])
            queue = self.by_name.get(name)
            if queue is None:
                raise ValueError("topics without a queue")
            queue.started_index = index
            queue.starts = starts


def encode_configs(configs: Iterable[tuple[str, str]]) -> bytes:
    return b"".join(encode_text(name) + encode_text(text) for name, text in configs)


def decode_configs(fields: FieldReader) -> Iterator[tuple[str, str]]:
    while not fields.is_at_end:
        yield fields.text(), fields.text()
