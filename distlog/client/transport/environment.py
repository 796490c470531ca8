"""What the client takes from its environment: variables, the process's name, and the time.

The variables name the cluster and the login.  The commands use the same variables.
"""

import os
import platform
import time
from collections.abc import Sequence

import grpc

from distlog.base.addresses import (
    CLIENT_ID_VARIABLE,
    DEFAULT_SERVERS,
    INSECURE_PASSWORDS_VARIABLE,
    PASSWORD_VARIABLE,
    SERVER_VARIABLE,
    TOKEN_VARIABLE,
    USER_VARIABLE,
    tls_variable,
)
from distlog.client.arguments import address_texts
from distlog.client.process.forks import FORKS
from distlog.client.transport.nodes import check_address
from distlog.errors import InvalidRequest

# The default for `addresses`: those in DISTLOG_SERVER, or the local nodes if it is not set.
FROM_ENVIRONMENT = f"${SERVER_VARIABLE}"


def server_addresses() -> tuple[Sequence[str], str]:
    """Return the addresses in DISTLOG_SERVER or of the local nodes, and a hint.

    If no node answers, the client appends the hint to its warning.
    """
    given = os.environ.get(SERVER_VARIABLE)
    if given:
        try:
            addresses = address_texts(given)
            for address in addresses:
                check_address(address)
        except InvalidRequest as error:
            raise InvalidRequest(SERVER_VARIABLE, error.problem) from None
        return addresses, f" (the addresses are those in {SERVER_VARIABLE})"
    hint = (
        " (these are the nodes of this machine: give the client an address, or set "
        f"{SERVER_VARIABLE}, for others)"
    )
    return address_texts(DEFAULT_SERVERS), hint


def login_in_environment() -> tuple[str, str, str, bool]:
    """Return the user, the password, the token file, and whether secrets may go unencrypted.

    Each of the texts may be "".  Raises ConfigurationInvalid.
    """
    user = os.environ.get(USER_VARIABLE, "")
    path = os.environ.get(PASSWORD_VARIABLE, "")
    password = ""
    if path:
        # Imported here, because most programs have no password file and need none of the
        # configuration code.
        with FORKS.lock:
            from distlog.security.key_files import read_password

        password = read_password(PASSWORD_VARIABLE, path)
    is_trusted = os.environ.get(INSECURE_PASSWORDS_VARIABLE) == "true"
    return user, password, os.environ.get(TOKEN_VARIABLE, ""), is_trusted


def client_id_in_environment() -> str:
    return os.environ.get(CLIENT_ID_VARIABLE, "")


def wall_time_s() -> float:
    """Return the seconds since the Unix epoch."""
    return time.time()


def process_name() -> str:
    """Return a unique name for this process.  It contains the host and the process id."""
    return f"{platform.node()[:100]}-{os.getpid()}-{os.urandom(6).hex()}"


def server_credentials() -> grpc.ChannelCredentials | None:
    """Return TLS credentials from the files in DISTLOG_TLS_*, or None without them.

    Raises ConfigurationInvalid.
    """
    ca, cert, key = (os.environ.get(tls_variable(name), "") for name in ("ca", "cert", "key"))
    if not (ca or cert or key):
        return None
    # Imported here, because most programs have no certificates and need none of the code that reads
    # them.
    with FORKS.lock:
        from distlog.client.tls import tls_credentials

    return tls_credentials(ca, cert, key)


def random_bytes(size: int) -> bytes:
    """Return cryptographically random bytes."""
    return os.urandom(size)
