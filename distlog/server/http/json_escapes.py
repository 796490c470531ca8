"""Finds a text that JSON has stored with escapes, as Python's `json.dumps` does outside ASCII.

Decoding all data would be slow, so each step passes only its hits on to the next one:

1. `escape_test` looks for an escape of any character of the text.
2. `spelling_test` looks for the beginning of the text, in every spelling.
3. `unescaped_forms` decodes a key, a value or a header.  It need not be JSON as a whole: a line of
   a log often ends with JSON.
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

# The pattern has at most this many characters of the text, which limits its work for each byte.
PATTERN_LENGTH_MAX = 48
PATTERN_MEMORY_SIZE = 1 << 20
# JSON inside a JSON string is escaped again.  This many levels are decoded.
DEPTH_MAX = 3
SHORT_ESCAPES = dict(zip('"\\/\b\f\n\r\t', '"\\/bfnrt', strict=True))
# The letters that neither `lower` nor `upper` makes of their other forms.
RARE_CASES = "\N{GREEK SMALL LETTER FINAL SIGMA}\N{MICRO SIGN}\N{LATIN CAPITAL LETTER SHARP S}"
ESCAPE = rb'\\(?:u[dD][89abAB][0-9a-fA-F]{2}\\u[0-9a-fA-F]{4}|u[0-9a-fA-F]{4}|["\\/bfnrt])'
# The first escape stands alone, because `re` finds a fixed first byte much faster.
ESCAPE_RUN = re.compile(rb"%b(?:%b){0,999}" % (ESCAPE, ESCAPE))


def escape_test(text: str, ignore_case: bool) -> Callable[[bytes], Any]:
    """Return a quick test that passes all data with an escape for a character of the text."""
    characters = set(text)
    if len(characters) > PATTERN_LENGTH_MAX:
        return re.compile(ESCAPE).search
    units = {units[0] for each in characters for units in _code_units(each, ignore_case)}
    short = [re.escape(letter) for each, letter in SHORT_ESCAPES.items() if each in characters]
    forms = "|".join([f"u(?i:{'|'.join(sorted(units))})", *short])
    return re.compile(rf"\\(?:{forms})".encode()).search


def spelling_test(text: str, ignore_case: bool) -> Callable[[bytes], Any]:
    """Return a quick test that passes all data that has the text, with or without escapes."""
    import re2

    options = re2.Options()
    options.case_sensitive = not ignore_case
    options.max_mem = PATTERN_MEMORY_SIZE
    options.log_errors = False
    source = "".join(_spellings(each, ignore_case) for each in text[:PATTERN_LENGTH_MAX])
    search: Callable[[bytes], Any] = re2.compile(source.encode(), options).search
    return search


def _spellings(character: str, ignore_case: bool) -> str:
    """Return the pattern of one character: itself, or an escape at any depth."""
    forms = [rf"\x{{{ord(character):x}}}"]
    for units in _code_units(character, ignore_case):
        forms.append("".join(rf"\\+u(?i:{unit})" for unit in units))
    if character in SHORT_ESCAPES:
        forms.append(rf"\\+{re.escape(SHORT_ESCAPES[character])}")
    return f"(?:{'|'.join(forms)})"


def _code_units(character: str, ignore_case: bool) -> list[list[str]]:
    """Return the hexadecimal UTF-16 units of a character, for each case that counts."""
    cases = {character}
    if ignore_case:
        others = (character.lower(), character.upper(), character.casefold(), *RARE_CASES)
        cases.update(each for each in others if each.casefold() == character.casefold())
    return [each.encode("utf-16-be").hex(" ", 2).split() for each in sorted(cases)]


def unescaped_forms(data: bytes) -> Iterator[bytes]:
    """Yield the data with its escapes decoded once, twice and so on, while it has any."""
    for _ in range(DEPTH_MAX):
        data, count = ESCAPE_RUN.subn(_decoded, data)
        if not count:
            return
        yield data


def _decoded(run: re.Match[bytes]) -> bytes:
    text: str = json.loads(f'"{run[0].decode()}"')
    return text.encode(errors="surrogatepass")
