"""The authorization matrix: every call, by every kind of subject, on own and foreign topics.

The table follows the docs on authorization, and is independent of the product's own table.
"""

import asyncio
from collections.abc import Sequence

import pytest
from grpc_health.v1 import health_pb2

from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import LogStub
from distlog.errors import DistlogError, NotAuthorized
from distlog.security.policy import Permission, Rule
from distlog.server.grpc.handling.rpcs import RPCS
from distlog.server.grpc.services import CLUSTER, GROUPS, HEALTH, LOG, QUEUES, REFLECTION, SCHEMAS
from tests.support.secured_server import secured
from tests.unit.server.grpc.matrix import (
    ABSENT,
    POLICY,
    REQUESTS,
    ROWS,
    SUBJECTS,
    fill_anew,
    outcome,
)

pytestmark = pytest.mark.usefixtures("both_ways")

ACTIONS = {
    "produce": (
        "Produce ProduceStream ProduceBatch Transact TransactIf AppendMirrored OpenProducer "
        "RegisterSchema"
    ),
    "consume": (
        "Consume ConsumeStream ConsumeRecords ConsumeBatch AttendGroup LeaveGroup CommitOffsets "
        "ConsumeKey Work TakeJobs SettleJobs ListJobs ChangeJobs"
    ),
    "describe": (
        "OffsetForTime DescribeTopic WatchTopic "
        "Status ListTopics ListGroups DescribeGroup FetchOffsets "
        "GetOffsetLifetime ListQuotas GetQuotaUsage DescribeTransaction DescribeQueue FindSchema "
        "CheckSchema GetSchema ListShards DescribeMove"
    ),
    "create": "CreateTopic",
    "administer": (
        "ConfigureTopic TrimTopic AddPartitions DeleteTopic TransferLeadership AddMember "
        "RemoveMember SetTarget Leave GetPolicy ChangePolicy SetUser RemoveUser ListUsers "
        "DeleteGroup DeleteOffsets ResetOffsets SetOffsetLifetime SetQuota AbortTransaction "
        "Backup ConfigureQueue ResetQueue DeleteQueue RedriveQueue DeleteSchemas ConfigureSchemas "
        "RemoveShard ReplaceShard PlanMove StartMove CancelMove ResumeMove SetDraining "
        "DiscardStaleCopies MirrorQueue"
    ),
}


def test_table_covers_every_call() -> None:
    services = (LOG, CLUSTER, GROUPS, QUEUES, SCHEMAS, HEALTH, REFLECTION)
    methods = {method.name for service in services for method in service.methods}
    assert {row.method for row in ROWS} == methods == set(REQUESTS) - ABSENT
    known = {name for name in RPCS if name.rpartition(".")[2] not in ABSENT}
    assert known == {m.full_name for service in services for m in service.methods}


@pytest.mark.parametrize("subject", SUBJECTS)
@pytest.mark.slow
async def test_every_call_follows_table(subject: str) -> None:
    async with asyncio.timeout(60), secured(POLICY) as server:
        for row in ROWS:
            await fill_anew(server)
            answer = await outcome(server.channel(subject), row.method, row.topic)
            where = f"{subject} {row.method} {row.topic}: {answer!r}"
            if row.allowed[subject]:
                assert not isinstance(answer, NotAuthorized), where
                # An allowed call may fail only because the topic, the lock or the shard is missing,
                # or the topic exists, or is no mirror, or has no key index.
                odd_methods = ("CreateTopic", "SettleJobs", "ReplaceShard", "AppendMirrored")
                odd_methods += ("PlanMove", "StartMove", "CancelMove", "ResumeMove", "ChangeJobs")
                odd_methods += ("ConsumeKey",)
                is_odd = row.topic == "nowhere" or row.method in odd_methods
                assert is_odd or not isinstance(answer, DistlogError), where
                assert answer is not None, where
            else:
                assert isinstance(answer, NotAuthorized), where
                action = next(a for a, methods in ACTIONS.items() if row.method in methods.split())
                may_produce = subject in ("writer", "exact") and row.topic == "orders-1"
                if row.method == "AppendMirrored" and may_produce:
                    action = "administer"
                expected = (subject, action, row.topic or "*")
                assert (answer.subject, answer.action, answer.resource) == expected, where


async def test_denial_hides_whether_topic_exists() -> None:
    async with asyncio.timeout(60), secured(POLICY) as server:
        await fill_anew(server)
        for method in ("Produce", "Consume", "ConsumeStream", "DescribeTopic", "DeleteTopic"):
            there, not_there = [
                await outcome(server.channel("nobody"), method, topic)
                for topic in ("bills", "nowhere")
            ]
            assert str(there).replace("bills", "X") == str(not_there).replace("nowhere", "X")
        assert server.node.calls["reads.read"].count == 0
        assert server.node.calls["reads.topic"].count == 0


async def test_condition_needs_the_right_to_read() -> None:
    async with asyncio.timeout(60), secured(POLICY) as server:
        request = REQUESTS["TransactIf"]("orders-1")
        request.conditions.add(key=b"k", if_offset=7)
        answer = await outcome(server.channel("writer"), "TransactIf", "", request)
        assert isinstance(answer, NotAuthorized)
        assert (answer.action, answer.resource) == ("consume", "orders-1")


async def test_new_producer_learns_only_of_its_own_missing_topics() -> None:
    async with asyncio.timeout(60), secured(POLICY) as server:
        await fill_anew(server)
        open_producer = LogStub(server.channel("writer")).OpenProducer
        expected = {"orders-1": False, "orders-none": True, "bills": False, "nowhere": False}
        for topic, is_missing in expected.items():
            opened = await open_producer(log_pb2.OpenProducerRequest(topic=topic))
            assert opened.topic_is_missing == is_missing, topic


async def test_backup_needs_the_cluster_and_all_topics() -> None:
    rules = (
        Permission("keeper", "cluster:*", "administer"),
        Permission("keeper", "orders-*", "consume"),
        Permission("reader", "topic:*", "consume"),
        Permission("exact", "cluster:*", "administer"),
        Permission("exact", "topic:*", "consume"),
    )
    async with asyncio.timeout(60), secured(rules) as server:
        keeper, reader, exact = [
            await outcome(server.channel(each), "Backup", "")
            for each in ("keeper", "reader", "exact")
        ]
        assert (keeper.action, keeper.resource) == ("consume", "topic:*")
        assert (reader.action, reader.resource) == ("administer", "*")
        assert exact.raft_index == server.node.state.last_applied_index > 0


async def test_list_shows_only_describable_groups() -> None:
    rules = (*POLICY, Permission("reader", "group:jo*", "consume"))
    async with asyncio.timeout(60), secured(rules) as server:
        for name in ("jobs", "mail"):
            server.node.add_group(name)
        for subject, expected in (
            ("nobody", []),
            ("reader", ["jobs"]),
            ("root", ["jobs", "mail"]),
        ):
            answer = await outcome(server.channel(subject), "ListGroups", "")
            assert [each.group for each in answer.groups] == expected


@pytest.mark.slow
@pytest.mark.parametrize("both_ways", ["direct"], indirect=True)
async def test_no_policy_allows_everything() -> None:
    async with asyncio.timeout(60), secured() as server:
        for row in ROWS:
            await fill_anew(server)
            server.node.put_rules(())
            answer = await outcome(server.channel("nobody"), row.method, row.topic)
            assert not isinstance(answer, NotAuthorized), row


async def test_parity_b12_no_produce_or_consume_if_denied() -> None:
    async with asyncio.timeout(30), secured(POLICY) as server:
        await fill_anew(server)
        for method in ("Produce", "Consume"):
            denied = await outcome(server.channel("nobody"), method, "")
            assert isinstance(denied, NotAuthorized)
            assert denied.resource == "default"


@pytest.mark.parametrize("rules", [(), POLICY], ids=["without a policy", "with one"])
async def test_parity_b13_health_needs_no_permission(rules: Sequence[Rule]) -> None:
    async with asyncio.timeout(30), secured(rules) as server:
        answer = await outcome(server.channel("nobody"), "Check", "")
        assert answer.status == health_pb2.HealthCheckResponse.SERVING
