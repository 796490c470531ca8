"""kio parses every version of every response, and the content matches the request."""

from datetime import timedelta
from typing import Any

import pytest

from distlog.cluster.reads.status import KEEP_ALL, SegmentLimits
from distlog.records.block import Block
from distlog.server.kafka.table import APIS
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.settings import SettingsChange
from distlog.state.tables import TERM_JUMP
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values, produce_values
from tests.support.kafka_server import Serving, serve
from tests.support.partitions import partition_named
from tests.support.running import run_by
from tests.unit.server.kafka.requests import new_topic, versions_of

SECOND = timedelta(seconds=1)
TIMEOUT = {"timeout": SECOND}
BATCH = kafka_batch([b"a", b"b"])


@pytest.mark.parametrize("version", range(3, 13))
@run_by(serve)
async def test_produce(server: Serving, *, version: int) -> None:
    client = await server.connect()
    values = produce_values({"default": {0: BATCH, 7: BATCH}, "no such": {0: BATCH}})
    answer = await client.call(Key.PRODUCE, version, values)
    good, missing = answer.responses[0].partition_responses
    assert (good.index, good.error_code, good.base_offset) == (0, Code.NONE, 0)
    assert (missing.index, missing.error_code) == (7, Code.UNKNOWN_TOPIC_OR_PARTITION)
    (invalid,) = answer.responses[1].partition_responses
    assert invalid.error_code == Code.INVALID_TOPIC
    if version >= 8:
        assert good.error_message is None
        assert "characters" in invalid.error_message


@versions_of(Key.FETCH)
@run_by(serve)
async def test_fetch(server: Serving, *, version: int) -> None:
    client = await server.connect()
    await client.produce("default", BATCH)
    values = fetch_values({"default": {0: 1, 7: 0}, "missing": {0: 0}})
    answer = await client.call(Key.FETCH, version, values)
    (default, other) = answer.responses
    good, missing = default.partitions
    assert (good.partition_index, good.error_code, good.high_watermark) == (0, Code.NONE, 2)
    # The whole batch is returned, although it begins before the requested offset.
    assert good.records == BATCH[:12] + b"\0\0\0\1" + BATCH[16:]
    assert not good.aborted_transactions
    assert missing.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
    unknown = Code.UNKNOWN_TOPIC_ID if version >= 13 else Code.UNKNOWN_TOPIC_OR_PARTITION
    assert other.partitions[0].error_code == unknown


@versions_of(Key.LIST_OFFSETS)
@run_by(serve)
async def test_list_offsets(server: Serving, *, version: int) -> None:
    client = await server.connect()
    batch = kafka_batch([b"a", b"b", b"c"], [1000, 2000, 3000])
    times = {0: -1, 1: -2, 2: 1500, 3: 9999}
    if version >= 7:
        # The special timestamps: the latest record, the local start, and tiered storage.
        times |= {4: -3, 5: -4, 6: -5, 7: -6}
    await server.node.log.admin.add_partitions("default", len(times))
    await client.call(Key.PRODUCE, 9, produce_values({"default": dict.fromkeys(times, batch)}))
    asked = [{"partition_index": each, "timestamp": at} for each, at in times.items()]
    values = {
        "replica_id": -1,
        "isolation_level": 0,
        "topics": [{"name": "default", "partitions": asked}],
        **TIMEOUT,
    }
    answer = await client.call(Key.LIST_OFFSETS, version, values)
    found = {each.partition_index: each for each in answer.topics[0].partitions}
    assert {each.error_code for each in found.values()} == {Code.NONE}
    offsets = {each: (found[each].timestamp, found[each].offset) for each in found}
    expected = {0: (-1, 3), 1: (-1, 0), 2: (2000, 1), 3: (-1, -1)}
    if version >= 7:
        expected |= {4: (3000, 2), 5: (-1, 0), 6: (-1, -1), 7: (-1, -1)}
    assert offsets == expected


@versions_of(Key.METADATA)
@run_by(serve)
async def test_metadata(server: Serving, *, version: int) -> None:
    await server.node.create("orders")
    await server.node.log.admin.add_partitions("orders", 3)
    server.node.raft.term = 3
    client = await server.connect()
    names = [{"name": "orders", "topic_id": None}, {"name": "a b", "topic_id": None}]
    values = {
        "topics": names,
        "allow_auto_topic_creation": False,
        "include_cluster_authorized_operations": False,
        "include_topic_authorized_operations": False,
    }
    answer = await client.call(Key.METADATA, version, values)
    (broker,) = answer.brokers
    assert (broker.node_id, broker.host, broker.port) == (1, "127.0.0.1", server.port)
    orders, invalid = answer.topics
    assert (orders.name, orders.error_code) == ("orders", Code.NONE)
    assert [each.partition_index for each in orders.partitions] == [0, 1, 2]
    assert {each.leader_id for each in orders.partitions} == {1}
    assert orders.partitions[2].replica_nodes == (1,)
    assert (invalid.name, invalid.error_code) == ("a b", Code.INVALID_TOPIC)
    if version >= 7:
        assert orders.partitions[0].leader_epoch == 3
    # All topics.
    everything = {**values, "topics": () if version == 0 else None}
    answer = await client.call(Key.METADATA, version, everything)
    assert [topic.name for topic in answer.topics] == ["default", "orders"]


@versions_of(Key.API_VERSIONS)
@run_by(serve)
async def test_api_versions(server: Serving, *, version: int) -> None:
    client = await server.connect()
    software = {"client_software_name": "test", "client_software_version": "1"}
    answer = await client.call(Key.API_VERSIONS, version, software)
    assert answer.error_code == Code.NONE
    announced = {each.api_key: (each.min_version, each.max_version) for each in answer.api_keys}
    assert announced == {key: (api.first, api.last) for key, api in APIS.items()}


@versions_of(Key.INIT_PRODUCER_ID)
@run_by(serve)
async def test_init_producer_id(server: Serving, *, version: int) -> None:
    client = await server.connect()
    values = {"transactional_id": None, "transaction_timeout": SECOND}
    answers = [await client.call(Key.INIT_PRODUCER_ID, version, values) for _ in range(2)]
    assert [each.error_code for each in answers] == [Code.NONE, Code.NONE]
    assert answers[0].producer_id != answers[1].producer_id
    assert answers[0].producer_epoch == 0
    values["transactional_id"] = "t"
    first, second = [await client.call(Key.INIT_PRODUCER_ID, version, values) for _ in range(2)]
    assert first.producer_id == second.producer_id
    assert (first.producer_epoch, second.producer_epoch) == (0, 1)


@versions_of(Key.OFFSET_FOR_LEADER_EPOCH)
@run_by(serve)
async def test_offset_for_leader_epoch(server: Serving, *, version: int) -> None:
    client = await server.connect()
    await client.produce("default", BATCH)
    server.node.raft.term = 3
    asked = [{"partition": n, "leader_epoch": epoch} for n, epoch in ((0, 0), (0, 5), (9, 5))]
    values = {"replica_id": -1, "topics": [{"topic": "default", "partitions": asked}]}
    answer = await client.call(Key.OFFSET_FOR_LEADER_EPOCH, version, values)
    early, late, missing = answer.topics[0].partitions
    # The records are of term 1, and the cluster is in term 3.  No epoch rewinds a consumer.
    assert (early.error_code, early.leader_epoch, early.end_offset) == (Code.NONE, 0, 2)
    assert (late.error_code, late.leader_epoch, late.end_offset) == (Code.NONE, 3, 2)
    assert missing.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION


@run_by(serve)
async def test_epoch_of_an_earlier_history_has_its_real_end(server: Serving) -> None:
    client = await server.connect()
    term = 1 + TERM_JUMP
    await client.produce("default", BATCH)
    log = server.node.state.partition_by_name(partition_named("default")).log
    log.append(Block.from_kafka(BATCH), timestamp_ms=1 << 41, raft_index=9, term=term)
    server.node.raft.term = term + 1
    asked = [{"partition": 0, "leader_epoch": epoch} for epoch in (1, 7, 0, term)]
    values = {"replica_id": -1, "topics": [{"topic": "default", "partitions": asked}]}
    answer = await client.call(Key.OFFSET_FOR_LEADER_EPOCH, 4, values)
    assert [each.end_offset for each in answer.topics[0].partitions] == [2, 2, 4, 4]


@versions_of(Key.DESCRIBE_CLUSTER)
@run_by(serve)
async def test_describe_cluster(server: Serving, *, version: int) -> None:
    client = await server.connect()
    values = {"include_cluster_authorized_operations": False, "include_fenced_brokers": False}
    answer = await client.call(Key.DESCRIBE_CLUSTER, version, values)
    assert (answer.error_code, answer.cluster_id) == (Code.NONE, server.node.log.cluster_id)
    assert answer.controller_id == 1
    assert [(each.broker_id, each.port) for each in answer.brokers] == [(1, server.port)]


@versions_of(Key.CREATE_TOPICS)
@run_by(serve)
async def test_create_topics(server: Serving, *, version: int) -> None:
    client = await server.connect()
    settings = [{"name": "retention.ms", "value": "1000"}]
    values = {
        "topics": [new_topic("orders", 3, configs=settings), new_topic("default")],
        "timeout": SECOND,
    }
    answer = await client.call(Key.CREATE_TOPICS, version, values)
    created, present = answer.topics
    assert (created.name, created.error_code) == ("orders", Code.NONE)
    assert server.node.log.reads.topic("orders").partition_count == 3
    assert server.node.log.reads.topic("orders").retention.age_ms == 1000
    assert present.error_code == Code.TOPIC_ALREADY_EXISTS
    assert "exists" in present.error_message
    if version >= 5:
        assert (created.num_partitions, created.replication_factor) == (3, 1)


@versions_of(Key.CREATE_PARTITIONS)
@run_by(serve)
async def test_create_partitions(server: Serving, *, version: int) -> None:
    client = await server.connect()
    results = []
    for name, count in (("default", 4), ("default", 2), ("missing", 2)):
        topics = [{"name": name, "count": count, "assignments": None}]
        values = {"topics": topics, "timeout": SECOND, "validate_only": False}
        results += (await client.call(Key.CREATE_PARTITIONS, version, values)).results
    assert [each.error_code for each in results] == [
        Code.NONE,
        Code.INVALID_PARTITIONS,
        Code.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    assert server.node.log.reads.partition_count("default") == 4


@versions_of(Key.DELETE_TOPICS)
@run_by(serve)
async def test_delete_topics(server: Serving, *, version: int) -> None:
    await server.node.create("orders")
    client = await server.connect()
    names = ["orders", "missing"]
    values = {
        "topic_names": names,
        "topics": [{"name": name, "topic_id": None} for name in names],
        "timeout": SECOND,
    }
    answer = await client.call(Key.DELETE_TOPICS, version, values)
    codes = [Code.NONE, Code.UNKNOWN_TOPIC_OR_PARTITION]
    assert [each.error_code for each in answer.responses] == codes
    assert "orders" not in server.node.topic_names


@versions_of(Key.DELETE_RECORDS)
@run_by(serve)
async def test_delete_records(server: Serving, *, version: int) -> None:
    client = await server.connect()
    await client.produce("default", kafka_batch([b"a", b"b", b"c"]))
    offsets = {0: 2, 7: 0}
    asked = [{"partition_index": each, "offset": at} for each, at in offsets.items()]
    topics = [{"name": "default", "partitions": asked}]
    answer = await client.call(Key.DELETE_RECORDS, version, {"topics": topics, **TIMEOUT})
    good, missing = answer.topics[0].partitions
    assert (good.partition_index, good.error_code, good.low_watermark) == (0, Code.NONE, 2)
    assert missing.error_code == Code.UNKNOWN_TOPIC_OR_PARTITION
    # -1 means the end.  An offset beyond the end is out of range.
    for offset, expected in ((4, (Code.OFFSET_OUT_OF_RANGE, -1)), (-1, (Code.NONE, 3))):
        asked[:] = [{"partition_index": 0, "offset": offset}]
        answer = await client.call(Key.DELETE_RECORDS, version, {"topics": topics, **TIMEOUT})
        (found,) = answer.topics[0].partitions
        assert (found.error_code, found.low_watermark) == expected


@pytest.mark.parametrize(
    ("policy", "code", "start_offset"),
    [("compact", Code.POLICY_VIOLATION, 0), ("compact,delete", Code.NONE, 1)],
)
@run_by(serve)
async def test_delete_records_obeys_the_cleanup_policy(
    server: Serving, *, policy: str, code: Code, start_offset: int
) -> None:
    client = await server.connect()
    await client.produce("default", BATCH)
    change = SettingsChange(configs=(("cleanup.policy", policy),))
    await server.node.log.admin.change_settings("default", change)
    topics = [{"name": "default", "partitions": [{"partition_index": 0, "offset": 1}]}]
    answer = await client.call(Key.DELETE_RECORDS, 2, {"topics": topics, **TIMEOUT})
    assert answer.topics[0].partitions[0].error_code == code
    assert server.node.log.reads.extent(partition_named("default")).start_offset == start_offset


@run_by(serve)
async def test_describe_topic_partitions(server: Serving) -> None:
    await server.node.log.admin.create_topic("orders", SegmentLimits(), KEEP_ALL, 3)
    server.node.raft.term = 3
    client = await server.connect()

    async def describe(*names: str, **values: Any) -> Any:
        asked = {"topics": [{"name": name} for name in names], "cursor": None, **values}
        return await client.call(Key.DESCRIBE_TOPIC_PARTITIONS, 0, asked)

    answer = await describe("orders", "missing")
    missing, orders = answer.topics
    assert (missing.name, missing.error_code) == ("missing", Code.UNKNOWN_TOPIC_OR_PARTITION)
    assert [each.partition_index for each in orders.partitions] == [0, 1, 2]
    last = orders.partitions[2]
    assert (last.leader_id, last.leader_epoch, last.isr_nodes) == (1, 3, (1,))
    assert last.eligible_leader_replicas == last.last_known_elr == ()
    assert answer.next_cursor is None
    # Without names: all topics, in pages.
    pages = []
    cursor = None
    while cursor is not None or not pages:
        answer = await describe(response_partition_limit=2, cursor=cursor)
        pages.append([(each.name, len(each.partitions)) for each in answer.topics])
        following = answer.next_cursor
        cursor = following and {
            "topic_name": following.topic_name,
            "partition_index": following.partition_index,
        }
    assert pages == [[("default", 1), ("orders", 1)], [("orders", 2)]]


@versions_of(Key.DESCRIBE_LOG_DIRS)
def test_describe_log_dirs(version: int) -> None:
    async def body(server: Serving) -> None:
        await server.node.log.admin.create_topic("orders", SegmentLimits(), KEEP_ALL, 3)
        await server.node.append(b"0123456789", topic="orders")
        await server.node.append(b"0123456789", b"", topic="orders:2")
        client = await server.connect()

        async def sizes(topics: Any) -> dict[str, dict[int, int]]:
            answer = await client.call(Key.DESCRIBE_LOG_DIRS, version, {"topics": topics})
            (found,) = answer.results
            assert (found.error_code, found.log_dir) == (Code.NONE, "/data")
            if version >= 4:
                assert (found.total_bytes, found.usable_bytes) == (-1, 1 << 40)
            return {
                topic.name: {each.partition_index: each.partition_size for each in topic.partitions}
                for topic in found.topics
            }

        assert await sizes(None) == {"default": {0: 0}, "orders": {0: 18, 1: 0, 2: 26}}
        wanted = [{"topic": "orders", "partitions": (2, 9)}, {"topic": "no", "partitions": (0,)}]
        assert await sizes(wanted) == {"orders": {2: 26}}

    serve(body, directory="/data", disk_free_size=lambda: 1 << 40)


@pytest.mark.parametrize(
    ("key", "version", "values", "empty"),
    [
        (Key.LIST_PARTITION_REASSIGNMENTS, 0, {"topics": None, **TIMEOUT}, "topics"),
        (Key.LIST_CONFIG_RESOURCES, 0, {}, "config_resources"),
        (Key.LIST_CONFIG_RESOURCES, 1, {"resource_types": (32,)}, "config_resources"),
    ],
)
@run_by(serve)
async def test_unsupported_features_give_empty_responses(
    server: Serving, *, key: int, version: int, values: dict[str, Any], empty: str
) -> None:
    client = await server.connect()
    answer = await client.call(key, version, values)
    assert (answer.error_code, getattr(answer, empty)) == (Code.NONE, ())


@run_by(serve)
async def test_topics_and_nodes_have_settings(server: Serving) -> None:
    client = await server.connect()
    answer = await client.call(Key.LIST_CONFIG_RESOURCES, 1, {"resource_types": ()})
    found = [(each.resource_name, each.resource_type) for each in answer.config_resources]
    assert found == [("default", 2), ("1", 4)]
