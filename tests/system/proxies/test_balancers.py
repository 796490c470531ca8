"""Clients that reach only a load balancer survive the faults of the nodes behind it.

CI injects one fault for each balancer.  `make torture` injects all, at each node.  `make test-full`
also freezes nodes and drops their packets, in a cluster with a data shard.
"""

import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from distlog import SyncClient
from distlog.errors import DistlogError
from tests.support.own_network import needs_own_network, run_in_own_network
from tests.system.celery.project import Project, wait
from tests.system.proxies.balancers import BALANCERS, HiddenCluster, balancer, executable_of

PACE_S = 0.1
# The new records and tasks that must arrive in each state of the cluster.
STEP_COUNT = 5


class Clients(ExitStack):
    """A producer, a member of a group, and Celery's sender and worker, which all keep working."""

    def start(self, address, directory, topic):
        self._topic = topic
        self._written_count = 0
        self._sent_count = 0
        self._consumed = []
        self._stopped = threading.Event()
        self._project = self.enter_context(Project(directory, f"distlog://{address}/app"))
        self._worker = self._project.worker()
        self._writer = self.enter_context(SyncClient(address))
        self._reader = self.enter_context(SyncClient(address))
        self._records = self._reader.consume(topic, group="readers")
        threads = self.enter_context(ThreadPoolExecutor(3))
        self.callback(self._records.stop)
        self.callback(self._stopped.set)
        self._senders = [threads.submit(self._produce), threads.submit(self._send_tasks)]
        self._member = threads.submit(self._consume)

    def _produce(self):
        with self._writer.producer(self._topic) as producer:
            while not self._stopped.wait(PACE_S):
                producer.produce(b"%d" % self._written_count)
                self._written_count += 1

    def _send_tasks(self):
        while not self._stopped.wait(PACE_S):
            self._project.send("note", self._sent_count)
            self._sent_count += 1

    def _consume(self):
        with self._records as records:
            for record in records:
                self._consumed.append(int(record.value))

    def _tasks(self):
        return [number for number, _ in self._project.runs()]

    def _await(self, condition, what):
        def holds():
            assert self._worker.poll() is None, "the worker has ended"
            for thread in (*self._senders, self._member):
                if thread.done():
                    thread.result()
            return condition()

        try:
            wait(holds, what)
        except AssertionError as error:
            error.add_note(f"{self._written_count} records written, {len(self._consumed)} read")
            error.add_note(f"the log has {self._writer.describe_topic(self._topic).high_watermark}")
            raise

    def await_progress(self, state):
        """Wait for a record and a task that have not been sent yet."""
        record = self._written_count + STEP_COUNT
        task = self._sent_count + STEP_COUNT
        self._await(lambda: record in self._consumed, f"{state}: the group gets new records")
        self._await(lambda: task in self._tasks(), f"{state}: the worker runs new tasks")

    def finish(self):
        """Check that nothing is lost, and that the log has each record once.  Return a summary."""
        self._stopped.set()
        for sender in self._senders:
            sender.result()
        written = list(range(self._written_count))
        self._await(lambda: written[-1] in self._consumed, "the group gets the last record")
        self._await(lambda: len(set(self._tasks())) == self._sent_count, "all tasks run")
        self._records.stop()
        self._member.result()
        stored = self._reader.consume(self._topic, end="latest")
        assert [int(each.value) for each in stored] == written
        # Groups and Celery deliver at least once.
        assert list(dict.fromkeys(self._consumed)) == written
        return (
            f"{len(written)} records in {len(self._consumed)} deliveries, "
            f"{self._sent_count} tasks in {len(self._tasks())} runs"
        )


# Each fault yields the name of each state in which the clients must work.


def killed_leader(nodes):
    nodes.kill(nodes.leader)
    yield "leader killed"
    nodes.restart()


def isolated_entry(nodes):
    wait(lambda: any(map(nodes.relayed_count, nodes.names)), "a node relays calls")
    nodes.isolate(max(nodes.names, key=nodes.relayed_count))
    yield "entry isolated"
    nodes.heal()


def each_node_isolated(nodes):
    for name in nodes.names:
        nodes.isolate(name)
        yield f"{name} isolated"
        nodes.heal()
        yield "healed"


def rolling_restart(nodes):
    for name in nodes.names:
        nodes.stop(name)
        yield f"{name} stopped"
        nodes.restart(name)
    yield "restarted"


def each_node_paused(nodes):
    for name in nodes.names:
        nodes.pause(name)
        yield f"{name} paused"
        nodes.resume(name)
        yield "resumed"


def each_node_without_packets(nodes):
    """Needs a network namespace."""
    nft = executable_of("nft")
    for name in nodes.names:
        rules = f"ip daddr {nodes.hosts[name]} drop; ip saddr {nodes.hosts[name]} drop;"
        table = f"table ip cut {{ chain c {{ type filter hook input priority 0; {rules} }}\n}}\n"
        subprocess.run([nft, "-f", "-"], input=table, text=True, check=True)
        nodes.isolate(name)
        yield f"{name} without packets"
        subprocess.run([nft, "delete table ip cut"], check=True)
        nodes.heal()
        yield "healed"


FULL_DRILL = (isolated_entry, killed_leader, each_node_isolated, rolling_restart)
SHORT_DRILLS = {
    "nginx": (killed_leader,),
    "haproxy": (isolated_entry,),
    "traefik": (isolated_entry,),
}
SILENT_DRILL = (each_node_paused, each_node_without_packets, killed_leader)
# nginx never notices a frozen node, so without `hash` every third call would hang.
EACH_CALL_DRILL = (each_node_without_packets, killed_leader)


def drill(program, faults, directory, shards=1, edit=lambda text: text):
    """Check that the clients work during each fault, and return a summary."""
    pauses = []
    with (
        closing(HiddenCluster(shards=shards)) as nodes,
        balancer(program, nodes, directory, edit) as address,
        Clients() as clients,
    ):
        with SyncClient(address) as log:
            log.create_topic("drill", shards=[shards - 1])
        clients.start(address, directory, "drill")
        clients.await_progress("no fault")
        for fault in faults:
            for state in fault(nodes):
                began_s = time.monotonic()
                clients.await_progress(state)
                pauses.append(f"{state} {time.monotonic() - began_s:.1f} s")
        return f"Through {program}: {clients.finish()}; {', '.join(pauses)}"


@pytest.mark.sampled
@pytest.mark.parametrize("program", BALANCERS)
def test_clients_survive_faults(program, tmp_path, pytestconfig, figure):
    faults = FULL_DRILL if pytestconfig.getoption("--full-counts") else SHORT_DRILLS[program]
    figure(drill(program, faults, tmp_path))


def silent_drill(program, removed_line):
    def edit(text):
        assert removed_line in text
        return text.replace(removed_line, "")

    faults = EACH_CALL_DRILL if removed_line else SILENT_DRILL
    with tempfile.TemporaryDirectory() as directory:
        print(drill(program, faults, Path(directory), shards=2, edit=edit))


@needs_own_network
@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("program", "removed_line"),
    [("nginx", ""), ("nginx", "hash $connection;"), ("traefik", "")],
    ids=["nginx", "nginx-each-call", "traefik"],
)
def test_clients_survive_silent_nodes(program, removed_line, tmp_path, figure):
    executable_of(program)
    executable_of("nft")
    arguments = program, removed_line
    figure(run_in_own_network(silent_drill, tmp_path, timeout_s=880, arguments=arguments))


def test_nginx_needs_the_guides_size_limit(tmp_path):
    def with_default_limit(text):
        return text.replace("client_max_body_size 0;", "")

    def write(address, **options):
        with SyncClient(address) as log, log.producer("large", **options) as producer:
            producer.produce_many([bytes(1_500_000)] * 3)

    with closing(HiddenCluster(1)) as nodes:
        with balancer("nginx", nodes, tmp_path) as address, SyncClient(address) as log:
            log.create_topic("large", configs={"max.message.bytes": "2000000"})
            write(address)
            assert log.describe_topic("large").high_watermark == 3
        with (
            balancer("nginx", nodes, tmp_path, with_default_limit) as address,
            pytest.raises(DistlogError, match="client_max_body_size 0"),
        ):
            write(address, delivery_timeout_s=6)
