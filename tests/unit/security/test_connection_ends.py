"""A connection ends with its certificate or its authority, at every port, and no other does."""

import asyncio
import fcntl
import math
import socket
import ssl
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from distlog.base import foreign_sockets
from distlog.base.runtime import SystemClock
from distlog.node import security_setup
from distlog.node.config import ServeConfig
from distlog.security.certificates import early_end_s
from distlog.security.files import DiskFileReader
from distlog.security.tls import POLL_INTERVAL_S, Credentials
from distlog.server.grpc.listen import Listener
from distlog.server.grpc.transport import certificate_watch
from tests.support.authorities import Pki
from tests.support.one_node import one_node

LOOPBACK = "127.0.0.1"
DAY_S = 86400
# The preface of HTTP/2, and empty settings.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000")
CLIENT_PORTS = ("grpc", "kafka", "console", "monitoring")


class LateClock(SystemClock):
    ahead_s = 0.0

    def wall_ms(self):
        return super().wall_ms() + int(1000 * self.ahead_s)

    def monotonic(self):
        return super().monotonic() + self.ahead_s


class Greeter(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport
        transport.write(b"hello")


class Ports:
    """The ports of a node that trusts two authorities of clients, and a third one of nodes."""

    def __init__(self, directory):
        self.clock = LateClock()
        self.nodes = Pki(directory / "nodes", "nodes")
        self.kept = Pki(directory / "kept", "kept")
        # Its first certificate allows no intermediates.
        self.kept.put_below(self.kept)
        self.issuing = Pki(directory / "issuing", "issuing")
        self.old = Pki(directory / "old", "old")
        self.ca = directory / "ca.pem"
        self.peer_ca = directory / "peer-ca.pem"
        trust(self.ca, self.kept, self.old)
        trust(self.peer_ca, self.nodes, self.kept)
        self.nodes.node("n1", days=900)
        paths = self.nodes.paths("n1", str(self.ca), str(self.peer_ca))
        self.credentials = Credentials(paths, DiskFileReader(), self.clock)
        self.numbers = {}
        self.writers = []

    def context(self, paths):
        context = ssl.create_default_context(cafile=self.nodes.ca)
        context.set_alpn_protocols(["h2"])
        if paths is not None:
            context.load_cert_chain(paths.cert, paths.key)
        return context

    def client_with_chain(self, name, *days):
        """Return a client of an authority that the node lacks, with its intermediates."""
        paths = self.issuing.client(name)
        with Path(paths.cert).open("ab") as file:
            file.writelines(self.issuing.certified_by(self.kept, days=each) for each in days)
        return paths

    def channel(self, paths):
        key, chain, roots = (
            Path(each).read_bytes() for each in (paths.key, paths.cert, self.nodes.ca)
        )
        credentials = grpc.ssl_channel_credentials(roots, key, chain)
        return grpc.aio.secure_channel(f"{LOOPBACK}:{self.numbers['grpc']}", credentials)

    async def connect(self, port, paths):
        """Return a task that ends with the connection."""
        reader, writer = await asyncio.open_connection(
            LOOPBACK, self.numbers[port], ssl=self.context(paths)
        )
        self.writers.append(writer)
        writer.write(PREFACE)
        assert await reader.read(1)
        return asyncio.create_task(read_all(reader))

    def let_pass(self, time_s):
        self.clock.ahead_s += time_s
        self.credentials.polled.notify()


def trust(path, *authorities):
    path.write_bytes(b"".join(Path(each.ca).read_bytes() for each in authorities))


async def read_all(reader):
    with suppress(OSError):
        await reader.read()


@pytest.fixture
def serving(tmp_path, monkeypatch):
    ports = Ports(tmp_path)
    monkeypatch.setattr(security_setup, "SystemClock", lambda: ports.clock)
    monkeypatch.setattr(certificate_watch, "POLL_INTERVAL_S", 0.01)
    credentials = ports.credentials

    @asynccontextmanager
    async def serve():
        config = ServeConfig(kafka_client_certificates="optional")
        networks = security_setup.networks_of(config, credentials)
        servers = []
        for name in ("peers", "kafka", "console", "monitoring"):
            servers.append(await getattr(networks, name).listen(Greeter, LOOPBACK, 0))
            ports.numbers[name] = servers[-1].sockets[0].getsockname()[1]
        async with one_node() as node:
            listener = Listener(
                node.log,
                host=LOOPBACK,
                port=0,
                insecure=False,
                random_bytes=bytes,
                now=float,
                credentials=credentials.server_credentials,
                client_trust=credentials,
            )
            ports.numbers["grpc"] = await listener.start()
            try:
                yield ports
            finally:
                for each in (*ports.writers, *servers):
                    each.close()
                await listener.stop(timeout_s=0)

    return serve


async def test_expiry_ends_only_that_clients_connections(serving):
    async with serving() as ports:
        guest = ports.kept.client("guest", days=1)
        renewed = ports.kept.client("renewed", days=3)
        ending = [await ports.connect(port, guest) for port in CLIENT_PORTS]
        staying = [await ports.connect(port, renewed) for port in CLIENT_PORTS]
        staying.append(await ports.connect("peers", ports.nodes.node("n2", days=1)))
        staying.append(await ports.connect("kafka", None))
        ports.let_pass(2 * DAY_S)
        await asyncio.gather(*ending)
        assert not any(each.done() for each in staying)


async def test_expiry_counts_beside_other_grpc_servers(serving):
    others = [grpc.aio.server() for _ in range(30)]
    async with serving() as ports:
        guest = ports.kept.client("guest", days=1)
        ending = [await ports.connect("grpc", guest) for _ in range(8)]
        ports.let_pass(2 * DAY_S)
        await asyncio.gather(*ending)
    await asyncio.gather(*(each.stop(0) for each in others))


async def test_expired_intermediate_ends_connections(serving):
    async with serving() as ports:
        guest = ports.client_with_chain("guest", 1)
        renewed = ports.client_with_chain("renewed", 3)
        ending = [await ports.connect(port, guest) for port in CLIENT_PORTS[1:]]
        staying = [await ports.connect(port, renewed) for port in CLIENT_PORTS[1:]]
        async with ports.channel(guest) as of_guest, ports.channel(renewed) as of_renewed:
            ending_call, staying_call = watch_health(of_guest), watch_health(of_renewed)
            await asyncio.gather(ending_call.read(), staying_call.read())
            ports.let_pass(2 * DAY_S)
            await asyncio.gather(*ending)
            assert await ending_call.code() == grpc.StatusCode.UNAVAILABLE
            assert not any(each.done() for each in (*staying, staying_call))


def watch_health(channel):
    return health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())


async def test_first_call_after_the_intermediate_is_not_served(serving):
    async with serving() as ports, ports.channel(ports.client_with_chain("idle", 1)) as channel:
        await channel.channel_ready()
        ports.let_pass(2 * DAY_S)
        with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
            await watch_health(channel).read()


async def test_resumed_session_keeps_its_intermediate(serving):
    async with serving() as ports:
        context = ports.context(ports.client_with_chain("guest", 1))
        context.maximum_version = ssl.TLSVersion.TLSv1_2

        def visit(session):
            raw = socket.create_connection((LOOPBACK, ports.numbers["kafka"]), timeout=10)
            tls = context.wrap_socket(raw, server_hostname=LOOPBACK, session=session)
            ports.writers.append(tls)
            assert tls.recv(5) == b"hello"
            return tls

        first = await asyncio.to_thread(visit, None)
        second = await asyncio.to_thread(visit, first.session)
        assert second.session_reused
        ports.let_pass(2 * DAY_S)
        assert await asyncio.to_thread(second.recv, 1) == b""


def test_only_needed_intermediates_end_a_chain(tmp_path):
    root, issuing, stranger = (Pki(tmp_path / name, name) for name in ("root", "issuing", "other"))
    leaf = Path(issuing.client("a", days=30).cert).read_bytes()
    short = issuing.certified_by(root, days=1)
    end_s = int(issuing.now.timestamp()) + DAY_S
    for sent, expected_s in (
        ([short], end_s),
        ([issuing.certified_by(root, days=40)], math.inf),
        ([short, issuing.certified_by(root, days=2)], end_s + DAY_S),
        ([stranger.certified_by(root, days=1), issuing.certified_by(root)], math.inf),
        ([issuing.certified_by(stranger), short], end_s),
        ([issuing.certified_by(root, is_ca=False), short], end_s),
    ):
        assert early_end_s(Path(root.ca).read_bytes(), b"".join([leaf, *sent])) == expected_s
    assert early_end_s(Path(issuing.ca).read_bytes(), leaf + short) == math.inf


async def test_dropped_authority_ends_connections_once(serving):
    async with serving() as ports:
        ending = [await ports.connect(port, ports.old.client("thief")) for port in CLIENT_PORTS]
        peer = await ports.connect("peers", ports.kept.node("n2"))
        without_certificate = await ports.connect("kafka", None)
        trust(ports.ca, ports.kept)
        assert ports.credentials.read_again()
        await asyncio.gather(*ending)
        assert not peer.done(), "the authorities of nodes are the same"
        staying = [await ports.connect(port, ports.kept.client("a")) for port in CLIENT_PORTS]
        # The authority still signs clients.
        trust(ports.peer_ca, ports.nodes)
        assert ports.credentials.read_again()
        await peer
        assert not any(each.done() for each in (*staying, without_certificate))


async def test_renewal_and_new_authority_end_nothing(serving, tmp_path):
    async with serving() as ports:
        staying = [await ports.connect(port, ports.old.client("a")) for port in CLIENT_PORTS]
        staying.append(await ports.connect("peers", ports.nodes.node("n2")))
        witness = await ports.connect("grpc", ports.kept.client("guest", days=1))
        ports.nodes.node("n1", days=1000)
        trust(ports.ca, Pki(tmp_path / "new", "new"), ports.old, ports.kept)
        trust(ports.peer_ca, ports.kept, ports.nodes)
        assert ports.credentials.read_again()
        ports.let_pass(2 * DAY_S)
        await witness
        assert not any(each.done() for each in staying)


@pytest.mark.parametrize("port", ["grpc", "kafka"])
async def test_slow_handshake_does_not_outlast_its_authority(serving, port):
    async with serving() as ports:
        incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        context = ports.context(ports.old.client("thief"))
        tls = context.wrap_bio(incoming, outgoing, server_hostname=LOOPBACK)
        reader, writer = await asyncio.open_connection(LOOPBACK, ports.numbers[port])
        ports.writers.append(writer)
        # The client keeps its last message back.
        while tls.version() is None:
            try:
                tls.do_handshake()
            except ssl.SSLWantReadError:
                writer.write(outgoing.read())
                incoming.write(await reader.read(1 << 16))
        witness = await ports.connect(port, ports.old.client("witness"))
        trust(ports.ca, ports.kept)
        assert ports.credentials.read_again()
        await witness
        tls.write(PREFACE)
        writer.write(outgoing.read())
        # gRPC would end a silent connection by itself, but much later.
        await asyncio.wait_for(read_all(reader), 5)


async def test_grpc_resumes_no_old_session(serving):
    async with serving() as ports:
        context = ports.context(ports.kept.client("guest"))

        def visit(session):
            raw = socket.create_connection((LOOPBACK, ports.numbers["grpc"]), timeout=10)
            with context.wrap_socket(raw, server_hostname=LOOPBACK, session=session) as tls:
                tls.sendall(PREFACE)
                assert tls.recv(1)
                return tls.session, tls.session_reused

        # Each of the servers that share the port has sessions of its own.
        sessions = [(await asyncio.to_thread(visit, None))[0] for _ in range(40)]
        ports.let_pass(POLL_INTERVAL_S)
        assert not any([(await asyncio.to_thread(visit, each))[1] for each in sessions])


@pytest.mark.parametrize("host", [LOOPBACK, "::ffff:127.0.0.1"])
def test_shutdown_spares_other_descriptors(tmp_path, host):
    family = socket.AF_INET if host == LOOPBACK else socket.AF_INET6
    with (
        (tmp_path / "lock").open("w") as locked,
        socket.create_server((host, 0), family=family, dualstack_ipv6=host != LOOPBACK) as server,
        socket.create_connection((LOOPBACK, server.getsockname()[1]), timeout=5) as chosen,
        server.accept()[0],
        socket.create_connection((LOOPBACK, server.getsockname()[1]), timeout=5) as other,
        server.accept()[0] as others_end,
    ):
        fcntl.lockf(locked, fcntl.LOCK_EX)
        remote = foreign_sockets.endpoint_of(*chosen.getsockname())
        assert foreign_sockets.shut_down_connections(lambda ends: ends.remote == remote) == 1
        assert chosen.recv(1) == b""
        others_end.sendall(b"x")
        assert other.recv(1) == b"x"
        assert "POSIX" in Path(f"/proc/self/fdinfo/{locked.fileno()}").read_text()
