"""OffsetCommit: stores the offsets of a consumer group.

Commits are pipelined like Produce: they begin as they arrive, and wait for the majority together.
"""

import asyncio
from collections.abc import Sequence
from functools import lru_cache

from distlog.cluster.groups.group_offsets import NewOffset
from distlog.errors import (
    DistlogError,
    GroupGenerationOld,
    GroupMemberUnknown,
    GroupNotEmpty,
    GroupNotFound,
    OutcomeUnknown,
)
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirmed_refusal
from distlog.server.common.gate import Access
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.pacing import ELEMENTS_PER_STEP, paced
from distlog.server.kafka.handling.request import Api, Request, Rest
from distlog.server.kafka.messages.offset_commit import (
    OFFSET_COMMIT,
    OffsetCommitRequest,
    OffsetCommitRequestTopic,
    OffsetCommitResponse,
    OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
)
from distlog.server.kafka.steps.leadership import member_code
from distlog.server.kafka.steps.permission import check_group
from distlog.server.kafka.steps.topic_ids import OFFSETS_BY_ID, resolve
from distlog.server.kafka.wire.codec import encode
from distlog.server.kafka.wire.error_codes import Code, group_code_of, offset_code_of
from distlog.state.groups.classic import MemberRefused
from distlog.state.groups.limits import SESSIONS

UNCONFIRMED = OutcomeUnknown(cause="no majority confirmed it in time")
CACHED_PARTITION_COUNT_MAX = 64


def begin(context: KafkaContext, request: Request, body: OffsetCommitRequest) -> Rest:
    commit = PendingCommit(context, request, body)
    if sum(len(each.partitions) for each in body.topics) > SESSIONS.named_count_max:
        # No cluster has so many partitions, and checking them would take half a second.
        commit.respond(Code.INVALID_COMMIT_OFFSET_SIZE)
        return None
    access = request.access()
    if len(body.topics) > ELEMENTS_PER_STEP:
        return _begin_in_steps(commit, access)
    return commit.propose(access, [commit.resolve(each, access) for each in body.topics])


async def _begin_in_steps(commit: PendingCommit, access: Access | None) -> None:
    topics = [commit.resolve(each, access) async for each in paced(commit.body.topics)]
    rest = commit.propose(access, topics)
    if rest is not None:
        await rest


class PendingCommit:
    """An OffsetCommit until its response."""

    __slots__ = ("_context", "_errors", "_request", "_topic_codes", "body")

    def __init__(self, context: KafkaContext, request: Request, body: OffsetCommitRequest) -> None:
        self._context = context
        self._request = request
        self.body = body
        # The error of each topic; 0: the client may commit its offsets.
        self._topic_codes: Sequence[int] = [0] * len(body.topics)
        # The refusals of the proposed offsets, in their order.
        self._errors: Sequence[DistlogError | None] = ()

    def resolve(self, topic: OffsetCommitRequestTopic, access: Access | None) -> tuple[str, int]:
        """Return the name of a topic, and its error."""
        by_id = self._request.version >= OFFSETS_BY_ID
        return resolve(self._context.log, topic.topic_id if by_id else topic.name, access)

    def propose(self, access: Access | None, topics: Sequence[tuple[str, int]]) -> Rest:
        """Propose the offsets of the topics without an error, and respond later."""
        request = self._request
        body = self.body
        self._topic_codes = [code for _, code in topics]
        offsets = [
            NewOffset(
                name,
                each.partition_index,
                each.committed_offset,
                each.committed_leader_epoch,
                each.committed_metadata or "",
            )
            for topic, (name, code) in zip(body.topics, topics, strict=True)
            if not code
            for each in topic.partitions
        ]
        try:
            if access is not None:
                check_group(request, body.group_id)
            self._errors, committed = self._context.log.groups.offsets.begin_commit(
                body.group_id,
                offsets,
                member_id=body.member_id,
                instance_id=body.group_instance_id or "",
                generation=body.generation_id_or_member_epoch,
                any_offset=True,
            )
        except (MemberRefused, DistlogError) as error:
            return self._refuse(error)
        if committed is None:
            self.respond(0)
            return None
        request.expires_at_s = request.began_at_s + self._context.limits.write_timeout_s
        request.expire = committed.cancel
        committed.add_done_callback(self._settle)
        return None

    def _settle(self, done: asyncio.Future[None]) -> None:
        """Respond after a majority has the offsets, or they were refused, or the time is over."""
        error = UNCONFIRMED if done.cancelled() else done.exception()
        if error is None:
            self.respond(0)
        else:
            self._context.tasks.start(self._refuse_later(error))

    async def _refuse_later(self, error: BaseException) -> None:
        try:
            await self._refuse(error)
        except Exception as unexpected:
            self._context.failed(unexpected)
            self.respond(Code.UNKNOWN_SERVER_ERROR)

    async def _refuse(self, error: BaseException) -> None:
        """Respond with an error for all partitions, after confirming that this node leads."""
        context = self._context
        if isinstance(error, MemberRefused):
            self.respond(await member_code(context, self.body.group_id, error.problem))
        elif isinstance(error, DistlogError):
            found = await confirmed_refusal(context.log, error, context.limits.read_timeout_s)
            self.respond(self._code_of_refusal(found))
        else:
            raise error

    def _code_of_refusal(self, error: DistlogError) -> Code:
        if isinstance(error, GroupNotEmpty):
            # Kafka's clients expect UNKNOWN_MEMBER_ID for a commit from outside the group.
            return Code.UNKNOWN_MEMBER_ID
        if isinstance(error, GroupMemberUnknown | GroupGenerationOld):
            # Version 9 came with the consumer protocol, and has two more codes.
            is_newer = self._request.version >= 9
            try:
                has_epochs = self._context.log.groups.describe(self.body.group_id).has_epochs
            except GroupNotFound:
                return Code.GROUP_ID_NOT_FOUND if is_newer else Code.ILLEGAL_GENERATION
            except DistlogError as other:
                return group_code_of(other)
            if is_newer and has_epochs and isinstance(error, GroupGenerationOld):
                return Code.STALE_MEMBER_EPOCH
        return group_code_of(error)

    def respond(self, code: int) -> None:
        """Send the response.

        Args:
            code: The error for all partitions; 0: each partition has its own result.
        """
        request = self._request
        errors = iter(self._errors)
        topics = []
        # The usual case, one topic and no error, has a cached response.
        if len(self.body.topics) == 1 and not (code or self._topic_codes[0] or any(self._errors)):
            (only,) = self.body.topics
            if len(only.partitions) <= CACHED_PARTITION_COUNT_MAX:
                numbers = tuple([each.partition_index for each in only.partitions])
                body = _accepted(request.version, only.name, only.topic_id, numbers)
                request.respond((request.response_header() + body,))
                return
        for topic, refused in zip(self.body.topics, self._topic_codes, strict=True):
            partitions = [
                OffsetCommitResponsePartition(
                    partition_index=each.partition_index,
                    error_code=request.note(code or refused or offset_code_of(next(errors))),
                )
                for each in topic.partitions
            ]
            topics.append(
                OffsetCommitResponseTopic(
                    name=topic.name, topic_id=topic.topic_id, partitions=partitions
                )
            )
        request.respond(request.encode(OffsetCommitResponse(topics=topics)))


@lru_cache(maxsize=1024)
def _accepted(version: int, name: str, topic_id: bytes, numbers: tuple[int, ...]) -> bytes:
    """Return the body of a response without errors, which a member gets again and again."""
    partitions = [
        OffsetCommitResponsePartition(partition_index=each, error_code=0) for each in numbers
    ]
    topic = OffsetCommitResponseTopic(name=name, topic_id=topic_id, partitions=partitions)
    is_flexible = version >= OFFSET_COMMIT.flexible_from
    return encode(OffsetCommitResponse(topics=[topic]), version, is_flexible)


APIS = (Api(OFFSET_COMMIT, 1, 10, Operation.COMMIT_OFFSETS, begin=begin),)
