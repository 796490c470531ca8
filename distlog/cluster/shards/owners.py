"""Asks the leaders of other shards about their partitions, with one call for each shard."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from distlog.cluster.reads.status import (
    Consistency,
    ForeignDescription,
    OffsetAtTime,
    PartitionDescription,
    TopicDescription,
    describe_partition,
)
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment, not_found
from distlog.cluster.shards.cutovers import Cutovers
from distlog.cluster.shards.links import Links, Method, Origin
from distlog.errors import DistlogError, OutcomeUnknown, ShardUnavailable, WrongShard
from distlog.records.partitions import TopicPartition
from distlog.state.topics import ForeignPartition, Partition

DESCRIBE_TIMEOUT_S = 3.0
SEARCH_TIMEOUT_S = 8.0
RETRY_DELAY_S = 0.2

# By partition id.  The response lacks the partitions that the shard does not know.
DESCRIBE = Method("DescribePartitions", list[int], dict[int, PartitionDescription])
# The request has the id of a partition, and a time.
FIND_TIME = Method("OffsetForTime", tuple[int, int], OffsetAtTime)
# The request has the id of a partition, and an offset.
FIND_WAITING = Method("WaitingSince", tuple[int, int], tuple[int | None])


class Owners:
    """Both ends of these calls.  An answer includes all writes acknowledged before the call."""

    def __init__(self, attachment: Attachment, reads: TopicReads, links: Links) -> None:
        self._attachment = attachment
        self._reads = reads
        self._links = links
        self.cutovers = Cutovers(attachment)
        links.serve(DESCRIBE, self._answer_describe)
        links.serve(FIND_TIME, self._answer_time)
        links.serve(FIND_WAITING, self._answer_waiting)

    async def foreign(self, partition_ids: Iterable[int]) -> dict[int, PartitionDescription]:
        """Describe foreign partitions, by id.  Leave out those whose shards do not answer."""
        wanted = list(partition_ids)
        moving_ids = self.cutovers.moving_ids
        found = await self._ask_owners(wanted)
        moving_ids |= self.cutovers.moving_ids
        if moved := [each for each in wanted if each in moving_ids and each not in found]:
            await self.cutovers.hold(moved)
            found |= await self._ask_owners(moved)
        return found

    async def _ask_owners(self, partition_ids: list[int]) -> dict[int, PartitionDescription]:
        by_shard = defaultdict(list)
        for partition_id in partition_ids:
            by_shard[self._attachment.state.ownership.shard_of(partition_id)].append(partition_id)
        found: dict[int, PartitionDescription] = {}
        if by_shard:
            for answer in await asyncio.gather(
                *map(self._ask, by_shard, by_shard.values(), strict=False)
            ):
                found.update(answer)
        return found

    async def _ask(self, shard: int, partition_ids: list[int]) -> dict[int, PartitionDescription]:
        # A shard that is down must not delay every list of topics.
        if not self._links.view(shard).leader_id:
            return {}
        try:
            return await self._links.call(shard, DESCRIBE, partition_ids, DESCRIBE_TIMEOUT_S)
        except DistlogError:
            return {}

    def unavailable(self, shard: int) -> ShardUnavailable:
        """Return the error for a partition that its shard has not described."""
        problem = self._links.problem(shard) or "it has not described its partitions"
        return ShardUnavailable(problem, RETRY_DELAY_S, shard=shard)

    async def complete(self, topics: Sequence[TopicDescription]) -> Sequence[TopicDescription]:
        """Replace each `ForeignDescription` whose shard answers."""
        found = await self.foreign(
            each.partition_id
            for topic in topics
            for each in topic.partitions
            if isinstance(each, ForeignDescription)
        )
        return [_completed(topic, found) for topic in topics] if found else topics

    async def describe(
        self, names: Iterable[TopicPartition]
    ) -> dict[TopicPartition, PartitionDescription]:
        """Describe partitions of any shard.  Raises TopicNotFound and ShardUnavailable."""
        described = {}
        for name, each in (await self.try_describe(names)).items():
            if isinstance(each, ShardUnavailable):
                raise each
            described[name] = each
        return described

    async def stable_offsets(self, names: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
        """Return the stable offsets of partitions of any shard.  Raises as `describe` does."""
        return {name: each.stable_offset for name, each in (await self.describe(names)).items()}

    async def try_describe(
        self, names: Iterable[TopicPartition]
    ) -> dict[TopicPartition, PartitionDescription | ShardUnavailable]:
        """As `describe`, but return ShardUnavailable in the place of a description."""
        described: dict[TopicPartition, PartitionDescription | ShardUnavailable] = {}
        foreign = []
        for partition in map(self._find, names):
            if isinstance(partition, Partition):
                described[partition.name] = describe_partition(self._attachment.state, partition)
            else:
                foreign.append(partition)
        found = await self.foreign(each.partition_id for each in foreign)
        for each in foreign:
            described[each.name] = found.get(each.partition_id) or self.unavailable(each.shard)
        return described

    async def offset_for_time(self, name: TopicPartition, timestamp_ms: int) -> OffsetAtTime:
        """As `TopicReads.offset_for_time`, on any shard.  The caller has confirmed its state."""
        partition = self._find(name)
        if isinstance(partition, Partition):
            local = Consistency.LOCAL
            return await self._reads.offset_for_time(name, timestamp_ms, consistency=local)
        return await self._search(FIND_TIME, partition, timestamp_ms)

    async def waiting_since_ms(self, name: TopicPartition, offset: int) -> int | None:
        """As `TopicReads.waiting_since_ms`, on any shard."""
        partition = self._find(name)
        if isinstance(partition, Partition):
            return await self._reads.waiting_since_ms(name, offset)
        (since_ms,) = await self._search(FIND_WAITING, partition, offset)
        return since_ms

    async def _search[Found](
        self, method: Method[tuple[int, int], Found], partition: ForeignPartition, argument: int
    ) -> Found:
        request = partition.partition_id, argument
        try:
            return await self._links.call(partition.shard, method, request, SEARCH_TIMEOUT_S)
        except OutcomeUnknown, WrongShard:
            raise self.unavailable(partition.shard) from None

    def _find(self, name: TopicPartition) -> Partition | ForeignPartition:
        found = self._attachment.state.partition_by_name(name)
        if found is None:
            raise not_found(name)
        return found

    async def _answer_describe(
        self, _origin: Origin, partition_ids: list[int]
    ) -> dict[int, PartitionDescription]:
        await self._reads.confirm()
        state = self._attachment.state
        found = filter(None, map(state.partition_by_id, partition_ids))
        return {each.partition_id: describe_partition(state, each) for each in found}

    async def _answer_time(self, _origin: Origin, request: tuple[int, int]) -> OffsetAtTime:
        partition_id, timestamp_ms = request
        return await self.offset_for_time(await self._confirmed_name(partition_id), timestamp_ms)

    async def _answer_waiting(self, _origin: Origin, request: tuple[int, int]) -> tuple[int | None]:
        partition_id, offset = request
        return (await self.waiting_since_ms(await self._confirmed_name(partition_id), offset),)

    async def _confirmed_name(self, partition_id: int) -> TopicPartition:
        await self._reads.confirm()
        return self._reads.partition_name(partition_id)


def _completed(topic: TopicDescription, found: dict[int, PartitionDescription]) -> TopicDescription:
    partitions = tuple(
        found.get(each.partition_id, each) if isinstance(each, ForeignDescription) else each
        for each in topic.partitions
    )
    return replace(topic, partitions=partitions)
