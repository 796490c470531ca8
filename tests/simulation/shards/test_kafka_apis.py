"""Kafka's clients see one cluster, at a node of any shard."""

import asyncio
from functools import partial
from importlib import import_module

import pytest
from kio.index import load_request_schema

from distlog.errors import NotLeader
from distlog.security.audit import DENIED
from distlog.security.authorizer import Authorizer
from distlog.security.policy import Permission
from distlog.server.common.authorization import follow_policy
from distlog.server.kafka.steps import administration
from distlog.server.kafka.steps.scopes import Scope
from distlog.server.kafka.steps.topic_ids import find_uuid
from distlog.server.kafka.table import APIS, FILES
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.kinds import shards as shard_kinds
from tests.compat.kafka_parity.conversation import SCHEMAS
from tests.compat.kafka_parity.scenarios import (
    BATCH,
    committing,
    fetching,
    listing,
    nested,
    new_topic,
    producing,
    reading_offsets,
)
from tests.compat.kafka_parity.wire import decoded, encoded
from tests.simulation.shards.kafka_client import Kafka, code_in
from tests.support import kafka_recorder
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import kio_versions, read_response, request
from tests.support.running import run_by
from tests.support.secured_server import RecordedAudit
from tests.support.simulated_shards import sharded
from tests.support.stories import followers, wait_for_leader
from tests.support.users import user_with
from tests.unit.server.kafka.samples import SAMPLES, codes_in, sample

# How the leader of a data shard answers each API, about a topic and a group of shard 0.
#   same         as the leader of shard 0 does
#   changes      shard 0 runs the request, so it fails while shard 0 is away
#   partition    "not leader"
#   coordinator  "not coordinator"
#   own          it lists only what this node has, and clients ask all nodes
TABLE = """
same         ApiVersions Metadata FindCoordinator DescribeCluster DescribeTopicPartitions
same         DescribeConfigs ListConfigResources DescribeQuorum ElectLeaders DescribeAcls
same         DescribeClientQuotas DescribeUserScramCredentials ListPartitionReassignments
same         SaslHandshake SaslAuthenticate StreamsGroupHeartbeat
changes      CreateTopics DeleteTopics CreatePartitions AlterConfigs IncrementalAlterConfigs
changes      AlterPartitionReassignments CreateAcls DeleteAcls AlterUserScramCredentials
changes      AlterClientQuotas
partition    Produce Fetch ListOffsets OffsetForLeaderEpoch DeleteRecords DescribeProducers
coordinator  JoinGroup SyncGroup Heartbeat LeaveGroup OffsetCommit OffsetFetch OffsetDelete
coordinator  DescribeGroups DeleteGroups ConsumerGroupHeartbeat ConsumerGroupDescribe
coordinator  InitProducerId AddPartitionsToTxn AddOffsetsToTxn TxnOffsetCommit EndTxn
coordinator  DescribeTransactions ShareGroupHeartbeat ShareGroupDescribe
coordinator  DescribeShareGroupOffsets AlterShareGroupOffsets DeleteShareGroupOffsets
own          ListGroups ListTransactions DescribeLogDirs ShareFetch ShareAcknowledge
"""
WORDS = [line.split() for line in TABLE.strip().splitlines()]
ANSWERS = {name: answer for answer, *names in WORDS for name in names}
CODES = {
    "changes": Code.NOT_CONTROLLER,
    "partition": Code.NOT_LEADER_OR_FOLLOWER,
    "coordinator": Code.NOT_COORDINATOR,
}
# The fields without which a sample is refused at any node.
FIELDS = {
    "InitProducerId": {"transactional_id": "x"},
    "ShareGroupHeartbeat": {"member_id": "m"},
    "ConsumerGroupHeartbeat": {"member_id": "m", "member_epoch": 1, "server_assignor": None},
    "DeleteTopics": {"topics": [{"name": "orders", "topic_id": None}]},
    "ListConfigResources": {"resource_types": ()},
}


def test_the_table_has_every_api():
    assert ANSWERS.keys() == {api.name for api in APIS.values()}


def test_scopes_agree_with_the_table():
    for name, scope in FILES.items():
        for api in import_module(f"distlog.server.kafka.apis.{name}").APIS:
            is_list = api.name in ("ListGroups", "ListTransactions")
            needs_coordinator = is_list or ANSWERS[api.name] == "coordinator"
            assert (scope is Scope.COORDINATOR) == needs_coordinator, api.name


@run_by(sharded, 2, node_count=1)
async def test_data_shard_checks_rights_and_audits_before_it_redirects(shards, *, monkeypatch):
    audit = RecordedAudit()
    monkeypatch.setattr(kafka_recorder, "NoAudit", lambda: audit)
    rules = [Permission("admin", "*", "*"), Permission("*", "group:ours", "*")]
    await (await wait_for_leader(shards[0])).policy.change(rules, ())
    machine = shards[1].leader()
    authorizer = Authorizer()
    await machine.process.run(follow_policy(machine.log.policy, authorizer, is_strict=True))
    port = kafka_recorder.Port(machine, authorizer)
    await machine.process.run(port.start())
    connection = await port.connect()
    schema = SCHEMAS["DeleteGroups"]
    codes = {"ours": Code.NOT_COORDINATOR, "theirs": Code.GROUP_AUTHORIZATION_FAILED}
    for group, code in codes.items():
        frame = await connection.call(encoded(schema, 2, {"groups_names": [group]}))
        assert code_in(decoded(schema, 2, frame)) == code
    assert [each["outcome"] for each in audit.notes] == [NotLeader.reason, DENIED]


@run_by(sharded, 2, node_count=1)
async def test_every_api_follows_the_table(shards, *, monkeypatch):
    monkeypatch.setitem(SAMPLES, "records", BATCH)
    kafka = Kafka(shards)
    await kafka.create("orders", 0)
    assert not await kafka.code(0, "OffsetCommit", 8, **committing({"orders": [0]}))
    uuid_of = partial(find_uuid, await wait_for_leader(shards[0]))

    async def ask(shard, api):
        version = kio_versions(api)[-1]
        values = sample(load_request_schema(api.key, version)) | FIELDS.get(api.name, {})
        connection = await kafka.connect(shard)
        frame = await connection.call(request(api.key, version, values, uuid_of=uuid_of))
        return read_response(api.key, version, frame)

    async def check(api):
        answer = await ask(1, api)
        if ANSWERS[api.name] == "same":
            assert answer == await ask(0, api), api.name
        elif ANSWERS[api.name] == "own":
            assert "name='orders'" not in repr(answer), api.name
            assert "$g" not in repr(answer), api.name
        else:
            assert set(codes_in(answer)) - {0} == {CODES[ANSWERS[api.name]]}, (api.name, answer)

    for api in APIS.values():
        if ANSWERS[api.name] != "changes":
            await check(api)
    shards[0].kill_all()
    await asyncio.gather(*(check(api) for api in APIS.values() if ANSWERS[api.name] == "changes"))


async def metadata(kafka, where, topic="t", **values):
    values.setdefault("allow_auto_topic_creation", False)
    return await kafka.ask(where, "Metadata", 12, topics=[{"name": topic}], **values)


def leaders_in(answer):
    return [(each["leader_id"], each["leader_epoch"]) for each in answer["topics"][0]["partitions"]]


def leader_of(group):
    machine = group.leader()
    return 1000 * group.shard + int(machine.name[-1]), machine.log.nodes().term


@run_by(sharded, 2)
async def test_each_partition_has_the_leader_and_epoch_of_its_shard(shards):
    kafka = Kafka(shards)
    await kafka.create("t", 1, 0)
    for _ in range(3):
        await (await wait_for_leader(shards[1])).admin.transfer_leadership()
    await shards.ready()
    for machine in shards.machines.values():
        await kafka.connect(machine)
    await asyncio.sleep(1.5)
    first = await metadata(kafka, 0)
    assert [each["node_id"] for each in first["brokers"]] == [1, 2, 3, 1001, 1002, 1003]
    assert leaders_in(first) == [leader_of(shards[1]), leader_of(shards[0])]
    for machine in shards.machines.values():
        assert await metadata(kafka, machine) == first
    # A committed epoch counts if the partition's shard has reached it.
    _, epoch = leader_of(shards[1])
    topics = nested({"t": [0, 1]}, committed_offset=0, committed_leader_epoch=epoch)
    assert not await kafka.code(0, "OffsetCommit", 8, group_id="$g", topics=topics)
    found = await kafka.ask(0, "OffsetFetch", 7, **reading_offsets({"t": [0, 1]}))
    assert [p["committed_leader_epoch"] for p in found["topics"][0]["partitions"]] == [epoch, -1]
    # Tools ask every listed broker, so a dead shard must not be listed.
    shards[1].kill_all()
    await asyncio.sleep(1)
    assert leaders_in(await metadata(kafka, 0)) == [(-1, epoch), leader_of(shards[0])]
    assert len((await kafka.ask(0, "Metadata", 12, topics=[]))["brokers"]) == 3


@run_by(sharded, 2, node_count=1)
async def test_shard_serves_records_without_shard_0(shards):
    kafka = Kafka(shards)
    await kafka.create("t", 1)
    assert code_in(await metadata(kafka, 1, "no")) == Code.UNKNOWN_TOPIC_OR_PARTITION
    shards[0].kill_all()
    assert leaders_in(await metadata(kafka, 1)) == [leader_of(shards[1])]
    assert not await kafka.code(1, "InitProducerId", 4, transactional_id=None)
    for topic, code in (("t", Code.NONE), ("no", Code.NOT_LEADER_OR_FOLLOWER)):
        assert await kafka.code(1, "Produce", 9, **producing({topic: [0]})) == code
        assert await kafka.code(1, "Fetch", 11, **fetching({topic: [0]})) == code
        assert await kafka.code(1, "ListOffsets", 6, **listing({topic: [0]})) == code
    assert code_in(await metadata(kafka, 1, "no")) == Code.LEADER_NOT_AVAILABLE
    # Shard 0 may be only cut off, so its last leader is named.
    assert (await kafka.ask(1, "FindCoordinator", 3, key="g"))["node_id"] == 1
    assert await kafka.code(1, "ListGroups", 4) == Code.COORDINATOR_NOT_AVAILABLE


@pytest.mark.parametrize(
    ("api", "version", "values"), [("Metadata", 12, {"topics": []}), ("DescribeCluster", 0, {})]
)
@run_by(sharded, 1, node_count=1)
async def test_unregistered_shard_answers_no_metadata_request(
    shards, *, api, version, values, caplog
):
    shards[0].kill_all()
    await shards.create().start()
    await wait_for_leader(shards[1])
    connection = await Kafka(shards).connect(1)
    unanswered = encoded(SCHEMAS[api], version, values)
    # The client would take the next response for that of the first request.
    assert not await connection.call(unanswered + encoded(SCHEMAS["ApiVersions"], 0, {}))
    assert "problem=shard 1 has not received the topics" in caplog.text


@run_by(sharded, 2, node_count=3)
async def test_node_that_has_not_replayed_its_metadata_disowns_no_client(shards):
    kafka = Kafka(shards)
    known = await metadata(kafka, 0)
    machine = shards[1].leader()
    node_id = leader_of(shards[1])[0]
    shards[1].kill_all()
    await machine.start()
    assert not machine.log.shards.own.serves_clients
    software = {"client_software_name": "test", "client_software_version": "1"}
    expected = {"cluster_id": known["cluster_id"], "node_id": node_id}
    assert await kafka.code(machine, "ApiVersions", 5, **software, **expected) == 0


def setting(kind, name, key, value):
    configs = [{"name": key, "config_operation": 0, "value": value}]
    return {"resources": [{"resource_type": kind, "resource_name": name, "configs": configs}]}


def placed(name, text):
    return {"topics": [new_topic(name, configs=[{"name": "distlog.shards", "value": text}])]}


@run_by(sharded, 2)
async def test_follower_of_a_data_shard_administers(shards):
    kafka = Kafka(shards)
    first = await wait_for_leader(shards[0])
    await kafka.connect(0)
    node = followers(shards[1])[0]
    ask = partial(kafka.ask, node)
    code = partial(kafka.code, node)
    assert not await code("CreateTopics", 7, **placed("t", "1"))
    assert first.reads.placement("t") == (1, 1)
    assert not await code("IncrementalAlterConfigs", 1, **setting(2, "t", "distlog.shards", "all"))
    grown = {"name": "t", "count": 3, "assignments": None}
    assert not await code("CreatePartitions", 3, topics=[grown])
    assert node.log.reads.placement("t") == (1, 1, 0)

    assert not await kafka.code(1, "Produce", 9, **producing({"t": [1]}))
    trimmed = await ask("DeleteRecords", 2, topics=nested({"t": [1]}, offset=-1))
    assert trimmed["topics"][0]["partitions"][0]["low_watermark"] == 2
    (topic,) = (await ask("DescribeLogDirs", 4, topics=None))["results"][0]["topics"]
    assert [each["partition_index"] for each in topic["partitions"]] == [0, 1]

    for group, key in (("g", "consumer.session.timeout.ms"), ("q", "share.session.timeout.ms")):
        for value, shown in (("50000", "50000"), ("", "45000")):
            assert not await code("IncrementalAlterConfigs", 1, **setting(32, group, key, value))
            wanted = {"resource_type": 32, "resource_name": group, "configuration_keys": [key]}
            found = await ask("DescribeConfigs", 4, resources=[wanted])
            assert found["results"][0]["configs"][0]["value"] == shown
    own = {"resource_type": 4, "resource_name": f"100{node.name[-1]}"}
    assert not await code("DescribeConfigs", 4, resources=[own])
    quorum = await ask(
        "DescribeQuorum", 2, topics=nested({"__cluster_metadata": [0]}, "topic_name")
    )
    voters = quorum["topics"][0]["partitions"][0]["current_voters"]
    assert [each["replica_id"] for each in voters] == [1, 2, 3]

    assert leaders_in(await metadata(kafka, node, "auto", allow_auto_topic_creation=True))
    assert not await code("DeleteTopics", 5, topic_names=["t"])
    assert first.reads.partition_counts().keys() == {"default", "auto"}


@run_by(sharded, 2, node_count=1)
async def test_assignments_choose_shards(shards):
    kafka = Kafka(shards)
    refused = Code.INVALID_REPLICA_ASSIGNMENT

    async def create(name, *brokers):
        rows = [{"partition_index": at, "broker_ids": ids} for at, ids in enumerate(brokers)]
        topic = new_topic(name, -1, replication_factor=-1, assignments=rows[::-1])
        return await kafka.code(1, "CreateTopics", 7, topics=[topic])

    assert await create("t", [1, 1001]) == refused
    assert not await create("t", [1001], [1])
    for name, count, code in (("t", 3, Code.NONE), ("default", 2, refused)):
        grown = {"name": name, "count": count, "assignments": [{"broker_ids": [1001]}]}
        assert await kafka.code(1, "CreatePartitions", 3, topics=[grown]) == code
    assert (await wait_for_leader(shards[0])).reads.placement("t") == (1, 0, 1)
    for broker, code in ((1001, Code.NONE), (1, refused)):
        moves = nested({"t": [0]}, replicas=[broker])
        assert await kafka.code(0, "AlterPartitionReassignments", 0, topics=moves) == code
    for dry in (False, True):
        for text, problem in (("5", "there is no shard 5"), ("some", "must be all, or numbers")):
            answer = await kafka.ask(1, "CreateTopics", 7, **placed("u", text), validate_only=dry)
            assert problem in answer["topics"][0]["error_message"]


@run_by(sharded, 2, node_count=1)
async def test_producer_goes_on_in_a_topic_that_is_created_again(shards):
    kafka = Kafka(shards)
    first = await wait_for_leader(shards[0])

    async def create_and_write(sequence):
        assert not await kafka.code(0, "CreateTopics", 7, **placed("t", "all"))
        values = producing({"t": [0]}, kafka_batch([b"a"], producer=(1 << 62, 0, sequence)))
        assert not await kafka.code(first.reads.placement("t")[0], "Produce", 9, **values)
        await first.admin.delete_topic("t")

    await create_and_write(0)
    await kafka.create("large", 1, 1, 1)
    await create_and_write(1)
    assert not await kafka.code(0, "CreateTopics", 7, **placed("t", "0"))
    assert first.reads.placement("t") == (0, 0)


async def replicas_of(kafka):
    """Return the replicas of each partition of t, which both of Kafka's requests must agree on."""
    wanted = {"topics": [{"name": "t"}], "response_partition_limit": 10}
    described = await kafka.ask(0, "DescribeTopicPartitions", 0, **wanted)
    one, other = (
        [each["replica_nodes"] for each in answer["topics"][0]["partitions"]]
        for answer in (described, await metadata(kafka, 0))
    )
    assert one == other
    return one


@run_by(sharded, 1, node_count=1)
async def test_shards_of_different_sizes_list_equally_many_replicas(shards):
    await shards.add(names=("s1n1", "s1n2", "s1n3"))
    kafka = Kafka(shards)
    await kafka.create("t", 0, 1)
    assert await replicas_of(kafka) == [[1], [leader_of(shards[1])[0]]]


@run_by(sharded, 1)
async def test_factor_rises_with_brokers_of_any_shard(shards):
    await shards.add(names=("s1n1",))
    kafka = Kafka(shards)
    assert not await kafka.code(0, "CreateTopics", 7, topics=[new_topic("t", replication_factor=1)])
    for replicas, code in (([1, 1001], 0), ([1, 2, 3, 1001], Code.INVALID_REPLICA_ASSIGNMENT)):
        moves = nested({"t": [0, 1]}, replicas=replicas)
        assert await kafka.code(0, "AlterPartitionReassignments", 0, topics=moves) == code
        assert list(map(len, await replicas_of(kafka))) == [2, 2]


@run_by(sharded, 2, node_count=1)
async def test_stale_rules_reveal_nothing_of_shard_0(shards, *, monkeypatch):
    kafka = Kafka(shards)
    monkeypatch.setattr(shard_kinds, "conflict_of", lambda *_: "a conflict")
    await kafka.create("t", 0)
    topics = nested({"__cluster_metadata": [0]}, "topic_name")
    assert await kafka.code(1, "DescribeQuorum", 2, topics=topics) == Code.NOT_LEADER_OR_FOLLOWER
    listed = await kafka.code(1, "ListConfigResources", 1, resource_types=[32])
    assert listed == Code.REQUEST_TIMED_OUT


ACLS_OF_BOB = {
    "resource_type_filter": 1,
    "resource_name_filter": None,
    "pattern_type_filter": 1,
    "principal_filter": "User:bob",
    "host_filter": None,
    "operation": 1,
    "permission_type": 1,
}
# Each change, and the answer to its repetition.
CHANGES = {
    "CreateTopics": (placed("new", "1"), Code.TOPIC_ALREADY_EXISTS),
    "DeleteTopics": ({"topic_names": ["t"]}, Code.UNKNOWN_TOPIC_OR_PARTITION),
    "CreatePartitions": (
        {"topics": [{"name": "u", "count": 2, "assignments": None}]},
        Code.INVALID_PARTITIONS,
    ),
    "IncrementalAlterConfigs": (setting(2, "u", "retention.ms", "5000"), Code.NONE),
    "DeleteAcls": ({"filters": [ACLS_OF_BOB]}, Code.NONE),
    "AlterUserScramCredentials": (
        {"deletions": [{"name": "bob", "mechanism": 1}]},
        Code.RESOURCE_NOT_FOUND,
    ),
}


async def repeat_changes_during_a_cut(shards):
    kafka = Kafka(shards)
    first = await wait_for_leader(shards[0])
    await kafka.create("t", 1)
    await kafka.create("u", 1)
    await first.users.set(user_with("bob", "secret"))
    await first.policy.change([Permission("*", "*", "*"), Permission("bob", "*", "*")], ())
    await kafka.connect(2)

    async def ask_all():
        versions = {api.name: min(api.last, 5) for api in APIS.values()}
        asked = (kafka.ask(2, api, versions[api], **values) for api, (values, _) in CHANGES.items())
        return await asyncio.gather(*asked)

    shards.cut(0, 1)
    for _ in range(2):
        for answer in await ask_all():
            assert code_in(answer) == Code.REQUEST_TIMED_OUT, f"too early: {answer}"
            assert "has not reached shard 1" in str(answer)
    shards.heal()
    await shards.ready()
    assert list(map(code_in, await ask_all())) == [code for _, code in CHANGES.values()]


def test_changes_and_their_retries_wait_for_the_shard():
    sharded(repeat_changes_during_a_cut, 3, node_count=1)


def test_missing_wait_is_detected(monkeypatch):
    monkeypatch.setattr(administration, "await_shards", lambda *_: asyncio.sleep(0))
    with pytest.raises(AssertionError, match="too early"):
        sharded(repeat_changes_during_a_cut, 3, node_count=1)
