"""The monitoring port of a node: its registry of metrics, and its pages."""

import dataclasses
import json
from collections.abc import Callable
from itertools import islice
from typing import Any

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.registry import Collector

from distlog.base.runtime import Network
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tracing.spans import SpanCounts
from distlog.base.version import __version__
from distlog.cluster.reads.status import NodeReport, Readiness, TopicDescription, describe
from distlog.errors import DistlogError
from distlog.node.monitoring.collector import (
    TOPIC_COUNT_MAX,
    CallCounters,
    KafkaCounters,
    MetricSources,
    NodeCollector,
    SecurityCounters,
    ShardLabel,
    WithoutNames,
)
from distlog.node.self_report import ProcessFacts
from distlog.server.http.hosts import HostNames
from distlog.server.http.listener import HttpLimits, HttpServer
from distlog.server.http.monitoring import JSON, GuardedPages, MonitoringApp, Page, text_page

UNAVAILABLE = 503


class Monitor:
    """Serves the monitoring pages of one node."""

    def __init__(
        self,
        process: ProcessFacts,
        served: CallCounters,
        *,
        with_process: bool = True,
        security: SecurityCounters | None = None,
        may_see_names: Callable[[bytes], bool] | None = None,
        kafka: KafkaCounters | None = None,
        spans: SpanCounts | None = None,
        limits: HttpLimits | None = None,
    ) -> None:
        """Prepare the pages.

        Args:
            served, security, kafka, spans: The counters of gRPC, of security, of Kafka and of
                tracing.
            with_process: Report the memory and CPU time of the process, which has only this
                node.
            may_see_names: As in `GuardedPages`.  None: everybody gets all pages whole, also on
                encrypted connections.
        """
        self._process = process
        self._node = process.node
        self.registry = CollectorRegistry(auto_describe=False)
        sources = MetricSources(
            node=process.node,
            served=served,
            log=process.log,
            started_at_s=process.clock.wall_ms() / 1000,
            security=security or SecurityCounters(),
            kafka=kafka,
            spans=spans,
        )
        node_collector = NodeCollector(sources)
        collectors: list[Collector] = [node_collector]
        if with_process:
            collectors.append(ProcessCollector(namespace="distlog", registry=None))
        shard = self._node.replicated_log.shards.number
        for each in collectors:
            self.registry.register(ShardLabel(each, shard) if shard != CONTROLLER else each)
        pages = {
            "/livez": lambda: livez(self),
            "/readyz": lambda: readyz(self),
            "/metrics": lambda: _metrics(self),
            "/status": lambda: status(self),
        }
        # Probes have no certificate, and need only the other pages.
        without_names = {
            "/metrics": lambda: _metrics(self, with_names=False),
            "/status": lambda: status(self, with_names=False),
        }
        self._app = MonitoringApp(
            pages,
            process.clock,
            GuardedPages(without_names, may_see_names) if may_see_names else None,
            catch_up=self._node.replicated_log.reads.await_commit,
            preparations={"/metrics": node_collector.prepare},
        )
        self._server = HttpServer(self._app, limits)

    async def start(
        self, network: Network, host: str, port: int, host_names: HostNames = tuple
    ) -> int:
        """Listen; return the port.  Raises AddressUnavailable.

        On loopback, the header `Host` must have one of `host_names`.  At other addresses any name
        is accepted, because scrapers use names that the node cannot know.
        """
        port = await self._server.start(network, host, port, "--http-listen")
        self._app.host_names = host_names if self._server.is_loopback else None
        return port

    def stop(self) -> None:
        """Close the port."""
        self._server.stop()

    def exposition(self, *, with_names: bool = True) -> tuple[bytes, str]:
        """Return the metrics as text, and their media type."""
        collector = self.registry if with_names else WithoutNames(self.registry)
        return generate_latest(collector), CONTENT_TYPE_LATEST

    # --- The content of the pages ---------------------------------------------------------------

    def readiness(self) -> Readiness:
        return self._node.replicated_log.readiness()

    def status(self) -> NodeReport:
        return self._node.replicated_log.status(with_topics=False)

    @property
    def failure(self) -> str:
        """Return why the node cannot continue, or ""."""
        failed = self._node.failed
        error = failed.exception() if failed.done() else None
        if error is None:
            return ""
        return str(error) if isinstance(error, DistlogError) else "an internal error: see its log"

    def extras(self) -> dict[str, Any]:
        """Return further content of /status for JSON."""
        replica = self._node.replicated_log.attached
        topics = replica.state_machine.topics() if replica is not None else ()
        # The topics are in the order of their creation.
        shown = sorted(islice(topics, TOPIC_COUNT_MAX), key=lambda topic: topic.name)
        shards = self._node.replicated_log.shards
        return {
            **({"shard": shards.number} if shards.is_sharded else {}),
            "version": __version__,
            "topic_count": len(topics),
            "topics": [_summary(describe(topic)) for topic in shown if topic.own_partitions],
            **dataclasses.asdict(self._process.about()),
        }


def _summary(topic: TopicDescription) -> dict[str, Any]:
    """Return a topic with the totals of this shard's partitions, as the metrics have them.

    The partitions themselves are left out, because there may be too many to list.
    """
    partitions = topic.described
    summary = {
        "topic_id": topic.topic_id,
        "name": topic.name,
        "start_offset": sum([each.start_offset for each in partitions]),
        "high_watermark": sum([each.high_watermark for each in partitions]),
        "last_timestamp_ms": max([each.last_timestamp_ms for each in partitions]),
        "size": topic.size,
        "limits": dataclasses.asdict(topic.limits),
        "retention": dataclasses.asdict(topic.retention),
        "settings": topic.settings[:3],
        "configs": dict(topic.settings.configs.pairs),
        "partition_count": topic.partition_count,
    }
    if len(partitions) < topic.partition_count:
        summary["own_partition_count"] = len(partitions)
    return summary


# --- The pages ------------------------------------------------------------------------------------


def livez(node: Monitor) -> Page:
    """Tell whether the process is alive.  A response already shows that its event loop runs."""
    if node.failure:
        return text_page(
            f"not alive: this node stops because of an error: {node.failure}", UNAVAILABLE
        )
    return text_page("alive")


def readyz(node: Monitor) -> Page:
    """Tell whether the node serves clients, and why not."""
    if node.failure:
        return text_page(
            f"not ready: this node stops because of an error: {node.failure}", UNAVAILABLE
        )
    readiness = node.readiness()
    return text_page(readiness.text, 200 if readiness.is_ready else UNAVAILABLE)


def status(node: Monitor, *, with_names: bool = True) -> Page:
    """Return the status of the node, and what it knows about the others, without asking them."""
    readiness = node.readiness()
    shown = {
        "ready": readiness.is_ready and not node.failure,
        "state": readiness.state,
        "problem": node.failure or readiness.problem,
        **dataclasses.asdict(node.status()),
        **node.extras(),
    }
    if not with_names:
        # The texts of problems may name anything.
        del shown["topics"], shown["last_problems"], shown["scrub"]["damaged"]
        shown["names_withheld"] = True
    return Page(json.dumps(shown, indent=2).encode() + b"\n", content_type=JSON)


def _metrics(node: Monitor, *, with_names: bool = True) -> Page:
    body, content_type = node.exposition(with_names=with_names)
    return Page(body, content_type=content_type)
