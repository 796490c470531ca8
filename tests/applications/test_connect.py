"""Distributed Kafka Connect and Debezium at three real nodes.

`make test-with PROGRAM=applications` runs this.

A worker has no local state: its connectors and their positions are in compacted topics.
"""

import json
import urllib.request
from contextlib import suppress
from pathlib import Path

from tests.applications.deployment import Deployment
from tests.applications.installing import java
from tests.applications.postgres import running_postgres
from tests.support.process_cluster import free_ports

HOST = "127.0.0.1"
HTTP_TIMEOUT_S = 30
STRINGS = "org.apache.kafka.connect.storage.StringConverter"


class Worker:
    def __init__(self, deployment: Deployment, *plugins: str, exactly_once: bool = False) -> None:
        self._deployment = deployment
        self._url = f"http://{HOST}:{free_ports(HOST, 1)[0]}"
        settings = {
            "bootstrap.servers": deployment.bootstrap,
            "listeners": self._url,
            "group.id": "connect",
            "config.storage.topic": "connect-configs",
            "offset.storage.topic": "connect-offsets",
            "status.storage.topic": "connect-status",
            "key.converter": STRINGS,
            "value.converter": STRINGS,
            "exactly.once.source.support": "enabled" if exactly_once else "disabled",
            # These only shorten the test.
            "plugin.discovery": "service_load",
            "offset.flush.interval.ms": 1000,
            "scheduled.rebalance.max.delay.ms": 0,
        }
        program = java("org.apache.kafka.connect.cli.ConnectDistributed", "connect", *plugins)
        self._command = [*program, deployment.properties(settings)]

    def start(self) -> None:
        self._deployment.start(self._command)
        self._deployment.expect(lambda: self.call("/health") is not None)

    def configure(self, name: str, settings: dict[str, str]) -> None:
        """Create or change a connector.  A worker refuses that while it rebalances."""
        path = f"/connectors/{name}/config"
        self._deployment.expect(lambda: self.call(path, settings) is not None)

    def await_offsets(self, count: int) -> None:
        """Wait until source connectors have stored their positions so often."""
        topics = self._deployment.topics
        self._deployment.expect(lambda: len(topics.read("connect-offsets")) >= count)

    def call(self, path: str, body: dict | None = None) -> dict | None:
        """GET, or PUT a body.  Returns None after an error."""
        request = urllib.request.Request(
            self._url + path,
            data=body and json.dumps(body).encode(),
            headers={"Content-Type": "application/json"},
            method="PUT" if body else "GET",
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(request, timeout=HTTP_TIMEOUT_S) as response:
            return json.load(response)
        return None


class SourceFile:
    """A growing file of numbered lines, which a connector copies to the topic `lines`."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "source.txt"
        self._path.touch()
        self.lines: list[bytes] = []
        self.connector = {
            "connector.class": "FileStreamSource",
            "file": str(self._path),
            "topic": "lines",
        }

    def grow(self) -> None:
        lines = [b"line %d" % (len(self.lines) + number) for number in range(10)]
        with self._path.open("ab") as file:
            file.write(b"\n".join(lines) + b"\n")
        self.lines += lines


def test_connect_resumes_from_compacted_topics(deployment):
    worker = Worker(deployment)
    source = SourceFile(deployment.directory)
    sink = deployment.directory / "sink.txt"
    sink.touch()

    def copy_more() -> None:
        source.grow()
        deployment.expect(lambda: sink.read_bytes().splitlines(), source.lines)

    worker.start()
    worker.configure("source", source.connector)
    # The second configuration replaces the first in the topic of the configurations.
    for topic in ("other", "lines"):
        settings = {"connector.class": "FileStreamSink", "file": str(sink), "topics": topic}
        worker.configure("sink", settings)
    copy_more()
    worker.await_offsets(1)
    deployment.kill_leader()
    copy_more()
    worker.await_offsets(2)
    deployment.stop()

    for topic in ("connect-configs", "connect-offsets", "connect-status"):
        deployment.compact(topic)
    deployment.kill_leader()
    worker.start()
    copy_more()
    assert deployment.topics.values("lines") == source.lines


def test_connect_exactly_once(deployment):
    worker = Worker(deployment, exactly_once=True)
    source = SourceFile(deployment.directory)

    def expect_each_line_once() -> None:
        deployment.expect(lambda: deployment.topics.values("lines"), source.lines)

    deployment.topics.create("lines", 1)
    worker.start()
    boundary = {"transaction.boundary": "interval", "transaction.boundary.interval.ms": "3000"}
    worker.configure("source", source.connector | boundary)
    deployment.await_transaction("lines", source.grow)
    deployment.kill_leader()
    expect_each_line_once()
    source.grow()
    expect_each_line_once()
    deployment.kill_in_transaction("lines", source.grow)

    deployment.compact("connect-offsets")
    deployment.kill_leader()
    worker.start()
    source.grow()
    expect_each_line_once()


def test_debezium_resumes_from_compacted_offsets(deployment):
    worker = Worker(deployment, "debezium")

    def changes() -> list[str]:
        """Return each change as its operation and the id of its row."""
        records = deployment.topics.read("shop.public.pets")
        operations = [json.loads(each.value)["op"] if each.value else "null" for each in records]
        ids = [json.loads(each.key)["id"] for each in records]
        return [f"{operation}{number}" for operation, number in zip(operations, ids, strict=True)]

    with running_postgres(HOST) as (port, sql, _):
        sql("create table pets (id int primary key, name text); insert into pets values (1, 'cat')")
        worker.start()
        settings = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "topic.prefix": "shop",
            "database.hostname": HOST,
            "database.port": str(port),
            "database.user": "postgres",
            "database.dbname": "postgres",
        }
        for part in ("key", "value"):
            settings[f"{part}.converter"] = "org.apache.kafka.connect.json.JsonConverter"
            settings[f"{part}.converter.schemas.enable"] = "false"
        worker.configure("pets", settings)
        deployment.expect(changes, ["r1"])
        worker.await_offsets(1)
        sql("insert into pets values (2, 'dog')")
        deployment.kill_leader()
        sql("update pets set name = 'fox' where id = 2")
        deployment.expect(changes, ["r1", "c2", "u2"])
        worker.await_offsets(2)
        deployment.stop()

        deployment.compact("connect-offsets")
        deployment.kill_leader()
        sql("delete from pets where id = 1; insert into pets values (3, 'owl')")
        worker.start()
        # Without its offset, Debezium would read the table again.
        deployment.expect(changes, ["r1", "c2", "u2", "d1", "null1", "c3"])
        deployment.stop()
