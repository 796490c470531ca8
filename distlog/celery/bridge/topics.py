"""Creates the topics with fixed names, and corrects topics that other programs have created."""

from __future__ import annotations

from datetime import timedelta

from distlog.client import Client
from distlog.errors import InvalidRequest, NotAuthorized, TopicNotFound

FOREVER = timedelta(0)
# Nodes free only whole segments.
SEGMENT_SIZE = 8 << 20


async def ensure_topic(client: Client, topic: str, policy: str, age: timedelta) -> None:
    """Create a topic if it is missing.  Only then does the client need the right to create it."""
    try:
        found = await client.describe_topic(topic)
    except TopicNotFound:
        await client.create_topic(
            topic,
            partition_count=1,
            cleanup_policy=policy,
            retention_age_ms=age,
            retention_size=0,
            segment_size_max=SEGMENT_SIZE,
            # Queues need shard 0 anyway.  Any other shard would be a second cause of outages.
            shards=0,
            exist_ok=True,
        )
    else:
        if "compact" in policy and not found.is_compacted:
            await adopt_topic(client, topic, {"cleanup.policy": policy}, age)


async def adopt_topic(
    client: Client, topic: str, configs: dict[str, str], age: timedelta = FOREVER
) -> None:
    """Give Celery's settings to a topic that another program has created.

    A Kafka consumer creates a missing topic, and the nodes' default retention then deletes records.

    Raises InvalidRequest if the client may not change the topic.
    """
    age_ms = age // timedelta(milliseconds=1)
    wanted = {
        "cleanup.policy": "delete",
        "retention.ms": str(age_ms or -1),
        "retention.bytes": "-1",
        **configs,
    }
    try:
        await client.configure_topic(topic, configs=wanted)
    except NotAuthorized:
        flags = " ".join(f"--set {name}={value}" for name, value in wanted.items())
        problem = (
            f"{topic} lacks Celery's settings, and could lose records: have an administrator run "
            f"`distlog topic configure {topic} {flags}`"
        )
        raise InvalidRequest("topic", problem) from None
