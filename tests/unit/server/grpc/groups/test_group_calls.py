"""The consumer group calls: sharing partitions, offsets, and errors."""

import asyncio
from typing import Any

import grpc
import pytest

from distlog import errors
from distlog.api.log.v1 import log_pb2
from distlog.api.status import error_from_message
from distlog.errors import DistlogError
from distlog.records.partitions import TopicPartition
from distlog.server.common.limits import ServerLimits
from distlog.server.grpc.groups.group_service import host_of
from distlog.state.groups.consumer_protocol import encode_assignment
from distlog.state.groups.stored import CommittedOffset, StoredGroup, StoredMember
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.intercepted import Overlay
from tests.support.running import run_by


def attendance(member_id: str, number: int = 1, **fields: Any) -> log_pb2.AttendGroupRequest:
    """Return the request of a member of the group `workers` that reads `jobs`."""
    return log_pb2.AttendGroupRequest(
        group="workers",
        member_id=member_id,
        number=number,
        session_timeout_ms=9000,
        release_timeout_ms=9000,
        **{"topics": ["jobs"], **fields},
    )


async def create(server: Serving, partition_count: int = 4) -> None:
    request = log_pb2.CreateTopicRequest(topic="jobs", partition_count=partition_count)
    await server.cluster.CreateTopic(request)
    for partition in range(partition_count):
        topic = f"jobs:{partition}" if partition else "jobs"
        await server.node.append(b"one", b"two", b"three", topic=topic)


def offset(partition: int, number: int, topic: str = "jobs") -> log_pb2.GroupOffset:
    return log_pb2.GroupOffset(topic=topic, partition=partition, offset=number)


def partitions(*numbers: int, topic: str = "jobs") -> list[log_pb2.TopicPartition]:
    return [log_pb2.TopicPartition(topic=topic, partition=number) for number in numbers]


async def refused(call: Any) -> DistlogError | None:
    return (await refusal(call)).error


@run_by(serve)
async def test_second_member_gets_released_partitions(server: Serving) -> None:
    await create(server)
    first = await server.groups.AttendGroup(attendance("a"))
    assert [each.partition for each in first.partitions] == [0, 1, 2, 3]
    other = await server.groups.AttendGroup(attendance("b"))
    assert not other.partitions
    held = {"generation": first.generation, "held": first.partitions}
    asked = await server.groups.AttendGroup(attendance("a", 2, **held))
    assert len(asked.partitions) == 2
    waiting = server.groups.AttendGroup(attendance("b", 2, generation=other.generation))
    held = {"generation": asked.generation, "held": asked.partitions}
    kept = await server.groups.AttendGroup(attendance("a", 3, **held))
    assert kept.partitions == asked.partitions
    taken = await waiting
    both = sorted(each.partition for each in (*kept.partitions, *taken.partitions))
    assert both == [0, 1, 2, 3]
    described = await server.groups.DescribeGroup(log_pb2.DescribeGroupRequest(group="workers"))
    assert [member.member_id for member in described.members] == ["a", "b"]
    assert [len(member.partitions) for member in described.members] == [2, 2]
    assert {member.host for member in described.members} == {"127.0.0.1"}


@run_by(serve)
async def test_commits_are_stored_and_give_lag(server: Serving) -> None:
    await create(server)
    member = await server.groups.AttendGroup(attendance("a"))
    request = log_pb2.CommitOffsetsRequest(
        group="workers",
        member_id="a",
        generation=member.generation,
        offsets=[offset(0, 2), offset(1, 9), offset(0, 0, "nothing")],
    )
    answer = await server.groups.CommitOffsets(request)
    found = [error_from_message(each.error) for each in answer.refused]
    assert [type(error) for error in found] == [
        errors.OffsetOutOfRange,
        errors.PartitionNotAssigned,
    ]
    fetched = await server.groups.FetchOffsets(log_pb2.FetchOffsetsRequest(group="workers"))
    assert list(fetched.offsets) == [offset(0, 2)]
    described = await server.groups.DescribeGroup(log_pb2.DescribeGroupRequest(group="workers"))
    assert [each.lag for each in described.partitions] == [1, 3, 3, 3]
    listed = await server.groups.ListGroups(log_pb2.ListGroupsRequest())
    assert listed.groups == [
        log_pb2.GroupSummary(
            group="workers",
            state="Stable",
            protocol="distlog",
            member_count=1,
            lag=10,
            topics=["jobs"],
            topic_lags=[10],
            offset_sum=2,
        )
    ]


@run_by(serve)
async def test_start_at_end_commits_all_partitions_once(server: Serving) -> None:
    await create(server)
    member = await server.groups.AttendGroup(attendance("a"))
    request = log_pb2.FetchOffsetsRequest(
        group="workers",
        partitions=partitions(1),
        begin_at_end=True,
        member_id="a",
        generation=member.generation,
    )
    assert list((await server.groups.FetchOffsets(request)).offsets) == [offset(1, 3)]
    await server.node.append(b"four", topic="jobs:2")
    # Later members find the committed offsets, and 0 for a new partition.
    add = log_pb2.AddPartitionsRequest(topic="jobs", partition_count=5)
    await server.cluster.AddPartitions(add)
    del request.partitions[:]
    request.partitions.extend(partitions(2, 4))
    assert list((await server.groups.FetchOffsets(request)).offsets) == [offset(2, 3), offset(4, 0)]


@run_by(serve)
async def test_reset_and_delete_need_empty_group(server: Serving) -> None:
    await create(server, 2)
    await server.groups.AttendGroup(attendance("a"))
    request = log_pb2.ResetOffsetsRequest(group="workers", topic="jobs", latest=True)
    assert isinstance(await refused(server.groups.ResetOffsets(request)), errors.GroupNotEmpty)
    delete = log_pb2.DeleteGroupRequest(group="workers")
    assert isinstance(await refused(server.groups.DeleteGroup(delete)), errors.GroupNotEmpty)
    leave = log_pb2.LeaveGroupRequest(group="workers", member_id="a")
    await server.groups.LeaveGroup(leave)
    assert isinstance(await refused(server.groups.LeaveGroup(leave)), errors.GroupMemberUnknown)
    request.dry_run = True
    planned = await server.groups.ResetOffsets(request)
    fetch = log_pb2.FetchOffsetsRequest(group="workers")
    assert not (await server.groups.FetchOffsets(fetch)).offsets
    request.dry_run = False
    assert await server.groups.ResetOffsets(request) == planned
    assert list((await server.groups.FetchOffsets(fetch)).offsets) == [
        offset(0, 3),
        offset(1, 3),
    ]
    one = log_pb2.ResetOffsetsRequest(group="workers", topic="jobs", partitions=[1], offset=1)
    (reset,) = (await server.groups.ResetOffsets(one)).resets
    assert (reset.partition, reset.old_offset, reset.new_offset) == (1, 3, 1)
    await server.groups.DeleteGroup(delete)
    assert isinstance(await refused(server.groups.DeleteGroup(delete)), errors.GroupNotFound)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"member_id": ""}, "member_id"),
        ({"member_id": "a\nb"}, "member_id"),
        ({"client_id": "x" * 256}, "client_id"),
        ({"group": "x" * 256}, "the name must be 1 to 255 bytes"),
        ({"topics": []}, "name at least one"),
        ({"topics": ["nothing"]}, "nothing"),
        ({"session_timeout_ms": 10}, "session_timeout"),
        ({"held": [log_pb2.TopicPartition(topic="a:1")]}, "has a ':' in it"),
        ({"held": [log_pb2.TopicPartition()] * 10_001}, "at most 10000 exist"),
    ],
)
@run_by(serve)
async def test_invalid_heartbeat_is_refused(
    server: Serving, *, fields: dict[str, Any], expected: str
) -> None:
    await create(server, 1)
    request = attendance("a")
    for name, value in fields.items():
        if isinstance(value, list):
            del getattr(request, name)[:]
            getattr(request, name).extend(value)
        else:
            setattr(request, name, value)
    assert expected in (await refusal(server.groups.AttendGroup(request))).text


@run_by(serve)
async def test_silent_members_expire_with_slow_ticks(server: Serving) -> None:
    await create(server, 1)
    await server.groups.AttendGroup(attendance("a"))
    groups = server.node.log.groups
    groups.attach(Overlay(server.node.replica, tick_interval_s=2.0))
    for _ in range(6):
        server.node.pass_group_time(2.0)
    await server.node.settle()
    assert not groups.describe("workers").members


@run_by(serve, ServerLimits(heartbeat_count_max=1))
async def test_waiters_are_limited_and_see_leader_change(server: Serving) -> None:
    await create(server, 1)
    first = await server.groups.AttendGroup(attendance("a"))
    held = {"generation": first.generation, "held": first.partitions}
    calls = [
        asyncio.ensure_future(refusal(server.groups.AttendGroup(attendance("a", number, **held))))
        for number in (2, 3)
    ]
    # Either call may arrive first.  That one waits, and the other is refused.
    (refused,), (waiting,) = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
    assert refused.result().code == grpc.StatusCode.RESOURCE_EXHAUSTED
    server.node.change_role(is_leader=False, has_leader=True)
    assert isinstance((await waiting).error, errors.NotLeader)


@pytest.mark.parametrize(
    ("peer", "host"),
    [("ipv4:10.0.0.7:4711", "/10.0.0.7"), ("ipv6:%5B::1%5D:4711", "/::1"), ("unix:", "/")],
)
def test_member_is_shown_with_its_address(peer: str, host: str) -> None:
    assert host_of(peer) == host


@pytest.mark.parametrize(
    "faulty",
    [("jobs", -1), ("jobs", -9), ("jobs", 4), ("jobs", 0), ("jobs:1", 0), ("none", -2), ("\0", 0)],
)
@run_by(serve)
async def test_faulty_assignment_shows_existing_partitions(
    server: Serving, *, faulty: tuple[str, int]
) -> None:
    await create(server)
    assignment = encode_assignment([TopicPartition("jobs", 0), TopicPartition(*faulty)])
    member = StoredMember("m", "", "", "", 9000, 9000, b"", assignment)
    stored = StoredGroup("faulty", 1, "consumer", "range", "m", (member,))
    server.node.state.groups.store(stored, 1)
    (listed,) = (await server.groups.ListGroups(log_pb2.ListGroupsRequest())).groups
    assert (listed.lag, list(listed.topics)) == (3, ["jobs"])
    described = await server.groups.DescribeGroup(log_pb2.DescribeGroupRequest(group="faulty"))
    assert list(described.members[0].partitions) == partitions(0)


@run_by(serve)
async def test_offsets_of_kafka_clients_become_the_start_or_the_end(server: Serving) -> None:
    await create(server)
    jobs = server.node.log.reads.topic("jobs")
    await server.node.trim(1, "jobs")
    table = server.node.state.groups
    stored = [CommittedOffset(jobs.topic_id, *each) for each in enumerate((-2, -1, 99, 2))]
    table.commit("workers", stored, 1)
    request = log_pb2.FetchOffsetsRequest(group="workers")
    fetched = await server.groups.FetchOffsets(request)
    assert [each.offset for each in fetched.offsets] == [1, 3, 3, 2]
    described = await server.groups.DescribeGroup(log_pb2.DescribeGroupRequest(group="workers"))
    assert [each.lag for each in described.partitions] == [2, 0, 0, 1]
    assert list(table.offsets_of("workers")) == stored
    member = await server.groups.AttendGroup(attendance("a"))
    request.member_id = "a"
    request.generation = member.generation
    assert await server.groups.FetchOffsets(request) == fetched
    assert [each.offset for each in table.offsets_of("workers")] == [1, 3, 3, 2]
