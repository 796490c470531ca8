"""Judges whether a row of a CSV file holds headings or data, by the values below it.

It also recognises rows without data: repeated headings, row counts, and lines of dashes.
"""

import re
from collections.abc import Sequence
from enum import Enum, auto
from itertools import zip_longest

MONTH = r"(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*\.?"
# A "figure": a number, an amount, a date or a time, as programs and spreadsheets write them.
FIGURE = re.compile(
    rf"""[-+(]?[$€£]?\ ?[-+]?[.,]?\d[\d.,:/'\s-]*(?:e[-+]?\d+)?[%$€£)]?
    | (?:[a-z]{{3}},?\ )?(?:\d[\d./-]*|\d\d?[ /-]{MONTH}[ /-]\d+|{MONTH}\ +\d\d?,?(?:\ \d{{4}})?)?
      (?:[T :]?\d\d?:\d\d[\d:.,]*\ ?(?:[ap]m|z|[a-z]{{1,3}}t|utc)?\ ?(?:[-+][\d:]+)?)?""",
    re.IGNORECASE | re.VERBOSE,
)
FIGURE_LENGTH_MAX = 50
YEAR = re.compile(r"(?:19|20)\d\d")
# How programs write a missing value.
MISSING = frozenset(("", "-", "?", "na", "n/a", "#n/a", "nan", "null", "none", "\\n"))
# A name as programmers write it.
IDENTIFIER = re.compile(r"[a-z][a-z_]*")
# The count that database shells print below a result.
ROW_COUNT = re.compile(r"\(\d+ \w+(?: \w+)?\)|\d+ rows? (?:selected|affected|in set)\b.*")
# The line of dashes that database shells print below the headings.
RULER = re.compile(r":?-{3,}[-+: ]*|-+")


class Verdict(Enum):
    """What the first row of a table is."""

    HEADINGS = auto()
    DATA = auto()
    UNCLEAR = auto()


def judge(first: Sequence[str], rows: Sequence[Sequence[str]]) -> Verdict:
    """Judge the first row of a table by the rows below it.

    The verdict is HEADINGS if the row has no figure, and has a word above a column of figures.
    It is DATA if the row has a figure above similar figures, and no value that is clearly a name.
    """
    rows = [row for row in rows if not (is_row_count(row) or is_ruler(row))]
    rows = [row for row in rows if not is_repeat(row, first)] or rows
    columns = [
        (name.strip(), _column(rows, column_index))
        for column_index, name in enumerate(first)
        if name.strip().lower() not in MISSING
    ]
    has_name = any(_is_text_above_figures(*each) for each in columns)
    if not any(_is_figure(name) for name, _ in columns):
        recurs = any(name in values for name, values in columns)
        return Verdict.HEADINGS if has_name and not recurs else Verdict.UNCLEAR
    # pandas and R leave the heading of the index empty, and pandas numbers the columns that have no
    # names.
    is_indexed = not first[0].strip() and all(row[0].strip() for row in rows)
    if has_name or is_indexed or any(_is_identifier_above_others(*each) for each in columns):
        return Verdict.UNCLEAR
    if any(_is_like_values(*each) for each in columns):
        return Verdict.DATA
    return Verdict.UNCLEAR


def is_repeat(values: Sequence[str], headings: Sequence[str]) -> bool:
    """Tell whether a row repeats the headings, as where files were joined.

    Each of the joined files may have begun with a byte-order mark.
    """
    # A loop is three times as fast as `all`.
    for value, name in zip_longest(values, headings, fillvalue=""):
        if value.strip('\ufeff "') != name.strip('\ufeff "'):
            return False
    return True


def is_row_count(values: Sequence[str]) -> bool:
    return bool(ROW_COUNT.fullmatch(values[0].strip())) and not any(map(str.strip, values[1:]))


def is_ruler(values: Sequence[str]) -> bool:
    filled = [each.strip() for each in values if each.strip()]
    return all(map(RULER.fullmatch, filled)) and any("---" in each for each in filled)


def _column(rows: Sequence[Sequence[str]], column_index: int) -> list[str]:
    values = (row[column_index].strip() for row in rows if column_index < len(row))
    return [each for each in values if each.lower() not in MISSING]


def _is_figure(text: str) -> bool:
    is_short = len(text) <= FIGURE_LENGTH_MAX
    return is_short and any(map(str.isdigit, text)) and bool(FIGURE.fullmatch(text))


def _is_text_above_figures(name: str, values: list[str]) -> bool:
    return bool(values) and not _is_figure(name) and all(map(_is_figure, values))


def _is_identifier_above_others(name: str, values: list[str]) -> bool:
    """Tell whether a column is like `country` above `Peru` and `Chile`."""
    is_odd = len(values) > 1 and not any(each[0].islower() for each in values)
    return is_odd and bool(IDENTIFIER.fullmatch(name))


def _is_like_values(name: str, values: list[str]) -> bool:
    """Tell whether a figure is of the same kind as most values below it.

    Years and dates often head columns of amounts, so they count as kinds of their own.
    """
    same = [each for each in values if _is_figure(each) and _is_time(each) == _is_time(name)]
    if YEAR.fullmatch(name):
        same = [each for each in same if len(each) == len(name) and each.isdigit()]
    return _is_figure(name) and 2 * len(same) > len(values)


def _is_time(figure: str) -> bool:
    return bool(re.search(r"\d[:/-]\d|[a-z]{3}|\d\.\d\d?\.\d", figure, re.IGNORECASE))
