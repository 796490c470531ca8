"""CSV files as people and programs save them are read correctly, or refused before any record."""

import csv
import io
import json
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.cli.records.csv_records import SAMPLE_COUNT, CsvReader
from distlog.errors import InvalidRequest
from tests.support.sample import examples

told: list[str] = []


def table(*lines: str, **flags: Any) -> list[dict[str, str]]:
    """Return the rows of a table whose lines arrive one at a time."""
    reader = CsvReader(None, (), told.append, **flags)
    records = [record for line in lines for record in reader.records([line.encode()])]
    return [json.loads(record.value or b"") for record in (*records, *reader.end())]


def cells(text: str, **flags: Any) -> list[list[str]]:
    """Return the headings of a file, and then its rows."""
    rows = table(*text.split("\n"), **flags)
    return [list(rows[0]), *(list(row.values()) for row in rows)]


@pytest.mark.parametrize("separator", ",;\t|")
def test_csv_delimiter_is_detected(separator: str) -> None:
    lines = ["name,note", '"Ann","one', '""two"""', "", "Bob,"]
    found = table(*(line.replace(",", separator) for line in lines))
    assert found == [{"name": "Ann", "note": 'one\n"two"'}, {"name": "Bob", "note": ""}]


def test_spreadsheet_extras_are_ignored() -> None:
    told.clear()
    found = table("Customers of May", "", " name ; town;;", "Ann;Ulm;;", "Bob")
    assert found == [{"name": "Ann", "town": "Ulm"}, {"name": "Bob", "town": ""}]
    assert told[0] == "leaving out 1 line above the headings in line 3"
    assert table("sep=;", "a;b", "1;2,5") == [{"a": "1", "b": "2,5"}]
    assert table("name", "Ann", "Bob") == [{"name": "Ann"}, {"name": "Bob"}]
    assert table('"May","",', ",,", '"a","b",', "1,2,", " ,,") == [{"a": "1", "b": "2"}]
    assert table() == table("a,b") == []


def test_csv_allows_inner_quotes_and_spaces() -> None:
    pipes = table("size,note", '5" pipe,"a ""b""', '3"",c"', '6",')
    assert pipes == [{"size": '5" pipe', "note": 'a "b"\n3",c'}, {"size": '6"', "note": ""}]
    assert table("a, b", '1, "2,', '3"', " 4,5") == [{"a": "1", "b": "2,\n3"}, {"a": "4", "b": "5"}]


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        (("a,a", "1,2"), "line 1: has the heading 'a' 2 times"),
        (("a\0,\0b\0",), "like UTF-16 without a byte-order mark"),
        (("a,b", "1,2", "1,2,3"), "line 3: has 3 values, but there are 2 headings"),
        (
            ("a,b", "1,2", '"1,2', "3"),
            "line 3: has a value that begins with a quote and does not end",
        ),
        (("a,b", '"1"x,2'), "line 2: is not a row of a table"),
        (("a,b\r1,2\r",), r"line 1: has a \\r without \\n, the line end of old Macs"),
    ],
)
def test_malformed_csv_is_reported(lines: tuple[str, ...], problem: str) -> None:
    with pytest.raises(InvalidRequest, match=problem):
        table(*lines)


def test_binary_spreadsheet_is_reported(tmp_path: Path) -> None:
    workbook = tmp_path / "people.xlsx"
    with zipfile.ZipFile(workbook, "w") as archive:
        archive.writestr("xl/workbook.xml", "<workbook/>")
    with pytest.raises(InvalidRequest, match="is a spreadsheet, not a CSV file: save it as CSV"):
        list(CsvReader(None, (), told.append).records(workbook.read_bytes().split(b"\n")))


def test_csv_in_other_encoding_is_reported() -> None:
    with pytest.raises(InvalidRequest, match="line 2: is not UTF-8: save it as UTF-8"):
        list(CsvReader(None, (), told.append).records([b"a,b", b"\xfc,1"]))


ORDINARY = {
    "bar in one column": ("page\nA\nB | C\nD", [["page"], ["A"], ["B | C"], ["D"]]),
    "gap in one column": ("page\nA\n\nB | C\nD", [["page"], ["A"], ["B | C"], ["D"]]),
    "late comma in one column": ("n\n" + "x\n" * 200 + "a, b", [["n"], *[["x"]] * 200, ["a, b"]]),
    "comma in a heading": ("Ort;Preis, netto\nUlm;3,5", [["Ort", "Preis, netto"], ["Ulm", "3,5"]]),
    "commas in a quoted heading": ('"a,b,c";d\n1;2', [["a,b,c", "d"], ["1", "2"]]),
    "bars in a column": ("id,tags\n1,a|b\n2,c|d", [["id", "tags"], ["1", "a|b"], ["2", "c|d"]]),
    "title with a comma": ("Sales, May\na,b,c\n1,2,3", [["a", "b", "c"], ["1", "2", "3"]]),
    "title with many commas": ("Ulm, May, 2026\na,b\n1,2", [["a", "b"], ["1", "2"]]),
    "title above semicolons": ("Sales, May\na;b\n1;2,5", [["a", "b"], ["1", "2,5"]]),
    "preamble": ("by,Ann\non,1 May\n\na,b,c\n1,2,3", [["a", "b", "c"], ["1", "2", "3"]]),
    "pandas": (",a,b\n0,1,2", [["column_1", "a", "b"], ["0", "1", "2"]]),
    "pandas without names": (",0,1\n0,5,6", [["column_1", "0", "1"], ["0", "5", "6"]]),
    "write.csv2 of R": ('"";"a"\n"1";2,5', [["column_1", "a"], ["1", "2,5"]]),
    "write.table of R": ('"a" "b"\n"1" 2 "x y"', [["column_1", "a", "b"], ["1", "2", "x y"]]),
    "long cell": ("a,b\n1," + "x" * 300_000, [["a", "b"], ["1", "x" * 300_000]]),
    "line ends in quotes": ('a,b\r\n"1\r\n2","3\n4"\r\n', [["a", "b"], ["1\r\n2", "3\n4"]]),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_file_is_read(name: str) -> None:
    text, expected = ORDINARY[name]
    assert cells(text) == expected


@pytest.mark.parametrize(
    ("text", "flag", "flags", "headings"),
    [
        ("a;b,c\n1;2,5", "--separator ';'", {"separator": ";"}, ["a", "b,c"]),
        ("name\nDoe, Jo\nRoe, Al", "--separator none", {"separator": "\0"}, ["name"]),
        ("price\n3,50\n4,20", "--separator none", {"separator": "\0"}, ["price"]),
        ("price, net\n3\n4", "--separator none", {"separator": "\0"}, ["price, net"]),
        ("Sales\na|b\nc|d", "--separator '|'", {"separator": "|"}, ["a", "b"]),
        ("Sales, May\na,b\n1,2", "--header-line 2", {"header_line": 2}, ["a", "b"]),
        ("Sales\n\nname\nAnn", "--header-line 3", {"header_line": 3}, ["name"]),
        ("a,b\nx,1,2\ny,3,4", "--header-line", {"header_line": 1}, ["column_1", "a", "b"]),
        ("# by Ann\nname\nBob", "--header-line 2", {"header_line": 2}, ["name"]),
        ("1,2\n3,4", "--header-line 0", {"header_line": 0}, ["column_1", "column_2"]),
        (
            "By,Ann\nOn,2026-01-31\n\na,b\nx,1\ny,2",
            "--header-line 4",
            {"header_line": 4},
            ["a", "b"],
        ),
    ],
)
def test_ambiguous_file_is_refused_with_flag_hint(
    text: str, flag: str, flags: dict[str, Any], headings: list[str]
) -> None:
    reader = CsvReader(None, (), told.append)
    assert list(reader.records(text.encode().split(b"\n"))) == list(reader.records([])) == []
    with pytest.raises(InvalidRequest) as refused:
        reader.end()
    assert flag in str(refused.value)
    assert cells(text, **flags)[0] == headings


@pytest.mark.parametrize(
    "figure",
    [
        *("7", "-1.5e-3", "1.234,5", "12 %", "$5", "5 €", "1985", "10.0.0.1", "9:30 PM"),
        *("2026-01-31", "31.01.2026 10:00", "2026-01-31T10:00:00.123Z", "2026-01-31 10:00:00+01"),
        *(
            "31-Jan-26",
            "Jan 31, 2026",
            "Sat, 31 Jan 2026 10:00:00 GMT",
            "31/Jan/2026:10:00:00 +0100",
        ),
    ],
)
def test_first_row_of_data_is_not_taken_as_headings(figure: str) -> None:
    for form in ("{0}\n{0}", "{0};Ann\n{0};Bob", "Ann;NA;{0}\nBob;5;{0}"):
        with pytest.raises(InvalidRequest, match=r"line 1: .* give --header-line 0 if"):
            cells(form.format(figure), separator=";")


@pytest.mark.parametrize(
    ("text", "count", "remark"),
    [
        ("id,town\n1,Ulm\n2,Rome", 2, ""),
        ("n\n1\n2\n\n", 2, ""),
        ("Ann,Ulm\nBob,Rome", 1, "taking line 1 as the headings, 'Ann, Ulm'; give --header-line 0"),
        ("Ann,NULL\nBob,5", 1, "taking line 1"),
        ("Ann,unknown\nAnn,5", 1, "taking line 1"),
        ("Ann,5", 0, "taking line 1"),
        ("Land,2025,2026\nPeru,1.5,17", 1, "taking line 1"),
        ("Land,2026-01-31\nPeru,15", 1, "taking line 1"),
        ("land,1,2\nPeru,5,6\nChile,7,8", 2, "taking line 1"),
        ("Id,1,2\n4,5,6", 1, "taking line 1"),
        (
            "a,b\n1,2\n\ufeffa,b\n3,4",
            2,
            "leaving out rows that repeat the headings, first in line 3",
        ),
        ("a,b\n1,2\n3,4\n(2 rows)", 2, "leaving out lines that count the rows, first in line 4"),
        ("a,b\n-,---\n1,2\n---,---", 2, "leaving out lines of dashes below the headings"),
        ("a,b\nx,2\nTotal: 2", 2, "writing rows that have only one value, first in line 3"),
        ("n\n1\n(1 row)", 2, "writing lines that count the rows, first in line 3"),
        ("n\n1\n\n2", 2, "leaving out rows without values, first in line 3"),
    ],
)
def test_no_row_vanishes_in_silence(text: str, count: int, remark: str) -> None:
    told.clear()
    assert len(table(*text.split("\n"))) == count
    assert [each[: len(remark)] for each in told] == ([remark] if remark else [])


def test_header_line_beyond_the_file_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="has no line 5 with headings"):
        table("a,b", "1,2", header_line=5)


def test_rows_wait_for_pause_or_full_sample() -> None:
    slow = CsvReader(None, (), told.append)
    fast = CsvReader(None, (), told.append)
    assert list(slow.records([b"a,b", b"1,2"])) == []
    assert len(list(slow.records([]))) == len(list(slow.records([b"3,4"]))) == 1
    assert len(list(fast.records([b"a,b", *[b"1,2"] * SAMPLE_COUNT]))) == SAMPLE_COUNT


CELL = st.text('ab1 ,;|\t"\r\n', max_size=5)


@settings(max_examples=examples(60), derandomize=True)
@given(st.lists(st.tuples(CELL, CELL), max_size=5), st.sampled_from(",;\t|"))
def test_output_of_a_csv_writer_is_read_exactly(
    rows: list[tuple[str, str]], separator: str
) -> None:
    numbered = [[str(number), *row] for number, row in enumerate(rows)]
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerows([["id", "a", "b"], *numbered])
    found = table(*text.getvalue().split("\n"))
    assert [list(row.values()) for row in found] == numbered


@settings(max_examples=examples(300), derandomize=True)
@given(
    st.text('a1 ,;|"\r\n\n\0', max_size=30),
    st.sampled_from([None, ",", " ", "\0"]),
    st.sampled_from([None, 0, 1, 2]),
)
def test_any_text_is_read_or_refused(
    text: str, separator: str | None, header_line: int | None
) -> None:
    with suppress(InvalidRequest):
        rows = table(*text.split("\n"), separator=separator, header_line=header_line)
        assert all(row.keys() == rows[0].keys() for row in rows)


def test_unclosed_quote_is_refused_at_its_line(monkeypatch: pytest.MonkeyPatch) -> None:
    reader = CsvReader(None, (), told.append)
    list(reader.records([b"name,size", *[b"tea,1"] * SAMPLE_COUNT, b'"open,2']))
    monkeypatch.setattr("distlog.cli.records.csv_rows.ROW_SIZE_MAX", 1 << 20)
    with pytest.raises(InvalidRequest, match="does not end within 1 MiB") as refused:
        list(reader.records([b"x" * 99] * 11_000))
    assert refused.value.field == f"line {SAMPLE_COUNT + 2}"
