"""The whole subject of a client's certificate, such as `CN=alice,O=shop`, as Kafka writes it.

Rules may name a caller by its subject, or by an *alias*: this whole subject, or a group of its
token.  Kafka uses Java's form of RFC 2253.  `Name.rfc4514_string` escapes fewer characters, and has
other values for attributes without a keyword, so a denial from Kafka would miss its certificate.
"""

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache

from cryptography import x509

from distlog.security.certificates import UNREADABLE
from distlog.security.subject import NO_ALIASES, WHOLE_SUBJECT, Aliases, certificate_of, is_subject
from distlog.security.users import User, groups_of

KEYWORDS = ("CN", "C", "L", "ST", "O", "OU", "STREET", "DC", "UID")
ESCAPED = re.compile(r'[,=+<>#;"\\]|\A | \Z')
# Each gRPC call brings its certificate again, and parsing one takes 20 us.
CERTIFICATE_COUNT_MAX = 1024
# In DER, this bit says that the other bits count the bytes of a length.
LONG_LENGTH = 0x80


def aliases_of(user: User | None, auth_context: Mapping[str, Sequence[bytes]]) -> Aliases:
    """Return the further names of a caller.  After a login, its certificate does not count."""
    if user is not None:
        return groups_of(user)
    if passed := auth_context.get(WHOLE_SUBJECT):
        name = passed[0].decode()
    else:
        name = whole_subject_in(certificate_of(auth_context))
    return frozenset((name,)) if name else NO_ALIASES


@lru_cache(maxsize=CERTIFICATE_COUNT_MAX)
def whole_subject_in(certificate: bytes | None) -> str:
    """Return the whole subject of a certificate in PEM or DER; "" if no rule could name it."""
    if not certificate:
        return ""
    is_pem = certificate.startswith(b"-----")
    load = x509.load_pem_x509_certificate if is_pem else x509.load_der_x509_certificate
    try:
        parts = reversed(load(certificate).subject.rdns)
        name = ",".join("+".join(map(_attribute_text, part)) for part in parts)
    except UNREADABLE:
        return ""
    return name if is_subject(name) else ""


def _attribute_text(attribute: x509.NameAttribute[str | bytes]) -> str:
    keyword = attribute.rfc4514_attribute_name
    if keyword in KEYWORDS and isinstance(attribute.value, str):
        return keyword + "=" + ESCAPED.sub(r"\\\g<0>", attribute.value)
    # The encoding is SEQUENCE { SET { SEQUENCE { OID, value } } }.
    pair = _content(_content(_content(x509.Name([attribute]).public_bytes())))
    value = pair[2 + pair[1] :]
    return f"{attribute.oid.dotted_string}=#{value.hex()}"


def _content(element: bytes) -> bytes:
    """Return an element of DER without its tag and its length."""
    length_size = element[1] - LONG_LENGTH if element[1] & LONG_LENGTH else 0
    return element[2 + length_size :]
