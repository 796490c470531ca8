"""ApiVersions: the APIs and versions that this node serves.

If the version of the request is too new, the response has the format of version 0 and an error.  The client then asks again with a
version from the list.
"""

from __future__ import annotations

from distlog.security.operations import Operation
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
    code = Code.NONE if request.is_supported else Code.UNSUPPORTED_VERSION
    apis = [
        ApiVersion(api_key=key, min_version=first, max_version=last)
        for key, (first, last) in context.api_versions.items()
    ]
    return ApiVersionsResponse(error_code=request.note(code), api_keys=apis)


APIS = (Api(API_VERSIONS, 0, 4, Operation.DISCOVER, api_versions, is_for_login=True),)
