"""Strangers and other subjects cannot use up what a client of the console needs."""

import asyncio
import contextlib
import json
import socket
from base64 import b64encode
from collections.abc import Awaitable, Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.errors import Overloaded
from distlog.node.config import load
from distlog.node.console_port import ConsoleInterfaces, ConsolePort
from distlog.security.authorizer import Authorizer
from distlog.security.logins import Logins
from distlog.security.policy import Permission
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate, NoAudit
from distlog.server.grpc.services import Services
from distlog.server.http.limits import ConsoleLimits, Quota
from tests.support.one_node import OneNode, on_node
from tests.support.running import run_by
from tests.unit.security.fake_worker import Worker

LIMITS = ConsoleLimits(
    connection_count_max=8,
    records_body_size_max=4000,
    bodies_size_max=4000,
    read_count_max=2,
    tail_count_max=2,
    page_size_max=8 << 20,
)
RULES = (Permission("alice", "*", "*"), Permission("*", "default", "consume"))
ALICE = f"Authorization: Basic {b64encode(b'alice:a password').decode()}\r\n"
LOGIN = json.dumps({"user": "alice", "password": "a password"}).encode()
RECORDS = "/v1/topics/default/records"
TAIL = "/v1/topics/default/tail"


def request(method: str, path: str, login: str = "", body: bytes = b"") -> bytes:
    head = (
        f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{login}Content-Type: application/json\r\n"
    )
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def begin(self, data: bytes) -> tuple[int, int]:
        """Send a request, and return the status and the size of the response.

        Its body stays unread.
        """
        self.writer.write(data)
        first, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines if line)
        return int(first.split()[1]), int(headers.get("content-length", 0))

    async def ask(self, data: bytes) -> int:
        status, size = await self.begin(data)
        await self.reader.readexactly(size)
        return status


class Console:
    def __init__(self, node: OneNode, port: int) -> None:
        self.node = node
        self._port = port
        self.connections: list[Connection] = []

    async def connect(self) -> Connection:
        own = socket.socket()
        # A small buffer, so that a response that nobody reads stays in the node.
        own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        own.connect(("127.0.0.1", self._port))
        self.connections.append(Connection(*await asyncio.open_connection(sock=own)))
        return self.connections[-1]

    async def stall(self, data: bytes, count: int) -> None:
        """Open connections that send a request less its last byte; wait until the node reads it."""
        for _ in range(count):
            connection = await self.connect()
            head, _, body = data.partition(b"\r\n\r\n")
            status, _ = await connection.begin(head + b"\r\nExpect: 100-continue\r\n\r\n")
            assert status == 100
            connection.writer.write(body[:-1])


def serve(body: Callable[[Console], Awaitable[None]]) -> None:
    async def run(node: OneNode) -> None:
        node.put_rules(RULES)
        node.add_user("alice", "a password")
        authorizer = Authorizer()
        random_bytes = Random(1).randbytes
        await follow_policy(node.log.policy, authorizer, is_strict=True)
        worker: Any = Worker()
        worker.close = lambda: None
        logins = Logins(node.log.users, worker, random_bytes, allows_plaintext_passwords=True)
        gate = Gate(authorizer, NoAudit(), random_bytes, logins=logins)
        services = Services(
            node.log, random_bytes=random_bytes, now=SystemClock().monotonic, gate=gate
        )
        forwarder = SimpleNamespace(handlers={})
        parts: Any = SimpleNamespace(replicated_log=node.log, forwarder=forwarder)
        interfaces = ConsoleInterfaces(SystemClock(), worker, TcpNetwork())
        config = load({"console_listen": "127.0.0.1:0"}, {})
        port = ConsolePort(config, parts, gate, services, interfaces, LIMITS)
        console = Console(node, int((await port.start(TcpNetwork())).rpartition(":")[2]))
        try:
            async with asyncio.timeout(15):
                await body(console)
        finally:
            for each in console.connections:
                each.writer.transport.abort()
            await port.stop(0)

    on_node(run)


@pytest.mark.parametrize("path", ["/v1/session", RECORDS])
@run_by(serve)
async def test_stalled_bodies_block_no_write_and_no_login(console: Console, *, path: str) -> None:
    await console.stall(request("POST", path, body=b" " * 1000), 4)
    alice = await console.connect()
    assert await alice.ask(request("POST", "/v1/session", body=LOGIN)) == 200
    assert await alice.ask(request("POST", RECORDS, ALICE, bytes(4000))) == 201


@run_by(serve)
async def test_login_has_a_small_body(console: Console) -> None:
    largest = LOGIN.ljust(LIMITS.login_size_max)
    connection = await console.connect()
    assert await connection.ask(request("POST", "/v1/session", body=largest)) == 200
    assert await connection.ask(request("POST", "/v1/session", body=largest + b" ")) == 413


@run_by(serve)
async def test_strangers_close_no_connection_of_a_user(console: Console) -> None:
    idle = await console.connect()
    tail = await console.connect()
    assert await idle.ask(request("GET", "/v1/topics", ALICE)) == 200
    assert (await tail.begin(request("GET", TAIL, ALICE)))[0] == 200
    stalled = request("POST", "/v1/session", body=LOGIN)
    await console.stall(stalled, 2 * LIMITS.connection_count_max)
    # A new client has not logged in yet, and outlasts the older strangers.
    new = await console.connect()
    await console.stall(stalled, LIMITS.connection_count_max - 1)
    for each in (idle, new):
        assert await each.ask(request("POST", RECORDS, ALICE, b"written")) == 201
    await tail.reader.readuntil(b"written")


@pytest.mark.parametrize("path", [RECORDS, TAIL])
@run_by(serve)
async def test_readers_that_never_read_block_only_their_subject(
    console: Console, *, path: str
) -> None:
    await console.node.append(*[b"x" * (1 << 20)] * 8)
    for _ in range(2):
        assert (await (await console.connect()).begin(request("GET", path)))[0] == 200
    assert await (await console.connect()).ask(request("GET", path)) == 429
    assert (await (await console.connect()).begin(request("GET", path, ALICE)))[0] == 200


def test_quota_limits_each_subject_and_all() -> None:
    quota = Quota("things", 2)
    with contextlib.ExitStack() as held:
        for subject in ("", "alice"):
            held.enter_context(quota.hold(subject, 2))
            with pytest.raises(Overloaded) as caught:
                held.enter_context(quota.hold(subject))
            assert caught.value.limit == 2
        with pytest.raises(Overloaded, match="all callers"):
            held.enter_context(quota.hold("bob"))
    with quota.hold("bob", 2), quota.hold("", 2):
        pass
