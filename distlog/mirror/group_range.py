"""Moves the groups that a promotion would leave out of range.

Kafka's consumers would skip to the end by default.  A group gets out of range in two ways:

- It is below its partition's start.  The copy of a trim can overtake that of the commit before it.
- It is in a gap, as at a transaction's marker, which expires with the record before it.
"""

from collections.abc import Collection

from distlog.base.concurrency import map_concurrently
from distlog.client import Client, TopicRange
from distlog.errors import DistlogError
from distlog.mirror import target
from distlog.mirror.concurrency import RUNNING_COUNT_MAX
from distlog.mirror.report import MirrorReport
from distlog.records.partitions import TopicPartition
from distlog.state.configs import DELETE

RISK = (
    "may be out of range, and skip records (`distlog group describe` shows the offsets, and "
    "`distlog group reset` raises them)"
)


async def move_groups_into_range(
    client: Client, topics: Collection[TopicRange], now_ms: int, report: MirrorReport
) -> list[str]:
    """Raise the offsets of groups without members, but past no record.  Return the failures."""
    trimmed = {
        topic.name: topic
        for topic in topics
        if topic.retention_age_ms or any(each.start_offset for each in topic.partitions)
    }
    failures = []

    async def move(group: str) -> None:
        moved = {}
        try:
            positions = await target.fetch_positions(client, group)
            for partition, position in positions.items():
                if topic := trimmed.get(partition.topic):
                    offset = await _lasting_offset(
                        client, topic, partition, position.offset, now_ms
                    )
                    if offset > position.offset:
                        moved[partition] = position._replace(offset=offset)
            await target.commit_positions(client, group, moved)
        except DistlogError as error:
            failures.append(f"group {group!r} {RISK}: {error}")
            return
        for partition, position in sorted(moved.items()):
            report.say(
                f"group {group!r}: raised from {positions[partition].offset} to {position.offset} "
                f"in partition {partition.partition} of {partition.topic}, to stay in range"
            )

    try:
        groups = await client.list_groups() if trimmed else []
    except DistlogError as error:
        return [f"groups {RISK}: {error}"]
    idle = [each for each in groups if not each.member_count]
    names = [each.name for each in idle if trimmed.keys() & each.topics]
    await map_concurrently(move, names, RUNNING_COUNT_MAX)
    return failures


async def _lasting_offset(
    client: Client, topic: TopicRange, partition: TopicPartition, offset: int, now_ms: int
) -> int:
    """Return the first offset from `offset` on that is neither trimmed nor in an expired gap."""
    start = int(topic.partitions[partition.partition].start_offset)
    end = int(topic.partitions[partition.partition].high_watermark)
    offset = max(offset, start)
    if not topic.retention_age_ms or DELETE not in topic.cleanup_policy or offset >= end:
        return offset
    following = await target.first_record(client, partition, offset, end)
    gap_end = int(following.offset) if following else end
    if gap_end == offset:
        return offset
    previous = await target.last_fingerprint(client, partition, start, offset)
    is_young = previous and previous.timestamp_ms >= now_ms - topic.retention_age_ms
    return offset if is_young else gap_end
