"""InitProducerId: always opens a new producer, since a client asks again only after it has lost its state."""

from __future__ import annotations

from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.deadlines import catch_up, write_deadline
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code, coordinator_code_of
from distlog.server.kafka.messages.init_producer_id import (
    INIT_PRODUCER_ID,
    InitProducerIdRequest,
    InitProducerIdResponse,
)
from distlog.server.kafka.request import Api, Request


async def init_producer_id(
    context: KafkaContext, request: Request, body: InitProducerIdRequest
) -> InitProducerIdResponse:
    if body.transactional_id is not None:
        return _refusal(request, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    try:
        # A follower forwards this request, and the leader does not check it again.
        await request.caller.catch_up(catch_up(context.log, context.limits.read_timeout_s))
        access = request.access()
        if access is not None:
            await access.check_some()
        async with write_deadline(context.limits.write_timeout_s):
            producer_id = await context.log.open_producer_by_leader()
    except DistlogError as error:
        return _refusal(request, coordinator_code_of(error))
    return InitProducerIdResponse(producer_id=producer_id, producer_epoch=0)


def _refusal(request: Request, code: Code) -> InitProducerIdResponse:
    return InitProducerIdResponse(error_code=request.note(code), producer_epoch=-1)


APIS = (Api(INIT_PRODUCER_ID, 0, 5, Operation.OPEN_PRODUCER, init_producer_id, is_traced=True),)
