"""DescribeCluster: the brokers and their leader.

The response tells no more than gRPC's GetServers, so the request needs no permission.
"""

from distlog.base.shard_roles import CONTROLLER
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Parts, Request
from distlog.server.kafka.messages.describe_cluster import (
    DESCRIBE_CLUSTER,
    DescribeClusterBroker,
    DescribeClusterRequest,
    DescribeClusterResponse,
)
from distlog.server.kafka.steps.authorized_operations import OMITTED, cluster_operations
from distlog.server.kafka.steps.brokers import (
    NO_STATE,
    NO_WAY_OUT,
    all_brokers,
    cluster_id_of,
    hang_up,
    is_dead_end,
)
from distlog.server.kafka.wire.error_codes import Code

# The types of endpoints.
BROKERS = 1
CONTROLLERS = 2
ONLY_BROKERS = "nodes have no port for controllers: use --bootstrap-server"


async def describe_cluster(
    context: KafkaContext, request: Request, body: DescribeClusterRequest
) -> DescribeClusterResponse | Parts:
    if body.endpoint_type != BROKERS:
        is_known = body.endpoint_type == CONTROLLERS
        code = Code.MISMATCHED_ENDPOINT_TYPE if is_known else Code.UNSUPPORTED_ENDPOINT_TYPE
        return DescribeClusterResponse(
            error_code=request.note(code), error_message=ONLY_BROKERS, cluster_id=""
        )
    if not context.log.shards.own.serves_clients:
        return hang_up(context, request, context.log.shards.own.message)
    shards = all_brokers(context, request.caller.listener)
    if is_dead_end(context, shards):
        return hang_up(context, request, NO_WAY_OUT)
    described = [
        DescribeClusterBroker(
            broker_id=each.broker_id,
            host=each.host,
            port=each.port,
            rack=each.rack,
            is_fenced=each.broker_id not in brokers.connected_ids,
        )
        for brokers in shards.values()
        for each in brokers.reachable
    ]
    if not described:
        return hang_up(context, request, NO_STATE)
    operations = OMITTED
    if body.include_cluster_authorized_operations:
        operations = cluster_operations(context, request)
    return DescribeClusterResponse(
        cluster_id=cluster_id_of(context),
        controller_id=shards[CONTROLLER].controller_id,
        brokers=described,
        cluster_authorized_operations=operations,
    )


APIS = (Api(DESCRIBE_CLUSTER, 0, 2, Operation.DISCOVER, describe_cluster),)
