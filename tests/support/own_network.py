"""Run a test function in its own network namespace: only loopback, with all ports free.

Needs `unshare`, and root or user namespaces.
"""

import fcntl
import importlib
import socket
import struct
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "--mount")
# Names are resolved by DNS at 127.0.0.1, never from a file.
ENTER = """
mount --bind "$1" /etc/resolv.conf && mount --bind "$2" /etc/hosts || exit 1
shift 2
exec "$@"
"""
TIMEOUT_S = 60.0
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


def can_unshare_network() -> bool:
    try:
        return subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


needs_own_network = pytest.mark.skipif(
    not can_unshare_network(), reason="needs unshare, and root or user namespaces"
)


def run_in_own_network(
    function: Callable[..., None],
    directory: Path,
    timeout_s: float = TIMEOUT_S,
    arguments: Sequence[str] = (),
) -> str:
    """Run a module's function in the namespace, and return its output.  Fail if it raises.

    `directory` holds its files.
    """
    resolver = directory / "resolv.conf"
    hosts = directory / "hosts"
    resolver.write_text("nameserver 127.0.0.1\n")
    hosts.write_text("127.0.0.1 localhost\n::1 localhost\n")
    command = [*UNSHARE, "sh", "-c", ENTER, "enter", str(resolver), str(hosts)]
    command += [sys.executable, "-m", __name__, function.__module__, function.__name__]
    done = subprocess.run(
        [*command, *arguments],
        capture_output=True,
        text=True,
        check=False,
        timeout=timeout_s,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def bring_loopback_up() -> None:
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sh", b"lo", IFF_UP))


def main() -> None:
    """Run the named function."""
    bring_loopback_up()
    module, name, *arguments = sys.argv[1:]
    getattr(importlib.import_module(module), name)(*arguments)


if __name__ == "__main__":
    main()
