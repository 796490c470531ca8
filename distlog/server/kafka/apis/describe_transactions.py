"""ListTransactions and DescribeTransactions: how Kafka's tools and Flink find transactions."""

from functools import partial
from itertools import groupby
from operator import attrgetter

from distlog.errors import DistlogError, NotAuthorized, NotLeader
from distlog.security.operations import Operation
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.patterns import Search
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.describe_transactions import (
    DESCRIBE_TRANSACTIONS,
    DescribeTransactionsRequest,
    DescribeTransactionsResponse,
    TopicData,
)
from distlog.server.kafka.messages.describe_transactions import TransactionState as Described
from distlog.server.kafka.messages.list_transactions import (
    LIST_TRANSACTIONS,
    ListTransactionsRequest,
    ListTransactionsResponse,
)
from distlog.server.kafka.messages.list_transactions import TransactionState as Listed
from distlog.server.kafka.steps.leadership import confirm_coordinator
from distlog.server.kafka.wire.error_codes import Code, TopicRefused, group_code_of
from distlog.state.transaction_commands import Participant
from distlog.state.transactions.table import Transaction, TransactionState

STATES = {
    TransactionState.EMPTY: "Empty",
    TransactionState.OPEN: "Ongoing",
    TransactionState.COMMITTED: "CompleteCommit",
    TransactionState.ABORTED: "CompleteAbort",
}
# The state of a transaction whose end has not reached all its shards.
# If the id is empty, a new instance has aborted the transaction.
ENDING_STATES = {
    TransactionState.EMPTY: "PrepareEpochFence",
    TransactionState.COMMITTED: "PrepareCommit",
    TransactionState.ABORTED: "PrepareAbort",
}
KNOWN_STATES = {*STATES.values(), *ENDING_STATES.values(), "Dead"}


async def list_transactions(
    context: KafkaContext, request: Request, body: ListTransactionsRequest
) -> ListTransactionsResponse:
    """Return the transactional ids that pass all filters.

    Tools ask every node and combine the responses, so only the leader lists ids.
    """
    unknown = [each for each in dict.fromkeys(body.state_filters) if each not in KNOWN_STATES]
    try:
        await confirm_coordinator(context, request)
        listed = await _matching(context, request, body)
    except NotLeader:
        listed = []
    except TopicRefused as refusal:
        return ListTransactionsResponse(error_code=request.note(refusal.code))
    except DistlogError:
        # Java's client retries only after this error.
        return ListTransactionsResponse(error_code=request.note(Code.COORDINATOR_LOAD_IN_PROGRESS))
    return ListTransactionsResponse(unknown_state_filters=unknown, transaction_states=listed)


async def _matching(
    context: KafkaContext, request: Request, body: ListTransactionsRequest
) -> list[Listed]:
    states = set(body.state_filters)
    producer_ids = set(body.producer_id_filters)
    access = request.access()
    now_ms = context.log.clock.wall_ms()
    found = {
        row.transactional_id: Listed(
            transactional_id=row.transactional_id,
            producer_id=row.producer_id,
            transaction_state=_state_of(context, row),
        )
        async for row in paced(context.log.transactions.table.rows())
        if (not states or _state_of(context, row) in states)
        and (not producer_ids or row.producer_id in producer_ids)
        and (body.duration_filter < 0 or now_ms - _began_ms(row) > body.duration_filter)
        and (access is None or access.allows_transaction(row.transactional_id))
    }
    if not body.transactional_id_pattern:
        return list(found.values())
    search = await context.turns.run(partial(Search, body.transactional_id_pattern, found))
    while not search.is_complete:
        await context.turns.run(partial(search.step, context.clock, lambda _name: True))
    return [found[name] for name in search.matches]


async def describe_transactions(
    context: KafkaContext, request: Request, body: DescribeTransactionsRequest
) -> DescribeTransactionsResponse:
    code = 0
    try:
        await confirm_coordinator(context, request)
    except DistlogError as error:
        code = group_code_of(error)
    states = [
        _absent(request, name, code) if code else await _describe(context, request, name)
        async for name in paced(dict.fromkeys(body.transactional_ids))
    ]
    return DescribeTransactionsResponse(transaction_states=states)


async def _describe(context: KafkaContext, request: Request, name: str) -> Described:
    transactions = context.log.transactions
    try:
        access = request.access()
        if access is not None:
            access.check_transaction(name)
        row = transactions.table.find(name)
        if row is None:
            return _absent(request, name, Code.TRANSACTIONAL_ID_NOT_FOUND)
        state = _state_of(context, row)
        added = transactions.table.participants.partitions_of(row.producer_id)
        own = transactions.held_by(row)
        foreign = (await context.log.shard_transactions.holdings([row]))[row]
        if row.state is TransactionState.OPEN and foreign.awaited_shards:
            return _absent(request, name, Code.COORDINATOR_LOAD_IN_PROGRESS)
        written = {Participant(each.topic, each.partition) for each in own + foreign.held}
        partitions = sorted(added | written)
        topics = [
            TopicData(topic=topic, partitions=[each.partition for each in held])
            async for topic, held in paced(groupby(partitions, attrgetter("name")))
            if access is None or access.allows(topic)
        ]
    except NotAuthorized:
        return _absent(request, name, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    except DistlogError as error:
        return _absent(request, name, group_code_of(error))
    return Described(
        transactional_id=name,
        transaction_state=state,
        transaction_timeout_ms=row.timeout_ms,
        transaction_start_time_ms=_began_ms(row),
        producer_id=row.producer_id,
        producer_epoch=row.epoch,
        topics=topics,
    )


def _absent(request: Request, name: str, code: int) -> Described:
    return Described(
        error_code=request.note(code),
        transactional_id=name,
        transaction_state="",
        transaction_timeout_ms=0,
        transaction_start_time_ms=0,
        producer_id=-1,
        producer_epoch=-1,
    )


def _state_of(context: KafkaContext, row: Transaction) -> str:
    is_ending = context.log.shard_transactions.awaited(row)
    return ENDING_STATES[row.state] if is_ending else STATES[row.state]


def _began_ms(row: Transaction) -> int:
    return -1 if row.state is TransactionState.EMPTY else row.began_ms


APIS = (
    Api(DESCRIBE_TRANSACTIONS, 0, 0, Operation.DESCRIBE_TRANSACTION, describe_transactions),
    Api(LIST_TRANSACTIONS, 0, 2, Operation.LIST_TRANSACTIONS, list_transactions),
)
