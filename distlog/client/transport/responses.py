"""Converts protobuf messages to the client's values."""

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


def record_of(response: log_pb2.ConsumeResponse, *, of_several: bool = False) -> Record:
    key = response.key if response.HasField("key") else None
    headers = (
        tuple((each.name, NULL if each.is_null else each.value) for each in response.headers)
        if response.headers
        else ()
    )
    offset = offset_in(response.partition, of_several=of_several)(response.offset)
    value = NULL if response.is_null else response.record
    return Record(offset, value, key, headers, response.timestamp_ms)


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
        configs=dict(sorted(topic.configs.items())),
        unstable_count=topic.unstable_count,
        shard=topic.shard,
        others=tuple(map(partition_range_of, topic.partitions)),
    )


def partition_range_of(partition: log_pb2.PartitionStatus) -> PartitionRange:
    return PartitionRange(
        partition.partition,
        partition.start_offset,
        partition.high_watermark,
        partition.last_timestamp_ms,
        partition.size,
        partition.unstable_count,
        partition.shard,
    )


def rule_of(rule: log_pb2.Rule) -> Rule:
    return Rule(rule.subject, rule.topic, rule.action, rule.role)


def rule_message(rule: Rule) -> log_pb2.Rule:
    return log_pb2.Rule(subject=rule.subject, topic=rule.topic, action=rule.action, role=rule.role)


def node_status_of(response: log_pb2.StatusResponse) -> NodeStatus:
    return NodeStatus(
        node_id=response.node_id,
        cluster_id=response.cluster_id,
        role=response.role,
        term=response.term,
        leader_id=response.leader_id,
        commit_index=response.commit_index,
        applied_index=response.applied_index,
        last_index=response.last_index,
        checkpoint_index=response.checkpoint_index,
        journal_size=response.journal_size,
        members=tuple(member_of(member) for member in response.members),
        topics=tuple(topic_range_of(topic) for topic in response.topics),
        version=response.version,
        is_storage_full=response.storage_full,
        stall_max_ms=response.stall_max_ms,
        stall_count=response.stall_count,
        durability=response.durability,
        copy=copy_progress_of(response.copy) if response.HasField("copy") else None,
        damaged=tuple(response.scrub.damaged),
        target=response.target,
        planned=tuple(
            PlannedChange(each.change, each.node_id, each.why, each.waits_for)
            for each in response.planned
        ),
        is_ready=response.ready,
        state=response.state,
        problem=response.problem,
        uptime_s=response.uptime_s,
        disk_free=response.disk_free if response.HasField("disk_free") else None,
        journal_disk_free=(
            response.journal_disk_free if response.HasField("journal_disk_free") else None
        ),
        last_problems=tuple(
            LogLine(each.time_ms, each.level, each.logger, each.text)
            for each in response.last_problems
        ),
        level=response.level,
        group_count=response.group_count if response.HasField("group_count") else None,
    )


def membership_of(response: log_pb2.MembersResponse) -> Membership:
    return Membership(
        cluster_id=response.cluster_id,
        leader_id=response.leader_id,
        members=tuple(member_of(member) for member in response.members),
        seen=tuple(seen_node_of(each) for each in response.seen),
        seen_age_s=response.seen_age_s if response.HasField("seen_age_s") else None,
    )


def seen_node_of(seen: log_pb2.SeenNode) -> SeenNode:
    node = seen.description
    return SeenNode(
        node_id=node.node_id,
        directory_id=node.directory_id,
        address=normalized_address(node.client_address),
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
        address=normalized_address(member.client_address),
        is_leader=member.is_leader,
        is_connected=member.connected,
        lag=member.lag if member.HasField("lag") else None,
        is_storage_full=member.storage_full,
        is_voter=not member.learner,
        peer_address=member.peer_address,
        level_max=member.level_max,
        rack=member.rack,
    )


def normalized_address(text: str) -> str:
    """Normalize an address that a node has sent; return "" if it is invalid."""
    address = host_and_port(text)
    return address_text(*address) if address else ""


def servers_of(response: log_pb2.GetServersResponse) -> list[Server]:
    return [
        Server(server.id, normalized_address(server.rpc_addr), server.is_leader, server.connected)
        for server in response.servers
    ]


def leader_of(responses: Iterable[Sequence[Server]]) -> Server | None:
    """Return the leader according to most of the responses; None if none has its address."""
    named = [each for servers in responses for each in servers if each.is_leader and each.address]
    votes = Counter((each.node_id, each.address) for each in named)
    return max(named, key=lambda each: votes[each.node_id, each.address], default=None)


def merged(responses: Iterable[Sequence[Server]]) -> list[Server]:
    """Merge the responses of several nodes into one list of members, ordered by node id.

    The list has at most one leader, and every address that any node knows.
    """
    responses = list(responses)
    leader = leader_of(responses)
    by_id: dict[str, Server] = {}
    for server in (server for servers in responses for server in servers):
        known = by_id.get(server.node_id)
        address = server.address or (known.address if known else "")
        connected = server.is_connected or (known is not None and known.is_connected)
        is_leader = leader is not None and server.node_id == leader.node_id
        by_id[server.node_id] = Server(server.node_id, address, is_leader, connected)
    return [by_id[node_id] for node_id in sorted(by_id)]
