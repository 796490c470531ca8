"""A bug in each loop of a node's process either stops the node, or is logged.

tests/simulation/failover/test_task_errors.py has the loops of the node itself.
"""

import asyncio
import inspect
import signal
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import grpc.aio
import pytest

import distlog
from distlog.api.log.v1 import log_pb2
from distlog.base import tasks
from distlog.base.runtime import SystemClock, TcpNetwork, ThreadWorker
from distlog.client.transport.attempts import read_error
from distlog.errors import InternalError
from distlog.node import serve
from distlog.node.config import ServeConfig
from distlog.node.config.kinds import Address
from distlog.node.embedded.channel import InProcessChannel
from distlog.node.embedded.node import ADDRESS
from distlog.node.logs import LogMemory
from distlog.node.node import Node
from distlog.node.real import node_settings
from distlog.security import issuer_keys, tls
from distlog.security.audit import AuditLog
from distlog.security.issuer_keys import IssuerKeys
from distlog.security.network import TlsNetwork
from distlog.security.policy_file import PolicyFile
from distlog.security.tls import Credentials
from distlog.server.common import authorization
from distlog.server.common.gate import Gate
from distlog.server.grpc.log.consume import ConsumeCalls
from distlog.server.grpc.transport import certificate_watch
from distlog.server.grpc.transport.certificate_watch import CertificateWatch
from distlog.server.grpc.transport.connections import ConnectionWatch
from distlog.server.kafka import connection, listen
from distlog.server.kafka.connection import Connections
from tests.support import kafka_server
from tests.support.authorities import Pki
from tests.support.kafka_server import until
from tests.support.running import run_by
from tests.support.tokens import AUDIENCE, ISSUER, KEY, key_set
from tests.unit.security.fake_worker import Worker

BUG = "a planted bug"
ANY_PORT = Address("127.0.0.1", 0)
PAUSES = (
    (tasks, "RESTART_DELAY_MIN_S"),
    (authorization, "FILE_INTERVAL_S"),
    (tls, "POLL_INTERVAL_S"),
    (certificate_watch, "POLL_INTERVAL_S"),
    (listen, "POLL_INTERVAL_S"),
    (issuer_keys, "FILE_PAUSE_S"),
)


class Process:
    """`distlog serve` in the test's process, with TLS, a policy file and an issuer's keys."""

    def __init__(self, directory, monkeypatch):
        self._directory = directory
        self._monkeypatch = monkeypatch
        self.paths = Pki(directory).node("n1")
        self.certificate = Path(self.paths.cert)
        self.policy = directory / "policy.csv"
        self.policy.write_text("p, root, *, *\n")
        self.keys = directory / "keys.json"
        self.keys.write_bytes(key_set(KEY))
        self.raised_count = 0
        self.gates = self._collect(Gate)
        self._nodes = self._collect(Node)
        self._workers = self._collect(ThreadWorker)
        for module, name in PAUSES:
            monkeypatch.setattr(module, name, 0.005)

    def _collect(self, kind):
        made = []
        create = kind.__init__

        def collecting(instance, *arguments, **options):
            create(instance, *arguments, **options)
            made.append(instance)

        self._monkeypatch.setattr(kind, "__init__", collecting)
        return made

    def plant(self, owner, name):
        def counted(*_arguments, **_options):
            self.raised_count += 1
            broken()

        async def counted_later(*_arguments, **_options):
            counted()

        is_async = inspect.iscoroutinefunction(getattr(owner, name))
        self._monkeypatch.setattr(owner, name, counted_later if is_async else counted)

    async def run(self, client_certificates="required"):
        """Return the exit code."""
        config = ServeConfig(
            node_id="n1",
            data_dir=str(self._directory / "data"),
            listen=ANY_PORT,
            peer_listen=ANY_PORT,
            kafka_listen=(ANY_PORT,),
            http_listen=None,
            console_listen=None,
            disk_reserve_size=37 << 20,
            tls_ca=self.paths.ca,
            tls_cert=self.paths.cert,
            tls_key=self.paths.key,
            client_certificates=client_certificates,
            acl_policy=str(self.policy),
            oidc_issuer=ISSUER,
            oidc_audience=AUDIENCE,
            oidc_keys=str(self.keys),
        )
        settings = replace(node_settings(config), listens_first=False)
        code = await serve._run(config, settings, None, 1024, LogMemory())
        if code:
            # A real process ends here.
            self._nodes[0].abandon()
            self._nodes[0].close_files()
        for worker in self._workers:
            if worker._thread.is_alive():
                worker.close()
        return code


class Stream:
    """The access of an open stream."""

    is_logged_out = False


@pytest.fixture
def process(tmp_path, monkeypatch):
    return Process(tmp_path, monkeypatch)


def logged_errors(caplog):
    return [(each.levelname, str(each.exc_info[1])) for each in caplog.records if each.exc_info]


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (PolicyFile, "refresh"),
        (authorization, "follow_policy"),
        (Credentials, "refresh"),
        (CertificateWatch, "_end_expired"),
        (IssuerKeys, "_adopt"),
        (Gate, "_end_logged_out"),
        (Connections, "check_timeouts"),
    ],
)
async def test_bug_in_guard_stops_node(process, caplog, owner, name):
    process.plant(owner, name)
    assert await process.run() == 1
    assert logged_errors(caplog) == [("CRITICAL", BUG)]


async def test_bug_in_recheck_of_streams_stops_node(process, caplog):
    process.plant(Gate, "_recheck_watched")
    running = asyncio.create_task(process.run())
    await until(lambda: process.gates)
    process.gates[0]._watched[Stream()] = None
    assert await running == 1
    assert logged_errors(caplog) == [("CRITICAL", BUG)]


@pytest.mark.parametrize(
    ("owner", "name"),
    [(serve, "return_memory"), (ConnectionWatch, "refresh"), (authorization, "watch_for_lockout")],
)
async def test_harmless_loop_starts_again(process, caplog, owner, name):
    process.plant(owner, name)
    running = asyncio.create_task(process.run(client_certificates="none"))
    await until(lambda: process.raised_count >= 2)
    signal.raise_signal(signal.SIGTERM)
    assert await running == 0
    assert logged_errors(caplog) == process.raised_count * [("ERROR", BUG)]


async def test_bad_files_stop_no_node(process, caplog):
    problems = ("policy file is invalid", "certificates are invalid", "cannot fetch the issuer's")
    running = asyncio.create_task(process.run())
    await until(lambda: process.gates and process.gates[0].tokens.keys.count)
    process.policy.write_bytes(b"\xff\x00p, (")
    process.keys.unlink()
    process.certificate.write_text("-----BEGIN CERTIFICATE-----\n")
    await until(lambda: all(each in caplog.text for each in problems))
    signal.raise_signal(signal.SIGTERM)
    assert await running == 0
    assert not logged_errors(caplog)


def broken(*_arguments, **_options):
    raise RuntimeError(BUG)


async def broken_later(*_arguments, **_options):
    broken()


async def test_audit_writer_counts_its_loss_and_starts_again(monkeypatch, caplog):
    monkeypatch.setattr(tasks, "RESTART_DELAY_MIN_S", 0.001)
    call = {"peer": "", "method": "", "topic": "", "outcome": "DENIED", "request_id": ""}
    written = []

    def append(data):
        if b"alice" in data:
            audit.note(subject="bob", **call)
            broken()
        written.append(data)

    audit = AuditLog(SimpleNamespace(append=append), Worker(), SystemClock(), str)
    audit.note(subject="alice", **call)
    await until(lambda: written)
    assert await audit.close()
    assert (audit.lost_count, audit.written_count) == (1, 1)
    assert logged_errors(caplog) == [("ERROR", BUG)]


async def test_bug_in_handshake_closes_its_connection(caplog):
    network = TlsNetwork(TcpNetwork(), broken, SystemClock())
    async with await network.listen(asyncio.Protocol, "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        assert await reader.read() == b""
        writer.close()
    assert logged_errors(caplog) == [("ERROR", BUG)]


async def test_bug_in_embedded_stream_is_an_internal_error(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(ConsumeCalls, "consume_batch", broken_later)
    async with distlog.open(tmp_path, durability="os") as client:
        node = client._routing.pool.at(ADDRESS)
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await node.consume_batch(log_pb2.ConsumeBatchRequest()).read()
    assert isinstance(read_error(raised.value, ""), InternalError)
    assert logged_errors(caplog) == [("ERROR", BUG)]


async def test_bug_around_embedded_handler_ends_its_stream(caplog):
    channel = InProcessChannel({"/test/stream": broken_later})
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await channel.stream_stream("/test/stream")().read()
    assert raised.value.code() is grpc.StatusCode.INTERNAL
    assert logged_errors(caplog) == [("ERROR", BUG)]


@run_by(kafka_server.serve)
async def test_bug_in_kafka_request_closes_its_connection(server, *, monkeypatch, caplog):
    monkeypatch.setattr(connection, "dispatch", broken_later)
    client = await server.connect()
    client.send(18, 0, {})
    assert await client.is_closed()
    assert logged_errors(caplog) == [("ERROR", BUG)]
