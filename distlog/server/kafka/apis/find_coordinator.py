"""FindCoordinator: the leader of shard 0 coordinates every group and every transaction.

gRPC's GetServers names the leader too, so this request needs no permission.
"""

from typing import Any

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.replica.isolation import CUT_OFF
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Parts, Request
from distlog.server.kafka.messages.find_coordinator import (
    FIND_COORDINATOR,
    Coordinator,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
)
from distlog.server.kafka.steps.brokers import NO_BROKER_ID, Broker, all_brokers, hang_up
from distlog.server.kafka.wire.error_codes import Code

# The types of keys.
GROUP = 0
TRANSACTION = 1
NO_COORDINATOR = "an election is under way, or the leader has no address for Kafka clients"
NO_SUCH_KIND = "this cluster coordinates only groups and transactions"
NO_BROKER = Broker(NO_BROKER_ID, "", -1)


async def find_coordinator(
    context: KafkaContext, request: Request, body: FindCoordinatorRequest
) -> FindCoordinatorResponse | Parts:
    code, problem, broker = _coordinator(context, request, body.key_type)
    is_missing = code == Code.COORDINATOR_NOT_AVAILABLE
    caller = request.caller
    caller.awaits_coordinator = is_missing and body.key_type == GROUP
    if is_missing and context.log.is_cut_off:
        if caller.is_librdkafka:
            # After that code, librdkafka would drop the coordinator that another node has named.
            return hang_up(context, request, CUT_OFF)
        # Other clients take a missing response for an error.  They pause after this one, so it is
        # a safe moment to send them to another node.
        request.closes_connection = not (caller.needs_live_broker or caller.acts_like_aiokafka)
    found: dict[str, Any] = {
        "error_code": request.note(code),
        "error_message": problem,
        "node_id": broker.broker_id,
        "host": broker.host,
        "port": broker.port,
    }
    # From version 4 on, the response repeats these fields for each key.
    coordinators = [Coordinator(key=key, **found) for key in body.coordinator_keys]
    return FindCoordinatorResponse(coordinators=coordinators, **found)


def _coordinator(
    context: KafkaContext, request: Request, key_type: int
) -> tuple[int, str | None, Broker]:
    """Return an error code, its text, and the coordinator."""
    if key_type not in (GROUP, TRANSACTION):
        return Code.INVALID_REQUEST, NO_SUCH_KIND, NO_BROKER
    brokers = all_brokers(context, request.caller.listener)[CONTROLLER]
    for broker in brokers.reachable:
        if broker.broker_id == brokers.leader_id:
            return Code.NONE, None, broker
    # This is the only code after which librdkafka retries without reporting an error to its user.
    return Code.COORDINATOR_NOT_AVAILABLE, NO_COORDINATOR, NO_BROKER


APIS = (Api(FIND_COORDINATOR, 0, 6, Operation.DISCOVER, find_coordinator),)
