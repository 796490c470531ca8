"""Recognises inputs whose lines are no records: binary files, JSON documents, old Macs' texts."""

import json
import re
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Literal

from distlog.cli.records.input_errors import InvalidInput

# The number of first bytes that hold every signature.
BEGINNING_SIZE = 512
GZIP = b"\x1f\x8b\x08"
UNPACK = "unpack it first, as in `{} FILE | distlog produce ...`"
CONVERT = "convert it to Parquet, or to one JSON object per line"
WHOLE = "write it as one record, with the Python client or over HTTP"
# The pattern of the first bytes, the kind of file, and the remedy.  A signature that is a possible
# word, such as ORC, includes the binary bytes after it, so that no text is refused.
BINARY_FILES = (
    (GZIP, "compressed with gzip", "unpack it first with `gunzip`"),
    (
        rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",
        "compressed with zstd",
        UNPACK.format("zstd -dc"),
    ),
    (rb"\xfd7zXZ\x00", "compressed with xz", UNPACK.format("xz -dc")),
    (rb"BZh[1-9](1AY&SY|\x17rE8P)", "compressed with bzip2", UNPACK.format("bzip2 -dc")),
    (rb"\x04\x22\x4d\x18", "compressed with LZ4", UNPACK.format("lz4 -dc")),
    (rb"\xff\x06\x00\x00sNaPpY|\x82SNAPPY\x00", "compressed with Snappy", "unpack it first"),
    (rb"7z\xbc\xaf\x27\x1c", "a 7-Zip archive", UNPACK.format("7z x -so")),
    (rb".{257}ustar(\x0000|  \x00)", "a tar archive", UNPACK.format("tar -xOf")),
    (
        rb"PK(\x03\x04|\x05\x06)",
        "a spreadsheet or a ZIP archive",
        f"save it as CSV, or {UNPACK.format('unzip -p')}",
    ),
    (rb"\xd0\xcf\x11\xe0", "a spreadsheet or another Office file", "save it as CSV"),
    (
        rb"Obj\x01",
        "an Avro data file",
        "convert it to lines of JSON, as in `fastavro FILE | distlog produce ...`",
    ),
    (
        rb"PAR1\x15|PARE..\x00\x00",
        "a Parquet file",
        "name the whole, unpacked file, and give --format parquet",
    ),
    (rb"ORC(..\x00|\n.\n.\x00|\n.\x12.\x08)", "an ORC file", CONVERT),
    (rb"ARROW1\x00\x00|\xff{4}..\x00\x00\x10\x00{3}", "an Arrow file", CONVERT),
    (rb"SQLite format 3\x00", "an SQLite database", "export a table as CSV"),
    (rb"\x93NUMPY|\x89HDF\r\n", "a file of NumPy or HDF5", CONVERT),
    (rb"%PDF-\d\.\d\s", "a PDF document", WHOLE),
    (rb"\x89PNG\r\n|\xff\xd8\xff[\xdb\xe0-\xef]", "an image", WHOLE),
)
# The most blank lines to hold back with the first line.
HELD_COUNT_MAX = 1000
CUT_DOCUMENT = (
    "is a JSON document over several lines, and each line would be read separately: pipe it "
    "through `jq -c .` for one record, or `jq -c '.[]'` for one record per item; --exact cuts it "
    "into lines all the same"
)
ONLY_RETURNS = (
    "has lines that end only in \\r, and would become one record: convert it with tr '\\r' '\\n'; "
    "--exact writes it as it is"
)


def binary_problem(beginning: bytes) -> str:
    """Return the kind of a binary file and the remedy; "" if these bytes begin no known kind."""
    for pattern, kind, remedy in BINARY_FILES:
        if re.match(pattern, beginning[:BEGINNING_SIZE], re.DOTALL):
            return f"{kind}: {remedy}"
    return ""


async def checked_lines(read: AsyncIterator[list[bytes]]) -> AsyncGenerator[list[bytes]]:
    """Yield the lists of `read_lines`.

    Raises InvalidInput, before any line, if the lines are no records.  Only a doubtful first line
    waits for the second one, so a live input is not delayed.
    """
    # The first line that is not blank, and the blank lines around it.
    held: list[bytes] = []
    first = b""
    is_unfinished = False
    async for lines in read:
        held += lines
        filled = filter(None, map(bytes.strip, lines))
        if not first:
            first = next(filled, b"")
            is_unfinished = _is_unfinished_json(first)
        if second := next(filled, b""):
            if is_unfinished and _json_state(first + b"\n" + second) != "invalid":
                raise InvalidInput("the input", CUT_DOCUMENT)
            break
        # A live input pauses, and may have a \r in a line, as for a progress bar.
        is_live = not lines and bool(held)
        may_have_returns = b"\r" in first and not is_live
        is_doubtful = is_unfinished or may_have_returns or (not first and not is_live)
        if not is_doubtful or len(held) > HELD_COUNT_MAX:
            break
    else:
        if b"\r" in first:
            raise InvalidInput("the input", ONLY_RETURNS)
    if held:
        yield held
        if not lines:
            # Pass on the pause.
            yield []
    async for lines in read:
        yield lines


def _is_unfinished_json(line: bytes) -> bool:
    """Tell whether a line begins an object or an array, and does not end it."""
    return line.startswith((b"{", b"[")) and _json_state(line) == "unfinished"


def _json_state(data: bytes) -> Literal["whole", "unfinished", "invalid"]:
    """Tell whether the data is one JSON value, only the beginning of one, or neither."""
    text = data.decode(errors="replace")
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return "unfinished" if error.pos == len(text) else "invalid"
    except ValueError, RecursionError:
        return "invalid"
    return "whole"
