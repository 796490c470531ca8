"""A simulated cluster as an operator sees it: through the shipped alerts, and `distlog doctor`.

Each node is scraped once in a virtual minute.  promtool then runs the rules on these scrapes.
"""

import asyncio
import json
import re
import tempfile
from collections import defaultdict
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from distlog.base.runtime import SystemClock
from distlog.cli.admin import doctor
from distlog.client.admin import routing_of
from distlog.node.logs import LogMemory
from distlog.node.monitoring.collector import SecurityCounters
from distlog.node.monitoring.monitor import Monitor
from distlog.node.self_report import ProcessFacts, Vitals
from distlog.security.authorizer import Authorizer
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.grpc.admin.node_facts import NodeFacts
from distlog.server.grpc.services import Services
from tests.simulation.shards.kafka_client import Kafka
from tests.support.prometheus import RULES, promtool
from tests.support.simulated_client import MachineServices, client_of
from tests.support.simulated_cluster import IDLE_HEARTBEAT_S
from tests.support.simulated_shards import SimulatedShards
from tests.support.virtual_loop import VirtualLoop
from tests.unit.node.monitoring.nodes import Served

USED_METRICS = frozenset(re.findall(r"distlog_\w+", RULES.read_text("utf-8")))
FIRING = 'timestamp(ALERTS{alertstate="firing"})'
SAMPLE = re.compile(r"\{([^{}]*)\} ([0-9.E+-]+)")
# These labels tell the alerts of one rule apart.
SUBJECT_LABELS = ("group", "limit", "queue", "member", "instance")


class Firing(NamedTuple):
    """When an alert began to fire, in minutes after the failure, and whether it still fires."""

    delay: int
    is_on: bool


def watching(story, shard_count=1, node_count=1, **options):
    """Run a scenario, which gets a `Watched`."""

    async def run():
        loop = asyncio.get_running_loop()
        options.setdefault("heartbeat_interval_s", IDLE_HEARTBEAT_S)
        shards = SimulatedShards(loop, 1, node_count, checkpoint_interval_s=30, **options)
        watched = Watched(shards)
        for _ in range(shard_count):
            shards.create().starting.append(watched.set_clock)
        for machine in shards.machines.values():
            # The certificates are valid today.
            machine.clock_error_ms = watched.epoch_ms - machine.clock.wall_start_ms
        for shard in shards:
            await shard.start()
        await shards.ready()
        watched.kafka = Kafka(shards)
        async with client_of(shards[0], services=watched.services()) as watched.client:
            await story(watched)
        assert not shards.failures, shards.failures

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


class Watched:
    def __init__(self, shards):
        self.shards = shards
        self.client = None
        self.kafka = None
        # By machine, for those that have certificates.
        self.credentials = {}
        # Tells whether a machine shows Prometheus the names of topics and groups.
        self.shows_names = lambda machine: True
        self.epoch_ms = SystemClock().wall_ms()
        self._monitors = {}
        # Series -> minute -> value.
        self._series = defaultdict(dict)
        self._first_scrape_s = None
        self._minute = 0
        self._failed_minute = 0

    @property
    def log(self):
        return self.shards[0].leader().log

    def set_clock(self, machine):
        """Remove the random error of a starting machine's clock, which the doctor would report."""
        machine.clock.wall_start_ms = self.epoch_ms

    def services(self):
        return {each.address: _Reporting(each, self) for each in self.shards.machines.values()}

    def fails_now(self):
        self._failed_minute = self._minute

    async def minutes(self, count, act=None):
        """Let minutes pass.  Each begins with `act(number)`, and ends with a scrape."""
        loop = self.shards.loop
        for number in range(count):
            if self._first_scrape_s is None:
                self._first_scrape_s = loop.time()
                self._scrape()
            if act is not None:
                await act(number)
            self._minute += 1
            await asyncio.sleep(self._first_scrape_s + 60 * self._minute - loop.time())
            self._scrape()

    def _scrape(self):
        for name, machine in self.shards.machines.items():
            target = f'job="distlog",instance="{name}"'
            credentials = self.credentials.get(name)
            is_trusted = credentials is None or credentials.seconds_until_expiry() > 0
            is_up = machine.node is not None and is_trusted
            self._series[f"up{{{target}}}"][self._minute] = int(is_up)
            if is_up:
                page, _ = self._monitor(machine).exposition(with_names=self.shows_names(machine))
                self._add_page(page.decode(), target)

    async def get_metrics(self, name):
        """Return /metrics as a node's port gives it, which waits for the look at the groups."""
        app = self._monitor(self.shards.machines[name])._app
        return (await app._page("/metrics", None, is_encrypted=False)).body.decode()

    def _monitor(self, machine):
        if machine.node not in self._monitors:
            services = _Reporting(machine, self)._services_of(machine.log)
            self._monitors[machine.node] = Monitor(
                ProcessFacts(machine.node, machine.clock, LogMemory()),
                Served(services.calls, services.limits),
                with_process=False,
                security=SecurityCounters(self.credentials.get(machine.name)),
            )
        return self._monitors[machine.node]

    def _add_page(self, page, target):
        for line in page.splitlines():
            series, _, text = line.rpartition(" ")
            metric, _, labels = series.removesuffix("}").partition("{")
            if metric in USED_METRICS:
                value = float(text)
                if value and metric.endswith("timestamp_seconds"):
                    # The clock of promtool begins at 0.
                    value -= self.epoch_ms / 1000 + self._first_scrape_s
                self._series[f"{metric}{{{target},{labels}}}"][self._minute] = value

    def alerts(self):
        """Return all alerts that have fired so far, by name and subject, as "GroupStalled g"."""
        over = f"({FIRING}[{self._minute + 1}m:1m])"
        first = f'label_replace(min_over_time{over}, "edge", "first", "", "")'
        last = f'label_replace(max_over_time{over}, "edge", "last", "", "")'
        edges = defaultdict(dict)
        for labels, value in self._query(f"{first} or {last}"):
            subject = [labels[each] for each in SUBJECT_LABELS if each in labels]
            name = " ".join([labels["alertname"].removeprefix("Distlog"), *subject])
            edges[name][labels["edge"]] = round(value / 60)
        found = {
            name: Firing(each["first"] - self._failed_minute, each["last"] == self._minute)
            for name, each in edges.items()
        }
        # `pytest -s` shows the delays.
        print(found)
        return found

    def _query(self, expression):
        series = [
            {"series": name, "values": " ".join(self._texts(values))}
            for name, values in self._series.items()
        ]
        # promtool prints a result only if it differs from the expected one.
        query = {
            "expr": expression,
            "eval_time": f"{self._minute}m",
            "exp_samples": [{"labels": "never", "value": 0}],
        }
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "test.yml")
            path.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [test]}))
            run = promtool("test", "rules", str(path))
        _, has_result, result = (run.stdout + run.stderr).partition("got:")
        assert has_result, run.stdout + run.stderr
        for labels, value in SAMPLE.findall(result):
            yield dict(re.findall(r'(\w+)="([^"]*)"', labels)), float(value)

    def _texts(self, values):
        for minute in range(self._minute + 1):
            if minute in values:
                yield f"{values[minute]:.3f}"
            else:
                yield "stale" if minute - 1 in values else "_"

    async def findings(self):
        """Return the doctor's findings about shard 0."""
        routing = routing_of(self.client)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("distlog.base.runtime.TcpNetwork", lambda: self.shards.network.host("d"))
            patch.setattr("distlog.base.runtime.SystemClock", lambda: self.shards[0]["n1"].clock)
            # This check dials the real network.
            patch.setattr(doctor, "address_problems", lambda *_: asyncio.sleep(0, {}))
            return await doctor.examine_nodes(routing, [await routing.leader()])

    async def doctor(self):
        """Return the doctor's findings, as "loss g"."""
        return [f"{each.check} {each.subject}".strip() for each in await self.findings()]


class _Reporting(MachineServices):
    """The services of a machine, with the vitals that a real process adds."""

    def __init__(self, machine, watched):
        super().__init__(machine, lambda: False)
        self._watched = watched

    def _services_of(self, log):
        machine = self._machine
        gate = Gate(Authorizer.open_to_all(), NoAudit(), Random(1).randbytes)
        config = SimpleNamespace(node_id=machine.node_id, console_client_certificates="optional")

        def vitals():
            credentials = self._watched.credentials.get(machine.name)
            found = Vitals(config, machine.node, gate, machine.clock, credentials, int).read()
            # The port for Kafka opens only with the first request.
            found.kafka_address = ""
            return found

        now = asyncio.get_running_loop().time
        return Services(log, random_bytes=bytes, now=now, facts=NodeFacts(vitals=vitals))
