"""The TLS context of a client that connects without grpcio."""

import contextlib
import os
import ssl
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

from distlog.security.certificates import CertificateSet

Guard = Callable[[], contextlib.AbstractContextManager[object]]


def client_context(
    identity: CertificateSet, guard: Guard = contextlib.nullcontext
) -> ssl.SSLContext:
    """Return a context that verifies the certificate's chain.  Raises OSError.

    The caller must check that the certificate names the host (`client/transport/host_names.py`).

    Args:
        guard: Surrounds each step that sets up the context or a connection.  OpenSSL takes global
            locks in these steps, so a child that is forked meanwhile would hang at its handshake.
    """
    with guard():
        context = _new_context(identity)

    class GuardedHandshake(ssl.SSLObject):
        def do_handshake(self) -> None:
            with guard():
                super().do_handshake()

    def wrap_bio(*arguments: Any, **options: Any) -> ssl.SSLObject:
        with guard():
            return type(context).wrap_bio(context, *arguments, **options)

    # No subclass of the context, because gevent may replace `ssl.SSLContext` at any time.
    vars(context).update(sslobject_class=GuardedHandshake, wrap_bio=wrap_bio)
    return context


def _new_context(identity: CertificateSet) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Like grpcio, trust an intermediate authority without its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.set_alpn_protocols(["h2"])
    context.load_verify_locations(cadata=identity.authorities.decode("ascii"))
    if identity.chain:
        # `ssl` takes only paths, and a forked worker may have lost the right to read the files.
        with _as_file(identity.chain) as chain, _as_file(identity.key) as key:
            context.load_cert_chain(chain, key, lambda: "")
    return context


@contextlib.contextmanager
def _as_file(data: bytes) -> Iterator[str]:
    """Yield a path to these bytes, in a file that no directory lists."""
    is_linux = hasattr(os, "memfd_create")
    with open(os.memfd_create("tls"), "wb") if is_linux else tempfile.TemporaryFile() as file:
        file.write(data)
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}"
