"""Creates the topics with fixed names, and corrects topics that other programs have created."""

import logging
from collections.abc import Awaitable
from datetime import timedelta

from distlog.celery.once import warn_once
from distlog.client import Client, TopicRange
from distlog.client.topic_admin import shards_of_topic
from distlog.errors import InvalidRequest, NotAuthorized, TopicNotFound, causes

logger = logging.getLogger("distlog.client.celery")

FOREVER = timedelta(0)
MILLISECOND = timedelta(milliseconds=1)
# Nodes free only whole segments.
SEGMENT_SIZE = 8 << 20
# The nodes' default limit for a record, and the highest limit that a topic can set.
DEFAULT_RECORD_SIZE_MAX = 1 << 20
RECORD_SIZE_MAX = 7 << 20


async def is_missing(client: Client, topic: str) -> bool:
    """Tell whether a topic is missing, even if one of its shards is down."""
    try:
        await shards_of_topic(client, topic)
    except TopicNotFound:
        return True
    return False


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
            record_size_max=record_size_max(client),
            # Queues need shard 0 anyway.  Any other shard would be a second cause of outages.
            shards=0,
            exist_ok=True,
        )
    else:
        # The topics that are not compacted hold only transient messages.
        if "compact" in policy and not matches_retention(found, policy, age):
            await adopt_topic(client, topic, {}, policy, age)
        if "compact" not in policy:
            await raise_size_limit(client, found)


def record_size_max(client: Client) -> int:
    """Return the limit for the messages of a new topic.

    Returns 0 if the operator has changed the nodes' own limit, which then applies.
    """
    return RECORD_SIZE_MAX if client.record_size_max == DEFAULT_RECORD_SIZE_MAX else 0


async def raise_size_limit(client: Client, topic: TopicRange) -> bool:
    """Allow large messages in a topic without a limit of its own.  Tell whether it changed.

    Version 0.5.0 created such topics.  Without the right to change one, log the command.
    """
    if topic.record_size_max or not record_size_max(client):
        return False
    try:
        await client.configure_topic(topic.name, record_size_max=RECORD_SIZE_MAX)
    except NotAuthorized:
        command = f"distlog topic configure {topic.name} --record-size-max 7MiB"
        warn_once("messages above 1 MiB fail until an administrator runs `%s`", command)
        return False
    return True


async def try_correction(correction: Awaitable[None]) -> bool:
    """Warn and return False if this program may not correct a topic's settings.

    A worker must go on: Celery drops the retry or the rest of a chain that it cannot send.
    """
    try:
        await correction
    except InvalidRequest as error:
        if error.cause != causes.CORRECTION_NOT_AUTHORIZED:
            raise
        logger.warning("cannot correct a topic's settings problem=%r", str(error))
        return False
    return True


def matches_retention(topic: TopicRange, policy: str = "delete", age: timedelta = FOREVER) -> bool:
    """Tell whether a topic has this cleanup policy and this age limit, and no size limit."""
    actual = topic.cleanup_policy, topic.retention_age_ms, topic.retention_size
    return actual == (policy, age // MILLISECOND, 0)


async def adopt_topic(
    client: Client,
    topic: str,
    configs: dict[str, str],
    policy: str = "delete",
    age: timedelta = FOREVER,
) -> None:
    """Give Celery's settings to a topic that another program has created or changed.

    A Kafka consumer creates a missing topic, and the nodes' default retention then deletes records.

    Raises InvalidRequest if the client may not change the topic.
    """
    age_ms = age // MILLISECOND
    wanted = {
        **configs,
        "cleanup.policy": policy,
        "retention.ms": str(age_ms or -1),
        "retention.bytes": "-1",
    }
    try:
        await client.configure_topic(topic, configs=wanted)
    except NotAuthorized:
        problem = (
            f"{topic} does not have Celery's settings, and could lose records: have an "
            f"administrator run `{configure_command(topic, wanted)}`"
        )
        raise InvalidRequest("topic", problem, cause=causes.CORRECTION_NOT_AUTHORIZED) from None
    logger.warning("replaced settings that could lose records topic=%s new=%s", topic, wanted)


def configure_command(topic: str, configs: dict[str, str]) -> str:
    """Return the command with which an administrator gives these settings to a topic."""
    flags = " ".join(f"--set {name}={value}" for name, value in configs.items())
    return f"distlog topic configure {topic} {flags}"
