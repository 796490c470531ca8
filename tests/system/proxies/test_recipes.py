"""The guide's recipes work with TLS and the largest token, and a missing route is an outage."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from distlog import SyncClient
from distlog.api.login import TOKEN_SIZE_MAX
from distlog.backup.node_stream import NodeCall
from distlog.cli.main import main
from distlog.client.tls import tls_credentials
from distlog.errors import DistlogError, OutcomeUnknown, Unreachable
from tests.support.authorities import Pki
from tests.support.tokens import AUDIENCE, ISSUER, KEY, key_set, signed
from tests.system.celery.project import wait
from tests.system.proxies.balancers import BALANCERS, HiddenCluster, balancer

pytestmark = pytest.mark.usefixtures("each_channel")


class TlsNode(HiddenCluster):
    """A node that takes tokens, with the files of the guide's /etc/distlog in `directory`."""

    def __init__(self, directory):
        self.directory = directory
        self.pki = Pki(directory)
        (directory / "keys.json").write_bytes(key_set(KEY))
        paths = self.pki.paths("n1")
        super().__init__(
            1,
            tls_cert=paths.cert,
            tls_key=paths.key,
            tls_ca=paths.ca,
            client_certificates="none",
            oidc_issuer=ISSUER,
            oidc_audience=AUDIENCE,
            oidc_keys=str(directory / "keys.json"),
            acl_administrators="oidc:alice",
        )

    def _settings_of(self, name):
        self.pki.node(name, hosts=[self.hosts[name], self.host, "log.example"])
        proxy = self.pki.other("proxy", [self.host])
        shutil.copy(proxy.key, self.directory / "proxy-key.pem")
        return super()._settings_of(name)


@pytest.fixture(scope="module")
def tls_node(tmp_path_factory):
    with closing(TlsNode(tmp_path_factory.mktemp("tls"))) as node:
        yield node


@pytest.fixture(scope="module")
def node():
    with closing(HiddenCluster(1)) as node:
        yield node


def largest_token():
    now_s = int(time.time())
    room = TOKEN_SIZE_MAX - len(signed(iat=now_s, exp=now_s + 600, padding=""))
    token = signed(iat=now_s, exp=now_s + 600, padding="~" * (room * 3 // 4 - 1))
    assert TOKEN_SIZE_MAX - 4 <= len(token) <= TOKEN_SIZE_MAX
    return token


@pytest.mark.parametrize("program", BALANCERS)
def test_recipe_passes_tls_and_the_largest_token(program, tls_node):
    credentials = tls_credentials(tls_node.pki.ca)
    with (
        balancer(program, tls_node, tls_node.directory, has_tls=True) as address,
        SyncClient(address, credentials=credentials, token=largest_token()) as log,
    ):
        offset = log.produce("default", program.encode())
        records = log.consume(start=offset, end="latest")
        assert [each.value for each in records] == [program.encode()]


def without_route(text):
    return text.replace("PathPrefix(`/`)", "Path(`/`)")


def shorten_timeout(log):
    """Let further calls fail soon.  On a busy machine, a first connection takes longer."""
    log._client._timeout_s = 1
    log._client._atomic._timeout_s = 1


def test_missing_route_is_an_outage(node, tmp_path):
    routes = tmp_path / "traefik-nodes.yml"
    failures = []

    def replace_routes(text):
        (tmp_path / "new").write_text(text)
        (tmp_path / "new").replace(routes)

    with (
        balancer("traefik", node, tmp_path) as address,
        SyncClient(address, on_retry=failures.append) as log,
        SyncClient(address) as hasty,
        ThreadPoolExecutor() as threads,
    ):
        hasty.produce("default", b"before")
        shorten_timeout(hasty)
        start = log.produce("default", b"before") + 1
        good = routes.read_text()
        replace_routes(without_route(good))

        def has_no_route():
            try:
                hasty.describe_topic("default")
            except (Unreachable, OutcomeUnknown) as error:
                return "a proxy has no route" in str(error)

        wait(has_no_route, "traefik drops the route")
        with pytest.raises((Unreachable, OutcomeUnknown)), hasty.transaction() as transaction:
            transaction.produce("default", b"lost")
        reading = threads.submit(lambda: list(log.consume(start=start, end=start + 1)))
        writing = threads.submit(log.produce, "default", b"after")
        wait(lambda: len(failures) > 5, "the calls are retried")
        replace_routes(good)
        assert writing.result() == start
        assert [each.value for each in reading.result()] == [b"after"]


def missing_route_while(flag):
    """Return an edit that makes nginx answer 404 while a file exists."""
    location = "location / {"
    return lambda text: text.replace(location, f"{location} if (-f {flag}) {{ return 404; }}")


def test_backup_outlasts_a_missing_route(node, tmp_path, monkeypatch, capsys):
    flag = tmp_path / "no-route"
    url = str(tmp_path / "backups")
    failures = []
    ask = NodeCall.ask

    def has_met_404():
        # If nginx resets the stream right after its page, grpcio may report only the reset.
        return any("a proxy has no route" in str(each) for each in failures)

    async def ask_without_route(call, request, timeout_s):
        if not has_met_404():
            flag.touch()
        try:
            return await ask(call, request, timeout_s)
        except DistlogError as error:
            failures.append(error)
            raise
        finally:
            flag.unlink(missing_ok=True)

    monkeypatch.setattr(NodeCall, "ask", ask_without_route)
    with balancer("nginx", node, tmp_path, missing_route_while(flag)) as address:
        with SyncClient(address) as log:
            log.produce("default", b"saved")
        assert main(["backup", url, "--server", address, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["uploaded_size"] > 0
    assert has_met_404()
    assert main(["backup", "verify", url]) == 0


@pytest.mark.parametrize("each_channel", ["h2"], indirect=True)
def test_h2_consumer_waits_for_its_first_route(node, tmp_path):
    """Forked programs rely on this if they start together with their proxy."""
    flag = tmp_path / "no-route"
    with balancer("nginx", node, tmp_path, missing_route_while(flag)) as address:
        with SyncClient(address) as log:
            offset = log.produce("default", b"first")
        flag.touch()
        with SyncClient(address, on_retry=lambda _: flag.unlink(missing_ok=True)) as log:
            records = log.consume(start=offset, end=offset + 1)
            assert [each.value for each in records] == [b"first"]
