"""Runs a real nginx in front of a node, with the manual's recipe."""

import asyncio
import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.process_cluster import TIMEOUT_S, NodeProcess, free_ports, until

NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
PREFIX = "/distlog"
# While this file is in its directory, nginx acts like a login proxy whose session has ended.
SESSION_ENDED = "session-ended"

needs_nginx = pytest.mark.skipif(NGINX is None, reason="there is no nginx on the PATH")


def configuration(node: NodeProcess, address: str, pki: Path | None) -> str:
    manual = (ROOT / "docs/use/console.md").read_text()
    location, tls = re.findall(r"^```nginx\n(.*?)^```", manual, re.M | re.S)
    server = f"listen {address};"
    if pki is not None:
        server = (
            f"listen {address} ssl; ssl_certificate {pki}/n1.pem; ssl_certificate_key {pki}/n1.key;"
        )
        location = location.replace("\n}", tls.replace("/etc/distlog", str(pki)) + "}")
    location = location.replace("http://127.0.0.1:8405", node.console_url)
    server += f"if (-f $realpath_root/{SESSION_ENDED}) {{ return 302 {PREFIX}/sign-in; }} root .;"
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    return (
        "daemon off; master_process off; pid nginx.pid; events {}\n"
        f"http {{ access_log off; {paths} server {{ {server}\n{location} }} }}"
    )


@contextmanager
def nginx(node: NodeProcess, directory: Path, pki: Path | None = None) -> Iterator[str]:
    """Yield the URL of the proxy, without the prefix.  pki: the certificates of a node with TLS."""
    assert NGINX is not None
    (port,) = free_ports(node.host, 1)
    address = f"{node.host}:{port}"
    (directory / "nginx.conf").write_text(configuration(node, address, pki))
    process = subprocess.Popen([NGINX, "-p", directory, "-c", "nginx.conf", "-e", "stderr"])

    async def listens() -> bool | None:
        assert process.poll() is None, "nginx has refused its configuration"
        with socket.socket() as probe:
            return probe.connect_ex((node.host, port)) == 0 or None

    try:
        asyncio.run(until(listens, "nginx listens"))
        yield f"{'https' if pki else 'http'}://{address}"
    finally:
        process.kill()
        process.wait(TIMEOUT_S)
