"""Finds the names in rules and quotas that probably match no caller.

Such names stay valid: stored rules must keep loading, and a certificate may have the name
`*.example.com`.  The commands and the nodes warn of them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from distlog.security.policy import ANY, GROUP
from distlog.security.subject import SUBJECT_RULE, TOKEN_GROUP, is_subject

KAFKA_PRINCIPAL = "User:"
# The name of a client without a login, in errors and in `distlog whoami`.
NO_LOGIN = "anonymous"
# Kafka's name for such a client.
KAFKA_NO_LOGIN = "ANONYMOUS"
NO_GROUP_QUOTAS = "a quota holds for a subject, not for a group: name each member, or * for each"


def subject_warnings(subjects: Iterable[str]) -> list[str]:
    """Return a warning for each doubtful subject, group or role."""
    warnings = []
    for name in dict.fromkeys(subjects):
        if _looks_like_pattern(name):
            remedy = "name each subject, a role or a group, or * alone for everybody"
            warnings.append(f"{name!r} is no pattern, and matches only that exact name: {remedy}")
        elif name.startswith(KAFKA_PRINCIPAL):
            warnings.append(f"{name!r} is how Kafka writes a subject: leave out {KAFKA_PRINCIPAL}")
        elif name in (NO_LOGIN, KAFKA_NO_LOGIN):
            remedy = f"they have the rules for {ANY}, and the quota for {KAFKA_NO_LOGIN}"
            warnings.append(f"{name!r} does not match clients without a login: {remedy}")
    return warnings


def quota_warnings(entities: Iterable[tuple[str, str]], roles: Collection[str]) -> list[str]:
    """Return a warning for each doubtful name in pairs of a subject and a client id."""
    warnings = []
    for subject, client_id in entities:
        if subject.startswith((TOKEN_GROUP, GROUP)):
            warnings.append(f"the quota for {subject!r} limits nobody: {NO_GROUP_QUOTAS}")
        elif subject in roles:
            warnings.append(f"{subject!r} is a role, and its quota does not limit its members")
        elif subject and not is_subject(subject):
            warnings.append(
                f"the quota for {subject!r} limits nobody: a subject has {SUBJECT_RULE}"
            )
        elif subject != KAFKA_NO_LOGIN:
            warnings += subject_warnings([subject])
        if _looks_like_pattern(client_id):
            warnings.append(f"{client_id!r} is no pattern, and matches only that exact client id")
    return list(dict.fromkeys(warnings))


def _looks_like_pattern(name: str) -> bool:
    return ANY in name and name != ANY
