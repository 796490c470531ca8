"""The certificates of a process, and the TLS contexts for each kind of port.

    files -> CertificateSet -> contexts for peers and HTTP
                            -> credentials for gRPC, which asks for new ones at every connection

The certificates are reloaded when their files change.  New connections use the newest.  If a file
becomes invalid, the old certificates stay in use, and the log reports the problem until the file is
valid again.

TLS checks a certificate only in the handshake.  So the ports end a client's connection when its
certificate expires, and all connections with certificates when a reload drops an authority.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

import grpc
from cryptography.x509 import load_pem_x509_certificates

from distlog.base.display import os_problem
from distlog.base.listeners import Listeners
from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle
from distlog.errors import ConfigurationInvalid
from distlog.security.certificates import (
    CERT,
    CLIENT,
    SERVER,
    CertificateSet,
    TlsPaths,
    read_identity,
)
from distlog.security.files import FileReader, FileStamp

logger = logging.getLogger(__name__)

# Time between two checks of the files.  Changes are applied when two checks in a row find the same
# files, because the certificate and its key are written one after the other.
POLL_INTERVAL_S = 2.0
# Time until invalid files are read again: a certificate may become valid later, or a disk may come
# back.
RETRY_INTERVAL_S = 60.0
# The log repeats its warning about a certificate that expires soon at this interval.
WARNING_INTERVAL_S = 86400.0
# The ciphers of TLS 1.2 for Kafka clients: only those with forward secrecy and authenticated
# encryption, as in TLS 1.3.
KAFKA_CIPHERS = "ECDHE+AESGCM:ECDHE+CHACHA20"


@dataclass(frozen=True, slots=True)
class _TlsContexts:
    """The result of one read.  Immutable, because threads of gRPC read it."""

    identity: CertificateSet
    # Contexts for connections between nodes: for the accepting end, and for the dialling end.
    peer_listening: ssl.SSLContext
    peer_dialling: ssl.SSLContext
    # Contexts for the HTTP ports and for the Kafka port, each with required and with optional
    # certificates.
    http: ssl.SSLContext
    http_optional: ssl.SSLContext
    kafka: ssl.SSLContext
    kafka_optional: ssl.SSLContext


class Credentials:
    """The certificates of a node."""

    def __init__(
        self,
        paths: TlsPaths,
        files: FileReader,
        clock: Clock,
        node_problem: Callable[[Sequence[str]], str | None] = lambda names: None,
    ) -> None:
        """Read the files.  Raises ConfigurationInvalid, which names the file and the problem.

        Args:
            node_problem(names): Returns why other nodes would refuse a certificate with these
                names.
        """
        self._node_problem = node_problem
        self._paths = paths
        self._files = files
        self._clock = clock
        self._stamps = self._file_stamps()
        self._loaded = self._read()
        # The stamps of the last check.
        self._seen = self._stamps
        # When to read the files again even if they have not changed.
        self._due_at_s = self.identity.changes_at_s
        # Why the last read failed; "" if it succeeded.
        self._problem = ""
        self._throttle = Throttle(WARNING_INTERVAL_S)
        # How many times new files were applied, and refused.
        self.renewed_count = 0
        self.refused_count = 0
        # Notified after each check of the files.
        self.polled: Listeners[[]] = Listeners()
        # Notified after a reload that has dropped any authority, and an authority of nodes.
        self.authority_dropped: Listeners[[]] = Listeners()
        self.peer_authority_dropped: Listeners[[]] = Listeners()

    # --- Reload ---

    async def watch(self) -> None:
        """Check the files until this task is cancelled."""
        while True:
            self.warn()
            await asyncio.sleep(POLL_INTERVAL_S)
            self.refresh()
            self.polled.notify()

    def refresh(self) -> None:
        """Reload the files if they have changed or a reload is due, once two checks agree."""
        found = self._file_stamps()
        is_settled = found == self._seen
        self._seen = found
        if is_settled and found != self._stamps:
            self.read_again()
        elif is_settled and self.now_s() >= self._due_at_s:
            self._read_again(is_retry=True)

    def read_again(self) -> bool:
        """Reload the files now, and tell whether they are valid.

        If they are invalid, keep the old certificates and log the problem.
        """
        return self._read_again(is_retry=False)

    def _read_again(self, *, is_retry: bool) -> bool:
        """Reload the files.  A retry does not log the same problem again."""
        stamps = self._file_stamps()
        self._stamps = stamps
        self._seen = stamps
        try:
            loaded = self._read()
        except ConfigurationInvalid as error:
            self._refused(str(error), is_retry=is_retry)
            return False
        self._problem = ""
        self._due_at_s = loaded.identity.changes_at_s
        if loaded.identity != self._loaded.identity:
            self.renewed_count += 1
            self._throttle.forget()
            before = self.identity
            self._loaded = loaded
            logger.info(
                "certificates renewed names=%s valid_s=%d",
                ",".join(loaded.identity.names),
                self.seconds_until_expiry(),
            )
            self._announce_drops(before)
        return True

    def _announce_drops(self, before: CertificateSet) -> None:
        if _lacks_any(self.identity.authorities, before.authorities):
            logger.info("a CA is no longer trusted, so clients must connect again")
            self.authority_dropped.notify()
        if _lacks_any(self.identity.peer_authorities, before.peer_authorities):
            self.peer_authority_dropped.notify()

    def _refused(self, problem: str, *, is_retry: bool) -> None:
        self._due_at_s = self.now_s() + RETRY_INTERVAL_S
        if is_retry and problem == self._problem:
            return
        self._problem = problem
        self.refused_count += 1
        logger.error(
            "the new certificates are invalid, so the node keeps the old ones: correct the files "
            "problem=%s valid_s=%d",
            problem,
            self.seconds_until_expiry(),
        )

    def warn(self) -> None:
        """Warn once a day about a certificate that expires soon, or has expired."""
        identity = self.identity
        now_s = self.now_s()
        authorities = " or ".join(filter(None, (self._paths.ca, self._paths.peer_ca)))
        files = (
            (identity.warns_at_s, identity.expires_at_s, self._paths.cert),
            (identity.authorities_warn_at_s, identity.authorities_expire_at_s, authorities),
        )
        due = [(end_s, path) for warns_at_s, end_s, path in files if now_s > warns_at_s]
        if not due:
            return
        end_s, which = min(due, key=lambda file: file[0])
        # A short certificate may expire within a day of its warning.
        if not self._throttle.allows(now_s, "expired" if end_s <= now_s else None):
            return
        if end_s <= now_s:
            logger.error(
                "a certificate has expired, and every new connection is refused: replace it "
                "path=%s",
                which,
            )
        else:
            logger.warning(
                "a certificate expires soon: replace the file, and the node reloads it without a "
                "restart path=%s days=%.1f",
                which,
                (end_s - now_s) / 86400,
            )

    # --- State ---

    @property
    def identity(self) -> CertificateSet:
        """Return the last valid content of the files."""
        return self._loaded.identity

    @property
    def expires_at_s(self) -> tuple[float, float]:
        """Return when the certificate and the first authority expire, in seconds of Unix time."""
        return self.identity.expires_at_s, self.identity.authorities_expire_at_s

    @property
    def warns_at_s(self) -> tuple[float, float]:
        """Return from when on the certificate, and any authority, expires soon."""
        return self.identity.warns_at_s, self.identity.authorities_warn_at_s

    @property
    def renewal_counts(self) -> dict[str, int]:
        """Return how many times new files were applied, and how many times they were refused."""
        return {"taken": self.renewed_count, "refused": self.refused_count}

    def now_s(self) -> float:
        """Return the time by which certificates expire, in seconds of Unix time."""
        return self._clock.wall_ms() / 1000

    def seconds_until_expiry(self) -> float:
        """Return the certificate's remaining lifetime for the metric; negative once expired."""
        return self.identity.expires_at_s - self.now_s()

    # --- Contexts and credentials ---

    def server_credentials(self, *, needs_certificates: bool = True) -> grpc.ServerCredentials:
        """Return the credentials for the gRPC server.

        Every new connection uses the newest certificate.

        Args:
            needs_certificates: Whether clients must show a certificate.  Otherwise they cannot show
                one; gRPC has no optional certificates.
        """
        given = self._loaded.identity
        given_at_s = self._clock.monotonic()

        def newest() -> grpc.ServerCertificateConfiguration | None:
            # Threads of gRPC call this for every connection.
            nonlocal given, given_at_s
            identity = self._loaded.identity
            now_s = self._clock.monotonic()
            # gRPC resumes a session without a look at its certificate, which may have expired.
            # A new configuration makes all earlier sessions invalid.
            if identity is given and now_s - given_at_s < POLL_INTERVAL_S:
                return None
            given = identity
            given_at_s = now_s
            return server_configuration(identity)

        # The stubs do not know that None keeps the configuration.
        fetch = cast(Callable[[], grpc.ServerCertificateConfiguration], newest)
        return grpc.dynamic_ssl_server_credentials(
            server_configuration(given), fetch, require_client_authentication=needs_certificates
        )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return the present credentials for a gRPC connection to another node."""
        identity = self.identity
        return grpc.ssl_channel_credentials(identity.peer_authorities, identity.key, identity.chain)

    def peer_context(self, is_dialling: bool) -> ssl.SSLContext:
        """Return the TLS context for a connection between nodes."""
        return self._loaded.peer_dialling if is_dialling else self._loaded.peer_listening

    def http_context(self, *, needs_certificates: bool = False) -> ssl.SSLContext:
        """Return the TLS context for a connection to the monitoring port or the console.

        By default a client certificate is optional, because probes and browsers have none.
        If a client shows one, it must be valid.
        """
        return self._loaded.http if needs_certificates else self._loaded.http_optional

    def kafka_context(self, *, needs_certificates: bool = True) -> ssl.SSLContext:
        """Return the TLS context for a connection of a Kafka client.

        Args:
            needs_certificates: Whether the client must show a certificate.  Otherwise it is
                optional, and the client can log in with a password.
        """
        return self._loaded.kafka if needs_certificates else self._loaded.kafka_optional

    # --- Reading the files ---

    def _file_stamps(self) -> tuple[FileStamp | None, ...]:
        return tuple(self._files.stamp(path) for path in self._paths.all)

    def _read(self) -> _TlsContexts:
        identity = read_identity(self._paths, self._files, self.now_s(), (SERVER, CLIENT))
        problem = self._node_problem(identity.names)
        if problem is not None:
            problem = f"other nodes would refuse this node with {self._paths.cert}: {problem}"
            raise ConfigurationInvalid(CERT, problem)
        signers = identity.peer_authorities
        return _TlsContexts(
            identity,
            peer_listening=self._context(ssl.PROTOCOL_TLS_SERVER, signers),
            peer_dialling=self._context(ssl.PROTOCOL_TLS_CLIENT, signers),
            http=self._context(ssl.PROTOCOL_TLS_SERVER, identity.authorities),
            http_optional=self._context(
                ssl.PROTOCOL_TLS_SERVER, identity.authorities, ssl.CERT_OPTIONAL
            ),
            kafka=self._kafka_context(identity.authorities, ssl.CERT_REQUIRED),
            kafka_optional=self._kafka_context(identity.authorities, ssl.CERT_OPTIONAL),
        )

    def _kafka_context(self, authorities: bytes, verify_mode: ssl.VerifyMode) -> ssl.SSLContext:
        """Return a context that also accepts TLS 1.2, to which many Kafka clients are pinned."""
        context = self._context(ssl.PROTOCOL_TLS_SERVER, authorities, verify_mode)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers(KAFKA_CIPHERS)
        # `num_tickets` affects only TLS 1.3.
        # Sessions can still be resumed by their id; see `TlsNetwork._check_resumed`.
        context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
        return context

    def _context(
        self, protocol: int, authorities: bytes, verify_mode: ssl.VerifyMode = ssl.CERT_REQUIRED
    ) -> ssl.SSLContext:
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # A node is identified by the name in its certificate, not by its address (peer_name.py).
        context.check_hostname = False
        context.verify_mode = verify_mode
        # Trust the given authorities even if another one has signed them: cert-manager gives an
        # intermediate authority without its root.
        # gRPC does the same on the port for clients.
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            # No session resumption: each connection must show a certificate that is valid at that
            # time.
            context.num_tickets = 0
        try:
            context.load_verify_locations(cadata=authorities.decode("ascii"))
            # `load_cert_chain` accepts only paths, so it reads the files again.
            # The empty password keeps OpenSSL from asking for a pass phrase.
            context.load_cert_chain(self._paths.cert, self._paths.key, lambda: "")
        except (OSError, ValueError) as error:
            # ssl.SSLError is an OSError.
            problem = getattr(error, "reason", None) or os_problem(error, "unknown")
            raise ConfigurationInvalid(
                CERT, f"{self._paths.cert} cannot be used: {str(problem).lower().replace('_', ' ')}"
            ) from None
        return context


def _lacks_any(certificates: bytes, others: bytes) -> bool:
    """Tell whether `certificates` lack one of `others`.  Both are PEM."""
    kept = load_pem_x509_certificates(certificates)
    return any(each not in kept for each in load_pem_x509_certificates(others))


def server_configuration(identity: CertificateSet) -> grpc.ServerCertificateConfiguration:
    """Return the certificate and the trusted authorities for a gRPC server."""
    return grpc.ssl_server_certificate_configuration(
        [(identity.key, identity.chain)], identity.authorities
    )
