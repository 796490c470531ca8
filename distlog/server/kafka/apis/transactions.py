"""AddPartitionsToTxn, AddOffsetsToTxn and EndTxn: begin and end the transaction of a producer.

A transaction needs no list of its partitions and groups, because no markers are written to them.  So only the first request of a
transaction is replicated, and the others only check names and permissions.
"""

from __future__ import annotations

from collections.abc import Sequence

from distlog.errors import DistlogError, TopicNotFound
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirmed_refusal
from distlog.server.kafka.context import KafkaContext
from distlog.server.kafka.error_codes import Code
from distlog.server.kafka.messages.add_offsets_to_txn import (
    ADD_OFFSETS_TO_TXN,
    AddOffsetsToTxnRequest,
    AddOffsetsToTxnResponse,
)
from distlog.server.kafka.messages.add_partitions_to_txn import (
    ADD_PARTITIONS_TO_TXN,
    AddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopicResult,
)
from distlog.server.kafka.messages.end_txn import END_TXN, EndTxnRequest, EndTxnResponse
from distlog.server.kafka.pacing import merged, paced
from distlog.server.kafka.permission import topic_code
from distlog.server.kafka.request import Api, Request
from distlog.server.kafka.transactions import coordinated, permission_code, transaction_code_of
from distlog.state.transaction_commands import TransactionalProducer


async def add_partitions(
    context: KafkaContext, request: Request, body: AddPartitionsToTxnRequest
) -> AddPartitionsToTxnResponse:
    producer = TransactionalProducer(
        body.v3_and_below_transactional_id,
        body.v3_and_below_producer_id,
        body.v3_and_below_producer_epoch,
    )
    access = request.access()
    code = permission_code(access, producer.transactional_id)
    named = merged((each.name, each.partitions) for each in body.v3_and_below_topics)
    # The error of each partition, by topic.
    topics = {
        name: _partition_codes(context, name, numbers or (), code or topic_code(name, access))
        async for name, numbers in paced(named.items())
    }
    refusals = {each for codes in topics.values() for each in codes.values() if each}
    if refusals and not code:
        missing = TopicNotFound("")
        found = await confirmed_refusal(context.log, missing, context.limits.read_timeout_s)
        code = 0 if found is missing else transaction_code_of(found, request)
    elif not code:
        begun = context.log.transactions.begin(producer, request.caller.connection_number)
        code, _ = await coordinated(context, request, begun)
    # As in Kafka, one refused partition fails all.
    others = Code.OPERATION_NOT_ATTEMPTED if refusals else Code.NONE
    results = [
        AddPartitionsToTxnTopicResult(
            name=name,
            results_by_partition=[
                AddPartitionsToTxnPartitionResult(
                    partition_index=number, partition_error_code=request.note(code or own or others)
                )
                for number, own in codes.items()
            ],
        )
        async for name, codes in paced(topics.items())
    ]
    return AddPartitionsToTxnResponse(results_by_topic_v3_and_below=results)


def _partition_codes(
    context: KafkaContext, topic: str, numbers: Sequence[int], code: int
) -> dict[int, int]:
    """Return the error of each partition.  code: the error of the topic."""
    try:
        count = 0 if code else context.log.partition_count(topic)
    except DistlogError:
        count = 0
    unknown = code or Code.UNKNOWN_TOPIC_OR_PARTITION
    return {number: 0 if 0 <= number < count else unknown for number in numbers}


async def add_offsets(
    context: KafkaContext, request: Request, body: AddOffsetsToTxnRequest
) -> AddOffsetsToTxnResponse:
    producer = TransactionalProducer(body.transactional_id, body.producer_id, body.producer_epoch)
    code = permission_code(request.access(), body.transactional_id, body.group_id)
    if not code:
        begun = context.log.transactions.begin(producer, request.caller.connection_number)
        code, _ = await coordinated(context, request, begun)
    return AddOffsetsToTxnResponse(error_code=request.note(code))


async def end_transaction(
    context: KafkaContext, request: Request, body: EndTxnRequest
) -> EndTxnResponse:
    producer = TransactionalProducer(body.transactional_id, body.producer_id, body.producer_epoch)
    code = permission_code(request.access(), body.transactional_id)
    if not code:
        connection = request.caller.connection_number
        ended = context.log.transactions.end(producer, connection, commit=body.committed)
        code, _ = await coordinated(context, request, ended)
    return EndTxnResponse(error_code=request.note(code))


# Later versions are for brokers, or belong to transaction.version=2, which the node does not announce.
APIS = (
    Api(ADD_PARTITIONS_TO_TXN, 0, 3, Operation.ADD_TOPICS, add_partitions, is_traced=True),
    Api(ADD_OFFSETS_TO_TXN, 0, 4, Operation.ADD_GROUP, add_offsets, is_traced=True),
    Api(END_TXN, 0, 4, Operation.USE_TRANSACTION, end_transaction, is_traced=True),
)
