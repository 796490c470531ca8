"""The replicated log of an early release, with today's interface for partitions."""

from typing import Any

from distlog.cluster.reads.status import LogExtent, PartitionDescription, TopicDescription
from distlog.records.partitions import TopicPartition, log_name

# The releases take the partition as text, in the first argument.
TAKE_PARTITION = ("propose_append", "read", "wait_for", "trim_topic", "offset_for_time")


class ReleasedLog:
    """Forwards everything to the release's `ReplicatedLog`."""

    def __init__(self, log: Any) -> None:
        self._log = log
        self.reads = self.writes = self.admin = self.clock = self

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._log, name)
        if name not in TAKE_PARTITION:
            return found
        return lambda partition, *args, **options: found(log_name(*partition), *args, **options)

    def extent(self, partition: TopicPartition) -> LogExtent:
        found = self._log.topic(log_name(*partition))
        return LogExtent(found.start_offset, found.high_watermark, found.topic_id)

    def topic(self, name: str) -> TopicDescription:
        return _described(self._log.topic(name))

    async def confirmed_topic(self, name: str) -> TopicDescription:
        return _described(await self._log.confirmed_topic(name))

    def topics(self) -> tuple[TopicDescription, ...]:
        return tuple(map(_described, self._log.topics()))


def _described(topic: Any) -> TopicDescription:
    """Convert a description that has partition 0 in its own fields.

    0.1.0 has no other partitions.
    """
    others = getattr(topic, "partitions", ())
    sizes = [topic.size - sum(each.size for each in others), *(each.size for each in others)]
    partitions = tuple(
        PartitionDescription(
            number, each.start_offset, each.high_watermark, each.last_timestamp_ms, sizes[number]
        )
        for number, each in enumerate((topic, *others))
    )
    return TopicDescription(topic.topic_id, topic.name, topic.limits, topic.retention, partitions)
