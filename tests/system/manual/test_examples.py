"""The programs of examples/ survive the faults that their guides name.

`test_guides.py` runs those that need only a shell.
"""

import http.client
import json
import signal
import socket
import sqlite3
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from grpc_tools import protoc

from distlog import SyncClient
from distlog.errors import OffsetOutOfRange
from distlog.testing import Cluster, cluster, node
from tests.support.django_shop import Shop, relayed_orders
from tests.support.paths import ROOT
from tests.support.sessions import EXAMPLES, GUIDES, environment

PEOPLE = 'name,note\r\nAnn,"one\ntwo"\r\nZoë,\r\n'
# More than the 100 calls that one connection carries.
READER_COUNT = 120


@pytest.fixture(scope="module")
def log() -> Iterator[Cluster]:
    with node() as started:
        yield started


@pytest.fixture(scope="module")
def three_nodes() -> Iterator[Cluster]:
    with cluster(3) as started:
        yield started


@pytest.fixture
def nodes(three_nodes: Cluster) -> Cluster:
    three_nodes.restart()
    return three_nodes


@contextmanager
def running(log: Cluster, *arguments: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run Python with these arguments, by default in examples/, and kill it at the end."""
    options = {"cwd": EXAMPLES, "stdout": subprocess.PIPE} | options
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, env=environment(log.address), text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(log: Cluster, *arguments: str, **options: Any) -> str:
    with running(log, *arguments, **options) as process:
        output = process.stdout.read()
        assert process.wait() == 0
    return output


def test_csv_file_comes_back_unchanged(log: Cluster, tmp_path: Path) -> None:
    # As Excel saves it.
    (tmp_path / "people.csv").write_text(PEOPLE, "utf-8-sig", newline="")
    output_of(log, str(EXAMPLES / "csv_copy.py"), cwd=tmp_path)
    assert (tmp_path / "copy.csv").read_bytes().decode() == PEOPLE


def test_notebook_cell_works_in_running_loop(log: Cluster) -> None:
    # A notebook shows the value of the last expression, and runs an event loop.
    *lines, last = (EXAMPLES / "notebook_cell.py").read_text().strip().split("\n")
    body = "\n".join(f"    {line}" for line in (*lines, f"print({last})"))
    program = f"import asyncio\n\nasync def cell():\n{body}\n\nasyncio.run(cell())\n"
    assert f"```text\n{output_of(log, '-c', program)}```" in (GUIDES / "client.md").read_text()


def test_stopped_member_repeats_no_record(log: Cluster) -> None:
    lines = []
    with SyncClient(log.address) as client:
        client.create_topic("jobs", partition_count=8)
        for numbers in (range(16), range(16, 24)):
            for number in numbers:
                client.produce("jobs", b"%d" % number, partition=number % 8)
            with running(log, "group_worker.py") as worker:
                lines += [worker.stdout.readline() for _ in numbers]
                worker.terminate()
                assert (worker.stdout.read(), worker.wait()) == ("", 0)
    assert sorted(int(line.split()[2]) for line in lines) == list(range(24))


def test_stopped_worker_finishes_its_jobs_and_begins_no_others(log: Cluster) -> None:
    with SyncClient(log.address) as client:
        client.create_topic("reports")
        for month in (b"january", b"february", b"march"):
            client.produce("reports", month)
        # The second job sends the signal, so it always arrives while both jobs run.
        work = "    await asyncio.sleep(1)"
        signalling = f"    if job.offset == 1: signal.raise_signal(signal.SIGTERM)\n{work}"
        program = (EXAMPLES / "graceful_worker.py").read_text().replace(work, signalling)
        output = output_of(log, "-c", program)
        with client.queue("reports", group="renderers", until_empty=True) as jobs:
            left = []
            jobs.run(lambda job: left.append((job.value, job.attempt)))
    assert left == [(b"march", 1)]
    assert f"```text\n{output}```" in (GUIDES / "client.md").read_text()


@pytest.fixture
def shards() -> Iterator[Cluster]:
    with cluster(1, shards=2, default_shards="all") as started:
        yield started


@pytest.mark.full
def test_killed_worker_bills_each_purchase_once(shards: Cluster) -> None:
    purchases = [b"%d" % number for number in range(300)]
    program = (EXAMPLES / "billing_worker.py").read_text()
    program = program.replace('group="billing"', 'group="billing", session_timeout_s=1')
    with SyncClient(shards.address) as client:
        client.create_topic("purchases", partition_count=4)
        client.create_topic("bills", shards=[0])
        with client.producer("purchases") as producer:
            for purchase in purchases:
                producer.produce(purchase, key=purchase)
        for last in (20, len(purchases) - 1):
            with running(shards, "-c", program), client.consume("bills") as bills:
                next(bill for bill in bills if bill.offset == last)
        found = [bill.value for bill in client.consume("bills", end="latest")]
    assert sorted(found) == sorted(b"bill for " + purchase for purchase in purchases)


# --- Event sourcing ---


@pytest.fixture
def guide(log: Cluster) -> Iterator[ModuleType]:
    """The functions of the guide's program.  Their topics exist."""
    functions, _ = (EXAMPLES / "event_sourcing.py").read_text().split("\nwith SyncClient()")
    module = ModuleType("guide")
    exec(functions, vars(module))
    with SyncClient(log.address) as client:
        for topic in ("accounts", "snapshots"):
            client.create_topic(topic, configs=module.INDEXED)
        yield module
        for topic in ("accounts", "snapshots"):
            client.delete_topic(topic)


@pytest.mark.parametrize("new_keys", ["", "a", "aa", "aaa", "bb", "bba"])
def test_accounts_forget_lost_events(log: Cluster, guide: ModuleType, new_keys: str) -> None:
    with SyncClient(log.address) as client, closing(sqlite3.connect(":memory:")) as database:
        for value in (b"100", b"400", b"500"):
            client.produce("accounts", value, key=b"a", timestamp_ms=1)
        guide.save_snapshot(client, "a")
        guide.project(client, database)

        # As after a failover, only the first event is left, and new ones reuse the lost offsets.
        client.delete_topic("accounts")
        client.create_topic("accounts", configs=guide.INDEXED)
        client.produce("accounts", b"100", key=b"a", timestamp_ms=1)
        balances = Counter({b"a": 100})
        for key in map(str.encode, new_keys):
            client.produce("accounts", b"1", key=key)
            balances[key] += 1

        assert guide.load(client, "a")[0] == balances[b"a"]
        guide.project(client, database)
        assert dict(database.execute("SELECT * FROM balances")) == balances


def test_snapshot_and_projection_skip_applied_events(log: Cluster, guide: ModuleType) -> None:
    with SyncClient(log.address) as client, closing(sqlite3.connect(":memory:")) as database:
        guide.save_snapshot(client, "a")
        for value in (b"100", b"20"):
            client.produce("accounts", value, key=b"a")
        guide.save_snapshot(client, "a")
        guide.project(client, database)
        client.produce("accounts", b"3", key=b"a")
        # Starting again from the first event would now fail, or miss the 100.
        client.trim_topic("accounts", start_offset=1)
        assert guide.load(client, "a")[0] == 123
        guide.project(client, database)
        assert database.execute("SELECT * FROM balances").fetchall() == [(b"a", 123)]


def test_trim_does_not_empty_the_projection(log: Cluster, guide: ModuleType) -> None:
    with SyncClient(log.address) as client, closing(sqlite3.connect(":memory:")) as database:
        client.produce("accounts", b"100", key=b"a")
        guide.project(client, database)
        client.trim_topic("accounts", start_offset=1)
        with pytest.raises(OffsetOutOfRange):
            guide.project(client, database)
        assert database.execute("SELECT * FROM balances").fetchall() == [(b"a", 100)]


# --- FastAPI ---


class Chat:
    """The running service."""

    def __init__(self, log: Cluster, stack: ExitStack, directory: Path = EXAMPLES) -> None:
        self._stack = stack
        # The server inherits a listening socket, so the test need not wait for it.
        with socket.create_server(("127.0.0.1", 0), backlog=READER_COUNT) as listening:
            self._port = listening.getsockname()[1]
            number = listening.fileno()
            command = "-m", "uvicorn", "fastapi_chat:app", "--fd", str(number), "--no-access-log"
            self.process = stack.enter_context(
                running(log, *command, cwd=directory, pass_fds=[number], stderr=subprocess.PIPE)
            )

    def say(self, text: bytes) -> int:
        return json.load(self._request("POST", "/say", body=text))["offset"]

    def events(self, seen: int | None = None) -> http.client.HTTPResponse:
        headers = {} if seen is None else {"Last-Event-ID": str(seen)}
        return self._request("GET", "/events", headers=headers)

    def _request(self, method: str, path: str, **options: Any) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=60)
        self._stack.callback(connection.close)
        connection.request(method, path, **options)
        return connection.getresponse()


def expect(reader: http.client.HTTPResponse, event: bytes) -> None:
    assert reader.read(len(event)) == event


@pytest.mark.sampled
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_service_stops_with_readers_connected(log: Cluster, number: signal.Signals) -> None:
    with ExitStack() as stack:
        chat = Chat(log, stack)
        offset = chat.say(b"first")
        readers = [chat.events(offset) for _ in range(READER_COUNT)]
        chat.say(b"hello")
        for reader in readers:
            expect(reader, b"id: %d\ndata: hello\n\n" % (offset + 1))
        chat.process.send_signal(number)
        # A response that is cut off raises IncompleteRead.
        assert {reader.read() for reader in readers} == {b""}
        lines = chat.process.stderr.read().splitlines()
    assert "INFO:     Application shutdown complete." in lines
    assert [line for line in lines if not line.startswith("INFO:")] == []


def test_quiet_stream_has_a_heartbeat_and_no_buffer(log: Cluster, tmp_path: Path) -> None:
    program = (EXAMPLES / "fastapi_chat.py").read_text()
    program = program.replace("HEARTBEAT_S = 15", "HEARTBEAT_S = 1")
    (tmp_path / "fastapi_chat.py").write_text(program)
    with ExitStack() as stack:
        chat = Chat(log, stack, tmp_path)
        reader = chat.events(chat.say(b"last"))
        assert reader.headers["X-Accel-Buffering"] == "no"
        expect(reader, b":\n\n")


def test_browser_misses_nothing_when_the_leader_dies(nodes: Cluster) -> None:
    second = b"id: 1\ndata: again\n\n"
    with ExitStack() as stack:
        chat = Chat(nodes, stack)
        assert chat.say(b"hello\r\nthere") == 0
        reader = chat.events()
        expect(reader, b"id: 0\ndata: hello\ndata: there\n\n")
        nodes.kill(nodes.leader)
        assert chat.say(b"again") == 1
        expect(reader, second)
        expect(chat.events(seen=0), second)
        assert chat.events(seen=99).read() == b"id:\n\n"


# --- Django ---


def test_outbox_is_exactly_once_when_relays_overlap_and_die(nodes: Cluster, tmp_path: Path) -> None:
    orders = list(range(1, 1201))
    with Shop(nodes.address, tmp_path) as shop, SyncClient(nodes.address) as client:
        shop.place_orders(len(orders))
        client.create_topic("orders")
        with closing(sqlite3.connect(tmp_path / "shop.sqlite3")) as database:
            # This lock holds the relays between a write and its deletion, where they are killed.
            database.execute("begin immediate")
            relays = [shop.start("relay_outbox") for _ in range(2)]
            with client.consume("orders") as records:
                records.take(250)
            for relay in relays:
                relay.kill()
                relay.wait()
        relays = [shop.start("relay_outbox", "--until-empty") for _ in range(2)]
        with client.consume("orders", start=250) as records:
            records.take(1)
        nodes.kill(nodes.leader)
        assert [relay.wait() for relay in relays] == [0, 0]
        assert relayed_orders(client) == orders


def test_outbox_consumer_bills_a_repeated_event_once(log: Cluster, tmp_path: Path) -> None:
    with Shop(log.address, tmp_path) as shop, SyncClient(log.address) as client:
        client.create_topic("orders")
        for order in (1, 2, 1, 2, 3):
            client.produce("orders", b'{"order": %d}' % order, headers={"event": b"%032d" % order})
        consumer = shop.start("bill_orders")
        assert shop.bills(last_order=3) == [1, 2, 3]
        consumer.terminate()
        assert consumer.wait() == 0


# --- gRPC ---


def test_generated_stub_cannot_be_imported_beside_the_client(tmp_path: Path) -> None:
    """The guide quotes this error, and names the stub to import instead."""

    assert protoc.main(["", f"-I{ROOT}/proto/log/v1", f"--python_out={tmp_path}", "log.proto"]) == 0
    command = [sys.executable, "-c", "import log_pb2, distlog; distlog.SyncClient()"]
    failed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "duplicate symbol" in failed.stderr
    assert "duplicate symbol" in (GUIDES / "grpc.md").read_text()
