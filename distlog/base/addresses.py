"""Addresses as text: HOST:PORT, or [HOST]:PORT for IPv6.

Also the variables that tell clients where to connect.
"""

import ipaddress
from typing import Any
from urllib.parse import urlsplit

# The variable with the addresses of the cluster, HOST:PORT,...; the default is the three nodes of
# the Procfile.
SERVER_VARIABLE = "DISTLOG_SERVER"
# The user to log in as, and the file with the password.
USER_VARIABLE = "DISTLOG_LOGIN"
PASSWORD_VARIABLE = "DISTLOG_PASSWORD_FILE"
CLIENT_ID_VARIABLE = "DISTLOG_CLIENT_ID"
TOKEN_VARIABLE = "DISTLOG_TOKEN_FILE"
# Whether to send a password over unencrypted connections.
INSECURE_PASSWORDS_VARIABLE = "DISTLOG_INSECURE_PASSWORDS"
DEFAULT_SERVERS = "127.0.0.1:8400,127.0.0.1:8410,127.0.0.1:8420"

PORT_MAX = 65535
# Longer numbers are not ports, and Python refuses to parse very long ones.
PORT_LENGTH_MAX = 5


def tls_variable(name: str) -> str:
    """Return the variable for one of the client's TLS files: ca, cert or key."""
    return f"DISTLOG_TLS_{name.upper()}"


def address_text(host: str, port: int) -> str:
    """Return host and port as one text."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(text: str) -> tuple[str, int] | None:
    """Return the host, with any brackets, and the port from 0 to 65535; None for any other text."""
    host, _, port = text.rpartition(":")
    is_number = len(port) <= PORT_LENGTH_MAX and port.isdecimal()
    if not host or not is_number or int(port) > PORT_MAX:
        return None
    return host, int(port)


def host_and_port(text: str) -> tuple[str, int] | None:
    """Return the host without brackets, and the port; None for port 0 or an invalid address."""
    host, port = split_address(text) or ("", 0)
    return (host.removeprefix("[").removesuffix("]"), port) if port else None


def is_safe_url(text: str) -> bool:
    """Tell whether a URL is safe from tampering: it has https, or http to this machine."""
    try:
        url = urlsplit(text)
        is_plain = url.port != 0 and url.username is None and text.isprintable() and " " not in text
    except ValueError:
        return False
    host = url.hostname or ""
    if not is_plain:
        return False
    if url.scheme == "http":
        return is_loopback(host)
    return url.scheme == "https" and host != ""


def far_end_text(name: tuple[Any, ...] | None) -> str:
    """Return the address of a connection's other end for the log, from its socket name."""
    if not name:
        return "an unknown address"
    host, port = name[:2]
    # A socket for IPv4 and IPv6 shows an IPv4 address in this form.
    return address_text(host.removeprefix("::ffff:") if "." in host else host, port)


def is_wildcard(host: str) -> bool:
    """Tell whether `host` means all addresses of the machine, in IPv4 or IPv6."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def is_loopback(host: str) -> bool:
    """Tell whether only this machine can reach `host`.

    A name other than localhost may mean any machine.
    """
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
