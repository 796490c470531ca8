"""Reads the values of all metrics from a node, on request, in one step on the event loop.

All other code counts with plain integers and `Histogram`.
Only this module knows the names of the metrics.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from distlog.base.histogram import Histogram
from distlog.base.levels import HIGHEST_LEVEL
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tracing.spans import SpanCounts
from distlog.base.version import __version__
from distlog.cluster.discovery.view import Liveness
from distlog.cluster.groups.group_progress import PartitionProgress
from distlog.cluster.reads.status import STATES
from distlog.cluster.replica.replica import Replica
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.transactions.transaction_coordinator import TransactionCoordinator
from distlog.errors import DistlogError, GroupNotFound
from distlog.node.limit_fills import limit_fills
from distlog.node.logs import LogMemory
from distlog.node.mirror_times import synced_times_ms
from distlog.node.monitoring import metrics
from distlog.node.monitoring.group_troubles import GroupTroubles, Page
from distlog.node.monitoring.labels import OTHERS, Candidate, labelled
from distlog.node.monitoring.shard_lags import ShardLags, lags_of
from distlog.node.node import Node
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import Meters
from distlog.server.common.write_budget import WriteBudget
from distlog.server.grpc.handling.calls import Calls, CallStats
from distlog.server.kafka.handling.context import KafkaStats
from distlog.server.kafka.handling.fetch_sessions import FetchSessions
from distlog.server.kafka.handling.limits import KafkaLimits
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.groups.classic import GroupState
from distlog.state.groups.consumer import RECONCILING
from distlog.state.machine import StateMachine
from distlog.state.quotas import KEYS
from distlog.state.topics import Partition, Topic

if TYPE_CHECKING:
    from distlog.security.issuer_keys import IssuerKeys

# How many topics have their own label: the oldest ones, so that a new topic changes no existing
# series.
TOPIC_COUNT_MAX = 100
# How many of the other topics to read per request.
REFRESH_COUNT = 250
PEER_COUNTED = {"bytes_sent", "bytes_received", "frames_sent", "frames_received"}
# The labels whose values the access rules protect.
NAMING_LABELS = frozenset({"topic", "group", *metrics.CLIENT})

Labels = tuple[str, ...]


class CallCounters(Protocol):
    """The counters of the port for gRPC clients, which a `Listener` has."""

    @property
    def calls(self) -> Calls: ...
    @property
    def limits(self) -> ServerLimits: ...
    @property
    def budget(self) -> WriteBudget: ...
    @property
    def tail_count(self) -> int: ...
    @property
    def unread_size(self) -> int: ...
    @property
    def answered(self) -> Mapping[str, CallStats]: ...


class KafkaCounters(Protocol):
    """The counters of the port for Kafka clients, which a `KafkaListener` has."""

    @property
    def stats(self) -> KafkaStats: ...
    @property
    def limits(self) -> KafkaLimits: ...
    @property
    def fetch_sessions(self) -> FetchSessions: ...
    @property
    def connection_count(self) -> int: ...


class CertificateState(Protocol):
    """The state of a node's certificates, which `security.tls.Credentials` has."""

    @property
    def expires_at_s(self) -> tuple[float, float]: ...
    @property
    def warns_at_s(self) -> tuple[float, float]: ...
    @property
    def renewal_counts(self) -> Mapping[str, int]: ...


class HandshakeCounters(Protocol):
    """The counters of an encrypted port, which a `security.network.TlsNetwork` has."""

    @property
    def handshake_count(self) -> int: ...
    @property
    def failures(self) -> Mapping[str, int]: ...


class DecisionCounters(Protocol):
    """The counters of access decisions, which `server.authorization.Authorization` has."""

    @property
    def decision_counts(self) -> Mapping[tuple[str, str], int]: ...
    @property
    def login_counts(self) -> Mapping[str, int]: ...
    @property
    def issuer_keys(self) -> IssuerKeys | None: ...

    @property
    def audit_counts(self) -> Mapping[str, int]: ...


@dataclass(frozen=True, slots=True)
class SecurityCounters:
    """All counters of security.  A missing part is None."""

    certificates: CertificateState | None = None
    # By name of the port.
    handshakes: Mapping[str, HandshakeCounters] = field(default_factory=dict)
    decisions: DecisionCounters | None = None


@dataclass(frozen=True, slots=True)
class MetricSources:
    """Everything that the metrics of a node are read from."""

    node: Node
    served: CallCounters
    log: LogMemory
    started_at_s: float
    security: SecurityCounters
    kafka: KafkaCounters | None = None
    # None if tracing is off.
    spans: SpanCounts | None = None


class MetricSamples:
    """The collected values by metric and labels."""

    def __init__(self) -> None:
        self.values: dict[str, list[tuple[Labels, float | Histogram]]] = {}

    def put(self, name: str, value: float | Histogram, *labels: str) -> None:
        """Add a value.  `name` is the metric's name in the table, without `distlog_`."""
        metric = metrics.METRICS[f"distlog_{name}"]
        assert len(labels) == len(metric.labels), f"{name} has the labels {metric.labels}"
        self.values.setdefault(metric.name, []).append((labels, value))

    def families(self) -> Iterator[Metric]:
        """Yield the metrics that have values, in the order of the table."""
        for name, metric in metrics.METRICS.items():
            if name in self.values:
                yield _family(metric, self.values[name])


def _family(metric: metrics.Metric, values: Iterable[tuple[Labels, float | Histogram]]) -> Metric:
    if metric.kind == metrics.HISTOGRAM:
        histograms = HistogramMetricFamily(metric.name, metric.help, labels=metric.labels)
        for labels, value in values:
            assert isinstance(value, Histogram)
            histograms.add_metric(labels, list(_buckets(value)), value.total)
        return histograms
    made = CounterMetricFamily if metric.kind == metrics.COUNTER else GaugeMetricFamily
    family = made(metric.name, metric.help, labels=metric.labels)
    for labels, value in values:
        assert not isinstance(value, Histogram)
        family.add_metric(labels, value)
    return family


def _buckets(histogram: Histogram) -> Iterator[tuple[str, float]]:
    """Yield Prometheus's cumulative buckets: the upper bound, and the count of values up to it."""
    count = 0
    bounds = [*map(floatToGoString, histogram.bounds), "+Inf"]
    for bound, more in zip(bounds, histogram.counts, strict=True):
        count += more
        yield bound, count


class NodeCollector(Collector):
    """Collects the metrics of one node."""

    def __init__(self, sources: MetricSources) -> None:
        self._sources = sources
        self._topics = TopicTotals()
        self._groups = GroupTotals(sources.node.replicated_log)
        self._queues = QueueTotals()
        self._shard_lags = ShardLags(sources.node.replicated_log)

    async def prepare(self) -> None:
        """Begin the slow part of the next `collect`, and wait briefly for its result."""
        log = self._sources.node.replicated_log
        if log.attached is not None and not log.shards.is_data_shard:
            await self._groups.prepare()

    def collect(self) -> Iterator[Metric]:
        samples = MetricSamples()
        shards = self._sources.node.replicated_log.shards
        _node(samples, self._sources)
        _security(samples, self._sources.security)
        if self._sources.spans is not None:
            _spans(samples, self._sources.spans)
        _calls(samples, self._sources.served)
        _relayed(samples, self._sources.node)
        _quotas(samples, self._sources.served.calls.meters)
        if self._sources.kafka is not None:
            _kafka(samples, self._sources.kafka)
        _peers(samples, self._sources.node)
        _disk(samples, self._sources.node)
        _reads(samples, self._sources.node)
        replica = self._sources.node.replicated_log.attached
        if replica is not None:
            _records(samples, replica.state_machine)
            _limits(samples, self._sources.node.replicated_log, replica.state_machine)
            self._topics.put(samples, list(replica.state_machine.topics()))
            if shards.is_data_shard:
                _lags(samples, self._shard_lags.scrape())
            else:
                self._groups.put(samples)
            if shards.is_sharded:
                _shards(samples, self._sources.node.replicated_log)
            self._queues.put(samples, self._sources.node.replicated_log)
            _transactions(samples, self._sources.node.replicated_log.transactions)
            _on_their_way(samples, self._sources.node, replica)
            _consensus(samples, self._sources.node, replica)
            _journal(samples, self._sources.node, replica)
            _clock(samples, self._sources.node)
            _loop(samples, replica)
        _files(samples, self._sources.node)
        _compaction(samples, self._sources.node)
        _key_indexes(samples, self._sources.node)
        _backups(samples, self._sources.node)
        _mirrors(samples, self._sources.node)
        _archive(samples, self._sources.node)
        return samples.families()


class ShardLabel(Collector):
    """Adds the label `shard` to all metrics of a node of a data shard.

    Shard 0 has no such label, so that its series go on when the cluster gains a shard.
    """

    def __init__(self, collector: Collector, shard: int) -> None:
        self._collector = collector
        self._label = {"shard": str(shard)}

    def collect(self) -> Iterator[Metric]:
        for family in self._collector.collect():
            family.samples = [
                each._replace(labels=each.labels | self._label) for each in family.samples
            ]
            yield family


class WithoutNames(Collector):
    """Leaves out the metrics that name topics, groups or clients, and reports that it does."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector

    def collect(self) -> Iterator[Metric]:
        for family in self._collector.collect():
            if family.name == "distlog_names_withheld":
                family.samples = [each._replace(value=1) for each in family.samples]
            if all(NAMING_LABELS.isdisjoint(each.labels) for each in family.samples):
                yield family


def _node(samples: MetricSamples, sources: MetricSources) -> None:
    log = sources.node.replicated_log
    readiness = log.readiness()
    status = log.status(with_topics=False)
    samples.put("build_info", 1, __version__)
    samples.put("node_info", 1, status.node_id, status.cluster_id)
    samples.put("start_time_seconds", sources.started_at_s)
    samples.put("ready", readiness.is_ready)
    for state in STATES:
        samples.put("state", state == readiness.state, state)
    for (package, level), count in list(sources.log.counts.items()):
        samples.put("log_messages_total", count, package, level)


def _security(samples: MetricSamples, security: SecurityCounters) -> None:
    certificates = security.certificates
    decisions = security.decisions
    samples.put("names_withheld", 0)
    if certificates is not None:
        own_s, authorities_s = certificates.expires_at_s
        samples.put("certificate_expiry_timestamp_seconds", own_s)
        samples.put("certificate_authority_expiry_timestamp_seconds", authorities_s)
        samples.put("certificate_warning_timestamp_seconds", min(certificates.warns_at_s))
        for outcome, count in certificates.renewal_counts.items():
            samples.put("certificate_renewals_total", count, outcome)
    for port, handshakes in security.handshakes.items():
        samples.put("tls_handshakes_total", handshakes.handshake_count, port)
        for reason, count in handshakes.failures.items():
            samples.put("tls_handshake_failures_total", count, port, reason)
    if decisions is not None:
        for (action, outcome), count in decisions.decision_counts.items():
            samples.put("authorization_decisions_total", count, action, outcome)
        for outcome, count in decisions.login_counts.items():
            samples.put("logins_total", count, outcome)
        for outcome, count in decisions.audit_counts.items():
            samples.put("audit_lines_total", count, outcome)
        if (keys := decisions.issuer_keys) is not None:
            samples.put("oidc_keys", keys.count)
            for outcome, count in keys.fetch_counts.items():
                samples.put("oidc_key_fetches_total", count, outcome)


def _quotas(samples: MetricSamples, meters: Meters) -> None:
    samples.put("quotas", len(meters.table))
    names = "written_bytes", "read_bytes", "request_seconds", "throttled_seconds"
    for each in meters.usage():
        for name, total in zip(names, each.totals, strict=True):
            samples.put(f"client_{name}_total", total, each.subject, each.client_id)
        for key, limit in zip(KEYS, each.limits, strict=True):
            if limit:
                samples.put("client_quota", limit, each.subject, each.client_id, key)


def _spans(samples: MetricSamples, counts: SpanCounts) -> None:
    samples.put("spans_total", counts.exported, "exported")
    samples.put("spans_total", counts.dropped, "dropped")
    samples.put("spans_total", counts.failed, "failed")
    samples.put("spans_waiting", counts.waiting)
    samples.put("spans_waiting_max", counts.waiting_max)


def _calls(samples: MetricSamples, listener: CallCounters) -> None:
    _ended(samples, listener.calls.ended, "calls_total", "call_duration_seconds")
    _ended(samples, listener.answered, "stream_requests_total", "stream_request_duration_seconds")
    for reason, count in listener.calls.refused.items():
        samples.put("refusals_total", count, reason)
    samples.put("calls_running", listener.calls.running_count)
    samples.put("calls_max", listener.limits.call_count_max)
    samples.put("tails_open", listener.tail_count)
    samples.put("tails_max", listener.limits.tail_count_max)
    samples.put("unread_bytes", listener.unread_size)
    samples.put("unread_max_bytes", listener.limits.unread_size_max)
    samples.put("writes_bytes", listener.budget.size)
    samples.put("writes_max_bytes", listener.budget.size_max)


def _relayed(samples: MetricSamples, node: Node) -> None:
    hub = node.pipes
    for role, count in hub.begun_counts.items():
        samples.put("relayed_calls_total", count, role)
        samples.put("relayed_calls_open", hub.open_counts[role], role)
    samples.put("relayed_bytes", hub.held_size)
    samples.put("relayed_max_bytes", hub.held_size_max)
    samples.put("relayed_calls_cut_total", hub.no_room_count)


def _kafka(samples: MetricSamples, listener: KafkaCounters) -> None:
    stats = listener.stats
    for api, responses in stats.by_api.items():
        for error, count in responses.errors.items():
            samples.put("kafka_requests_total", count, api, Code(error).name)
        samples.put("kafka_request_duration_seconds", responses.durations, api)
    samples.put("kafka_bytes_total", stats.received_size, "received")
    samples.put("kafka_bytes_total", stats.sent_size, "sent")
    samples.put("kafka_connections", listener.connection_count)
    samples.put("kafka_connections_max", listener.limits.connection_count_max)
    for reason, count in stats.refusals.items():
        samples.put("kafka_disconnections_total", count, reason)
    samples.put("kafka_unread_bytes", stats.unread_size)
    samples.put("kafka_redirects_total", stats.redirect_count)
    samples.put("kafka_unread_max_bytes", listener.limits.unread_size_max)
    sessions = listener.fetch_sessions
    samples.put("kafka_fetch_sessions", len(sessions))
    samples.put("kafka_fetch_sessions_bytes", sessions.size)
    samples.put("kafka_fetch_sessions_max_bytes", listener.limits.fetch_sessions_size_max)
    samples.put("kafka_fetch_sessions_dropped_total", sessions.dropped_count)


def _ended(
    samples: MetricSamples, by_method: Mapping[str, CallStats], counter: str, histogram: str
) -> None:
    for method, ended in by_method.items():
        for code, count in ended.codes.items():
            samples.put(counter, count, method, code)
        if ended.durations.count:
            samples.put(histogram, ended.durations, method)


def _reads(samples: MetricSamples, node: Node) -> None:
    served = node.replicated_log.reads.served
    samples.put("reads_total", served.read_count)
    samples.put("read_records_total", served.record_count)
    samples.put("read_bytes_total", served.size)


def _records(samples: MetricSamples, state_machine: StateMachine) -> None:
    samples.put("appended_records_total", state_machine.appended_record_count)
    samples.put("appended_bytes_total", state_machine.appended_size)
    samples.put("appended_batches_total", state_machine.appended_batch_count)
    samples.put("producers", len(state_machine.producers))
    samples.put("producers_max", state_machine.producers.count_max)
    samples.put("kafka_producer_windows", len(state_machine.kafka_producers))
    samples.put("kafka_producer_windows_max", state_machine.kafka_producers.count_max)


def _limits(samples: MetricSamples, log: ReplicatedLog, state_machine: StateMachine) -> None:
    if log.is_leader:
        for limit, share in limit_fills(state_machine, log.clock.wall_ms()).items():
            samples.put("limit_fill_ratio", share, limit)


def _transactions(samples: MetricSamples, transactions: TransactionCoordinator) -> None:
    table = transactions.table
    oldest = next(iter(table.open_rows()), None)
    samples.put("transactions_open", table.open_count)
    samples.put("transactions_open_max", table.limits.open_count_max)
    samples.put(
        "transaction_oldest_age_seconds", transactions.age_ms(oldest) / 1000 if oldest else 0
    )
    for outcome in ("committed", "aborted", "forced"):
        samples.put("transactions_ended_total", table.ended_counts[outcome], outcome)
    samples.put("transaction_timeouts_total", transactions.timed_out_count)
    samples.put("transactional_ids", len(table))
    samples.put("transactional_ids_max", table.limits.id_count_max)
    samples.put("aborted_ranges", table.partitions.aborted_count)


class TopicTotals:
    """The sizes of the topics: a value for each of the oldest, and a total of the others."""

    def __init__(self) -> None:
        # The other topics are added up in a pass that takes several requests.
        # This is the partition at which the next request continues.
        self._position = 0
        # The bytes and the records that this pass has counted so far.
        self._adding = (0, 0)
        # The totals of the last complete pass.
        self._others: tuple[int, int] | None = None

    def put(self, samples: MetricSamples, topics: list[Topic]) -> None:
        """Add the values of all topics, which are in the order of their creation."""
        samples.put("topics", len(topics))
        for topic in topics[:TOPIC_COUNT_MAX]:
            partitions = topic.own_partitions
            if not partitions:
                continue
            name = topic.name
            start_offset = sum([each.start_offset for each in partitions])
            high_watermark = sum([each.log.next_offset for each in partitions])
            samples.put("topic_start_offset", start_offset, name)
            samples.put("topic_high_watermark", high_watermark, name)
            samples.put("topic_size_bytes", sum([each.size for each in partitions]), name)
            samples.put("topic_records", high_watermark - start_offset, name)
        if len(topics) > TOPIC_COUNT_MAX:
            others = topics[TOPIC_COUNT_MAX:]
            self._refresh_some([each for topic in others for each in topic.own_partitions])
        if len(topics) > TOPIC_COUNT_MAX and self._others is not None:
            size, record_count = self._others
            samples.put("topic_size_bytes", size, OTHERS)
            samples.put("topic_records", record_count, OTHERS)

    def _refresh_some(self, partitions: list[Partition]) -> None:
        """Add up the next few partitions.  Reading ten thousand at once would hold up the node."""
        refreshed = partitions[self._position : self._position + REFRESH_COUNT]
        size, record_count = self._adding
        size += sum(each.size for each in refreshed)
        record_count += sum(each.log.next_offset - each.start_offset for each in refreshed)
        self._position += REFRESH_COUNT
        self._adding = (size, record_count)
        if self._position >= len(partitions):
            self._others = self._adding
            self._position = 0
            self._adding = (0, 0)


def _on_their_way(samples: MetricSamples, node: Node, replica: Replica) -> None:
    log = node.replicated_log
    proposals = log.proposals
    samples.put("tails_waiting", log.reads.tails.count)
    samples.put("proposals_waiting", len(proposals.waiting))
    samples.put("proposals_bytes", proposals.size)
    samples.put("proposals_max_bytes", proposals.size_max)
    samples.put("entry_commands", proposals.counts)
    samples.put("entry_size_bytes", proposals.sizes)
    samples.put("commit_duration_seconds", proposals.durations)
    samples.put("inbox_messages", len(replica.inbox))
    samples.put("inbox_bytes", replica.inbox.size)
    samples.put("inbox_max_bytes", replica.inbox.size_max)


def _consensus(samples: MetricSamples, node: Node, replica: Replica) -> None:
    raft = replica.raft
    configuration = replica.configuration
    own = raft.replicas.node_id
    samples.put("recovery_target_index", raft.catch_up_target)
    samples.put("raft_term", raft.term)
    samples.put("raft_is_leader", node.replicated_log.is_leader)
    samples.put("raft_has_leader", raft.is_led)
    samples.put("raft_is_voter", own in configuration.voters)
    samples.put("raft_commit_index", raft.commit_index)
    samples.put("raft_applied_index", raft.last_applied)
    samples.put("raft_last_index", replica.journal.last_index)
    samples.put("raft_checkpoint_index", replica.checkpoints.index)
    samples.put("raft_elections_total", raft.campaign_count)
    samples.put("raft_leader_changes_total", replica.leader_change_count)
    voter_count = len(configuration.voters)
    samples.put("members", voter_count, "voter")
    samples.put("members", len(configuration.members) - voter_count, "learner")
    samples.put("membership_changes_planned", len(replica.membership.planned()))
    samples.put("cluster_level", replica.state_machine.level)
    samples.put("member_level_max", HIGHEST_LEVEL, own)
    for member in configuration.members:
        if member == own:
            continue
        samples.put("member_connected", member in raft.replicas.reachable, member)
        samples.put("member_disconnections_total", replica.drops.totals[member], member)
        if member in raft.replicas.levels:
            samples.put("member_level_max", raft.replicas.levels[member], member)
        samples.put("peer_queue_bytes", node.peers.waiting_size(member), member)
        if raft.is_leader:
            known = raft.followers.get(member).last_match_index or 0
            samples.put("raft_follower_lag_entries", replica.journal.last_index - known, member)


def _journal(samples: MetricSamples, node: Node, replica: Replica) -> None:
    samples.put("journal_sync_duration_seconds", replica.journal_sync.durations)
    samples.put("journal_write_size_bytes", replica.journal_sync.sizes)
    samples.put("journal_size_bytes", replica.journal.size)
    samples.put("journal_max_size_bytes", node.settings.replicated_log.journal_size_max)
    samples.put("journal_unsynced_bytes", replica.journal.unsynced_size)
    disk_times = replica.disk_watch.times
    samples.put("sync_wait_seconds", disk_times.journal_wait_ms / 1000, "journal")
    samples.put("sync_wait_seconds", disk_times.data_wait_ms / 1000, "data")
    samples.put("storage_full", replica.space.is_full)


def _disk(samples: MetricSamples, node: Node) -> None:
    try:
        samples.put("disk_free_bytes", node.disk_free_size())
        samples.put("reserve_bytes", node.reserve.held)
        if node.journal_reserve is not None:
            samples.put("journal_disk_free_bytes", node.journal_disk_free_size() or 0)
            samples.put("journal_reserve_bytes", node.journal_reserve.held)
    except DistlogError:
        # The disk does not answer.  The node reports this itself when it needs the disk.
        pass
    samples.put("reserve_max_bytes", node.reserve.size)


def _key_indexes(samples: MetricSamples, node: Node) -> None:
    indexes = node.replicated_log.key_indexes
    samples.put("key_index_bytes", indexes.size)
    samples.put("key_index_lag_records", indexes.lag)


def _compaction(samples: MetricSamples, node: Node) -> None:
    compactor = node.replicated_log.compactor
    samples.put("compaction_backlog_bytes", compactor.backlog_size)
    samples.put("compaction_backlog_age_seconds", compactor.backlog_age_s)
    for result, count in compactor.pass_counts.items():
        samples.put("compaction_passes_total", count, result)
    samples.put("compaction_read_records_total", compactor.read_count)
    samples.put("compaction_kept_records_total", compactor.kept_count)
    samples.put("compaction_written_bytes_total", compactor.written_size)


def _archive(samples: MetricSamples, node: Node) -> None:
    archiver = node.replicated_log.archiver
    remote = node.replicated_log.reads.remote
    replica = node.replicated_log.attached
    partitions = replica.state_machine.partitions() if replica else ()
    archives = [each.archive for each in partitions if each.archive]
    samples.put("archive_segments", sum(len(each.segments) for each in archives))
    samples.put("archive_bytes", sum(each.size for each in archives))
    samples.put("archive_missing_segments", archiver.lost_count)
    samples.put("archive_cluster_copies", len(archiver.copies))
    samples.put("archive_heartbeat_overdue_seconds", archiver.heartbeat_overdue_s)
    samples.put("archive_backlog_bytes", archiver.backlog_size)
    samples.put("archive_stalled_seconds", archiver.stalled_s)
    samples.put("archive_uploaded_bytes_total", archiver.uploaded_size)
    samples.put("archive_downloaded_bytes_total", remote.downloaded_size)
    samples.put("archive_deleted_objects_total", archiver.deleted_count)
    samples.put("archive_failures_total", archiver.failure_count)
    samples.put("archive_read_failures_total", remote.failure_count)


def _backups(samples: MetricSamples, node: Node) -> None:
    backups = node.replicated_log.backups
    samples.put("backups_running", backups.open_count)
    samples.put("backup_timestamp_seconds", backups.completed_ms / 1000)


def _mirrors(samples: MetricSamples, node: Node) -> None:
    times_ms = list(synced_times_ms(node.replicated_log).items())
    for topic, time_ms in times_ms[:TOPIC_COUNT_MAX]:
        samples.put("mirror_synced_timestamp_seconds", time_ms / 1000, topic)
    if others_ms := [time_ms for _, time_ms in times_ms[TOPIC_COUNT_MAX:]]:
        samples.put("mirror_synced_timestamp_seconds", min(others_ms) / 1000, OTHERS)


def _files(samples: MetricSamples, node: Node) -> None:
    files = node.files
    if files is None:
        return
    scrub = files.scrub
    counters = files.scrub.counters
    samples.put("corruption_found_total", counters["faults_found"])
    samples.put("corruption_repaired_total", counters["segments_repaired"])
    samples.put("corruption_repairs_failed_total", counters["repairs_failed"])
    samples.put("damaged_segments", len(scrub.damaged))
    samples.put("scrub_passes_total", counters["passes"])
    samples.put("scrub_checked_bytes_total", counters["bytes_checked"])
    progress = files.catch_up.progress
    samples.put("copy_size_bytes", progress.size if progress else 0)
    samples.put("copy_done_bytes", progress.done_size if progress else 0)
    for event, count in files.catch_up.counters.items():
        samples.put("copies_total", count, event)
    samples.put("copy_sent_bytes_total", files.source.counters["bytes_sent"])


def _peers(samples: MetricSamples, node: Node) -> None:
    counters = node.peers.counters
    for direction in ("sent", "received"):
        samples.put("peer_bytes_total", counters[f"bytes_{direction}"], direction)
        samples.put("peer_frames_total", counters[f"frames_{direction}"], direction)
    for event, count in counters.items():
        if event not in PEER_COUNTED:
            samples.put("peer_events_total", count, event)
    samples.put("peer_queue_max_bytes", node.settings.peer_limits.raft.queue_size_max)
    view = node.discovery.view()
    statuses = [member.status for member in view.members.values()]
    for status in Liveness:
        samples.put("discovery_nodes", statuses.count(status), status.value)
    if view.age_s != float("inf"):
        samples.put("discovery_view_age_seconds", view.age_s)
    discovery = node.discovery.backend
    samples.put("discovery_conflicts", len(discovery.conflicts()) if discovery else 0)


def _shards(samples: MetricSamples, log: ReplicatedLog) -> None:
    shards = log.shards
    samples.put("shard_accepted", shards.own.deletes_records)
    if shards.is_data_shard and log.is_leader:
        is_linked = not shards.links.problem(CONTROLLER)
        samples.put("shard_obeying", shards.own.changes_metadata and is_linked)
    for number, report in shards.reports().items():
        samples.put("shard_silent", report.is_silent, str(number))
        samples.put("shard_orders_behind", report.metadata_lag, str(number))
        samples.put("shard_rights_behind", report.has_stale_acls, str(number))
        samples.put("shard_list_full", report.is_log_full, str(number))
    if shards.is_controller and log.is_leader:
        _move(samples, log)


def _move(samples: MetricSamples, log: ReplicatedLog) -> None:
    status = log.moves.status()
    running = status if status and status.move.is_running else None
    samples.put("move_running", running is not None)
    samples.put("move_stuck", running is not None and running.is_stuck)
    samples.put("move_remaining_bytes", running.remaining_size if running else 0)


def _clock(samples: MetricSamples, node: Node) -> None:
    clock = node.replicated_log.clock
    samples.put("clock_skew_seconds", clock.skew_ms / 1000)
    samples.put("clock_distrusted", clock.is_distrusted)


def _loop(samples: MetricSamples, replica: Replica) -> None:
    report = replica.stalls.report()
    samples.put("loop_stalls_total", report.count)
    samples.put("loop_stall_max_seconds", report.longest_s)
    samples.put("step_duration_seconds", replica.stalls.steps)


# --- Consumer groups ------------------------------------------------------------------------------


# How many groups to read per request.
GROUP_REFRESH_COUNT = 500
# A request reads no further group once it has read this many committed offsets.
OFFSET_COUNT = 2000


class GroupTotals:
    """The totals of all groups, on the leader.

    The totals are collected over several requests, because there may be thousands of groups.
    """

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._troubles = GroupTroubles(log)
        # The groups that this pass has not read yet.
        self._left: list[str] = []
        self._begin()
        # The result of the last complete pass.
        self._found: tuple[Counter[str], int, list[Candidate]] | None = None
        # Whether `prepare` has read the groups for the next `put`.
        self._is_prepared = False

    def _begin(self) -> None:
        self._states: Counter[str] = Counter(
            {str(state): 0 for state in (*GroupState, RECONCILING)}
        )
        self._member_count = 0
        self._lags: list[Candidate] = []

    async def prepare(self) -> None:
        """Read some groups ahead of `put`, so that it reports their present stalls and losses."""
        self._read_some()
        self._is_prepared = True
        await self._troubles.await_look()

    def _read_some(self) -> None:
        try:
            self._refresh()
        except DistlogError:
            # Only the leader knows the groups.
            self._left = []
            self._found = None
            self._troubles.clear()

    def put(self, samples: MetricSamples) -> None:
        """Read some groups, and add the known values of all."""
        groups = self._log.groups
        samples.put("group_commits_total", groups.commits.stored_count)
        samples.put("group_rebalances_total", groups.rebalance_count)
        for cause, count in groups.lifetime.deleted_counts.items():
            samples.put("group_deletions_total", count, str(cause))
        if not self._is_prepared:
            self._read_some()
        self._is_prepared = False
        self._put_troubles(samples)
        if self._found is None:
            return
        states, member_count, lags = self._found
        for state, count in states.items():
            samples.put("groups", count, state)
        samples.put("group_members", member_count)
        _lags(samples, lags)

    def _put_troubles(self, samples: MetricSamples) -> None:
        for name, length_ms in self._troubles.stalls_ms.items():
            samples.put("group_stalled_seconds", length_ms / 1000, name)
        now_ms = self._log.clock.wall_ms()
        for name, loss in self._troubles.losses().items():
            samples.put("group_lost_records", loss.offset_count, name)
            samples.put("group_loss_age_seconds", loss.age_ms(now_ms) / 1000, name)

    def _refresh(self) -> None:
        if not self._left:
            self._left = list(self._log.groups.names())
            self._begin()
            self._troubles.begin_pass()
        page: Page = {}
        offset_count = 0
        for _ in range(min(GROUP_REFRESH_COUNT, len(self._left))):
            offset_count += self._read_group(self._left.pop(), page)
            if offset_count >= OFFSET_COUNT:
                break
        self._troubles.look_at(page)
        if not self._left:
            now_ms = self._log.clock.wall_ms()
            self._found = self._states, self._member_count, labelled(self._lags, now_ms)

    def _read_group(self, name: str, page: Page) -> int:
        """Read a group, and add it to `page`; return the number of its partitions."""
        groups = self._log.groups
        try:
            view = groups.describe(name)
        except GroupNotFound:
            return 0
        self._states[view.state] += 1
        self._member_count += len(view.members)
        progress = groups.progress(view)
        page[name] = progress
        own = [each for each in progress if isinstance(each, PartitionProgress)]
        if own or not progress:
            lag, mirrored = lags_of(self._log, own)
            used_ms = groups.used_ms(name)
            self._lags.append(Candidate((lag,), name, bool(view.members), used_ms, mirrored))
        return len(progress)


def _lags(samples: MetricSamples, groups: Iterable[Candidate]) -> None:
    for group in groups:
        (lag,) = group.backlog
        samples.put("group_lag_records", lag, group.name)
        if group.mirrored_lag:
            samples.put("group_mirrored_lag_records", group.mirrored_lag, group.name)


# --- Queues ---------------------------------------------------------------------------------------


QUEUE_EVENTS = (
    "accepted",
    "retried",
    "lock_lost",
    "dead_letter",
    "dead_letter_failed",
    "discarded",
    "cancelled",
    "lost",
)


class QueueSample(NamedTuple):
    """The values of one queue."""

    age_ms: int
    dead: int
    delayed: int
    waiting: int
    locked: int
    blocked: int
    is_paused: bool
    has_retention: bool
    worker_count: int
    name: str

    def candidate(self, now_ms: int) -> Candidate:
        backlog = self.age_ms, self.dead, self.delayed, self.waiting, self.locked
        # A queue stores no time of its last use.  Its workers have left about when its oldest job
        # became due.
        active_ms = now_ms - self.age_ms if self.waiting or self.locked else 0
        return Candidate(backlog, self.name, self.worker_count > 0, active_ms)


class QueueTotals:
    """The values of the queues, on the leader.

    Like the totals of groups, these values are collected over several requests.
    """

    def __init__(self) -> None:
        # The queues that this pass has not read yet.
        self._left: list[str] = []
        # The values of the queues that this pass has read, and their greatest fullness.
        self._read: dict[Candidate, QueueSample] = {}
        self._fullness = 0.0
        # The result of the last complete pass.
        self._found: tuple[int, float, list[QueueSample]] | None = None

    def put(self, samples: MetricSamples, log: ReplicatedLog) -> None:
        """Read some queues, and add the known values of all."""
        samples.put("queue_events_total", log.queues.takes.delivered_count, "delivered")
        for event in QUEUE_EVENTS:
            samples.put("queue_events_total", log.queues.settling.counts[event], event)
        samples.put("queues_failing_dead_letters", len(log.queues.settling.problems))
        if log.is_leader:
            self._refresh(log)
        else:
            self._left = []
            self._found = None
        if self._found is None:
            return
        count, fullness, queues = self._found
        # Only shard 0 knows all queues and workers.
        is_first = log.shards.is_controller
        if is_first:
            samples.put("queues", count)
        samples.put("queue_table_fill_ratio", fullness)
        for each in queues:
            for state in ("waiting", "locked", "delayed", "dead"):
                samples.put("queue_jobs", getattr(each, state), each.name, state)
            samples.put("queue_blocked_jobs", each.blocked, each.name)
            samples.put("queue_paused", int(each.is_paused), each.name)
            samples.put("queue_has_retention", int(each.has_retention), each.name)
            samples.put("queue_oldest_age_seconds", each.age_ms / 1000, each.name)
            if is_first:
                samples.put("queue_workers", each.worker_count, each.name)

    def _refresh(self, log: ReplicatedLog) -> None:
        if not self._left:
            self._left = log.queue_admin.names()
            self._read = {}
            self._fullness = 0.0
        now_ms = log.clock.wall_ms()
        work = 0
        while self._left and work < GROUP_REFRESH_COUNT:
            try:
                view = log.queue_admin.describe(self._left.pop())
            except DistlogError:
                continue
            parts = view.partitions
            work += 1 + len(parts)
            self._fullness = max(self._fullness, view.fullness, view.delay_fullness)
            sample = QueueSample(
                max((each.oldest_age_ms for each in parts), default=0),
                sum(each.dead_count for each in parts),
                sum(each.delayed_count for each in parts),
                sum(each.waiting_count for each in parts),
                sum(each.locked_count for each in parts),
                sum(each.blocked_count for each in parts),
                view.settings.is_paused,
                any(_has_retention(log, each.partition.topic) for each in parts),
                len(view.members),
                view.name,
            )
            self._read[sample.candidate(now_ms)] = sample
        if not self._left:
            shown = [self._read[each] for each in labelled(list(self._read), now_ms)]
            self._found = len(self._read), self._fullness, shown


def _has_retention(log: ReplicatedLog, name: str) -> bool:
    assert log.attached is not None, "a leader has a state"
    topic = log.attached.state_machine.topic_by_name(name)
    return topic is not None and bool(topic.retention)
