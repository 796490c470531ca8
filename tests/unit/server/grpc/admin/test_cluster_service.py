"""Status, DescribeTopic, and the services' reflection."""

from dataclasses import replace

import grpc.aio
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from distlog import __version__
from distlog.api.log.v1 import log_pb2
from distlog.base.levels import HIGHEST_LEVEL
from distlog.cluster.discovery.view import DiscoveredNode, Liveness, NodeDescription
from distlog.cluster.reads import status as views
from distlog.cluster.replica.stalls import NO_STALLS
from distlog.errors import Unreachable
from distlog.node.membership.member_calls import members_at, node_at
from distlog.server.grpc.admin.cluster_service import seen_message
from tests.support.grpc_server import Serving, serve
from tests.support.one_node import TIMESTAMP_MS
from tests.support.running import run_by


@run_by(serve)
async def test_status_shows_all_node_state(server: Serving) -> None:
    await server.node.append(b"x", b"y")
    # Each field gets a value of its own, so that no two can be swapped.
    server.node.amend_status(
        cluster_id="c0ffee",
        term=3,
        leader_address="127.0.0.1:8400",
        commit_index=7,
        applied_index=6,
        last_index=8,
        checkpoint_index=5,
        journal_size=4096,
        stalls=replace(NO_STALLS, longest_s=0.0415, count=3),
        members=(
            views.MemberStatus("n1", "127.0.0.1:8400", True, True, 8, 0, level_max=2),
            views.MemberStatus("n2", "127.0.0.1:8410", False, False, None, None),
        ),
    )
    response = await server.cluster.Status(log_pb2.StatusRequest())
    assert response == log_pb2.StatusResponse(
        node_id="n1",
        cluster_id="c0ffee",
        role="leader",
        term=3,
        leader_id="n1",
        leader_address="127.0.0.1:8400",
        commit_index=7,
        applied_index=6,
        last_index=8,
        checkpoint_index=5,
        journal_size=4096,
        stall_max_ms=41.5,
        stall_count=3,
        durability="os",
        ready=True,
        state="leading",
        scrub=log_pb2.ScrubStatus(),
        group_count=0,
        version=__version__,
        topics=[
            log_pb2.TopicStatus(
                name="default",
                topic_id=1,
                high_watermark=2,
                last_timestamp_ms=TIMESTAMP_MS,
                size=18,
                segment_size_max=64 << 20,
                segment_record_count_max=1 << 20,
            )
        ],
        members=[
            log_pb2.MemberStatus(
                node_id="n1",
                client_address="127.0.0.1:8400",
                is_leader=True,
                connected=True,
                match_index=8,
                lag=0,
                level_max=2,
            ),
            log_pb2.MemberStatus(node_id="n2", client_address="127.0.0.1:8410"),
        ],
        level=HIGHEST_LEVEL,
    )
    # The leader's own lag is known to be 0; the other member's is unknown.
    assert [member.HasField("lag") for member in response.members] == [True, False]


@run_by(serve)
async def test_status_answers_without_a_leader(server: Serving) -> None:
    server.node.change_role(is_leader=False, has_leader=False)
    server.node.read_index.hold()
    assert (await server.cluster.Status(log_pb2.StatusRequest())).node_id == "n1"


@run_by(serve)
async def test_installing_node_never_reports_no_topics(server: Serving) -> None:
    server.node.log.detach("it is between two states")
    status = await server.cluster.Status(log_pb2.StatusRequest())
    assert (status.node_id, list(status.topics)) == ("n1", [])
    with pytest.raises(grpc.aio.AioRpcError, match="between two states") as caught:
        await server.cluster.ListTopics(log_pb2.ListTopicsRequest())
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


@run_by(serve)
async def test_leadership_goes_to_named_or_any_node(server: Serving) -> None:
    server.node.imitate_membership()
    request = log_pb2.TransferLeadershipRequest(node_id="n3")
    assert (await server.cluster.TransferLeadership(request)).leader_id == "n3"
    anybody = log_pb2.TransferLeadershipRequest()
    assert (await server.cluster.TransferLeadership(anybody)).leader_id == "n2"
    transfers = server.node.calls["admin.transfer_leadership"].arguments
    assert [args for args, _ in transfers] == [("n3",), (None,)]


@run_by(serve)
async def test_members_call_needs_no_leader(server: Serving) -> None:
    server.node.amend_status(
        leader_id="n1",
        members=(
            views.MemberStatus("n1", "h:1", True, True, 8, 0, peer_address="h:2"),
            views.MemberStatus("n2", "", False, True, 3, 5, is_voter=False),
        ),
    )
    server.node.change_role(is_leader=False, has_leader=False)
    server.node.read_index.hold()
    response = await server.cluster.Members(log_pb2.MembersRequest())
    assert (response.cluster_id, response.leader_id) == (server.node.log.cluster_id, "n1")
    assert [(each.node_id, each.peer_address) for each in response.members] == [
        ("n1", "h:2"),
        ("n2", ""),
    ]
    assert [each.learner for each in response.members] == [False, True]


@run_by(serve)
async def test_members_include_discovery_view(server: Serving) -> None:
    response = await server.cluster.Members(log_pb2.MembersRequest())
    assert not response.HasField("seen_age_s")
    description = NodeDescription("n4", "d4", "h4:8401", "h4:8400", expect=3, version="1")
    seen = DiscoveredNode(description, Liveness.FAILED, 7, 10.0)
    said = seen_message(seen, 12.5)
    assert (said.status, said.for_s) == ("failed", 2.5)
    assert said.description.node_id == "n4"
    assert (said.description.expect, said.description.run) == (3, 7)


@run_by(serve)
async def test_status_shows_plan_and_target_can_be_set(server: Serving) -> None:
    server.node.amend_status(
        planned=(views.PlannedStep("remove", "n3", "it failed", "a node in its place"),)
    )
    await server.cluster.SetTarget(log_pb2.SetTargetRequest(voter_count=3))
    status = await server.cluster.Status(log_pb2.StatusRequest())
    assert status.target == 3
    (planned,) = status.planned
    assert (planned.change, planned.node_id) == ("remove", "n3")
    assert (planned.why, planned.waits_for) == ("it failed", "a node in its place")


@run_by(serve)
async def test_only_addressed_node_leaves(server: Serving) -> None:
    server.node.imitate_membership()
    leaving = server.node.calls["admin.leave"]
    with pytest.raises(grpc.aio.AioRpcError, match="this is n1, but the request is for n2"):
        await server.cluster.Leave(log_pb2.LeaveRequest(node_id="n2"))
    assert leaving.count == 0
    await server.cluster.Leave(log_pb2.LeaveRequest(node_id="n1"))
    assert leaving.count == 1


@run_by(serve)
async def test_node_describes_itself_once_known(server: Serving) -> None:
    address = f"127.0.0.1:{server.port}"
    with pytest.raises(Unreachable, match="it does not say yet who it is"):
        await node_at(address)
    description = NodeDescription("n1", "d1", "h:8401", "h:8400", "c1", 3, "1.2")
    server.itself = DiscoveredNode(description, Liveness.ALIVE, run=77, since=0.0)
    assert await node_at(address) == (description, 77)
    assert await members_at(address) == {"n1": ""}


@run_by(serve)
async def test_members_are_added_and_removed_by_name(server: Serving) -> None:
    server.node.imitate_membership()
    added = log_pb2.AddMemberRequest(node_id="n4", peer_address="h:8431")
    await server.cluster.AddMember(added)
    await server.cluster.RemoveMember(log_pb2.RemoveMemberRequest(node_id="n2", force=True))
    assert server.node.calls["admin.add_member"].arguments == [(("n4", "h:8431"), {})]
    ((args, options),) = server.node.calls["admin.remove_member"].arguments
    assert (args, options["force"]) == (("n2",), True)
    with pytest.raises(grpc.aio.AioRpcError, match="name the member"):
        await server.cluster.RemoveMember(log_pb2.RemoveMemberRequest())


@run_by(serve)
async def test_describe_topic_is_linearizable(server: Serving) -> None:
    await server.node.append(b"x", b"y")
    await server.node.trim(1)
    response = await server.cluster.DescribeTopic(log_pb2.DescribeTopicRequest())
    topic = response.topic
    assert (topic.name, topic.start_offset, topic.high_watermark) == ("default", 1, 2)
    assert server.node.calls["reads.confirmed_topic"].count == 1


@run_by(serve)
async def test_reflection_lists_services_and_proto_file(server: Serving) -> None:
    stub = reflection_pb2_grpc.ServerReflectionStub(server.channel)
    requests = [
        reflection_pb2.ServerReflectionRequest(list_services=""),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol="log.v1.Log"),
    ]
    names, file = [response async for response in stub.ServerReflectionInfo(iter(requests))]
    assert {service.name for service in names.list_services_response.service} == {
        "log.v1.Log",
        "log.v1.Cluster",
        "log.v1.Groups",
        "log.v1.Schemas",
        "log.v1.Queues",
        "grpc.health.v1.Health",
        "grpc.reflection.v1alpha.ServerReflection",
    }
    (data,) = file.file_descriptor_response.file_descriptor_proto
    described = FileDescriptorProto.FromString(data)
    assert [service.name for service in described.service] == [
        "Log",
        "Cluster",
        "Groups",
        "Queues",
        "Schemas",
    ]
    assert [method.name for method in described.service[0].method] == [
        "Produce",
        "Consume",
        "ProduceStream",
        "ConsumeStream",
        "ConsumeRecords",
        "ProduceBatch",
        "ConsumeBatch",
        "GetServers",
        "OffsetForTime",
        "OpenProducer",
        "Transact",
        "TransactIf",
        "ConsumeKey",
    ]
