"""StreamsGroupHeartbeat: distlog lacks streams groups.

If no node announces this API, a member waits for a node that does.  So the node announces the API,
and refuses it like a Kafka broker on which the feature is off.  The APIs of admin clients need no
such stub, because admin clients fail by themselves if an API is missing.
"""

from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.streams_group_heartbeat import (
    STREAMS_GROUP_HEARTBEAT,
    StreamsGroupHeartbeatRequest,
    StreamsGroupHeartbeatResponse,
)
from distlog.server.kafka.wire.error_codes import Code

NO_STREAMS_GROUPS = "distlog has no streams groups: set group.protocol=classic in Kafka Streams"


async def streams_group_heartbeat(
    context: KafkaContext, request: Request, body: StreamsGroupHeartbeatRequest
) -> StreamsGroupHeartbeatResponse:
    context.lacks(request.caller, request.client_id, NO_STREAMS_GROUPS)
    return StreamsGroupHeartbeatResponse(
        error_code=request.note(Code.UNSUPPORTED_VERSION),
        error_message=NO_STREAMS_GROUPS,
        member_id="",
        member_epoch=0,
        heartbeat_interval_ms=0,
        task_offset_interval_ms=0,
        endpoint_information_epoch=0,
    )


APIS = (Api(STREAMS_GROUP_HEARTBEAT, 0, 0, Operation.DISCOVER, streams_group_heartbeat),)
