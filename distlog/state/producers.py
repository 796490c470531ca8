"""Deduplication for idempotent producers: a table of applied appends that makes retries safe.

For every producer the table keeps the epoch, and a window for each partition written in that epoch.
A window holds the next sequence and the base offsets of the last 16 appends.
The table is replicated state: it depends only on the entries and their timestamps.

Each producer is one immutable row of bytes, which the checkpoint stores unchanged
(docs/change/formats.md).  So the event loop captures 100,000 producers by copying references, and a
worker only has to join the rows.  The garbage collector does not track bytes, so it never walks the
rows.

Kafka producers follow different rules and have their own table: kafka_producers.py.
"""

import struct
from collections.abc import Container, Iterable, Sequence, Set
from dataclasses import dataclass
from itertools import islice

from distlog.errors import (
    DistlogError,
    OutOfSequence,
    Overloaded,
    ProducerFenced,
    ProducerUnknown,
)
from distlog.records.producer_ids import EPOCH_PARTITION_COUNT_MAX
from distlog.state.entry import ProducerStamp
from distlog.state.kafka_producers import LIMITS as KAFKA_LIMITS
from distlog.state.kafka_producers import ROW_MARK as KAFKA_ROW_MARK
from distlog.state.kafka_producers import ROW_SIZE as KAFKA_ROW_SIZE
from distlog.state.recent_rows import used_since

# How many sequences a window remembers.
# This limits a producer's in-flight requests: a client that lost 16 responses can retry all 16.
WINDOW_SEQUENCE_COUNT = 16
EPOCH_MAX = (1 << 32) - 1
# `fence_all` skips this many epochs: more than a producer begins between two backups.
EPOCH_JUMP = 1 << 20
# Opening a producer drops at most this many expired producers, so that no entry costs milliseconds.
EXPIRED_AT_ONCE_COUNT = 16
# A move carries the epochs of at most this many producers that have not written to its partitions.
FENCE_COUNT_MAX = 10_000

# A row: head {producer_id, last_used_ms, epoch, partition_count}, the partition ids, then a window
# for each partition.
HEAD = struct.Struct("<QqII")
LAST_USED = struct.Struct("<q")
U64 = struct.Struct("<Q")
# A window: the next sequence, then 16 slots.  Slot s % 16 holds the base offset of sequence s.
# Unused slots are zero.
WINDOW = struct.Struct(f"<Q{WINDOW_SEQUENCE_COUNT}Q")
LAST_USED_POSITION = 8


@dataclass(frozen=True, slots=True)
class ProducerLimits:
    """Limits of the replicated state.

    The limits must be the same on every node, or the replicas diverge.
    """

    producer_count_max: int = 100_000
    # Windows of all producers together; most producers have one window.
    window_count_max: int = 200_000
    # Partitions that one producer may write to in one epoch.
    partition_count_max: int = EPOCH_PARTITION_COUNT_MAX
    # An idle producer expires after this much replicated time: 7 days.
    idle_ms_max: int = 7 * 24 * 3600 * 1000


LIMITS = ProducerLimits()


class ProducerTable:
    """All producers, the least recently used first.

    `partitions` holds the ids of the partitions that exist.
    """

    def __init__(self, partitions: Container[int], limits: ProducerLimits = LIMITS) -> None:
        assert limits.partition_count_max <= limits.window_count_max, "one producer must fit"
        self._partitions = partitions
        self._limits = limits
        # producer_id -> row.
        # Invariant: the order is that of last use; a use takes the row out and puts it at the end.
        self._rows: dict[int, bytes] = {}
        # Invariant: the sum of all rows' partition counts, <= window_count_max.
        self._window_count = 0
        # Replicated time: the highest timestamp of any entry applied.
        # Never decreases, whatever the leaders' clocks do.
        self.now_ms = 0

    @classmethod
    def restore(
        cls,
        partitions: Container[int],
        rows: Iterable[bytes],
        now_ms: int,
        limits: ProducerLimits = LIMITS,
    ) -> ProducerTable:
        """Rebuild a table from the rows that `capture` returned at replicated time `now_ms`."""
        table = cls(partitions, limits)
        table.now_ms = now_ms
        for row in rows:
            producer_id, _, _, partition_count = HEAD.unpack_from(row)
            table._rows[producer_id] = row
            table._window_count += partition_count
        return table

    @property
    def count_max(self) -> int:
        """The maximum number of producers."""
        return self._limits.producer_count_max

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, producer_id: int) -> bool:
        return producer_id in self._rows

    def share_used_since(self, since_ms: int) -> float:
        """Return the share of the limit of producers, or of their windows, that recent ones use."""
        rows = used_since(reversed(self._rows.values()), _last_used_ms, since_ms)
        window_count = (sum(map(len, rows)) - HEAD.size * len(rows)) // (U64.size + WINDOW.size)
        return max(len(rows) / self.count_max, window_count / self._limits.window_count_max)

    def capture(self) -> list[bytes]:
        """Return a snapshot of the immutable rows, the least recently used first."""
        return list(self._rows.values())

    # --- Check -----------------------------------------------------------------------------------

    def check(
        self, stamp: ProducerStamp, partition_id: int, expected: int | None = None
    ) -> int | DistlogError | None:
        """Check an append's stamp.

        Returns None if the stamp is next in sequence, the original base offset for a duplicate, or
        an error.

        `expected` is the sequence after the appends in flight, which only the leader knows.
        """
        row = self._rows.get(stamp.producer_id)
        if row is None:
            return ProducerUnknown(stamp.producer_id)
        _, last_used_ms, epoch, partition_count = HEAD.unpack_from(row)
        if stamp.epoch < epoch:
            return ProducerFenced(stamp.producer_id, epoch)
        if stamp.epoch > epoch or self.now_ms - last_used_ms > self._limits.idle_ms_max:
            return ProducerUnknown(stamp.producer_id)
        position = _window_position(row, partition_id, partition_count)
        applied = U64.unpack_from(row, position)[0] if position else 0
        sequence = stamp.sequence
        if applied > sequence >= applied - WINDOW_SEQUENCE_COUNT:
            return int(U64.unpack_from(row, _slot_position(position, sequence))[0])
        # Accept the first unapplied sequence even while later ones are in flight: its first attempt
        # was refused, and this is the retry.
        if sequence != applied and sequence != expected:
            if expected is not None and sequence > expected:
                return OutOfSequence(stamp.producer_id, expected, sequence)
            # A client may take all sequences below the error's `expected` for stored, so appends in
            # flight must not count.
            return OutOfSequence(stamp.producer_id, applied, sequence)
        if not position and partition_count >= self._limits.partition_count_max:
            return self._check_partition_count(row, partition_count)
        return None

    def _check_partition_count(self, row: bytes, partition_count: int) -> DistlogError | None:
        limit = self._limits.partition_count_max
        existing = [
            each for each in _partition_ids(row, partition_count) if each in self._partitions
        ]
        if len(existing) < limit:
            return None
        return Overloaded(queue="partitions of one producer", limit=limit)

    def check_open(self, producer_id: int) -> DistlogError | None:
        """Return an error if `producer_id` cannot be opened, else None.

        Id 0 requests a new producer.
        """
        if producer_id == 0:
            return None
        row = self._rows.get(producer_id)
        if row is None:
            return ProducerUnknown(producer_id)
        _, last_used_ms, epoch, _ = HEAD.unpack_from(row)
        if self.now_ms - last_used_ms > self._limits.idle_ms_max:
            return ProducerUnknown(producer_id)
        if epoch == EPOCH_MAX:
            return Overloaded(queue="epochs of one producer", limit=EPOCH_MAX)
        return None

    def check_admit(self, producer_id: int, epoch: int) -> DistlogError | None:
        """Return an error if `producer_id` cannot be admitted in this epoch, else None."""
        if producer_id == 0:
            return ProducerUnknown(producer_id)
        known = self._epoch(producer_id)
        return ProducerFenced(producer_id, known) if known > epoch else None

    def _epoch(self, producer_id: int) -> int:
        """Return the epoch of a producer, even of an expired one; -1 if it has no row."""
        row = self._rows.get(producer_id)
        return -1 if row is None else int(HEAD.unpack_from(row)[2])

    # --- Apply -----------------------------------------------------------------------------------

    def advance(self, timestamp_ms: int) -> None:
        """Advance replicated time to an entry's timestamp, if that is later."""
        self.now_ms = max(self.now_ms, timestamp_ms)

    def record(self, stamp: ProducerStamp, partition_id: int, base_offset: int) -> None:
        """Record that the append with this stamp begins at `base_offset`.

        `check` must have returned None for the append.
        """
        row = self._rows.pop(stamp.producer_id)
        _, _, _, partition_count = HEAD.unpack_from(row)
        position = _window_position(row, partition_id, partition_count)
        if not position:
            row, position = self._add_window(row, partition_id, partition_count)
        changed = bytearray(row)
        LAST_USED.pack_into(changed, LAST_USED_POSITION, self.now_ms)
        U64.pack_into(changed, position, stamp.sequence + 1)
        U64.pack_into(changed, _slot_position(position, stamp.sequence), base_offset)
        self._rows[stamp.producer_id] = bytes(changed)
        if self._window_count > self._limits.window_count_max:
            self._drop_oldest()

    def _add_window(self, row: bytes, partition_id: int, partition_count: int) -> tuple[bytes, int]:
        """Return a row with an empty window for the partition, and the window's position.

        Drops the windows of deleted topics.
        """
        producer_id, last_used_ms, epoch, _ = HEAD.unpack_from(row)
        kept_count = partition_count
        if not all(map(self._partitions.__contains__, _partition_ids(row, partition_count))):
            windows = {key: each for key, each in _windows(row).items() if key in self._partitions}
            row = _row(producer_id, last_used_ms, epoch, windows)
            kept_count = len(windows)
        self._window_count += kept_count + 1 - partition_count
        head = HEAD.pack(producer_id, last_used_ms, epoch, kept_count + 1)
        ids_end = HEAD.size + U64.size * kept_count
        ids = row[HEAD.size : ids_end] + U64.pack(partition_id)
        changed = b"".join((head, ids, memoryview(row)[ids_end:], bytes(WINDOW.size)))
        return changed, len(changed) - WINDOW.size

    def open(self, producer_id: int, new_id: int) -> tuple[int, int]:
        """Begin the next epoch of `producer_id`, and return the producer's id and epoch.

        If `producer_id` is 0, open a new producer with the id `new_id`.
        """
        epoch = self._epoch(producer_id) + 1
        producer_id = producer_id or new_id
        self.admit(producer_id, epoch)
        return producer_id, epoch

    def admit(self, producer_id: int, epoch: int) -> None:
        """Begin the given epoch of a producer, which may be new.  A repeat keeps its sequences."""
        if self._epoch(producer_id) == epoch:
            return
        if producer_id in self._rows:
            self._drop(producer_id)
        self._rows[producer_id] = HEAD.pack(producer_id, self.now_ms, epoch, 0)
        self._drop_overdue()
        if len(self._rows) > self._limits.producer_count_max:
            self._drop_oldest()

    def keep_alive(self, producer_id: int) -> None:
        """Count a known producer as used now."""
        row = bytearray(self._rows.pop(producer_id))
        LAST_USED.pack_into(row, LAST_USED_POSITION, self.now_ms)
        self._rows[producer_id] = bytes(row)

    def fence_all(self, salt: int) -> None:
        """Fence every producer, even in epochs that were given out after a restored backup.

        Args:
            salt: A random number, which lengthens the jump by less than EPOCH_JUMP.
        """
        for producer_id, row in self._rows.items():
            _, last_used_ms, epoch, _ = HEAD.unpack_from(row)
            fenced_epoch = _fenced(epoch, salt)
            self._rows[producer_id] = HEAD.pack(producer_id, last_used_ms, fenced_epoch, 0)
        self._window_count = 0

    def _drop_overdue(self) -> None:
        # This only frees memory: `check` refuses an expired producer whether or not it was dropped.
        overdue = []
        for producer_id in islice(self._rows, EXPIRED_AT_ONCE_COUNT):
            _, last_used_ms, _, _ = HEAD.unpack_from(self._rows[producer_id])
            if self.now_ms - last_used_ms <= self._limits.idle_ms_max:
                break
            overdue.append(producer_id)
        for producer_id in overdue:
            self._drop(producer_id)

    def _drop_oldest(self) -> None:
        """Drop least recently used producers until the limits hold."""
        surplus_producers = len(self._rows) - self._limits.producer_count_max
        surplus_windows = self._window_count - self._limits.window_count_max
        dropped = []
        for producer_id, row in self._rows.items():
            if surplus_producers <= 0 and surplus_windows <= 0:
                break
            dropped.append(producer_id)
            _, _, _, partition_count = HEAD.unpack_from(row)
            surplus_producers -= 1
            surplus_windows -= partition_count
        for producer_id in dropped:
            self._drop(producer_id)

    def _drop(self, producer_id: int) -> None:
        _, _, _, partition_count = HEAD.unpack_from(self._rows.pop(producer_id))
        self._window_count -= partition_count

    # --- Moves -----------------------------------------------------------------------------------

    def take_windows(self, partition_ids: Set[int]) -> dict[int, list[bytes]]:
        """Remove the windows of partitions.  Return each as a row of its own, by partition id."""
        taken: dict[int, list[bytes]] = {}
        for row in self._rows.values():
            producer_id, last_used_ms, epoch, partition_count = HEAD.unpack_from(row)
            if partition_ids.isdisjoint(_partition_ids(row, partition_count)):
                continue
            windows = _windows(row)
            for partition_id in [each for each in windows if each in partition_ids]:
                window = {partition_id: windows.pop(partition_id)}
                single = _row(producer_id, last_used_ms, epoch, window)
                taken.setdefault(partition_id, []).append(single)
                self._window_count -= 1
            self._rows[producer_id] = _row(producer_id, last_used_ms, epoch, windows)
        return taken

    def fences(self) -> list[bytes]:
        """Return a row without windows for each of the newest producers that fence older epochs.

        The new owner of a partition would otherwise admit the fenced instance of such a producer.
        """
        heads = map(HEAD.unpack_from, reversed(self._rows.values()))
        rows = (_row(each, used_ms, epoch, {}) for each, used_ms, epoch, _ in heads if epoch)
        return list(islice(rows, FENCE_COUNT_MAX))

    def has_room_for(self, rows: Sequence[bytes]) -> bool:
        """Tell whether `add_windows` would drop no producer that may still retry."""
        since_ms = self.now_ms - KAFKA_LIMITS.retry_ms_max
        producer_ids = set()
        window_count = 0
        for row in (*self._rows.values(), *rows):
            producer_id, last_used_ms, _, partition_count = HEAD.unpack_from(row)
            if last_used_ms >= since_ms:
                producer_ids.add(producer_id)
                window_count += partition_count
        fits_windows = window_count <= self._limits.window_count_max
        return fits_windows and len(producer_ids) <= self._limits.producer_count_max

    def add_windows(self, rows: Sequence[bytes]) -> None:
        """Add rows of `take_windows` and `fences`.  Of a producer's two epochs, the higher wins."""
        by_producer: dict[int, list[bytes]] = {}
        for row in rows:
            by_producer.setdefault(U64.unpack_from(row)[0], []).append(row)
        for producer_id, parts in by_producer.items():
            if known := self._rows.get(producer_id):
                parts.insert(0, known)
                self._drop(producer_id)
            epoch = max(HEAD.unpack_from(each)[2] for each in parts)
            windows: dict[int, bytes] = {}
            for each in parts:
                if HEAD.unpack_from(each)[2] == epoch:
                    windows |= _windows(each)
            last_used_ms = max(map(_last_used_ms, parts))
            self._rows[producer_id] = _row(producer_id, last_used_ms, epoch, windows)
            self._window_count += len(windows)
        if rows:
            self._rows = dict(sorted(self._rows.items(), key=lambda item: _last_used_ms(item[1])))
            self._drop_oldest()


def is_window_row(row: bytes) -> bool:
    """Tell whether bytes have the form of a row of `take_windows` or `fences`."""
    sizes = HEAD.size, HEAD.size + U64.size + WINDOW.size
    return len(row) in sizes and len(row) == row_size(row, 0)


def fenced_window_row(row: bytes, salt: int) -> bytes:
    """Do to a row of `take_windows` what `fence_all` does to the table."""
    producer_id, last_used_ms, epoch, _ = HEAD.unpack_from(row)
    windows = dict.fromkeys(_windows(row), bytes(WINDOW.size))
    return _row(producer_id, last_used_ms, _fenced(epoch, salt), windows)


def _fenced(epoch: int, salt: int) -> int:
    return min(epoch + EPOCH_JUMP + salt % EPOCH_JUMP, EPOCH_MAX)


def _last_used_ms(row: bytes) -> int:
    return int(LAST_USED.unpack_from(row, LAST_USED_POSITION)[0])


def _windows(row: bytes) -> dict[int, bytes]:
    """Return the windows of a row, by partition id."""
    _, _, _, partition_count = HEAD.unpack_from(row)
    positions = range(HEAD.size + U64.size * partition_count, len(row), WINDOW.size)
    windows = (row[each : each + WINDOW.size] for each in positions)
    return dict(zip(_partition_ids(row, partition_count), windows, strict=True))


def _row(producer_id: int, last_used_ms: int, epoch: int, windows: dict[int, bytes]) -> bytes:
    head = HEAD.pack(producer_id, last_used_ms, epoch, len(windows))
    return b"".join((head, struct.pack(f"<{len(windows)}Q", *windows), *windows.values()))


def row_size(head: bytes | memoryview, position: int) -> int:
    """Return the size of the row that begins at `position`.

    The buffer must contain the row's whole head.
    """
    _, _, _, partition_count = HEAD.unpack_from(head, position)
    if partition_count == KAFKA_ROW_MARK:
        return KAFKA_ROW_SIZE
    return HEAD.size + (U64.size + WINDOW.size) * int(partition_count)


def _partition_ids(row: bytes, partition_count: int) -> tuple[int, ...]:
    return struct.unpack_from(f"<{partition_count}Q", row, HEAD.size)


def _window_position(row: bytes, partition_id: int, partition_count: int) -> int:
    """Return where the partition's window begins in the row; 0 if the row has no such window."""
    if partition_count == 1:
        found = U64.unpack_from(row, HEAD.size)[0] == partition_id
        return HEAD.size + U64.size if found else 0
    # Searching the bytes is far quicker than unpacking a thousand ids.
    wanted = U64.pack(partition_id)
    ids_end = HEAD.size + U64.size * partition_count
    position = HEAD.size - 1
    while (position := row.find(wanted, position + 1, ids_end)) >= 0:
        index, misalignment = divmod(position - HEAD.size, U64.size)
        if not misalignment:
            return ids_end + WINDOW.size * index
    return 0


def _slot_position(window_position: int, sequence: int) -> int:
    return window_position + U64.size * (1 + sequence % WINDOW_SEQUENCE_COUNT)
