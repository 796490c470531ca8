"""Finds the shard of a partition, and sends calls there.

The client remembers the placement of each topic.  A placement becomes wrong if a partition moves,
or if its topic is deleted and created again.  A node then refuses the call with WrongShard, and the
client asks again.  It also asks while a data shard is unavailable, because the former owner of a
partition may be permanently gone.

In a cluster without shards, no read or write asks for a placement.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER, data_shards_in
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline, RetryPauses
from distlog.client.transport.nodes import RemoteNode, attempt_of
from distlog.client.transport.responses import partition_range_of
from distlog.client.transport.routing import FailureTimes, Routing
from distlog.client.transport.shards import Placement, PlacementLookup
from distlog.client.values import DEFAULT_TOPIC, PartitionRange, TopicRange
from distlog.errors import (
    DistlogError,
    NoLeader,
    NotAuthorized,
    OutcomeUnknown,
    PartitionNotFound,
    ShardUnavailable,
    Unreachable,
    WrongShard,
)

# A client that has used more topics forgets their placements, and asks again.
PLACEMENT_COUNT_MAX = 10_000
# The errors of a shard that may have lost a partition, and cannot say so.
OUTAGES = (NoLeader, Unreachable, OutcomeUnknown)
# The calls that fail in an outage share a lookup of this age.
OUTAGE_AGE_MAX_S = 0.1
# The timeout of that lookup, which delays the next attempt.
OUTAGE_LOOKUP_S = 1.0


async def placement_of(
    routing: Routing, topic: str, deadline: Deadline, *, age_max_s: float = math.inf
) -> Placement:
    """Return the shard of each partition of a topic.  Raises TopicNotFound.

    Shard 0 answers, or any shard of the topic.

    Args:
        age_max_s: Ask again if the remembered placement is this old; 0 always asks.
    """
    topic = topic or DEFAULT_TOPIC
    known = routing.shards
    oldest = asyncio.get_running_loop().time() - age_max_s
    while (found := known.placements.get(topic)) is None or found.asked_at <= oldest:
        lookup = known.lookups.setdefault(topic, PlacementLookup())
        if not lookup.is_running:
            return await _look_up(routing, topic, deadline, lookup)
        try:
            async with asyncio.timeout_at(deadline.end), lookup.ended:
                await lookup.ended.wait()
        except TimeoutError:
            problem = f"no node has said where the partitions of {topic} are"
            raise Unreachable(routing.names_text, problem) from None
    return found


async def _look_up(
    routing: Routing, topic: str, deadline: Deadline, lookup: PlacementLookup
) -> Placement:
    """Ask for a placement, and wake all waiting callers.  After a failure, only the next asks."""
    placements = routing.shards.placements
    found = None
    lookup.is_running = True
    try:
        found = await _ask(routing, topic, deadline)
        if len(placements) >= PLACEMENT_COUNT_MAX:
            placements.clear()
        placements[topic] = found
        return found
    finally:
        lookup.is_running = False
        async with lookup.ended:
            if found is None:
                lookup.ended.notify()
            else:
                lookup.ended.notify_all()


async def _ask(routing: Routing, topic: str, deadline: Deadline) -> Placement:
    asked_at = asyncio.get_running_loop().time()
    request = log_pb2.DescribeTopicRequest(topic=topic, only_placement=True)
    attempt = attempt_of(lambda node: node.cluster.DescribeTopic, request)
    response = await retries.read(routing, attempt, deadline, at_any_shard=True)
    shards = tuple(response.placement.shards)
    if data_shards_in(shards):
        routing.shards.expect(shards)
    return Placement(
        response.placement.topic_id, shards, asked_at, response.placement.record_size_max
    )


async def shards_to_call(
    routing: Routing, topic: str, deadline: Deadline, *, age_max_s: float = math.inf
) -> tuple[int, ...]:
    """Return the shards of `placement_of`, before a read or a write.

    A caller without rights gets shard 0, whose refusal then names the right that it really needs.
    """
    try:
        return (await placement_of(routing, topic, deadline, age_max_s=age_max_s)).shards
    except NotAuthorized:
        return (CONTROLLER,)


def forget_placement(routing: Routing, topic: str, error: Exception) -> None:
    """Forget a topic's placement, because `error` suggests that it is out of date."""
    routing.shards.placements.pop(topic or DEFAULT_TOPIC, None)
    if isinstance(error, WrongShard):
        routing.shards.expect([error.shard])


async def check_owner(
    partitions: Sequence[tuple[str, int]], deadline: Deadline, routing: Routing, error: DistlogError
) -> None:
    """After a failed attempt at a shard, raise WrongShard if one of the partitions has left it."""
    if isinstance(error, WrongShard):
        raise error
    # Shard 0 is never removed, so it redirects its callers itself.
    if routing.shard == CONTROLLER or not isinstance(error, OUTAGES) or not deadline.allows():
        return
    controller = routing.of_shard(CONTROLLER)
    lookup = Deadline(min(OUTAGE_LOOKUP_S, deadline.remaining_s()))
    for topic, partition in partitions:
        try:
            found = await placement_of(controller, topic, lookup, age_max_s=OUTAGE_AGE_MAX_S)
        except DistlogError:
            return
        if partition < len(found.shards) and found.shards[partition] != routing.shard:
            raise WrongShard(topic or DEFAULT_TOPIC, partition, found.shards[partition])


async def routing_for(
    routing: Routing, topic: str, partition: int, deadline: Deadline, *, age_max_s: float = math.inf
) -> Routing:
    """Return the routing of a partition's shard.  Raises TopicNotFound."""
    await retries.wait_for_any_node(routing, deadline)
    if not routing.shards.by_number:
        return routing
    shards = await shards_to_call(routing, topic, deadline, age_max_s=age_max_s)
    if partition >= len(shards):
        shards = await shards_to_call(routing, topic, deadline, age_max_s=0)
    # Only shard 0 can deny a partition: the shard that has answered may not know it yet.
    return routing.of_shard(shards[partition] if partition < len(shards) else CONTROLLER)


async def at_partition[Result](
    routing: Routing,
    topic: str,
    partition: int,
    deadline: Deadline,
    call: Callable[[Routing], Awaitable[Result]],
) -> Result:
    """Return the result of `call` with the routing of a partition's shard.

    Raises the errors of `call`, but ShardUnavailable in the place of WrongShard.
    """
    pauses = None
    while True:
        try:
            return await call(await routing_for(routing, topic, partition, deadline))
        except (WrongShard, ShardUnavailable) as error:
            forget_placement(routing, topic, error)
            if isinstance(error, ShardUnavailable):
                raise
            pauses = pauses or routing.retry_pauses()
            await pause_after_redirect(error, pauses, deadline)


async def pause_after_redirect(
    redirect: WrongShard, pauses: RetryPauses, deadline: Deadline
) -> None:
    """Wait before the next attempt.  Raises ShardUnavailable if the deadline allows none."""
    pause_s = pauses.next_pause_s(redirect)
    if not deadline.allows(pause_s):
        raise not_reached(redirect) from None
    await asyncio.sleep(pause_s)


async def read_partition[Result](
    routing: Routing,
    topic: str,
    partition: int,
    call: Callable[[RemoteNode, float], Awaitable[Result]],
    deadline: Deadline,
    prefer: str = "",
    failed_at: FailureTimes | None = None,
) -> Result:
    """Like `retries.read`, at the shard of a partition."""
    if not routing.has_answered:
        # Unlike `wait_for_any_node`, this begins at the preferred node, and fails as a read does.
        await retries.read(routing, _no_call, deadline, prefer, at_any_shard=True)
    if not routing.shards.by_number:
        try:
            return await retries.read(routing, call, deadline, prefer, failed_at=failed_at)
        except WrongShard as error:
            forget_placement(routing, topic, error)
    check = partial(check_owner, [(topic, partition)], deadline)

    def read_at(shard: Routing) -> Awaitable[Result]:
        return retries.read(shard, call, deadline, prefer, check_owner=check, failed_at=failed_at)

    return await at_partition(routing, topic, partition, deadline, read_at)


async def _no_call(_node: RemoteNode, _timeout_s: float) -> None:
    """Do nothing: the node has answered already."""


class TopicPart(NamedTuple):
    """The ranges of one partition of a topic, or of all."""

    name: str
    topic_id: int
    # The number of partitions of the whole topic.
    partition_count: int
    partitions: Sequence[PartitionRange]
    configs: Mapping[str, str]

    @classmethod
    def whole(cls, topic: TopicRange) -> TopicPart:
        partitions = topic.partitions
        return cls(topic.name, topic.topic_id, len(partitions), partitions, topic.configs)

    @property
    def is_compacted(self) -> bool:
        return "compact" in self.configs.get("cleanup.policy", "")

    @property
    def is_in_time_order(self) -> bool:
        """Whether the times of a partition's records never decrease."""
        return self.configs.get("message.timestamp.type") == "LogAppendTime"


async def describe_partition(
    routing: Routing, topic: str, partition: int, deadline: Deadline, prefer: str = ""
) -> TopicPart:
    """Return the range of one partition.  Other shards may be down.

    Raises TopicNotFound and PartitionNotFound.
    """
    found = await describe_shard_part(routing, topic, partition, deadline, prefer)
    own = tuple(each for each in found.partitions if each.partition == partition)
    return found._replace(partitions=own)


async def describe_shard_part(
    routing: Routing, topic: str, partition: int, deadline: Deadline, prefer: str = ""
) -> TopicPart:
    """Like `describe_partition`, but return all of the topic's partitions on that shard."""
    topic = topic or DEFAULT_TOPIC
    request = log_pb2.DescribeTopicRequest(topic=topic, only_placement=True)

    async def describe(node: RemoteNode, timeout_s: float) -> TopicPart:
        response = await node.cluster.DescribeTopic(request, timeout=timeout_s)
        placement = response.placement
        own = tuple(map(partition_range_of, placement.own))
        if any(each.partition == partition for each in own):
            configs = dict(placement.configs)
            return TopicPart(topic, placement.topic_id, len(placement.shards), own, configs)
        if partition >= len(placement.shards):
            raise PartitionNotFound(topic, partition)
        owner = placement.shards[partition]
        if owner == routing.shards.at.get(node.name):
            raise not_served(topic, partition, owner)
        raise WrongShard(topic, partition, owner)

    return await read_partition(routing, topic, partition, describe, deadline, prefer)


async def require_served(
    routing: Routing, topic: str, partitions: Sequence[int], deadline: Deadline
) -> None:
    """Wait until a shard serves these partitions.  Raises WrongShard if one of them has left it."""
    topic = topic or DEFAULT_TOPIC
    request = log_pb2.DescribeTopicRequest(topic=topic, only_placement=True)

    async def describe(node: RemoteNode, timeout_s: float) -> None:
        placement = (await node.cluster.DescribeTopic(request, timeout=timeout_s)).placement
        missing = set(partitions) - {each.partition for each in placement.own}
        for partition, owner in enumerate(placement.shards):
            if partition not in missing:
                continue
            if owner == routing.shard:
                raise not_served(topic, partition, owner)
            raise WrongShard(topic, partition, owner)

    await retries.read(routing, describe, deadline)


def not_served(topic: str, partition: int, shard: int) -> ShardUnavailable:
    """Return the error for a partition that its own shard has not described."""
    return ShardUnavailable(f"partition {partition} of {topic} is moving, or offline", 0.0, shard)


def not_reached(redirect: WrongShard) -> ShardUnavailable:
    """Return the error for a call whose time has run out while it followed a partition.

    A program cannot choose the shard, so WrongShard would give it no remedy.
    """
    return not_served(redirect.topic, redirect.partition, redirect.shard)
