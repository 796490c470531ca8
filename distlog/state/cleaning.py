"""Compaction in the replicated state: checks and applies the commands of a pass.

    start_offset                         X                       next_offset
    |  clean log: the survivors, sparse  |  the partition's own log, "dirty"  |

The leader writes the survivors to a new hidden log, and `FinishCleaning` swaps it in atomically.  No file is ever rewritten, so all nodes
keep the same bytes, and an unfinished pass changes nothing that readers see.

Invariant: a clean log is not empty, and it ends where the partition's own log starts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from distlog.errors import DistlogError, InvalidRequest, OffsetMismatch, TopicNotFound
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.state.checkpoint import Role
from distlog.state.cleaning_commands import (
    AbandonCleaning,
    AppendCleaned,
    BeginCleaning,
    CleaningCommand,
    FinishCleaning,
)
from distlog.state.results import Cleaned
from distlog.state.tombstones import decode_tombstones, encode_tombstones
from distlog.state.topics import HiddenLog, Partition, Topics


def check_cleaning(
    topics: Topics, command: CleaningCommand, stable_offset: Callable[[Partition], int]
) -> DistlogError | None:
    """Return an error if the command does not fit the state, else None."""
    partition = topics.partitions.get(command.partition_id)
    if partition is None:
        return TopicNotFound(topics.last_name(command.partition_id))
    if not isinstance(command, AbandonCleaning) and partition.topic.settings.compaction is None:
        return _refusal("the topic is not compacted")
    if isinstance(command, BeginCleaning):
        is_whole = command.start_offset <= partition.start_offset
        return None if is_whole else _refusal("the pass leaves out the first records")
    output = partition.hidden.get(Role.CLEANING)
    if output is None or output.log_id != command.log_id:
        return _refusal("the pass has ended")
    if isinstance(command, AbandonCleaning):
        return None
    if isinstance(command, AppendCleaned):
        if command.block.attributes != ATTRIBUTE_KAFKA:
            return _refusal("a clean log holds only Kafka batches")
        expected = command.expected_offset
        end_offset = expected + command.block.record_count
    else:
        expected = end_offset = command.end_offset
        if end_offset < partition.log.start_offset or end_offset <= partition.start_offset:
            return _refusal("the partition was trimmed beyond the end of the pass")
    if expected != output.log.next_offset:
        return OffsetMismatch(expected, output.log.next_offset)
    if end_offset > stable_offset(partition):
        return _refusal("the pass goes beyond the committed records")
    return None


def _refusal(problem: str) -> InvalidRequest:
    return InvalidRequest("compaction", problem)


def apply_cleaning(
    topics: Topics,
    command: CleaningCommand,
    *,
    raft_index: int,
    now_ms: int,
    new_id: Callable[[], int],
) -> Cleaned:
    """Apply a command that `check_cleaning` has accepted."""
    partition = topics.partitions[command.partition_id]
    output = partition.hidden.get(Role.CLEANING)
    if isinstance(command, BeginCleaning):
        if output is not None:
            topics.delete_hidden(output, raft_index)
        log_id = new_id()
        topics.create_hidden(partition, Role.CLEANING, log_id, raft_index, command.start_offset)
        return Cleaned(log_id)
    assert output is not None
    if isinstance(command, AppendCleaned):
        time_ms, term = command.timestamp_ms, command.term
        topics.append_hidden(
            output, command.block, timestamp_ms=time_ms, raft_index=raft_index, term=term
        )
    elif isinstance(command, FinishCleaning):
        _finish(topics, output, command, raft_index, now_ms)
    else:
        topics.delete_hidden(output, raft_index)
    return Cleaned(output.log_id)


def _finish(
    topics: Topics, output: HiddenLog, command: FinishCleaning, raft_index: int, now_ms: int
) -> None:
    partition = output.partition
    # The partition may have been trimmed during the pass.
    topics.trim_hidden(output, partition.start_offset, raft_index)
    # A node can repair only sealed segments.
    output.log.roll_above(command.end_offset)
    tombstones = partition.tombstones.after_pass(
        command.end_offset, command.tombstone_offset, now_ms
    )
    if command.end_offset > partition.log.start_offset:
        # Only sealed segments are ever removed, and a quiet topic would never fill its active one.
        partition.log.roll_above(command.end_offset)
    # This deletes the previous clean log.
    topics.trim(partition, command.end_offset, raft_index)
    del partition.hidden[output.role]
    output.role = Role.CLEAN
    partition.hidden[output.role], partition.tombstones = output, tombstones


def tombstone_rows(topics: Topics) -> list[bytes]:
    """Return the rows of the checkpoint's section of tombstones, one for each clean log."""
    return [
        encode_tombstones(each.partition.partition_id, each.partition.tombstones)
        for each in topics.hidden.values()
        if each.role is Role.CLEAN
    ]


def restore_tombstones(topics: Topics, rows: Iterable[bytes]) -> None:
    """Restore the result of `tombstone_rows`.  Raises struct.error or ValueError."""
    for partition_id, tombstones in map(decode_tombstones, rows):
        partition = topics.partitions.get(partition_id)
        if partition is None or partition.clean is None:
            raise ValueError(f"partition {partition_id} has no clean log")
        partition.tombstones = tombstones
