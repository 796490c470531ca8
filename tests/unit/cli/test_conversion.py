"""What Windows makes of a text file is taken back, however its bytes arrive; everything else stays as it is."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.cli.records.lines import TextConversion
from distlog.errors import InvalidRequest

TEXT = "eins\r\nzwei: ä€𝄞\r\n\r\ndrei\r"
LINES = ["eins", "zwei: ä€𝄞", "", "drei\r"]


def converted(chunks: list[bytes]) -> tuple[list[bytes], list[str]]:
    """Return the records of a file that arrives in these pieces, and what was said."""
    told: list[str] = []
    conversion = TextConversion(told.append)
    text = b"".join([*map(conversion.text, chunks), conversion.text(b"", is_last=True)])
    *lines, last = text.split(b"\n")
    records = conversion.lines(lines)
    conversion.end()
    return [*records, *([last] if last else [])], told


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (
            TEXT.encode("utf-16"),
            "converting UTF-16 to UTF-8 and removing the \\r of Windows line ends",
        ),
        (b"\xfe\xff" + TEXT.encode("utf-16-be"), "converting UTF-16 to UTF-8 and removing the \\r"),
        (TEXT.encode("utf-8-sig"), "removing the byte-order mark and removing the \\r"),
        (TEXT.encode(), "removing the \\r of Windows line ends; --exact keeps every byte"),
    ],
    ids=["utf-16", "utf-16-be", "mark", "line ends"],
)
def test_a_file_of_windows_gives_the_records_that_were_meant(data: bytes, said: str) -> None:
    records, told = converted([data])
    assert records == [line.encode() for line in LINES]
    assert len(told) == 1
    assert told[0].startswith(said)
    # However it is cut, also in the middle of the mark and of characters.
    assert converted([bytes([byte]) for byte in data]) == (records, told)


@given(st.lists(st.binary(max_size=4), max_size=6))
def test_what_does_not_mark_itself_is_not_touched(chunks: list[bytes]) -> None:
    data = b"plain\n" + b"".join(chunks)
    expected = data.split(b"\n")
    records, told = converted([b"plain\n", *chunks])
    assert records == (expected if expected[-1] else expected[:-1])
    assert told == []


def test_a_mark_that_lies_is_refused() -> None:
    with pytest.raises(
        InvalidRequest, match="its byte-order mark says UTF-16, but the text is not"
    ):
        converted([b"\xff\xfe\0\xdc"])
