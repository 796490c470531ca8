"""Warns when no administrator can log in at a gRPC port that does not ask for certificates.

A node cannot know which certificates exist, so it never warns where a certificate names the caller.
"""

import asyncio
import logging

from distlog.errors import DescriptorsExhausted, NoLeader
from distlog.security.authorizer import Authorizer
from distlog.security.logins import Logins
from distlog.security.policy import ANY, Action
from distlog.security.subject import ANONYMOUS

logger = logging.getLogger(__name__)

# The delay between a change and the check, because rules and users often change together.
CHECK_DELAY_S = 1.0
LOCKOUT_WARNING = (
    "no administrator can log in: the gRPC port takes no certificates, and no user who can log in "
    "there may administer the cluster. Restart the nodes with --acl-administrators NAME "
    "--acl-administrators-password-file FILE "
    "(docs/operate/security.md#if-you-have-locked-yourself-out)"
)


async def watch_for_lockout(
    authorizer: Authorizer, logins: Logins, *, is_encrypted: bool, delay_s: float = CHECK_DELAY_S
) -> None:
    """Log a warning each time the last administrator is gone, until cancelled.

    Args:
        is_encrypted: The port uses TLS.
    """
    changed = asyncio.Event()
    authorizer.changed.append(changed.set)
    logins.users.changed.append(changed.set)
    changed.set()
    administrator: str | None = ANONYMOUS
    while True:
        await changed.wait()
        await asyncio.sleep(delay_s)
        changed.clear()
        users = logins.names() if is_encrypted or logins.allows_plaintext_passwords else []
        if logins.tokens is not None:
            users += sorted(authorizer.token_names)
        # Try the last known administrator first: that usually saves a decision for each user.
        subjects = sorted([ANONYMOUS, *users], key=lambda each: each != administrator)
        try:
            found = await _first_administrator(authorizer, subjects)
        except NoLeader, DescriptorsExhausted:
            # The node does not know the rules yet, or cannot import Casbin.
            changed.set()
            continue
        if found is None and administrator is not None:
            logger.warning(LOCKOUT_WARNING)
        administrator = found


async def _first_administrator(authorizer: Authorizer, subjects: list[str]) -> str | None:
    for subject in subjects:
        if authorizer.is_allowed(subject, Action.ADMINISTER, ANY):
            return subject
        # A decision for a new subject takes about a millisecond.
        await asyncio.sleep(0)
    return None
