"""InitProducerId: begins a new epoch of a transactional id, or opens a non-transactional producer.

A non-transactional producer always gets a new producer id, since its client asks again only after
losing its state.
"""

from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.deadlines import catch_up, write_deadline
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.init_producer_id import (
    INIT_PRODUCER_ID,
    InitProducerIdRequest,
    InitProducerIdResponse,
)
from distlog.server.kafka.steps.transactions import coordinated, permission_code
from distlog.server.kafka.wire.error_codes import Code, coordinator_code_of
from distlog.state.transaction_commands import NONE, TransactionalProducer


async def init_producer_id(
    context: KafkaContext, request: Request, body: InitProducerIdRequest
) -> InitProducerIdResponse:
    if body.transactional_id is not None:
        return await _open_transactional(context, request, body.transactional_id, body)
    try:
        # A follower forwards this request, and the leader does not check it again.
        await request.caller.catch_up(catch_up(context.log, context.limits.read_timeout_s))
        access = request.access()
        if access is not None:
            await access.check_some()
        async with write_deadline(context.limits.write_timeout_s):
            producer_id = await context.log.admin.open_producer_by_leader()
    except DistlogError as error:
        return _refusal(request, coordinator_code_of(error))
    return InitProducerIdResponse(producer_id=producer_id, producer_epoch=0)


async def _open_transactional(
    context: KafkaContext, request: Request, transactional_id: str, body: InitProducerIdRequest
) -> InitProducerIdResponse:
    access = request.access(Operation.USE_TRANSACTION)
    if code := permission_code(request, access, transactional_id):
        return _refusal(request, code)
    if (body.producer_id == NONE) != (body.producer_epoch == NONE):
        return _refusal(request, Code.INVALID_REQUEST)
    producer = TransactionalProducer(transactional_id, body.producer_id, body.producer_epoch)
    opening = context.log.transactions.open_producer(
        producer, body.transaction_timeout_ms, request.caller.connection_number
    )
    code, opened = await coordinated(context, request, opening)
    if opened is None:
        return _refusal(request, code)
    return InitProducerIdResponse(producer_id=opened.producer_id, producer_epoch=opened.epoch)


def _refusal(request: Request, code: int) -> InitProducerIdResponse:
    return InitProducerIdResponse(error_code=request.note(code), producer_epoch=-1)


APIS = (Api(INIT_PRODUCER_ID, 0, 5, Operation.OPEN_PRODUCER, init_producer_id, is_traced=True),)
