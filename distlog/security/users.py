"""Users who log in with a password or a token.

The name of a user is a subject of the policy, like the name in a certificate.
"""

import hashlib
from dataclasses import dataclass

from distlog.security.passwords import Credential, Mechanism, problem_of_credential
from distlog.security.policy import ANY
from distlog.security.subject import NO_GROUPS, SUBJECT_RULE, Groups, is_subject

# Part of the replicated format, like all limits here.
USER_COUNT_MAX = 10_000


@dataclass(frozen=True, slots=True)
class StoredUser:
    """A user with at most one credential per mechanism, in the order in which they were set."""

    name: str
    credentials: tuple[Credential, ...]

    @property
    def fingerprint(self) -> bytes:
        """A hash that changes with any password of the user.

        Nodes compare fingerprints, so the hash is part of the protocol between nodes.
        """
        return hashlib.sha256(b"".join(each.stored_key for each in self.credentials)).digest()

    def credential(self, mechanism: Mechanism) -> Credential | None:
        """Return the credential for a mechanism; None: the user cannot log in with it."""
        return next((each for each in self.credentials if each.mechanism is mechanism), None)

    def changed(self, credentials: tuple[Credential, ...]) -> StoredUser:
        """Return the user with these credentials, which replace those of the same mechanisms."""
        set_now = {each.mechanism for each in credentials}
        kept = [each for each in self.credentials if each.mechanism not in set_now]
        return StoredUser(self.name, (*kept, *credentials))

    def is_changed_by(self, credentials: tuple[Credential, ...]) -> bool:
        """Tell whether these credentials replace one of the user's.  A repeated one does not."""
        return any(self.credential(each.mechanism) not in (None, each) for each in credentials)

    def without(self, mechanisms: tuple[Mechanism, ...]) -> StoredUser | None:
        """Return the user without the credentials of these mechanisms; None if none is left."""
        kept = tuple(each for each in self.credentials if each.mechanism not in mechanisms)
        return StoredUser(self.name, kept) if kept else None


@dataclass(frozen=True, slots=True)
class TokenUser:
    """The holder of a valid token.  The cluster stores nothing about it."""

    name: str
    groups: Groups
    # When the login ends, in milliseconds since the Unix epoch.
    expires_ms: int
    # The `public_text` of the issuer's key that has signed the token; "": another node checked it.
    key: str = ""


User = StoredUser | TokenUser


def groups_of(user: User | None) -> Groups:
    """Return the groups of a caller.  Only tokens have any."""
    return user.groups if isinstance(user, TokenUser) else NO_GROUPS


def problem_of_user(user: StoredUser) -> str:
    """Return what is wrong with a user, or ""."""
    # In HTTP basic authentication, which gRPC clients use, a colon ends the name.
    if not is_subject(user.name) or user.name == ANY or ":" in user.name:
        return f"the name of a user must be {SUBJECT_RULE}, without a colon, and not {ANY}"
    mechanisms = {each.mechanism for each in user.credentials}
    if not mechanisms or len(mechanisms) != len(user.credentials):
        return "a user must have at least one credential, and at most one per mechanism"
    return next(filter(None, map(problem_of_credential, user.credentials)), "")
