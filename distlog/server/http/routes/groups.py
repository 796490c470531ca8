"""The routes about consumer groups.  Each is one gRPC call at the leader."""

import asyncio
import contextlib

from msgspec import UNSET

from distlog.api.log.v1 import log_pb2
from distlog.cluster.reads.status import ForeignDescription
from distlog.errors import InvalidRequest, NoLeader, TopicNotFound
from distlog.server.http import schemas
from distlog.server.http.gateway import Gateway
from distlog.server.http.routing import Call, Route


class GroupRoutes:
    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.routes = [
            Route("GET", "/v1/groups", self.list_groups),
            Route("GET", "/v1/groups/{group}", self.describe_group),
            Route("DELETE", "/v1/groups/{group}", self.delete_group, 204),
            Route("POST", "/v1/groups/{group}/reset", self.reset_group),
        ]

    async def list_groups(self, call: Call, query: schemas.PartialQuery) -> schemas.Groups:
        """List the groups that the caller may describe."""
        request = log_pb2.ListGroupsRequest(partial=query.partial)
        found = await self._gateway.call(call.caller, request)
        groups = [
            schemas.GroupSummary(
                each.group,
                each.state,
                each.protocol,
                each.member_count,
                each.lag,
                list(each.topics),
                list(each.topic_lags),
                each.offset_sum,
                list(each.unavailable_shards) or UNSET,
            )
            for each in found.groups
        ]
        return schemas.Groups(self._gateway.log.clock.wall_ms(), groups)

    async def describe_group(
        self, call: Call, group: str, query: schemas.PartialQuery
    ) -> schemas.Group:
        """Describe the members, the offsets and the lag of a group."""
        request = log_pb2.DescribeGroupRequest(group=group, partial=query.partial)
        found = await self._gateway.call(call.caller, request)
        members = []
        owners: dict[tuple[str, int], str] = {}
        for member in found.members:
            owned = [
                schemas.PartitionName(each.topic, each.partition) for each in member.partitions
            ]
            members.append(schemas.Member(member.member_id, member.client_id, member.host, owned))
            owners |= {(each.topic, each.partition): member.member_id for each in owned}
        partitions = [
            schemas.GroupPartition(
                topic=each.topic,
                partition=each.partition,
                offset=str(each.offset) if each.HasField("offset") else None,
                start_offset=str(each.start_offset),
                high_watermark=str(each.high_watermark),
                lag=each.lag,
                member_id=owners.get((each.topic, each.partition), ""),
            )
            for each in found.partitions
        ]
        omitted, unavailable = await self._omitted(partitions)
        unavailable.update(found.unavailable_shards)
        if unavailable and not query.partial:
            raise self._gateway.log.shards.owners.unavailable(min(unavailable))
        return schemas.Group(
            time_ms=self._gateway.log.clock.wall_ms(),
            name=found.group,
            state=found.state,
            protocol=found.protocol,
            generation=found.generation,
            lag=sum(each.lag for each in partitions),
            lost_count=found.lost_count,
            members=members,
            partitions=partitions,
            omitted=omitted,
            unavailable_shards=sorted(unavailable) or UNSET,
        )

    async def _omitted(
        self, counted: list[schemas.GroupPartition]
    ) -> tuple[list[schemas.OmittedTopic], set[int]]:
        """Return the partitions that the group's lag leaves out, in the topics that it uses.

        Also return the shards that have not described such partitions.
        """
        numbers: dict[str, set[int]] = {}
        for each in counted:
            numbers.setdefault(each.topic, set()).add(each.partition)
        log = self._gateway.log
        topics = []
        for name, known in numbers.items():
            # This node may not have the topic yet, or not any more.
            with contextlib.suppress(TopicNotFound, NoLeader):
                if log.reads.partition_count(name) > len(known):
                    topics.append(log.reads.topic(name))
                    await asyncio.sleep(0)
        omitted = []
        unavailable = set()
        for topic in await log.shards.owners.complete(topics):
            counts = []
            for partition in topic.partitions:
                if isinstance(partition, ForeignDescription):
                    unavailable.add(partition.shard)
                elif partition.partition not in numbers[topic.name]:
                    counts.append(partition.high_watermark - partition.start_offset)
            if counts:
                omitted.append(schemas.OmittedTopic(topic.name, len(counts), sum(counts)))
        return omitted, unavailable

    async def delete_group(self, call: Call, group: str) -> None:
        """Delete a group that has no members, and its offsets."""
        await self._gateway.call(call.caller, log_pb2.DeleteGroupRequest(group=group))

    async def reset_group(self, call: Call, group: str, body: schemas.Reset) -> schemas.Resets:
        """Move the offsets of a group that has no members."""
        for field, target, value in (
            ("time_ms", "time", body.time_ms),
            ("offset", "offset", body.offset),
        ):
            is_required = body.to == target
            is_given = value is not UNSET
            if is_required != is_given:
                raise InvalidRequest(
                    field, f'is required if "to" is "{target}", and not allowed otherwise'
                )
        request = log_pb2.ResetOffsetsRequest(
            group=group,
            topic=body.topic,
            partitions=body.partitions,
            earliest=body.to == "earliest" or None,
            latest=body.to == "latest" or None,
            timestamp_ms=None if body.time_ms is UNSET else body.time_ms,
            offset=None if body.offset is UNSET else schemas.int64("offset", body.offset),
            dry_run=body.dry_run,
        )
        found = await self._gateway.call(call.caller, request)
        return schemas.Resets(
            [
                schemas.OffsetReset(
                    each.topic,
                    each.partition,
                    str(each.old_offset) if each.HasField("old_offset") else None,
                    str(each.new_offset),
                )
                for each in found.resets
            ]
        )
