"""Queues in the cluster metadata: their metadata records, and the effect of these.

Every shard knows each queue's settings and topics, but has positions only in its own partitions.
The `announce_` functions do nothing in a cluster without shards.

Invariant: only `DropQueue` and a reset discard a position.  An image never does.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from distlog.state.queues.settings import LETTERS_PER_TOPIC, dead_letter_topics, has_order
from distlog.state.queues.table import Position, StoredQueue
from distlog.state.shards.records import (
    DropQueue,
    Image,
    PutCursors,
    PutQueue,
    PutQueueTopic,
    QueueChange,
    TopicStart,
)
from distlog.state.tables import State
from distlog.state.topics import Topic

FROM_BEGINNING = TopicStart()


def queue_key(name: str) -> str:
    """Return the key of a queue's settings and topics.

    Clients wait for this key only while the queue is ordered, and when its pause changes.
    Without that wait, a job that is written right after the answer could overtake an earlier one.
    """
    return f"queue {name}"


def progress_key(name: str) -> str:
    """Return the key of a queue's resets and deletions."""
    return f"progress {name}"


def topics_of(state: State, queue: StoredQueue) -> list[Topic]:
    """Return the topics in which a queue has begun, on any shard, sorted by name."""
    table = state.topic_table
    ids = set(queue.starts)
    if state.shards.is_controller:
        ids.update([table.partitions[each].topic.topic_id for each in queue.positions])
    return sorted([table.by_id[each] for each in ids], key=lambda topic: topic.name)


def dead_letter_topics_of(state: State, queue: StoredQueue) -> list[str]:
    """Return the names of a queue's dead-letter topics, which may be missing."""
    topics = topics_of(state, queue) if LETTERS_PER_TOPIC in queue.configs else []
    return dead_letter_topics(queue.configs, (each.name for each in topics))


def ordered_queues_of(state: State, topic: Topic) -> Iterator[str]:
    """Yield the names of the ordered queues that have begun in a topic, on any shard."""
    ids = {each.partition_id for each in topic.own_partitions}
    for name, queue in state.queues.by_name.items():
        if has_order(queue.configs) and (
            topic.topic_id in queue.starts or not ids.isdisjoint(queue.positions)
        ):
            yield name


def shards_of(topics: Iterable[Topic]) -> list[int]:
    return sorted({shard for topic in topics for shard in topic.shards})


def put_cursors(
    state: State, queue: StoredQueue, cursors: Iterable[tuple[int, int]], *, is_reset: bool
) -> None:
    """Give a queue positions in this shard's partitions.  Only a reset replaces existing ones."""
    for partition_id, cursor in cursors:
        old = queue.positions.get(partition_id)
        if is_reset or old is None:
            position = Position(state.last_applied_index, cursor, old.dead_count if old else 0)
            state.queues.put(queue, partition_id, position)


# --- Shard 0 -------------------------------------------------------------------------------------


def announce_settings(state: State, name: str, *, is_awaited: bool) -> None:
    if state.shards.metadata_logs:
        queue = state.queues.by_name[name]
        record = PutQueue(name, tuple(queue.configs.items()))
        awaited_by = shards_of(topics_of(state, queue)) if is_awaited else ()
        state.shards.announce(record, queue_key(name), awaited_by=awaited_by)


def announce_topics(state: State, name: str, topics: Iterable[Topic]) -> None:
    """Announce those of the topics that a queue does not read yet.  Call this before it begins."""
    if state.shards.metadata_logs:
        known = {each.topic_id for each in topics_of(state, state.queues.by_name[name])}
        for topic_id in sorted({each.topic_id for each in topics} - known):
            state.shards.announce(PutQueueTopic(name, topic_id, FROM_BEGINNING), queue_key(name))


def drop_everywhere(state: State, name: str, topic: Topic | None) -> None:
    """Delete a queue on all shards, or only its progress in a topic."""
    topics = topics_of(state, state.queues.by_name[name]) if topic is None else [topic]
    record = DropQueue(name, 0 if topic is None else topic.topic_id)
    state.shards.announce(record, progress_key(name), awaited_by=shards_of(topics), is_forced=True)
    apply_record(state, record)


def image_of_queues(state: State) -> Iterator[QueueChange]:
    for name, queue in sorted(state.queues.by_name.items()):
        yield PutQueue(name, tuple(queue.configs.items()))
        for topic in topics_of(state, queue):
            start = queue.starts.get(topic.topic_id, FROM_BEGINNING)
            yield PutQueueTopic(name, topic.topic_id, start)


# --- All shards ----------------------------------------------------------------------------------


def prepare_for_image(state: State, image: Image) -> None:
    """Forget the topics of all queues, and the unlisted queues that have no progress here."""
    listed = {each.name for each in image.changes if isinstance(each, PutQueue)}
    for name, queue in list(state.queues.by_name.items()):
        queue.starts.clear()
        if name not in listed and not queue.positions:
            del state.queues.by_name[name]


def apply_record(state: State, record: QueueChange) -> None:
    """Apply a metadata record.  It may name a queue or a topic that a full log has left out."""
    if isinstance(record, PutQueue):
        state.queues.by_name.setdefault(record.name, StoredQueue()).configs = dict(record.configs)
    queue = state.queues.by_name.get(record.name)
    if isinstance(record, DropQueue):
        _drop_parked(state, record)
    if queue is None:
        return
    match record:
        case PutQueueTopic(_, topic_id, start) if state.topic_by_id(topic_id):
            queue.starts[topic_id] = start
            queue.started_index = state.last_applied_index
            queue.generation += 1
        case PutCursors(_, cursors, is_reset):
            put_cursors(state, queue, _within_logs(state, cursors), is_reset=is_reset)
        case DropQueue(name, 0):
            state.queues.drop(queue, list(queue.positions))
            del state.queues.by_name[name]
        case DropQueue(_, topic_id) if topic := state.topic_by_id(topic_id):
            state.queues.drop(queue, [each.partition_id for each in topic.own_partitions])
            queue.starts.pop(topic_id, None)
            queue.generation += 1


def _drop_parked(state: State, record: DropQueue) -> None:
    """Delete the progress in parked partitions, too, which a recovery may serve again."""
    for parked in state.topic_table.parked.values():
        handover = parked.handover
        if handover is not None and record.topic_id in (0, parked.partition.topic.topic_id):
            positions = tuple(each for each in handover.positions if each.queue != record.name)
            parked.handover = replace(handover, positions=positions)


def _within_logs(state: State, cursors: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Move each cursor into its log, which a trim or a recovery may have shortened."""
    for partition_id, cursor in cursors:
        if partition := state.partition_by_id(partition_id):
            yield partition_id, min(max(cursor, partition.start_offset), partition.log.next_offset)
