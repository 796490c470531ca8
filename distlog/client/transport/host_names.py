"""Whether a certificate names a host, by the rules of grpcio.

A program changes its channel when it forks, so both channels must accept the same certificates.
OpenSSL refuses final dots, some wildcards, and addresses that are given as DNS names.
"""

from collections.abc import Mapping
from ipaddress import IPv6Address
from typing import Any


def names_host(certificate: Mapping[str, Any], host: str) -> bool:
    """Tell whether a verified certificate, as `getpeercert` returns it, is valid for the host."""
    alternatives = certificate.get("subjectAltName", ())
    addresses = [canonical_host(name) for kind, name in alternatives if kind == "IP Address"]
    if canonical_host(host) in addresses:
        return True
    names = [name for kind, name in alternatives if kind == "DNS"]
    if not names:
        subject = [pair for part in certificate.get("subject", ()) for pair in part]
        names = [name for kind, name in subject if kind == "commonName"][:1]
    host = _normalized(host)
    # A wildcard stands for the whole first label.
    _, _, domain = host.partition(".")
    accepted = (host, f"*.{domain}") if domain else (host,)
    return any(name.isascii() and _normalized(name) in accepted for name in names)


def canonical_host(host: str) -> str:
    """Return an IPv6 address as grpcio reads it from a certificate, and other hosts as they are."""
    try:
        address = IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    return str(address) if address.ipv4_mapped is None else f"::ffff:{address.ipv4_mapped}"


def _normalized(name: str) -> str:
    return name.lower().removesuffix(".")
