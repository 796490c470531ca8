"""Lists what a mirror would copy, and what would stop it.  It changes neither cluster."""

from collections.abc import Mapping
from contextlib import suppress

from distlog.api.log.v1 import log_pb2
from distlog.base.display import count_text, names_text
from distlog.client import Client, TopicRange
from distlog.client.admin import routing_of
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    NotAuthorized,
    OffsetInGap,
    OffsetOutOfRange,
    TopicNotFound,
)
from distlog.mirror import obstacles, target
from distlog.mirror.groups import NO_GROUPS, readers_by_topic, readers_text
from distlog.mirror.mirror import Mirror
from distlog.mirror.omissions import (
    ACLS_STAY,
    acl_lines,
    omission_lines,
    settings_text,
    uncopied_groups_text,
)
from distlog.mirror.settings import lower_limits, settings_of
from distlog.mirror.values import MirrorOptions, SourceFailed, SourceGroups, SourceTopic
from distlog.server.common.topic_configs import ClusterFacts, change_of
from distlog.state.configs import TAKES_DEAD_LETTERS
from distlog.state.groups.stored import check_group_name
from distlog.state.kinds.topics import PARTITION_COUNT_MAX
from distlog.state.settings import TopicDefaults
from distlog.state.shards.placement_text import parse_placement

NO_QUEUES = (
    "the source has dead-letter topics, but shows no queue: check that the mirror's principal may "
    "describe the queues"
)


async def preview(mirror: Mirror) -> list[str]:
    """Print the topics with their groups, and return the obstacles.  Raises FAILURES."""
    options = mirror.options
    voter_count = len(await mirror.client.servers())
    facts = ClusterFacts(0, voter_count, TopicDefaults(), has_object_store=True)
    here = {topic.name: topic for topic in await mirror.client.list_topics()}
    there = await mirror.source.topics(options)
    topics = [each for each in there.topics.values() if not obstacles.is_unused_default(each)]
    groups = SourceGroups({}, [])
    if options.wants_groups:
        groups = await mirror.source.groups(options, is_thorough=True)
    readers = readers_by_topic(groups)
    problems = dict(there.failures)
    for name in obstacles.orphans(there, here.values(), options):
        problems[name] = obstacles.NOT_SHOWN
    for name in await mirror.source.unreadable([topic.name for topic in topics]):
        problems[name] = "the source refuses access: give the mirror's principal Read on the topic"
    for topic in topics:
        _describe(mirror, topic, readers.get(topic.name))
        if problem := await _topic_obstacle(mirror, topic, here.get(topic.name), facts):
            problems[topic.name] = problem
    for line in omission_lines(topics, there.left_out, options):
        mirror.report.say(line)
    queues, queue_failures = await mirror.queues.preview([topic.name for topic in topics])
    if queues:
        mirror.report.say(f"queues that will follow the source: {names_text(queues)}")
    if uncopied := uncopied_groups_text(groups, queues):
        mirror.report.say(uncopied)
    if names := await mirror.unplaced_share_groups(topics):
        mirror.report.say(f"share groups that need positions before --promote: {names_text(names)}")
    has_dead_letters = any(topic.configs.get(TAKES_DEAD_LETTERS) == "true" for topic in topics)
    if has_dead_letters and options.groups is None and not queues and not uncopied:
        mirror.report.say(NO_QUEUES)
    if options.wants_groups and not groups.groups:
        mirror.report.warn(NO_GROUPS)
    await _describe_acls(mirror)
    found = [f"topic {name}: {problem}" for name, problem in sorted(problems.items())]
    if not topics and not problems:
        found.append(obstacles.NO_TOPICS)
    found += await _cluster_obstacles(mirror.client, options, topics, here)
    found += groups.failures + queue_failures
    for name in sorted({group for topic in topics for group in readers.get(topic.name, ())}):
        if problem := await _group_obstacle(mirror.client, name):
            found.append(f"group {name!r} (--groups can leave it out): {problem}")
    return found


def _describe(mirror: Mirror, topic: SourceTopic, readers: list[str] | None) -> None:
    partitions = count_text(len(topic.ends), "partition")
    offsets = count_text(sum(topic.ends) - sum(topic.starts), "offset")
    left_out = settings_text(topic, mirror.options)
    settings = settings_of(topic.configs, mirror.options.configs)
    for text in (
        f"{partitions}, {offsets}; {readers_text(readers)}{left_out}",
        *settings.notes,
        *lower_limits(topic.configs, settings.own, mirror.client.record_size_max),
    ):
        mirror.report.say(f"topic {topic.name}: {text}")


async def _describe_acls(mirror: Mirror) -> None:
    try:
        lines = acl_lines(await mirror.source.acls())
    except SourceFailed as error:
        # The copy itself needs no right to read them.
        lines = [f"{ACLS_STAY}, and were not checked: {error}"]
    for line in lines:
        mirror.report.say(line)


async def _topic_obstacle(
    mirror: Mirror, topic: SourceTopic, here: TopicRange | None, facts: ClusterFacts
) -> str | None:
    if here and (obstacle := obstacles.obstacle_of(topic, here, mirror.clock.wall_ms())):
        return obstacle
    settings = settings_of(topic.configs, mirror.options.configs)
    try:
        change_of(settings.followed | settings.own, facts.defaults.configuration, facts)
    except InvalidRequest as error:
        return f"{error}; check --set"
    try:
        # A node checks the caller's rights before it looks at the topic, the batches or the offset.
        with suppress(InvalidRequest, TopicNotFound):
            await target.send_append(mirror.client, log_pb2.AppendMirroredRequest(topic=topic.name))
        with suppress(TopicNotFound, OffsetOutOfRange, OffsetInGap):
            await mirror.client.read(topic.name, 0, partition=0)
    except NotAuthorized as error:
        return str(error)
    return None


async def _cluster_obstacles(
    client: Client,
    options: MirrorOptions,
    topics: list[SourceTopic],
    here: Mapping[str, TopicRange],
) -> list[str]:
    found = []
    counts = {name: len(topic.partitions) for name, topic in here.items()}
    counts |= {topic.name: len(topic.ends) for topic in topics}
    if (count := sum(counts.values())) > PARTITION_COUNT_MAX:
        problem = f"the cluster would have {count} partitions, and holds {PARTITION_COUNT_MAX}"
        found.append(f"{problem}: choose fewer with --topics")
    if options.shards:
        known = await routing_of(client).shard_numbers()
        for shard in sorted(set(parse_placement(options.shards) or ()) - set(known)):
            found.append(f"--shards: there is no shard {shard}: see `distlog shard list`")
    return found


async def _group_obstacle(client: Client, name: str) -> str | None:
    try:
        check_group_name(name)
        await target.fetch_positions(client, name)
    except DistlogError as error:
        return str(error)
    return None
