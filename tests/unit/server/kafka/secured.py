"""A Kafka port with an access policy."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.security.authorizer import Authorizer
from distlog.security.certificates import TlsPaths
from distlog.security.files import DiskFileReader
from distlog.security.issue import IssuedCertificate
from distlog.security.network import KAFKA, TlsNetwork
from distlog.security.policy import Permission
from distlog.security.tls import Credentials
from distlog.server.common.authorization import follow_policy
from distlog.server.common.gate import Gate
from tests.support.kafka_server import INCIDENT_BYTES, Client, Serving, serving
from tests.support.one_node import OneNode, one_node
from tests.support.secured_server import AUTHORITY, END, NOW, RecordedAudit

RULES = (
    Permission("admin", "*", "*"),
    Permission("writer", "orders-*", "produce"),
    Permission("reader", "orders-1", "consume"),
)


@dataclass
class Secured:
    server: Serving
    audit: RecordedAudit
    directory: Path

    async def client(self, subject: str | None) -> Client:
        """Connect with a certificate for `subject`; None: without one."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=AUTHORITY.issued.certificate.decode())
        if subject is not None:
            paths = write(self.directory, "client", AUTHORITY.client(subject, NOW, END))
            context.load_cert_chain(*paths)
        streams = await asyncio.open_connection("127.0.0.1", self.server.port, ssl=context)
        self.server.clients.append(Client(*streams))
        return self.server.clients[-1]

    def denied(self) -> list[tuple[str, str, str]]:
        return [
            (note["subject"], note["method"], note["topic"])
            for note in self.audit.notes
            if note["outcome"] == "DENIED"
        ]


def write(directory: Path, name: str, issued: IssuedCertificate) -> tuple[str, str]:
    certificate = directory / f"{name}.pem"
    key = directory / f"{name}.key"
    certificate.write_bytes(issued.certificate)
    key.touch(0o600)
    key.write_bytes(issued.key)
    return str(certificate), str(key)


@asynccontextmanager
async def secured(node: OneNode, directory: Path) -> AsyncIterator[Secured]:
    audit = RecordedAudit()
    node.put_rules(RULES)
    authorizer = Authorizer()
    await follow_policy(node.log.policy, authorizer, is_strict=True)
    gate = Gate(authorizer, audit, lambda size: INCIDENT_BYTES[:size])
    paths = write(directory, "n1", AUTHORITY.node("n1", ["127.0.0.1"], NOW, END))
    (directory / "ca.pem").write_bytes(AUTHORITY.issued.certificate)
    credentials = Credentials(
        TlsPaths(*paths, str(directory / "ca.pem")), DiskFileReader(), SystemClock()
    )
    network = TlsNetwork(
        TcpNetwork(), lambda _: credentials.kafka_context(), SystemClock(), what=KAFKA
    )
    for topic in ("orders-1", "orders-2"):
        await node.create(topic)
    async with serving(node, gate=gate, network=network) as server:
        yield Secured(server, audit, directory)


def serve(directory: Path, body: Callable[[Secured], Awaitable[None]]) -> None:
    async def run() -> None:
        async with asyncio.timeout(60), one_node() as node, secured(node, directory) as server:
            await body(server)

    asyncio.run(run())
