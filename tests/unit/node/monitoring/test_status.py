"""/status shows everything that a node knows about itself and the others."""

import logging

from distlog import __version__
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from distlog.storage.segment_files import SegmentLimits
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.steady_cluster import (
    append,
)
from tests.unit.node.monitoring.nodes import Monitored, monitored


@run_by(monitored)
async def test_any_node_shows_cluster_and_own_state(
    cluster: SimulatedCluster, nodes: dict[str, Monitored]
) -> None:
    await append(cluster, 100, 200)
    await cluster.loop.until(lambda: all(node.readyz()[0] == 200 for node in nodes.values()))
    uptime_s = {name: node.status()["uptime_s"] for name, node in nodes.items()}
    await cluster.loop.pass_time(2.0)
    (leader,) = [node for node in nodes.values() if node.machine.log.is_leader]
    for name, node in nodes.items():
        leads = node is leader
        node.log.emit(
            logging.LogRecord("distlog.x", logging.WARNING, "p", 1, f"of {name}", (), None)
        )
        shown = node.status()
        assert shown["node_id"] == name
        assert shown["version"] == __version__
        assert shown["role"] == ("leader" if leads else "follower")
        assert shown["state"] == ("leading" if leads else "following")
        assert (shown["ready"], shown["problem"]) == (True, "")
        assert shown["leader_id"] == leader.name
        assert shown["uptime_s"] >= uptime_s[name] + 2.0
        # The leader knows each node's lag.
        assert {each["node_id"]: each["lag"] for each in shown["members"]} == dict.fromkeys(
            nodes, 0 if leads else None
        )
        assert [each["node_id"] for each in shown["members"] if each["is_leader"]] == [leader.name]
        (topic,) = shown["topics"]
        assert (topic["name"], topic["start_offset"], topic["high_watermark"]) == (
            *("default", 0, 2),
        )
        assert topic["size"] > 0
        assert (shown["is_storage_full"], shown["disk_free"] > 0) == (False, True)
        assert [(each["level"], each["text"]) for each in shown["last_problems"]] == [
            ("warning", f"of {name}")
        ]


@run_by(monitored)
async def test_status_and_metrics_add_up_partitions(
    cluster: SimulatedCluster, nodes: dict[str, Monitored]
) -> None:
    (leader,) = [node for node in nodes.values() if node.machine.log.is_leader]
    log = leader.machine.log
    await log.admin.create_topic("jobs", SegmentLimits(), partition_count=3)
    for number in 1, 2:
        await log.writes.propose_append(
            TopicPartition("jobs", number), Block.from_records([b"x"] * 3)
        )
    await log.admin.trim_topic(TopicPartition("jobs", 2), 1)
    _, jobs = leader.status()["topics"]
    assert (jobs["start_offset"], jobs["high_watermark"], jobs["partition_count"]) == (1, 6, 3)
    assert jobs["last_timestamp_ms"] == log.reads.topic("jobs").partitions[2].last_timestamp_ms > 0
    for key in "start_offset", "high_watermark":
        assert leader.value(f"distlog_topic_{key}", topic="jobs") == jobs[key]
    assert leader.value("distlog_topic_size_bytes", topic="jobs") == jobs["size"] > 0
    assert leader.value("distlog_topic_records", topic="jobs") == 5
