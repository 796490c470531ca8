"""Creates the topic for the dead letters of a queue, when a worker finds it missing."""

import contextlib

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER, data_shards_in
from distlog.client.consuming.job import WorkerSettings
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.placement import placement_of
from distlog.client.transport.routing import Routing
from distlog.errors import NoLeader, OutcomeUnknown, TopicExists, TopicNotFound, Unreachable

# The setting by which a dead-letter topic gains a partition on each shard that needs one.
GROWS = "distlog.dead.letters.grow.enable"
# How long the creation of a dead-letter topic waits for data shards.
SPREAD_TIMEOUT_S = 3.0


async def create_dead_letters(routing: Routing, settings: WorkerSettings, topic: str) -> None:
    """Create the topic, with a partition on each shard of the jobs."""
    deadline = Deadline(settings.timeout_s)
    shards: set[int] = set()
    if routing.shards.by_number:
        for each in settings.sources_of(topic):
            shards.update((await placement_of(routing, each, deadline)).shards)
    if data_shards_in(shards):
        with contextlib.suppress(NoLeader, OutcomeUnknown, Unreachable):
            await _create_topic(routing, topic, shards, Deadline(SPREAD_TIMEOUT_S))
            return
        # A shard is down.  Each shard gets its partition with its first dead letter instead.
        with contextlib.suppress(TopicNotFound):
            await placement_of(routing, topic, deadline, age_max_s=0)
            return
        shards = {CONTROLLER}
    await _create_topic(routing, topic, shards, deadline)


async def _create_topic(routing: Routing, topic: str, shards: set[int], deadline: Deadline) -> None:
    configs = {"errors.deadletterqueue.group.enable": "true", GROWS: "true"}
    if shards:
        configs["distlog.shards"] = ",".join(map(str, sorted(shards)))
    count = max(1, len(shards))
    request = log_pb2.CreateTopicRequest(
        topic=topic,
        partition_count=count,
        configs=configs,
        # A leader of the last release would give the topic its default retention.
        keeps_for_ever=True,
        keeps_any_size=True,
    )
    with contextlib.suppress(TopicExists):
        await retries.change(
            routing,
            lambda node, timeout_s: node.cluster.CreateTopic(request, timeout=timeout_s),
            deadline,
            already_done=TopicExists,
        )
