"""Calls of a joining node to the members of the cluster."""

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2
from distlog.client.transport.attempts import read_error, write_error
from distlog.client.transport.nodes import RemoteNode
from distlog.cluster.discovery.view import NodeDescription
from distlog.errors import Unreachable

# Each call makes a new connection, so its time includes the look-up and the handshakes.  A dead
# node fails sooner, at the channel's timeout for connecting.
TIMEOUT_S = 15.0


async def members_at(
    address: str, credentials: grpc.ChannelCredentials | None = None
) -> dict[str, str]:
    """Ask the node at a client address once for the members' peer addresses, by node id.

    An unknown address is "".  Raises Unreachable, or the node's refusal.
    """
    response = await _asked(address, credentials)
    return {member.node_id: member.peer_address for member in response.members}


async def node_at(
    address: str, credentials: grpc.ChannelCredentials | None = None, known_as: str = ""
) -> tuple[NodeDescription, int]:
    """Ask the node at a client address once for its description, and the number of its current run.

    Raises the node's refusal, or Unreachable, also if the node does not know its description yet.

    Args:
        known_as: The host that the node's certificate must name; "" for the host of the address.
    """
    response = await _asked(address, credentials, known_as)
    if not response.HasField("answering"):
        raise Unreachable(addresses=address, problem="it does not say yet who it is")
    node = response.answering
    description = NodeDescription(
        node_id=node.node_id,
        directory_id=node.directory_id,
        peer_address=node.peer_address,
        client_address=node.client_address,
        cluster_id=node.cluster_id,
        expect=node.expect,
        version=node.version,
        shard=node.shard,
    )
    return description, node.run


async def remove_member_at(
    address: str,
    credentials: grpc.ChannelCredentials | None = None,
    *,
    cluster_id: str,
    node_id: str,
    directory_id: str,
) -> None:
    """Ask the leader once to remove exactly this member of this cluster, and wait for the removal.

    The address is the leader's client address.
    Raises Unreachable, the node's refusal, or OutcomeUnknown if the member may be removed.
    """
    node = RemoteNode(address, credentials)
    request = log_pb2.RemoveMemberRequest(
        node_id=node_id, cluster_id=cluster_id, directory_id=directory_id
    )
    try:
        await node.cluster.RemoveMember(request, timeout=TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        raise write_error(error, address) from None
    finally:
        await node.close()


async def _asked(
    address: str, credentials: grpc.ChannelCredentials | None, known_as: str = ""
) -> log_pb2.MembersResponse:
    node = RemoteNode(address, credentials, known_as)
    try:
        response = await node.cluster.Members(log_pb2.MembersRequest(), timeout=TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        raise read_error(error, address) from None
    finally:
        await node.close()
    assert isinstance(response, log_pb2.MembersResponse)
    return response
