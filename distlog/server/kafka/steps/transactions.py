"""Steps for all requests of transactional producers: permission, time limit and error codes."""

from collections.abc import Awaitable

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.transactions.transaction_coordinator import ConnectionOutdated
from distlog.errors import (
    DistlogError,
    InvalidRequest,
    NotAuthorized,
    OutcomeUnknown,
    ProducerFenced,
    ShardUnavailable,
    TransactionStateInvalid,
    causes,
)
from distlog.server.common.deadlines import write_deadline
from distlog.server.common.gate import Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import Request
from distlog.server.kafka.wire.error_codes import Code, group_code_of
from distlog.server.kafka.wire.schema import NEVER

# The first version of each API that knows PRODUCER_FENCED.
# Earlier versions, and all other APIs, get INVALID_PRODUCER_EPOCH.
FENCED_FROM = {"InitProducerId": 4, "AddPartitionsToTxn": 2, "AddOffsetsToTxn": 2, "EndTxn": 2}
# The first version of each API that belongs to transaction.version=2.  There, a write adds its own
# partition or group to the transaction, and EndTxn begins a new epoch.
VERSION_2_FROM = {"Produce": 12, "TxnOffsetCommit": 5, "EndTxn": 5}
# From these versions on, a write outside its transaction gets TRANSACTION_ABORTABLE, after which a
# producer can abort and go on.
ABORTABLE_FROM = {"Produce": 11, "TxnOffsetCommit": 4}
# The codes of InvalidRequest, by its cause.
INVALID: dict[str | None, Code] = {
    causes.TRANSACTION_TIMEOUT_INVALID: Code.INVALID_TRANSACTION_TIMEOUT,
    causes.GROUP_NOT_STORABLE: Code.INVALID_GROUP_ID,
    causes.OFFSET_METADATA_TOO_LARGE: Code.INVALID_COMMIT_OFFSET_SIZE,
}


def is_version_2(request: Request) -> bool:
    return bool(request.version >= VERSION_2_FROM[request.api.name])


def is_abortable(error: DistlogError, request: Request) -> bool:
    """Tell whether the code for an error is TRANSACTION_ABORTABLE."""
    first = ABORTABLE_FROM.get(request.api.name, NEVER)
    return isinstance(error, TransactionStateInvalid) and request.version >= first


def permission_code(
    request: Request, access: Access | None, transactional_id: str, group: str | None = None
) -> int:
    """Return 0 if the client may use the transactional id and the group here, or an error code."""
    try:
        if access is not None:
            access.check_transaction(transactional_id)
    except NotAuthorized:
        return Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    except DistlogError as error:
        return group_code_of(error)
    try:
        if access is not None and group is not None:
            access.check_group(group)
        request.check_scope()
    except NotAuthorized:
        return Code.GROUP_AUTHORIZATION_FAILED
    except DistlogError as error:
        return group_code_of(error)
    return Code.NONE


async def coordinated[Outcome](
    context: KafkaContext, request: Request, call: Awaitable[Outcome]
) -> tuple[int, Outcome | None]:
    """Run a call of the transaction coordinator.

    Return the error code, and the result if there is no error.
    """
    try:
        async with write_deadline(context.limits.write_timeout_s):
            return Code.NONE, await call
    except ConnectionOutdated:
        request.closes_connection = True
        return Code.NOT_COORDINATOR, None
    except DistlogError as error:
        return transaction_code_of(error, request), None


def transaction_code_of(error: DistlogError, request: Request) -> Code:
    """Return the code for a request of a transactional producer."""
    match error:
        case OutcomeUnknown():
            # The transaction may be committed.
            # The client asks the next leader, and learns the outcome.
            return Code.NOT_COORDINATOR
        case ShardUnavailable(shard=shard) if shard != CONTROLLER:
            # This node is the right coordinator, so the client only has to wait.
            return Code.COORDINATOR_LOAD_IN_PROGRESS
        case ProducerFenced() if request.version >= FENCED_FROM.get(request.api.name, NEVER):
            return Code.PRODUCER_FENCED
        case InvalidRequest(cause=cause):
            return INVALID.get(cause, Code.INVALID_REQUEST)
        case _ if is_abortable(error, request):
            return Code.TRANSACTION_ABORTABLE
        case _:
            return group_code_of(error)
