"""The table of moves, and the state that travels with a partition.  state/moves/ uses both."""

from collections.abc import Sequence
from enum import IntEnum

import msgspec

from distlog.state.shards.records import Count, Move, MovePhase, ShardNumber, Stored, StoredMove
from distlog.state.shards.table import decode_stored
from distlog.state.tombstones import Tombstones

# The first and the end offset of a run without records (state/gaps.py).
Gap = tuple[Count, Count]


class QueuePosition(Stored, frozen=True):
    """A `Position` without its version, which each owner assigns."""

    queue: str
    cursor: Count
    dead_count: Count
    rows: bytes


class Handover(Stored, frozen=True):
    """Everything that the replicated state knows about a sealed partition, beside its batches."""

    partition_id: Count
    start_offset: Count
    # The start of the partition's own log, which is also the end of its clean log.
    uncleaned_offset: Count
    next_offset: Count
    tombstones: Tombstones
    # Rows as in a checkpoint.  A row of a native producer has this partition's window, or none.
    windows: tuple[bytes, ...]
    kafka_windows: tuple[bytes, ...]
    # The rows of the aborted ranges, and the latest gap.  The gap has no field of its own, which
    # would change the bytes and the digest of every older handover.
    skipped: tuple[bytes | Gap, ...]
    positions: tuple[QueuePosition, ...]
    # The queue, the first offset and the end offset of each range of dead letters.
    dead_letters: tuple[tuple[str, Count, Count], ...]

    @property
    def aborted(self) -> list[bytes]:
        return [row for row in self.skipped if isinstance(row, bytes)]

    @property
    def gaps(self) -> list[Gap]:
        return [gap for gap in self.skipped if not isinstance(gap, bytes)]


class Parking(IntEnum):
    """Why a shard keeps logs of a partition that it does not serve."""

    # The shard is the target of a move.
    INCOMING = 1
    # The shard is the source of a move.
    SEALED = 2
    # The partition has left in a history that this shard has lost.
    STALE = 3


class MoveTable:
    """The newest move, and this shard's part in it."""

    def __init__(self) -> None:
        self.last: Move | None = None
        # The partitions of the running move; and the same while the source quiesces or is sealed.
        self.moving_ids: frozenset[int] = frozenset()
        self.quiesced_ids: frozenset[int] = frozenset()
        # The digest of the seal that this shard has made, or has copied completely; otherwise 0.
        self.digest = 0
        # On the target: whether it has begun to serve the copy.
        self.is_activated = False
        # Only on the controller: the shards that get no new partitions.
        self.draining: set[int] = set()

    @property
    def running(self) -> Move | None:
        return self.last if self.last is not None and self.last.is_running else None

    @property
    def has_seal(self) -> bool:
        """Whether this shard has sealed as the source, or has copied a seal as the target."""
        return self.digest != 0

    def put(self, move: Move | None) -> None:
        if move is None or self.last is None or self.last.move_id != move.move_id:
            self.digest = 0
            self.is_activated = False
        self.last = move
        self.moving_ids = frozenset(move.partition_ids if move and move.is_running else ())
        is_quiesced = move is not None and move.phase in (MovePhase.QUIESCING, MovePhase.SEALED)
        self.quiesced_ids = self.moving_ids if is_quiesced else frozenset()

    def capture(self) -> list[bytes]:
        """Return the rows for the checkpoint: one, or none if the table is empty."""
        if self.last is None and not self.draining:
            return []
        row = _Row(self.last, self.digest, self.is_activated, sorted(self.draining))
        return [msgspec.msgpack.encode(row)]

    def restore(self, rows: Sequence[bytes]) -> None:
        """Fill an empty table from the result of `capture`.  Raises ValueError."""
        for row in rows:
            stored = decode_stored(row, _Row)
            self.put(stored.last)
            self.digest = stored.digest
            self.is_activated = stored.is_activated
            self.draining = set(stored.draining)


class _Row(Stored, frozen=True):
    last: StoredMove | None
    digest: Count
    is_activated: bool
    draining: list[ShardNumber]


class ParkedRow(Stored, frozen=True):
    """The checkpoint's row for a parked partition."""

    partition_id: Count
    cause: Parking
    move_id: Count
    handover: Handover | None
