"""Parks partitions with their rows of the other tables, and serves them again.

The source after a failed cutover, and the target after the commit, run the same `serve`.
"""

from collections import defaultdict
from collections.abc import Sequence
from hashlib import sha256

import msgspec

from distlog.state.fields import encode_text
from distlog.state.image import Role
from distlog.state.kafka_producers import is_kafka_row
from distlog.state.producers import is_window_row, row_size
from distlog.state.queues.rows import Rows
from distlog.state.queues.table import Position, StoredQueue
from distlog.state.shards.moves import Handover, Parking, QueuePosition
from distlog.state.tables import State
from distlog.state.tombstones import encode_tombstones
from distlog.state.topics import Parked, Partition
from distlog.state.transactions.aborted import AbortedRanges


def park(
    state: State, partitions: Sequence[Partition], cause: Parking, move_id: int = 0
) -> list[Handover]:
    """Stop serving partitions, and return their handovers."""
    if not partitions:
        return []
    names = {each.partition_id: each.name for each in partitions}
    windows = state.producers.take_windows(names.keys())
    # The partitions are served together, so one of them carries the fences for all.
    windows.setdefault(partitions[0].partition_id, []).extend(state.producers.fences())
    kafka_windows = state.kafka_producers.take_windows(names)
    positions = defaultdict(list)
    dead_letters = defaultdict(list)
    for name, queue in state.queues.by_name.items():
        for partition_id in queue.positions.keys() & names.keys():
            positions[partition_id].append(_carried(name, queue.positions[partition_id]))
            state.queues.drop(queue, [partition_id])
        for partition_id in queue.dead_letters.keys() & names.keys():
            for offsets in queue.letter_ranges(partition_id):
                dead_letters[partition_id].append((name, offsets.start, offsets.stop))
            del queue.dead_letters[partition_id]
            queue.sent_letters.pop(partition_id, None)
    handovers = []
    parked = []
    for partition in partitions:
        partition_id = partition.partition_id
        if output := partition.hidden.get(Role.CLEANING):
            state.topic_table.delete_hidden(output, state.last_applied_index)
        # Only a stale copy can have an archive, and its objects were trimmed before the move.
        partition.archive = None
        aborted = state.transactions.partitions.take_aborted(partition_id)
        handover = Handover(
            partition_id=partition_id,
            start_offset=partition.start_offset,
            uncleaned_offset=partition.uncleaned_offset,
            next_offset=partition.log.next_offset,
            tombstones=partition.tombstones,
            windows=tuple(windows.get(partition_id, ())),
            kafka_windows=tuple(kafka_windows.get(partition_id, ())),
            skipped=(*aborted, *state.gaps.take(partition_id)),
            positions=tuple(positions[partition_id]),
            dead_letters=tuple(dead_letters[partition_id]),
        )
        handovers.append(handover)
        parked.append(Parked(partition, cause, move_id, handover))
    state.topic_table.park(parked)
    return handovers


def _carried(queue: str, position: Position) -> QueuePosition:
    rows = b"".join(position.rows.pages())
    return QueuePosition(queue, position.cursor, position.dead_count, rows)


def digest_of(handovers: Sequence[Handover]) -> int:
    """Return a number above 0 that identifies the state of partitions at a seal."""
    digest = sha256(msgspec.msgpack.encode(handovers)).digest()
    return 1 + int.from_bytes(digest[:7], "little")


def validate(handovers: Sequence[Handover]) -> None:
    """Raise struct.error or ValueError if a row from another shard would stop this node."""
    for each in handovers:
        AbortedRanges(each.aborted)
        encode_tombstones(each.partition_id, each.tombstones)
        for position in each.positions:
            encode_text(position.queue)
            Rows(position.rows)
        if not all(map(is_window_row, each.windows)):
            raise ValueError("a window of a producer has the wrong size")
        if not all(
            is_kafka_row(row) and row_size(row, 0) == len(row) for row in each.kafka_windows
        ):
            raise ValueError("a window of a Kafka producer has the wrong size")


def has_room(state: State, handovers: Sequence[Handover]) -> bool:
    """Tell whether `serve` would keep every window that a retry may need."""
    windows, kafka_windows = _windows_of(handovers)
    fits_kafka = state.kafka_producers.has_room_for(kafka_windows, state.now_ms)
    return fits_kafka and state.producers.has_room_for(windows)


def serve(state: State, parked: Sequence[Parked]) -> None:
    """Serve parked partitions, and put the rows of their handovers into the tables."""
    if not parked:
        return
    state.topic_table.unpark(parked)
    handovers = [each.handover for each in parked if each.handover is not None]
    windows, kafka_windows = _windows_of(handovers)
    state.producers.add_windows(windows)
    state.kafka_producers.add_windows(kafka_windows)
    for handover in handovers:
        state.transactions.partitions.put_aborted(handover.partition_id, handover.aborted)
        for first, end in handover.gaps:
            state.gaps.add(handover.partition_id, first, end)
        _put_queues(state, handover)


def _windows_of(handovers: Sequence[Handover]) -> tuple[list[bytes], list[bytes]]:
    windows = [row for each in handovers for row in each.windows]
    kafka_windows = [row for each in handovers for row in each.kafka_windows]
    return windows, kafka_windows


def _put_queues(state: State, handover: Handover) -> None:
    queues = state.queues.by_name
    for each in handover.positions:
        # The new version refuses late outcomes of jobs that were locked before the seal.
        position = Position(state.last_applied_index, each.cursor, each.dead_count, Rows(each.rows))
        queue = queues.setdefault(each.queue, StoredQueue())
        state.queues.put(queue, handover.partition_id, position)
    for name, first, end in handover.dead_letters:
        if name in queues:
            queues[name].add_letter_range(handover.partition_id, range(first, end))
