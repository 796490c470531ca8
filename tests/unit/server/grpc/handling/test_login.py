"""Password logins over gRPC use Kafka's users, and are cached until the user changes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc
import grpc.aio
import pytest

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.api.login import login_metadata, told_login
from distlog.base.runtime import ThreadWorker
from distlog.client import Client, Record, Rule
from distlog.client.transport.connections import Connections
from distlog.client.transport.login import Login
from distlog.errors import InvalidRequest, NotAuthenticated, NotAuthorized
from distlog.security.authorizer import Authorizer
from distlog.security.logins import ACCEPTED, REFUSED, Logins
from distlog.security.policy import Permission
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate
from distlog.server.grpc.listen import Listener
from tests.support.grpc_server import INCIDENT_BYTES, drain_calls, keeping_statuses, refusal
from tests.support.one_node import OneNode, one_node
from tests.support.running import run_by
from tests.support.secured_server import AUTHORITY, END, NOW, RecordedAudit, Secured
from tests.unit.server.grpc.matrix import ROWS, fill_anew, outcome

PASSWORD = "a pässword: yes"
RULES = (Permission("admin", "*", "*"), Permission("alice", "orders", "consume"))


@dataclass
class Guarded:
    node: OneNode
    logins: Logins
    address: str
    credentials: grpc.ChannelCredentials | None
    audit: RecordedAudit
    listener: Listener
    gate: Gate

    def client(self, password: str = PASSWORD, user: str = "alice", **settings: Any) -> Client:
        settings = {"credentials": self.credentials, **settings}
        return Client(self.address, user=user, password=password, timeout_s=20, **settings)


@asynccontextmanager
async def guarded(
    node: OneNode, *, is_encrypted: bool = True, allows_plaintext_passwords: bool = False
) -> AsyncIterator[Guarded]:
    """Serve a log from which alice may read orders.  Clients present no certificate."""
    audit = RecordedAudit()
    worker = ThreadWorker("passwords")
    node.add_user("alice", PASSWORD)
    node.put_rules(RULES)
    await node.create("orders")
    await node.append(b"one", topic="orders")
    authorizer = Authorizer()
    await follow_policy(node.log.policy, authorizer, is_strict=True)
    logins = Logins(
        node.log.users,
        worker,
        lambda size: bytes(range(size)),
        allows_plaintext_passwords=allows_plaintext_passwords,
        refusal_delay_s=0.0,
    )
    issued = AUTHORITY.node("n1", ["localhost"], NOW, END)
    gate = Gate(authorizer, audit, lambda size: INCIDENT_BYTES[:size], logins=logins)
    listener = Listener(
        node.log,
        host="127.0.0.1",
        port=0,
        insecure=False,
        random_bytes=lambda size: INCIDENT_BYTES[:size],
        now=asyncio.get_running_loop().time,
        gate=gate,
        credentials=(lambda: grpc.ssl_server_credentials([(issued.key, issued.certificate)]))
        if is_encrypted
        else None,
    )
    port = await listener.start()
    address = node.log.peers.client_address = f"localhost:{port}"
    credentials = grpc.ssl_channel_credentials(AUTHORITY.issued.certificate)
    try:
        own = credentials if is_encrypted else None
        yield Guarded(node, logins, address, own, audit, listener, gate)
    finally:
        await listener.stop(timeout_s=0)
        await drain_calls()
        worker.close()


def run(body: Callable[[Guarded], Awaitable[None]], **settings: Any) -> None:
    async def main() -> None:
        async with asyncio.timeout(60), one_node() as node, guarded(node, **settings) as server:
            await body(server)

    asyncio.run(main())


@run_by(run)
async def test_user_follows_policy_and_is_checked_once(server: Guarded) -> None:
    async with server.client() as client:
        reads = (client.read(0, topic="orders") for _ in range(20))
        assert {record.value for record in await asyncio.gather(*reads)} == {b"one"}
        with pytest.raises(NotAuthorized, match="'alice' may not consume 'default'"):
            await client.read(0)
        before = server.logins.counts[ACCEPTED]
        await client.read(0, topic="orders")
        assert server.logins.counts[ACCEPTED] == before


@run_by(run)
async def test_password_user_cannot_lock_itself_out(server: Guarded) -> None:
    server.node.add_user("admin", PASSWORD)
    server.node.add_user("second", PASSWORD)
    async with server.client(user="admin") as client:
        await client.change_policy(add=[Rule("second", "*", "*")])
        with pytest.raises(InvalidRequest, match="admin could change nothing more"):
            await client.change_policy(remove=[Rule("admin", "*", "*")])


@pytest.mark.parametrize(("user", "password"), [("alice", "another"), ("bob", PASSWORD)])
@run_by(run)
async def test_missing_password_is_reported(server: Guarded, *, user: str, password: str) -> None:
    async with server.client(password, user) as client:
        with pytest.raises(NotAuthenticated, match=r"wrong password.*in the audit log"):
            await client.read(0, topic="orders")
    assert server.logins.counts[REFUSED] == 1
    (note,) = server.audit.notes
    assert (note["subject"], note["outcome"]) == (user, "DENIED")


@run_by(run)
async def test_password_change_ends_stream(server: Guarded) -> None:
    async with server.client() as client, client.consume("orders") as records:
        assert (await anext(records)).value == b"one"
        waiting: asyncio.Task[Record] = asyncio.ensure_future(anext(records))
        await server.node.until(lambda: server.node.waiting_count)
        server.node.add_user("alice", "another")
        with pytest.raises(NotAuthenticated):
            await waiting


@run_by(run)
async def test_streams_go_on_after_the_same_password_is_set_again(server: Guarded) -> None:
    server.node.put_rules([Permission("alice", "*", "*")])
    async with (
        server.client() as client,
        client.consume("orders") as records,
        client.producer("orders") as producer,
    ):
        await producer.produce(b"two")
        await producer.flush()
        assert [(await anext(records)).value for _ in range(2)] == [b"one", b"two"]
        waiting: asyncio.Task[Record] = asyncio.ensure_future(anext(records))
        await server.node.until(lambda: server.node.waiting_count)
        await client.set_user("alice", PASSWORD)
        await producer.produce(b"three")
        await producer.flush()
        assert (await waiting).value == b"three"


@run_by(run)
async def test_open_stream_writes_nothing_after_a_password_change(server: Guarded) -> None:
    server.node.put_rules([Permission("alice", "*", "*")])
    async with grpc.aio.secure_channel(server.address, server.credentials) as channel:
        stub = log_pb2_grpc.LogStub(keeping_statuses(channel))
        stream = stub.ProduceStream(metadata=login_metadata("alice", PASSWORD))
        await stream.write(log_pb2.ProduceRequest(record=b"allowed"))
        await stream.read()
        server.node.add_user("alice", "another")
        await stream.write(log_pb2.ProduceRequest(record=b"late"))
        assert isinstance((await refusal(stream.read())).error, NotAuthenticated)
    assert server.node.high_watermark() == 1


def test_plaintext_password_needs_both_ends_opt_in() -> None:
    async def refused(server: Guarded) -> None:
        with pytest.raises(InvalidRequest, match="not encrypted"):
            server.client()
        async with server.client(insecure_passwords=True) as client:
            with pytest.raises(NotAuthenticated, match="--insecure-passwords"):
                await client.read(0, topic="orders")

    async def accepted(server: Guarded) -> None:
        async with server.client(insecure_passwords=True) as client:
            assert (await client.read(0, topic="orders")).value == b"one"

    run(refused, is_encrypted=False)
    run(accepted, is_encrypted=False, allows_plaintext_passwords=True)


@pytest.mark.parametrize("value", ["Basic", "Basic !", "Basic /w==", "Bearer x", "Basic YWxpY2U="])
@run_by(run)
async def test_malformed_login_is_refused(server: Guarded, *, value: str) -> None:
    assert server.credentials is not None
    async with grpc.aio.secure_channel(server.address, server.credentials) as channel:
        call: Any = log_pb2_grpc.LogStub(channel).Consume(
            log_pb2.ConsumeRequest(topic="orders"), metadata=(("authorization", value),)
        )
        codes = grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED
        assert await call.code() in codes


@pytest.mark.parametrize(
    ("user", "column"),
    [("", "nobody"), ("keeper", "keeper"), pytest.param("root", "root", marks=pytest.mark.slow)],
)
@pytest.mark.slow
@run_by(run)
async def test_password_has_same_rights_as_certificate(
    server: Guarded, *, user: str, column: str
) -> None:
    port = int(server.address.rpartition(":")[2])
    server.node.imitate_membership()
    table = Secured(server.node, server.gate, server.audit, server.listener, port)
    server.node.add_user("keeper", PASSWORD)
    server.node.add_user("root", PASSWORD)
    login = Login(login_metadata(user, PASSWORD) if user else ())
    assert server.credentials is not None
    channel = Connections(
        lambda _: keeping_statuses(grpc.aio.secure_channel(server.address, server.credentials)),
        login,
    )
    for row in ROWS:
        await fill_anew(table)
        answer = await outcome(channel, row.method, row.topic)
        assert isinstance(answer, NotAuthorized) != row.allowed[column], (row, answer)
    await channel.close()


def test_names_and_passwords_arrive_unchanged() -> None:
    assert told_login(login_metadata("Jäne Doe", "a:b:")) == ("Jäne Doe", "a:b:")
    assert told_login([("authorization", "Basic ä")]) == ("", "")
