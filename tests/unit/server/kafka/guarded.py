"""A Kafka port that requires a login."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from distlog.base.runtime import SystemClock, TcpNetwork, ThreadWorker
from distlog.security.authorizer import Authorizer
from distlog.security.certificates import TlsPaths
from distlog.security.files import DiskFileReader
from distlog.security.logins import Logins
from distlog.security.network import KAFKA, TlsNetwork
from distlog.security.policy import Permission
from distlog.security.tls import Credentials
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate
from distlog.server.kafka.handling.limits import KafkaLimits
from tests.support.kafka_protocol import Key
from tests.support.kafka_server import INCIDENT_BYTES, Client, Serving, serving
from tests.support.one_node import OneNode, one_node
from tests.support.secured_server import AUTHORITY, END, NOW, RecordedAudit
from tests.unit.server.kafka.secured import write

PASSWORD = "a pässword, =3D"
RULES = (Permission("admin", "*", "*"), Permission("alice", "orders", "consume"))


@dataclass
class Guarded:
    server: Serving
    audit: RecordedAudit
    logins: Logins
    ca: str

    @property
    def node(self) -> OneNode:
        return self.server.node

    @property
    def address(self) -> str:
        return self.server.address


@asynccontextmanager
async def guarded(
    node: OneNode,
    directory: Path | None,
    *,
    allows_plaintext_passwords: bool = False,
    limits: KafkaLimits | None = None,
) -> AsyncIterator[Guarded]:
    """Serve a log in which alice may read orders.

    `directory` holds the certificates; None disables TLS.
    """
    audit = RecordedAudit()
    worker = ThreadWorker("passwords")
    node.add_user("alice", PASSWORD)
    node.put_rules(RULES)
    await node.create("orders")
    await node.create("bills")
    authorizer = Authorizer()
    await follow_policy(node.log.policy, authorizer, is_strict=True)
    logins = Logins(
        node.log.users,
        worker,
        lambda size: bytes(range(size)),
        allows_plaintext_passwords=allows_plaintext_passwords,
        refusal_delay_s=0.0,
    )
    gate = Gate(authorizer, audit, lambda size: INCIDENT_BYTES[:size], logins=logins)
    network = None
    ca = ""
    if directory is not None:
        paths = write(directory, "n1", AUTHORITY.node("n1", ["127.0.0.1"], NOW, END))
        ca, _ = write(directory, "ca", AUTHORITY.issued)
        credentials = Credentials(TlsPaths(*paths, ca), DiskFileReader(), SystemClock())
        network = TlsNetwork(
            TcpNetwork(),
            lambda _: credentials.kafka_context(needs_certificates=False),
            SystemClock(),
            what=KAFKA,
        )
    async with serving(node, limits, gate, network) as server:
        yield Guarded(server, audit, logins, ca)
    worker.close()


def run(body: Callable[[Guarded], Awaitable[None]], *arguments: Any, **settings: Any) -> None:
    async def main() -> None:
        async with (
            asyncio.timeout(60),
            one_node() as node,
            guarded(node, *arguments, **settings) as server,
        ):
            await body(server)

    asyncio.run(main())


async def said(client: Client, message: bytes, version: int = 2) -> Any:
    return await client.call(Key.SASL_AUTHENTICATE, version, {"auth_bytes": message})
