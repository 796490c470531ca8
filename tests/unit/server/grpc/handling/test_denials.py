"""Denials at the gRPC port: calls, lists, streams, hidden topics, and the audit log."""

import asyncio

import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.errors import InvalidRequest, NotAuthorized
from distlog.security.policy import Denial, Permission
from distlog.state.configs import TAKES_DEAD_LETTERS
from distlog.state.queues.settings import DEAD_LETTER_TOPIC
from tests.support.secured_server import secured
from tests.unit.server.grpc.matrix import ROWS, fill_anew, outcome

pytestmark = pytest.mark.usefixtures("both_ways")

EVERYTHING = Permission("*", "*", "*")


async def ask(server, subject, request):
    method = type(request).__name__.removesuffix("Request")
    return await outcome(server.channel(subject), method, "", request)


@pytest.mark.parametrize("name", ["alice", "CN=alice"])
async def test_denial_stops_every_call_on_its_topic(name):
    async with secured() as server:
        await fill_anew(server)
        server.node.put_rules([EVERYTHING, Denial(name, "bil*", "*")])
        rows = [row for row in ROWS if row.topic == "bills"]
        assert len(rows) > 15
        for row in rows:
            answer = await outcome(server.channel("alice"), row.method, row.topic)
            assert isinstance(answer, NotAuthorized), row.method
            assert answer.denial == server.audit.notes[-1]["denial"] == f"p, {name}, bil*, deny-*"
            assert "denies it" in str(answer)
        assert (await outcome(server.channel("alice"), "Consume", "orders-1")).record == b"x"
        assert (await outcome(server.channel("bob"), "Consume", "bills")).record == b"x"


async def test_denied_topic_is_hidden_although_the_cluster_is_not():
    rules = EVERYTHING, Denial("alice", "pay", "describe"), Denial("bob", "pay", "consume")
    async with secured(rules) as server:
        await server.fill("pay")
        for request in (log_pb2.ListTopicsRequest(), log_pb2.StatusRequest()):
            for subject, names in (("alice", {"default"}), ("bob", {"default", "pay"})):
                listed = await ask(server, subject, request)
                assert {each.name for each in listed.topics} == names


@pytest.mark.parametrize(
    ("allowed", "denied", "is_some_left"),
    [
        ("*", "default", True),
        ("topic:*", "d*", True),
        ("pay*", "pay", True),
        ("pay*", "payments*", True),
        ("pay*", "pa*", False),
        ("pay", "pay", False),
        ("*", "topic:*", False),
    ],
)
async def test_producer_id_needs_a_topic_that_is_not_denied(allowed, denied, is_some_left):
    rules = Permission("alice", allowed, "produce"), Denial("alice", denied, "produce")
    async with secured(rules) as server:
        answer = await outcome(server.channel("alice"), "OpenProducer", "")
        assert isinstance(answer, NotAuthorized) != is_some_left


async def test_denial_of_one_topic_stops_a_backup():
    async with secured([EVERYTHING, Denial("alice", "pay", "consume")]) as server:
        refusal = await outcome(server.channel("alice"), "Backup", "")
        assert (refusal.action, refusal.resource) == ("consume", "topic:*")


async def test_denied_topic_is_not_reached_through_a_queue_or_a_group():
    async with secured([EVERYTHING, Denial("alice", "default", "*")]) as server:
        await server.node.append(b"secret")
        dead = log_pb2.CreateTopicRequest(topic="dead", configs={TAKES_DEAD_LETTERS: "true"})
        await ask(server, "root", dead)
        await server.node.log.queue_admin.configure("q", {})
        await ask(server, "root", log_pb2.TakeJobsRequest(group="q", count_max=1))
        naming = log_pb2.ConfigureQueueRequest(group="q", configs={DEAD_LETTER_TOPIC: "dead"})
        assert (await ask(server, "alice", naming)).resource == "topic:*"
        start = log_pb2.ResetOffsetsRequest(group="g", topic="default", offset=1)
        await ask(server, "root", start)
        reset = log_pb2.ResetOffsetsRequest(group="g", offset=0)
        assert (await ask(server, "alice", reset)).resource == "topic:*"


@pytest.mark.parametrize("name", ["alice", "CN=alice"])
async def test_new_denial_ends_an_open_stream(name):
    async with asyncio.timeout(10), secured([EVERYTHING]) as server:
        await server.fill("pay")
        stub = log_pb2_grpc.LogStub(server.channel("alice"))
        stream = stub.ConsumeStream(log_pb2.ConsumeRequest(topic="pay"))
        await stream.read()
        denial = log_pb2.Rule(subject=name, topic="pay", action="deny-consume")
        await ask(server, "root", log_pb2.ChangePolicyRequest(add=[denial]))
        with pytest.raises(grpc.aio.AioRpcError, match="denies it"):
            await stream.read()


@pytest.mark.parametrize("name", ["alice", "CN=alice"])
async def test_caller_denies_itself_the_rules_only_by_force(name):
    async with secured([EVERYTHING]) as server:
        denial = log_pb2.Rule(subject=name, topic="cluster:*", action="deny-administer")
        refusal = await ask(server, "alice", log_pb2.ChangePolicyRequest(add=[denial]))
        assert isinstance(refusal, InvalidRequest)
        assert "--force" in str(refusal)
        await ask(server, "alice", log_pb2.ChangePolicyRequest(add=[denial], force=True))
        assert isinstance(await ask(server, "alice", log_pb2.GetPolicyRequest()), NotAuthorized)
        identity = await ask(server, "alice", log_pb2.WhoAmIRequest())
        assert identity.whole_subject == "CN=alice"
        assert denial in identity.rules


@pytest.mark.parametrize("derived", ["app.dead.pay", "app.queue-p9.pay", "app.queue.pay.dead"])
async def test_denial_covers_a_derived_topic(derived):
    async with secured([EVERYTHING, Denial("alice", "app.queue.pay", "*")]) as server:
        await server.fill(derived)
        for method in "Consume", "Produce", "DeleteTopic":
            refusal = await outcome(server.channel("alice"), method, derived)
            assert refusal.denial == "p, alice, app.queue.pay, deny-*"
        listed = await ask(server, "alice", log_pb2.ListTopicsRequest())
        assert [each.name for each in listed.topics] == ["default"]
        assert (await outcome(server.channel("bob"), "Consume", derived)).record == b"x"
