"""Reads certificates and keys from files, checks them, and describes what is wrong.

These checks find mistakes of operators.
OpenSSL or BoringSSL checks the chain of trust, the host and the dates again in every handshake.
No error quotes the content of a file.
"""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from distlog.base.texts import has_mark
from distlog.errors import ConfigurationInvalid
from distlog.security.files import FileReader, read_whole

CERT = "--tls-cert"
KEY = "--tls-key"
CA = "--tls-ca"
PEER_CA = "--tls-peer-ca"
SERVER = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT = ExtendedKeyUsageOID.CLIENT_AUTH
CHAIN_LENGTH_MAX = 10
# A certificate expires soon in this last share of its life, but at most WARNING_S ahead.
WARNING_SHARE = 0.25
WARNING_S = 14 * 86400.0
# The curves of OpenSSL that BoringSSL, the library in gRPC, accepts by default.
CURVES = ("secp256r1", "secp384r1")
# The errors that damaged content causes.  The library may raise them only when it reads that part.
UNREADABLE = (
    # Older versions of the library look up unknown values in a table.
    KeyError,
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
    x509.InvalidVersion,
)
USES = {SERVER: "serverAuth", CLIENT: "clientAuth"}


@dataclass(frozen=True, slots=True)
class TlsPaths:
    """The paths of the TLS files of one process."""

    # The certificate, followed by its intermediates; "" for a client without a certificate.
    cert: str
    key: str
    # The authorities that sign the certificates of the other ends.
    ca: str
    # The authorities that sign the certificates of nodes; "" means the same as `ca`.
    peer_ca: str = ""

    @property
    def all(self) -> tuple[str, ...]:
        return tuple(path for path in (self.cert, self.key, self.ca, self.peer_ca) if path)


@dataclass(frozen=True, slots=True)
class CertificateSet:
    """The checked content of the files."""

    # The chain, the key and the authorities are in PEM.
    chain: bytes
    key: bytes = field(repr=False)
    # The authorities for clients and nodes.
    authorities: bytes
    # The authorities for nodes only.
    peer_authorities: bytes
    # The names in the certificate, as `names_of` returns them.
    names: tuple[str, ...]
    # When the chain expires, and when the first authority expires, in seconds since the epoch.
    expires_at_s: float
    authorities_expire_at_s: float
    # From these times on, a certificate of the chain or an authority *expires soon*.
    warns_at_s: float
    authorities_warn_at_s: float
    # When the same files would next give another set, because an authority expires or becomes
    # valid.
    changes_at_s: float


def read_identity(
    paths: TlsPaths, files: FileReader, now_s: float, uses: Sequence[x509.ObjectIdentifier] = ()
) -> CertificateSet:
    """Read the files, and check that they belong together and are valid at `now_s`.

    Raises ConfigurationInvalid, which names the flag and the file.

    Args:
        uses: The purposes that the certificate must allow.
    """
    try:
        return _read_identity(paths, files, now_s, uses)
    except UNREADABLE:
        # Some part of a certificate is damaged, or of an unknown kind.
        problem = (
            f"{paths.cert or paths.ca}, or a CA certificate, has unreadable content: get another "
            "certificate"
        )
        raise ConfigurationInvalid(CERT if paths.cert else CA, problem) from None


def _read_identity(
    paths: TlsPaths, files: FileReader, now_s: float, uses: Sequence[x509.ObjectIdentifier]
) -> CertificateSet:
    # All authorities in the files, including those that are not valid now.
    found = _read_authorities(CA, paths.ca, files, now_s)
    trusted = _valid(found, now_s)
    trusted_for_peers = trusted
    if paths.peer_ca:
        found_for_peers = _read_authorities(PEER_CA, paths.peer_ca, files, now_s)
        trusted_for_peers = _valid(found_for_peers, now_s)
        found = [*found, *found_for_peers]
        trusted = [*trusted, *trusted_for_peers]
    chain: list[x509.Certificate] = []
    key = b""
    if paths.cert:
        chain = _certificates(CERT, paths.cert, _read(CERT, paths.cert, files))
        key = _read(KEY, paths.key, files, is_secret=True)
        _check_key(paths, key, chain[0])
        _check_dates(CERT, paths.cert, chain, now_s)
        _check_uses(paths.cert, chain[0], uses)
        if SERVER in uses:
            # Nodes check each other with these authorities.  A client skips this check, because its
            # own certificate may come from another authority than that of the nodes.
            _check_signed(paths, chain, trusted)
    return CertificateSet(
        chain=_pem(chain),
        key=key,
        authorities=_pem(trusted),
        peer_authorities=_pem(trusted_for_peers),
        names=names_of(chain[0]) if chain else (),
        expires_at_s=min((_end_s(each) for each in chain), default=float("inf")),
        authorities_expire_at_s=min(_end_s(each) for each in trusted),
        warns_at_s=min(map(_warning_s, chain), default=float("inf")),
        authorities_warn_at_s=min(map(_warning_s, trusted)),
        changes_at_s=min(
            moment for each in found for moment in (_begin_s(each), _end_s(each)) if moment > now_s
        ),
    )


def names_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the names in a certificate, each with its kind as a prefix.

    The alternative names come first (URI:, DNS:, EMAIL:, IP:), then OU: and CN: of the subject.
    Raises one of UNREADABLE.
    """
    names: list[str] = []
    with contextlib.suppress(x509.ExtensionNotFound):
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        for name in extension.value:
            kind = KINDS.get(type(name))
            if kind is not None:
                names.append(f"{kind}:{name.value}")
    for kind, oid in (("OU", NameOID.ORGANIZATIONAL_UNIT_NAME), ("CN", NameOID.COMMON_NAME)):
        names += [
            f"{kind}:{_text(each)}" for each in certificate.subject.get_attributes_for_oid(oid)
        ]
    return tuple(names)


KINDS: dict[type, str] = {
    x509.UniformResourceIdentifier: "URI",
    x509.DNSName: "DNS",
    x509.RFC822Name: "EMAIL",
    x509.IPAddress: "IP",
}


def names_in(der: bytes | None) -> tuple[str, ...]:
    """Return the names in a certificate in DER; () if there is none, or it is unreadable."""
    return _names_in(der, x509.load_der_x509_certificate)


def names_in_pem(pem: bytes) -> tuple[str, ...]:
    """Like `names_in`, for a certificate in PEM."""
    return _names_in(pem, x509.load_pem_x509_certificate)


def _names_in(data: bytes | None, load: Callable[[bytes], x509.Certificate]) -> tuple[str, ...]:
    if not data:
        return ()
    try:
        return names_of(load(data))
    except UNREADABLE:
        return ()


def _text(attribute: x509.NameAttribute[str | bytes]) -> str:
    return attribute.value if isinstance(attribute.value, str) else ""


# --- Reading ---


def _read(flag: str, path: str, files: FileReader, *, is_secret: bool = False) -> bytes:
    content = read_whole(files, flag, path)
    if is_secret and content.is_world_readable:
        problem = f"every user of this machine can read {path}: chmod 600 (or 640) {path}"
        raise ConfigurationInvalid(flag, problem)
    if has_mark(content.data):
        # OpenSSL reads the file itself, and finds nothing behind the mark.
        problem = f"{path} begins with a byte-order mark, as Windows writes it: save it as ASCII"
        raise ConfigurationInvalid(flag, problem)
    return content.data


def _certificates(flag: str, path: str, data: bytes) -> list[x509.Certificate]:
    if b"-----BEGIN CERTIFICATE-----" not in data:
        problem = f"{path} has no certificate in PEM (-----BEGIN CERTIFICATE-----)"
        if b"PRIVATE KEY-----" in data:
            problem = f"{path} has a key instead of a certificate: exchange {CERT} and {KEY}"
        raise ConfigurationInvalid(flag, problem)
    try:
        return x509.load_pem_x509_certificates(data)
    except ValueError:
        problem = f"{path} has an unreadable certificate: it is damaged or truncated"
        raise ConfigurationInvalid(flag, problem) from None


def _read_authorities(
    flag: str, path: str, files: FileReader, now_s: float
) -> list[x509.Certificate]:
    """Return the authorities in a file, of which at least one must be valid."""
    found = _certificates(flag, path, _read(flag, path, files))
    authorities = [each for each in found if _is_authority(each)]
    if not authorities:
        problem = f"{path} has no CA certificate (CA:TRUE): give the one that signs the others"
        raise ConfigurationInvalid(flag, problem)
    if not _valid(authorities, now_s):
        _check_dates(flag, path, authorities[:1], now_s)
    return authorities


def _valid(authorities: Iterable[x509.Certificate], now_s: float) -> list[x509.Certificate]:
    return [each for each in authorities if _begin_s(each) <= now_s < _end_s(each)]


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        found = certificate.extensions.get_extension_for_class(x509.BasicConstraints)
    except x509.ExtensionNotFound:
        return False
    return found.value.ca


# --- Checking ---


def _check_key(paths: TlsPaths, data: bytes, certificate: x509.Certificate) -> None:
    if b"PRIVATE KEY-----" not in data:
        problem = f"{paths.key} has no private key in PEM (-----BEGIN PRIVATE KEY-----)"
        if b"-----BEGIN CERTIFICATE-----" in data:
            problem = f"{paths.key} has a certificate instead of a key: exchange {CERT} and {KEY}"
        raise ConfigurationInvalid(KEY, problem)
    try:
        key = load_pem_private_key(data, None)
        form = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        public_key = key.public_key().public_bytes(*form)
        certified_key = certificate.public_key().public_bytes(*form)
    except TypeError:
        problem = (
            f"{paths.key} is encrypted, and a node cannot ask for the pass phrase: store the key "
            "without one"
        )
        raise ConfigurationInvalid(KEY, problem) from None
    except ValueError, UnsupportedAlgorithm:
        problem = f"{paths.key} has an unreadable key: it is damaged or truncated"
        raise ConfigurationInvalid(KEY, problem) from None
    if public_key != certified_key:
        problem = f"{paths.key} is not the key of the certificate in {paths.cert} ({CERT})"
        raise ConfigurationInvalid(KEY, problem)
    is_known = isinstance(key, rsa.RSAPrivateKey) or (
        isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name in CURVES
    )
    if not is_known:
        problem = (
            f"{paths.key} has a kind of key that gRPC does not support for TLS: make an RSA key, "
            "or an ECDSA key on P-256 or P-384, and a certificate for it"
        )
        raise ConfigurationInvalid(KEY, problem)


def _check_dates(
    flag: str, path: str, certificates: Iterable[x509.Certificate], now_s: float
) -> None:
    for each in certificates:
        if now_s >= _end_s(each):
            end = each.not_valid_after_utc.isoformat()
            raise ConfigurationInvalid(
                flag, f"{path} expired at {end}: put a new certificate there"
            )
        if now_s < _begin_s(each):
            begin = each.not_valid_before_utc.isoformat()
            problem = (
                f"{path} is not valid before {begin}: check the clock of this machine, or put "
                "another certificate there"
            )
            raise ConfigurationInvalid(flag, problem)


def _check_uses(
    path: str, certificate: x509.Certificate, uses: Sequence[x509.ObjectIdentifier]
) -> None:
    extensions = certificate.extensions
    with contextlib.suppress(x509.ExtensionNotFound):
        if not extensions.get_extension_for_class(x509.KeyUsage).value.digital_signature:
            problem = (
                f"{path} does not allow signatures (key usage), which TLS 1.3 needs: get a "
                "certificate that does"
            )
            raise ConfigurationInvalid(CERT, problem)
    with contextlib.suppress(x509.ExtensionNotFound):
        allowed = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        missing = [USES[each] for each in uses if each not in allowed]
        if missing:
            problem = (
                f"{path} does not allow {' and '.join(missing)} (extended key usage): get a "
                "certificate that does"
            )
            raise ConfigurationInvalid(CERT, problem)


def _check_signed(
    paths: TlsPaths, chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]
) -> None:
    """Raise ConfigurationInvalid unless the chain ends at one of the authorities."""
    if _ends_at(chain, authorities):
        return
    flag = f"{CA} or {PEER_CA}" if paths.peer_ca else f"{CA} ({paths.ca})"
    problem = (
        f"{paths.cert} is not signed by a CA of {flag}, so others with these CAs "
        "would not trust this process"
    )
    raise ConfigurationInvalid(CERT, problem)


def is_signed_by(authorities: bytes, der: bytes) -> bool:
    """Tell whether one of the authorities, in PEM, has itself signed a readable certificate."""
    certificate = x509.load_der_x509_certificate(der)
    return _ends_at([certificate], x509.load_pem_x509_certificates(authorities))


def early_end_s(authorities: bytes, chain: bytes) -> float:
    """Return when an expiry parts a verified leaf from the authorities; infinity if none does.

    Both are PEM, and `chain` begins with the leaf, whose own expiry does not count.  The rest may
    have certificates that the leaf does not need.  Raises one of UNREADABLE.
    """
    leaf, *others = x509.load_pem_x509_certificates(chain)
    ends_s = sorted(end_s for end_s in map(_end_s, others) if end_s < _end_s(leaf))
    for end_s in ends_s:
        # The limit bounds the number of signatures to check.
        sent = others[:CHAIN_LENGTH_MAX]
        left = [other for other in sent if _end_s(other) > end_s and _is_authority(other)]
        if not _ends_at([leaf, *left], x509.load_pem_x509_certificates(authorities)):
            return end_s
    return float("inf")


def _ends_at(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> bool:
    current = chain[0]
    for _ in range(CHAIN_LENGTH_MAX):
        if any(each == current or _has_signed(each, current) for each in authorities):
            return True
        above = next((each for each in chain[1:] if _has_signed(each, current)), None)
        if above is None or above == current:
            break
        current = above
    return False


def _has_signed(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _warning_s(certificate: x509.Certificate) -> float:
    life_s = _end_s(certificate) - _begin_s(certificate)
    return _end_s(certificate) - min(WARNING_SHARE * life_s, WARNING_S)


def _begin_s(certificate: x509.Certificate) -> float:
    return certificate.not_valid_before_utc.timestamp()


def _end_s(certificate: x509.Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _pem(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(Encoding.PEM) for each in certificates)
