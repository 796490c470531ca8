"""All gRPC services of a node, without an address.

Calls come from a gRPC server, or directly from a program that embeds the node.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from distlog.api.log.v1 import log_pb2
from distlog.base.runtime import Worker
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.base.version import __version__
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.security.authorizer import Authorizer
from distlog.server.common.deadlines import catch_up, redirect
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.common.limits import ServerLimits
from distlog.server.common.quotas import Meters
from distlog.server.common.write_budget import WriteBudget
from distlog.server.grpc.admin.access_calls import PolicyCalls
from distlog.server.grpc.admin.cluster_service import ClusterService
from distlog.server.grpc.admin.identity_call import IdentityCall
from distlog.server.grpc.admin.mirror_call import MirrorCall
from distlog.server.grpc.admin.node_facts import NO_FACTS, NodeFacts
from distlog.server.grpc.admin.quota_calls import QuotaCalls
from distlog.server.grpc.groups.group_service import GroupService
from distlog.server.grpc.handling.calls import Calls, CallStats, OpenStreams, refuse_unknown_method
from distlog.server.grpc.handling.context import Handler, Metadata
from distlog.server.grpc.handling.intake import Intake
from distlog.server.grpc.handling.shard_routes import ShardRoutes
from distlog.server.grpc.health import Health
from distlog.server.grpc.log.log_service import LogService
from distlog.server.grpc.queues.queue_service import QueueService
from distlog.server.grpc.reflection import Reflection
from distlog.server.grpc.schemas.schema_service import SchemaService

LOG = log_pb2.DESCRIPTOR.services_by_name["Log"]
CLUSTER = log_pb2.DESCRIPTOR.services_by_name["Cluster"]
GROUPS = log_pb2.DESCRIPTOR.services_by_name["Groups"]
QUEUES = log_pb2.DESCRIPTOR.services_by_name["Queues"]
SCHEMAS = log_pb2.DESCRIPTOR.services_by_name["Schemas"]
# The stubs of these two name the class of protobuf's C module.
HEALTH: Any = health_pb2.DESCRIPTOR.services_by_name["Health"]
REFLECTION: Any = reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"]


class Services:
    """The services of one node, and what they share."""

    def __init__(
        self,
        log: ReplicatedLog,
        *,
        random_bytes: Callable[[int], bytes],
        now: Callable[[], float],
        gate: Gate | None = None,
        limits: ServerLimits | None = None,
        facts: NodeFacts = NO_FACTS,
        tracer: Tracer = NO_TRACER,
        worker: Worker | None = None,
    ) -> None:
        """Build the services, while the event loop runs.  `Listener` describes the parameters."""
        self.limits = limits or ServerLimits()
        # Kafka clients share this budget.
        self.budget = WriteBudget(
            self.limits.small_writes_size_max, self.limits.large_writes_size_max
        )
        # Clients of Kafka's protocol and of HTTP share these meters.
        self.meters = Meters(asyncio.get_running_loop().time)
        log.quotas.follow(self.meters.use)
        self.streams = OpenStreams(self.limits.tail_count_max)
        gate = gate or Gate(Authorizer.open_to_all(), NoAudit(), random_bytes)
        self.gate = gate
        self.calls = Calls(
            random_bytes,
            now,
            gate,
            Intake(gate, self.budget, self.limits),
            lambda: catch_up(log, self.limits.read_timeout_s),
            tracer,
            lambda: redirect(log),
            self.meters,
            ShardRoutes(log, self.limits.read_timeout_s),
        )
        self._health = Health(log, self.streams)
        self._log_service = LogService(
            log, self.limits, self.streams, self.budget, self.calls.refused, tracer, worker
        )
        policy = PolicyCalls(log, self.limits, gate.authorizer)
        self.produce = self._log_service.writes
        quotas = QuotaCalls(log, self.limits, self.meters)
        self.cluster = ClusterService(
            log,
            self.limits,
            __version__,
            policy,
            quotas,
            IdentityCall(log, gate, self.meters),
            MirrorCall(log, self.limits, worker),
            self.streams,
            facts,
        )
        read_budget = self._log_service.read_budget
        queues = QueueService(log, self.limits, self.streams, read_budget, random_bytes)
        described = (LOG, CLUSTER, GROUPS, QUEUES, SCHEMAS, HEALTH, REFLECTION)
        # By path: /log.v1.Log/Produce.
        self.handlers = {
            **self.calls.handlers(LOG, self._log_service),
            **self.calls.handlers(CLUSTER, self.cluster),
            **self.calls.handlers(GROUPS, GroupService(log, self.limits)),
            **self.calls.handlers(QUEUES, queues),
            **self.calls.handlers(SCHEMAS, SchemaService(log, self.limits)),
            **self.calls.handlers(HEALTH, self._health, while_stopping=True),
            **self.calls.handlers(REFLECTION, Reflection(described, self.streams)),
        }

    def handler_of(self, path: str, _metadata: Metadata = ()) -> Handler:
        """Return the handler of a call that this node runs itself."""
        return self.handlers.get(path, refuse_unknown_method)

    async def stop(self, timeout_s: float) -> None:
        """Refuse new calls, end every stream, and wait up to `timeout_s` for the other calls."""
        self._health.stop()
        self.streams.end_all()
        # A throttled call must not hold up the stop.
        self.meters.use({})
        await self.calls.drain(timeout_s)

    @property
    def tail_count(self) -> int:
        """How many tails are open."""
        return self.streams.tail_count

    @property
    def unread_size(self) -> int:
        """Bytes that were read for consumers that have not taken them."""
        return self._log_service.unread_size

    @property
    def answered(self) -> Mapping[str, CallStats]:
        """Answered requests of ProduceStream and ProduceBatch, by the method of the stream."""
        return self.streams.answered
