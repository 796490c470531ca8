"""The client's side of TLS on both channels: renewed files, and the names of a node."""

import shutil
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path

import grpc
import grpc.aio
import pytest
from cryptography.x509 import DNSName, IPAddress, UniformResourceIdentifier

from distlog.client import tls
from distlog.client.process.forks import FORKS
from distlog.client.tls import RETRY_INTERVAL_S, RenewedFiles, tls_credentials
from distlog.client.transport.attempts import read_error
from distlog.client.transport.nodes import RemoteNode
from distlog.client.transport.streams import ProduceStream
from distlog.errors import Unreachable
from distlog.security.certificates import CLIENT, SERVER
from distlog.security.issue import Authority
from distlog.security.subject import subject_of
from tests.support.authorities import Pki
from tests.support.kafka_server import until

DAY_S = 86400


@asynccontextmanager
async def serving(pki, paths, *, needs_certificates=True, options=()):
    """Yield the address of a server that answers with the caller's subject."""

    async def who(_request, context):
        return subject_of(context.auth_context()).encode()

    handlers = {"Who": grpc.unary_unary_rpc_method_handler(who)}
    service = grpc.method_handlers_generic_handler("Test", handlers)
    server = grpc.aio.server(handlers=[service], options=options)
    credentials = pki.credentials(paths).server_credentials(needs_certificates=needs_certificates)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)


@asynccontextmanager
async def connected(address, credentials, known_as=""):
    node = RemoteNode(address, credentials, known_as)
    try:
        yield node
    finally:
        await node.close()


async def answer(node):
    """Return the subject that the server sees, or the client's problem."""
    try:
        return (await node.connections.unary_unary("/Test/Who")(b"", timeout=10)).decode()
    except grpc.aio.AioRpcError as error:
        return read_error(error, "n1").problem


def replace_files(paths, new):
    shutil.copy(new.key, paths.key)
    shutil.copy(new.cert, paths.cert)


@pytest.mark.parametrize(
    ("owner", "step"),
    [
        (tls, "read_identity"),
        (ssl.SSLContext, "load_cert_chain"),
        (ssl.SSLContext, "wrap_bio"),
        (ssl.SSLObject, "do_handshake"),
    ],
    ids=["files", "context", "connection", "handshake"],
)
async def test_forks_wait_for_tls_setup(owner, step, tmp_path, monkeypatch):
    original = getattr(owner, step)
    locked = set()

    def observed(*arguments, **options):
        locked.add(FORKS.lock._is_owned())
        return original(*arguments, **options)

    pki = Pki(tmp_path)
    paths = pki.client("alice")
    monkeypatch.setattr(FORKS, "lacks_grpcio", True)
    async with serving(pki, pki.node("n1")) as address:
        monkeypatch.setattr(owner, step, observed)
        async with connected(address, tls_credentials(pki.ca, paths.cert, paths.key)) as node:
            assert await answer(node) == "alice"
    assert locked == {True}


async def test_interrupted_fork_delays_a_connection_only_briefly(tmp_path, monkeypatch):
    """A signal handler can run in a fork's hooks, and wait there for the client."""
    pki = Pki(tmp_path)
    paths = pki.client("alice")
    monkeypatch.setattr(FORKS, "lacks_grpcio", True)
    monkeypatch.setattr("distlog.client.process.forks.LOCK_TIMEOUT_S", 0)
    has_connected = threading.Event()

    def stay_in_fork():
        was_in_time = has_connected.wait(20)
        FORKS.lock.release()
        return was_in_time

    async with serving(pki, pki.node("n1")) as address:
        credentials = tls_credentials(pki.ca, paths.cert, paths.key)
        with ThreadPoolExecutor(1) as forking:
            forking.submit(FORKS.lock.acquire).result()
            fork = forking.submit(stay_in_fork)
            async with connected(address, credentials) as node:
                assert await answer(node) == "alice"
            has_connected.set()
    assert fork.result()


@pytest.mark.usefixtures("each_channel")
async def test_next_connection_shows_renewed_certificate(tmp_path):
    pki = Pki(tmp_path)
    paths = pki.client("old")
    credentials = tls_credentials(pki.ca, paths.cert, paths.key)
    options = [("grpc.max_connection_idle_ms", 1000)]
    async with (
        serving(pki, pki.node("n1"), options=options) as address,
        connected(address, credentials) as node,
    ):
        assert await answer(node) == "old"
        replace_files(paths, pki.client("new"))
        await until(lambda: not node.connections.is_ready)
        assert await answer(node) == "new"


@pytest.mark.usefixtures("each_channel")
async def test_next_connection_trusts_renewed_authority(tmp_path):
    old = Pki(tmp_path / "old")
    new = Pki(tmp_path / "new", name="new")
    paths = new.client("alice")
    credentials = tls_credentials(old.ca, paths.cert, paths.key)
    async with (
        serving(new, new.node("n1")) as address,
        connected(address, credentials) as node,
    ):
        assert "not signed by a CA" in await answer(node)
        old.trust(new)
        assert await answer(node) == "alice"
        replace_files(paths, new.client("bob"))
        assert await answer(node) == "alice", "an open connection stays"


def expired_credentials(pki):
    """Return credentials that were read while their certificate was valid."""
    now_s = time.time() - 2 * DAY_S
    # The authority must have been valid then, too.
    begin = pki.now - timedelta(days=9)
    pki.authority = Authority.new("ca", begin, pki.authority.end)
    pki.put("ca", pki.authority.issued)
    files = RenewedFiles(pki.client("alice", begin_days=-3, days=-1), lambda: now_s)
    now_s = time.time()
    return files.credentials()


@pytest.mark.usefixtures("each_channel")
async def test_errors_name_the_expired_certificate(tmp_path):
    pki = Pki(tmp_path)
    credentials = expired_credentials(pki)
    async with (
        serving(pki, pki.node("n1")) as address,
        connected(address, credentials) as node,
    ):
        assert "the client's certificate expired at 20" in await answer(node)
        with pytest.raises(Unreachable, match=r"expired at .*alice\.pem"):
            await ProduceStream(node).call(b"", 10)
        (tmp_path / "alice.key").unlink()
        assert "alice.key cannot be read" in await answer(node)
        pki.client("alice")
        assert await answer(node) == "alice"


@pytest.mark.usefixtures("each_channel")
async def test_expiry_is_harmless_if_the_node_wants_no_certificate(tmp_path):
    pki = Pki(tmp_path)
    credentials = expired_credentials(pki)
    async with (
        serving(pki, pki.node("n1"), needs_certificates=False) as address,
        connected(address, credentials) as node,
    ):
        assert await answer(node) == ""


DAMAGES = {
    "cannot be read": lambda pki: Path(pki.paths("alice").cert).unlink(),
    "has no private key": lambda pki: Path(pki.paths("alice").key).write_text(""),
    "is not the key": lambda pki: shutil.copy(pki.client("bob").key, pki.paths("alice").key),
    "has no certificate": lambda pki: Path(pki.ca).write_text(""),
    "expired at": lambda pki: pki.client("alice", begin_days=-2, days=-1),
}


@pytest.mark.parametrize("problem", DAMAGES)
def test_bad_files_leave_the_last_good_set(problem, tmp_path, caplog):
    pki = Pki(tmp_path)
    now_s = time.time()
    files = RenewedFiles(pki.client("alice"), lambda: now_s)
    first = files.newest()
    pki.client("alice")
    good = files.newest()
    assert good != first
    DAMAGES[problem](pki)
    assert files.newest() == good
    now_s += RETRY_INTERVAL_S
    assert files.newest() == good
    (warning,) = caplog.messages
    assert problem in warning


def test_early_certificate_is_used_once_it_is_valid(tmp_path):
    pki = Pki(tmp_path)
    now_s = time.time()
    files = RenewedFiles(pki.client("alice"), lambda: now_s)
    first = files.newest()
    pki.client("alice", begin_days=1)
    assert files.newest() == first
    now_s += 2 * DAY_S
    assert files.newest() != first


def test_relative_link_is_followed_after_chdir(tmp_path, monkeypatch):
    Pki(tmp_path / "old")
    new = Pki(tmp_path / "new")
    link = tmp_path / "live"
    link.symlink_to("old")
    monkeypatch.chdir(tmp_path)
    files = tls_credentials(Path("live/ca.pem")).source
    monkeypatch.chdir(tmp_path / "old")
    link.unlink()
    link.symlink_to("new")
    assert files.newest().authorities == Path(new.ca).read_bytes()


# The alternative name of a certificate for the common name "common.test", and the hosts that it is
# valid and invalid for.
NAMES = [
    (DNSName("Log.test"), "log.test log.test. LOG.TEST", "a.log.test test og.test common.test"),
    (DNSName("log.test."), "log.test log.test.", "log"),
    (DNSName("*.log.test"), "a.log.test a.log.test. a_b.log.test", "log.test a.b.log.test"),
    (DNSName("*.test"), "log.test log.test.", "test"),
    (DNSName("n*.log.test"), "", "n1.log.test"),
    (DNSName("*"), "", "log log.test"),
    (DNSName("127.0.0.1"), "127.0.0.1", "127.0.0.2"),
    (IPAddress(ip_address("127.0.0.1")), "127.0.0.1 common.test", "127.0.0.2 localhost"),
    (IPAddress(ip_address("::1")), "[::1] [0:0::1]", "[::2] 127.0.0.1"),
    (UniformResourceIdentifier("distlog://node/n1"), "common.test", "n1"),
    (None, "common.test common.test.", "log.test"),
]


@pytest.mark.usefixtures("each_channel")
async def test_channels_accept_the_same_names(tmp_path):
    pki = Pki(tmp_path)
    credentials = tls_credentials(pki.ca)
    wrong = []
    for name, valid, invalid in NAMES:
        names = [] if name is None else [name]
        end = pki.authority.end
        pki.put("n1", pki.authority.sign("common.test", names, [SERVER, CLIENT], pki.now, end))
        async with serving(pki, pki.paths("n1"), needs_certificates=False) as address:
            for host in valid.split() + invalid.split():
                async with connected(address, credentials, known_as=host) as node:
                    problem = await answer(node)
                assert not problem or "does not list the host" in problem
                if bool(problem) == (host in valid.split()):
                    wrong.append((name, host))
    assert wrong == []
