"""Three nodes of etcd or of Kafka on loopback."""

import contextlib
import json
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection, HTTPException
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.cluster import HOST, NAMES, free_ports, stop

JARS = Path(__file__).parents[2] / ".venv" / "kafka-broker"
# As kafka-server-start.sh sets them, with a smaller heap.
JAVA = (
    *("java", "-server", "-Xms512m", "-Xmx512m", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20"),
    *("-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent"),
    *("-Djava.awt.headless=true", "-Djava.net.preferIPv4Stack=true"),
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
)
CLUSTER_ID = "ZGlzdGxvZy1iZW5jaG1hcg"
START_DEADLINE_S = 300.0


@dataclass(frozen=True, slots=True)
class KafkaCluster:
    """The addresses of the brokers, with commas, and their processes in the same order."""

    brokers: str
    pids: Sequence[int]


def missing_peers() -> dict[str, str]:
    """Return how to install each peer that is not there."""
    missing = {}
    if shutil.which("etcd") is None:
        missing["etcd"] = "install the Debian package etcd-server, or put etcd on the PATH"
    if shutil.which("java") is None or not any(JARS.glob("kafka_*.jar")):
        missing["Kafka"] = "install Java and Maven, and run `make kafka-broker`"
    if shutil.which("nats-server") is None or find_spec("nats") is None:
        missing["NATS"] = "install the Debian package nats-server, and `pip install nats-py`"
    return missing


class EtcdCluster(NamedTuple):
    leader_address: str
    follower_address: str
    leader_pid: int


@contextlib.contextmanager
def etcd_cluster(root: Path) -> Iterator[EtcdCluster]:
    """Run three nodes of etcd."""
    ports = free_ports(2 * len(NAMES))
    clients = [f"{HOST}:{port}" for port in ports[: len(NAMES)]]
    peers = [f"http://{HOST}:{port}" for port in ports[len(NAMES) :]]
    members = ",".join(f"{name}={peer}" for name, peer in zip(NAMES, peers, strict=True))
    commands = {}
    for name, client, peer in zip(NAMES, clients, peers, strict=True):
        commands[name] = ["etcd", "--name", name, "--data-dir", str(root / name)]
        commands[name] += ["--listen-client-urls", f"http://{client}"]
        commands[name] += ["--advertise-client-urls", f"http://{client}"]
        commands[name] += ["--listen-peer-urls", peer]
        commands[name] += ["--initial-advertise-peer-urls", peer]
        commands[name] += ["--initial-cluster", members, "--log-level", "warn"]
        commands[name] += ["--quota-backend-bytes", str(8 << 30)]
    with processes(root, commands) as started:
        ends_at = time.monotonic() + START_DEADLINE_S
        while time.monotonic() < ends_at:
            if leader := next(filter(_leads, clients), None):
                try:
                    follower = next(client for client in clients if client != leader)
                    yield EtcdCluster(leader, follower, started[clients.index(leader)].pid)
                finally:
                    # The data is thrown away, and an orderly stop of all nodes at once is slow.
                    for process in started:
                        process.kill()
                return
            time.sleep(0.1)
        raise SystemExit(f"etcd has no leader after {START_DEADLINE_S:g} s{_said(root)}")


def _leads(address: str) -> bool:
    """Tell whether the node of etcd at this address is the leader."""
    try:
        with contextlib.closing(HTTPConnection(address, timeout=1)) as connection:
            connection.request("POST", "/v3/maintenance/status", "{}")
            status = json.load(connection.getresponse())
    except OSError, HTTPException:
        return False
    return "leader" in status and status["leader"] == status["header"]["member_id"]


@contextlib.contextmanager
def kafka_cluster(root: Path, names: Sequence[str] = NAMES) -> Iterator[KafkaCluster]:
    """Run a node of Kafka for each name.  Each is a broker and a controller."""
    from confluent_kafka import KafkaException
    from confluent_kafka.admin import AdminClient

    ports = free_ports(2 * len(names))
    brokers = [f"{HOST}:{port}" for port in ports[: len(names)]]
    controllers = [f"{HOST}:{port}" for port in ports[len(names) :]]
    java = [*JAVA, "-cp", f"{JARS}/*"]
    nodes = {}
    for number, (name, broker, controller) in enumerate(
        zip(names, brokers, controllers, strict=True), 1
    ):
        nodes[name] = {
            "process.roles": "broker,controller",
            "node.id": number,
            "controller.quorum.voters": ",".join(
                f"{voter}@{address}" for voter, address in enumerate(controllers, 1)
            ),
            "listeners": f"PLAINTEXT://{broker},CONTROLLER://{controller}",
            "advertised.listeners": f"PLAINTEXT://{broker}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "inter.broker.listener.name": "PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "log.dirs": root / name,
            "min.insync.replicas": min(2, len(names)),
            "offsets.topic.replication.factor": len(names),
            # By default, the files of a deleted topic go a minute later, during another load.
            "log.segment.delete.delay.ms": 200,
            "log.initial.task.delay.ms": 200,
        }
    with ThreadPoolExecutor(len(nodes)) as pool:
        files = [root / f"{name}.properties" for name in nodes]
        formatted = pool.map(partial(kafka_command, java), files, nodes.values())
        commands = dict(zip(nodes, formatted, strict=True))
    with processes(root, commands) as started:
        admin = AdminClient({"bootstrap.servers": ",".join(brokers), "log_level": 0})
        ends_at = time.monotonic() + START_DEADLINE_S
        broker_count = 0
        while time.monotonic() < ends_at:
            with contextlib.suppress(KafkaException):
                broker_count = len(admin.list_topics(timeout=1).brokers)
            if broker_count == len(brokers):
                try:
                    yield KafkaCluster(",".join(brokers), [process.pid for process in started])
                finally:
                    # The data is thrown away, and an orderly stop of all nodes at once is slow.
                    for process in started:
                        process.kill()
                return
            time.sleep(0.1)
        raise SystemExit(f"Kafka is not ready after {START_DEADLINE_S:g} s{_said(root)}")


def kafka_command(java: Sequence[str], file: Path, settings: Mapping[str, object]) -> list[str]:
    """Write a Kafka node's settings to `file`, format its directory, and return its command."""
    file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()), "utf-8")
    # The optimizing compiler only slows down such a short program.
    command = [
        *java,
        "-XX:TieredStopAtLevel=1",
        "kafka.tools.StorageTool",
        "format",
        "-t",
        CLUSTER_ID,
        "-c",
        str(file),
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"Kafka does not format its directory: {done.stdout}{done.stderr}")
    return [*java, "kafka.Kafka", str(file)]


@contextlib.contextmanager
def processes(
    root: Path, commands: Mapping[str, Sequence[str]]
) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Run a command for each node.  Its output goes to a file below `root`."""
    with contextlib.ExitStack() as stack:
        started = []
        for name, command in commands.items():
            output = stack.enter_context((root / f"{name}.out").open("wb"))
            started.append(
                subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT
                )
            )
        try:
            yield started
        finally:
            stop(started)


def until_listening(root: Path, port: int) -> None:
    """Wait until a process of `processes` accepts connections."""
    ends_at = time.monotonic() + START_DEADLINE_S
    while time.monotonic() < ends_at:
        with contextlib.suppress(ConnectionError), socket.create_connection((HOST, port)):
            return
        time.sleep(0.5)
    raise SystemExit(f"nothing listens after {START_DEADLINE_S:g} s{_said(root)}")


def _said(root: Path) -> str:
    """Return the last words of each node."""
    return "".join(
        f"\n{path.stem}: {path.read_text('utf-8', 'replace')[-500:]}"
        for path in sorted(root.glob("*.out"))
    )
