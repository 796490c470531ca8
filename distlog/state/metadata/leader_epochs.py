"""On the controller: lets new partitions begin above the leader epochs of all deleted partitions.

Kafka's clients remember the leader epoch of a partition's name, and ignore a leader with a lower
one.  Each shard counts its own terms, so a partition's leader epoch is its owner's term plus an
offset (docs/decisions/shards.md).
"""

from collections.abc import Iterable

from distlog.base.shard_roles import CONTROLLER
from distlog.records.kafka.header import leader_epoch
from distlog.state.ids import first_owner_of
from distlog.state.shards.records import Ownership, PutOwnership
from distlog.state.shards.table import SHARDS
from distlog.state.tables import TERM_JUMP, State
from distlog.state.topics import Topic

# A deletion allows for this many elections that the controller has not heard of.  Each topic that
# is created and deleted uses up as many of the 2^31 epochs.  Part of the replicated format.
LATE_ELECTION_COUNT = 100


def known_term(state: State, shard: int) -> int:
    """Return a term that a shard has reached, or must reach before it serves."""
    if shard == CONTROLLER:
        return state.last_applied_term
    reported = state.ownership.terms.get(shard, 0)
    info = state.shards.by_number.get(shard)
    return max(reported, info.epoch * TERM_JUMP if info else 0)


def note_terms(state: State, terms: Iterable[tuple[int, int]]) -> None:
    """Store the terms that data shards have reported."""
    known = state.ownership.terms
    reported = {shard: term for shard, term in terms if shard in state.shards.metadata_logs}
    first_terms = [term for shard, term in reported.items() if shard not in known]
    if first_terms and not known:
        first_terms.append(state.last_applied_term)
    known.update(reported)
    if first_terms:
        # Nothing recalls the topics that were deleted below level 7, or in a lost history.
        _publish(state, (), max(first_terms))


def begin_epochs(state: State, partition_ids: Iterable[int]) -> None:
    """Give new partitions their offsets.  Call it before the partitions are added or announced."""
    highest_epoch = state.ownership.highest_epoch
    if not highest_epoch:
        return
    rows = []
    for partition_id in partition_ids:
        shard = first_owner_of(partition_id)
        offset = highest_epoch - known_term(state, shard)
        if offset > 0:
            rows.append((partition_id, Ownership(shard, leader_epoch_offset=offset)))
    if rows:
        _publish(state, tuple(rows), highest_epoch)


def end_epochs(state: State, topic: Topic) -> None:
    """Raise the highest epoch above those of a topic.  Call it before the topic is deleted."""
    if not state.ownership.highest_epoch:
        return
    epoch = max(
        leader_epoch(known_term(state, each.shard) + LATE_ELECTION_COUNT, each.leader_epoch_offset)
        for each in {partition.ownership for partition in topic.partitions}
    )
    if epoch > state.ownership.highest_epoch:
        _publish(state, (), epoch)


def _publish(state: State, rows: tuple[tuple[int, Ownership], ...], epoch: int) -> None:
    record = PutOwnership(rows, max(epoch, state.ownership.highest_epoch))
    state.topic_table.put_ownership(record)
    # With this key the version stays.  A merge takes the highest epochs of all copies anyway.
    state.shards.announce(record, SHARDS)
