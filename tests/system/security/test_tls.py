"""Real nodes with certificates from `distlog certs`: every feature works with TLS.

Callers without a certificate are refused.
"""

import asyncio
import itertools
import os
import signal
import ssl
from pathlib import Path

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from distlog.client.client import Client
from distlog.client.tls import tls_credentials
from distlog.errors import OffsetOutOfRange
from distlog.security.tls import POLL_INTERVAL_S
from tests.support.process_cluster import (
    CALL_TIMEOUT_S,
    NODE_IDS,
    TIMEOUT_S,
    NodeProcess,
    ProcessCluster,
    free_ports,
    tls_flags,
    until,
)
from tests.support.prometheus import get
from tests.system import commands
from tests.system.certificates import CLIENT, PROBE, certs, secured
from tests.system.conftest import MakeCluster


@pytest.fixture(scope="module")
def pki(shared_cluster: ProcessCluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Start the shared cluster with certificates, and return their directory."""
    directory = tmp_path_factory.mktemp("certificates") / "pki"
    asyncio.run(secured(shared_cluster, directory))
    return directory


@pytest.mark.usefixtures("pki")
async def test_parity_b16_tls_nodes_hold_each_record_once(running_cluster: ProcessCluster) -> None:
    cluster = running_cluster
    leader = await cluster.leader()
    follower = next(name for name in NODE_IDS if name != leader)
    async with Client(cluster.addresses, credentials=cluster.credentials) as client:
        offset = await client.produce(b"foo")
        for name in (leader, follower):
            address = cluster[name].address
            record = await client.read(offset, min_offset=offset, prefer=address)
            assert record.value == b"foo"
            with pytest.raises(OffsetOutOfRange):
                await client.read(offset + 1, prefer=address)
        async with client.consume(start=0, end=offset + 1) as records:
            assert [record.value async for record in records] == [b"foo"]


async def test_commands_work_with_certs_and_fail_without(
    pki: Path, running_cluster: ProcessCluster
) -> None:
    server = ["--server", running_cluster.addresses]
    flags = [*server, *tls_flags(pki, CLIENT)]
    waited = await commands.run("cluster", "wait", "--expect", "3", *flags)
    assert waited.status == 0, waited.errors
    assert (await commands.run("topic", "create", "lines", *flags)).status == 0
    produced = await commands.run("produce", "-t", "lines", *flags, "-", given=b"one\ntwo\n")
    assert produced.status == 0, produced.errors
    consumed = await commands.run("consume", "-t", "lines", *flags, "--count", "2")
    assert (consumed.status, consumed.output) == (0, b"one\ntwo\n")
    for command in (("cluster", "status"), ("cluster", "members"), ("topic", "list")):
        shown = await commands.run(*command, *flags)
        assert shown.status == 0, shown.errors
    # Each tries for some seconds.
    refused, half = await asyncio.gather(
        commands.run("topic", "list", *server),
        commands.run("topic", "list", *server, "--tls-ca", str(pki / "ca.pem")),
    )
    assert refused.status == 1
    assert "it speaks TLS, and wants a certificate that it trusts (--tls-ca" in refused.errors
    assert half.status == 1
    assert "wants a certificate that it trusts" in half.errors


async def test_a_node_joins_and_leaves_with_its_certificate(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster()
    for node in cluster:
        position = node.arguments.index("--peers")
        way = ["--bootstrap"] if node.node_id == "n1" else ["--join", cluster["n1"].address]
        node.arguments[position : position + 2] = way
    await secured(cluster, tmp_path / "pki")
    flags = ["--server", cluster["n1"].address, *tls_flags(tmp_path / "pki", CLIENT)]
    waited = await commands.run("cluster", "wait", "--expect", "3", *flags)
    assert waited.status == 0, waited.errors
    leader = await cluster.leader()
    # A follower must ask the leader, at the leader's client port.
    leaving = next(name for name in NODE_IDS if name != leader)
    flags[1] = cluster[leaving].address
    left = await commands.run("leave", *flags)
    assert left.status == 0, left.errors
    assert await cluster[leaving].wait_for_exit() == 0
    kept = [name for name in NODE_IDS if name != leaving]
    await cluster.leader(*kept)


async def test_health_check_needs_a_certificate(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(["n1"])
    await secured(cluster, tmp_path / "pki")
    await cluster.leader()
    ca, cert, key = tls_flags(tmp_path / "pki", PROBE)[1::2]
    cluster.credentials = tls_credentials(ca, cert, key)
    async with cluster.channel("n1") as channel:
        health = health_pb2_grpc.HealthStub(channel)
        for service in ("", "log.v1.Log", "leader"):
            request = health_pb2.HealthCheckRequest(service=service)
            answer = await health.Check(request, timeout=CALL_TIMEOUT_S)
            assert answer.status == health_pb2.HealthCheckResponse.SERVING
    cluster.credentials = tls_credentials(ca)
    async with cluster.channel("n1") as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await health_pb2_grpc.HealthStub(channel).Check(
                health_pb2.HealthCheckRequest(), timeout=CALL_TIMEOUT_S
            )
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


def context(certificates: Path, name: str) -> ssl.SSLContext:
    ca, cert, key = tls_flags(certificates, name)[1::2]
    made = ssl.create_default_context(cafile=ca)
    made.load_cert_chain(cert, key)
    made.check_hostname = False
    made.set_alpn_protocols(["h2"])
    return made


async def shown(node: NodeProcess, port: int, how: ssl.SSLContext) -> bytes:
    """Return the certificate that a node's port presents, in PEM.

    Raises OSError if the handshake fails.
    """
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_connection(
        asyncio.Protocol, node.host, port, ssl=how, server_hostname=""
    )
    certificate = transport.get_extra_info("ssl_object").getpeercert(True)
    transport.abort()
    return ssl.DER_cert_to_PEM_cert(certificate).encode()


async def test_no_port_accepts_old_tls(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(["n1", "n2"])
    pki = tmp_path / "pki"
    await secured(cluster, pki)
    await cluster.leader()
    node = cluster["n1"]
    for port in (node.client_port, node.peer_port):
        certificate = await shown(node, port, context(pki, CLIENT))
        assert certificate == (pki / "n1.pem").read_bytes()
        old = context(pki, CLIENT)
        old.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(OSError, match=r"(?i)protocol|eof|reset|alert|^$"):
            await shown(node, port, old)
    await cluster.leader()


@pytest.mark.parametrize("how", ["by itself", "at SIGHUP"])
async def test_certificates_are_renewed_under_load(
    how: str, cluster: ProcessCluster, tmp_path: Path
) -> None:
    pki = tmp_path / "pki"
    await secured(cluster, pki)
    await cluster.leader()
    async with Client(cluster.addresses, credentials=cluster.credentials) as client:
        count = itertools.count()
        written: list[bytes] = []

        async def write() -> None:
            value = b"%d" % next(count)
            await client.produce(value)
            written.append(value)

        await write()
        certs(pki, cluster, "--force", "--days", "90")
        if how == "at SIGHUP":
            for node in cluster:
                node.signal(signal.SIGHUP)
        for node in cluster:
            for port in (node.client_port, node.peer_port):

                async def is_renewed(node: NodeProcess = node, port: int = port) -> bool:
                    await write()
                    certificate = await shown(node, port, context(pki, CLIENT))
                    return certificate == (pki / f"{node.node_id}.pem").read_bytes()

                within_s = TIMEOUT_S if how == "by itself" else POLL_INTERVAL_S
                await until(is_renewed, f"{node.node_id} is renewed", timeout_s=within_s)
            assert "certificates renewed names=URI:distlog://node/" in node.says()
        # A restarted node connects to the others with new certificates on both ends.
        cluster.kill("n2")
        cluster.start("n2")
        await cluster.leader()
        async with client.consume(start=0, end=len(written)) as records:
            assert [record.value async for record in records] == written
    await cluster.terminate()


async def test_sighup_during_start_reloads_certificates(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """A start may take minutes, and SIGHUP would kill a process without a handler."""
    cluster = make_cluster(["n1"])
    pki = tmp_path / "pki"
    node = cluster["n1"]
    await secured(cluster, pki)
    await cluster.leader()
    await cluster.terminate()
    # Imitate a hung disk: opening this file blocks until something writes to it.
    checkpoint = node.data_dir / "groups" / "0" / "checkpoint"
    checkpoint.unlink()
    os.mkfifo(checkpoint)
    cluster.start()

    async def says(text: str, count: int) -> bool:
        return node.is_running and node.says().count(text) == count

    await until(lambda: says("starting version", 2), "it starts")
    certs(pki, cluster, "--force", "--days", "90")
    node.signal(signal.SIGHUP)
    await until(lambda: says("certificates renewed", 1), "it has the new certificates")
    node.kill()


async def test_client_certificate_is_refused_as_peer(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """A node with a client's certificate does not start, and the peer port refuses one."""
    cluster = make_cluster(["n1", "n2"])
    pki = tmp_path / "pki"
    await secured(cluster, pki)
    await cluster.leader()
    node = cluster["n1"]
    reader, writer = await asyncio.open_connection(
        node.host, node.peer_port, ssl=context(pki, CLIENT)
    )
    async with asyncio.timeout(TIMEOUT_S):
        answer = await reader.read()
    writer.close()
    assert b"is not a node's: it needs the name URI:distlog://node/{node}" in answer
    assert "peer refused" in node.says()
    assert "(DNS:alice, CN:alice) is not a node's" in node.says()
    started = await commands.run(
        *("serve", "--node-id", "n2", "--data-dir", str(tmp_path / "n2")),
        *("--listen", f"{node.host}:{free_ports(node.host, 1)[0]}"),
        *tls_flags(pki, CLIENT),
    )
    assert started.status == 2
    assert "--tls-cert" in started.complaint
    assert "does not allow serverAuth" in started.complaint
    assert not (tmp_path / "n2").exists()


async def test_node_with_wrong_certificate_does_not_start(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(["n1", "n2"])
    certs(tmp_path / "pki", cluster)
    started = await commands.run(
        *("serve", "--node-id", "n2", "--data-dir", str(tmp_path / "n2")),
        *tls_flags(tmp_path / "pki", "n1"),
    )
    assert started.status == 2
    assert "other nodes would refuse this node" in started.complaint
    assert "it needs the name URI:distlog://node/n2 (--tls-peer-name)" in started.complaint


async def test_monitoring_pages_obey_the_rules(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(["n1"])
    node = cluster["n1"]
    node.arguments += ["--http-listen", node.http_address]
    await secured(cluster, tmp_path)

    async def pages(name: str) -> str:
        context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        context.load_cert_chain(tmp_path / f"{name}.pem", tmp_path / f"{name}.key")
        answers = [await get(node.http_address, path, context) for path in ("/metrics", "/status")]
        assert [status for status, _ in answers] == [200, 200]
        return "".join(text for _, text in answers)

    async def shows_names(name: str) -> bool:
        text = await pages(name)
        return all(each in text for each in ('topic="secret', 'group="secret', '"name": "secret'))

    flags = "--server", node.address, *tls_flags(tmp_path, CLIENT)
    async with Client(node.address, credentials=cluster.credentials) as client:
        await client.create_topic("secret-topic")
        await client.reset_group("secret-group", "earliest", topic="secret-topic")
    await until(lambda: shows_names(PROBE), "every certificate sees the names without rules")
    assert (await commands.run("acl", "add", CLIENT, "*", "*", *flags)).status == 0
    # The node warns of this name, and /status has its warnings.
    assert (await commands.run("acl", "add", "secret*", "consume", "t", *flags)).status == 0
    assert await shows_names("n1")
    text = await pages(PROBE)
    assert "secret" not in text
    assert "distlog_names_withheld 1.0\n" in text
    assert "distlog_ready 1.0\n" in text
    assert '"names_withheld": true' in text
    assert (await commands.run("acl", "add", PROBE, "describe", "cluster:*", *flags)).status == 0
    assert await shows_names(PROBE)
    assert "distlog_names_withheld 0.0\n" in await pages(PROBE)
