"""The service `log.v1.Groups`: consumer groups, on top of `GroupCoordinator`."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from distlog.api.log.v1 import log_pb2
from distlog.api.status import message_of
from distlog.cluster.groups.group_coordinator import GroupView
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.cluster.groups.group_progress import ForeignProgress, PartitionProgress
from distlog.cluster.reads.status import PartitionDescription
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import (
    DistlogError,
    GroupNotEmpty,
    GroupNotFound,
    GroupProtocolMismatch,
    InvalidRequest,
    Overloaded,
    PartitionNotFound,
    ShardUnavailable,
)
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import read_deadline, write_deadline
from distlog.server.common.gate import CHECKS_PER_STEP, DEFAULT_TOPIC, Access
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.groups.group_lags import ForeignEnds
from distlog.server.grpc.groups.group_stalls import behind_in, stalled_ms
from distlog.server.grpc.groups.reset_targets import previewed_targets, reset_targets
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.requests import check_count, check_topic
from distlog.state.commands import Command
from distlog.state.groups.classic import MemberRefused
from distlog.state.groups.cooperative import HeartbeatRequest
from distlog.state.groups.limits import SESSIONS, STORED
from distlog.state.groups.stored import (
    NAME_SIZE_MAX,
    OUTSIDE,
    CommittedOffset,
    StoredMember,
    is_group_name,
)

# Groups that are described in one step of the event loop.
GROUPS_PER_STEP = 50
# Errors use this name when a group's members speak the other protocol.
KAFKA = "Kafka's protocol"


class GroupService:
    """One method for each rpc."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits
        # The number of heartbeats that wait for their response.
        self._heartbeat_count = 0

    # --- Members ---

    async def attend_group(
        self, request: log_pb2.AttendGroupRequest, call: Call
    ) -> log_pb2.AttendGroupResponse:
        """Join a group or stay in it.

        The response comes when the member has to change something, or else after a fraction of its
        session timeout.
        """
        _check_name("member_id", request.member_id)
        if request.client_id:
            _check_name("client_id", request.client_id)
        check_count("topics", request.topics)
        session_s = request.session_timeout_ms / 1000
        asked = HeartbeatRequest(
            request.member_id,
            request.number,
            request.generation,
            request.client_id,
            host_of(call.context.peer()),
            session_s,
            request.release_timeout_ms / 1000,
            tuple(_topic(topic) for topic in request.topics),
            frozenset(_partitions(request.held)),
            request.is_at_end,
        )
        if self._heartbeat_count >= self._limits.heartbeat_count_max:
            limit = self._limits.heartbeat_count_max
            raise Overloaded("consumers that wait for news of their group", limit)
        self._heartbeat_count += 1
        try:
            # This deadline is only a safeguard: the group itself answers earlier.
            timeout_s = SESSIONS.parked_part * session_s + self._limits.read_timeout_s
            async with read_deadline(timeout_s):
                answer = await self._log.groups.member_heartbeat(request.group, asked)
        finally:
            self._heartbeat_count -= 1
        return log_pb2.AttendGroupResponse(
            generation=answer.generation,
            partitions=_messages(answer.partitions),
            is_finished=answer.is_finished,
        )

    async def leave_group(
        self, request: log_pb2.LeaveGroupRequest, call: Call
    ) -> log_pb2.LeaveGroupResponse:
        """Remove a member from a group."""
        groups = self._log.groups
        groups.leave_cooperative(request.group, request.member_id)
        async with write_deadline(self._limits.write_timeout_s):
            await groups.until_left(request.group, request.member_id)
        return log_pb2.LeaveGroupResponse()

    # --- Offsets ---

    async def commit_offsets(
        self, request: log_pb2.CommitOffsetsRequest, call: Call
    ) -> log_pb2.CommitOffsetsResponse:
        """Commit the offsets of a group."""
        check_count("offsets", request.offsets)
        offsets = [
            NewOffset(_topic(each.topic), each.partition, each.offset, metadata=each.metadata)
            for each in request.offsets
        ]
        partitions = [TopicPartition(each.topic, each.partition) for each in offsets]
        async with write_deadline(self._limits.write_timeout_s):
            errors = await self._commit(
                request, offsets, only_forward=request.only_forward, is_mirrored=request.mirrored
            )
        return log_pb2.CommitOffsetsResponse(refused=_refusals(partitions, errors))

    async def _commit(
        self,
        request: log_pb2.CommitOffsetsRequest | log_pb2.FetchOffsetsRequest,
        offsets: Sequence[NewOffset],
        *,
        only_forward: bool = False,
        is_mirrored: bool = False,
    ) -> list[DistlogError | None]:
        """Commit offsets as the member that the request names."""
        try:
            return await self._log.groups.offsets.commit(
                request.group,
                offsets,
                member_id=request.member_id,
                generation=request.generation if request.member_id else OUTSIDE,
                only_forward=only_forward,
                is_mirrored=is_mirrored,
            )
        except MemberRefused:
            raise GroupProtocolMismatch(request.group, KAFKA) from None

    async def fetch_offsets(
        self, request: log_pb2.FetchOffsetsRequest, call: Call
    ) -> log_pb2.FetchOffsetsResponse:
        """Return the committed offsets of a group."""
        partitions = _partitions(request.partitions)
        groups = self._log.groups
        if request.begin_at_end:
            async with write_deadline(self._limits.write_timeout_s):
                await groups.offsets.begin_at_end(
                    request.group,
                    dict.fromkeys(partition.topic for partition in partitions),
                    member_id=request.member_id,
                    generation=request.generation,
                )
        async with read_deadline(self._limits.read_timeout_s):
            found = await groups.offsets.stable(request.group, partitions or None)
            mark = groups.offsets.mirror_mark(request.group)
        extents = await self._log.shards.owners.try_describe(found)
        offsets = {name: _resume_offset(each, extents[name]) for name, each in found.items()}
        hidden = await _hidden_topics(call.access, (partition.topic for partition in found))
        # A Kafka client may have committed an offset outside the partition, which `resume_offset`
        # replaces.  Commit the replacement.  Otherwise a program that finds nothing to read would
        # resume at a later end in each run, and skip the records in between.
        replaced = [
            NewOffset(*partition, offsets[partition], metadata=committed.metadata)
            for partition, committed in found.items()
            if offsets[partition] != committed.offset and partition.topic not in hidden
        ]
        if replaced and request.member_id:
            async with write_deadline(self._limits.write_timeout_s):
                await self._commit(request, replaced)
        return log_pb2.FetchOffsetsResponse(
            offsets=[
                log_pb2.GroupOffset(
                    topic=partition.topic,
                    partition=partition.partition,
                    offset=offsets[partition],
                    metadata=committed.metadata,
                )
                for partition, committed in sorted(found.items())
                if partition.topic not in hidden
            ],
            mirror_mark=log_pb2.MirrorMark.Name(mark),
        )

    async def delete_offsets(
        self, request: log_pb2.DeleteOffsetsRequest, call: Call
    ) -> log_pb2.DeleteOffsetsResponse:
        """Delete the committed offsets of some partitions."""
        partitions = _partitions(request.partitions)
        async with write_deadline(self._limits.write_timeout_s):
            errors = await self._log.groups.offsets.delete(request.group, partitions)
        return log_pb2.DeleteOffsetsResponse(refused=_refusals(partitions, errors))

    async def reset_offsets(
        self, request: log_pb2.ResetOffsetsRequest, call: Call
    ) -> log_pb2.ResetOffsetsResponse:
        """Set other committed offsets for a group without members."""
        check_topic(request.topic)
        check_count("partitions", request.partitions)
        target = request.WhichOneof("target")
        if target is None:
            raise InvalidRequest("target", "say where the group should continue")
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.reads.confirm()
            chosen, version = await self._to_reset(request, call.access)
        timeout_s = self._limits.write_timeout_s
        if request.new_offsets:
            targets = await previewed_targets(self._log, list(chosen), request, timeout_s)
        else:
            targets = await reset_targets(self._log, chosen, request, timeout_s)
        resets = [
            log_pb2.OffsetReset(
                topic=each.topic,
                partition=each.partition,
                old_offset=old_offset,
                new_offset=targets[each],
            )
            for each, old_offset in chosen.items()
        ]
        if not request.dry_run:
            async with write_deadline(timeout_s):
                await self._move(request.group, targets, request.if_version)
        return log_pb2.ResetOffsetsResponse(resets=resets, version=version)

    async def _move(self, group: str, targets: dict[TopicPartition, int], if_version: str) -> None:
        offsets = self._log.groups.offsets
        new = [NewOffset(*name, offset) for name, offset in targets.items()]
        if not new:
            return

        def command() -> Command:
            # A topic may have been deleted during the search for a time.  Refuse the whole reset
            # then, because the commit would still move the other offsets.
            errors, commit = offsets.check_offsets(group, new)
            for error in filter(None, errors):
                raise error
            assert commit is not None, "all offsets were accepted"
            return commit

        if if_version:
            await self._log.admin.preconditions.change_group(
                group, if_version, targets.keys, command
            )
        else:
            command()
            await offsets.commit(group, new)

    def _progress_to_reset(
        self, request: log_pb2.ResetOffsetsRequest
    ) -> dict[TopicPartition, PartitionProgress | ForeignProgress]:
        """Return the progress of a group without members.  Raises GroupNotFound, GroupNotEmpty."""
        groups = self._log.groups
        try:
            view = groups.describe(request.group)
        except GroupNotFound:
            # With a topic, this sets the start of a new group.
            if not request.topic:
                raise
            return {}
        if view.members:
            raise GroupNotEmpty(request.group, len(view.members))
        return {TopicPartition(each.topic, each.partition): each for each in groups.progress(view)}

    async def _to_reset(
        self, request: log_pb2.ResetOffsetsRequest, access: Access | None
    ) -> tuple[dict[TopicPartition, int | None], str]:
        """Return the partitions of a reset with their current offsets, and the version of those.

        Raises GroupNotFound, GroupNotEmpty, NotAuthorized, TopicNotFound, PartitionNotFound and
        VersionMismatch.
        """
        known = self._progress_to_reset(request)
        topics = [request.topic] if request.topic else sorted({each.topic for each in known})
        if access is not None and await _hidden_topics(access, topics):
            raise access.topics_denied()
        chosen: dict[TopicPartition, int | None] = dict.fromkeys(
            named_partitions(self._log, topics, request)
        )
        # The offsets and their version must be from one step of the event loop.
        known = self._progress_to_reset(request)
        preconditions = self._log.admin.preconditions
        version = preconditions.group_version(request.group, chosen)
        preconditions.check_group(request.group, chosen, request.if_version)
        ends = ForeignEnds(self._log.shards.owners)
        progress, _ = await ends.complete([known[each] for each in chosen if each in known])
        for each in progress:
            chosen[TopicPartition(each.topic, each.partition)] = each.offset
        return chosen, version

    # --- Groups ---

    async def list_groups(
        self, request: log_pb2.ListGroupsRequest, call: Call
    ) -> log_pb2.ListGroupsResponse:
        """List the groups, in several steps of the event loop: there may be thousands."""
        response = log_pb2.ListGroupsResponse()
        groups = self._log.groups
        async with read_deadline(self._limits.read_timeout_s):
            await self._log.reads.confirm()
        ends = ForeignEnds(self._log.shards.owners, is_partial=request.partial)
        for number, name in enumerate(groups.names(), 1):
            # Groups that are deleted meanwhile are left out.
            with contextlib.suppress(GroupNotFound):
                if call.access is None or call.access.allows_group(name):
                    view = groups.describe(name)
                    progress, lacking = await ends.complete(await self._progress(view, call.access))
                    summary = self._summary(view, progress)
                    summary.unavailable_shards.extend(lacking)
                    if request.finds_stalls:
                        await self._add_troubles(summary, view, progress)
                    response.groups.append(summary)
            if number % (GROUPS_PER_STEP if call.access is None else CHECKS_PER_STEP) == 0:
                await asyncio.sleep(0)
        return response

    async def _add_troubles(
        self, summary: log_pb2.GroupSummary, view: GroupView, progress: Sequence[PartitionProgress]
    ) -> None:
        await self._log.group_losses.learn(progress)
        if loss := self._log.group_losses.of(view.name, progress):
            now_ms = self._log.clock.wall_ms()
            summary.lost_count = loss.offset_count
            summary.first_loss_age_ms = max(0, now_ms - loss.first_ms)
            summary.last_loss_age_ms = loss.age_ms(now_ms)
        idle_ms = self._log.clock.wall_ms() - self._log.groups.used_ms(view.name)
        if not view.members and idle_ms > STORED.abandoned_ms:
            for topic in summary.topics:
                if self._log.reads.settings(topic).trims_finished:
                    summary.held_topics.append(topic)
        if view.members and summary.lag:
            owned = {each for assigned in self._log.groups.assignments(view) for each in assigned}
            read = (each for each in progress if (each.topic, each.partition) in owned)
            summary.stalled_ms = await stalled_ms(self._log, behind_in(self._log, view.name, read))

    async def _progress(
        self, view: GroupView, access: Access | None
    ) -> list[PartitionProgress | ForeignProgress]:
        """Return the progress of a group in the topics that the caller may describe."""
        progress = self._log.groups.progress(view)
        hidden = await _hidden_topics(access, (each.topic for each in progress))
        return [each for each in progress if each.topic not in hidden]

    def _summary(
        self, view: GroupView, progress: Sequence[PartitionProgress]
    ) -> log_pb2.GroupSummary:
        lags: dict[str, int] = {}
        for each in progress:
            lags[each.topic] = lags.get(each.topic, 0) + each.lag
        return log_pb2.GroupSummary(
            group=view.name,
            state=view.state,
            protocol=view.protocol,
            member_count=len(view.members),
            lag=sum(lags.values()),
            topics=lags,
            topic_lags=lags.values(),
            # Clamp each offset, because a client may commit any number.
            offset_sum=sum(max(0, min(each.offset or 0, each.high_watermark)) for each in progress),
        )

    async def describe_group(
        self, request: log_pb2.DescribeGroupRequest, call: Call
    ) -> log_pb2.DescribeGroupResponse:
        """Describe the members and the offsets of a group."""
        async with read_deadline(self._limits.read_timeout_s):
            await self._log.reads.confirm()
        described = await self._described_partitions(request.group, call.access)
        # If the offsets change from here on, the version is the older one, and a deletion fails.
        version = self._log.admin.preconditions.group_version(request.group, described())
        view = self._log.groups.describe(request.group)
        assignments = self._log.groups.assignments(view)
        topics = (partition.topic for assignment in assignments for partition in assignment)
        hidden = await _hidden_topics(call.access, topics)
        shown = (
            [partition for partition in assignment if partition.topic not in hidden]
            for assignment in assignments
        )
        ends = ForeignEnds(self._log.shards.owners, is_partial=request.partial)
        progress, lacking = await ends.complete(await self._progress(view, call.access))
        await self._log.group_losses.learn(progress)
        loss = self._log.group_losses.of(view.name, progress)
        return log_pb2.DescribeGroupResponse(
            group=view.name,
            state=view.state,
            protocol=view.protocol,
            generation=view.generation,
            lost_count=loss.offset_count if loss else 0,
            members=map(_member_message, view.members, shown, strict=False),
            partitions=[
                log_pb2.GroupPartition(
                    topic=each.topic,
                    partition=each.partition,
                    offset=each.offset,
                    start_offset=each.start_offset,
                    high_watermark=each.high_watermark,
                    lag=each.lag,
                    metadata=each.metadata,
                )
                for each in progress
            ],
            unavailable_shards=lacking,
            version=version,
        )

    async def _described_partitions(
        self, group: str, access: Access | None
    ) -> Callable[[], list[TopicPartition]]:
        """Return a function that lists where a group has offsets that the caller may describe."""
        committed = partial(self._log.groups.offsets.committed_here, group)
        describing = None if access is None else access.for_operation(Operation.DESCRIBE_GROUP)
        # This raises unless the node leads.
        self._log.groups.describe(group)
        hidden = await _hidden_topics(describing, (each.topic for each in committed()))
        return lambda: [each for each in committed() if each.topic not in hidden]

    async def delete_group(
        self, request: log_pb2.DeleteGroupRequest, call: Call
    ) -> log_pb2.DeleteGroupResponse:
        """Delete a group with its offsets."""
        async with write_deadline(self._limits.write_timeout_s):
            if request.if_version:
                await self._log.reads.confirm()
                described = await self._described_partitions(request.group, call.access)
                await self._log.admin.preconditions.change_group(
                    request.group,
                    request.if_version,
                    described,
                    partial(self._log.groups.deletion, request.group),
                )
            else:
                await self._log.groups.delete(request.group)
        return log_pb2.DeleteGroupResponse()

    async def get_offset_lifetime(
        self, request: log_pb2.GetOffsetLifetimeRequest, call: Call
    ) -> log_pb2.GetOffsetLifetimeResponse:
        """Return how long a group without members keeps its offsets."""
        async with read_deadline(self._limits.read_timeout_s):
            await self._log.reads.confirm()
        return log_pb2.GetOffsetLifetimeResponse(lifetime_ms=self._log.groups.lifetime.get())

    async def set_offset_lifetime(
        self, request: log_pb2.SetOffsetLifetimeRequest, call: Call
    ) -> log_pb2.SetOffsetLifetimeResponse:
        """Change how long a group without members keeps its offsets."""
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.groups.lifetime.set(request.lifetime_ms)
        return log_pb2.SetOffsetLifetimeResponse()


def named_partitions(
    log: ReplicatedLog, topics: Sequence[str], request: log_pb2.ResetOffsetsRequest
) -> Iterator[TopicPartition]:
    """Yield each partition of the topics that a reset names, once.

    Raises TopicNotFound and PartitionNotFound.
    """
    numbers = dict.fromkeys(request.partitions)
    for topic in topics:
        partition_count = log.reads.partition_count(topic)
        for number in numbers or range(partition_count):
            if number >= partition_count:
                raise PartitionNotFound(topic, number)
            yield TopicPartition(topic, number)


def _resume_offset(
    committed: CommittedOffset, extent: PartitionDescription | ShardUnavailable
) -> int:
    if isinstance(extent, PartitionDescription):
        return committed.resume_offset(
            extent.start_offset, extent.stable_offset, extent.high_watermark
        )
    if committed.offset < 0:
        raise extent
    # A shard that is down must not keep a member from its other partitions.
    return committed.offset


async def _hidden_topics(access: Access | None, topics: Iterable[str]) -> set[str]:
    """Return those of `topics` that the caller may not describe."""
    hidden: set[str] = set()
    if access is not None:
        for count, topic in enumerate(dict.fromkeys(topics), 1):
            if not access.allows(topic):
                hidden.add(topic)
            if count % CHECKS_PER_STEP == 0:
                await asyncio.sleep(0)
    return hidden


def _member_message(
    member: StoredMember, partitions: Iterable[TopicPartition]
) -> log_pb2.GroupMember:
    return log_pb2.GroupMember(
        member_id=member.member_id,
        client_id=member.client_id,
        host=member.client_host.removeprefix("/"),
        partitions=_messages(partitions),
    )


def host_of(peer: str) -> str:
    """Return a client's address as Kafka's tools show it: ipv4:10.0.0.7:4711 becomes /10.0.0.7."""
    host = peer.partition(":")[2].rpartition(":")[0]
    return "/" + host.replace("%5B", "").replace("%5D", "").strip("[]")


def _check_name(field: str, name: str) -> None:
    if not is_group_name(name):
        problem = f"is 1 to {NAME_SIZE_MAX} bytes of UTF-8 without control characters"
        raise InvalidRequest(field, problem)


def _topic(name: str) -> str:
    check_topic(name)
    return name or DEFAULT_TOPIC


def _partitions(messages: Sequence[log_pb2.TopicPartition]) -> list[TopicPartition]:
    check_count("partitions", messages)
    return [TopicPartition(_topic(each.topic), each.partition) for each in messages]


def _messages(partitions: Iterable[TopicPartition]) -> list[log_pb2.TopicPartition]:
    return [
        log_pb2.TopicPartition(topic=each.topic, partition=each.partition)
        for each in sorted(partitions)
    ]


def _refusals(
    partitions: Sequence[TopicPartition], errors: Sequence[DistlogError | None]
) -> list[log_pb2.OffsetRefusal]:
    return [
        log_pb2.OffsetRefusal(
            topic=partition.topic, partition=partition.partition, error=message_of(error)
        )
        for partition, error in zip(partitions, errors, strict=True)
        if error is not None
    ]
