"""Real nginx and HAProxy with the guide's configurations, before nodes that clients cannot dial."""

import re
import shutil
import signal
import socket
import subprocess
from contextlib import contextmanager
from urllib.request import urlopen

import pytest

from distlog.testing import Cluster
from tests.support.paths import ROOT
from tests.support.process_cluster import NODE_IDS, TIMEOUT_S, free_ports, random_host
from tests.system.celery.project import wait

GUIDE = ROOT / "docs/operate/one-address.md"
# The first words of each configuration.
BALANCERS = {"nginx": "upstream distlog", "haproxy": "listen distlog"}
OPEN_CALLS = re.compile(r'^distlog_relayed_calls_open\{.*role="entry".*\} (\S+)$', re.M)


class HiddenCluster(Cluster):
    """Nodes with a monitoring port.  Nothing listens at the addresses that they advertise."""

    def __init__(self, node_count=3, **settings):
        self.host = random_host()
        self.http_ports = dict(zip(NODE_IDS, free_ports(self.host, 3), strict=True))
        self._closed_ports = dict(zip(NODE_IDS, free_ports(self.host, 3), strict=True))
        super().__init__(node_count, **settings)

    def _settings_of(self, name):
        return super()._settings_of(name) | {
            "advertise": f"{self.host}:{self._closed_ports[name]}",
            "http_listen": f"{self.host}:{self.http_ports[name]}",
        }

    def stop(self, name):
        """Stop a node in order."""
        self._supervisor.signal(name, signal.SIGTERM)
        addresses = self.address_of(name), self._address(name, "peer_listen")
        wait(lambda: not any(map(listens, addresses)), f"{name} stops")

    def relayed_count(self, name):
        """Return the number of open calls that a node relays."""
        url = f"http://{self.host}:{self.http_ports[name]}/metrics"
        with urlopen(url, timeout=TIMEOUT_S) as page:
            return float(OPEN_CALLS.search(page.read().decode())[1])


def listens(address):
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def configuration(program, nodes, address):
    """Return the guide's configuration with the addresses of a test."""
    (text,) = re.findall(rf"^({BALANCERS[program]}.*?)^```", GUIDE.read_text("utf-8"), re.M | re.S)
    for name in nodes.names:
        text = text.replace(f"{name}.example:8400", nodes.address_of(name))
        text = text.replace("port 8404", f"addr {nodes.host} port {nodes.http_ports[name]}", 1)
    # A smaller cluster lacks some of the guide's nodes.
    text = re.sub(r".*\.example.*\n", "", text)
    text = text.replace("0.0.0.0:8400", address)
    if program == "haproxy":
        return text
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    return (
        "daemon off; master_process off; pid nginx.pid; events {}\n"
        f"http {{ access_log off; {paths}\n{text} }}"
    )


@contextmanager
def balancer(program, nodes, directory, edit=lambda text: text):
    """Run a balancer, and yield its address.  `edit` changes its configuration."""
    executable = shutil.which(program) or shutil.which(program, path="/usr/sbin")
    if executable is None:
        pytest.skip(f"there is no {program} on the PATH")
    (port,) = free_ports(nodes.host, 1)
    address = f"{nodes.host}:{port}"
    path = directory / f"{program}.conf"
    path.write_text(edit(configuration(program, nodes, address)))
    flags = {
        "nginx": ["-p", directory, "-c", path, "-e", "stderr"],
        "haproxy": ["-db", "-n", "200", "-f", path],
    }
    with subprocess.Popen([executable, *flags[program]]) as process:
        try:
            wait(lambda: process.poll() is not None or listens(address), f"{program} listens")
            assert process.poll() is None, f"{program} has refused its configuration"
            yield address
        finally:
            process.kill()
