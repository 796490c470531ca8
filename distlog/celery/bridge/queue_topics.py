"""Creates the topics of one task queue, and keeps their settings safe for tasks."""

import asyncio
import contextlib
import hashlib
import logging
import re
from collections.abc import AsyncIterator

from distlog.base.derived_topics import task_dead_letters, task_topic
from distlog.celery.bridge.topics import (
    adopt_topic,
    configure_command,
    is_missing,
    matches_retention,
    raise_size_limit,
    record_size_max,
    try_correction,
)
from distlog.celery.once import warn_once
from distlog.celery.protocol import BrokerSettings
from distlog.client import Client, TopicRange
from distlog.client.topic_admin import shards_of_topic
from distlog.errors import InvalidRequest, ShardUnavailable, TopicNotFound, causes

logger = logging.getLogger("distlog.client.celery")

UNUSUAL = re.compile(r"[^A-Za-z0-9._-]")
NAME_LENGTH_MAX = 150
# How long a step of a declaration or a join waits for data shards.
SHARD_TIMEOUT_S = 2.0
TRIMS_FINISHED = "distlog.trim.finished.enable"
SIZE_CONFIG = "max.message.bytes"
SHARDS_CONFIG = "distlog.shards"


class QueueTopics:
    """The first topic of a queue, its extra topics, and the topic of its dead letters."""

    def __init__(self, client: Client, settings: BrokerSettings, queue: str) -> None:
        self._client = client
        self._settings = settings
        self._name = topic_part(queue)
        # Also the name of the queue in the cluster.
        self.first = self.with_suffix("")
        self.dead_letters = task_dead_letters(settings.prefix, self._name)
        # The topics with settings that can lose tasks, which this program could not correct.
        self.unsafe: set[str] = set()
        # The topics whose limit for records this program has checked.
        self._sized: set[str] = set()

    def with_suffix(self, suffix: str) -> str:
        return task_topic(self._settings.prefix, self._name, suffix)

    def suffix_of(self, topic: str) -> str:
        return topic.removeprefix(f"{self._settings.prefix}.queue").removesuffix(f".{self._name}")

    @contextlib.asynccontextmanager
    async def unless_a_shard_is_down(self) -> AsyncIterator[None]:
        """Leave the body with a warning if a data shard of the queue does not answer."""
        has_shards = any(await shards_of_topic(self._client, self.first))
        try:
            async with asyncio.timeout(SHARD_TIMEOUT_S if has_shards else None):
                yield
        except TimeoutError, ShardUnavailable:
            logger.warning("a shard does not answer: see `distlog shard list` queue=%s", self.first)

    # --- Creating ---

    async def create_missing(self) -> None:
        if await is_missing(self._client, self.first):
            await self._create(self.dead_letters)
            await self._create(self.first)

    async def restore_dead_letters(self) -> None:
        # Operators delete this topic to discard the letters.  The client would create it again, but
        # without the app's settings.
        if await is_missing(self._client, self.dead_letters):
            async with self.unless_a_shard_is_down():
                await self._create(self.dead_letters)

    async def _create(self, topic: str) -> None:
        configs = self._configs_of(topic)
        await self._client.create_topic(
            topic,
            partition_count=self._settings.partition_count,
            # The nodes' default retention would delete waiting tasks.
            retention_age_ms=0,
            retention_size=0,
            record_size_max=0 if SIZE_CONFIG in configs else record_size_max(self._client),
            configs=configs,
            exist_ok=True,
        )

    async def create_extra(self, topic: str) -> int:
        """Create a topic like the first one, which an operator may have changed.  Return its id."""
        first = await self._client.describe_topic(self.first)
        configs = {name: text for name, text in first.configs.items() if name != SHARDS_CONFIG}
        return await self._client.create_topic(
            topic,
            partition_count=len(first.partitions),
            segment_size_max=first.segment_size_max,
            retention_age_ms=0,
            retention_size=0,
            record_size_max=first.record_size_max or record_size_max(self._client),
            configs={TRIMS_FINISHED: "true", **configs, **self._needed_configs(topic)},
            shards=first.shards,
            exist_ok=True,
        )

    def _configs_of(self, topic: str) -> dict[str, str]:
        given = dict(self._settings.topic_configs)
        if topic == self.dead_letters:
            # After the queue's deletion, any reader of the letters would have them trimmed.
            given[TRIMS_FINISHED] = "false"
        return {TRIMS_FINISHED: "true", **given, **self._needed_configs(topic)}

    def _needed_configs(self, topic: str) -> dict[str, str]:
        """Return the configs that a topic needs, whatever the app asks for."""
        if topic == self.dead_letters:
            return {"errors.deadletterqueue.group.enable": "true"}
        # While the nodes do not know the queue, any consumer group of the topic could otherwise
        # have the waiting tasks trimmed.
        return {"distlog.trim.finished.queue": self.first}

    # --- Correcting ---

    async def correct_all(self, extra_topics: list[str]) -> None:
        """Make the existing topics keep their records, or log why this program cannot."""
        for topic in (self.first, *extra_topics, self.dead_letters):
            if not await try_correction(self.correct(topic)):
                self.unsafe.add(topic)

    async def correct(self, topic: str) -> None:
        """Correct one topic if it exists.  Raises InvalidRequest if this program may not."""
        with contextlib.suppress(TopicNotFound):
            found = await self._client.describe_topic(topic)
            has_configs = self._needed_configs(topic).items() <= found.configs.items()
            if not (has_configs and matches_retention(found)):
                was_set_up = has_configs and TRIMS_FINISHED in found.configs
                if not was_set_up:
                    await self._set_up(found)
                elif topic != self.dead_letters:
                    # Operators may change its other settings, and the retention of the letters.
                    await adopt_topic(self._client, topic, {})
            if topic not in self._sized and SIZE_CONFIG not in self._configs_of(topic):
                await raise_size_limit(self._client, found)
                self._sized.add(topic)
        self.unsafe.discard(topic)

    async def _set_up(self, topic: TopicRange) -> None:
        """Give Celery's settings to a topic that another program has created, such as a mirror.

        Raises InvalidRequest if this program may not, unless the topic keeps all its tasks.
        """
        configs = self._configs_of(topic.name)
        try:
            await adopt_topic(self._client, topic.name, configs)
        except InvalidRequest as error:
            is_forbidden = error.cause == causes.CORRECTION_NOT_AUTHORIZED
            keeps_all = matches_retention(topic) and topic.configs.get(TRIMS_FINISHED) != "true"
            if not (is_forbidden and keeps_all) or topic.name == self.dead_letters:
                raise
            command = configure_command(topic.name, configs)
            warn_once("finished tasks stay on disk until an administrator runs `%s`", command)


def topic_part(queue: str) -> str:
    """Return a queue's name in a form that topics allow.  Different names stay different."""
    plain = UNUSUAL.sub("_", queue)[:NAME_LENGTH_MAX]
    if plain == queue:
        return queue
    return f"{plain}-{hashlib.sha256(queue.encode()).hexdigest()[:12]}"
