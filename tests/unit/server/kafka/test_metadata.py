"""Metadata: existing topics, automatic topic creation, and a cluster without a leader."""

import pytest

from distlog.cluster.reads.status import ClusterNodes, KnownNode
from distlog.errors import InvalidRequest, NoLeader, OutcomeUnknown
from distlog.server.kafka.steps.known_topics import CREATED_COUNT_MAX
from distlog.server.kafka.wire.error_codes import Code
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import Serving, serve
from tests.support.running import run_by
from tests.unit.server.kafka.requests import metadata


@run_by(serve)
async def test_topic_is_created_on_first_request(server: Serving) -> None:
    client = await server.connect()
    for _ in range(2):
        topic = (await metadata(client, "orders"))["orders"]
        assert (topic.error_code, len(topic.partitions)) == (Code.NONE, 1)
    assert server.node.calls["admin.create_topic"].count == 1


@pytest.mark.parametrize(("creates_topics", "client_wants"), [(False, True), (True, False)])
def test_operator_or_client_can_disable_creation(creates_topics: bool, client_wants: bool) -> None:
    async def body(server: Serving) -> None:
        client = await server.connect()
        topic = (await metadata(client, "orders", creates=client_wants))["orders"]
        assert topic.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
        # The node confirmed with the leader before it answered.
        assert server.node.calls["reads.confirm"].count == 1
        assert "orders" not in server.node.topic_names

    serve(body, creates_topics=creates_topics)


@run_by(serve)
async def test_invalid_topic_name_creates_nothing(server: Serving) -> None:
    client = await server.connect()
    found = await metadata(client, "a:1", "", "good")
    codes = {name: topic.error_code for name, topic in found.items()}
    assert codes == {
        "a:1": Code.INVALID_TOPIC,
        "": Code.INVALID_TOPIC,
        "good": Code.NONE,
    }
    assert server.node.topic_names == ["default", "good"]


@pytest.mark.parametrize(
    ("failure", "code"),
    [
        (InvalidRequest("name", "there are 10000 topics"), Code.INVALID_REQUEST),
        (OutcomeUnknown("the leader changed"), Code.REQUEST_TIMED_OUT),
        (NoLeader("an election", 0.1), Code.LEADER_NOT_AVAILABLE),
    ],
)
@run_by(serve)
async def test_failed_creation_returns_error(
    server: Serving, *, failure: Exception, code: Code
) -> None:
    client = await server.connect()
    server.node.calls["admin.create_topic"].refuse(failure)
    found = await metadata(client, "orders", "default")
    assert {name: each.error_code for name, each in found.items()} == {
        "orders": code,
        "default": Code.NONE,
    }


@run_by(serve)
async def test_creations_per_request_are_limited(server: Serving) -> None:
    client = await server.connect()
    names = [f"t{number}" for number in range(CREATED_COUNT_MAX + 1)]
    found = await metadata(client, *names)
    codes = [found[name].error_code for name in names]
    assert codes == [Code.NONE] * CREATED_COUNT_MAX + [Code.LEADER_NOT_AVAILABLE]
    assert (await metadata(client, names[-1]))[names[-1]].error_code == Code.NONE


@run_by(serve)
async def test_no_leader_makes_clients_retry(server: Serving) -> None:
    client = await server.connect()
    server.node.change_role(is_leader=False, has_leader=False)
    found = await metadata(client, "default", "missing")
    (partition,) = found["default"].partitions
    assert (partition.error_code, partition.leader_id) == (Code.LEADER_NOT_AVAILABLE, -1)
    assert found["missing"].error_code == Code.LEADER_NOT_AVAILABLE


@run_by(serve)
async def test_a_follower_names_the_leader(server: Serving) -> None:
    client = await server.connect()
    own = KnownNode("n1", False, True, server.address)
    other = KnownNode("n2", True, True, "127.0.0.1:1")
    server.node.calls["nodes"].answer(ClusterNodes("n2", 3, (own, other)))
    server.node.change_role(is_leader=False, has_leader=True)
    (partition,) = (await metadata(client, "default"))["default"].partitions
    assert (partition.leader_id, partition.replica_nodes) == (2, (2, 1))


@run_by(serve)
async def test_internal_topics_are_not_created_on_first_use(server: Serving) -> None:
    client = await server.connect()
    internal = "__consumer_offsets", "__transaction_state", "__share_group_state"
    found = await metadata(client, *internal, "__cluster_metadata", "__own")
    assert found.pop("__own").error_code == Code.NONE
    assert {each.error_code for each in found.values()} == {Code.UNKNOWN_TOPIC_OR_PARTITION}
    assert sorted(server.node.topic_names) == ["__own", "default"]
    # An earlier release may have created one.
    await server.node.log.admin.create_topic_by_leader(internal[0])
    assert (await metadata(client, internal[0]))[internal[0]].error_code == Code.NONE


@pytest.mark.parametrize(
    ("key", "version", "values"),
    [
        (Key.METADATA, 6, {"topics": None}),
        (Key.METADATA, 6, {"topics": []}),
        (Key.METADATA, 6, {"topics": [{"name": "default"}]}),
        (Key.DESCRIBE_CLUSTER, 0, {"include_cluster_authorized_operations": False}),
    ],
)
@run_by(serve)
async def test_node_without_state_hangs_up(server, *, key, version, values):
    client = await server.connect()
    server.node.calls["nodes"].refuse(NoLeader("the node replaces its state", 1.0))
    client.send(key, version, values)
    assert await client.reader.read() == b""
    assert server.listener.stats.refusals == {"no_state": 1}


@run_by(serve)
async def test_node_without_state_answers_aiokafka(server):
    """aiokafka ignores an empty list of brokers, but cannot start after a closed connection."""
    client = await server.connect()
    server.node.calls["nodes"].refuse(NoLeader("the cluster is not formed yet", 1.0))
    response = await client.call(Key.METADATA, 1, {"topics": []})
    assert not response.brokers
