"""Creates the topics with fixed names."""

from __future__ import annotations

from datetime import timedelta

from distlog.client import Client
from distlog.errors import TopicNotFound

FOREVER = timedelta(0)
# Nodes free only whole segments.
SEGMENT_SIZE = 8 << 20


async def ensure_topic(client: Client, topic: str, policy: str, age: timedelta) -> None:
    """Create a topic if it is missing.  Only then does the client need the right to create it."""
    try:
        await client.describe_topic(topic)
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
