"""Finds the names in rules and quotas that probably match no caller.

Such names stay valid: stored rules must keep loading, and a certificate may have the name
`*.example.com`.  The commands and the nodes warn of them.  Policy files and `distlog acl add`
refuse a denial for such a name.
"""

import re
from collections.abc import Collection, Iterable

from distlog.security.policy import ANY, DENY, GROUP
from distlog.security.subject import KAFKA_NO_LOGIN, SUBJECT_RULE, TOKEN_GROUP, is_subject

KAFKA_PRINCIPAL = "User:"
# The name of a client without a login, in errors and in `distlog whoami`.
NO_LOGIN = "anonymous"
# Tools such as keytool print blanks into a whole subject, and Kafka does not.
SPACED_SUBJECT = re.compile(r"[A-Z]+ = |[A-Z]+=.*[^\\], [A-Z]+=")
NO_GROUP_QUOTAS = (
    "a quota applies to a principal, not to a group: specify each member, or * for each"
)


def subject_warnings(subjects: Iterable[str]) -> list[str]:
    """Return a warning for each doubtful subject, group or role."""
    warnings = []
    for name in dict.fromkeys(subjects):
        if looks_like_pattern(name):
            remedy = "specify each principal, a role or a group, or * alone for everybody"
            warnings.append(f"{name!r} is no pattern, and matches only that exact name: {remedy}")
        elif name.startswith(KAFKA_PRINCIPAL):
            warnings.append(
                f"{name!r} is how Kafka writes a principal: leave out {KAFKA_PRINCIPAL}"
            )
        elif SPACED_SUBJECT.match(name):
            remedy = "write it as `distlog whoami` does, without blanks beside , and ="
            warnings.append(f"{name!r} is not the whole subject of a certificate: {remedy}")
        elif name in (NO_LOGIN, KAFKA_NO_LOGIN):
            remedy = (
                f"they have the ACL rules for {ANY}, and the denials and the quota for "
                f"{KAFKA_NO_LOGIN}"
            )
            warnings.append(f"{name!r} does not match unauthenticated clients: {remedy}")
    return warnings


def void_denial_problem(subject: str) -> str:
    """Return why a denial for this subject probably denies nobody, or ""."""
    warnings = [] if subject == KAFKA_NO_LOGIN else subject_warnings([subject])
    return f"the denial would miss its target, because {warnings[0]}" if warnings else ""


def is_for_anonymous(subject: str, action: str) -> bool:
    """Tell whether a rule is a denial for clients without a login, which needs no warning."""
    return subject == KAFKA_NO_LOGIN and action.startswith(DENY)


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
                f"the quota for {subject!r} limits nobody: a principal has {SUBJECT_RULE}"
            )
        elif subject != KAFKA_NO_LOGIN:
            warnings += subject_warnings([subject])
        if looks_like_pattern(client_id):
            warnings.append(f"{client_id!r} is no pattern, and matches only that exact client id")
    return list(dict.fromkeys(warnings))


def looks_like_pattern(name: str) -> bool:
    return ANY in name and name != ANY
