"""The image's health check.

The check exits with 0 if the node's /readyz reports ready.  Otherwise it prints the reason, and
exits with 1.

The check neither sends nor verifies a certificate, because only the container's own node can listen
at this address.
"""

import http.client
import os
import ssl
import sys
from collections.abc import Callable

DEFAULT = "127.0.0.1:8404"
# For each of two attempts.  The image allows 10 s for both.
TIMEOUT_S = 4.0
# The loopback address for each wildcard address.
EVERYWHERE = {"0.0.0.0": "127.0.0.1", "::": "::1"}
# A node without certificates responds to a TLS handshake in plain text, or closes the connection.
NOT_TLS = (ssl.SSLError, ConnectionResetError, http.client.BadStatusLine)


def main() -> int:
    host, _, port = os.environ.get("DISTLOG_HTTP_LISTEN", DEFAULT).rpartition(":")
    host = host.strip("[]")
    try:
        is_ready, words = ask(EVERYWHERE.get(host, host), int(port))
    except (OSError, ValueError, http.client.HTTPException) as error:
        is_ready = False
        words = f"it does not answer: {error}"
    print(words)
    return 0 if is_ready else 1


def ask(host: str, port: int) -> tuple[bool, str]:
    """Return whether the node is ready, and the text of its response.

    Raises OSError, HTTPException.
    """
    trusting = ssl.create_default_context()
    trusting.check_hostname = False
    trusting.verify_mode = ssl.CERT_NONE
    try:
        return get(
            lambda: http.client.HTTPSConnection(host, port, timeout=TIMEOUT_S, context=trusting)
        )
    except NOT_TLS:
        return get(lambda: http.client.HTTPConnection(host, port, timeout=TIMEOUT_S))


def get(connect: Callable[[], http.client.HTTPConnection]) -> tuple[bool, str]:
    connection = connect()
    try:
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        return response.status == 200, response.read().decode("utf-8", "replace").strip()
    finally:
        connection.close()


if __name__ == "__main__":
    sys.exit(main())
