"""The methods of `Client` that describe and change consumer groups.

The values are in group_values.py, and the calls of a group's members in groups/calls.py.
"""

from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Literal

from distlog.api.log.v1 import log_pb2
from distlog.client.admin import AdminCalls
from distlog.client.arguments import (
    Moment,
    check_texts,
    check_type,
    duration_ms,
    flag,
    is_time,
    whole_number,
)
from distlog.client.consuming.consumer import EARLIEST, LATEST
from distlog.client.delays import moment_ms
from distlog.client.group_values import (
    GroupDescription,
    GroupSummary,
    OffsetReset,
    description_of,
    reset_of,
    summary_of,
)
from distlog.client.transport import retries
from distlog.client.transport.nodes import MethodChoice, attempt_of
from distlog.client.values import Offset
from distlog.errors import GroupNotFound, InvalidRequest


class GroupMethods(AdminCalls):
    async def list_groups(self) -> Sequence[GroupSummary]:
        """Return all consumer groups, sorted by name, including those of Kafka clients."""
        request = log_pb2.ListGroupsRequest()
        response = await self._at_leader(lambda node: node.groups.ListGroups, request)
        return [summary_of(group) for group in response.groups]

    async def describe_group(self, group: str) -> GroupDescription:
        """Return the members and the committed offsets of a group.

        Args:
            group: The name of the group.

        Raises:
            GroupNotFound: The group does not exist.
        """
        check_texts(group=group)
        request = log_pb2.DescribeGroupRequest(group=group)
        response = await self._at_leader(lambda node: node.groups.DescribeGroup, request)
        return description_of(response)

    async def reset_group(
        self,
        group: str,
        to: int | Literal["earliest", "latest"] | None = None,
        *,
        timestamp_ms: Moment | None = None,
        topic: str = "",
        partitions: Sequence[int] = (),
        dry_run: bool = False,
    ) -> Sequence[OffsetReset]:
        """Set the committed offsets of a group without members.

        Args:
            group: The name of the group.
            to: The new offset, or "earliest" or "latest" for the start or the end of each
                partition.
            timestamp_ms: Instead of `to`: continue with the records from this time on.  A timedelta
                means that long ago.
            topic: The topic to reset; "" for all topics of the group.
            partitions: The partitions to reset; empty for all.
            dry_run: Whether to only return what would change.

        Returns:
            The old and the new offset of each partition.

        Raises:
            GroupNotEmpty: The group has members.
            GroupNotFound: The group does not exist.
            OffsetOutOfRange: The offset is outside a partition.
            TopicNotFound: The topic does not exist.
            PartitionNotFound: A partition does not exist.
            InvalidRequest: `partitions` is missing, and `to` is an offset for several partitions.
        """
        request = reset_request(group, to, timestamp_ms, topic, partitions, dry_run=dry_run)
        return await reset(self, lambda node: node.groups.ResetOffsets, request, to)

    async def delete_group(self, group: str) -> None:
        """Delete a group without members, and its offsets.

        Args:
            group: The name of the group.

        Raises:
            GroupNotEmpty: The group has members.
            GroupNotFound: The group does not exist.
        """
        check_texts(group=group)
        request = log_pb2.DeleteGroupRequest(group=group)
        await self._change(
            lambda node: node.groups.DeleteGroup, request, already_done=GroupNotFound
        )

    async def offset_lifetime_ms(self) -> int:
        """Return how long a group without members keeps its offsets; 0 means forever."""
        request = log_pb2.GetOffsetLifetimeRequest()
        response = await self._at_leader(lambda node: node.groups.GetOffsetLifetime, request)
        return response.lifetime_ms

    async def set_offset_lifetime(self, lifetime_ms: int | timedelta) -> None:
        """Set how long a group without members keeps its offsets.

        The lifetime also applies to existing groups.

        Args:
            lifetime_ms: The lifetime; 0 means forever.
        """
        lifetime_ms = duration_ms("lifetime_ms", lifetime_ms)
        request = log_pb2.SetOffsetLifetimeRequest(lifetime_ms=lifetime_ms)
        await self._at_leader(lambda node: node.groups.SetOffsetLifetime, request)


def reset_request(
    group: str,
    to: int | str | None,
    timestamp_ms: Moment | None,
    topic: str,
    partitions: Sequence[int],
    *,
    dry_run: bool,
) -> log_pb2.ResetOffsetsRequest:
    """Return the request that resets a group to an offset, EARLIEST, LATEST or a time.

    Raises InvalidRequest.
    """
    check_texts(group=group, topic=topic)
    check_type("partitions", partitions, Iterable, "a list of numbers")
    request = log_pb2.ResetOffsetsRequest(
        group=group,
        topic=topic,
        partitions=[whole_number("partitions", partition) for partition in partitions],
        dry_run=flag("dry_run", dry_run),
    )
    if (to is None) == (timestamp_ms is None):
        raise InvalidRequest("to", "give either `to` or `timestamp_ms`")
    if timestamp_ms is not None:
        request.timestamp_ms = moment_ms("timestamp_ms", timestamp_ms)
    elif to == EARLIEST:
        request.earliest = True
    elif to == LATEST:
        request.latest = True
    elif isinstance(to, str):
        raise InvalidRequest("to", f'must be an offset, "earliest" or "latest", not {to!r}')
    elif is_time(to):
        raise TypeError("to must be an offset, not a time: pass the time as `timestamp_ms`")
    else:
        request.offset = whole_number("to", to)
    return request


async def reset(
    client: AdminCalls,
    method: MethodChoice[log_pb2.ResetOffsetsRequest, log_pb2.ResetOffsetsResponse],
    request: log_pb2.ResetOffsetsRequest,
    to: object,
) -> list[OffsetReset]:
    """Reset a group or a queue.  Raises InvalidRequest if the request omits `to`'s partition."""
    if isinstance(to, Offset) and not request.partitions:
        topic = request.topic or to.topic or None
        await client._refuse_missing_partition(topic, to, "partitions=[{}]")
    attempt = attempt_of(method, request)
    response = await retries.search_at_leader(client._routing, attempt, client._deadline())
    return list(map(reset_of, response.resets))
