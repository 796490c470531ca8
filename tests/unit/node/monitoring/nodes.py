"""Three nodes on virtual time, each with a monitor, and access to their HTTP pages."""

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from distlog.api.log.v1 import log_pb2
from distlog.node.logs import LogMemory
from distlog.node.monitoring.monitor import Monitor, livez, readyz, status
from distlog.node.self_report import ProcessFacts
from distlog.security.authorizer import Authorizer
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.common.limits import ServerLimits
from distlog.server.common.write_budget import WriteBudget
from distlog.server.grpc.handling.calls import Calls, CallStats, OpenStreams
from distlog.server.grpc.handling.intake import Intake
from distlog.server.grpc.health import ALIVE, LEADER, READY, SERVING, Health
from distlog.server.http.monitoring import Page
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.steady_cluster import (
    on_virtual_time,
    started_cluster,
    steady_cluster,
)
from tests.support.virtual_loop import VirtualClock

LOG = log_pb2.DESCRIPTOR.services_by_name["Log"]
# Labels and value.
Sample = tuple[dict[str, str], float]


@dataclass
class Served:
    """The part of a listener that a monitor reads."""

    calls: Calls
    limits: ServerLimits
    tail_count: int = 0
    unread_size: int = 0
    budget: WriteBudget = field(default_factory=lambda: WriteBudget(1 << 20, 1 << 20))
    answered: dict[str, CallStats] = field(default_factory=dict)


class Monitored:
    """One node of a cluster."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self.name = name
        self.machine = cluster[name]
        self.log = LogMemory()
        gate = Gate(Authorizer.open_to_all(), NoAudit(), Random(1).randbytes)
        self.health = Health(self.machine.log, OpenStreams(1))
        # The gRPC and HTTP health responses seen in each state.
        self.seen: dict[str, set[tuple[str, ...]]] = {}
        intake = Intake(gate, WriteBudget(1, 1), ServerLimits())
        catch_up = self.machine.log.policy.catch_up
        calls = Calls(Random(1).randbytes, cluster.loop.time, gate, intake, catch_up)
        self.served = Served(calls, ServerLimits())
        self.monitor = Monitor(
            ProcessFacts(self.machine.node, VirtualClock(cluster.loop), self.log),
            self.served,
            with_process=False,
        )

    def samples(self) -> dict[str, list[Sample]]:
        """Return the samples of /metrics by name."""
        body, _ = self.monitor.exposition()
        found: dict[str, list[Sample]] = {}
        for family in text_string_to_metric_families(body.decode()):
            for sample in family.samples:
                found.setdefault(sample.name, []).append((sample.labels, sample.value))
        return found

    def value(self, name: str, **labels: str) -> float | None:
        """Return one sample; None if there is none."""
        for found, value in self.samples().get(name, []):
            if found == labels:
                return value
        return None

    def readyz(self) -> tuple[int, str]:
        answer = readyz(self.monitor)
        services = [self.health.state(service) == SERVING for service in (ALIVE, READY, LEADER)]
        told = (
            *(str(livez(self.monitor).status), str(answer.status)),
            *("yes" if is_serving else "no" for is_serving in services),
        )
        self.seen.setdefault(self.monitor.readiness().state, set()).add(told)
        return _words(answer)

    def livez(self) -> tuple[int, str]:
        return _words(livez(self.monitor))

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(status(self.monitor).body)
        return found


def _words(page: Page) -> tuple[int, str]:
    return page.status, page.body.decode().rstrip("\n")


Body = Callable[[SimulatedCluster, dict[str, Monitored]], Awaitable[None]]


def monitored(body: Body, *, formed: bool = True, **settings: Any) -> None:
    """Run a scenario with three nodes that have a leader, or that were not started."""

    async def main() -> None:
        if not formed:
            await body(steady_cluster(**settings), {})
            return
        cluster = await started_cluster(**settings)
        await body(cluster, {name: Monitored(cluster, name) for name in cluster.machines})
        cluster.kill_all()

    on_virtual_time(main)
