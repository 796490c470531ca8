"""The calls to one particular node, each with a single attempt."""

import asyncio
import contextlib

import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.base.shard_roles import CONTROLLER
from distlog.client.transport import retries
from distlog.client.transport.attempts import Deadline, problem_of, read_error, write_error
from distlog.client.transport.channel import NodeTooOld
from distlog.client.transport.connections import IDENTIFY_TIMEOUT_S, Connections
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.responses import membership_of, node_status_of, partition_range_of
from distlog.client.transport.routing import ASK_TIMEOUT_S, Routing
from distlog.client.values import Membership, NodeStatus, PartitionRange
from distlog.errors import DistlogError, OutcomeUnknown, Unreachable

# How long the client asks the leader about a node whose answer to `Leave` is lost.
CONFIRM_TIMEOUT_S = 5.0


async def status_of_node(node: RemoteNode) -> NodeStatus:
    """Return a node's status.  Raises its refusal, or Unreachable."""
    return node_status_of(await _ask_status(node, log_pb2.StatusRequest()))


async def partitions_of_node(node: RemoteNode, topic: str) -> list[PartitionRange]:
    """Return the partitions of a topic that a node has itself.  Raises as `status_of_node`."""
    response = await _ask_status(node, log_pb2.StatusRequest(own_partitions_of=topic))
    return list(map(partition_range_of, response.own_partitions))


async def confirm_topic_at_node(node: RemoteNode, topic: str) -> None:
    """Let a node catch up with the leader of its shard, whatever the topic's other shards do.

    Raises TopicNotFound, and as `status_of_node`.
    """
    request = log_pb2.DescribeTopicRequest(topic=topic, only_placement=True)
    try:
        await node.cluster.DescribeTopic(request, timeout=_timeout_s(node))
    except grpc.aio.AioRpcError as error:
        raise read_error(error, str(node.name)) from None


async def _ask_status(node: RemoteNode, request: log_pb2.StatusRequest) -> log_pb2.StatusResponse:
    try:
        response: log_pb2.StatusResponse = await node.cluster.Status(
            request, timeout=_timeout_s(node)
        )
    except grpc.aio.AioRpcError as error:
        raise read_error(error, str(node.name)) from None
    return response


def _timeout_s(node: RemoteNode) -> float:
    """Return the time for a question, with that for the handshakes of a new connection."""
    must_connect = isinstance(node.connections, Connections) and not node.connections.is_ready
    return IDENTIFY_TIMEOUT_S if must_connect else ASK_TIMEOUT_S


async def produce_at_node(
    node: RemoteNode, request: log_pb2.ProduceRequest, timeout_s: float
) -> int:
    """Write a record; return its offset.  Raises the refusal, OutcomeUnknown or Unreachable."""
    try:
        response = await node.log.Produce(request, timeout=timeout_s)
    except grpc.aio.AioRpcError as error:
        raise write_error(error, str(node.name)) from None
    return int(response.offset)


async def membership_of_node(node: RemoteNode) -> Membership:
    """Return the members as a node sees them.  Raises its refusal, or Unreachable."""
    try:
        response = await node.cluster.Members(log_pb2.MembersRequest(), timeout=_timeout_s(node))
    except grpc.aio.AioRpcError as error:
        raise read_error(error, str(node.name)) from None
    return membership_of(response)


async def servers_at(
    routing: Routing, address: str, timeout_s: float = IDENTIFY_TIMEOUT_S
) -> log_pb2.GetServersResponse:
    """Ask whichever node answers at an address, without a login.

    Raises Unreachable, or UpgradeNeeded if the node is too old.
    """
    try:
        response: log_pb2.GetServersResponse = await routing.pool.at(address).log.GetServers(
            log_pb2.GetServersRequest(), timeout=timeout_s
        )
    except NodeTooOld as error:
        raise read_error(error, address) from None
    except grpc.aio.AioRpcError as error:
        raise Unreachable(address, problem_of(error)) from None
    return response


async def connect_to_any(routing: Routing, timeout_s: float) -> bool:
    """Connect to all given addresses until a node answers, and tell whether one has."""
    asked = [
        asyncio.create_task(servers_at(routing, address, timeout_s))
        for address in routing.book.given
    ]
    try:
        for answer in asyncio.as_completed(asked):
            with contextlib.suppress(Unreachable):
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
    with contextlib.suppress(DistlogError):
        found = await retries.at_leader(
            routing, lambda node, _: membership_of_node(node), Deadline(CONFIRM_TIMEOUT_S)
        )
        return all(each.node_id != node_id for each in found.members)
    return False
