"""Changing the policy through Kafka's ACL requests, raw and with admin clients."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)
from kafka.admin import (
    ACL,
    ACLFilter,
    ACLOperation,
    ACLPermissionType,
    KafkaAdminClient,
    ResourcePattern,
    ResourcePatternFilter,
)
from kafka.admin import ACLResourcePatternType as PythonPattern
from kafka.admin import ResourceType as PythonResource

from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import MissingFile
from distlog.security.policy import Denial, Permission
from distlog.security.subject import ANONYMOUS
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.kafka.steps.acl_view import DENY
from distlog.server.kafka.steps.acl_view import AclOperation as Operation
from distlog.server.kafka.steps.acl_view import AclResource as Resource
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import TIMEOUT_S, Client, Serving, serve
from tests.support.running import run_by
from tests.unit.server.kafka.requests import creation, wanted

ROOT = Permission("*", "*", "*")
versions = pytest.mark.parametrize("version", range(1, 4))


async def created(client: Client, *creations: dict[str, Any], version: int = 3) -> Sequence[Any]:
    answer = await client.call(Key.CREATE_ACLS, version, {"creations": creations})
    found: Sequence[Any] = answer.results
    return found


async def deleted(client: Client, *filters: dict[str, Any], version: int = 3) -> Sequence[Any]:
    answer = await client.call(Key.DELETE_ACLS, version, {"filters": filters})
    found: Sequence[Any] = answer.filter_results
    return found


@versions
@run_by(serve)
async def test_acls_are_created_described_and_deleted(server: Serving, *, version: int) -> None:
    server.node.put_rules([ROOT])
    client = await server.connect()
    operations = Operation.WRITE, Operation.DESCRIBE, Operation.CREATE
    results = await created(client, *map(creation, operations), version=version)
    assert [each.error_code for each in results] == [Code.NONE] * 3
    rules = [Permission("alice", "orders", each) for each in ("produce", "describe", "create")]
    assert list(server.node.log.policy.current.rules) == [ROOT, *rules]
    values = wanted(principal_filter="User:alice")
    answer = await client.call(Key.DESCRIBE_ACLS, version, values)
    (place,) = answer.resources
    assert (place.resource_type, place.resource_name, place.pattern_type) == (2, "orders", 3)
    assert [(each.principal, each.host, each.operation) for each in place.acls] == [
        ("User:alice", "*", operation) for operation in operations
    ]
    values = wanted(principal_filter="User:alice", operation=Operation.WRITE)
    (result,) = await deleted(client, values, version=version)
    assert [each.error_code for each in result.matching_acls] == [Code.NONE]
    assert list(server.node.log.policy.current.rules) == [ROOT, *rules[1:]]


@pytest.mark.parametrize(
    ("unsupported", "problem"),
    [
        (creation(Operation.ALTER), "grants Alter, AlterConfigs"),
        (creation(Operation.READ, permission_type=0), "allows or denies"),
        (creation(Operation.DELETE, permission_type=DENY), "add alice deny-administer orders"),
        (creation(Operation.DESCRIBE_CONFIGS, permission_type=DENY), "would stop nothing"),
        (creation(Operation.READ, permission_type=DENY, host="10.0.0.1"), "for every host"),
        (creation(Operation.READ, permission_type=DENY, principal="Group:x"), "User:NAME"),
    ],
)
@run_by(serve)
async def test_unsupported_acl_fails_its_whole_request(
    server: Serving, *, unsupported: dict[str, Any], problem: str
) -> None:
    server.node.put_rules([ROOT])
    client = await server.connect()
    results = await created(client, creation(Operation.READ, principal="User:*"), unsupported)
    assert [each.error_code for each in results] == [Code.INVALID_REQUEST] * 2
    assert all(problem in each.error_message for each in results)
    assert results[0].error_message.startswith("nothing was added")
    assert server.node.log.policy.current.rules == (ROOT,)


@run_by(serve, gate=Gate(Authorizer(MissingFile(), administrators=[ANONYMOUS]), NoAudit(), bytes))
async def test_node_without_the_policy_file_lists_no_empty_policy(server: Serving) -> None:
    client = await server.connect()
    answer = await client.call(Key.DESCRIBE_ACLS, 3, wanted())
    assert answer.error_code == Code.INVALID_REQUEST
    assert "this node does not have it" in answer.error_message
    # librdkafka drops that error, so a mirror asks by a deletion.
    (result,) = await deleted(client, wanted())
    assert result.error_code == Code.INVALID_REQUEST


@run_by(serve)
async def test_denial_is_created_described_and_deleted(server: Serving) -> None:
    server.node.put_rules([ROOT])
    client = await server.connect()
    both = creation(Operation.READ), creation(Operation.READ, permission_type=DENY)
    assert [each.error_code for each in await created(client, *both)] == [Code.NONE] * 2
    rules = ROOT, Permission("alice", "orders", "consume"), Denial("alice", "orders", "consume")
    assert server.node.log.policy.current.rules == rules
    (place,) = (await client.call(Key.DESCRIBE_ACLS, 3, wanted(permission_type=DENY))).resources
    assert [(each.operation, each.permission_type) for each in place.acls] == [(3, DENY)]
    (result,) = await deleted(client, wanted(permission_type=DENY))
    assert [(each.error_code, each.permission_type) for each in result.matching_acls] == [(0, DENY)]
    assert server.node.log.policy.current.rules == rules[:2]


@run_by(serve)
async def test_denial_stays_if_a_permission_cannot_be_deleted(server: Serving) -> None:
    staying = ROOT, Permission("alice", "*", "consume"), Denial("alice", "orders", "consume")
    server.node.put_rules([*staying, Permission("alice", "bills", "produce")])
    client = await server.connect()
    topics = wanted(principal_filter="User:alice", resource_type_filter=Resource.TOPIC)
    (result,) = await deleted(client, topics)
    codes = {each.resource_name: each.error_code for each in result.matching_acls}
    assert codes == {"*": Code.INVALID_REQUEST, "orders": Code.INVALID_REQUEST, "bills": Code.NONE}
    assert server.node.log.policy.current.rules == staying


@run_by(serve)
async def test_denial_cannot_lock_out(server: Serving) -> None:
    rules = ROOT, Permission("root", "*", "*")
    server.node.put_rules(rules)
    client = await server.connect()
    cluster = {"resource_type": Resource.CLUSTER, "resource_name": "kafka-cluster"}
    for principal, problem in (
        ("User:*", "deny rules win"),
        ("User:ANONYMOUS", "out of the denial"),
    ):
        denial = creation(Operation.ALTER, principal=principal, permission_type=DENY, **cluster)
        results = await created(client, creation(Operation.READ), denial)
        assert all(problem in each.error_message for each in results)
        assert server.node.log.policy.current.rules == rules


@run_by(serve)
async def test_policy_always_has_an_administrator(server: Serving) -> None:
    client = await server.connect()
    (refused,) = await created(client, creation(Operation.READ))
    assert refused.error_code == Code.INVALID_REQUEST
    assert "distlog acl add NAME '*' '*'" in refused.error_message
    server.node.put_rules([ROOT, Permission("alice", "orders", "consume")])
    (result,) = await deleted(client, wanted(principal_filter="User:*"))
    assert result.error_code == Code.INVALID_REQUEST
    assert "administer" in result.error_message
    assert len(server.node.log.policy.current) == 2
    # Delete only a part of the single rule.
    (result,) = await deleted(client, wanted(resource_type_filter=Resource.GROUP))
    (acl,) = result.matching_acls
    assert acl.error_code == Code.INVALID_REQUEST
    assert "`distlog acl remove '*' '*' '*'`" in acl.error_message


@run_by(serve)
async def test_limits_hold(server: Serving) -> None:
    client = await server.connect()
    server.node.put_rules([ROOT])
    results = await created(client, *[creation(Operation.READ)] * 1001)
    assert {each.error_code for each in results} == {Code.INVALID_REQUEST}
    assert len(results) == 1001
    found = await deleted(client, *[wanted()] * 1001)
    assert {each.error_code for each in found} == {Code.INVALID_REQUEST}


# --- Third-party admin clients --------------------------------------------------------------------


def test_confluent_kafka_manages_acls() -> None:
    def story(address: str) -> None:
        admin = AdminClient({"bootstrap.servers": address})

        def done(futures: dict[Any, Any]) -> list[Any]:
            return [each.result(TIMEOUT_S) for each in futures.values()]

        place = ResourceType.TOPIC, "orders-", ResourcePatternType.PREFIXED
        who = "User:alice", "*"
        acl = AclBinding(*place, *who, AclOperation.READ, AclPermissionType.ALLOW)
        done(admin.create_acls([acl]))
        meant = AclBindingFilter(*place, *who, AclOperation.ANY, AclPermissionType.ANY)
        assert admin.describe_acls(meant).result(TIMEOUT_S) == [acl]
        assert done(admin.delete_acls([meant])) == [[acl]]
        assert admin.describe_acls(meant).result(TIMEOUT_S) == []

    async def body(server: Serving) -> None:
        server.node.put_rules([ROOT])
        await asyncio.to_thread(story, server.address)

    serve(body)


def test_kafka_python_manages_acls() -> None:
    def story(address: str) -> None:
        admin = KafkaAdminClient(bootstrap_servers=address)
        allowed = ACLPermissionType.ALLOW
        place = ResourcePattern(PythonResource.GROUP, "workers", PythonPattern.LITERAL)
        acl = ACL("User:alice", "*", ACLOperation.READ, allowed, place)
        assert admin.create_acls([acl])["succeeded"] == [acl]
        places = ResourcePatternFilter(PythonResource.GROUP, "workers", PythonPattern.ANY)
        meant = ACLFilter("User:alice", "*", ACLOperation.ANY, allowed, places)
        found, _ = admin.describe_acls(meant)
        assert found == [acl]
        ((_, gone, _),) = admin.delete_acls([meant])
        assert gone == [acl]
        admin.close()

    async def body(server: Serving) -> None:
        server.node.put_rules([ROOT])
        await asyncio.to_thread(story, server.address)

    serve(body)
