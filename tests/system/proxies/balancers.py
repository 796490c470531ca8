"""Real balancers with the guide's configurations, before nodes that clients cannot dial."""

import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
from collections import defaultdict
from contextlib import contextmanager
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest

from distlog.testing import Cluster
from tests.support.paths import ROOT
from tests.support.process_cluster import TIMEOUT_S, free_ports, random_host
from tests.system.celery.project import wait

GUIDE = ROOT / "docs/operate/one-address.md"
# The first words of each configuration, without and with TLS.
BALANCERS = {
    "nginx": ("upstream distlog", "upstream distlog"),
    "haproxy": ("listen distlog", "listen distlog"),
    "traefik": ("http:", "tls:"),
}
OPEN_CALLS = re.compile(r'^distlog_relayed_calls_open\{.*role="entry".*\} (\S+)$', re.M)


class HiddenCluster(Cluster):
    """Nodes with a host each.  Nothing listens at the addresses that they advertise."""

    def __init__(self, node_count=3, **settings):
        self.host = random_host()
        self.hosts = defaultdict(random_host)
        self.port, self.http_port, self._closed_port = free_ports(self.host, 3)
        super().__init__(node_count, **settings)

    def _address(self, name, use):
        return f"{self.hosts[name]}:{self.port}" if use == "listen" else super()._address(name, use)

    def _settings_of(self, name):
        return super()._settings_of(name) | {
            "advertise": f"{self.hosts[name]}:{self._closed_port}",
            "http_listen": f"{self.hosts[name]}:{self.http_port}",
        }

    def stop(self, name):
        """Stop a node in order."""
        self._supervisor.signal(name, signal.SIGTERM)
        addresses = self.address_of(name), self._address(name, "peer_listen")
        wait(lambda: not any(map(listens, addresses)), f"{name} stops")

    def relayed_count(self, name):
        """Return the number of open calls that a node relays."""
        url = f"http://{self.hosts[name]}:{self.http_port}/metrics"
        with urlopen(url, timeout=TIMEOUT_S) as page:
            return float(OPEN_CALLS.search(page.read().decode())[1])


def listens(address):
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def recipe(beginning):
    """Return the block of the guide that begins with these words."""
    (text,) = re.findall(rf"^```\w+\n({beginning}.*?)^```", GUIDE.read_text("utf-8"), re.M | re.S)
    return text


def configuration(program, nodes, address, has_tls):
    """Return the guide's configuration with the addresses of a test."""
    text = recipe(BALANCERS[program][has_tls])
    if has_tls and program == "nginx":
        without_listen = re.sub(r".*listen .*\n", "", text)
        text = re.sub(r"location / \{.*?\}", recipe("listen 0"), without_listen, flags=re.S)
    if has_tls and program == "haproxy":
        unwrapped = " ".join(GUIDE.read_text("utf-8").split())
        (options,) = re.findall(r"add `(check-ssl.*?)`", unwrapped)
        text = text.replace("default-server", f"default-server {options}")
    for name in nodes.shards[0]:
        text = text.replace(f"{name}.example:8400", nodes.address_of(name))
    # A smaller cluster lacks some of the guide's nodes.
    text = re.sub(r".*n\d\.example.*\n", "", text)
    text = text.replace("8404", str(nodes.http_port)).replace("0.0.0.0:8400", address)
    if program != "nginx":
        return text
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    # In a user namespace, root is the only user.
    user = "" if os.geteuid() else "user root;"
    return (
        f"{user} daemon off; master_process off; pid nginx.pid; events {{}}\n"
        f"http {{ access_log off; {paths}\n{text} }}"
    )


def executable_of(program):
    """Return the path of a program, or skip the test."""
    path = shutil.which(program) or shutil.which(program, path="/usr/sbin")
    return path or pytest.skip(f"there is no {program} on the PATH")


@contextmanager
def balancer(program, nodes, directory, edit=lambda text: text, *, has_tls=False):
    """Run a balancer, and yield its address.

    `edit` changes its configuration.  `directory` stands for /etc/distlog, which has the TLS files.
    """
    executable = executable_of(program)
    (port,) = free_ports(nodes.host, 1)
    address = f"{nodes.host}:{port}"
    path = directory / f"{program}-nodes.yml"
    text = configuration(program, nodes, address, has_tls)
    path.write_text(edit(text.replace("/etc/distlog", str(directory))))
    flags = {
        "nginx": ["-p", directory, "-c", path, "-e", "stderr"],
        "haproxy": ["-db", "-n", "200", "-f", path],
        "traefik": ["--configFile", directory / "traefik.yml"],
    }
    if program == "traefik":
        text = recipe("entryPoints:").replace("/etc/traefik/distlog.yml", str(path))
        offline = "global: {checkNewVersion: false, sendAnonymousUsage: false}\n"
        (directory / "traefik.yml").write_text(offline + text.replace("0.0.0.0:8400", address))
    with subprocess.Popen([executable, *flags[program]]) as process:
        try:
            wait(lambda: process.poll() is not None or listens(address), f"{program} listens")
            assert process.poll() is None, f"{program} has refused its configuration"
            if program == "traefik":
                wait(lambda: has_route(address, has_tls), "traefik has read its routes")
            yield address
        finally:
            process.kill()


def has_route(address, has_tls):
    unchecked = ssl._create_unverified_context()
    url = f"{'https' if has_tls else 'http'}://{address}/"
    try:
        urlopen(url, timeout=TIMEOUT_S, context=unchecked).close()
    except HTTPError as error:
        error.close()
        return error.code != 404
    except URLError:
        # Without its routes, Traefik refuses TLS.
        return False
    return True
