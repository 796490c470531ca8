"""Test CAs and certificates: valid certificates, and every kind of invalid certificate."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from distlog.base.runtime import SystemClock
from distlog.security.certificates import CLIENT, SERVER, TlsPaths
from distlog.security.files import DiskFileReader
from distlog.security.issue import Authority, IssuedCertificate, general_name
from distlog.security.tls import Credentials

LOOPBACK = ("localhost", "127.0.0.1")
NODE_NAME = "URI:distlog://node/{node}"


def der_of(paths: TlsPaths) -> bytes:
    """Return a certificate as TLS shows it."""
    return x509.load_pem_x509_certificate(Path(paths.cert).read_bytes()).public_bytes(Encoding.DER)


class Pki:
    """One CA, and the files of the certificates that it has signed."""

    def __init__(self, directory: Path, name: str = "ca", days: float = 3650) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.now = datetime.now(UTC)
        self.authority = Authority.new(name, self.now, self.now + timedelta(days=days))
        self.name = name
        self.put(name, self.authority.issued)

    def put_below(self, root: Pki) -> None:
        """Make this CA an intermediate of `root`.  The CA file still holds only this CA."""
        self.authority = Authority.from_pem(self.certified_by(root), self.authority.issued.key)
        self.put(self.name, self.authority.issued)

    def certified_by(self, root: Pki, *, days: float | None = None, is_ca: bool = True) -> bytes:
        """Return a certificate from `root` for this CA, which allows further CAs below it."""
        above = load_pem_private_key(root.authority.issued.key, None)
        assert isinstance(above, ec.EllipticCurvePrivateKey)
        old = x509.load_pem_x509_certificate(self.authority.issued.certificate)
        issuer = x509.load_pem_x509_certificate(root.authority.issued.certificate).subject
        builder = x509.CertificateBuilder(
            issuer_name=issuer,
            subject_name=old.subject,
            public_key=old.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=old.not_valid_before_utc,
            not_valid_after=self.authority.end if days is None else self.now + timedelta(days),
            extensions=[each for each in old.extensions if each.oid != x509.BasicConstraints.oid],
        )
        builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
        return builder.sign(above, hashes.SHA256()).public_bytes(Encoding.PEM)

    @property
    def ca(self) -> str:
        return str(self.directory / f"{self.name}.pem")

    def put(self, name: str, issued: IssuedCertificate) -> None:
        """Write a certificate and its key to NAME.pem and NAME.key, replacing existing files."""
        for suffix, data in ((".key", issued.key), (".pem", issued.certificate)):
            new = self.directory / f"{name}{suffix}.new"
            new.touch(0o600)
            new.write_bytes(data)
            new.replace(self.directory / f"{name}{suffix}")

    def trust(self, other: Pki) -> None:
        """Add another CA to this CA's file."""
        both = Path(self.ca).read_bytes() + Path(other.ca).read_bytes()
        Path(self.ca).write_bytes(both)

    def paths(self, name: str, ca: str = "", peer_ca: str = "") -> TlsPaths:
        """Return the paths of a name's files.  The holder trusts `ca`, or this CA by default."""
        stem = self.directory / name
        return TlsPaths(f"{stem}.pem", f"{stem}.key", ca or self.ca, peer_ca)

    def node(
        self,
        name: str,
        *,
        hosts: Sequence[str] = LOOPBACK,
        days: float = 30,
        begin_days: float = 0,
        file: str = "",
    ) -> TlsPaths:
        """Sign a certificate for a node, valid from `begin_days` to `days` from now."""
        begin, end = (self.now + timedelta(days=each) for each in (begin_days, days))
        self.put(file or name, self.authority.node(name, hosts, begin, end))
        return self.paths(file or name)

    def client(self, name: str, *, days: float = 30, begin_days: float = 0) -> TlsPaths:
        """Sign a certificate for a client."""
        begin, end = (self.now + timedelta(days=each) for each in (begin_days, days))
        self.put(name, self.authority.client(name, begin, end))
        return self.paths(name)

    def other(self, name: str, names: Sequence[str], unit: str = "") -> TlsPaths:
        """Sign a kind of certificate that distlog never creates, with hosts and a unit."""
        end = self.now + timedelta(days=30)
        alternatives: list[x509.GeneralName] = [general_name(each) for each in names]
        issued = self.authority.sign(name, alternatives, [SERVER, CLIENT], self.now, end, unit)
        self.put(name, issued)
        return self.paths(name)

    def with_key(
        self,
        name: str,
        key: CertificateIssuerPrivateKeyTypes,
        key_usage: x509.KeyUsage | None = None,
    ) -> TlsPaths:
        """Sign a name's certificate for another key, optionally with another key usage."""
        paths = self.paths(name)
        old = x509.load_pem_x509_certificate(Path(paths.cert).read_bytes())
        extensions: list[x509.Extension[Any]] = [
            x509.Extension(each.oid, each.critical, key_usage)
            if key_usage is not None and each.oid == key_usage.oid
            else each
            for each in old.extensions
        ]
        builder = x509.CertificateBuilder(
            issuer_name=old.issuer,
            subject_name=old.subject,
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=old.not_valid_before_utc,
            not_valid_after=old.not_valid_after_utc,
            extensions=extensions,
        )
        signer = load_pem_private_key(self.authority.issued.key, None)
        assert isinstance(signer, ec.EllipticCurvePrivateKey)
        certificate = builder.sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)
        data = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self.put(name, IssuedCertificate(certificate, data))
        return paths

    def credentials(self, paths: TlsPaths) -> Credentials:
        return Credentials(paths, DiskFileReader(), SystemClock())
