"""The service `log.v1.Cluster`: topics, members, the policy and users."""

import contextlib
from collections.abc import Mapping
from dataclasses import asdict
from itertools import filterfalse

from distlog.api.log.v1 import log_pb2
from distlog.base.concurrency import shielded
from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.discovery.view import DiscoveredNode
from distlog.cluster.preconditions import without_settings
from distlog.cluster.reads.status import (
    CopyStatus,
    MemberStatus,
    SegmentLimits,
)
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest, NoLeader
from distlog.server.common.deadlines import after_change, confirm, read_deadline, write_deadline
from distlog.server.common.limits import ServerLimits
from distlog.server.common.topic_configs import facts_of, with_configs
from distlog.server.grpc.admin.about import About
from distlog.server.grpc.admin.access_calls import PolicyCalls, UserCalls
from distlog.server.grpc.admin.backup_call import BackupCall
from distlog.server.grpc.admin.identity_call import IdentityCall
from distlog.server.grpc.admin.mirror_call import MirrorCall
from distlog.server.grpc.admin.move_calls import MoveCalls
from distlog.server.grpc.admin.node_facts import NodeFacts
from distlog.server.grpc.admin.quota_calls import QuotaCalls
from distlog.server.grpc.admin.shard_calls import ShardCalls
from distlog.server.grpc.admin.topic_descriptions import (
    TopicDescriptions,
    missing_shards,
    partition_message,
    topic_message,
    visible_topics,
)
from distlog.server.grpc.admin.topic_watches import TopicWatches
from distlog.server.grpc.admin.transaction_calls import TransactionCalls
from distlog.server.grpc.handling.calls import OpenStreams
from distlog.server.grpc.handling.context import Call, Context
from distlog.server.grpc.handling.requests import check_topic, partition_of
from distlog.server.grpc.handling.shard_routes import is_plain_client
from distlog.state.configs import PLACEMENT
from distlog.state.kinds.keys import check_growth
from distlog.state.settings import NO_CHANGE, SettingsChange, TopicConfiguration

COMPACTED = (
    "the topic is compacted, and keys that move would keep old values in their old partitions: "
    "pass force to accept that"
)


class ClusterService:
    """One method for each rpc."""

    def __init__(
        self,
        log: ReplicatedLog,
        limits: ServerLimits,
        version: str,
        policy: PolicyCalls,
        quotas: QuotaCalls,
        identity: IdentityCall,
        mirror: MirrorCall,
        streams: OpenStreams,
        facts: NodeFacts,
    ) -> None:
        self._log = log
        self._limits = limits
        self._version = version
        self._policy = policy
        descriptions = TopicDescriptions(log, limits)
        self.describe_topic = descriptions.describe
        self.list_topics = descriptions.list
        self.watch_topic = TopicWatches(descriptions, limits, streams).watch
        users = UserCalls(log, limits)
        self.set_user = users.set
        self.remove_user = users.remove
        self.list_users = users.list
        self.set_quota = quotas.set
        self.list_quotas = quotas.list
        self.get_quota_usage = quotas.usage
        self.who_am_i = identity.run
        self.append_mirrored = mirror.run
        transactions = TransactionCalls(log, limits)
        self.list_transactions = transactions.list
        self.abort_transaction = transactions.abort
        self.describe_transaction = transactions.describe
        self.backup = BackupCall(log, streams).run
        shards = ShardCalls(log, limits)
        self.list_shards = shards.list
        self.remove_shard = shards.remove
        self.replace_shard = shards.replace
        self.discard_stale_copies = shards.discard_stale
        moves = MoveCalls(log, limits)
        self.plan_move = moves.plan
        self.start_move = moves.start
        self.describe_move = moves.describe
        self.cancel_move = moves.cancel
        self.resume_move = moves.resume
        self.set_draining = moves.set_draining
        self._facts = facts

    async def status(self, request: log_pb2.StatusRequest, call: Call) -> log_pb2.StatusResponse:
        """Describe this node and the state that it knows.

        The call asks no other node, so it works without a leader.
        """
        await self._log.reads.await_commit()
        status = self._log.status(with_topics=False)
        readiness = self._log.readiness()
        response = log_pb2.StatusResponse(
            node_id=status.node_id,
            cluster_id=status.cluster_id,
            role=status.role,
            term=status.term,
            leader_id=status.leader_id,
            leader_address=status.leader_address,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            last_index=status.last_index,
            checkpoint_index=status.checkpoint_index,
            journal_size=status.journal_size,
            members=[member_message(member) for member in status.members],
            version=self._version,
            storage_full=status.is_storage_full,
            stall_max_ms=1000 * status.stalls.longest_s,
            stall_count=status.stalls.count,
            durability=status.durability,
            copy=copy_message(status.copy),
            scrub=log_pb2.ScrubStatus(**asdict(status.scrub)),
            target=status.target,
            planned=[
                log_pb2.PlannedChange(
                    change=each.change,
                    node_id=each.node_id,
                    why=each.why,
                    waits_for=each.waits_for,
                )
                for each in status.planned
            ],
            ready=readiness.is_ready,
            state=readiness.state,
            problem=readiness.problem,
            level=status.level,
            group_count=status.group_count,
            vitals=self._facts.vitals(),
        )
        add_about(response, self._facts.about())
        # A node that waits for its cluster, or gets a copy of the state, has no topics.
        with contextlib.suppress(NoLeader):
            if not (self._policy.is_joining or request.without_topics):
                async for page in visible_topics(self._log, call.access, sees_cluster=True):
                    response.topics.extend(map(topic_message, filterfalse(missing_shards, page)))
                    for topic in page:
                        if topic.name == request.own_partitions_of:
                            response.own_partitions.extend(map(partition_message, topic.described))
        return response

    async def transfer_leadership(
        self, request: log_pb2.TransferLeadershipRequest, call: Call
    ) -> log_pb2.TransferLeadershipResponse:
        """Transfer leadership to another node."""
        leader_id = await self._log.admin.transfer_leadership(request.node_id or None)
        return log_pb2.TransferLeadershipResponse(leader_id=leader_id)

    async def members(self, request: log_pb2.MembersRequest, call: Call) -> log_pb2.MembersResponse:
        """List the members as this node knows them.  A joining node may ask any member."""
        status = self._log.status(with_topics=False)
        view = self._facts.view()
        return log_pb2.MembersResponse(
            cluster_id=status.cluster_id,
            leader_id=status.leader_id,
            members=[member_message(member) for member in status.members],
            answering=description_message(self._facts.itself()),
            seen=[seen_message(view.members[each], view.now) for each in sorted(view.members)],
            seen_age_s=view.age_s if view.members else None,
        )

    async def add_member(
        self, request: log_pb2.AddMemberRequest, call: Call
    ) -> log_pb2.AddMemberResponse:
        """Invite a node that waits to join."""
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.admin.add_member(request.node_id, request.peer_address)
        return log_pb2.AddMemberResponse()

    async def remove_member(
        self, request: log_pb2.RemoveMemberRequest, call: Call
    ) -> log_pb2.RemoveMemberResponse:
        """Remove a member."""
        if not request.node_id:
            raise InvalidRequest(field="node_id", problem="name the member that is to be removed")
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.admin.remove_member(
                request.node_id,
                force=request.force,
                cluster_id=request.cluster_id,
                directory_id=request.directory_id,
            )
        return log_pb2.RemoveMemberResponse()

    async def set_target(
        self, request: log_pb2.SetTargetRequest, call: Call
    ) -> log_pb2.SetTargetResponse:
        """Set the number of voters that the cluster aims for."""
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.admin.set_target(request.voter_count)
        return log_pb2.SetTargetResponse()

    async def leave(self, request: log_pb2.LeaveRequest, call: Call) -> log_pb2.LeaveResponse:
        """Remove this node from the cluster permanently, and stop it."""
        own_id = self._log.status(with_topics=False).node_id
        if request.node_id != own_id:
            problem = f"this is {own_id}, but the request is for {request.node_id or 'no node'}"
            raise InvalidRequest(field="node_id", problem=problem)
        leaving = self._log.admin.leave()
        # The removal closes the entry's connection, which cancels a relayed call.  The node must
        # stop all the same.
        await (shielded(leaving) if call.origin.entry_node else leaving)
        return log_pb2.LeaveResponse()

    async def get_policy(
        self, request: log_pb2.GetPolicyRequest, call: Call
    ) -> log_pb2.GetPolicyResponse:
        """Return the rules of the cluster's policy."""
        return await self._policy.get()

    async def change_policy(
        self, request: log_pb2.ChangePolicyRequest, call: Call
    ) -> log_pb2.ChangePolicyResponse:
        """Change the rules of the cluster's policy."""
        assert call.access is not None, "the gate checks every administrative call"
        return await self._policy.change(request, call.access.subject, call.access.aliases)

    async def create_topic(
        self, request: log_pb2.CreateTopicRequest, call: Call
    ) -> log_pb2.CreateTopicResponse:
        """Create a topic, with the default for each missing limit."""
        check_topic(request.topic)
        defaults = self._log.admin.topic_defaults
        partition_count = request.partition_count or defaults.partition_count
        change = SettingsChange(
            retention_size=request.retention_size or (0 if request.keeps_any_size else None),
            retention_age_ms=request.retention_age_ms or (0 if request.keeps_for_ever else None),
            segment_size_max=request.segment_size_max or None,
            segment_record_count_max=request.segment_record_count_max or None,
            record_size_max=self._checked_size(request.record_size_max) or None,
        )
        if request.configs:
            change = await self._with_configs(change, request.configs)
        limits, retention, settings = defaults.changed(change)
        # A plain client could not use its own topic on the default shards.
        stays = self._is_plain(call.context) and PLACEMENT not in request.configs
        shards = (CONTROLLER,) if stays else ()
        async with write_deadline(self._limits.write_timeout_s):
            created = await self._log.admin.create_topic(
                request.topic, limits, retention, partition_count, settings, shards
            )
        return log_pb2.CreateTopicResponse(
            topic_id=created.topic_id,
            partition_count=partition_count,
            record_size_max=request.record_size_max,
        )

    def _is_plain(self, context: Context) -> bool:
        """Return whether the cluster has shards, and the client does not know them."""
        return self._log.shards.is_sharded and is_plain_client(context)

    def _may_split(
        self,
        request: log_pb2.AddPartitionsRequest | log_pb2.ConfigureTopicRequest,
        context: Context,
    ) -> bool:
        """Return whether a topic may gain a second shard."""
        return (request.allow_split or request.force) and not self._is_plain(context)

    async def _with_configs(
        self, change: SettingsChange, values: Mapping[str, str | None], topic: str | None = None
    ) -> SettingsChange:
        """Add settings by name to the change of a topic.  `topic` is None for a new topic.

        Raises InvalidRequest and TopicNotFound.
        """
        # The result depends on the topic and the voters, so they must be current.
        async with read_deadline(self._limits.read_timeout_s):
            await self._log.reads.confirm()
        before = TopicConfiguration() if topic is None else self._log.reads.configuration(topic)
        return with_configs(
            change, values, before, facts_of(self._log, self._limits.record_size_max)
        )

    def _checked_size(self, record_size_max: int) -> int:
        """Return the record size limit for a topic.

        Raises InvalidRequest if it is more than this node accepts.
        """
        most = self._limits.topic_record_size_max
        if record_size_max > most:
            problem = f"is at most {most}, unless nodes are started with a larger --record-size-max"
            raise InvalidRequest(field="record_size_max", problem=problem)
        return record_size_max

    async def add_partitions(
        self, request: log_pb2.AddPartitionsRequest, call: Call
    ) -> log_pb2.AddPartitionsResponse:
        """Give a topic more partitions."""
        check_topic(request.topic)
        settings = self._log.reads.settings(request.topic)
        # With a key index, `force` would be no remedy.
        may_force = settings.compaction is not None and not settings.configs.has_key_index
        if may_force and self._log.is_leader and not request.force:
            raise InvalidRequest("partition_count", COMPACTED)
        async with write_deadline(self._limits.write_timeout_s):
            added = await self._log.admin.add_partitions(
                request.topic,
                request.partition_count,
                request.shards,
                self._may_split(request, call.context),
                request.if_version,
            )
        return log_pb2.AddPartitionsResponse(partition_count=added.partition_count)

    async def configure_topic(
        self, request: log_pb2.ConfigureTopicRequest, call: Call
    ) -> log_pb2.ConfigureTopicResponse:
        """Change settings of a topic, and give it more partitions."""
        check_topic(request.topic)
        change = self._change_of(request)
        values: dict[str, str | None] = dict.fromkeys(request.reset_configs)
        if any(name in values for name in request.configs):
            raise InvalidRequest("reset_configs", "a setting is both set and reset")
        values.update(request.configs)
        if values:
            change = await self._with_configs(change, values, request.topic)
        may_split = self._may_split(request, call.context)
        grows = request.partition_count > 0 and await self._grows(request, change, may_split)
        async with write_deadline(self._limits.write_timeout_s):
            # The settings to reset may be unset already, or only the partitions change.
            if_version = request.if_version
            if change != NO_CHANGE or not (values or request.partition_count):
                await self._log.admin.change_settings(request.topic, change, if_version)
                if_version = without_settings(if_version)
            if grows:
                with after_change("the settings were changed"):
                    await self._log.admin.add_partitions(
                        request.topic,
                        request.partition_count,
                        allow_split=may_split,
                        if_version=if_version,
                    )
        limits, retention, settings = self._log.reads.configuration(request.topic)
        return log_pb2.ConfigureTopicResponse(
            retention_size=retention.size,
            retention_age_ms=retention.age_ms,
            segment_size_max=limits.store_size_max,
            segment_record_count_max=limits.row_count_max,
            record_size_max=settings.record_size_max,
            partition_count=self._log.reads.partition_count(request.topic),
        )

    async def _grows(
        self, request: log_pb2.ConfigureTopicRequest, change: SettingsChange, may_split: bool
    ) -> bool:
        """Tell whether a topic needs more partitions.

        Raises the error with which the new partitions would be refused after `change`.
        """
        await confirm(self._log, self._limits.read_timeout_s)
        if request.partition_count == self._log.reads.partition_count(request.topic):
            return False
        after = change.applied_to(self._log.reads.configuration(request.topic))
        present = ",".join(map(str, self._log.reads.shards(request.topic)))
        shards = after.settings.configs.get(PLACEMENT) or present
        self._log.admin.check_partitions(request.topic, request.partition_count, shards, may_split)
        if refused := check_growth(after.settings.configs):
            raise refused
        if after.settings.compaction is not None and not request.force:
            raise InvalidRequest("partition_count", COMPACTED)
        return True

    def _change_of(self, request: log_pb2.ConfigureTopicRequest) -> SettingsChange:
        """Return the change in a request.  Raises InvalidRequest."""
        usual = SegmentLimits()

        def value(name: str, otherwise: int = 0) -> int | None:
            """Return None for a field that is not set, and `otherwise` for a field that is 0."""
            if not request.HasField(name):
                return None
            return getattr(request, name) or otherwise

        self._checked_size(request.record_size_max)
        return SettingsChange(
            retention_size=value("retention_size"),
            retention_age_ms=value("retention_age_ms"),
            segment_size_max=value("segment_size_max", usual.store_size_max),
            segment_record_count_max=value("segment_record_count_max", usual.row_count_max),
            record_size_max=value("record_size_max"),
        )

    async def trim_topic(
        self, request: log_pb2.TrimTopicRequest, call: Call
    ) -> log_pb2.TrimTopicResponse:
        """Delete the records before an offset."""
        partition = partition_of(request)
        async with write_deadline(self._limits.write_timeout_s):
            trimmed = await self._log.admin.trim_topic(
                partition,
                request.start_offset,
                is_named=request.HasField("partition"),
                topic_id=request.topic_id,
            )
        return log_pb2.TrimTopicResponse(
            start_offset=trimmed.start_offset, partition=request.partition
        )

    async def delete_topic(
        self, request: log_pb2.DeleteTopicRequest, call: Call
    ) -> log_pb2.DeleteTopicResponse:
        """Delete a topic with everything in it."""
        check_topic(request.topic)
        if not request.topic:
            # In other calls, "" is the default topic.
            # Nobody should delete it by forgetting a field.
            raise InvalidRequest(field="topic", problem="name the topic that is to be deleted")
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.admin.delete_topic(request.topic, request.topic_id)
        return log_pb2.DeleteTopicResponse()


def copy_message(copy: CopyStatus | None) -> log_pb2.CopyStatus | None:
    """Return the progress of a copy as a message; None if there is none."""
    return None if copy is None else log_pb2.CopyStatus(**asdict(copy))


def member_message(member: MemberStatus) -> log_pb2.MemberStatus:
    """Return the member as a message, without the fields that are None."""
    return log_pb2.MemberStatus(
        node_id=member.node_id,
        client_address=member.client_address,
        is_leader=member.is_leader,
        connected=member.connected,
        match_index=member.match_index,
        lag=member.lag,
        storage_full=member.is_storage_full,
        journal_wait_ms=member.journal_wait_ms,
        data_wait_ms=member.data_wait_ms,
        storage_cause=member.storage_cause,
        copy_stall=member.copy_stall,
        drop_count=member.drop_count,
        learner=not member.is_voter,
        peer_address=member.peer_address,
        level_max=member.level_max,
        rack=member.rack,
    )


def description_message(member: DiscoveredNode | None) -> log_pb2.NodeDescription | None:
    """Return the description of a node as a message."""
    if member is None:
        return None
    description = member.description
    return log_pb2.NodeDescription(
        node_id=description.node_id,
        directory_id=description.directory_id,
        peer_address=description.peer_address,
        client_address=description.client_address,
        cluster_id=description.cluster_id,
        expect=description.expect,
        version=description.version,
        run=member.run,
        shard=description.shard,
    )


def seen_message(member: DiscoveredNode, now: float) -> log_pb2.SeenNode:
    """Return discovery's view of a node as a message."""
    return log_pb2.SeenNode(
        description=description_message(member),
        status=member.status.value,
        for_s=max(0.0, now - member.since),
    )


def add_about(response: log_pb2.StatusResponse, about: About) -> None:
    """Add the facts about the process to a response."""
    response.uptime_s = about.uptime_s
    if about.disk_free is not None:
        response.disk_free = about.disk_free
    response.reserve = about.reserve
    response.reserve_max = about.reserve_max
    if about.journal_disk_free is not None:
        response.journal_disk_free = about.journal_disk_free
        response.journal_reserve = about.journal_reserve
    response.last_problems.extend(
        log_pb2.LogLine(time_ms=line.time_ms, level=line.level, logger=line.logger, text=line.text)
        for line in about.last_problems
    )
