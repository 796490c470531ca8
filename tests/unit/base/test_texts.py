"""Text files in common encodings are decoded, and others are refused with a remedy."""

import pytest

from distlog.base.texts import decode_text

TEXT = "eins\nzwei: ä€𝄞\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_byte_order_mark_selects_encoding(encoding: str) -> None:
    marks = {"utf-16-le": b"\xff\xfe", "utf-16-be": b"\xfe\xff"}
    assert decode_text(marks.get(encoding, b"") + TEXT.encode(encoding)) == TEXT


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (TEXT.encode("cp1252", "replace"), "line 2 is not UTF-8: save it as UTF-8"),
        (b"\xff\xfea\0\n\0b", "line 2 is not UTF-16: save it as UTF-8"),
        ("a\n".encode("utf-16-le"), "zero bytes, like UTF-16 without a byte-order mark"),
    ],
)
def test_invalid_text_is_refused_with_line_number(data: bytes, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        decode_text(data)
