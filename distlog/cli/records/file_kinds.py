"""Recognises inputs whose lines are no records: binary files, and JSON over several lines."""

import json
import re
from collections.abc import Callable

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
# A longer beginning is not parsed as JSON.
JSON_SIZE_MAX = 1 << 20
CUT_DOCUMENT = (
    "warning: the input is a JSON document over several lines, but each line is read by itself. "
    "Pipe it through `jq -c .` for one record, or `jq -c '.[]'` for one record per item"
)


def binary_problem(beginning: bytes) -> str:
    """Return the kind of a binary file and the remedy; "" if these bytes begin no known kind."""
    for pattern, kind, remedy in BINARY_FILES:
        if re.match(pattern, beginning[:BEGINNING_SIZE], re.DOTALL):
            return f"{kind}: {remedy}"
    return ""


class DocumentCheck:
    """Warns if the second line of an input continues the JSON that its first line has begun."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        # The first two lines that are not blank.
        self._lines: list[bytes] = []

    def see(self, lines: list[bytes]) -> None:
        """Look at the next lines of the input."""
        for line in filter(None, map(bytes.strip, lines)):
            if len(self._lines) == 2:
                return
            self._lines.append(line[:JSON_SIZE_MAX])
            if len(self._lines) == 2 and _begins_json(b"\n".join(self._lines)):
                self._warn(CUT_DOCUMENT)


def _begins_json(data: bytes) -> bool:
    """Tell whether the data is one JSON value, or the beginning of one."""
    text = data.decode(errors="replace")
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return error.pos == len(text)
    except ValueError, RecursionError:
        return False
    return True
