"""Conversions from protobuf messages to the client's values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from distlog.api.log.v1 import log_pb2
from distlog.base.addresses import address_text, host_and_port
from distlog.client.values import (
    NULL,
    CopyProgress,
    LogLine,
    Member,
    Membership,
    NodeStatus,
    PartitionRange,
    PlannedChange,
    Record,
    Rule,
    SeenNode,
    Server,
    TopicRange,
    offset_in,
)


def record_of(answer: log_pb2.ConsumeResponse) -> Record:
    key = answer.key if answer.HasField("key") else None
    headers = (
        tuple((each.name, NULL if each.is_null else each.value) for each in answer.headers)
        if answer.headers
        else ()
    )
    offset = offset_in(answer.partition)(answer.offset)
    value = NULL if answer.is_null else answer.record
    return Record(offset, value, key, headers, answer.timestamp_ms)


def topic_range_of(topic: log_pb2.TopicStatus) -> TopicRange:
    return TopicRange(
        name=topic.name,
        topic_id=topic.topic_id,
        start_offset=topic.start_offset,
        high_watermark=topic.high_watermark,
        last_timestamp_ms=topic.last_timestamp_ms,
        size=topic.size,
        segment_size_max=topic.segment_size_max,
        segment_record_count_max=topic.segment_record_count_max,
        retention_size=topic.retention_size,
        retention_age_ms=topic.retention_age_ms,
        record_size_max=topic.record_size_max,
        others=tuple(
            PartitionRange(
                each.partition,
                each.start_offset,
                each.high_watermark,
                each.last_timestamp_ms,
                each.size,
            )
            for each in topic.partitions
        ),
    )


def rule_of(rule: log_pb2.Rule) -> Rule:
    return Rule(rule.subject, rule.topic, rule.action, rule.role)


def rule_message(rule: Rule) -> log_pb2.Rule:
    return log_pb2.Rule(subject=rule.subject, topic=rule.topic, action=rule.action, role=rule.role)


def node_status_of(answer: log_pb2.StatusResponse) -> NodeStatus:
    return NodeStatus(
        node_id=answer.node_id,
        cluster_id=answer.cluster_id,
        role=answer.role,
        term=answer.term,
        leader_id=answer.leader_id,
        commit_index=answer.commit_index,
        applied_index=answer.applied_index,
        last_index=answer.last_index,
        checkpoint_index=answer.checkpoint_index,
        journal_size=answer.journal_size,
        members=tuple(member_of(member) for member in answer.members),
        topics=tuple(topic_range_of(topic) for topic in answer.topics),
        version=answer.version,
        is_storage_full=answer.storage_full,
        stall_max_ms=answer.stall_max_ms,
        stall_count=answer.stall_count,
        # An older node does not send it, and always syncs.
        durability=answer.durability or "fsync",
        copy=copy_progress_of(answer.copy) if answer.HasField("copy") else None,
        damaged=tuple(answer.scrub.damaged),
        target=answer.target,
        planned=tuple(
            PlannedChange(each.change, each.node_id, each.why, each.waits_for)
            for each in answer.planned
        ),
        is_ready=answer.ready,
        state=answer.state,
        problem=answer.problem,
        uptime_s=answer.uptime_s,
        disk_free=answer.disk_free if answer.HasField("disk_free") else None,
        last_problems=tuple(
            LogLine(each.time_ms, each.level, each.logger, each.text)
            for each in answer.last_problems
        ),
        # An older node does not send it, and supports only the first level.
        level=answer.level or 1,
        group_count=answer.group_count if answer.HasField("group_count") else None,
    )


def membership_of(answer: log_pb2.MembersResponse) -> Membership:
    return Membership(
        cluster_id=answer.cluster_id,
        leader_id=answer.leader_id,
        members=tuple(member_of(member) for member in answer.members),
        seen=tuple(seen_node_of(each) for each in answer.seen),
        seen_age_s=answer.seen_age_s if answer.HasField("seen_age_s") else None,
    )


def seen_node_of(seen: log_pb2.SeenNode) -> SeenNode:
    node = seen.description
    return SeenNode(
        node_id=node.node_id,
        directory_id=node.directory_id,
        address=told_address(node.client_address),
        peer_address=node.peer_address,
        cluster_id=node.cluster_id,
        expect=node.expect,
        version=node.version,
        status=seen.status,
        for_s=seen.for_s,
    )


def copy_progress_of(copy: log_pb2.CopyStatus) -> CopyProgress:
    return CopyProgress(
        source=copy.source, size=copy.size, done_size=copy.done_size, problem=copy.problem
    )


def member_of(member: log_pb2.MemberStatus) -> Member:
    return Member(
        node_id=member.node_id,
        address=told_address(member.client_address),
        is_leader=member.is_leader,
        is_connected=member.connected,
        lag=member.lag if member.HasField("lag") else None,
        is_storage_full=member.storage_full,
        is_voter=not member.learner,
        peer_address=member.peer_address,
        level_max=member.level_max,
    )


def told_address(text: str) -> str:
    """Return a normalized address from a node, "" if it is invalid.  Nodes of version 0.1 omit the brackets of IPv6 addresses."""
    place = host_and_port(text)
    return address_text(*place) if place else ""


def servers_of(answer: log_pb2.GetServersResponse) -> list[Server]:
    return [
        Server(server.id, told_address(server.rpc_addr), server.is_leader, server.connected)
        for server in answer.servers
    ]


def leader_of(answers: Iterable[Sequence[Server]]) -> str:
    """Return the leader's address according to most of the answers, "" if none names a leader."""
    votes = Counter(
        server.address
        for servers in answers
        for server in servers
        if server.is_leader and server.address
    )
    return votes.most_common(1)[0][0] if votes else ""


def merged(answers: Iterable[Sequence[Server]]) -> list[Server]:
    """Merge the answers of several nodes into one list, ordered by node id, with one leader and all known addresses."""
    answers = list(answers)
    leader = leader_of(answers)
    by_id: dict[str, Server] = {}
    for server in (server for servers in answers for server in servers):
        known = by_id.get(server.node_id)
        address = server.address or (known.address if known else "")
        connected = server.is_connected or (known is not None and known.is_connected)
        is_leader = bool(address) and address == leader
        by_id[server.node_id] = Server(server.node_id, address, is_leader, connected)
    return [by_id[node_id] for node_id in sorted(by_id)]
