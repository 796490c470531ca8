"""Real clusters that use TLS certificates."""

from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.cli.main import main
from distlog.client import Client
from distlog.client.tls import tls_credentials
from tests.support.process_cluster import (
    CALL_TIMEOUT_S,
    CHANNEL_OPTIONS,
    NodeProcess,
    ProcessCluster,
    tls_flags,
    until,
)
from tests.system.commands import Finished, run

CLIENT = "alice"
PROBE = "probe"


def certs(directory: Path, cluster: ProcessCluster, *arguments: str) -> None:
    """Make certificates for a cluster."""
    hosts = ",".join(dict.fromkeys(node.host for node in cluster))
    nodes = ",".join(node.node_id for node in cluster)
    named = ["--nodes", nodes, "--hosts", hosts, "--clients", CLIENT]
    assert main(["certs", str(directory), *named, *arguments]) == 0


async def secured(cluster: ProcessCluster, directory: Path) -> None:
    """Make certificates, give them to the nodes, and start those."""
    certs(directory, cluster)
    cluster.secure(directory, CLIENT)
    cluster.start()


SUBJECTS = ("admin", "alice", "nobody")


class Certified:
    """A cluster with certificates, and clients with each of the subjects."""

    def __init__(self, cluster: ProcessCluster, directory: Path) -> None:
        self.cluster = cluster
        self._directory = directory

    @classmethod
    async def made(cls, cluster: ProcessCluster, directory: Path) -> Certified:
        """Give certificates to a cluster that has not started yet."""
        host = next(iter(cluster)).host
        names = ("--clients", ",".join(SUBJECTS), "--nodes", ",".join(cluster.nodes))
        made = await run("certs", str(directory), *names, "--hosts", host)
        assert made.status == 0, made.errors
        cluster.secure(directory, "admin")
        return cls(cluster, directory)

    @property
    def ca(self) -> str:
        """Return the CA's certificate file."""
        return str(self._directory / "ca.pem")

    def client(self, subject: str) -> Client:
        ca, cert, key = tls_flags(self._directory, subject)[1::2]
        return Client(self.cluster.addresses, credentials=tls_credentials(ca, cert, key))

    async def say(self, subject: str, *arguments: str, given: bytes | None = None) -> Finished:
        """Run a command as a subject."""
        server = ("--server", self.cluster.addresses)
        return await run(*arguments, *server, *tls_flags(self._directory, subject), given=given)

    async def code(self, node: NodeProcess, subject: str, topic: str) -> grpc.StatusCode:
        """Return this node's status code when a subject consumes."""
        ca, cert, key = tls_flags(self._directory, subject)[1::2]
        credentials = tls_credentials(ca, cert, key)
        async with grpc.aio.secure_channel(node.address, credentials, CHANNEL_OPTIONS) as channel:
            call: Any = log_pb2_grpc.LogStub(channel).Consume(
                log_pb2.ConsumeRequest(topic=topic), timeout=CALL_TIMEOUT_S
            )
            return await call.code()

    async def start(self) -> None:
        """Start the nodes, and wait until each takes calls."""
        self.cluster.start()

        codes: dict[str, grpc.StatusCode] = {}

        async def answered() -> bool:
            for node in self.cluster:
                codes[node.node_id] = await self.code(node, "admin", "default")
            return grpc.StatusCode.UNAVAILABLE not in codes.values()

        async def describe() -> str:
            return repr(codes)

        await until(answered, "every node takes calls", describe=describe)

    async def everywhere(self, subject: str, topic: str, expected: grpc.StatusCode) -> None:
        """Wait until every node returns this code."""

        async def answered() -> bool:
            codes = [await self.code(node, subject, topic) for node in self.cluster]
            return all(code is expected for code in codes)

        await until(answered, f"{expected} for {subject} at every node")
