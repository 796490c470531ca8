"""Compares the copies of the catalogue after a recovery, and merges them for a new shard 0.

The newest copy decides about users, rules, quotas, queues and settings.  A topic that it lacks
stays if shard 0 knows it or a running shard stores it, unless a shard has deleted its records, or a
newer topic has its name.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from distlog.cluster.shards.petitions import Petition
from distlog.errors import InvalidRequest
from distlog.state.ids import rank_of, shard_of
from distlog.state.replacement import is_in_step, pending_deletions
from distlog.state.shards.orders import (
    Change,
    Lineage,
    PutQueueTopic,
    PutShard,
    PutTopic,
    is_backup_name,
)
from distlog.state.shards.table import decode_stored
from distlog.state.tables import State


class Catalogue:
    """The changes of an image, with its topics by id and its shards by number."""

    def __init__(self, changes: Sequence[Change], version: int) -> None:
        self.changes = changes
        self.version = version
        self.topics = {each.topic_id: each for each in changes if isinstance(each, PutTopic)}
        infos = [each.info for each in changes if isinstance(each, PutShard)]
        self.shards = {each.number: each for each in infos}

    def queue_topics(self) -> set[tuple[str, int]]:
        """Return the name of each queue with the id of each of its topics."""
        found = (each for each in self.changes if isinstance(each, PutQueueTopic))
        return {(each.name, each.topic_id) for each in found}


class WaitingGroup:
    """A petition, with its catalogue decoded."""

    def __init__(self, petition: Petition) -> None:
        """Raises InvalidRequest if the catalogue is too large, or from a newer version."""
        self.petition = petition
        self.applicant = petition.group
        self.number = petition.group.info.number
        try:
            changes = decode_stored(petition.unpack_catalogue(), tuple[Change, ...])
        except ValueError as error:
            problem = f"cannot read the catalogue of shard {self.number} ({error}): upgrade shard 0"
            raise InvalidRequest("shard", problem) from None
        self.copy = Catalogue(changes, petition.version)

    def own_ids(self, topic: PutTopic) -> list[int]:
        return [each for each in topic.partition_ids if shard_of(each) == self.number]

    def ids_in(self, catalogue: Catalogue) -> list[int]:
        """Return the partitions that a catalogue places on the group's shard."""
        return [each for topic in catalogue.topics.values() for each in self.own_ids(topic)]

    def stored_topics(self) -> list[PutTopic]:
        """Return the topics of which the group has a partition."""
        return [each for each in self.copy.topics.values() if self.own_ids(each)]

    def has_deleted(self, topic: PutTopic) -> bool:
        """Tell whether a running shard lacks a partition that it must have been given."""
        if self.applicant.is_new or topic.topic_id in self.copy.topics:
            return False
        newest = rank_of(self.petition.newest_id)
        return any(rank_of(each) <= newest for each in self.own_ids(topic))

    def eras_ahead(self, state: State) -> int:
        """Compare this copy's era of the shard with shard 0's.  Each replacement raises the era."""
        own = self.copy.shards.get(self.number)
        known = state.shards.by_number.get(self.number)
        return own.era - known.era if own and known else 0

    def has_other_history(self, state: State) -> bool:
        """Tell whether the records come from another group than the one that shard 0 lists."""
        own = self.copy.shards.get(self.number)
        known = state.shards.by_number.get(self.number)
        if own is None or known is None:
            return False
        if is_backup_name(own.cluster_id) or is_backup_name(known.cluster_id):
            return own.era != known.era
        return own.cluster_id != known.cluster_id

    def has_lost_orders(self, state: State) -> bool:
        """Tell whether the group has applied orders that shard 0 no longer knows of."""
        orders = state.shards.lists.get(self.number)
        if orders is None:
            return bool(self.copy.shards)
        # A replacement restarts the list, so the numbers of an earlier group say nothing.
        if not self.copy.shards or self.eras_ahead(state) < 0:
            return False
        return self.applicant.obeyed >= orders.forgotten and not is_in_step(state, self.applicant)


def newest_copy(state: State, own: Catalogue, groups: Sequence[WaitingGroup]) -> Catalogue:
    """Return the catalogue with the most changes that shard 0 has lost, or else shard 0's own."""
    newer = [each.copy for each in groups if _is_newer(state, each)]
    return max(newer, key=lambda each: each.version, default=own)


def _is_newer(state: State, group: WaitingGroup) -> bool:
    orders = state.shards.lists.get(group.number)
    if group.copy.version > state.shards.version:
        return True
    # A shard 0 that ran on after a rollback has counted the same versions again.  Its changes of
    # rights have all reported errors, so they yield to those that it has lost.
    return group.has_lost_orders(state) and not (orders and orders.needs_image)


def merge(
    state: State, own: Catalogue, newest: Catalogue, groups: Sequence[WaitingGroup]
) -> Catalogue:
    """Return the catalogue for a new shard 0, without the shards and their lineage."""
    # A deletion succeeds only after the topic's shards have applied it.  So if a running shard
    # still stores a topic, nobody was told that it is deleted.
    running = [each for each in groups if not each.applicant.is_new]
    by_name = {topic.name: topic for each in running for topic in each.stored_topics()}
    by_name |= {each.name: each for each in own.topics.values()}
    for topic in newest.topics.values():
        known = own.topics.get(topic.topic_id, topic)
        ids = max(topic.partition_ids, known.partition_ids, key=len)
        by_name[topic.name] = replace(topic, partition_ids=ids)
    ordered_ids = _ordered_deletions(state, groups)
    numbers = {0, *(each.number for each in groups)}
    topics = [
        topic
        for topic in sorted(by_name.values(), key=lambda each: rank_of(each.topic_id))
        if topic.topic_id not in ordered_ids
        and not any(each.has_deleted(topic) for each in groups)
        # A shard is removed only after its topics.
        and numbers.issuperset(map(shard_of, topic.partition_ids))
    ]
    rest = [each for each in newest.changes if not isinstance(each, PutTopic | PutShard | Lineage)]
    starts = [
        each
        for each in own.changes
        if isinstance(each, PutQueueTopic) and each.topic_id not in newest.topics
    ]
    version = max(each.version for each in (own, *(group.copy for group in groups)))
    return Catalogue([*topics, *rest, *starts], version)


def _ordered_deletions(state: State, groups: Sequence[WaitingGroup]) -> set[int]:
    """Return the topics that a group will delete when it gets its pending orders."""
    return {
        topic_id
        for each in groups
        if is_in_step(state, each.applicant)
        for topic_id in pending_deletions(state, each.number)
    }


def conflicts(own: Catalogue, result: Catalogue, groups: Sequence[WaitingGroup]) -> list[str]:
    """Return the topics whose partitions two histories have numbered differently."""
    stored = [topic for each in groups for topic in each.stored_topics()]
    # Not `result.topics`, in which one of two topics with the same id hides the other.
    merged = [each for each in result.changes if isinstance(each, PutTopic)]
    found = set()
    owners: dict[int, PutTopic] = {}
    for topic in (*merged, *own.topics.values(), *stored):
        final = result.topics.get(topic.topic_id, topic)
        if final.partition_ids[: len(topic.partition_ids)] != topic.partition_ids:
            found.add(topic.name)
        for partition_id in topic.partition_ids:
            owner = owners.setdefault(partition_id, topic)
            if (owner.name, owner.topic_id) != (topic.name, topic.topic_id):
                found.update((owner.name, topic.name))
    return sorted(found)
