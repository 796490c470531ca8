"""ApiVersions: the APIs and versions that this node serves.

If the version of the request is too new, the response has the format of version 0 and an error.  The client then asks again with a
version from the list.  From version 5, a client can say which node of which cluster it expects at this address.
"""

from __future__ import annotations

from distlog.errors import NoLeader
from distlog.security.operations import Operation
from distlog.server.kafka.brokers import NO_BROKER_ID, broker_ids
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code
from distlog.server.kafka.messages.api_versions import (
    API_VERSIONS,
    ApiVersion,
    ApiVersionsRequest,
    ApiVersionsResponse,
)
from distlog.server.kafka.request import Api, Request


async def api_versions(
    context: KafkaContext, request: Request, body: ApiVersionsRequest
) -> ApiVersionsResponse:
    if refusal := _check_destination(context, body):
        return ApiVersionsResponse(error_code=request.note(refusal))
    code = Code.NONE if request.is_supported else Code.UNSUPPORTED_VERSION
    apis = [
        ApiVersion(api_key=key, min_version=first, max_version=last)
        for key, (first, last) in context.api_versions.items()
    ]
    return ApiVersionsResponse(error_code=request.note(code), api_keys=apis)


def _check_destination(context: KafkaContext, body: ApiVersionsRequest) -> Code:
    if (body.cluster_id is None) != (body.node_id == NO_BROKER_ID):
        return Code.INVALID_REQUEST
    if body.cluster_id is None:
        return Code.NONE
    try:
        ids = broker_ids(each.node_id for each in context.log.nodes().members)
        is_here = (body.cluster_id, body.node_id) == (
            context.log.cluster_id,
            ids.get(context.node_id),
        )
    except NoLeader:
        # This node has no state, and refuses the next requests anyway.
        is_here = True
    return Code.NONE if is_here else Code.REBOOTSTRAP_REQUIRED


APIS = (Api(API_VERSIONS, 0, 5, Operation.DISCOVER, api_versions, is_for_login=True),)
