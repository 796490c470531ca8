"""One append at one node, without the retries and the redirects of the client."""

import grpc.aio

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.client.transport.attempts import write_error
from tests.support.process_cluster import TIMEOUT_S, ProcessCluster


async def append_at(cluster: ProcessCluster, node_id: str, value: bytes) -> int:
    """Return the acknowledged offset, or raise the node's error."""
    request = log_pb2.ProduceRequest(record=value)
    async with cluster.channel(node_id) as channel:
        try:
            response = await log_pb2_grpc.LogStub(channel).Produce(request, timeout=TIMEOUT_S)
        except grpc.aio.AioRpcError as failure:
            raise write_error(failure, node_id) from None
    return response.offset
