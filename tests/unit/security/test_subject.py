"""Deriving the caller's subject from gRPC's view of its certificate."""

import sys
from unicodedata import ucd_3_2_0

import pytest

from distlog.security.subject import ANONYMOUS, SUBJECT_LENGTH_MAX, is_subject, subject_of


@pytest.mark.parametrize(
    ("names", "common_name", "subject"),
    [
        ([b"alice.example", b"bob.example"], b"carol", "alice.example"),
        ([b"spiffe://example/alice"], b"carol", "spiffe://example/alice"),
        ([b"alice@example.org"], b"carol", "alice@example.org"),
        ([], b"carol", "carol"),
        ([b"10.0.0.1", b"alice.example"], b"carol", "alice.example"),
        ([b"10.0.0.1"], b"carol", "carol"),
        (["\u00e9ve".encode()], b"carol", "\u00e9ve"),
        ([], b"Jane van Doe", "Jane van Doe"),
    ],
    ids=["dns", "uri", "mail", "common name", "address first", "address only", "accents", "words"],
)
def test_subject_is_first_san_or_common_name(
    names: list[bytes], common_name: bytes, subject: str
) -> None:
    context = {
        "x509_common_name": [common_name],
        "x509_subject_alternative_name": names,
        "peer_ip": [b"10.0.0.1"],
    }
    assert subject_of(context) == subject


def test_a_call_without_a_certificate_is_anonymous() -> None:
    assert subject_of({}) == ANONYMOUS
    assert subject_of({"transport_security_type": [b"ssl"]}) == ANONYMOUS


@pytest.mark.parametrize(
    "name",
    [
        b"",
        b" ",
        b" alice",
        b"alice ",
        b"alice  bob",
        b"alice\tbob",
        b"alice\n",
        b"alice\x00",
        b"\xff",
        b"a " * (SUBJECT_LENGTH_MAX // 2) + b"bc",
    ],
    ids=[
        *("empty", "blank", "blank before", "blank behind", "two blanks", "tab"),
        *("line break", "zero", "not UTF-8", "long"),
    ],
)
def test_name_invalid_in_policy_gives_no_subject(name: bytes) -> None:
    context = {"x509_common_name": [b"carol"], "x509_subject_alternative_name": [name]}
    assert subject_of(context) == ANONYMOUS


@pytest.mark.slow
def test_name_allows_only_printable_characters() -> None:
    """The rule must not depend on Python's Unicode version.

    A code point that is unassigned here may be assigned on another node.
    """
    for character in map(chr, range(sys.maxunicode + 1)):
        # Controls, formats, surrogates, private use and separators, as of Unicode 3.2.
        if ucd_3_2_0.category(character) in ("Cc", "Cf", "Cs", "Co", "Zs", "Zl", "Zp"):
            assert not is_subject(character), ascii(character)
        if character.isprintable() and not character.isspace():
            assert is_subject(character), ascii(character)
    assert not any(map(is_subject, ("\ufdd0", "\uffff", "\U0001fffe", "\U000efffe", "\U0010ffff")))
