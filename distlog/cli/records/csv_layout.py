"""Finds the separator and the headings of a CSV file from its first lines, or refuses to guess.

Each possible separator gives one reading of the lines as a table.
The table that begins first wins.  On a tie, the table with the most complete rows wins.
A file that could well be read in two ways is refused, and the error names the flag that decides.
`csv.Sniffer` is no help here: it always guesses, and does not expect titles above a table.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distlog.cli.records.csv_headings import Verdict, judge
from distlog.cli.records.csv_rows import NO_SEPARATOR, RowSplitter
from distlog.cli.records.input_errors import InvalidInput

SEPARATORS = ",;\t|"
# The names that --separator takes for characters that are hard to type.
SEPARATOR_NAMES = {"tab": "\t", "space": " ", "none": NO_SEPARATOR}
# The headings of R's `write.table`: quoted, and separated by blanks.
BLANK_SEPARATED = re.compile(r'"[^"]*"( "[^"]*")+\r?')
# The beginnings of lines that are probably not headings.
COMMENT = ("# ", "```")
QUOTED = re.compile(r'"[^"]*"')
NUMBER = re.compile(r"\s*[-+]?[.,]?\d[\d.,:/ -]*")
# More lines than this directly above a table are probably the rows of a single column.
TITLE_COUNT_MAX = 3

# The first lines of a file, by their numbers.
Lines = Mapping[int, str]


class Layout(NamedTuple):
    """How to read a CSV file."""

    separator: str
    # The line of the headings, from 1; 0: there are none.
    header_line: int
    # Whether a blank follows each separator.
    is_spaced: bool = False
    # Whether each row begins with a name that has no heading, as R writes it.
    has_row_names: bool = False
    # Whether the line of the headings might hold data instead.
    is_in_doubt: bool = False


class Cells(NamedTuple):
    """A row with at least one value, split by one separator."""

    line: int
    values: list[str]
    # The number of values, not counting the empty values at the end.
    width: int
    # Whether a blank follows each separator, as in a sentence.
    is_spaced: bool
    # Whether the row above is empty.
    is_set_off: bool
    # Whether the row's quotes do not fit this separator.  The row then counts as one value.
    is_malformed: bool

    @property
    def has_numbers(self) -> bool:
        return any(map(NUMBER.fullmatch, self.values))

    @property
    def is_numbers(self) -> bool:
        return all(map(NUMBER.fullmatch, self.values[: self.width]))


class Table(NamedTuple):
    """The first lines of a file, read with one separator."""

    separator: str
    above: list[Cells]
    headings: Cells
    rows: list[Cells]

    @property
    def share(self) -> float:
        """The share of rows that have as many values as there are headings; 1 without rows."""
        width = self.headings.width
        if not self.rows:
            return 1.0
        fitting = [row for row in self.rows if row.width <= width <= len(row.values)]
        return len(fitting) / len(self.rows)

    @property
    def is_prose(self) -> bool:
        """Whether the headings have blanks after their separators, unlike the next row."""
        return self.headings.is_spaced and bool(self.rows) and not self.rows[0].is_spaced


def find_layout(
    sample: Sequence[str], first_line: int, separator: str | None, header_line: int | None
) -> Layout:
    """Return the layout of a file.  Raises InvalidInput if the sample does not decide it.

    Args:
        sample: The first lines of the file.
        first_line: The number of the sample's first line.
        separator: The value of --separator, or None.
        header_line: The value of --header-line, or None.
    """
    lines = dict(enumerate(sample, first_line))
    if separator:
        candidates = separator
    elif sample and BLANK_SEPARATED.fullmatch(sample[0]):
        candidates = SEPARATORS + " "
    else:
        candidates = SEPARATORS
    is_line_given = header_line is not None
    readings = [_table(lines, each, is_line_given=is_line_given) for each in candidates]
    table = _best([each for each in readings if each is not None])
    if table is None or (separator is None and _is_one_column(table)):
        return _one_column(lines, separator, header_line)
    has_row_names = header_line != 0 and _has_row_names(table, lines, is_line_given=is_line_given)
    if separator is None:
        _check_separator(table)
    if header_line is not None:
        return Layout(table.separator, header_line, table.headings.is_spaced, has_row_names)
    _check_headings(table, has_row_names=has_row_names)
    is_in_doubt = _doubt_headings(table.headings, table.rows, has_row_names=has_row_names)
    line = table.headings.line
    is_spaced = table.headings.is_spaced
    return Layout(table.separator, line, is_spaced, has_row_names, is_in_doubt)


def _table(lines: Lines, separator: str, *, is_line_given: bool) -> Table | None:
    """Return the table that begins at the first row with several values; None if there is none."""
    rows = _cells(lines, separator)
    start = next((number for number, row in enumerate(rows) if row.width > 1), None)
    if start is None or (is_line_given and start):
        return None
    table = Table(separator, rows[:start], rows[start], rows[start + 1 :])
    if is_line_given:
        return table
    # Titles may have separators too, as in "Sales, May 2026".
    # The table below such titles has another width.
    for end in range(start + 1, len(rows) - 1):
        later = Table(separator, rows[:end], rows[end], rows[end + 1 :])
        if later.headings.width > 1 and _are_titles(rows[start:end], later):
            return later
    return table


def _cells(lines: Lines, separator: str) -> list[Cells]:
    """Return the complete rows that have values."""
    splitter = RowSplitter(separator, is_spaced=separator != " ")
    found = []
    is_set_off = False
    for number, line in lines.items():
        row = splitter.row(number, line)
        if row is None:
            continue
        try:
            values = splitter.values(row)
            is_malformed = False
        except InvalidInput:
            values = [row.text]
            is_malformed = True
        others = [each for each in QUOTED.sub("_", row.text).split(separator)[1:] if each]
        width = max(
            (column_number for column_number, each in enumerate(values, 1) if each.strip()),
            default=0,
        )
        if width:
            is_spaced = bool(others) and all(each.startswith(" ") for each in others)
            found.append(Cells(row.line, values, width, is_spaced, is_set_off, is_malformed))
        is_set_off = not width
    return found


def _are_titles(rows: list[Cells], table: Table) -> bool:
    """Tell whether these rows are certainly titles, and not part of the table below them."""
    headings = table.headings
    if headings.is_spaced or headings.has_numbers or table.share < 1:
        return False
    if headings.is_set_off and all(row.width < headings.width for row in rows):
        return True
    return all(row.width == 1 or (row.is_spaced and row.width != headings.width) for row in rows)


def _best(tables: list[Table]) -> Table | None:
    """Return the most probable table.  Raises InvalidInput if two are equally good."""
    tables = [each for each in tables if not any(_is_above(each, other) for other in tables)]
    # Prefer the earliest headings, then the most complete rows, then headings that are no sentence.
    ranks = [(-each.headings.line, each.share, not each.is_prose) for each in tables]
    best = [table for table, rank in zip(tables, ranks, strict=True) if rank == max(ranks)]
    if len(best) > 1 and best[0].rows:
        names = " or ".join(_flag(each.separator) for each in best)
        raise InvalidInput("the input", f"has several possible separators: give {names}")
    return best[0] if best else None


def _is_above(table: Table, other: Table) -> bool:
    """Tell whether the headings of `table` are only a title above `other`."""
    is_intact = any(row.line == other.headings.line and len(row.values) == 1 for row in table.rows)
    return is_intact and bool(other.rows) and other.share > table.share


def _is_one_column(table: Table) -> bool:
    """Tell whether the separators are only characters in some values of a single column."""
    is_titled = table.headings.is_set_off and (len(table.above) == 1 or table.share > 0)
    return bool(table.above) and table.share < 0.5 and not is_titled


def _one_column(lines: Lines, separator: str | None, header_line: int | None) -> Layout:
    if separator is None:
        # Spreadsheets may add empty columns, so the first line may end with a separator.
        end = next(iter(lines.values()), "").rstrip("\r")[-1:]
        separator = end if end and end in SEPARATORS else NO_SEPARATOR
    if header_line is not None:
        return Layout(separator, header_line)
    rows = _cells(lines, separator)
    if not rows:
        return Layout(separator, next(iter(lines), 1))
    first = rows[0]
    second = next((row for row in rows if not row.values[0].startswith(COMMENT)), first)
    if len(rows) > 2 and rows[1].is_set_off and not rows[2].is_set_off:
        second = rows[1]
    if second is not first:
        raise _unclear_headings(first.line, second.line)
    if first.is_numbers:
        raise _no_headings(first.line, "has only numbers")
    return Layout(separator, first.line, is_in_doubt=_doubt_headings(first, rows[1:]))


def _has_row_names(table: Table, lines: Lines, *, is_line_given: bool) -> bool:
    """Tell whether each row has one value more than there are headings, as in R's `write.table`."""
    count = len(table.headings.values)
    is_longer = all(len(row.values) == count + 1 for row in table.rows)
    if not (is_longer and any(row.width > count for row in table.rows)):
        return False
    # Without R's quotes, the first row may be a title.
    is_quoted = all(lines[row.line].startswith('"') for row in (table.headings, *table.rows))
    return is_line_given or (is_quoted and table.rows[0].values[0] == "1")


def _check_separator(table: Table) -> None:
    """Raise InvalidInput if the file could just as well have a single column."""
    headings = table.headings
    rows = table.rows
    is_clear = any(len(row.values) > 1 or row.is_malformed for row in rows)
    is_clear = is_clear or (not rows and len(table.above) <= 1)
    if table.above and not headings.is_set_off and len(table.above[-1].values) == 1:
        is_title = " " in table.above[0].values[0] or any(row.has_numbers for row in rows)
        is_table = (
            bool(rows) and table.share == 1 and not (headings.is_spaced or headings.is_numbers)
        )
        has_commas = any(row.width > 1 for row in table.above)
        is_clear = has_commas or (is_title and is_table and len(table.above) <= TITLE_COUNT_MAX)
    if not is_clear:
        problem = (
            f"may have one column or several: give {_flag(NO_SEPARATOR)} for one, or "
            f"{_flag(table.separator)} if line {headings.line} has the headings of several"
        )
        raise InvalidInput("the input", problem)


def _check_headings(table: Table, *, has_row_names: bool) -> None:
    """Raise InvalidInput if another line could just as well hold the headings."""
    headings = table.headings
    rows = table.rows
    if headings.is_numbers:
        raise _no_headings(headings.line, "has only numbers")
    width_max = headings.width + 1 if has_row_names else headings.width
    longer = next((row for row in rows if row.width > width_max), None)
    if longer is not None:
        problem = (
            f"has {longer.width} values, but there are {headings.width} headings in line "
            f"{headings.line}: correct it, or name the line of the headings with --header-line"
        )
        raise InvalidInput(f"line {longer.line}", problem)
    below = next((row for row in rows[:-1] if row.width > 1), None)
    if below is not None and not below.has_numbers:
        # Only spreadsheets add empty values, and they would have quoted a title with a separator.
        is_padded = len(headings.values) > headings.width
        is_sentence = headings.is_spaced and not (below.is_spaced or is_padded)
        is_alone = below is rows[0] and below.is_set_off and not rows[1].is_set_off
        if is_sentence or is_alone:
            raise _unclear_headings(headings.line, below.line)


def _doubt_headings(headings: Cells, rows: list[Cells], *, has_row_names: bool = False) -> bool:
    """Tell whether the headings might be data.

    Raises InvalidInput if they probably are data, or if a later row looks more like headings.
    """
    values = [row.values for row in rows]
    names = ["", *headings.values] if has_row_names else headings.values
    verdict = judge(names, values)
    if verdict is Verdict.HEADINGS:
        return False
    for index, row in enumerate(rows[:-1]):
        begins_table = row.is_set_off and not rows[index + 1].is_set_off
        if begins_table and judge(row.values, values[index + 1 :]) is Verdict.HEADINGS:
            raise _unclear_headings(headings.line, row.line)
    if verdict is Verdict.DATA:
        raise _no_headings(headings.line, "has a number or a time, like the rows below it")
    return True


def _unclear_headings(first: int, second: int) -> InvalidInput:
    problem = (
        f"may be a title or the headings: give --header-line {second} or --header-line {first}"
    )
    return InvalidInput(f"line {first}", problem)


def _no_headings(line: int, cause: str) -> InvalidInput:
    problem = (
        f"{cause}: give --header-line 0 if the file has no headings, or --header-line {line} if "
        "these are its headings"
    )
    return InvalidInput(f"line {line}", problem)


def _flag(separator: str) -> str:
    names = [name for name, each in SEPARATOR_NAMES.items() if each == separator]
    return f"--separator {names[0] if names else repr(separator)}"
