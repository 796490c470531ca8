"""OffsetForLeaderEpoch: consumers ask whether the log was truncated before their position.

Logs hold only committed records, so the node usually says that every epoch ends at the end of the
log.  Telling the real end of a term would rewind a consumer whose epoch is not from this cluster.
Such epochs come from offsets that were copied from Kafka, or set by a tool that sends epoch 0.

A restore or a recovery does lose records.  Epochs from before that event get their real end, so
that a running consumer goes back, and reads the new records that took the offsets of lost records.
"""

from distlog.errors import DistlogError
from distlog.records.kafka.header import leader_epoch
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import RefusalConfirmer
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.offset_for_leader_epoch import (
    OFFSET_FOR_LEADER_EPOCH,
    EpochEndOffset,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
    OffsetForLeaderTopicResult,
)
from distlog.server.kafka.steps.brokers import known_brokers
from distlog.server.kafka.steps.leadership import leader_code
from distlog.server.kafka.steps.permission import refusal_of
from distlog.server.kafka.wire.error_codes import Code, code_of
from distlog.state.tables import is_of_earlier_history

UNKNOWN = -1


async def offset_for_leader_epoch(
    context: KafkaContext, request: Request, body: OffsetForLeaderEpochRequest
) -> OffsetForLeaderEpochResponse:
    access = request.access()
    code_of_all = await leader_code(context)
    current_term = known_brokers(context).term
    refusals = RefusalConfirmer(context.log, context.limits.read_timeout_s)
    topics = []
    async for topic in paced(body.topics):
        refusal = None if code_of_all else refusal_of(topic.topic, access)
        partitions = []
        async for each in paced(topic.partitions):
            code = refusal.code if refusal else code_of_all
            epoch = UNKNOWN
            end = UNKNOWN
            if each.partition < 0:
                code = code or Code.UNKNOWN_TOPIC_OR_PARTITION
            try:
                if not code:
                    log = TopicPartition(topic.topic, each.partition)
                    extent = context.log.reads.extent(log)
                    current_epoch = leader_epoch(current_term, extent.epoch_offset)
                    term = context.log.reads.term_of(log, each.leader_epoch)
                    if each.leader_epoch >= 0:
                        epoch = min(each.leader_epoch, current_epoch)
                        end = extent.high_watermark
                    if is_of_earlier_history(term, current_epoch - extent.epoch_offset):
                        end = context.log.reads.end_of_term(log, term)
            except DistlogError as error:
                code = code_of(await refusals.confirmed(error))
            partitions.append(
                EpochEndOffset(
                    error_code=request.note(code),
                    partition=each.partition,
                    leader_epoch=epoch,
                    end_offset=end,
                )
            )
        topics.append(OffsetForLeaderTopicResult(topic=topic.topic, partitions=partitions))
    return OffsetForLeaderEpochResponse(topics=topics)


APIS = (Api(OFFSET_FOR_LEADER_EPOCH, 2, 4, Operation.DESCRIBE_TOPIC, offset_for_leader_epoch),)
