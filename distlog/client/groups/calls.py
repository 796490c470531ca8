"""The calls of a group's members.  Each call goes to the leader, and is safe to retry."""

from collections.abc import Iterable, Mapping
from contextlib import suppress

from distlog.api.log.v1 import log_pb2
from distlog.api.status import error_from_message
from distlog.client.group_values import TopicPartition
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.nodes import attempt_of
from distlog.client.transport.routing import Routing
from distlog.errors import DistlogError, GroupMemberUnknown


class Groups:
    """Calls the leader for a member of a consumer group."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing

    async def leave(self, group: str, member_id: str, deadline: Deadline) -> None:
        """Leave a group.  Does nothing for a consumer that is no longer a member."""
        request = log_pb2.LeaveGroupRequest(group=group, member_id=member_id)
        attempt = attempt_of(lambda node: node.groups.LeaveGroup, request)
        with suppress(GroupMemberUnknown):
            await retries.at_leader(self._routing, attempt, deadline)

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
        attempt = attempt_of(lambda node: node.groups.CommitOffsets, request)
        response = await retries.at_leader(self._routing, attempt, deadline)
        return {
            TopicPartition(refusal.topic, refusal.partition): error_from_message(refusal.error)
            for refusal in response.refused
        }

    async def fetch(
        self, request: log_pb2.FetchOffsetsRequest, deadline: Deadline
    ) -> Mapping[TopicPartition, int]:
        """Return the committed offsets, without the partitions that have none."""
        attempt = attempt_of(lambda node: node.groups.FetchOffsets, request)
        response = await retries.at_leader(self._routing, attempt, deadline)
        return {
            TopicPartition(each.topic, each.partition): each.offset for each in response.offsets
        }


def messages_of(partitions: Iterable[TopicPartition]) -> list[log_pb2.TopicPartition]:
    return [
        log_pb2.TopicPartition(topic=topic, partition=partition) for topic, partition in partitions
    ]
