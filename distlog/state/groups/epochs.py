"""The epochs of members that speak Kafka's consumer protocol (KIP-848), and the commits they allow.

A member's epoch is the generation in which its partitions last changed.
Each of the member's partitions has the epoch in which the member got that partition.
All these epochs are stored as the user data of the assignment, so tools can read the rest of it
like any other assignment:

    for each partition, sorted:   topic id u64, partition u32, epoch i32
    at the end:                   the number of partitions u32, the member's epoch i32
"""

import struct
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from distlog.records.partitions import TopicPartition
from distlog.state.groups.consumer_protocol import decode_assignment, encode_assignment

UNIFORM = "uniform"
RANGE = "range"
ASSIGNORS = (UNIFORM, RANGE)
# A KIP-848 group stores its protocol as this prefix, followed by the name of its assignor.
PROTOCOL_PREFIX = "consumer/"
PROTOCOLS = tuple(PROTOCOL_PREFIX + each for each in ASSIGNORS)
# The epochs that a member sends when it joins, when it leaves, and when it leaves as a static
# member that will return.
JOINING = 0
LEAVING = -1
AWAY = -2

GRANT = struct.Struct("<QIi")
END = struct.Struct("<Ii")


class Grant(NamedTuple):
    """A member's ownership of one partition."""

    topic_id: int
    partition: int
    # The member has owned the partition without interruption since this epoch.
    epoch: int


def encode_grants(epoch: int, grants: Mapping[TopicPartition, Grant]) -> bytes:
    """Return the stored assignment of a member."""
    rows = b"".join(GRANT.pack(*grants[each]) for each in sorted(grants))
    return encode_assignment(grants, rows + END.pack(len(grants), epoch))


def decode_grants(assignment: bytes) -> dict[TopicPartition, Grant]:
    """Return the partitions in a result of `encode_grants`."""
    return dict(zip(decode_assignment(assignment), _grants_in(assignment), strict=False))


def epoch_in(assignment: bytes) -> int:
    """Return the member's epoch in a result of `encode_grants`."""
    if len(assignment) < END.size:
        return AWAY
    _, epoch = END.unpack(assignment[-END.size :])
    return int(epoch)


def allows_commit(assignment: bytes, epoch: int, partitions: Iterable[tuple[int, int]]) -> bool:
    """Tell whether a member may commit with this epoch.

    A member learns its new epoch only with its next heartbeat.
    So an older epoch is valid for the partitions that the member has owned ever since (KIP-1251).
    A rebalance therefore fails no commit and no transaction for partitions that do not move.

    Args:
        partitions: The (topic id, partition number) pairs of the commit.
    """
    current = epoch_in(assignment)
    if not JOINING < epoch <= current:
        return False
    if epoch == current:
        return True
    owned = {
        (each.topic_id, each.partition) for each in _grants_in(assignment) if each.epoch <= epoch
    }
    return owned >= set(partitions)


def _grants_in(assignment: bytes) -> list[Grant]:
    end = len(assignment) - END.size
    if end < 0:
        return []
    count, _ = END.unpack_from(assignment, end)
    start = end - count * GRANT.size
    if start < 0:
        return []
    return list(map(Grant._make, GRANT.iter_unpack(assignment[start:end])))
