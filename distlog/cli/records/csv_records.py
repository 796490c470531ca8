"""Converts the rows of a CSV file to records: JSON objects with the headings as names."""

from collections import Counter
from collections.abc import Callable, Iterator
from textwrap import shorten

from distlog.base.texts import REMEDY, encoding_problem
from distlog.cli.records.csv_headings import is_repeat, is_row_count, is_ruler
from distlog.cli.records.csv_layout import Layout, find_layout
from distlog.cli.records.csv_rows import Row, RowSplitter
from distlog.cli.records.input_errors import InvalidInput
from distlog.cli.records.input_records import Headers, InputRecord, new_record
from distlog.cli.records.json_records import plain_json

# The layout is found from this many lines, or from fewer lines that have this many bytes.
SAMPLE_COUNT = 100
SAMPLE_SIZE = 8 << 20
# Spreadsheets of Excel and LibreOffice are ZIP files.
WORKBOOK = b"PK\x03\x04"
SHOWN_LENGTH_MAX = 100
EMPTY_ROWS = "leaving out rows without values"


class CsvReader:
    """Converts the lines of a CSV file to records.

    It holds back the first lines until it knows the layout.  So an ambiguous file is refused before
    its first record is written.
    """

    def __init__(
        self,
        key: bytes | None,
        headers: Headers,
        warn: Callable[[str], None],
        separator: str | None = None,
        header_line: int | None = None,
    ) -> None:
        """Begin before the first line.

        Args:
            warn: Called once for each kind of thing that is left out or added.
            separator: The value of --separator; None to find it.
            header_line: The value of --header-line; None to find it.
        """
        self._key = key
        self._headers = headers
        self._warn = warn
        self._separator = separator
        self._header_line = header_line
        self._line_count = 0
        # The lines that are held back until the layout is known, and their size.
        self._sample: list[str] = []
        self._sample_size = 0
        # The lines above the sample, which are certainly not rows.
        self._skipped_count = 0
        self._splitter: RowSplitter | None = None
        self._layout = Layout("", 0)
        # Empty until the headings are read.
        self._names: list[str] = []
        # The headings as the file has them, and the line in which they end.
        self._heading_values: list[str] = []
        self._headings_end = 0
        # In a file with a single column: the first blank line after the headings; 0 if none.
        self._blank_line = 0
        self._warnings: set[str] = set()

    def records(self, lines: list[bytes]) -> Iterator[InputRecord]:
        for line in lines:
            self._line_count += 1
            if self._splitter is not None:
                yield from self._take(self._line_count, self._decoded(line))
            elif self._hold(line):
                yield from self._begin(self._find_layout())
        is_pause = not lines
        if is_pause and self._splitter is None:
            yield from self._begin_early()

    def _begin_early(self) -> list[InputRecord]:
        """Begin with an incomplete sample if possible, so that a slow pipe need not fill it."""
        filled = [line for line in self._sample if line.strip()]
        if len(filled) < 2:
            return []
        try:
            layout = self._find_layout()
        except InvalidInput:
            # The lines are ambiguous so far, but later lines may decide.
            return []
        return self._begin(layout)

    def end(self) -> list[InputRecord]:
        found = self._begin(self._find_layout()) if self._splitter is None else []
        assert self._splitter is not None
        self._splitter.end(self._line_count)
        if self._header_line and not self._names:
            problem = f"has no line {self._header_line} with headings: correct --header-line"
            raise InvalidInput("the input", problem)
        return found

    def _decoded(self, line: bytes) -> str:
        try:
            return line.decode()
        except UnicodeDecodeError as error:
            raise InvalidInput(f"line {self._line_count}", encoding_problem(error)) from None

    def _hold(self, line: bytes) -> bool:
        """Add a line to the sample; return whether the sample is complete."""
        is_first = self._line_count == 1
        if is_first and line.startswith(WORKBOOK):
            raise InvalidInput("the input", "is a spreadsheet, not a CSV file: save it as CSV")
        if is_first and b"\0" in line:
            problem = f"has zero bytes, like UTF-16 without a byte-order mark: {REMEDY}"
            raise InvalidInput("the input", problem)
        text_size = len(line.rstrip(b"\r"))
        names_separator = line.lower().startswith(b"sep=") and text_size == len("sep=;")
        is_above_headings = self._line_count < (self._header_line or 0)
        is_leading_blank = not self._sample and not line.strip()
        if is_first and names_separator:
            # Excel names the separator in this way.
            self._separator = self._separator or self._decoded(line)[len("sep=")]
            self._skipped_count += 1
        elif is_above_headings or is_leading_blank:
            self._skipped_count += 1
        else:
            self._sample.append(self._decoded(line))
            self._sample_size += len(line)
        return len(self._sample) >= SAMPLE_COUNT or self._sample_size >= SAMPLE_SIZE

    def _find_layout(self) -> Layout:
        return find_layout(
            self._sample, self._skipped_count + 1, self._separator, self._header_line
        )

    def _begin(self, layout: Layout) -> list[InputRecord]:
        """Adopt a layout, and return the records of the sample."""
        self._layout = layout
        self._splitter = RowSplitter(layout.separator, is_spaced=layout.is_spaced)
        lines = list(enumerate(self._sample, self._skipped_count + 1))
        self._sample = []
        above = [text for number, text in lines if number < layout.header_line and text.strip()]
        if above:
            counted = "1 line" if len(above) == 1 else f"{len(above)} lines"
            self._warn(f"leaving out {counted} above the headings in line {layout.header_line}")
        return [
            record
            for number, text in lines
            if number >= layout.header_line
            for record in self._take(number, text)
        ]

    def _take(self, number: int, line: str) -> list[InputRecord]:
        """Return the record that ends in a line, if any."""
        assert self._splitter is not None
        row = self._splitter.row(number, line)
        if row is None:
            return []
        values = self._splitter.values(row)
        if not any(map(str.strip, values)):
            if row.text.strip():
                self._warn_once(EMPTY_ROWS, row.line)
            elif len(self._names) == 1:
                self._blank_line = self._blank_line or row.line
            return []
        if not self._names and self._layout.header_line:
            self._names = self._headings(row, values)
            self._heading_values = values
            self._headings_end = number
            return []
        if not self._names:
            self._names = [_column_name(index) for index in range(len(values))]
        if self._leaves_out(row, values):
            return []
        if self._blank_line:
            self._warn_once(EMPTY_ROWS, self._blank_line)
        if len(values) != len(self._names):
            if any(map(str.strip, values[len(self._names) :])):
                problem = f"has {len(values)} values, but there are {len(self._names)} headings"
                raise InvalidInput(f"line {row.line}", problem)
            # Spreadsheets leave out empty values at the end.
            values += [""] * (len(self._names) - len(values))
        fields = dict(zip(self._names, values, strict=False))
        return [new_record((plain_json(fields), self._key, self._headers, None, None))]

    def _leaves_out(self, row: Row, values: list[str]) -> bool:
        """Tell whether to leave out a row that has no data.  Print a remark on a doubtful row."""
        is_below_headings = self._headings_end > 0 and row.line == self._headings_end + 1
        if self._heading_values and is_repeat(values, self._heading_values):
            kind = "rows that repeat the headings"
        elif is_row_count(values):
            kind = "lines that count the rows"
        elif is_below_headings and is_ruler(values):
            kind = "lines of dashes below the headings"
        else:
            if len(values) == 1 and len(self._names) > 1:
                self._warn_once("writing rows that have only one value", row.line)
            return False
        # In a file with a single column, such a row may be a value.
        is_left_out = len(self._names) > 1
        self._warn_once(f"{'leaving out' if is_left_out else 'writing'} {kind}", row.line)
        return is_left_out

    def _warn_once(self, warning: str, line: int) -> None:
        if warning not in self._warnings:
            self._warnings.add(warning)
            self._warn(f"{warning}, first in line {line}")

    def _headings(self, row: Row, values: list[str]) -> list[str]:
        names = [name.strip() for name in values]
        if self._layout.has_row_names:
            names.insert(0, "")
        while not names[-1]:
            names.pop()
        if not all(names):
            # pandas and R write the index of a table without a heading.
            added = [_column_name(index) for index, name in enumerate(names) if not name]
            self._warn(f"columns without a heading get the names {', '.join(added)}")
            names = [name or _column_name(index) for index, name in enumerate(names)]
        for name, count in Counter(names).items():
            if count > 1:
                problem = (
                    f"has the heading {name!r} {count} times: give each column its own name, "
                    "or give --header-line 0 if the file has no headings"
                )
                raise InvalidInput(f"line {row.line}", problem)
        if self._layout.is_in_doubt:
            shown = repr(shorten(", ".join(names), SHOWN_LENGTH_MAX, placeholder=" ..."))
            self._warn(
                f"taking line {row.line} as the headings, {shown}; give --header-line 0 if the "
                "file has none"
            )
        return names


def _column_name(index: int) -> str:
    return f"column_{index + 1}"
