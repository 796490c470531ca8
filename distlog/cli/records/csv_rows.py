"""Splits the lines of a CSV file into rows and values, once its separator is known."""

import csv
import re
from typing import NamedTuple

from distlog.cli.records.input_errors import InvalidInput
from distlog.cli.records.input_records import LONE_RETURN

# The separator of a file with one column: a character that no text contains.
NO_SEPARATOR = "\0"
# A quoted value may contain newlines.  Without a limit, an unclosed quote would fill the memory.
ROW_SIZE_MAX = 32 << 20
UNCLOSED = "has a value that begins with a quote and does not end"
# The rest of a quoted value, in which a doubled quote stands for a single quote character.
QUOTED_REST = re.compile(r'(?:[^"]++|"")*+"')


class Row(NamedTuple):
    """One row, which has several lines if a quoted value has newlines."""

    # The number of the row's first line, from 1.
    line: int
    text: str


class RowSplitter:
    """Joins lines to rows, and splits rows into values."""

    def __init__(self, separator: str, *, is_spaced: bool = False) -> None:
        """Begin before the first row.  With `is_spaced`, blanks after a separator are dropped."""
        self._separator = separator
        self._is_spaced = is_spaced
        # A reader takes this faster than the options.
        self._dialect = csv.reader(
            (), delimiter=separator, skipinitialspace=is_spaced, strict=True
        ).dialect
        blanks = " *" if is_spaced else ""
        # Matches the opening quote of a value.
        self._quote = re.compile(f'(?:^|{re.escape(separator)}){blanks}"')
        # The lines of an incomplete row, and their number.  In a list, short lines would take
        # twenty times their size.
        self._open = bytearray()
        self._open_count = 0
        self._is_quoted = False
        # The `csv` module has one limit for the whole process, of 128 KiB by default.
        csv.field_size_limit(ROW_SIZE_MAX)

    def row(self, number: int, line: str) -> Row | None:
        """Take a line without its \\n; return the row that it completes.  Raises InvalidInput."""
        first_number = number - self._open_count
        if '"' in line:
            self._is_quoted = self._ends_in_quotes(line)
        if self._is_quoted or self._open_count:
            self._open += line.encode()
            if len(self._open) > ROW_SIZE_MAX:
                problem = f"{UNCLOSED} within {ROW_SIZE_MAX >> 20} MiB"
                raise InvalidInput(f"line {first_number}", problem)
            if self._is_quoted:
                self._open += b"\n"
                self._open_count += 1
                return None
            line = self._open.decode()
            self._open.clear()
            self._open_count = 0
        # A \r belongs to the line end only outside of quotes.
        return Row(first_number, line.rstrip("\r"))

    def end(self, line_count: int) -> None:
        """Raise InvalidInput if the last row is incomplete."""
        if self._open_count:
            raise InvalidInput(f"line {line_count - self._open_count + 1}", UNCLOSED)

    def values(self, row: Row) -> list[str]:
        """Return the values of a row.  Raises InvalidInput."""
        text = row.text
        if text and not (self._is_spaced or '"' in text or "\r" in text):
            return text.split(self._separator)
        try:
            # The whole row is one element of the list, so its newlines stay in the values.
            return next(csv.reader([text], self._dialect), [])
        except csv.Error as error:
            is_return = "new-line character" in str(error) or '"\r"' in text
            problem = LONE_RETURN if is_return else f"is not a row of a table: {error}"
            raise InvalidInput(f"line {row.line}", problem) from None

    def _ends_in_quotes(self, line: str) -> bool:
        """Tell whether the last value of a line continues on the next line.

        A quote that does not begin a value, as in 5" for inches, is an ordinary character.
        """
        is_quoted = self._is_quoted
        position = 0
        while True:
            if is_quoted:
                found = QUOTED_REST.match(line, position)
            else:
                found = self._quote.search(line, position)
            if found is None:
                return is_quoted
            is_quoted = not is_quoted
            position = found.end()
