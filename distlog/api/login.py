"""The login in the metadata of each call.

As in HTTP, it is a user and a password (Basic, RFC 7617), or a token (Bearer, RFC 6750).
The login contains the secret, so send it only over encrypted connections.
"""

import base64
import re
from collections.abc import Iterable

NAME = "authorization"
SCHEME = "Basic "
BEARER = "Bearer "
TOKEN_SIZE_MAX = 16 << 10
# A JSON Web Token: header, claims and signature.
TOKEN = re.compile(r"[\w=-]+\.[\w=-]+\.[\w=-]*", re.ASCII)
# Every version refuses an expired token with these words, and clients look for them.
EXPIRED = "has expired"


def login_metadata(user: str, password: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata for each call of a client.  The name of the user has no colon."""
    encoded = base64.b64encode(f"{user}:{password}".encode()).decode()
    return ((NAME, SCHEME + encoded),)


def token_metadata(token: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata for each call of a client with a token."""
    return ((NAME, BEARER + token),)


def told_token(metadata: Iterable[tuple[str, str | bytes]]) -> str | None:
    """Return the token in a call's metadata or an HTTP request's headers; None if there is none."""
    for name, value in metadata:
        if name == NAME and isinstance(value, str):
            scheme, _, token = value.partition(" ")
            if scheme.lower() == "bearer":
                return token.strip()
    return None


def told_login(metadata: Iterable[tuple[str, str | bytes]]) -> tuple[str, str] | None:
    """Return the user and the password of a call; None if it has none.

    For a malformed login, return a name that no user has.
    """
    for name, value in metadata:
        if name == NAME and isinstance(value, str) and value.startswith(SCHEME):
            try:
                text = base64.b64decode(value[len(SCHEME) :], validate=True).decode()
            except ValueError:
                return "", ""
            user, _, password = text.partition(":")
            return user, password
    return None
