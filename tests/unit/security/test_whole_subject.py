"""Rules find a certificate by the name that Kafka gives it."""

from datetime import datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from distlog.security.subject import CERTIFICATE
from distlog.security.unmatched_names import subject_warnings
from distlog.security.users import StoredUser
from distlog.security.whole_subject import aliases_of, whole_subject_in

KEY = ec.generate_private_key(ec.SECP256R1())
KEYWORDS = {"E": NameOID.EMAIL_ADDRESS, "SERIAL": NameOID.SERIAL_NUMBER, "T": NameOID.TITLE}
# A subject, and its text from Java's `X500Principal.getName`.
NAMES = {
    "CN=alice,OU=A team,O=Müller,L=a,ST=b,C=DE": "CN=alice,OU=A team,O=Müller,L=a,ST=b,C=DE",
    "UID=7,STREET=a,DC=shop,DC=com": "UID=7,STREET=a,DC=shop,DC=com",
    r"CN=Doe\, Jane,O=a\+b\;\<c\>\"\\": r"CN=Doe\, Jane,O=a\+b\;\<c\>\"\\",
    r"CN=a=b#c,O=\ d\ ,OU=e": r"CN=a\=b\#c,O=\ d\ ,OU=e",
    "OU=long name+CN=a,O=shop": "CN=a+OU=long name,O=shop",
    "E=a@b.c,SERIAL=12,CN=a": "1.2.840.113549.1.9.1=#16056140622e63,2.5.4.5=#13023132,CN=a",
    f"T={'a' * 120}": f"2.5.4.12=#0c78{'61' * 120}",
}


def certificate_for(subject: str) -> x509.Certificate:
    name = x509.Name.from_rfc4514_string(subject, KEYWORDS)
    times = datetime(2026, 1, 1), datetime(2027, 1, 1)
    builder = x509.CertificateBuilder(name, name, KEY.public_key(), 1, *times)
    return builder.sign(KEY, hashes.SHA256())


@pytest.mark.parametrize(("subject", "expected"), NAMES.items())
def test_whole_subject_is_written_as_in_java(subject, expected):
    for encoding in (Encoding.PEM, Encoding.DER):
        assert whole_subject_in(certificate_for(subject).public_bytes(encoding)) == expected
    assert not subject_warnings([expected])


@pytest.mark.parametrize("subject", ["", "CN=two  blanks", f"T={'a' * 200}"])
def test_subject_that_no_rule_can_name_gives_no_alias(subject):
    context = {CERTIFICATE: [certificate_for(subject).public_bytes(Encoding.PEM)]}
    assert aliases_of(None, context) == frozenset()


def test_login_replaces_the_certificate():
    context = {CERTIFICATE: [certificate_for("CN=root").public_bytes(Encoding.PEM)]}
    assert aliases_of(None, context) == {"CN=root"}
    assert aliases_of(StoredUser("alice", ()), context) == frozenset()


@pytest.mark.parametrize("name", ["CN=alice, O=shop", "CN = alice"])
def test_blanks_of_other_tools_get_a_warning(name):
    (warning,) = subject_warnings([name])
    assert "distlog whoami" in warning
