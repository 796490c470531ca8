"""Unmodified Kafka admin clients run all their topic operations against three real nodes."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    OffsetSpec,
)
from kafka.admin import ConfigResource as PythonResource
from kafka.admin import ConfigResourceType, KafkaAdminClient
from kafka.admin import NewTopic as PythonTopic
from kafka.admin import OffsetSpec as PythonOffset
from kafka.structs import TopicPartition as PythonPartition

from tests.support.kafka_clients import TIMEOUT_S, confluent_write
from tests.support.process_cluster import ProcessCluster
from tests.system.kafka_tools import needs_java, tool

# One config that a tool sets to the cluster's default, and others.
SETTINGS = {"cleanup.policy": "delete", "retention.ms": "604800000"}


@pytest.fixture(scope="module", autouse=True)
def address(shared_cluster: ProcessCluster) -> str:
    """Return the Kafka addresses of the shared cluster, whose nodes have not started yet."""
    return shared_cluster.serve_kafka()


async def test_python_clients_administer_topics(running_cluster: ProcessCluster) -> None:
    await running_cluster.leader()
    # Ask each node, including the leader.
    for node in running_cluster:
        await asyncio.to_thread(by_librdkafka, node.kafka_address, f"c-{node.node_id}")
        await asyncio.to_thread(by_kafka_python, node.kafka_address, f"p-{node.node_id}")


def by_librdkafka(address: str, topic: str) -> None:
    admin = AdminClient({"bootstrap.servers": address})

    def done(futures: dict[Any, Any]) -> Any:
        (future,) = futures.values()
        return future.result(TIMEOUT_S)

    def explicit() -> dict[str, str]:
        """Return the explicitly set configs."""
        found = done(admin.describe_configs([ConfigResource("topic", topic)]))
        return {name: entry.value for name, entry in found.items() if entry.source == 1}

    done(admin.create_topics([NewTopic(topic, 1, 3, config=SETTINGS)]))
    assert explicit() == SETTINGS
    size = ConfigEntry("segment.bytes", "1048576", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource("topic", topic, incremental_configs=[size])
    done(admin.incremental_alter_configs([resource]))
    assert explicit() == SETTINGS | {"segment.bytes": "1048576"}
    assert list(confluent_write(address, topic, [b"a", b"b", b"c"], "none")) == [0, 1, 2]
    first = TopicPartition(topic, 0)
    latest = done(admin.list_offsets({first: OffsetSpec.max_timestamp()}))
    assert latest.offset in (0, 1, 2)
    assert done(admin.delete_records([TopicPartition(topic, 0, 2)])).low_watermark == 2
    assert done(admin.list_offsets({first: OffsetSpec.earliest()})).offset == 2
    done(admin.delete_topics([topic]))


def by_kafka_python(address: str, topic: str) -> None:
    admin = KafkaAdminClient(bootstrap_servers=address)

    def resource(**configs: str | None) -> PythonResource:
        named = {name.replace("_", "."): value for name, value in configs.items()}
        return PythonResource(ConfigResourceType.TOPIC, topic, configs=named or None)

    def explicit() -> dict[str, str]:
        found = admin.describe_configs([resource()])["topic"][topic]
        return {name: entry["value"] for name, entry in found.items()}

    admin.create_topics([PythonTopic(topic, 1, 3, topic_configs=SETTINGS)])
    assert explicit() == SETTINGS
    refused = admin.alter_configs([resource(message_timestamp_type="WallTime")])
    assert "is CreateTime or LogAppendTime" in refused["topic"][topic]
    # Use the legacy request, which lists every config to set.
    admin.alter_configs([resource(retention_bytes="1000")], incremental=False)
    assert explicit() == SETTINGS | {"retention.bytes": "1000"}
    admin.create_partitions({topic: 3})
    (described,) = admin.describe_topic_partitions([topic])["topics"]
    assert len(described["partitions"]) == 3
    partition = PythonPartition(topic, 2)
    offsets = admin.list_partition_offsets({partition: PythonOffset.MAX_TIMESTAMP})
    assert offsets[partition].offset == -1
    sizes = [
        each["partitions"]
        for node in admin.describe_log_dirs()
        for each in node["log_dirs"][0]["topics"]
        if each["name"] == topic
    ]
    assert [len(each) for each in sizes] == [3, 3, 3]
    assert admin.list_partition_reassignments() == {}
    assert topic in admin.list_config_resources()["topic"]
    admin.delete_topics([topic])
    admin.close()


@pytest.mark.full
@needs_java
async def test_kafka_tools_administer_topics(
    address: str, running_cluster: ProcessCluster, tmp_path: Path
) -> None:
    await running_cluster.leader()
    to = ("--bootstrap-server", address)
    topic = ("--topic", "orders")
    entity = ("--entity-type", "topics", "--entity-name", "orders")

    async def run(name: str, *arguments: str) -> str:
        return (await asyncio.to_thread(tool, name, *to, *arguments)).decode()

    wanted = [part for each in SETTINGS.items() for part in ("--config", "=".join(each))]
    await run("TopicCommand", "--create", *topic, "--partitions", "1", *wanted)
    changes = ("--add-config", "max.message.bytes=2000000", "--delete-config", "cleanup.policy")
    await run("ConfigCommand", *entity, "--alter", *changes)
    written = await asyncio.to_thread(confluent_write, address, "orders", [b"a", b"b"], "none")
    assert list(written) == [0, 1]
    # Run them concurrently, because each takes a second to start.
    described, offsets, directories, quorum = await asyncio.gather(
        run("TopicCommand", "--describe", *topic),
        run("GetOffsetShell", *topic, "--time", "max-timestamp"),
        run("LogDirsCommand", "--describe"),
        run("MetadataQuorumCommand", "describe", "--replication"),
    )
    roles = sorted(line.split()[-1] for line in quorum.splitlines()[1:])
    assert roles == ["Follower", "Follower", "Leader"]
    # Java prints them in the order of a hash table.
    configs = described.partition("Configs: ")[2].split()[0].split(",")
    assert sorted(configs) == ["max.message.bytes=2000000", "retention.ms=604800000"]
    assert offsets.startswith("orders:0:")
    sizes = json.loads(directories.splitlines()[-1])
    assert [each["broker"] for each in sizes["brokers"]] == [1, 2, 3]
    partitions = [{"topic": "orders", "partition": 0, "offset": 1}]
    file = tmp_path / "records.json"
    file.write_text(json.dumps({"version": 1, "partitions": partitions}))
    deleted = await run("DeleteRecordsCommand", "--offset-json-file", str(file))
    assert "low_watermark: 1" in deleted
    partitions = [{"topic": "orders", "partition": 0, "replicas": [3, 2]}]
    file.write_text(json.dumps({"version": 1, "partitions": partitions}))
    moving = ("--execute", "--reassignment-json-file", str(file))
    assert "Successfully started" in await run("reassign.ReassignPartitionsCommand", *moving)
    electing = ("--election-type", "preferred", *topic, "--partition", "0")
    described, elected = await asyncio.gather(
        run("TopicCommand", "--describe", *topic), run("LeaderElectionCommand", *electing)
    )
    assert "ReplicationFactor: 2" in described
    assert "Valid replica already elected" in elected
