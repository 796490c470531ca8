"""DescribeProducers: the Kafka producers of a partition, and where their open transactions begin.

Any node of the partition's shard answers.
"""

import asyncio
from collections.abc import Collection

from distlog.errors import DistlogError
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirm
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import merged, paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.describe_producers import (
    DESCRIBE_PRODUCERS,
    DescribeProducersRequest,
    DescribeProducersResponse,
    PartitionResponse,
    ProducerState,
    TopicResponse,
)
from distlog.server.kafka.steps.permission import refusal_of
from distlog.server.kafka.wire.error_codes import Code, code_of
from distlog.state.entry import KAFKA_SEQUENCE_COUNT
from distlog.state.kafka_producers import ROW_START

# How many producer windows are scanned in one step of the event loop.
WINDOWS_PER_STEP = 2000
# Kafka takes this epoch from the last transaction marker, and distlog's logs have no markers.
COORDINATOR_EPOCH = -1
# The producers of each partition, by partition id and producer id.
Producers = dict[int, dict[int, ProducerState]]


async def describe_producers(
    context: KafkaContext, request: Request, body: DescribeProducersRequest
) -> DescribeProducersResponse:
    # The error code and the id of each partition, by topic and number.
    found: dict[str, dict[int, tuple[int, int]]] = {}
    producers: Producers = {}
    wanted = merged((each.name, each.partition_indexes) for each in body.topics)
    try:
        await confirm(context.log, context.limits.read_timeout_s)
        async for topic, numbers in paced(wanted.items()):
            refusal = refusal_of(topic, request.access())
            found[topic] = {
                number: (refusal.code, 0) if refusal else _find(context, topic, number)
                async for number in paced(numbers or ())
            }
        ids = {
            each for by_number in found.values() for code, each in by_number.values() if not code
        }
        producers = await _producers(context, ids)
    except DistlogError as error:
        failed = code_of(error), 0
        found = {topic: dict.fromkeys(numbers or (), failed) for topic, numbers in wanted.items()}
    topics = []
    async for topic, by_number in paced(found.items()):
        partitions = [
            PartitionResponse(
                partition_index=number,
                error_code=request.note(code),
                active_producers=list(producers.get(partition_id, {}).values()),
            )
            async for number, (code, partition_id) in paced(by_number.items())
        ]
        topics.append(TopicResponse(name=topic, partitions=partitions))
    return DescribeProducersResponse(topics=topics)


def _find(context: KafkaContext, topic: str, number: int) -> tuple[int, int]:
    try:
        return Code.NONE, context.log.reads.extent(TopicPartition(topic, number)).partition_id
    except DistlogError as error:
        return code_of(error), 0


async def _producers(context: KafkaContext, partition_ids: Collection[int]) -> Producers:
    """Find the producers of all partitions in one pass: the windows have no index by partition."""
    transactions = context.log.transactions
    table = transactions.table
    producers = Producers()
    windows = transactions.windows() if partition_ids else []
    for partition_id in partition_ids:
        # A full table may have evicted the window of an open transaction.
        producers[partition_id] = {
            producer_id: ProducerState(
                producer_id=producer_id,
                producer_epoch=row.epoch,
                coordinator_epoch=COORDINATOR_EPOCH,
                current_txn_start_offset=first,
            )
            for producer_id, first in table.partitions.open_in(partition_id).items()
            if (row := table.by_producer(producer_id))
        }
    for count, window in enumerate(windows, 1):
        producer_id, used_ms, epoch, _, partition_id, next_sequence = ROW_START.unpack_from(window)
        if (known := producers.get(partition_id)) is not None:
            opened = known.get(producer_id)
            known[producer_id] = ProducerState(
                producer_id=producer_id,
                producer_epoch=epoch,
                last_sequence=(next_sequence - 1) % KAFKA_SEQUENCE_COUNT,
                last_timestamp=used_ms,
                coordinator_epoch=COORDINATOR_EPOCH,
                current_txn_start_offset=-1 if opened is None else opened.current_txn_start_offset,
            )
        if count % WINDOWS_PER_STEP == 0:
            await asyncio.sleep(0)
    return producers


APIS = (Api(DESCRIBE_PRODUCERS, 0, 0, Operation.READ_RECORDS, describe_producers),)
