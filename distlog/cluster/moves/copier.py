"""On the target's leader: pulls chunks from the source, and proposes their commands."""

from typing import NamedTuple

from distlog.base.backoff import Backoff
from distlog.base.display import size_text
from distlog.base.runtime import Clock
from distlog.cluster.moves.chunks import CHUNK_SIZE_MAX, NEXT_PIECE, PULL, Chunk, Cursor, Pull
from distlog.cluster.moves.steps import RETRY_DELAY_S, obstacle_of, until
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.rounds import Job
from distlog.cluster.shards.shards import Shards
from distlog.cluster.writes import Writes
from distlog.errors import DistlogError, InvalidRequest
from distlog.records.block import crc32c
from distlog.state.entry import CLEANED_ENTRY_SIZE_MAX
from distlog.state.kinds.copying import clean_copy_of
from distlog.state.moves.following import parked_by
from distlog.state.shards.records import Count, Move, MovePhase
from distlog.state.shards.table import decode_stored
from distlog.storage.log import Log

PULL_TIMEOUT_S = 30.0
CHUNK_SIZE_MIN = 16 << 10
# Chunks shrink if their bytes take longer than this, so that a slow link carries other calls.
CHUNK_TARGET_S = 0.25
# The pause of a copy that has caught up, before a cutover and otherwise.
FOLLOW_DELAY_S = 0.05
IDLE_DELAY_S = 0.25
# The pause after a failure doubles up to this.
RETRY_DELAY_MAX_S = 1.0


class CopyProgress(NamedTuple):
    """The result of the last pull.  The sizes are those of `Chunk`."""

    size: Count = 0
    remaining_size: Count = 0
    is_caught_up: bool = False
    problem: str = ""


class Copier:
    """Copies while this node leads the target of a move, and does not serve its partitions yet."""

    def __init__(
        self, attachment: Attachment, writes: Writes, shards: Shards, clock: Clock
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._shards = shards
        self._clock = clock
        self._job = Job(attachment.term_tasks, clock, interval_s=0.0)
        self._chunk_size = CHUNK_SIZE_MIN
        # The time of a pull that no smaller chunk would save: the round trip, the source's other
        # work, and its visit to each partition.
        self._overhead_s = 0.0
        # Has at most one move, by its id.
        self._progress: dict[int, CopyProgress] = {}

    def tick(self) -> None:
        """Call it while this node leads."""
        self._job.tick(lambda: self._run() if self._awaited() else None)

    def stop(self) -> None:
        self._progress.clear()

    def progress_of(self, move: Move) -> CopyProgress:
        return self._progress.get(move.move_id, CopyProgress())

    def _awaited(self) -> Move | None:
        table = self._attachment.state.moves
        move = table.running
        is_target = move is not None and move.target == self._shards.number
        return move if is_target and not table.is_activated else None

    async def _run(self) -> None:
        backoff = Backoff(RETRY_DELAY_S, RETRY_DELAY_MAX_S)
        while move := self._awaited():
            try:
                pause_s = await self._copy_chunk(move)
                backoff.reset()
            except DistlogError as error:
                problem = obstacle_of(error)
                failed = self.progress_of(move)._replace(is_caught_up=False, problem=problem)
                self._progress = {move.move_id: failed}
                self._chunk_size = max(CHUNK_SIZE_MIN, self._chunk_size // 2)
                pause_s = backoff.next_s()
            await self._pause(move, pause_s)

    async def _pause(self, move: Move, pause_s: float) -> None:
        if pause_s > 0:
            await until(lambda: self._awaited() is not move, pause_s)

    async def _copy_chunk(self, move: Move) -> float:
        """Copy one chunk, and return the seconds to wait before the next."""
        # Clients wait for a cutover, so the limit does not apply to it.
        is_urgent = move.phase not in (MovePhase.COPYING, MovePhase.WAITING)
        rate_max = 0 if is_urgent else move.rate_max
        began_at = self._clock.monotonic()
        size_max = CHUNK_SIZE_MAX if is_urgent else self._chunk_size
        if rate_max:
            size_max = min(size_max, max(CHUNK_SIZE_MIN, int(rate_max * CHUNK_TARGET_S)))
        data = await self._pull(move, size_max)
        self._adapt_chunk_size(size_max, self._clock.monotonic() - began_at)
        chunk = _decode(data)
        self._require_space(chunk)
        await self._writes.propose_together(chunk.commands)
        progress = CopyProgress(chunk.size, chunk.remaining_size, chunk.is_last)
        self._progress = {move.move_id: progress}
        pause_s = began_at + len(data) / rate_max - self._clock.monotonic() if rate_max else 0.0
        if chunk.is_last:
            return max(pause_s, FOLLOW_DELAY_S if is_urgent else IDLE_DELAY_S)
        return pause_s

    def _adapt_chunk_size(self, size_max: int, elapsed_s: float) -> None:
        """Double or halve the chunks, after a pull of up to `size_max` bytes."""
        if size_max == CHUNK_SIZE_MIN or elapsed_s < self._overhead_s:
            self._overhead_s = elapsed_s
        is_quick = elapsed_s - self._overhead_s < CHUNK_TARGET_S
        wanted = 2 * min(size_max, self._chunk_size) if is_quick else self._chunk_size // 2
        self._chunk_size = min(max(wanted, CHUNK_SIZE_MIN), CHUNK_SIZE_MAX)

    async def _pull(self, move: Move, size_max: int) -> bytes:
        state = self._attachment.state
        cursors = {}
        clean_cursors = {}
        for each in parked_by(state, move):
            partition = each.partition
            cursors[partition.partition_id] = _cursor_of(partition.log)
            if clean := clean_copy_of(partition):
                clean_cursors[partition.partition_id] = _cursor_of(clean.log)
        pull = Pull(move.move_id, move.step, cursors, clean_cursors, state.moves.digest, size_max)
        call = self._shards.links.call
        first = await call(move.source, PULL, pull, PULL_TIMEOUT_S)
        data, size, checksum = first
        if size > CLEANED_ENTRY_SIZE_MAX:
            problem = (
                f"the producers and queues of its partitions have {size_text(size)} of state, and "
                f"the limit is {size_text(CLEANED_ENTRY_SIZE_MAX)}: cancel the move, and move "
                "fewer partitions at a time"
            )
            raise InvalidRequest("move", problem)
        while len(data) < size:
            piece = await call(move.source, NEXT_PIECE, (checksum, len(data)), PULL_TIMEOUT_S)
            data += piece
        if crc32c(data) != checksum:
            raise InvalidRequest("move", f"a chunk from shard {move.source} was changed on its way")
        return data

    def _require_space(self, chunk: Chunk) -> None:
        """Stop before the copy fills the disks, which would stop this shard's other topics."""
        free_size = self._shards.meter.usage().free_size
        if free_size is not None and free_size < chunk.remaining_size:
            problem = (
                f"shard {self._shards.number} has {size_text(free_size)} free, and the copy needs "
                f"{size_text(chunk.remaining_size)}: free space there, or cancel the move, and "
                "move fewer topics to it"
            )
            raise InvalidRequest("move", problem)


def _cursor_of(log: Log) -> Cursor:
    return Cursor(log.start_offset, log.next_offset, log.last_timestamp_ms)


def _decode(data: bytes) -> Chunk:
    try:
        return decode_stored(data, Chunk)
    except ValueError as error:
        raise InvalidRequest("move", f"the source has sent a malformed chunk ({error})") from None
