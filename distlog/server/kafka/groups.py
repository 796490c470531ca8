"""Requests about consumer groups: their members, their committed offsets, and lists of groups.

    MembersService          JoinGroup, SyncGroup, Heartbeat, LeaveGroup
    GroupOffsetsService     OffsetCommit, OffsetFetch, OffsetDelete
    GroupListingService     FindCoordinator, ListGroups, DescribeGroups, DeleteGroups

A JoinGroup waits for the other members, and a SyncGroup for the member that assigns the partitions.  That may take minutes, and delays only
the connection of the request.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, NamedTuple, TypeVar

from distlog.cluster.replica.group_coordinator import GroupView, NewOffset
from distlog.cluster.replica.replicated_log import ReplicatedLog
from distlog.errors import (
    DistlogError,
    GroupMemberUnknown,
    GroupNotEmpty,
    GroupNotFound,
    InvalidRequest,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
)
from distlog.records.partitions import TopicPartition
from distlog.server.common.deadlines import (
    confirm_leadership,
    confirmed_refusal,
    expire_now,
    read_deadline,
    write_deadline,
)
from distlog.server.common.gate import DONE, Access
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT16, INT32, INT64, NO_THROTTLE
from distlog.server.kafka.error_codes import Code, code_of, group_code_of
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.metadata import NOBODY, OPERATIONS_UNKNOWN, Broker, known_brokers
from distlog.server.kafka.pacing import ELEMENTS_PER_STEP, paced
from distlog.server.kafka.permission import check_group, refusal_of
from distlog.server.kafka.reading import (
    FetchedGroup,
    FindCoordinator,
    Heartbeat,
    JoinGroup,
    LeaveGroup,
    ListGroups,
    NamedGroups,
    OffsetCommit,
    OffsetDelete,
    OffsetFetch,
    SyncGroup,
)
from distlog.server.kafka.topic_changes import together
from distlog.state.groups.classic import (
    GroupProblem,
    GroupState,
    JoinRequest,
    JoinResponse,
    MemberRefused,
    SyncResponse,
)
from distlog.state.groups.limits import SESSIONS
from distlog.state.groups.stored import NAME_SIZE_MAX, CommittedOffset

Answer = TypeVar("Answer")
# error i16, generation i32
GENERATION = struct.Struct(">hi")
RETRY_DELAY_S = 1.0
# Errors that a cut off node may have for members who joined at its successor.
DOUBTFUL = (
    GroupProblem.UNKNOWN_MEMBER_ID,
    GroupProblem.ILLEGAL_GENERATION,
    GroupProblem.FENCED_INSTANCE_ID,
)


class MembersService:
    """Answers JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits) -> None:
        self._log = log
        self._limits = limits
        # Requests that wait for other members.
        self._waiting: set[asyncio.Timeout] = set()

    def stop(self) -> None:
        """End all waits for other members."""
        for scope in self._waiting:
            expire_now(scope)

    # --- Requests ---

    async def join(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a JoinGroup."""
        body: JoinGroup = request.body
        # Keep the fields until the answer, and not the whole request.
        request.body = None
        wanted = JoinRequest(
            body.member_id,
            body.instance_id,
            body.client_id[:NAME_SIZE_MAX],
            "/" + request.caller.address.rpartition(":")[0],
            body.session_s,
            min(max(body.rebalance_s, SESSIONS.session_s_min), SESSIONS.rebalance_s_max),
            body.protocol_type,
            body.protocols,
            needs_id_first=request.version >= 4,
            can_skip_assignment=request.version >= 9,
        )
        try:
            access = check_group(request, body.group)
            joined = await self._wait(self._log.groups.join(body.group, wanted))
            if access is not None:
                access.check_answer()
            code = await self.code_of(body.group, joined.problem)
        except DistlogError as error:
            code, joined = group_code_of(error), JoinResponse(GroupProblem.NONE, body.member_id)
        return _joined(request, request.note(code), joined)

    async def sync(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a SyncGroup."""
        body: SyncGroup = request.body
        request.body = None
        try:
            access = check_group(request, body.group)
            synced = await self._wait(self._log.groups.sync(*_member(body), body.assignments))
            if access is not None:
                access.check_answer()
            code = await self.code_of(body.group, synced.problem)
        except DistlogError as error:
            code, synced = group_code_of(error), SyncResponse(GroupProblem.NONE)
        return _synced(request, request.note(code), synced)

    async def heartbeat(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a Heartbeat."""
        body: Heartbeat = request.body
        try:
            check_group(request, body.group)
            problem = self._log.groups.heartbeat(*_member(body))
            code = await self.code_of(body.group, problem)
        except DistlogError as error:
            code = group_code_of(error)
        head = _head(request, request.version >= 1)
        return (b"".join((*head, INT16.pack(request.note(code)), request.encoding.end)),)

    async def leave(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a LeaveGroup."""
        body: LeaveGroup = request.body
        encoding, version = request.encoding, request.version
        code, problems = 0, list[GroupProblem]()
        try:
            check_group(request, body.group)
            problems = self._log.groups.leave(body.group, body.members)
            await self._until_empty(body)
        except DistlogError as error:
            code = group_code_of(error)
        parts = [*_head(request, version >= 1)]
        if version < 3:
            parts.append(INT16.pack(request.note(code or problems[0])))
            return (b"".join((*parts, encoding.end)),)
        parts += INT16.pack(request.note(code)), encoding.count(len(problems))
        for (member_id, instance_id), problem in zip(body.members, problems, strict=False):
            parts += encoding.text(member_id), encoding.text_or_null(instance_id or None)
            parts += INT16.pack(request.note(problem)), encoding.end
        return (b"".join((*parts, encoding.end)),)

    async def _until_empty(self, body: LeaveGroup) -> None:
        """Return when a majority knows that the group has no members, if so: a tool may delete the group next."""
        groups = self._log.groups
        with suppress(GroupNotFound):
            if groups.describe(body.group).state == GroupState.EMPTY:
                async with write_deadline(self._limits.write_timeout_s):
                    for member_id, _ in body.members:
                        await groups.until_left(body.group, member_id)

    # --- Shared by all ---

    async def code_of(self, group: str, problem: GroupProblem) -> int:
        """Return the code of an error, or the one for a lost leadership: then the client asks the leader."""
        if problem not in DOUBTFUL:
            return problem
        refusal = GroupMemberUnknown(group, "")
        found = await confirmed_refusal(self._log, refusal, self._limits.read_timeout_s)
        return problem if found is refusal else group_code_of(found)

    async def _wait(self, answer: Coroutine[Any, Any, Answer]) -> Answer:
        """Wait for an answer that depends on other members.  Raises ShuttingDown, and as `answer` does."""
        scope = asyncio.timeout(None)
        self._waiting.add(scope)
        try:
            async with scope:
                return await answer
        except TimeoutError:
            raise ShuttingDown(retry_delay_s=RETRY_DELAY_S) from None
        finally:
            self._waiting.discard(scope)


def _member(body: SyncGroup | Heartbeat) -> tuple[str, str, str, int]:
    return body.group, body.member_id, body.instance_id, body.generation


def _head(request: Request, has_throttle: bool) -> tuple[bytes, ...]:
    head = INT32.pack(request.correlation_id), request.encoding.end
    return (*head, NO_THROTTLE) if has_throttle else head


def _joined(request: Request, code: int, joined: JoinResponse) -> Sequence[bytes]:
    """Return the answer to a JoinGroup."""
    encoding, version = request.encoding, request.version
    text = encoding.text_or_null if version >= 7 else encoding.text
    parts = [*_head(request, version >= 2), GENERATION.pack(code, joined.generation)]
    parts.append(encoding.text_or_null(joined.protocol_type or None) if version >= 7 else b"")
    parts += text(joined.protocol), encoding.text(joined.leader_id)
    parts.append(bytes((joined.skips_assignment,)) if version >= 9 else b"")
    parts += encoding.text(joined.member_id), encoding.count(len(joined.members))
    for member_id, instance_id, metadata in joined.members:
        parts.append(encoding.text(member_id))
        parts.append(encoding.text_or_null(instance_id or None) if version >= 5 else b"")
        parts += encoding.size(len(metadata)), metadata, encoding.end
    return (b"".join((*parts, encoding.end)),)


def _synced(request: Request, code: int, synced: SyncResponse) -> Sequence[bytes]:
    """Return the answer to a SyncGroup."""
    encoding, version = request.encoding, request.version
    parts = [*_head(request, version >= 1), INT16.pack(code)]
    if version >= 5:
        parts.append(encoding.text_or_null(synced.protocol_type or None))
        parts.append(encoding.text_or_null(synced.protocol or None))
    parts += encoding.size(len(synced.assignment)), synced.assignment
    return (b"".join((*parts, encoding.end)),)


# --- Committed offsets -----------------------------------------------------------------------------

# partition i32, error i16
PARTITION = struct.Struct(">ih")
NO_OFFSET = CommittedOffset(0, 0, -1)
UNCONFIRMED = OutcomeUnknown(cause="no majority confirmed it in time")


class Fetched(NamedTuple):
    """One group in an answer to an OffsetFetch."""

    # The error for the whole group.
    code: int
    # Each topic with its partitions and its own error.
    topics: Sequence[tuple[str, Sequence[int], int]]
    offsets: Mapping[TopicPartition, CommittedOffset]


class PendingCommit:
    """An OffsetCommit until its answer."""

    __slots__ = ("_refused", "committed", "errors", "offsets", "request")

    def __init__(self, request: Request, refused: Mapping[str, int]) -> None:
        """refused: the error of each topic; 0: the client may commit its offsets."""
        self.request = request
        topics: Sequence[tuple[str, Sequence[NewOffset]]] = request.body.topics
        self._refused = refused
        self.offsets = [each for name, found in topics if not self._refused[name] for each in found]
        # The refusals of `offsets`, in their order.
        self.errors: Sequence[DistlogError | None] = ()
        self.committed: asyncio.Future[None] | None = None

    def expire(self) -> None:
        """Answer that no majority has confirmed the offsets in time."""
        if self.committed is not None:
            self.committed.cancel()

    def answer(self, code: int) -> None:
        """Answer the request.  code: the error for all partitions; 0: each has its own, or none."""
        request, encoding, errors = self.request, self.request.encoding, iter(self.errors)
        topics = request.body.topics
        parts = [INT32.pack(request.correlation_id), encoding.end]
        parts += NO_THROTTLE if request.version >= 3 else b"", encoding.count(len(topics))
        for name, partitions in topics:
            parts += encoding.text(name), encoding.count(len(partitions))
            for each in partitions:
                found = code or self._refused[name] or _code_of_offset(next(errors))
                parts += PARTITION.pack(each.partition, request.note(found)), encoding.end
            parts.append(encoding.end)
        parts.append(encoding.end)
        request.answer((b"".join(parts),))


class GroupOffsetsService:
    """Answers OffsetCommit, OffsetFetch and OffsetDelete."""

    def __init__(self, log: ReplicatedLog, limits: KafkaLimits, members: MembersService) -> None:
        self._log = log
        self._limits = limits
        self._members = members
        # Errors of commits that are being confirmed.
        self._refusing: set[asyncio.Task[None]] = set()

    def commit(self, request: Request) -> Coroutine[Any, Any, None] | None:
        """Begin an OffsetCommit, and answer it later.

        The returned coroutine must end before the next request of the connection begins.
        """
        body: OffsetCommit = request.body
        if sum(len(partitions) for _, partitions in body.topics) > SESSIONS.named_count_max:
            # No cluster has so many partitions, and checking them would take half a second.
            refused = {name: int(Code.INVALID_COMMIT_OFFSET_SIZE) for name, _ in body.topics}
            PendingCommit(request, refused).answer(0)
            return None
        access = request.caller.enter(request.api)
        if len(body.topics) > ELEMENTS_PER_STEP:
            return self._commit_in_steps(request, access)
        refused = {name: _refusal_of(name, access) for name, _ in body.topics}
        return self._begin_commit(PendingCommit(request, refused), access)

    async def _commit_in_steps(self, request: Request, access: Access | None) -> None:
        body: OffsetCommit = request.body
        refused = {name: _refusal_of(name, access) async for name, _ in paced(body.topics)}
        refusing = self._begin_commit(PendingCommit(request, refused), access)
        if refusing is not None:
            await refusing

    def _begin_commit(
        self, pending: PendingCommit, access: Access | None
    ) -> Coroutine[Any, Any, None] | None:
        request = pending.request
        body: OffsetCommit = request.body
        try:
            if access is not None:
                check_group(request, body.group)
            pending.errors, committed = self._log.groups.begin_commit(
                body.group,
                pending.offsets,
                member_id=body.member_id,
                instance_id=body.instance_id,
                generation=body.generation,
            )
        except (MemberRefused, DistlogError) as error:
            return self._refuse(pending, error)
        if committed is None:
            pending.answer(0)
            return None
        request.expires_at_s = request.began_at_s + self._limits.write_timeout_s
        request.expire = pending.expire
        pending.committed = committed
        committed.add_done_callback(lambda done: self._settle(pending, done))
        return None

    def _settle(self, pending: PendingCommit, done: asyncio.Future[None]) -> None:
        """Answer after a majority has the offsets, or they were refused."""
        error = UNCONFIRMED if done.cancelled() else done.exception()
        if error is None:
            pending.answer(0)
        else:
            task = asyncio.get_running_loop().create_task(self._refuse(pending, error))
            self._refusing.add(task)
            task.add_done_callback(self._refusing.discard)

    async def _refuse(self, pending: PendingCommit, error: BaseException) -> None:
        """Answer with an error for all partitions, after confirming that this node leads."""
        if isinstance(error, MemberRefused):
            group = pending.request.body.group
            pending.answer(await self._members.code_of(group, error.problem))
        elif isinstance(error, DistlogError):
            found = await confirmed_refusal(self._log, error, self._limits.read_timeout_s)
            # Kafka's clients know a commit from outside the group as one of an unknown member.
            is_outside = isinstance(found, GroupNotEmpty)
            pending.answer(Code.UNKNOWN_MEMBER_ID if is_outside else group_code_of(found))
        else:
            raise error

    async def fetch(self, request: Request) -> Sequence[bytes]:
        """Return the answer to an OffsetFetch."""
        body: OffsetFetch = request.body
        encoding, version = request.encoding, request.version
        parts = [INT32.pack(request.correlation_id), encoding.end]
        parts.append(NO_THROTTLE if version >= 3 else b"")
        found = await together(self._committed, [(request, group) for group in body.groups])
        if version < 8:
            parts += _fetched(request, found[0])
            return (b"".join((*parts, encoding.end)),)
        parts.append(encoding.count(len(found)))
        async for group, each in paced(zip(body.groups, found, strict=True)):
            parts += encoding.text(group.group), *_fetched(request, each), encoding.end
        return (b"".join((*parts, encoding.end)),)

    async def _committed(self, request: Request, wanted: FetchedGroup) -> Fetched:
        """Return the committed offsets of a group, for topics that the client may describe."""
        access = request.caller.enter(request.api)
        topics = [
            (name, each, _refusal_of(name, access))
            async for name, each in paced(wanted.topics or ())
        ]
        try:
            check_group(request, wanted.group)
            partitions = None
            if wanted.topics is not None:
                partitions = [
                    TopicPartition(name, number)
                    for name, numbers, code in topics
                    for number in (() if code else numbers)
                ]
            async with read_deadline(self._limits.read_timeout_s):
                found = await self._log.groups.committed(wanted.group, partitions)
        except DistlogError as error:
            return Fetched(group_code_of(error), topics, {})
        if wanted.topics is None:
            numbers_of: dict[str, list[int]] = {}
            for topic, number in found:
                numbers_of.setdefault(topic, []).append(number)
            async for name, numbers in paced(numbers_of.items()):
                if access is None or access.allows(name):
                    topics.append((name, numbers, 0))
        return Fetched(0, topics, found)

    async def delete(self, request: Request) -> Sequence[bytes]:
        """Return the answer to an OffsetDelete."""
        body: OffsetDelete = request.body
        encoding = request.encoding
        refusals: dict[str, int] = {}
        code, errors, access, outcome = 0, list[DistlogError | None](), None, DONE
        try:
            access = check_group(request, body.group)
            refusals = {name: _refusal_of(name, access) async for name, _ in paced(body.topics)}
            named = _partitions(body.topics)
            partitions = [
                TopicPartition(name, number) for name, number in named if not refusals[name]
            ]
            async with write_deadline(self._limits.write_timeout_s):
                errors = await self._log.groups.delete_offsets(body.group, partitions)
        except DistlogError as error:
            code, outcome = group_code_of(error), error.reason
        if access is not None:
            access.ended(outcome)
        parts = [INT32.pack(request.correlation_id), INT16.pack(request.note(code)), NO_THROTTLE]
        if code:
            return (b"".join((*parts, encoding.count(0))),)
        outcomes = iter(errors)
        parts.append(encoding.count(len(body.topics)))
        for name, numbers in body.topics:
            parts += encoding.text(name), encoding.count(len(numbers))
            for number in numbers:
                refused = None if refusals[name] else next(outcomes)
                # Members of the group read the topic.
                is_read = isinstance(refused, InvalidRequest)
                found = Code.GROUP_SUBSCRIBED_TO_TOPIC if is_read else _code_of_offset(refused)
                parts.append(PARTITION.pack(number, request.note(refusals[name] or found)))
        return (b"".join(parts),)


def _partitions(topics: Sequence[tuple[str, Sequence[int]]]) -> list[tuple[str, int]]:
    return [(name, number) for name, numbers in topics for number in numbers]


def _refusal_of(topic: str, access: Access | None) -> int:
    """Return the error for a topic; 0: the policy allows the request."""
    refusal = refusal_of(topic, access)
    if refusal is None:
        return 0
    is_invalid = refusal.code == Code.INVALID_TOPIC
    return Code.UNKNOWN_TOPIC_OR_PARTITION if is_invalid else refusal.code


def _code_of_offset(error: DistlogError | None) -> int:
    """Return the part of the answer for one partition."""
    if error is None:
        return 0
    return Code.OFFSET_METADATA_TOO_LARGE if isinstance(error, InvalidRequest) else code_of(error)


def _fetched(request: Request, group: Fetched) -> list[bytes]:
    """Return one group of an answer to an OffsetFetch, without its name.

    Each partition has the error of the group, too.  Some clients check only partitions: they would take the group for one without commits,
    and skip records.
    """
    encoding, version = request.encoding, request.version
    parts = [encoding.count(len(group.topics))]
    for name, numbers, refused in group.topics:
        code = INT16.pack(request.note(group.code or refused))
        parts += encoding.text(name), encoding.count(len(numbers))
        for number in numbers:
            offset = group.offsets.get(TopicPartition(name, number), NO_OFFSET)
            parts += INT32.pack(number), INT64.pack(offset.offset)
            parts.append(INT32.pack(offset.leader_epoch) if version >= 5 else b"")
            parts += encoding.text(offset.metadata), code, encoding.end
        parts.append(encoding.end)
    parts.append(INT16.pack(request.note(group.code)) if version >= 2 else b"")
    return parts


# --- Lists of groups -------------------------------------------------------------------------------

# Groups of distlog's own clients use the same states and encoding.
GROUP_TYPE = "classic"
# The state of a group that does not exist.
DEAD = "Dead"
NO_TRANSACTIONS = "transactions are not supported: leave transactional.id out"
NO_COORDINATOR = "an election is under way, or the leader has no address for Kafka clients"
NO_SUCH_KIND = "this cluster coordinates consumer groups alone"
NO_BROKER = Broker(NOBODY, "", -1)


class KeyType(IntEnum):
    """The kinds of coordinators."""

    GROUP = 0
    TRANSACTION = 1


class GroupListingService:
    """Answers FindCoordinator, ListGroups, DescribeGroups and DeleteGroups."""

    def __init__(self, log: ReplicatedLog, node_id: str, limits: KafkaLimits) -> None:
        self._log = log
        self._node_id = node_id
        self._limits = limits

    async def find_coordinator(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a FindCoordinator: the leader of the cluster, for every group."""
        body: FindCoordinator = request.body
        encoding, version = request.encoding, request.version
        code, problem, broker = self._coordinator(body.key_type)
        request.note(code)
        address = INT32.pack(broker.broker_id), encoding.text(broker.host), INT32.pack(broker.port)
        error = INT16.pack(code), encoding.text_or_null(problem)
        parts = [INT32.pack(request.correlation_id), encoding.end]
        parts.append(NO_THROTTLE if version >= 1 else b"")
        if version < 4:
            parts += (*error, *address) if version >= 1 else (error[0], *address)
            return (b"".join((*parts, encoding.end)),)
        parts.append(encoding.count(len(body.keys)))
        for key in body.keys:
            parts += encoding.text(key), *address, *error, encoding.end
        return (b"".join((*parts, encoding.end)),)

    def _coordinator(self, key_type: int) -> tuple[int, str | None, Broker]:
        """Return an error code, its text, and the coordinator."""
        if key_type == KeyType.TRANSACTION:
            return Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, NO_TRANSACTIONS, NO_BROKER
        if key_type != KeyType.GROUP:
            return Code.INVALID_REQUEST, NO_SUCH_KIND, NO_BROKER
        brokers = known_brokers(self._log, self._node_id)
        for broker in brokers.reachable:
            if broker.broker_id == brokers.leader_id:
                return Code.NONE, None, broker
        # The only error after which librdkafka tries again without an error for its user.
        return Code.COORDINATOR_NOT_AVAILABLE, NO_COORDINATOR, NO_BROKER

    async def list_groups(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a ListGroups.

        Tools ask every node and combine the answers.  Only the leader has groups.
        """
        body: ListGroups = request.body
        encoding, version = request.encoding, request.version
        code, groups = 0, list[GroupView]()
        try:
            groups = await self._visible(request)
        except NotLeader:
            pass
        except DistlogError:
            code = Code.COORDINATOR_NOT_AVAILABLE
        states = {state.lower() for state in body.states}
        if states:
            groups = [group for group in groups if group.state.lower() in states]
        if body.types and GROUP_TYPE not in {kind.lower() for kind in body.types}:
            groups = []
        parts = [INT32.pack(request.correlation_id), encoding.end]
        parts += NO_THROTTLE if version >= 1 else b"", INT16.pack(request.note(code))
        parts.append(encoding.count(len(groups)))
        for group in groups:
            parts += encoding.text(group.name), encoding.text(group.protocol_type)
            parts.append(encoding.text(group.state) if version >= 4 else b"")
            parts += encoding.text(GROUP_TYPE) if version >= 5 else b"", encoding.end
        return (b"".join((*parts, encoding.end)),)

    async def _visible(self, request: Request) -> list[GroupView]:
        """Return the groups that the client may describe."""
        access = request.caller.enter(request.api)
        await confirm_leadership(self._log, self._limits.read_timeout_s)
        groups = self._log.groups.list()
        if access is None:
            return groups
        return [each async for each in paced(groups) if access.allows_group(each.name)]

    async def describe(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a DescribeGroups."""
        body: NamedGroups = request.body
        encoding, version = request.encoding, request.version
        parts = [INT32.pack(request.correlation_id), encoding.end]
        parts += NO_THROTTLE if version >= 1 else b"", encoding.count(len(body.names))
        refusal = 0
        try:
            await confirm_leadership(self._log, self._limits.read_timeout_s)
        except DistlogError as error:
            refusal = group_code_of(error)
        async for name in paced(body.names):
            code, group = (refusal, None) if refusal else self._describe(request, name)
            parts += _described(request, name, request.note(code), group)
        return (b"".join((*parts, encoding.end)),)

    def _describe(self, request: Request, name: str) -> tuple[int, GroupView | None]:
        try:
            check_group(request, name)
            return 0, self._log.groups.describe(name)
        except GroupNotFound:
            return 0, None
        except DistlogError as error:
            return group_code_of(error), None

    async def delete(self, request: Request) -> Sequence[bytes]:
        """Return the answer to a DeleteGroups."""
        body: NamedGroups = request.body
        encoding = request.encoding
        codes = await together(self._delete, [(request, name) for name in body.names])
        parts = [INT32.pack(request.correlation_id), encoding.end, NO_THROTTLE]
        parts.append(encoding.count(len(codes)))
        for name, code in zip(body.names, codes, strict=True):
            parts += encoding.text(name), INT16.pack(request.note(code)), encoding.end
        return (b"".join((*parts, encoding.end)),)

    async def _delete(self, request: Request, name: str) -> int:
        access, code, outcome = None, 0, DONE
        try:
            access = check_group(request, name)
            async with write_deadline(self._limits.write_timeout_s):
                await self._log.groups.delete(name)
        except DistlogError as error:
            code, outcome = group_code_of(error), error.reason
        if access is not None:
            access.ended(outcome)
        return code


def _described(request: Request, name: str, code: int, group: GroupView | None) -> list[bytes]:
    """Return one group of an answer to a DescribeGroups."""
    encoding, version = request.encoding, request.version
    state = "" if code else DEAD
    texts = (state, "", "") if group is None else (group.state, group.protocol_type, group.protocol)
    members = () if group is None else group.members
    parts = [INT16.pack(code), encoding.text(name), *map(encoding.text, texts)]
    parts.append(encoding.count(len(members)))
    for member in members:
        parts.append(encoding.text(member.member_id))
        parts.append(encoding.text_or_null(member.instance_id or None) if version >= 4 else b"")
        parts += encoding.text(member.client_id), encoding.text(member.client_host)
        for data in (member.subscription, member.assignment):
            parts += encoding.size(len(data)), data
        parts.append(encoding.end)
    parts += OPERATIONS_UNKNOWN if version >= 3 else b"", encoding.end
    return parts
