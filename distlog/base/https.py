"""Verifies the certificates of HTTPS servers as a node's own ports do."""

import ssl


def https_context(ca_path: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the authorities in a file, or the system's.  Raises OSError."""
    context = ssl.create_default_context(cafile=ca_path)
    pin_verify_flags(context)
    return context


def pin_verify_flags(context: ssl.SSLContext) -> None:
    """Set the two flags that decide which chains are valid, as a node's own ports have them."""
    # Strict checks refuse an authority without keyUsage, which `openssl req -x509` makes.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    # Trust an intermediate authority without its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


def system_authorities() -> ssl.DefaultVerifyPaths:
    """Return the file and the directory with the authorities that this machine trusts."""
    return ssl.get_default_verify_paths()
