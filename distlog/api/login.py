"""The user and the password in the metadata of each call, in the form of HTTP Basic authentication (RFC 7617).

It contains the password: send it only over encrypted connections.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable

NAME = "authorization"
SCHEME = "Basic "


def login_metadata(user: str, password: str) -> tuple[tuple[str, str], ...]:
    """Return the metadata for each call of a client.  The name of the user has no colon."""
    encoded = base64.b64encode(f"{user}:{password}".encode()).decode()
    return ((NAME, SCHEME + encoded),)


def told_login(metadata: Iterable[tuple[str, str | bytes]]) -> tuple[str, str] | None:
    """Return the name and the password of a call; None: it has none.  For malformed ones, return a name that no user has."""
    for name, value in metadata:
        if name == NAME and isinstance(value, str) and value.startswith(SCHEME):
            try:
                text = base64.b64decode(value[len(SCHEME) :], validate=True).decode()
            except ValueError:
                return "", ""
            user, _, password = text.partition(":")
            return user, password
    return None
