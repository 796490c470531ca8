"""Parsing input lines into records: keys and values, and the JSON of `distlog consume`."""

import argparse
import re

import pytest

from distlog.cli.records import produce
from distlog.cli.records.input_records import InputRecord, JsonReader, LineReader
from distlog.cli.records.json_records import json_bytes, json_line, plain_json
from distlog.cli.records.produce import keep_choices
from distlog.client import NULL, Record
from distlog.errors import ConfigurationInvalid, InvalidRequest
from tests.support.commands import parsed


def test_key_is_per_line_or_fixed() -> None:
    reader = LineReader(None, b":", [("h", b"1")])
    assert list(reader.records([b"a:b:c", b":"])) == [
        InputRecord(b"b:c", b"a", [("h", b"1")]),
        InputRecord(b"", b"", [("h", b"1")]),
    ]
    with pytest.raises(InvalidRequest, match="line 3: has no ':' after its key"):
        list(reader.records([b"without"]))
    assert list(LineReader(b"k", b"", ()).records([b"a:b"])) == [InputRecord(b"a:b", b"k", ())]


def test_consume_output_round_trips() -> None:
    records = [
        Record(7, b"value", b"key", (("name", b"\xff"), ("other", b"")), 5),
        Record(8, b"\0\xfe", None, (), 5),
        Record(9, b"", b"", (), 5),
    ]
    lines = [json_line("orders", record) for record in records]
    assert list(JsonReader((), ()).records([*lines, b"  "])) == [
        InputRecord(record.value, record.key, record.headers) for record in records
    ]


def test_plain_json_has_the_bytes_of_the_json_module() -> None:
    text = "".join(map(chr, (*range(0xD800), *range(0xE000, 0x10100))))
    value = {text: [text, {}, [], None, {"a": -1, "b": 1 << 63}], "": ""}
    assert plain_json(value) == json_bytes(value)


def test_json_keeps_every_digit_for_a_schema() -> None:
    reader = JsonReader((), (), ("value",))
    for number in (b"0.5", b"0.12345678901234567890123", b"1" * 30, b"-0.0"):
        (record,) = reader.records([b'{"value": [%s]}' % number])
        assert record.value == b"[%s]" % number


def test_records_before_an_invalid_line_come_first() -> None:
    records = LineReader(None, b":", ()).records([b"a:b", b"invalid", b"c:d"])
    assert next(records) == InputRecord(b"b", b"a")
    with pytest.raises(InvalidRequest, match="line 2"):
        next(records)


def test_json_keeps_nulls_times_and_partitions() -> None:
    line = json_line("orders", Record(7, NULL, b"k", (("a", NULL), ("b", b"")), 5))
    reader = JsonReader((), ("times", "partitions"))
    assert list(reader.records([line])) == [
        InputRecord(None, b"k", (("a", None), ("b", b"")), 5, 0)
    ]
    with pytest.raises(InvalidRequest, match="line 2: has no whole number in timestamp_ms"):
        list(reader.records([b'{"value": "", "partition": 0, "timestamp_ms": "today"}']))


@pytest.mark.parametrize("field", ["timestamp_ms", "partition"])
def test_json_with_a_time_or_partition_needs_a_choice(field: str) -> None:
    lines = [b'{"value": "a"}', b'{"value": "b", "%s": 1}' % field.encode()]
    with pytest.raises(InvalidRequest, match=r"line 2: has times or partitions.*--keep none"):
        list(JsonReader((), None).records(lines))
    assert list(JsonReader((), ()).records(lines)) == [InputRecord(b"a"), InputRecord(b"b")]


def test_json_without_a_time_gets_one() -> None:
    line = b'{"value": "", "partition": 1, "timestamp_ms": -1, "headers": [{"name": "a"}]}'
    reader = JsonReader((), ("times",))
    assert list(reader.records([line, line])) == [InputRecord(b"", None, (("a", b""),))] * 2
    with pytest.raises(InvalidRequest, match="line 3: has a timestamp_ms before 1970"):
        list(reader.records([b'{"value": "", "timestamp_ms": -2}']))


def test_json_stops_at_a_later_unknown_field() -> None:
    records = JsonReader((), ()).records([b'{"value": "a"}', b'{"value": "b", "id": 7}'])
    assert next(records) == InputRecord(b"a")
    with pytest.raises(InvalidRequest, match="line 2: has the field 'id', which would be lost"):
        next(records)


def test_null_marker_makes_tombstones() -> None:
    reader = produce.reader_of(parsed(produce, None, "--key-separator", ":", "--null-marker", "-"))
    assert reader is not None
    assert [each.value for each in reader.records([b"a:-", b"a:", b"a:--"])] == [None, b"", b"--"]


def test_arguments_keep_their_bytes() -> None:
    reader = produce.reader_of(parsed(produce, None, "--key", "\udce9", "--header", "h=\udce9"))
    assert reader is not None
    assert list(reader.records([b"v"])) == [InputRecord(b"v", b"\xe9", [("h", b"\xe9")])]


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b"plain text", "line 1: is not a JSON object"),
        (b"[1]", "line 1: is not a JSON object"),
        ('{"value": "Köln"}'.encode("cp1252"), "line 1: is not UTF-8: save it as UTF-8"),
        (b"[" * 100_000, "line 1: is not a JSON object"),
        (b'{"name": "x"}', "line 1: has no value"),
        (b'{"value": null, "value_base64": 5}', "line 1: has no text in value_base64"),
        (b'{"value": "", "headers": [{"key": "a"}]}', "line 1: has a header without a name"),
        (b'{"value": "\\ud83d"}', "line 1: has half of a character"),
        (b'{"value": "a", "value": "b"}', "line 1: cannot be read: an object has the name 'value'"),
        (b'{"value": 5}', "line 1: has a value that is not a text"),
        (b'{"value": "a", "value_schema_id": 1}', "line 1: has a decoded value: give --schema"),
        (b'{"value": "", "key": 5, "key_schema_id": 1}', "line 1: has a decoded key: give --key-s"),
        (b'{"value_base64": "?"}', "line 1: has no valid base64 in value_base64"),
        (b'{"user": "ann", "value": "de"}', "line 1: has the field 'user'"),
        (b'{"value": "", "transaction": "unknown"}', "line 1: has the field 'transaction'"),
        (b'{"value": "", "headers": [{"name": "a", "type": 1}]}', "header with the field 'type'"),
        (b'{"value": "a", "value_base64": "Yg=="}', "line 1: has both value and value_base64"),
        (b'{"value": "", "headers": "x"}', "line 1: has headers that are not a list"),
    ],
)
def test_invalid_json_record_is_reported(line: bytes, problem: str) -> None:
    with pytest.raises(InvalidRequest, match=problem):
        list(JsonReader((), ()).records([line]))


@pytest.mark.parametrize(
    "arguments",
    [
        ("--key", "a", "--key-separator", ":"),
        ("--key-separator", ":", "--format", "csv"),
        ("--key-separator", ""),
        ("--key", "a", "--format", "json"),
        ("--null-marker", "-"),
        ("--keep", "times"),
        ("--keep", "offsets", "--format", "json"),
        ("--keep", "partitions", "--format", "json", "--partition", "0"),
        ("--separator", ";"),
        ("--separator", ";;", "--format", "csv"),
        ("--header-line", "2"),
    ],
    ids=" ".join,
)
def test_conflicting_flags_are_refused(arguments: tuple[str, ...]) -> None:
    with pytest.raises(ConfigurationInvalid, match=arguments[0]):
        produce.reader_of(parsed(produce, None, *arguments))


def test_keep_takes_the_values_that_its_error_offers() -> None:
    with pytest.raises(argparse.ArgumentTypeError) as raised:
        keep_choices("both")
    offered = re.findall("'(.*?)'", str(raised.value).removesuffix("not 'both'"))
    parsed = [keep_choices(text) for text in offered]
    assert parsed == [["times"], ["partitions"], ["times", "partitions"], []]
