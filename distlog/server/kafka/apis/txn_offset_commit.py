"""TxnOffsetCommit: stages the offsets of a consumer group in a producer's open transaction."""

from collections.abc import Sequence

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.errors import DistlogError
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirmed_refusal
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Request
from distlog.server.kafka.messages.txn_offset_commit import (
    TXN_OFFSET_COMMIT,
    TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
)
from distlog.server.kafka.steps.leadership import member_code
from distlog.server.kafka.steps.permission import topic_code
from distlog.server.kafka.steps.transactions import (
    coordinated,
    is_version_2,
    permission_code,
    transaction_code_of,
)
from distlog.server.kafka.wire.error_codes import Code, offset_code_of
from distlog.state.groups.classic import MemberRefused
from distlog.state.groups.limits import SESSIONS
from distlog.state.transaction_commands import TransactionalProducer


async def txn_offset_commit(
    context: KafkaContext, request: Request, body: TxnOffsetCommitRequest
) -> TxnOffsetCommitResponse:
    access = request.access()
    code = permission_code(request, access, body.transactional_id, body.group_id)
    if not code:
        context.offset_waits.end(body.transactional_id)
    if not code and sum(len(each.partitions) for each in body.topics) > SESSIONS.named_count_max:
        code = Code.INVALID_COMMIT_OFFSET_SIZE
    topic_codes = [code or topic_code(each.name, access) async for each in paced(body.topics)]
    offsets = [
        NewOffset(
            topic.name,
            each.partition_index,
            each.committed_offset,
            each.committed_leader_epoch,
            each.committed_metadata or "",
        )
        for topic, refused in zip(body.topics, topic_codes, strict=True)
        if not refused
        for each in topic.partitions
    ]
    codes = iter(await _stage(context, request, body, offsets) if offsets else ())
    topics = [
        TxnOffsetCommitResponseTopic(
            name=topic.name,
            partitions=[
                TxnOffsetCommitResponsePartition(
                    partition_index=each.partition_index,
                    error_code=request.note(refused or next(codes)),
                )
                for each in topic.partitions
            ],
        )
        async for topic, refused in paced(zip(body.topics, topic_codes, strict=True))
    ]
    return TxnOffsetCommitResponse(topics=topics)


async def _stage(
    context: KafkaContext,
    request: Request,
    body: TxnOffsetCommitRequest,
    offsets: Sequence[NewOffset],
) -> list[int]:
    """Stage the valid offsets, and return the error code of each offset."""
    try:
        refusals, commit = context.log.groups.offsets.check_offsets(
            body.group_id,
            offsets,
            member_id=body.member_id,
            instance_id=body.group_instance_id or "",
            generation=body.generation_id_or_member_epoch,
            any_offset=True,
        )
    except MemberRefused as error:
        code = await member_code(context, body.group_id, error.problem)
        # Java's producer stops permanently after REBALANCE_IN_PROGRESS.
        # After ILLEGAL_GENERATION it aborts the transaction, and goes on.
        is_rebalancing = code == Code.REBALANCE_IN_PROGRESS
        return [Code.ILLEGAL_GENERATION if is_rebalancing else code] * len(offsets)
    except DistlogError as error:
        found = await confirmed_refusal(context.log, error, context.limits.read_timeout_s)
        return [transaction_code_of(found, request)] * len(offsets)
    code = Code.NONE
    if commit is not None:
        producer = TransactionalProducer(
            body.transactional_id, body.producer_id, body.producer_epoch
        )
        staged = context.log.transactions.stage(
            producer, commit, request.caller.connection_number, may_join=is_version_2(request)
        )
        code, _ = await coordinated(context, request, staged)
    return [offset_code_of(refusal) or code for refusal in refusals]


APIS = (Api(TXN_OFFSET_COMMIT, 0, 5, Operation.STAGE_OFFSETS, txn_offset_commit),)
