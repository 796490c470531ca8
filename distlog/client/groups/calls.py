"""The calls for consumer groups.  Each call goes to the leader, and is safe to retry."""

from collections.abc import Iterable, Mapping, Sequence

from distlog.api.log.v1 import log_pb2
from distlog.api.status import error_from_message
from distlog.client.arguments import (
    Moment,
    check_texts,
    check_type,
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
    TopicPartition,
    description_of,
    reset_of,
    summary_of,
)
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.routing import Routing
from distlog.errors import DistlogError, GroupMemberUnknown, GroupNotFound, InvalidRequest


class Groups:
    """Calls the leader about consumer groups."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing

    async def list(self, deadline: Deadline) -> Sequence[GroupSummary]:
        request = log_pb2.ListGroupsRequest()
        response: log_pb2.ListGroupsResponse = await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.groups.ListGroups(request, timeout=timeout_s),
            deadline,
        )
        return [summary_of(group) for group in response.groups]

    async def describe(self, group: str, deadline: Deadline) -> GroupDescription:
        request = log_pb2.DescribeGroupRequest(group=group)
        response: log_pb2.DescribeGroupResponse = await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.groups.DescribeGroup(request, timeout=timeout_s),
            deadline,
        )
        return description_of(response)

    async def delete(self, group: str, deadline: Deadline) -> None:
        request = log_pb2.DeleteGroupRequest(group=group)
        await retries.change(
            self._routing,
            lambda node, timeout_s: node.groups.DeleteGroup(request, timeout=timeout_s),
            deadline,
            already_done=GroupNotFound,
        )

    async def reset(
        self, request: log_pb2.ResetOffsetsRequest, deadline: Deadline
    ) -> Sequence[OffsetReset]:
        response: log_pb2.ResetOffsetsResponse = await retries.search_at_leader(
            self._routing,
            lambda node, timeout_s: node.groups.ResetOffsets(request, timeout=timeout_s),
            deadline,
        )
        return [reset_of(reset) for reset in response.resets]

    async def lifetime_ms(self, deadline: Deadline) -> int:
        request = log_pb2.GetOffsetLifetimeRequest()
        response: log_pb2.GetOffsetLifetimeResponse = await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.groups.GetOffsetLifetime(request, timeout=timeout_s),
            deadline,
        )
        return response.lifetime_ms

    async def set_lifetime(self, lifetime_ms: int, deadline: Deadline) -> None:
        request = log_pb2.SetOffsetLifetimeRequest(lifetime_ms=lifetime_ms)
        await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.groups.SetOffsetLifetime(request, timeout=timeout_s),
            deadline,
        )

    # --- Calls of members ---

    async def leave(self, group: str, member_id: str, deadline: Deadline) -> None:
        """Leave a group.  Does nothing for a consumer that is no longer a member."""
        request = log_pb2.LeaveGroupRequest(group=group, member_id=member_id)
        try:
            await retries.at_leader(
                self._routing,
                lambda node, timeout_s: node.groups.LeaveGroup(request, timeout=timeout_s),
                deadline,
            )
        except GroupMemberUnknown:
            return

    async def commit(
        self,
        group: str,
        member_id: str,
        generation: int,
        offsets: Mapping[TopicPartition, int],
        deadline: Deadline,
        *,
        only_forward: bool = True,
    ) -> Mapping[TopicPartition, DistlogError]:
        """Commit offsets; return the refused partitions with their errors.

        Raises GroupMemberUnknown, GroupGenerationOld.
        """
        request = log_pb2.CommitOffsetsRequest(
            group=group,
            member_id=member_id,
            generation=generation,
            only_forward=only_forward,
            offsets=[
                log_pb2.GroupOffset(topic=topic, partition=partition, offset=offset)
                for (topic, partition), offset in offsets.items()
            ],
        )
        response: log_pb2.CommitOffsetsResponse = await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.groups.CommitOffsets(request, timeout=timeout_s),
            deadline,
        )
        return {
            TopicPartition(refusal.topic, refusal.partition): error_from_message(refusal.error)
            for refusal in response.refused
        }

    async def fetch(
        self, request: log_pb2.FetchOffsetsRequest, deadline: Deadline
    ) -> Mapping[TopicPartition, int]:
        """Return the committed offsets, without the partitions that have none."""
        response: log_pb2.FetchOffsetsResponse = await retries.at_leader(
            self._routing,
            lambda node, timeout_s: node.groups.FetchOffsets(request, timeout=timeout_s),
            deadline,
        )
        return {
            TopicPartition(each.topic, each.partition): each.offset for each in response.offsets
        }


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


def messages_of(partitions: Iterable[TopicPartition]) -> list[log_pb2.TopicPartition]:
    return [
        log_pb2.TopicPartition(topic=topic, partition=partition) for topic, partition in partitions
    ]
