"""Decodes text files: UTF-8 with or without a byte-order mark, and UTF-16 with one.

Windows and PowerShell write UTF-16.
"""

import webencodings

# An encoding that maps each byte to a character, and back.  No byte-order mark selects it.
RAW_BYTES = "x-user-defined"
REMEDY = "save it as UTF-8"


def decode_text(data: bytes) -> str:
    """Return the text of a whole file, without its mark.

    Raises ValueError, which names the first invalid line and the remedy.
    """
    text: str
    try:
        text, _ = webencodings.decode(data, "utf-8", errors="strict")
    except UnicodeDecodeError as error:
        raise ValueError(f"line {line_number_of(error)} {encoding_problem(error)}") from None
    if "\0" in text:
        raise ValueError(f"it has zero bytes, like UTF-16 without a byte-order mark: {REMEDY}")
    return text


def has_mark(data: bytes) -> bool:
    """Tell whether a file begins with a byte-order mark."""
    _, encoding = webencodings.decode(data, RAW_BYTES)
    return bool(encoding.name != RAW_BYTES)


def line_number_of(error: UnicodeDecodeError) -> int:
    """Return the line of the first invalid byte, counted from 1 in the decoder's input."""
    return error.object[: error.start].decode(error.encoding).count("\n") + 1


def encoding_problem(error: UnicodeDecodeError) -> str:
    """Return what is wrong with a line, such as "is not UTF-8", and the remedy."""
    name = error.encoding.removesuffix("-le").removesuffix("-be").upper()
    return f"is not {name}: {REMEDY}"
