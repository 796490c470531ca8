"""The responses of every API and version stay the same, to the byte.

Each API has a scenario here, and a recording in `responses/`.
`pytest --rewrite` records them again.
"""

import struct
from collections.abc import Awaitable, Callable
from datetime import timedelta
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from kio.index import load_request_schema

from distlog.security.passwords import Mechanism, salted
from distlog.security.policy import Permission
from distlog.server.kafka.table import APIS
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import (
    HEADER,
    SIZE,
    Key,
    fetch_values,
    kio_versions,
    produce_values,
    read_response,
    request,
)
from tests.support.kafka_recorder import DENIED, FOLLOWER, LEADER, Recorder, recorded
from tests.unit.server.kafka.samples import sample

RECORDINGS = Path(__file__).with_name("responses")
SECOND = timedelta(seconds=1)
BATCH = kafka_batch([b"a", b"b"], [1000, 2000])
# An existing topic, a missing one, and an invalid name.
NAMES = ("t", "no", "a b")
Scenario = Callable[[Recorder], Awaitable[None]]
SCENARIOS: dict[str, Scenario] = {}


def scenario(*names: str) -> Callable[[Scenario], None]:
    return lambda function: SCENARIOS.update(dict.fromkeys(names, function))


@pytest.mark.parametrize("key", APIS, ids=lambda key: APIS[key].name)
@pytest.mark.slow
def test_responses_are_as_recorded(key: int, request: pytest.FixtureRequest) -> None:
    api = APIS[key]
    versions = range(api.last + 1) if key == Key.PRODUCE else kio_versions(api)
    found = recorded(key, versions, SCENARIOS[api.name])
    path = RECORDINGS / f"{api.name}.txt"
    if request.config.getoption("--rewrite"):
        path.write_text(found, "utf-8")
    assert found == path.read_text("utf-8"), "if the change is intended, run pytest --rewrite"


# --- Topics and records ---


def new_topic(name: str, count: int = 2, **values: Any) -> dict[str, Any]:
    usual = {"replication_factor": -1, "assignments": (), "configs": ()}
    return {"name": name, "num_partitions": count, **usual, **values}


async def with_topic(r: Recorder) -> None:
    """Create the topic t anew, with two partitions, and two records in the first."""
    await r.prepare(Key.DELETE_TOPICS, 5, topic_names=["t"], timeout=SECOND)
    configs = [{"name": "retention.ms", "value": "86400000"}]
    await r.prepare(Key.CREATE_TOPICS, 7, topics=[new_topic("t", configs=configs)], timeout=SECOND)
    await r.prepare(Key.PRODUCE, 9, **produce_values({"t": {0: BATCH}}))
    await r.ports[FOLLOWER].log.reads.confirm()


@scenario("Produce")
async def produce(r: Recorder) -> None:
    await with_topic(r)
    topics = {"t": {0: BATCH, 1: b"no batch", 7: BATCH, -1: BATCH}, "a b": {0: BATCH}}
    if r.version < 3:
        # kio lacks these versions: they are version 3 without its transactional id.
        data = request(r.key, 3, produce_values(topics))[SIZE.size :]
        end = HEADER.size + len("test")
        frame = struct.pack(">hh", r.key, r.version) + data[4:end] + data[end + 2 :]
        await r.record_bytes(SIZE.pack(len(frame)) + frame)
        return
    await r.record(**produce_values(topics))
    good = {"t": {0: BATCH}}
    await r.record_all(**produce_values(good))
    for values in ({"acks": 2}, {"transactional_id": "x"}):
        await r.record(**produce_values(good, **values))


@scenario("Fetch")
async def fetch(r: Recorder) -> None:
    await with_topic(r)
    await r.record_all(**fetch_values({"t": {0: 1, 1: 0}}))
    await r.record(**fetch_values({"t": {0: 9, 7: 0, -1: 0}, "no": {0: 0}, "a b": {0: 0}}))
    await r.record(**fetch_values({}, session_id=5, session_epoch=1))


@scenario("ListOffsets")
async def list_offsets(r: Recorder) -> None:
    await with_topic(r)
    usual = {"replica_id": -1, "isolation_level": 0, "timeout": SECOND}
    for timestamp in (-1, -2, -3, -5, -9, 1500, 9999):
        topics = [{"name": "t", "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]
        await r.record(topics=topics, **usual)
    partitions = [{"partition_index": each, "timestamp": -1} for each in (1, 7, -1)]
    await r.record_all(topics=[{"name": each, "partitions": partitions} for each in NAMES], **usual)


@scenario("OffsetForLeaderEpoch")
async def offset_for_leader_epoch(r: Recorder) -> None:
    await with_topic(r)
    partitions = [{"partition": p, "leader_epoch": e} for p, e in ((0, 5), (1, -1), (7, 1))]
    await r.record_all(topics=[{"topic": each, "partitions": partitions} for each in NAMES])


@scenario("Metadata")
async def metadata(r: Recorder) -> None:
    await with_topic(r)
    flags = {
        "allow_auto_topic_creation": False,
        "include_cluster_authorized_operations": True,
        "include_topic_authorized_operations": True,
    }
    topics = [{"name": each, "topic_id": None} for each in NAMES]
    await r.record_all(topics=topics, **flags)
    if r.version >= 12:
        uuids = UUID(int=1), UUID(bytes=r.uuid_of("t"))
        await r.record_all(topics=[{"name": None, "topic_id": each} for each in uuids], **flags)
    await r.prepare(Key.DELETE_TOPICS, 5, topic_names=["no"], timeout=SECOND)
    await r.record(topics=(), **flags)
    if r.version:
        await r.record(topics=None, **flags)


@scenario("DescribeTopicPartitions")
async def describe_topic_partitions(r: Recorder) -> None:
    await with_topic(r)
    await r.record_all(topics=[{"name": each} for each in NAMES], cursor=None)
    for limit in (1, 2):
        await r.record(topics=(), response_partition_limit=limit, cursor=None)
    await r.record(topics=(), cursor={"topic_name": "t", "partition_index": 1})


@scenario("CreateTopics")
async def create_topics(r: Recorder) -> None:
    await r.prepare(Key.DELETE_TOPICS, 5, topic_names=["t"], timeout=SECOND)
    good = new_topic("t", configs=[{"name": "retention.ms", "value": "5"}])
    await r.record_all(topics=[good], timeout=SECOND)
    refused = [
        *(new_topic(each) for each in ("t", "a b", "twice", "twice")),
        new_topic("a", 0),
        new_topic("b", replication_factor=4),
        new_topic("c", assignments=[{"partition_index": 0, "broker_ids": (1,)}]),
        new_topic("e", -1, assignments=[{"partition_index": 0, "broker_ids": (9,)}]),
        new_topic("d", configs=[{"name": "retention.ms", "value": None}]),
    ]
    await r.record(topics=refused, timeout=SECOND)


@scenario("CreatePartitions")
async def create_partitions(r: Recorder) -> None:
    await with_topic(r)
    topics = [{"name": each, "count": 3, "assignments": None} for each in NAMES]
    topics.append({"name": "u", "count": 4, "assignments": [{"broker_ids": (1,)}]})
    await r.record_all(topics=topics, timeout=SECOND, validate_only=False)


@scenario("AlterPartitionReassignments")
async def alter_reassignments(r: Recorder) -> None:
    await with_topic(r)
    wanted = ((0, (2, 1)), (1, None), (1, (9,)), (7, (1,)))
    partitions = [{"partition_index": number, "replicas": ids} for number, ids in wanted]
    await r.record_all(topics=[{"name": each, "partitions": partitions} for each in NAMES])


@scenario("ElectLeaders")
async def elect_leaders(r: Recorder) -> None:
    await with_topic(r)
    wanted = [{"topic": each, "partitions": (1, 7)} for each in NAMES]
    await r.record_all(election_type=0, topic_partitions=wanted)
    await r.record(election_type=0, topic_partitions=None)


@scenario("DeleteTopics")
async def delete_topics(r: Recorder) -> None:
    await with_topic(r)
    topics = [{"name": each, "topic_id": None} for each in (*NAMES, None)]
    topics.append({"name": None, "topic_id": UUID(int=1)})
    await r.record_all(topic_names=NAMES, topics=topics, timeout=SECOND)


@scenario("DeleteRecords")
async def delete_records(r: Recorder) -> None:
    await with_topic(r)
    wanted = ((0, 1), (1, -1), (1, -2), (1, 9), (7, 0), (-1, 0))
    partitions = [{"partition_index": p, "offset": offset} for p, offset in wanted]
    topics = [{"name": each, "partitions": partitions} for each in NAMES]
    await r.record_all(topics=topics, timeout=SECOND)


@scenario("DescribeLogDirs")
async def describe_log_dirs(r: Recorder) -> None:
    await with_topic(r)
    await r.record_all(topics=None)
    await r.record(topics=[{"topic": each, "partitions": (1, 7)} for each in NAMES])


@scenario("InitProducerId")
async def init_producer_id(r: Recorder) -> None:
    await r.record(DENIED, transactional_id=None, transaction_timeout=SECOND)
    for client in (DENIED, FOLLOWER):
        await r.record(client, transactional_id="x", transaction_timeout=SECOND)
    await r.record(transactional_id="x", transaction_timeout=3601 * SECOND)
    data = request(r.key, r.version, {"transactional_id": None, "transaction_timeout": SECOND})
    await r.record_bytes(
        data, mask=lambda found: read_response(r.key, r.version, found).producer_id.to_bytes(8)
    )


# --- The cluster and its settings ---


@scenario("ApiVersions")
async def api_versions(r: Recorder) -> None:
    await r.record(client_software_name="test", client_software_version="1")
    await r.record_bytes(SIZE.pack(HEADER.size) + HEADER.pack(r.key, 99, 1, -1))


@scenario("DescribeCluster", "ListPartitionReassignments")
async def constant_response(r: Recorder) -> None:
    flags = ("include_cluster_authorized_operations", "include_fenced_brokers")
    await r.record_all(topics=None, **dict.fromkeys(flags, True))


def quota_of(name: str | None, value: float) -> dict[str, Any]:
    ops = [{"key": "producer_byte_rate", "value": value, "remove": False}]
    return {"entity": [{"entity_type": "user", "entity_name": name}], "ops": ops}


@scenario("DescribeClientQuotas")
async def describe_quotas(r: Recorder) -> None:
    entries = [quota_of("a", 1000.0), quota_of(None, 1e9)]
    await r.prepare(Key.ALTER_CLIENT_QUOTAS, 1, entries=entries, validate_only=False)
    await r.record_all(components=(), strict=False)


@scenario("AlterClientQuotas")
async def alter_quotas(r: Recorder) -> None:
    await r.record_all(entries=[quota_of("a", 1000.0), quota_of("b", 0.5)], validate_only=False)


@scenario("DescribeQuorum")
async def describe_quorum(r: Recorder) -> None:
    partitions = [{"partition_index": 0}]
    await r.record_all(topics=[{"topic_name": "t", "partitions": partitions}])
    # The quorum itself has times and raft indexes: see test_any_node.py.
    await r.record(DENIED, topics=[{"topic_name": "__cluster_metadata", "partitions": partitions}])


@scenario("ListConfigResources")
async def list_config_resources(r: Recorder) -> None:
    for kinds in ((), (2,), (4, 32)):
        await r.record_all(resource_types=kinds)


RESOURCES = (*((2, each) for each in NAMES), (4, "1"), (4, ""), (32, "g"))


@scenario("DescribeConfigs")
async def describe_configs(r: Recorder) -> None:
    await with_topic(r)
    keys = ("retention.ms", "num.partitions")
    resources = [
        {"resource_type": kind, "resource_name": name, "configuration_keys": keys}
        for kind, name in RESOURCES
    ]
    await r.record_all(resources=resources, include_synonyms=True, include_documentation=True)
    await r.record(resources=[resources[each] | {"configuration_keys": None} for each in (0, 3)])


@scenario("AlterConfigs", "IncrementalAlterConfigs")
async def alter_configs(r: Recorder) -> None:
    await with_topic(r)

    def resource(kind: int, name: str, value: str = "5") -> dict[str, Any]:
        configs = [{"name": "retention.ms", "config_operation": 0, "value": value}]
        return {"resource_type": kind, "resource_name": name, "configs": configs}

    await r.record_all(resources=[resource(*each) for each in RESOURCES], validate_only=False)
    await r.record(
        resources=[resource(2, "t", "never"), resource(2, "no"), resource(2, "no")],
        validate_only=False,
    )


# --- Consumer groups ---

JOIN = {
    "session_timeout": 10 * SECOND,
    "rebalance_timeout": 10 * SECOND,
    "member_id": "",
    "protocol_type": "consumer",
    # A subscription to the topic t.
    "protocols": [{"name": "range", "metadata": b"\0\0\0\0\0\1\0\1t\xff\xff\xff\xff"}],
}


async def with_member(r: Recorder, *, is_synced: bool = True) -> dict[str, Any]:
    """Create a group with one static member; return the fields that name it."""
    member = {"group_id": f"g{r.version}", "group_instance_id": "one"}
    joined = await r.prepare(Key.JOIN_GROUP, 9, **JOIN, **member)
    member |= {"member_id": joined.member_id, "generation_id": joined.generation_id}
    if is_synced:
        assignments = [{"member_id": joined.member_id, "assignment": b"mine"}]
        await r.prepare(Key.SYNC_GROUP, 4, assignments=assignments, **member)
    return member


def commit_values(group: str, **values: Any) -> dict[str, Any]:
    partitions = [
        {
            "partition_index": partition,
            "committed_offset": 1,
            "committed_leader_epoch": 1,
            "committed_metadata": metadata,
        }
        for partition, metadata in ((0, "note"), (1, "x" * 5000), (7, None))
    ]
    topics = [{"name": each, "partitions": partitions} for each in NAMES]
    return {"group_id": group, "member_id": "", "topics": topics, **values}


@scenario("FindCoordinator")
async def find_coordinator(r: Recorder) -> None:
    for kind in (0, 1, 2):
        await r.record(FOLLOWER, key="g", key_type=kind, coordinator_keys=("g", "h"))


@scenario("JoinGroup")
async def join_group(r: Recorder) -> None:
    await r.record_all(**JOIN, group_id=f"a{r.version}")
    await r.record(**JOIN, group_id=f"b{r.version}", group_instance_id="one")
    await r.record(**JOIN | {"member_id": "gone"}, group_id="c")


@scenario("SyncGroup")
async def sync_group(r: Recorder) -> None:
    member = await with_member(r, is_synced=False)
    assignments = [{"member_id": member["member_id"], "assignment": b"mine"}]
    await r.record_all(assignments=assignments, **member)
    await r.record(assignments=(), **member | {"generation_id": 9})


@scenario("Heartbeat")
async def heartbeat(r: Recorder) -> None:
    member = await with_member(r)
    await r.record_all(**member)
    await r.record(**member | {"member_id": "gone"})


@scenario("LeaveGroup")
async def leave_group(r: Recorder) -> None:
    member = await with_member(r)
    await r.record_all(members=[member, {"member_id": "gone"}], **member)
    await r.record(members=[member], **member)


@scenario("OffsetCommit")
async def offset_commit(r: Recorder) -> None:
    await with_topic(r)
    await r.record_all(**commit_values("g"))
    member = await with_member(r)
    await r.record(**commit_values(member["group_id"]))
    await r.record(**commit_values("", **member, generation_id_or_member_epoch=9))


@scenario("OffsetFetch")
async def offset_fetch(r: Recorder) -> None:
    await with_topic(r)
    await r.prepare(Key.OFFSET_COMMIT, 8, **commit_values("g"))
    topics = [{"name": each, "partition_indexes": (0, 1)} for each in NAMES]
    groups = [{"group_id": each, "topics": topics} for each in ("g", "h")]
    await r.record_all(**groups[0], groups=groups)
    if r.version >= 2:
        await r.record(group_id="g", topics=None, groups=[{"group_id": "g", "topics": None}])


@scenario("OffsetDelete")
async def offset_delete(r: Recorder) -> None:
    await with_topic(r)
    await r.prepare(Key.OFFSET_COMMIT, 8, **commit_values("g"))
    partitions = [{"partition_index": each} for each in (0, 7)]
    topics = [{"name": each, "partitions": partitions} for each in NAMES]
    await r.record_all(group_id="g", topics=topics)
    for group in ("h", (await with_member(r))["group_id"]):
        await r.record(group_id=group, topics=topics)


@scenario("ListGroups")
async def list_groups(r: Recorder) -> None:
    await with_member(r)
    await r.record_all()
    await r.record(states_filter=("empty",))
    await r.record(types_filter=("consumer",))


@scenario("DescribeGroups", "DeleteGroups")
async def named_groups(r: Recorder) -> None:
    await with_topic(r)
    await r.prepare(Key.OFFSET_COMMIT, 8, **commit_values("g"))
    names = ("g", (await with_member(r))["group_id"], "h", "")
    await r.record_all(groups=names, groups_names=names, include_authorized_operations=True)


def consumer_values(r: Recorder, **values: Any) -> dict[str, Any]:
    """Return the fields with which a member joins.

    Its topic does not exist, because the ids of topics depend on Raft's entries.
    """
    own = {"group_id": f"c{r.version}", "member_id": "a", "member_epoch": 0}
    wishes = {"rebalance_timeout": SECOND, "subscribed_topic_names": ("no",)}
    return own | wishes | {"topic_partitions": ()} | values


@scenario("ConsumerGroupHeartbeat")
async def consumer_group_heartbeat(r: Recorder) -> None:
    await r.record_all(**consumer_values(r))
    await r.record(**consumer_values(r, server_assignor="x"))
    await r.record(**consumer_values(r, member_id="", subscribed_topic_regex="("))
    for epoch in (9, -1, 1):
        await r.record(**consumer_values(r, member_epoch=epoch))


@scenario("ConsumerGroupDescribe")
async def consumer_group_describe(r: Recorder) -> None:
    values = consumer_values(r, subscribed_topic_regex="x.*", instance_id="one", rack_id="r")
    await r.prepare(Key.CONSUMER_GROUP_HEARTBEAT, 1, **values)
    names = (values["group_id"], (await with_member(r))["group_id"], "h", "")
    await r.record_all(group_ids=names, include_authorized_operations=False)


async def with_worker(r: Recorder, epoch: int = 0) -> dict[str, Any]:
    """Let a member join a share group that reads t from its start, or leave it."""
    own = {"group_id": f"s{r.version}", "member_id": "a"}
    if not epoch:
        await with_topic(r)
        await r.log.queue_admin.configure(own["group_id"], {"share.auto.offset.reset": "earliest"})
    values = own | {"member_epoch": epoch, "subscribed_topic_names": ("t",)}
    await r.prepare(Key.SHARE_GROUP_HEARTBEAT, 1, **values)
    return values


@scenario("ShareGroupHeartbeat")
async def share_group_heartbeat(r: Recorder) -> None:
    values = await with_worker(r)
    await r.record_all(**values)
    for epoch in (9, -1, 1):
        await r.record(**values | {"member_epoch": epoch})


@scenario("ShareFetch", "ShareAcknowledge")
async def share_fetch(r: Recorder) -> None:
    own = await with_worker(r) | {"max_wait": timedelta(), "forgotten_topics_data": ()}
    own |= dict.fromkeys(("min_bytes", "max_records", "batch_size"), 1)

    def fields(epoch: int) -> dict[str, Any]:
        batch = {"first_offset": 0, "last_offset": 0, "acknowledge_types": (1,)}
        partition = {"partition_index": 0, "acknowledgement_batches": [batch] if epoch else []}
        return own | {
            "share_session_epoch": epoch,
            "topics": [{"name": "t", "partitions": [partition]}],
        }

    for client in (DENIED, FOLLOWER, LEADER):
        connection = await r.ports[client].connect()
        await connection.call(request(Key.SHARE_FETCH, 1, fields(0), 1, r.uuid_of))
        for epoch in (1, 2, 9):
            await r.record(client, **fields(epoch))


@scenario("ShareGroupDescribe")
async def share_group_describe(r: Recorder) -> None:
    names = (await with_worker(r))["group_id"], "h", ""
    await r.record_all(group_ids=names, include_authorized_operations=False)


@scenario("DescribeShareGroupOffsets", "AlterShareGroupOffsets", "DeleteShareGroupOffsets")
async def share_group_offsets(r: Recorder) -> None:
    is_altering = r.key == Key.ALTER_SHARE_GROUP_OFFSETS
    partitions = [{"partition_index": n, "start_offset": 1} if is_altering else n for n in (0, 7)]
    topics = [{"topic_name": name, "partitions": partitions} for name in NAMES]
    for epoch in (0, -1):
        values = await with_worker(r, epoch) | {"topics": topics}
        await r.record_all(**values, groups=[values])


@scenario("StreamsGroupHeartbeat")
async def missing_groups(r: Recorder) -> None:
    await r.record_all(**sample(load_request_schema(r.key, r.version)))


# --- Logins, users and access control lists ---


def password_of(name: str, mechanism: int = 1, iterations: int = 4096) -> dict[str, Any]:
    password = salted("secret", Mechanism(1), b"salt" * 4, 4096)
    values = {"salt": b"salt" * 4, "salted_password": password}
    return {"name": name, "mechanism": mechanism, "iterations": iterations, **values}


async def with_user(r: Recorder) -> None:
    upsertions = [password_of("alice")]
    await r.prepare(Key.ALTER_USER_SCRAM_CREDENTIALS, 0, deletions=(), upsertions=upsertions)


@scenario("SaslHandshake")
async def sasl_handshake(r: Recorder) -> None:
    for mechanism in ("PLAIN", "GSSAPI"):
        await r.record(mechanism=mechanism)


@scenario("SaslAuthenticate")
async def sasl_authenticate(r: Recorder) -> None:
    await with_user(r)
    await r.record(auth_bytes=b"before the handshake")
    for mechanism, message in (
        ("PLAIN", b"\0alice\0secret"),
        ("PLAIN", b"\0alice\0wrong"),
        ("SCRAM-SHA-256", b"n,,n=alice,r=nonce"),
    ):
        connection = await r.ports[LEADER].connect()
        await connection.call(request(Key.SASL_HANDSHAKE, 1, {"mechanism": mechanism}))
        await r.record_bytes(request(r.key, r.version, {"auth_bytes": message}), LEADER, connection)


@scenario("AddPartitionsToTxn", "AddOffsetsToTxn", "TxnOffsetCommit", "EndTxn")
async def transaction(r: Recorder) -> None:
    await with_topic(r)
    opened = await r.prepare(
        Key.INIT_PRODUCER_ID, 4, transactional_id="x", transaction_timeout=60 * SECOND
    )
    r.masked = [opened.producer_id.to_bytes(8)]

    def fields(topic: str = "t", **changes: Any) -> dict[str, Any]:
        own = {
            "transactional_id": "x",
            "producer_id": opened.producer_id,
            "producer_epoch": opened.producer_epoch,
            **changes,
        }
        offset = {"partition_index": 0, "committed_offset": 1, "committed_metadata": None}
        return {
            **own,
            **{f"v3_and_below_{name}": value for name, value in own.items()},
            "v3_and_below_topics": [{"name": topic, "partitions": (0, 1)}],
            "topics": [{"name": topic, "partitions": [offset]}],
            "group_id": "g",
            "committed": True,
        }

    await r.record(**fields())
    await r.prepare(Key.ADD_OFFSETS_TO_TXN, 4, **fields())
    await r.record_all(**fields())
    await r.record(**fields("no"))
    await r.record(**fields(producer_epoch=99))
    await r.record(**fields(transactional_id="no"))


@scenario("DescribeUserScramCredentials")
async def describe_users(r: Recorder) -> None:
    await with_user(r)
    await r.record_all(users=None)
    await r.record(users=[{"name": "alice"}, {"name": "bob"}])


@scenario("AlterUserScramCredentials")
async def alter_users(r: Recorder) -> None:
    upsertions = [password_of("a"), password_of("b", 9), password_of("c", 1, 5), password_of("d")]
    deletions = [{"name": each, "mechanism": 1} for each in ("d", "e")]
    await r.record_all(deletions=deletions, upsertions=upsertions)


def acl(name: str, operation: int, **values: Any) -> dict[str, Any]:
    """Return an ACL that allows alice an operation on a topic."""
    usual = {"resource_type": 2, "resource_pattern_type": 3, "host": "*", "permission_type": 3}
    return (
        usual | {"resource_name": name, "principal": "User:alice", "operation": operation} | values
    )


def acl_filter(name: str | None, operation: int = 1) -> dict[str, Any]:
    wanted = {"resource_type_filter": 1, "pattern_type_filter": 1, "permission_type": 1}
    wanted |= dict.fromkeys(("principal_filter", "host_filter"))
    return wanted | {"resource_name_filter": name, "operation": operation}


async def with_acls(r: Recorder) -> None:
    """Let the anonymous client administer the cluster, and give alice some permissions."""
    rules = [("*", "*", "*"), ("alice", "t", "produce"), ("alice", "u", "administer")]
    await r.log.policy.change([Permission(*each) for each in rules], ())


@scenario("DescribeAcls")
async def describe_acls(r: Recorder) -> None:
    await with_acls(r)
    await r.record_all(**acl_filter(None))
    await r.record(**acl_filter("t"))


@scenario("CreateAcls")
async def create_acls(r: Recorder) -> None:
    await with_acls(r)
    refused = [acl("t", 3, host="h"), acl("t", 3, permission_type=2), acl("t", 7)]
    await r.record_all(creations=[acl("t", 3), *refused])


@scenario("DeleteAcls")
async def delete_acls(r: Recorder) -> None:
    await with_acls(r)
    await r.record_all(filters=[acl_filter("t"), acl_filter("u", 7), acl_filter("no")])


@scenario("ListTransactions", "DescribeTransactions", "DescribeProducers")
async def transaction_tools(r: Recorder) -> None:
    await with_topic(r)
    topics = [{"name": name, "partition_indexes": (0, 7)} for name in ("t", "no")]
    filters = {"state_filters": ("Ongoing", "no"), "producer_id_filters": ()}
    await r.record_all(transactional_ids=("no",), topics=topics, **filters)
