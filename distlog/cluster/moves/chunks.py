"""On the source's leader: reads the batches that the target's copy lacks.

Each pull says where the copy ends, so the source remembers no progress.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from distlog.cluster.moves.steps import RETRY_DELAY_S, confirmed_move
from distlog.cluster.reads.read_worker import ReadWorker
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.shards import Shards
from distlog.errors import InvalidRequest, ShardUnavailable
from distlog.records.block import crc32c, packed_lengths_of
from distlog.state.kinds.copying import BeginCopy, CopiedBatch, CopyBatches, CopyCommand, FinishCopy
from distlog.state.moves.following import parked_by
from distlog.state.moves.refusals import OFFLINE, refusal_text
from distlog.state.shards.records import Count, Move
from distlog.state.tables import State
from distlog.state.topics import Partition
from distlog.storage.log import Log, SegmentLimits, StoredBatch

# A chunk ends at one of these limits.  Applying it delays the target's other writes.
CHUNK_SIZE_MAX = 2 << 20
CHUNK_BATCH_COUNT_MAX = 2048
# A new log costs the target as much time as this many batches.
NEW_LOG_BATCH_COUNT = 32
# The first read of a log shows how large its batches are.
FIRST_READ_SIZE = 32 << 10
READ_SIZE_MAX = 1 << 20
COMMAND_BATCH_COUNT_MAX = 512
# One batch, or the handovers, can exceed what a link carries at once.
PIECE_SIZE_MAX = 8 << 20


class Cursor(NamedTuple):
    """The extent of one copied log."""

    start_offset: Count
    next_offset: Count
    last_timestamp_ms: Count


class Pull(msgspec.Struct, frozen=True):
    move_id: Count
    step: Count
    # By partition id: the copies of the own logs, and those of the clean logs.
    cursors: dict[Count, Cursor]
    clean_cursors: dict[Count, Cursor]
    # The seal that the target has copied completely, or 0.
    digest: Count
    size_max: Count


class Chunk(msgspec.Struct):
    commands: list[CopyCommand] = []
    # The bytes of the partitions, and about those that the copy lacks after these commands.
    size: Count = 0
    remaining_size: Count = 0
    # Whether the commands reach the end that each log had when it was read.
    is_last: bool = True


class Piece(NamedTuple):
    """A part of an encoded chunk, which has `size` bytes and this checksum in all."""

    data: bytes
    size: Count
    checksum: Count


PULL = Method("PullChunk", Pull, Piece)
# Takes the checksum of a chunk, and the number of its bytes that the caller has.
NEXT_PIECE = Method("NextPiece", tuple[int, int], bytes)


class ChunkSource:
    """Answers the pulls of the target."""

    def __init__(self, attachment: Attachment, shards: Shards, worker: ReadWorker) -> None:
        self._attachment = attachment
        self._shards = shards
        self._worker = worker
        # The last chunk by its checksum, if it has several pieces.
        self._large: dict[int, bytes] = {}
        shards.links.serve(PULL, self._answer_pull)
        shards.links.serve(NEXT_PIECE, self._answer_piece)

    def stop(self) -> None:
        self._large.clear()

    async def _answer_pull(self, origin: Origin, pull: Pull) -> Piece:
        move = await confirmed_move(self._attachment, self._shards, pull.move_id, pull.step)
        if (move.source, move.target) != (self._shards.number, origin.shard):
            raise InvalidRequest("move", "only its target may copy from its source")
        chunk = await _ChunkReader(self._attachment.state, move, pull, self._worker).read()
        data = msgspec.msgpack.encode(chunk)
        checksum = crc32c(data)
        self._large = {checksum: data} if len(data) > PIECE_SIZE_MAX else {}
        return Piece(data[:PIECE_SIZE_MAX], len(data), checksum)

    async def _answer_piece(self, _origin: Origin, request: tuple[int, int]) -> bytes:
        checksum, position = request
        piece = self._large.get(checksum, b"")[position : position + PIECE_SIZE_MAX]
        if not piece:
            problem = "its leader has changed within a large batch"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=self._shards.number)
        return piece


class _ChunkReader:
    """Builds the reply to one pull.  The state may change during each read of a sealed segment."""

    def __init__(self, state: State, move: Move, pull: Pull, worker: ReadWorker) -> None:
        self._state = state
        self._move = move
        self._pull = pull
        self._worker = worker
        self._chunk = Chunk()
        self._size_left = min(pull.size_max, CHUNK_SIZE_MAX)
        self._count_left = CHUNK_BATCH_COUNT_MAX

    async def read(self) -> Chunk:
        table = self._state.moves
        digest = table.digest
        for partition_id in self._move.partition_ids:
            if partition := self._find(partition_id):
                await self._add_partition(partition)
        chunk = self._chunk
        was_sealed_throughout = table.has_seal and table.digest == digest
        # Each command clears the target's digest, so the target then needs the handovers again.
        is_target_finished = self._pull.digest == digest and not chunk.commands
        if was_sealed_throughout and chunk.is_last and not is_target_finished:
            parked = parked_by(self._state, self._move)
            handovers = tuple(each.handover for each in parked if each.handover)
            chunk.commands.append(FinishCopy(self._move.move_id, digest, handovers))
        return chunk

    def _find(self, partition_id: int) -> Partition | None:
        """Return a served or sealed partition; None if it is deleted."""
        found = self._state.topic_table.find(partition_id)
        if found is None or isinstance(found, Partition):
            return found
        if found.parked is None or found.parked.move_id != self._move.move_id:
            raise InvalidRequest("move", refusal_text(found.topic.name, OFFLINE))
        return found.parked.partition

    async def _add_partition(self, partition: Partition) -> None:
        cursor = self._pull.cursors.get(partition.partition_id)
        has_continued = await self._add_log(partition, partition.log, cursor)
        if partition.clean is not None:
            # A new copy of the own log discards that of the clean log.
            cursor = self._pull.clean_cursors.get(partition.partition_id) if has_continued else None
            await self._add_log(partition, partition.clean, cursor)

    @property
    def _is_full(self) -> bool:
        return self._size_left <= 0 or self._count_left <= 0

    async def _add_log(self, partition: Partition, log: Log, cursor: Cursor | None) -> bool:
        """Add the next batches of a log, and tell whether they continue the earlier copy."""
        if cursor is not None and not self._is_full and not _is_prefix(cursor, log):
            cursor = None
        offset = log.start_offset if cursor is None else cursor.next_offset
        end = log.next_offset
        is_begun = cursor is not None
        read_size = FIRST_READ_SIZE
        while (offset < end or not is_begun) and not self._is_full:
            batches = await self._read(partition, log, offset, read_size) if offset < end else []
            if not is_begun:
                self._begin(partition, log, batches[0].base_offset if batches else offset)
                is_begun = True
            if batches:
                size = self._add_batches(partition, log, batches)
                read_size = min(READ_SIZE_MAX, size // len(batches) * self._count_left)
                offset = batches[-1].next_offset
        self._chunk.size += log.size
        self._chunk.remaining_size += log.size_from(offset)
        self._chunk.is_last &= is_begun and offset >= end
        return cursor is not None

    async def _read(
        self, partition: Partition, log: Log, offset: int, size: int
    ) -> list[StoredBatch]:
        plan = log.plan_read(offset, min(size, self._size_left))
        batches = await self._worker.submit(plan.run) if plan.blocking else plan.run()
        if self._find(partition.partition_id) is not partition or log not in partition.logs:
            raise InvalidRequest("move", "a log was deleted during the read")
        return batches

    def _begin(self, partition: Partition, log: Log, offset: int) -> None:
        is_clean = log is not partition.log
        begin = BeginCopy(self._move.move_id, partition.partition_id, is_clean, offset)
        self._chunk.commands.append(begin)
        self._count_left -= NEW_LOG_BATCH_COUNT

    def _add_batches(self, partition: Partition, log: Log, batches: Sequence[StoredBatch]) -> int:
        """Add the commands for batches, and return their bytes."""
        for some in _within(partition.topic.limits, batches):
            command = CopyBatches(
                move_id=self._move.move_id,
                partition_id=partition.partition_id,
                is_clean=log is not partition.log,
                offset=some[0].base_offset,
                start_offset=partition.start_offset,
                uncleaned_offset=partition.uncleaned_offset,
                batches=tuple(map(_copied, some)),
            )
            self._chunk.commands.append(command)
        size = sum(len(each.frames) for each in batches)
        self._size_left -= size
        self._count_left -= len(batches)
        return size


def _is_prefix(cursor: Cursor, log: Log) -> bool:
    """Tell whether a log continues a copy.

    Retention may have passed the copy.  And a source with --durability os may have lost its last
    batches in a power cut, and have written later ones at the same offsets.
    """
    if log.start_offset == log.next_offset:
        return cursor.next_offset == log.next_offset
    has_first_record = cursor.start_offset <= log.start_offset < cursor.next_offset
    if not has_first_record or cursor.next_offset > log.next_offset:
        return False
    if cursor.next_offset == log.next_offset:
        return cursor.last_timestamp_ms == log.last_timestamp_ms
    last = log.batch_of(cursor.next_offset - 1)
    return (last.next_offset, last.timestamp_ms) == (cursor.next_offset, cursor.last_timestamp_ms)


def _within(limits: SegmentLimits, batches: Sequence[StoredBatch]) -> Iterator[list[StoredBatch]]:
    """Split batches into runs that fit one segment, because the disk reserve pays for no more."""
    run: list[StoredBatch] = []
    size = 0
    for batch in batches:
        size += len(batch.frames)
        if run and (
            size > limits.store_size_max
            or batch.next_offset - run[0].base_offset > limits.row_count_max
            or len(run) == COMMAND_BATCH_COUNT_MAX
        ):
            yield run
            run = []
            size = len(batch.frames)
        run.append(batch)
    yield run


def _copied(batch: StoredBatch) -> CopiedBatch:
    frames = batch.frames
    lengths = packed_lengths_of(frames)
    return CopiedBatch(batch.timestamp_ms, batch.attributes, batch.data_crc32c, lengths, frames)
