"""Returns the subject of a call: the name in the client's certificate."""

import re
from collections.abc import Mapping, Sequence

# The subject of clients without a certificate, if the node allows them.
ANONYMOUS = ""
# Kafka's name for such a client.  It matches them in denials and quotas.
KAFKA_NO_LOGIN = "ANONYMOUS"
SUBJECT_LENGTH_MAX = 255
# The prefixes of a token's subject, and of its groups.  Names of users have no colon.
TOKEN_SUBJECT = "oidc:"
TOKEN_GROUP = "oidc-group:"
TOKEN_NAMES = (TOKEN_SUBJECT, TOKEN_GROUP)
# The groups of a caller's token, each with its prefix.
Groups = frozenset[str]
NO_GROUPS: Groups = frozenset()
# The further names under which rules find a caller (whole_subject.py).
Aliases = frozenset[str]
NO_ALIASES: Aliases = frozenset()
# gRPC's names for the properties of a connection.  The alternative names come in the order of the
# certificate, and include the IP addresses.
ALTERNATIVE_NAMES = "x509_subject_alternative_name"
ADDRESSES = "peer_ip"
COMMON_NAME = "x509_common_name"
CERTIFICATE = "x509_pem_cert"
# The further certificates that the client has sent, whether or not gRPC has needed them.
INTERMEDIATES = "x509_pem_cert_chain"
TRANSPORT = "transport_security_type"
# The Kafka port and the console pass this property in place of the certificate.
WHOLE_SUBJECT = "whole_subject"
# The properties for each kind of name in a certificate.
KINDS = {
    "URI": (ALTERNATIVE_NAMES,),
    "DNS": (ALTERNATIVE_NAMES,),
    "EMAIL": (ALTERNATIVE_NAMES,),
    "IP": (ALTERNATIVE_NAMES, ADDRESSES),
    "CN": (COMMON_NAME,),
}
# Characters that a subject must not contain: controls, blanks, characters that change the direction
# or the form of a line, and invalid ones.  The list is fixed, because rules are part of the
# replicated format, and the Python versions in a cluster may have different Unicode tables.
FORBIDDEN = (
    # Controls, and blanks.
    r"\x00-\x20\x7f-\xa0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000"
    # Format characters.
    r"\xad\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u180e\u200b-\u200f\u202a-\u202e"
    r"\u2060-\u2064\u2066-\u206f\ufeff"
    r"\ufff9-\ufffb\U000110bd\U000110cd\U00013430-\U0001343f\U0001bca0-\U0001bca3"
    r"\U0001d173-\U0001d17a\U000e0001\U000e0020-\U000e007f"
    # Surrogates, private characters, and permanently unassigned ones.
    r"\ud800-\uf8ff\ufdd0-\ufdef\ufffe\uffff\U000f0000-\U0010ffff"
    + "".join(rf"\U{plane:04x}fffe\U{plane:04x}ffff" for plane in range(1, 15))
)
# Single blanks between words, as in "Jane Doe", so that names that look the same are equal.
NAME = re.compile(f"[^{FORBIDDEN}]+(?: [^{FORBIDDEN}]+)*")
SUBJECT_RULE = f"1 to {SUBJECT_LENGTH_MAX} printable characters, with single blanks between words"


def subject_of(auth_context: Mapping[str, Sequence[bytes]]) -> str:
    """Return the caller's subject, from the caller's certificate.

    The subject is the first alternative name (DNS, URI or email), or else the common name.
    Return ANONYMOUS if there is no certificate.  Also return it for a name that is not a valid
    subject (`is_subject`), so that nobody gets rights under such a name.

    Args:
        auth_context: The result of gRPC's `context.auth_context()`.
    """
    addresses = auth_context.get(ADDRESSES, ())
    names = [each for each in auth_context.get(ALTERNATIVE_NAMES, ()) if each not in addresses]
    names = names or list(auth_context.get(COMMON_NAME, ()))
    try:
        name = names[0].decode() if names else ANONYMOUS
    except UnicodeDecodeError:
        return ANONYMOUS
    return name if is_subject(name) else ANONYMOUS


def auth_context_of(names: Sequence[str]) -> dict[str, list[bytes]]:
    """Convert a certificate's names from `names_in` to gRPC's form, which `subject_of` expects."""
    found: dict[str, list[bytes]] = {}
    for name in names:
        kind, _, value = name.partition(":")
        for key in KINDS.get(kind, ()):
            found.setdefault(key, []).append(value.encode())
    return found


def is_encrypted(auth_context: Mapping[str, Sequence[bytes]]) -> bool:
    """Tell whether a call uses TLS."""
    return b"ssl" in auth_context.get(TRANSPORT, ())


def certificate_of(auth_context: Mapping[str, Sequence[bytes]]) -> bytes:
    """Return the certificate of the caller in PEM; b"" if there is none."""
    return next(iter(auth_context.get(CERTIFICATE, ())), b"")


def is_subject(name: str) -> bool:
    """Tell whether a name is a valid subject, which can appear in logs, rules and metrics.

    `SUBJECT_RULE` describes the valid names.
    """
    return len(name) <= SUBJECT_LENGTH_MAX and NAME.fullmatch(name) is not None
