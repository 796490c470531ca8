"""Finds the records that all queues and consumer groups of their topic have finished.

A *reader* of a topic is a queue with a position in any of its partitions, or a group with a
committed offset, a staged offset or a subscribed member.  A reader needs all records of a partition
for which it has stored no usable progress.  A topic without readers keeps everything.
A topic may name one queue that is always its reader, even while that queue does not exist.

Only shard 0 knows the groups.  So a data shard asks for `needed_by_groups` before it trims.

Applying `TrimFinished` depends on these rules, so they are part of the replicated format.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from distlog.state.configs import REQUIRED_QUEUE
from distlog.state.queues.table import StoredQueue
from distlog.state.tables import State
from distlog.state.topics import ForeignPartition, Partition, Topic

# Returns the first offset of a partition that one reader still needs.
FirstNeeded = Callable[[Partition], int]


def finished_ends(
    state: State, partitions: Sequence[Partition], *, needs_reader: bool = True
) -> dict[Partition, int]:
    """Return the offset to trim to, for each of the partitions that begin with finished records.

    The function walks all queues and groups once, so pass many partitions together.

    Args:
        needs_reader: Leave out the topics of which this shard knows no reader.
    """
    # Topic id -> partition -> the offset to trim to, which each reader may lower.
    # A partition drops out when nothing is left to trim.
    ends: dict[int, dict[Partition, int]] = {}
    for partition in partitions:
        end = state.stable_offset(partition)
        if partition.topic.settings.trims_finished and end > partition.start_offset:
            ends.setdefault(partition.topic.topic_id, {})[partition] = end
    if not ends:
        return {}
    topics_with_readers = set() if needs_reader else set(ends)
    for topic_id, first_needed in _readers(state, set(ends)):
        topics_with_readers.add(topic_id)
        for partition in list(ends[topic_id]):
            _lower(ends[topic_id], partition, first_needed(partition))
    for queue in state.queues.by_name.values():
        # Dead letters stay until they are redriven.
        # Their queue does not count as a reader of the dead-letter topic, though.
        for partition_id, letters in queue.dead_letters.items():
            partition = state.topic_table.partitions[partition_id]
            if letters.stop > partition.start_offset:
                _lower(ends.get(partition.topic.topic_id, {}), partition, letters.start)
    return {
        partition: end
        for topic_id in sorted(topics_with_readers)
        for partition, end in ends[topic_id].items()
    }


def needed_by_groups(state: State, next_offsets: Mapping[int, int]) -> dict[int, int]:
    """On shard 0: return the first offset that any group needs, by the id of a foreign partition.

    Partitions of topics that no group reads are left out.

    Args:
        next_offsets: The end of each partition to look at, by its id.
    """
    by_topic: dict[int, list[ForeignPartition]] = {}
    for partition in filter(None, map(state.topic_table.foreign.get, next_offsets)):
        by_topic.setdefault(partition.topic.topic_id, []).append(partition)
    # If shard 0 has lost a topic with a part of its history, it has lost the groups, too.
    needed = {each: 0 for each in next_offsets if each not in state.topic_table.foreign}
    for group, topic_id in _groups(state, [state.topic_table.by_id[each] for each in by_topic]):
        for each in by_topic[topic_id]:
            offset = _first_of_group(state, group, each, next_offsets[each.partition_id])
            needed[each.partition_id] = min(offset, needed.get(each.partition_id, offset))
    return needed


def reader_counts(state: State, topic_ids: set[int]) -> Counter[int]:
    """Return the number of readers of each topic.

    `finished_ends` visits every partition of a topic once for each reader.
    """
    return Counter(topic_id for topic_id, _ in _readers(state, topic_ids))


def _lower(ends: dict[Partition, int], partition: Partition, offset: int) -> None:
    """Lower a partition's end to `offset`, or drop the partition if nothing is left to trim."""
    if offset <= partition.start_offset:
        ends.pop(partition, None)
    elif partition in ends:
        ends[partition] = min(ends[partition], offset)


def _readers(state: State, topic_ids: set[int]) -> Iterator[tuple[int, FirstNeeded]]:
    """Yield each reader of each topic, with the id of that topic."""
    topics = [state.topic_table.by_id[each] for each in topic_ids]
    topic_id_of = {
        each.partition_id: topic.topic_id for topic in topics for each in topic.partitions
    }
    for queue in state.queues.by_name.values():
        read_partition_ids = topic_id_of.keys() & queue.positions.keys()
        read_topic_ids = {topic_id_of[each] for each in read_partition_ids}
        for topic_id in read_topic_ids | topic_ids.intersection(queue.starts):
            yield topic_id, partial(_needed_by_queue, queue)
    for topic in topics:
        if name := topic.settings.configs.get(REQUIRED_QUEUE):
            yield topic.topic_id, partial(_needed_by_queue, state.queues.by_name.get(name))
    for group, topic_id in _groups(state, topics):
        yield topic_id, partial(_needed_by_group, state, group)


def _groups(state: State, topics: Sequence[Topic]) -> set[tuple[str, int]]:
    """Return each group that reads one of the topics, with the id of that topic."""
    groups = set(state.groups.readers({topic.name: topic.topic_id for topic in topics}))
    groups.update(state.transactions.staged.readers({topic.topic_id for topic in topics}))
    return groups


def _needed_by_queue(queue: StoredQueue | None, partition: Partition) -> int:
    position = None if queue is None else queue.positions.get(partition.partition_id)
    return 0 if position is None else position.first_unfinished


def _needed_by_group(state: State, group: str, partition: Partition) -> int:
    return _first_of_group(state, group, partition, partition.log.next_offset)


def _first_of_group(
    state: State, group: str, partition: Partition | ForeignPartition, next_offset: int
) -> int:
    partition_key = partition.topic.topic_id, partition.name.partition
    committed = state.groups.offset_of(group, *partition_key)
    if committed is None:
        return 0
    # An open transaction may commit or abort, so the group may resume at any of these offsets.
    offsets = [committed.offset, *state.transactions.staged.offsets_at(group, partition_key)]
    # Kafka's clients may commit any number.  A consumer whose offset is beyond the end of the log
    # may reset to the start, and then needs all records.
    return min(offsets) if max(offsets) <= next_offset else 0
