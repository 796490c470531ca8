"""The metrics: their list, their names, and their help texts."""

import asyncio
import re
from typing import Any

import pytest

from distlog.base.histogram import Histogram
from distlog.cluster.groups.group_offsets import NewOffset
from distlog.node.monitoring.collector import (
    GROUP_REFRESH_COUNT,
    OTHERS,
    REFRESH_COUNT,
    TOPIC_COUNT_MAX,
    GroupTotals,
    MetricSamples,
    QueueTotals,
    TopicTotals,
)
from distlog.node.monitoring.labels import LABEL_COUNT_MAX
from distlog.node.monitoring.metrics import COUNTER, GAUGE, HISTOGRAM, METRICS, Metric
from distlog.records.block import Block
from distlog.server.grpc.handling.calls import CallStats
from distlog.storage.segment_files import SegmentLimits
from docs.generate.metrics_page import PAGE, written
from tests.support.one_node import OneNode, on_node
from tests.support.partitions import DEFAULT, partition_named
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.steady_cluster import (
    append,
)
from tests.unit.node.monitoring.nodes import Monitored, monitored

# Metrics that a node on virtual time lacks: it has no process, certificate or authorizer, and
# exports no spans.  The Kafka tests cover the Kafka port's metrics.
DEFENCES = {
    "distlog_certificate_expiry_timestamp_seconds",
    "distlog_certificate_authority_expiry_timestamp_seconds",
    "distlog_certificate_renewals_total",
    "distlog_tls_handshakes_total",
    "distlog_tls_handshake_failures_total",
    "distlog_authorization_decisions_total",
    "distlog_audit_lines_total",
    "distlog_logins_total",
    "distlog_oidc_keys",
    "distlog_oidc_key_fetches_total",
}
ELSEWHERE = (
    DEFENCES
    | {"distlog_mirror_synced_timestamp_seconds", "distlog_group_mirrored_lag_records"}
    | {"distlog_group_stalled_seconds", "distlog_group_lost_records"}
    | {"distlog_group_loss_age_seconds", "distlog_certificate_warning_timestamp_seconds"}
    | {name for name in METRICS if name.startswith(("distlog_shard_", "distlog_move_"))}
    | {
        name
        for name in METRICS
        if name.startswith(
            ("distlog_process_", "distlog_spans", "distlog_kafka_", "distlog_client_")
        )
        # The Kafka producer table exists even without the Kafka port.
        and not name.startswith("distlog_kafka_producer_")
    }
    | {"distlog_journal_disk_free_bytes", "distlog_journal_reserve_bytes"}
)  # With --journal-dir.
UNITS = {"seconds", "bytes"}
OTHER_UNITS = re.compile(r"_(ms|us|milliseconds|minutes|kb|kib|mib|gib|percent)(_|$)")


def test_page_is_generated_from_table() -> None:
    assert PAGE.read_text("utf-8") == written(), "if the change is meant: make metrics"


@pytest.mark.parametrize("metric", METRICS.values(), ids=list(METRICS))
def test_metrics_follow_naming_and_have_help(metric: Metric) -> None:
    assert re.fullmatch(r"distlog_[a-z0-9]+(_[a-z0-9]+)*", metric.name)
    assert metric.kind in (COUNTER, GAUGE, HISTOGRAM)
    assert metric.name.endswith("_total") == (metric.kind == COUNTER)
    assert not OTHER_UNITS.search(metric.name)
    assert metric.help.endswith(".")
    assert len(metric.help) > 10


def bases(samples: dict[str, list[object]]) -> set[str]:
    """Return the names of the metrics that these samples belong to."""
    return {
        name if name in METRICS else re.sub(r"_(bucket|sum|count)$", "", name) for name in samples
    }


@run_by(monitored)
async def test_each_node_in_process_has_own_metrics(
    cluster: SimulatedCluster, nodes: dict[str, Monitored]
) -> None:
    await append(cluster, 100, 2000, 30000)
    await cluster.loop.pass_time(1.0)
    (leader,) = [node for node in nodes.values() if node.machine.log.is_leader]
    await leader.machine.log.reads.read(DEFAULT, 0, size_max=1 << 20)
    await leader.machine.log.groups.offsets.commit("workers", [NewOffset("default", 0, 1)])
    await leader.machine.log.queue_admin.configure("mail", {})
    leader.served.calls.ended["log.v1.Log.Produce"] = ended()
    leader.served.answered["log.v1.Log.ProduceBatch"] = ended()
    leader.served.calls.refused["NOT_LEADER"] += 1
    found = [bases(node.samples()) for node in nodes.values()]  # type: ignore[arg-type]
    assert set().union(*found) == METRICS.keys() - ELSEWHERE
    for node in nodes.values():
        (labels, value), *more = node.samples()["distlog_node_info"]
        assert (labels["node_id"], value, more) == (node.name, 1, [])
        assert node.value("distlog_raft_is_leader") == (node is leader)
        assert node.value("distlog_raft_is_voter") == 1
        assert node.value("distlog_appended_records_total") == 3
        assert node.value("distlog_topic_high_watermark", topic="default") == 3
        is_read = node is leader
        assert node.value("distlog_read_records_total") == (3 if is_read else 0)
        assert node.value("distlog_group_lag_records", group="workers") == (
            2 if node is leader else None
        )
        lags = node.samples().get("distlog_raft_follower_lag_entries", [])
        assert len(lags) == (2 if node is leader else 0)
    assert leader.value("distlog_journal_sync_duration_seconds_count") > 0  # type: ignore[operator]
    # The sum includes the commit and the queue.
    assert leader.value("distlog_entry_commands_sum") == 5
    for metric, method in (("calls", "Produce"), ("stream_requests", "ProduceBatch")):
        labels = {"method": f"log.v1.Log.{method}"}
        counted = [
            leader.value(f"distlog_{metric}_total", code=code, **labels)
            for code in ("OK", "INTERNAL", "DATA_LOSS", "UNAVAILABLE")
        ]
        assert counted == [1, 0, 0, None]
    assert leader.value("distlog_commit_duration_seconds_count") > 0  # type: ignore[operator]


@run_by(monitored)
async def test_clock_jump_shows_only_on_its_node(
    cluster: SimulatedCluster, nodes: dict[str, Monitored]
) -> None:
    clock: Any = nodes["n2"].machine.log.clock._clock
    clock.wall_start_ms += 7_200_000
    await cluster.loop.pass_time(1.0)
    for name, node in nodes.items():
        assert node.value("distlog_clock_distrusted") == (name == "n2")
        skew_s = 7200 if name == "n2" else 0
        assert node.value("distlog_clock_skew_seconds") == pytest.approx(skew_s, abs=1)


def ended() -> CallStats:
    calls = CallStats()
    calls.add("OK", 0.003)
    return calls


def test_histogram_bounds_are_inclusive() -> None:
    histogram = Histogram((1.0, 2.0))
    for value in (0.5, 1.0, 1.5, 2.0, 2.5):
        histogram.add(value)
    assert (histogram.counts, histogram.total, histogram.count) == ([2, 2, 1], 7.5, 5)


@pytest.mark.slow
def test_excess_topics_are_summed_without_label() -> None:
    more = 7

    async def body(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
        (leader,) = [node for node in nodes.values() if node.machine.log.is_leader]
        log = leader.machine.log
        limits = SegmentLimits(store_size_max=4096, row_count_max=16)
        # `default` is the oldest topic.
        names = [f"t{number}" for number in range(TOPIC_COUNT_MAX - 1 + more)]
        for name in names:
            await log.admin.create_topic(name, limits)
            await log.writes.propose_append(
                partition_named(name), Block.from_records([b"1234567890"] * 2)
            )
        found = leader.samples()
        labels = [labels["topic"] for labels, _ in found["distlog_topic_high_watermark"]]
        assert labels == ["default", *names[: TOPIC_COUNT_MAX - 1]]
        assert leader.value("distlog_topics") == len(names) + 1
        assert leader.value("distlog_topic_records", topic="*") == 2 * more
        size = sum(log.reads.topic(name).size for name in names[-more:])
        assert leader.value("distlog_topic_size_bytes", topic="*") == size > 0
        assert len(leader.status()["topics"]) == TOPIC_COUNT_MAX
        assert leader.status()["topic_count"] == len(names) + 1

    monitored(body)


class Kept:
    """A topic of ten bytes that records when it is read."""

    def __init__(self, number: int, looked_at: list[int]) -> None:
        self.name = f"t{number}"
        self.log = self
        self.own_partitions = [self]
        self.start_offset = 0
        self.next_offset = 2
        self._number = number
        self._checked_machine = looked_at

    @property
    def size(self) -> int:
        self._checked_machine.append(self._number)
        return 10


def test_many_topics_are_scanned_over_scrapes() -> None:
    looked_at: list[int] = []
    count = TOPIC_COUNT_MAX + 2 * REFRESH_COUNT + 1
    topics: Any = [Kept(number, looked_at) for number in range(count)]
    shown = TopicTotals()
    for scrape in range(1, 5):
        looked_at.clear()
        samples = MetricSamples()
        shown.put(samples, topics)
        assert len(looked_at) <= TOPIC_COUNT_MAX + REFRESH_COUNT
        sizes = {labels[0]: value for labels, value in samples.values["distlog_topic_size_bytes"]}
        assert sizes.get(OTHERS) == (None if scrape < 3 else 10 * (count - TOPIC_COUNT_MAX))
        assert len(sizes) == (TOPIC_COUNT_MAX if scrape < 3 else TOPIC_COUNT_MAX + 1)


@run_by(monitored)
async def test_lost_follower_shows_lag_and_disconnect(
    cluster: SimulatedCluster, nodes: dict[str, Monitored]
) -> None:
    (leader,) = [node for node in nodes.values() if node.machine.log.is_leader]
    lost, stays = [node for node in nodes.values() if node is not leader]
    await cluster.loop.pass_time(1.0)
    lost.machine.node.abandon()
    for _ in range(5):
        await append(cluster, 10)
        await cluster.loop.pass_time(0.1)
    await cluster.loop.until(
        lambda: leader.value("distlog_member_connected", member=lost.name) == 0
    )
    assert leader.value("distlog_raft_follower_lag_entries", follower=lost.name) == 5
    assert leader.value("distlog_raft_follower_lag_entries", follower=stays.name) == 0
    assert leader.value("distlog_member_connected", member=stays.name) == 1
    members = {each["node_id"]: each["connected"] for each in leader.status()["members"]}
    assert members == {leader.name: True, stays.name: True, lost.name: False}


@pytest.mark.slow
@run_by(on_node)
async def test_queues_with_the_oldest_jobs_are_labelled(node: OneNode) -> None:
    await asyncio.gather(
        *(node.log.queue_admin.configure(f"q{each}", {}) for each in range(LABEL_COUNT_MAX + 1))
    )
    await node.log.queues.join("q0", "m", ["default"], subject="")
    await node.append(b"a", b"b")
    samples = MetricSamples()
    QueueTotals().put(samples, node.log)
    jobs = dict(samples.values["distlog_queue_jobs"])
    assert (len(jobs), jobs["q0", "waiting"]) == (4 * LABEL_COUNT_MAX, 2)
    assert (("lost",), 0) in samples.values["distlog_queue_events_total"]


@run_by(on_node)
async def test_groups_are_scanned_and_top_lags_labelled(node: OneNode) -> None:
    await node.append(*[b"x"] * (2 * GROUP_REFRESH_COUNT))
    await asyncio.gather(
        *(
            node.log.groups.offsets.commit(f"g{number}", [NewOffset("default", 0, number)])
            for number in range(GROUP_REFRESH_COUNT + 1)
        )
    )
    survey = GroupTotals(node.log)
    samples = MetricSamples()
    survey.put(samples)
    assert "distlog_groups" not in samples.values
    survey.put(samples)
    lags = {name: lag for (name,), lag in samples.values["distlog_group_lag_records"]}
    greatest = 2 * GROUP_REFRESH_COUNT
    assert lags == {f"g{number}": greatest - number for number in range(LABEL_COUNT_MAX)}
    states = {state: count for (state,), count in samples.values["distlog_groups"]}
    assert states["Empty"] == sum(states.values()) == GROUP_REFRESH_COUNT + 1
