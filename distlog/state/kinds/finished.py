"""The commands that trim finished records."""

import struct
from dataclasses import dataclass

from distlog.state.entry import Command
from distlog.state.finished import finished_ends
from distlog.state.kinds.kind import Codec
from distlog.state.results import Done
from distlog.state.tables import State

PARTITION_ID = struct.Struct("<Q")
# A partition id, and an offset.
LIMIT = struct.Struct("<QQ")


@dataclass(frozen=True, slots=True)
class TrimFinished(Command):
    """Drop the records at the start of these partitions that all their readers have finished.

    The command carries no offsets: applying it computes them.  So it respects a reset, a new reader
    or a change of the topic's settings that is applied first, even if the leader had not seen that
    change when it proposed.  The command seals no segment, and thus needs no disk space.
    """

    partition_ids: tuple[int, ...]


CODEC = Codec[TrimFinished](
    lambda command: (0, b"".join(map(PARTITION_ID.pack, command.partition_ids))),
    lambda _flags, body: TrimFinished(tuple(each for (each,) in PARTITION_ID.iter_unpack(body))),
)


def apply(state: State, command: TrimFinished) -> Done:
    found = map(state.partition_by_id, command.partition_ids)
    partitions = [each for each in found if each is not None]
    for partition, end in finished_ends(state, partitions).items():
        state.trim(partition, end)
    return Done()


@dataclass(frozen=True, slots=True)
class TrimFinishedUpTo(Command):
    """As `TrimFinished`, on a data shard, which does not know the consumer groups.

    The leader has checked at shard 0 that each topic has a reader, and that no group needs a record
    before these limits.
    """

    # (partition id, offset)
    limits: tuple[tuple[int, int], ...]


UP_TO = Codec[TrimFinishedUpTo](
    lambda command: (0, b"".join(LIMIT.pack(*each) for each in command.limits)),
    lambda _flags, body: TrimFinishedUpTo(tuple(LIMIT.iter_unpack(body))),
)


def apply_up_to(state: State, command: TrimFinishedUpTo) -> Done:
    limits = dict(command.limits)
    partitions = [each for each in map(state.partition_by_id, limits) if each is not None]
    for partition, end in finished_ends(state, partitions, needs_reader=False).items():
        limit = limits[partition.partition_id]
        if limit > partition.start_offset:
            state.trim(partition, min(end, limit))
    return Done()
