"""The methods of `Client` for nodes and members.

The functions call one particular node, each with a single attempt.  distlog's commands use them.
"""

import asyncio
from contextlib import suppress

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.client.admin import AdminCalls
from distlog.client.arguments import check_texts, check_type, flag, whole_number
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline, problem_of, read_error, write_error
from distlog.client.transport.channel import NodeTooOld
from distlog.client.transport.connections import IDENTIFY_TIMEOUT_S, Connections
from distlog.client.transport.nodes import RemoteNode, UnaryCall, attempt_of
from distlog.client.transport.responses import (
    member_of,
    membership_of,
    merged,
    node_status_of,
    partition_range_of,
)
from distlog.client.transport.routing import ASK_TIMEOUT_S, Routing
from distlog.client.values import Member, Membership, NodeStatus, PartitionRange, Server
from distlog.errors import DistlogError, MemberNotFound, OutcomeUnknown, Unreachable

# How long the client asks the leader about a node whose answer to `Leave` is lost.
CONFIRM_TIMEOUT_S = 5.0


class NodeMethods(AdminCalls):
    async def servers(self) -> list[Server]:
        """Return the members of the cluster, after asking each node once.

        If the nodes disagree on the leader, the majority decides.

        Returns:
            The members, with their addresses for clients.

        Raises:
            Unreachable: No node answers.
        """
        return merged(await self._routing.ask_all())

    async def node_status(self, address: str) -> NodeStatus:
        """Return the status of the node at `address`, with a single attempt.

        Args:
            address: The host:port that a member advertises, or one of the addresses that the client
                was given.  The latter means whichever node answers there.

        Raises:
            Unreachable: The node does not answer.
        """
        check_type("address", address, str, "a str")
        return await status_of_node(await self._routing.node_meant_by(address))

    async def transfer_leadership(self, node_id: str = "") -> str:
        """Transfer leadership to a node.

        Args:
            node_id: The new leader; "" for the most up-to-date follower.

        Returns:
            The id of the new leader.

        Raises:
            LeadershipNotTransferred: The node did not take over.
        """
        check_texts(node_id=node_id)
        request = log_pb2.TransferLeadershipRequest(node_id=node_id)
        response = await self._at_leader(lambda node: node.cluster.TransferLeadership, request)
        return response.leader_id

    async def members(self) -> tuple[Member, ...]:
        """Return the members, as the leader sees them.

        While the client finds no leader, the last leader that it knew answers.

        Raises:
            NoLeader: The cluster has no leader, and the client reaches no former one.
            Unreachable: No node answers.
        """
        attempt = attempt_of(lambda node: node.cluster.Members, log_pb2.MembersRequest())
        deadline = self._deadline()
        response = await retries.at_leader(self._routing, attempt, deadline)
        # Every node answers this call, so no refusal sends the client to a new leader.
        if not response.leader_id or response.leader_id != response.answering.node_id:
            with suppress(DistlogError, TimeoutError):
                async with asyncio.timeout(deadline.remaining_s()):
                    if await self._routing.switch_leader():
                        response = await retries.at_leader(self._routing, attempt, deadline)
        return tuple(member_of(member) for member in response.members)

    async def membership(self, address: str) -> Membership:
        """Return the members and the discovered nodes, as the node at `address` sees them.

        The call makes a single attempt.

        Args:
            address: The host:port that a member advertises, or one of the addresses that the client
                was given.  The latter means whichever node answers there.

        Raises:
            Unreachable: The node does not answer.
        """
        check_type("address", address, str, "a str")
        return await membership_of_node(await self._routing.node_meant_by(address))

    async def leave(self, address: str) -> str:
        """Make the node at `address` leave the cluster permanently.

        The node then stops.

        Args:
            address: The host:port that a member advertises, or one of the addresses that the client
                was given.  The latter means whichever node answers there.

        Returns:
            The id of the node.

        Raises:
            Unreachable: The node does not answer.
            MembershipChangeRefused: The cluster cannot do without the node.
            LeadershipNotTransferred: The node leads, and no other node took over.
            NoLeader: The cluster has no leader.
            OutcomeUnknown: The node may have left.
        """
        check_type("address", address, str, "a str")
        node = await self._routing.node_meant_by(address)
        return await leave_cluster(self._routing, node, self._timeout_s)

    async def set_target(self, voter_count: int) -> None:
        """Set the number of voters of the cluster.  Further members become learners.

        Args:
            voter_count: The number of voters; 0 lets every member vote.

        Raises:
            InvalidRequest: The number is not allowed.
        """
        request = log_pb2.SetTargetRequest(voter_count=whole_number("voter_count", voter_count))
        await self._at_leader(lambda node: node.cluster.SetTarget, request)

    async def add_member(self, node_id: str, peer_address: str) -> None:
        """Ask the leader to admit a node that waits to join, at its peer address.

        `members` shows when the node has joined.

        Args:
            node_id: The id of the node.
            peer_address: The node's host:port for the other nodes.

        Raises:
            MemberExists: The cluster already has a member with this id.
        """
        check_texts(node_id=node_id, peer_address=peer_address)
        request = log_pb2.AddMemberRequest(node_id=node_id, peer_address=peer_address)
        await self._at_leader(lambda node: node.cluster.AddMember, request)

    async def remove_member(self, node_id: str, *, force: bool = False) -> None:
        """Remove a member, whether it is running or not.

        If the member leads, it first transfers leadership.  The call waits for other membership
        changes that are under way.

        Args:
            node_id: The id of the node.
            force: Whether to remove it even if too few other members are running to form a
                majority.

        Raises:
            MemberNotFound: The cluster has no such member.
            MembershipChangeRefused: The cluster cannot do without the member.
            LeadershipNotTransferred: The member leads, and no other node took over.
            OutcomeUnknown: The member may have been removed.
        """
        check_texts(node_id=node_id)
        request = log_pb2.RemoveMemberRequest(node_id=node_id, force=flag("force", force))
        await self._change(
            lambda node: node.cluster.RemoveMember, request, already_done=MemberNotFound
        )


async def status_of_node(node: RemoteNode) -> NodeStatus:
    """Return a node's status.  Raises its refusal, or Unreachable."""
    return node_status_of(await _ask(node, node.cluster.Status, log_pb2.StatusRequest()))


async def partitions_of_node(node: RemoteNode, topic: str) -> list[PartitionRange]:
    """Return the partitions of a topic that a node has itself.  Raises as `status_of_node`."""
    request = log_pb2.StatusRequest(own_partitions_of=topic)
    response = await _ask(node, node.cluster.Status, request)
    return list(map(partition_range_of, response.own_partitions))


async def confirm_topic_at_node(node: RemoteNode, topic: str) -> None:
    """Let a node catch up with the leader of its shard, whatever the topic's other shards do.

    Raises TopicNotFound, and as `status_of_node`.
    """
    request = log_pb2.DescribeTopicRequest(topic=topic, only_placement=True)
    await _ask(node, node.cluster.DescribeTopic, request)


async def membership_of_node(node: RemoteNode) -> Membership:
    """Return the members as a node sees them.  Raises as `status_of_node`."""
    return membership_of(await _ask(node, node.cluster.Members, log_pb2.MembersRequest()))


async def _ask[Request, Response](
    node: RemoteNode, method: UnaryCall[Request, Response], request: Request
) -> Response:
    # A new connection needs time for its handshakes.
    must_connect = isinstance(node.connections, Connections) and not node.connections.is_ready
    try:
        return await method(request, timeout=IDENTIFY_TIMEOUT_S if must_connect else ASK_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        raise read_error(error, str(node.name)) from None


async def produce_at_node(
    node: RemoteNode, request: log_pb2.ProduceRequest, timeout_s: float
) -> int:
    """Write a record; return its offset.  Raises the refusal, OutcomeUnknown or Unreachable."""
    try:
        response = await node.log.Produce(request, timeout=timeout_s)
    except grpc.aio.AioRpcError as error:
        raise write_error(error, str(node.name)) from None
    return response.offset


async def servers_at(
    routing: Routing, address: str, timeout_s: float = IDENTIFY_TIMEOUT_S
) -> log_pb2.GetServersResponse:
    """Ask whichever node answers at an address, without a login.

    Raises Unreachable, or UpgradeNeeded if the node is too old.
    """
    request = log_pb2.GetServersRequest()
    try:
        return await routing.pool.at(address).log.GetServers(request, timeout=timeout_s)
    except NodeTooOld as error:
        raise read_error(error, address) from None
    except grpc.aio.AioRpcError as error:
        raise Unreachable(address, problem_of(error)) from None


async def connect_to_any(routing: Routing, timeout_s: float) -> bool:
    """Connect to all given addresses until a node answers, and tell whether one has."""
    asked = [
        asyncio.create_task(servers_at(routing, address, timeout_s))
        for address in routing.book.given
    ]
    try:
        for answer in asyncio.as_completed(asked):
            with suppress(Unreachable):
                await answer
                return True
        return False
    finally:
        for task in asked:
            task.cancel()
        await asyncio.gather(*asked, return_exceptions=True)


async def leave_cluster(routing: Routing, node: RemoteNode, timeout_s: float) -> str:
    """Make a node leave, and return its id.  Raises the errors of `Client.leave`."""
    node_id = (await status_of_node(node)).node_id
    shard = routing.of_shard(routing.shards.at.get(node.name, CONTROLLER))
    try:
        await node.cluster.Leave(log_pb2.LeaveRequest(node_id=node_id), timeout=timeout_s)
    except grpc.aio.AioRpcError as failure:
        error = write_error(failure, str(node.name))
        # An entry drops its connection to a removed member, and with it the answer.
        may_be_cut = node.route is not None and isinstance(error, OutcomeUnknown)
        if not (may_be_cut and await _has_left(shard, node_id)):
            raise error from None
    return node_id


async def _has_left(routing: Routing, node_id: str) -> bool:
    with suppress(DistlogError):
        found = await retries.at_leader(
            routing, lambda node, _: membership_of_node(node), Deadline(CONFIRM_TIMEOUT_S)
        )
        return all(each.node_id != node_id for each in found.members)
    return False
