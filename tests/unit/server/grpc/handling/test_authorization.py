"""The policy's effect on running calls.

Streams end, each topic of a stream is checked, and calls can change the policy.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import grpc
import pytest

from distlog.api.log.v1 import log_pb2
from distlog.api.log.v1.log_pb2_grpc import ClusterStub, LogStub
from distlog.api.status import error_from_message
from distlog.errors import InvalidRequest, NoLeader, NotAuthorized, RecordTooLarge
from distlog.records.block import Block
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.policy import Permission, Policy, RoleMembership, Rule
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate
from tests.support.authorizers import knows_policy
from tests.support.grpc_server import Serving, refusal, serve
from tests.support.one_node import OneNode, on_node
from tests.support.running import run_by
from tests.support.secured_server import RecordedAudit, Secured, secured
from tests.unit.server.grpc import producing

pytestmark = pytest.mark.usefixtures("both_ways")

ROOT = Permission("root", "*", "*")
WRITES = Permission("alice", "orders-*", "produce")
READS = Permission("alice", "orders-*", "consume")
# Revoking a rule ends the streams that it allowed within this time.
END_TIMEOUT_S = 1.0


def run_secured(
    rules: Iterable[Rule],
    body: Callable[[Secured, Any, Any], Awaitable[None]],
    subject: str = "alice",
    administrators: Iterable[str] = (),
) -> None:
    """Run `body(server, log, cluster)` as a subject."""

    async def run() -> None:
        async with asyncio.timeout(30), secured(rules, administrators) as server:
            await server.fill("orders-1")
            await server.fill("orders-2")
            channel = server.channel(subject)
            await body(server, LogStub(channel), ClusterStub(channel))

    asyncio.run(run())


async def end_of(call: Any) -> Any:
    """Wait briefly for a stream to end; return its error."""

    async def read_all() -> None:
        while await call.read() is not grpc.aio.EOF:
            pass
        await call

    async with asyncio.timeout(END_TIMEOUT_S):
        return (await refusal(read_all())).error


@pytest.mark.parametrize("method", ["ConsumeStream", "ConsumeRecords", "ConsumeBatch"])
def test_tail_ends_when_its_rule_is_revoked(method: str) -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        request = {
            "ConsumeStream": log_pb2.ConsumeRequest(topic="orders-1"),
            "ConsumeRecords": log_pb2.ConsumeRequest(topic="orders-1"),
            "ConsumeBatch": log_pb2.ConsumeBatchRequest(topic="orders-1"),
        }[method]
        call = getattr(log, method)(request)
        await call.read()
        server.node.put_rules((ROOT, WRITES))
        error = await end_of(call)
        assert isinstance(error, NotAuthorized)
        assert (error.action, error.resource) == ("consume", "orders-1")

    run_secured((ROOT, WRITES, READS), body)


def test_tail_survives_unrelated_changes() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        call = log.ConsumeStream(log_pb2.ConsumeRequest(topic="orders-1"))
        await call.read()
        for _ in range(20):
            server.node.put_rules((ROOT, READS))
            server.node.put_rules((ROOT, READS, WRITES))
        await server.node.append(b"y", topic="orders-1")
        assert (await call.read()).record == b"y"
        call.cancel()

    run_secured((ROOT, READS), body)


def test_first_policy_ends_unauthorized_tail() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        call = log.ConsumeStream(log_pb2.ConsumeRequest(topic="orders-1"))
        await call.read()
        server.node.put_rules((ROOT,))
        assert isinstance(await end_of(call), NotAuthorized)

    run_secured((), body)


def test_many_tails_end_within_a_second() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        calls = []
        for _ in range(90):
            call = log.ConsumeStream(log_pb2.ConsumeRequest(topic="orders-1"))
            await call.read()
            calls.append(call)
        server.node.put_rules((ROOT,))
        ends = await asyncio.gather(*[end_of(call) for call in calls])
        assert all(isinstance(end, NotAuthorized) for end in ends)

    run_secured((ROOT, READS), body)


def test_revoked_produce_stream_answers_then_ends() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        server.node.holding = True
        call = log.ProduceStream()
        await call.write(log_pb2.ProduceRequest(topic="orders-1", record=b"y"))
        await server.node.until(lambda: bool(server.node.held))
        server.node.put_rules((ROOT,))
        await server.audit.noted.wait()
        server.node.release()
        assert (await call.read()).offset == 1
        assert isinstance(await end_of(call), NotAuthorized)

    run_secured((ROOT, WRITES), body)


def test_waiting_call_obeys_revoked_right() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        request = log_pb2.ConsumeRequest(topic="orders-1", offset=1, min_offset=1)
        for rules, is_told in (((ROOT, READS), True), ((ROOT, WRITES), False)):
            server.node.put_rules((ROOT, READS, WRITES))
            call = log.Consume(request)
            await server.node.until(lambda: server.node.waiting_count)
            server.node.put_rules(rules)
            await server.node.append(b"y", topic="orders-1")
            if is_told:
                assert (await call).record == b"y"
            else:
                assert isinstance((await refusal(call)).error, NotAuthorized)
            request.offset = request.min_offset = 2

    run_secured((ROOT, READS), body)


def test_accepted_write_is_acked_despite_revocation() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        server.node.holding = True
        call = log.Produce(log_pb2.ProduceRequest(topic="orders-1", record=b"y"))
        await server.node.until(lambda: bool(server.node.held))
        server.node.put_rules((ROOT,))
        server.node.release()
        assert (await call).offset == 1

    run_secured((ROOT, WRITES), body)


def test_stream_checks_topic_of_each_request() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        call = log.ProduceStream()
        for topic in ("orders-1", "orders-2", "orders-1", "bills"):
            await call.write(log_pb2.ProduceRequest(topic=topic, record=b"y"))
        offsets = [(await call.read()).offset for _ in range(3)]
        assert offsets == [1, 1, 2]
        error = await end_of(call)
        assert isinstance(error, NotAuthorized)
        assert error.resource == "bills"

    run_secured((ROOT, WRITES), body)


def test_denied_block_does_not_end_stream() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        block = Block.from_records([b"y"]).encode()
        call = log.ProduceBatch()
        for topic in ("bills", "orders-1"):
            await call.write(log_pb2.ProduceBatchRequest(topic=topic, block=block))
        denied = error_from_message((await call.read()).error)
        assert isinstance(denied, NotAuthorized)
        assert (await call.read()).base_offset == 1
        call.cancel()

    run_secured((ROOT, WRITES), body)


def test_each_part_of_a_bundle_needs_its_right() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        allowed = producing.request(b"y", topic="orders-1", wants_bundles=True)
        denied = producing.request(b"y", topic="bills")
        call = log.ProduceBatch(iter([allowed, producing.bundle(allowed, denied, allowed)]))
        responses = await producing.next_responses(call, 4)
        assert [each.error.reason for each in responses] == ["", "", NotAuthorized.reason, ""]

    run_secured((ROOT, WRITES), body)


def test_policy_is_checked_before_validation() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        large = b"x" * (2 << 20)
        for topic, expected in (("bills", NotAuthorized), ("orders-1", RecordTooLarge)):
            request = log_pb2.ProduceRequest(topic=topic, record=large)
            assert isinstance((await refusal(log.Produce(request))).error, expected)
        broken = log_pb2.ProduceBatchRequest(topic="bills", block=b"no block")
        answer = await log.ProduceBatch(iter([broken])).read()
        assert isinstance(error_from_message(answer.error), NotAuthorized)

    run_secured((ROOT, WRITES), body)


def test_subject_named_like_role_lacks_its_rights() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        denied = await refusal(log.Consume(log_pb2.ConsumeRequest(topic="orders-1")))
        assert isinstance(denied.error, NotAuthorized)

    rules = (ROOT, Permission("readers", "*", "consume"), RoleMembership("alice", "readers"))
    run_secured(rules, body, subject="readers")


def test_node_may_remove_only_itself() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        await cluster.RemoveMember(log_pb2.RemoveMemberRequest(node_id="n2"))
        other = cluster.RemoveMember(log_pb2.RemoveMemberRequest(node_id="n3"))
        assert isinstance((await refusal(other)).error, NotAuthorized)
        nobody = cluster.RemoveMember(log_pb2.RemoveMemberRequest())
        assert isinstance((await refusal(nobody)).error, NotAuthorized)
        ((args, options),) = server.node.calls["admin.remove_member"].arguments
        assert (args, options["force"]) == (("n2",), False)

    run_secured((ROOT,), body, subject="distlog://node/n2")


def test_node_has_no_implicit_client_rights() -> None:
    """On the client port, the policy decides what a node's certificate may do."""

    async def body(server: Secured, log: Any, cluster: Any) -> None:
        for call in (
            log.Produce(log_pb2.ProduceRequest(topic="orders-1", record=b"x")),
            log.Consume(log_pb2.ConsumeRequest(topic="orders-1")),
            cluster.ListTopics(log_pb2.ListTopicsRequest()),
            cluster.ListQuotas(log_pb2.ListQuotasRequest()),
            cluster.ChangePolicy(log_pb2.ChangePolicyRequest()),
        ):
            denied = (await refusal(call)).error
            assert isinstance(denied, NotAuthorized)
            assert denied.subject == "distlog://node/n2"

    run_secured((ROOT, WRITES, READS), body, subject="distlog://node/n2")


@pytest.mark.parametrize(
    ("rule", "is_listed"),
    [
        (Permission("alice", "orders-1", "consume"), lambda name: name == "orders-1"),
        (Permission("alice", "later-*", "create"), lambda name: False),
        (Permission("alice", "topic:*", "produce"), lambda name: True),
        (Permission("alice", "cluster:*", "describe"), lambda name: True),
    ],
)
def test_topics_are_listed_by_rule(rule, is_listed) -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        listed = await cluster.ListTopics(log_pb2.ListTopicsRequest())
        names = [each.name for page in server.node.log.reads.topic_pages(10) for each in page]
        assert "orders-1" in names
        assert [each.name for each in listed.topics] == list(filter(is_listed, names))

    run_secured((ROOT, rule), body, subject="alice")


@pytest.mark.parametrize("resource", ["group:*", "transaction:*", "schema:*"])
def test_list_is_refused_without_a_rule_for_a_topic(resource) -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        denied = (await refusal(cluster.ListTopics(log_pb2.ListTopicsRequest()))).error
        assert isinstance(denied, NotAuthorized)
        assert (denied.subject, denied.action) == ("alice", "describe")

    run_secured((ROOT, Permission("alice", resource, "describe")), body, subject="alice")


def test_caller_without_certificate_is_anonymous() -> None:
    async def body(server: Serving) -> None:
        await server.log.Produce(log_pb2.ProduceRequest(topic="default", record=b"x"))
        denied = await refusal(server.log.Consume(log_pb2.ConsumeRequest()))
        assert isinstance(denied.error, NotAuthorized)
        assert denied.error.subject == "anonymous"
        await server.log.GetServers(log_pb2.GetServersRequest())

    authorizer = Authorizer(PolicyEnforcer(Policy((ROOT, Permission("*", "default", "produce")))))
    serve(body, gate=Gate(authorizer, RecordedAudit(), lambda size: bytes(size)))


@pytest.mark.parametrize(
    ("name", "subject"),
    [
        ("Jane Doe", "Jane Doe"),
        (
            "Jane  Doe",
            "anonymous (the certificate has no usable name: docs/operate/security.md#certificates)",
        ),
    ],
)
def test_denial_names_callers_subject(name: str, subject: str) -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        denied = (await refusal(log.Consume(log_pb2.ConsumeRequest()))).error
        assert isinstance(denied, NotAuthorized)
        assert denied.subject == subject

    run_secured((ROOT,), body, subject=name)


# --- Changing the policy
# ----------------------------------------------------------------------------


def permission(subject: str, topic: str, action: str) -> log_pb2.Rule:
    return log_pb2.Rule(subject=subject, topic=topic, action=action)


def test_the_policy_is_changed_and_read_by_calls() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        rule = permission("alice", "orders-*", "produce")
        added = await cluster.ChangePolicy(log_pb2.ChangePolicyRequest(add=[rule, rule]))
        assert (added.rule_count, added.added_count) == (2, 1)
        role = log_pb2.Rule(subject="bob", role="writers")
        await cluster.ChangePolicy(log_pb2.ChangePolicyRequest(add=[role], remove=[rule]))
        policy = await cluster.GetPolicy(log_pb2.GetPolicyRequest())
        assert list(policy.rules) == [permission("root", "*", "*"), role]
        # A node that may lag must not return an old policy to a caller who has just changed it.
        server.node.calls["policy.catch_up"].refuse(
            NoLeader(problem="an election is under way", retry_delay_s=0.1)
        )
        behind = await refusal(cluster.GetPolicy(log_pb2.GetPolicyRequest()))
        assert isinstance(behind.error, NoLeader)

    run_secured((ROOT,), body, subject="root")


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        pytest.param({}, "the request changes nothing", id="nothing"),
        pytest.param(
            {"add": [permission("a  b", "*", "*")]}, "with single blanks", id="two blanks"
        ),
        pytest.param({"add": [permission("a", "*x", "*")]}, "a topic must be", id="no topic"),
        pytest.param({"add": [permission("a", "x", "reed")]}, "an action must be", id="no action"),
        pytest.param(
            {"add": [log_pb2.Rule(subject="*", role="x")]}, "everybody", id="everybody in a role"
        ),
        pytest.param(
            {"add": [log_pb2.Rule(subject="a", topic="x", action="produce", role="b")]},
            "has no topic",
            id="two rules in one",
        ),
        pytest.param({"remove": [permission("root", "*", "*")]}, "--open", id="the last rule"),
        pytest.param(
            {"add": [permission("bob", "*", "*")], "remove": [permission("root", "*", "*")]},
            "root could change nothing",
            id="one's own right",
        ),
        pytest.param(
            {"add": [permission(f"s{n}", "*", "*") for n in range(1001)]}, "at most 1000", id="many"
        ),
        pytest.param(
            {"add": [permission(f"s{n}", "*", "*") for n in range(1000)]},
            "1001 ACL rules",
            id="more",
        ),
    ],
)
def test_invalid_change_changes_nothing(
    change: dict[str, list[log_pb2.Rule]], problem: str
) -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        refused = await refusal(cluster.ChangePolicy(log_pb2.ChangePolicyRequest(**change)))
        assert isinstance(refused.error, InvalidRequest)
        assert problem in refused.text
        assert server.node.log.policy.current == Policy((ROOT,))

    run_secured((ROOT,), body, subject="root")


def test_node_admin_repairs_forced_lockout() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        change = log_pb2.ChangePolicyRequest(
            add=[permission("bob", "*", "*")], remove=[permission("root", "*", "*")], force=True
        )
        await cluster.ChangePolicy(change)
        undo = log_pb2.ChangePolicyRequest(add=[permission("root", "*", "*")])
        assert isinstance((await refusal(cluster.ChangePolicy(undo))).error, NotAuthorized)
        await ClusterStub(server.channel("operator")).ChangePolicy(undo)
        await cluster.GetPolicy(log_pb2.GetPolicyRequest())

    run_secured((ROOT,), body, subject="root", administrators=("operator",))


@run_by(serve)
async def test_anonymous_caller_cannot_lock_itself_out(server: Any) -> None:
    change = log_pb2.ChangePolicyRequest(add=[permission("root", "*", "*")])
    refused = await refusal(server.cluster.ChangePolicy(change))
    assert isinstance(refused.error, InvalidRequest)
    assert "without a certificate" in refused.text


def test_file_policy_cannot_be_changed_by_calls() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        server.gate.authorizer.file = "policy.csv"
        change = log_pb2.ChangePolicyRequest(add=[permission("bob", "*", "*")])
        for call in (
            cluster.ChangePolicy(change),
            cluster.GetPolicy(log_pb2.GetPolicyRequest()),
        ):
            refused = await refusal(call)
            assert isinstance(refused.error, InvalidRequest)
            assert "policy.csv" in refused.text

    run_secured((ROOT,), body, subject="root")


# --- Before the policy is known
# -----------------------------------------------------------------------


@run_by(on_node)
async def test_old_rules_count_only_after_catching_up(node: OneNode) -> None:
    policy = node.log.policy
    authorizer = Authorizer()
    node.change_role(is_leader=False, has_leader=False)
    following = asyncio.ensure_future(follow_policy(policy, authorizer, is_strict=True))
    await asyncio.sleep(0)
    assert not knows_policy(authorizer)
    node.put_rules((ROOT,))
    assert not knows_policy(authorizer)
    node.change_role(is_leader=True, has_leader=True)
    await following
    assert knows_policy(authorizer)
    assert not authorizer.is_open


@run_by(on_node)
async def test_absent_policy_needs_leader_confirmation(node: OneNode) -> None:
    policy = node.log.policy
    authorizer = Authorizer()
    node.change_role(is_leader=False, has_leader=False)
    following = asyncio.ensure_future(follow_policy(policy, authorizer, is_strict=True))
    node.put_rules(())
    await asyncio.sleep(0)
    assert not knows_policy(authorizer)
    node.change_role(is_leader=True, has_leader=True)
    async with asyncio.timeout(5):
        await following
    assert authorizer.is_open


@run_by(on_node)
async def test_plain_loopback_needs_no_confirmation(node: OneNode) -> None:
    policy = node.log.policy
    authorizer = Authorizer()
    node.change_role(is_leader=False, has_leader=False)
    following = asyncio.ensure_future(follow_policy(policy, authorizer, is_strict=False))
    await asyncio.sleep(0)
    assert authorizer.is_open
    following.cancel()


# --- Auditing -------------------------------------------------------------------------------------


def test_denied_and_admin_calls_are_audited() -> None:
    async def body(server: Secured, log: Any, cluster: Any) -> None:
        await log.Produce(log_pb2.ProduceRequest(topic="orders-1", record=b"secret"))
        denied = await refusal(log.Produce(log_pb2.ProduceRequest(topic="bills", record=b"secret")))
        await refusal(cluster.DeleteTopic(log_pb2.DeleteTopicRequest(topic="orders-1")))
        root = ClusterStub(server.channel("root"))
        await root.TrimTopic(log_pb2.TrimTopicRequest(topic="orders-1"))
        await refusal(root.TrimTopic(log_pb2.TrimTopicRequest(topic="nowhere")))
        notes = [(n["subject"], n["method"], n["topic"], n["outcome"]) for n in server.audit.notes]
        assert notes == [
            ("alice", "log.v1.Log.Produce", "bills", "DENIED"),
            ("alice", "log.v1.Cluster.DeleteTopic", "orders-1", "DENIED"),
            ("root", "log.v1.Cluster.TrimTopic", "orders-1", "DONE"),
            ("root", "log.v1.Cluster.TrimTopic", "nowhere", "TOPIC_NOT_FOUND"),
        ]
        assert "secret" not in repr(server.audit.notes)
        assert all(":" in note["peer"] for note in server.audit.notes)
        assert isinstance(denied.error, NotAuthorized)
        assert denied.error.request_id == server.audit.notes[0]["request_id"] != ""
        counted = {key: count for key, count in server.gate.decision_counts.items() if count}
        assert counted == {
            ("produce", "allowed"): 1,
            ("produce", "denied"): 1,
            ("administer", "denied"): 1,
            ("administer", "allowed"): 2,
        }

    run_secured((ROOT, WRITES), body)
