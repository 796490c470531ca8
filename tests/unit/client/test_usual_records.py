"""The hand-written encoder gives protobuf's bytes, and leaves unusual records alone."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.client import usual_records
from distlog.client.records import (
    NULLABLE,
    STRUCTURED,
    TIMED,
    as_nullable,
    encoded,
    simplest_form,
    structured,
)
from distlog.client.usual_records import (
    NAME_LENGTH_MAX,
    PREFIX_COUNT_MAX,
    structured_value,
    usual_record,
)
from distlog.client.values import NULL, NewRecord
from distlog.records.delays import DELIVER_AT
from tests.support.sample import examples

# Around the sizes at which a varint grows, also that of a whole header.
EDGES = st.one_of(st.integers(0, 2), st.integers(110, 130), st.integers(16_370, 16_390))
CONTENTS = EDGES.map(bytes) | st.binary()
NAMES = st.text(st.characters(max_codepoint=127), max_size=NAME_LENGTH_MAX)
HEADERS = st.lists(st.tuples(NAMES, CONTENTS), max_size=3)


@settings(max_examples=examples(1000))
@given(CONTENTS, st.none() | CONTENTS, HEADERS, st.sampled_from([list, tuple, dict]))
def test_bytes_equal_protobufs(value, key, pairs, kind):
    headers = kind(pairs)
    found = usual_record(value, key, headers)
    if key is None and not headers:
        assert found is value
        assert structured_value(value) == structured(value, None, ())
    else:
        assert found is not value
        assert found == structured(value, key, headers.items() if kind is dict else headers)


@settings(max_examples=examples(500))
@given(CONTENTS, st.none() | CONTENTS, HEADERS)
def test_conversion_keeps_the_whole_record(value, key, pairs):
    converted = as_nullable(structured(value, key, pairs), STRUCTURED, key)
    assert converted == encoded(NewRecord(value, key, pairs), NULLABLE)


@settings(max_examples=examples(200))
@given(CONTENTS, st.none() | CONTENTS, HEADERS, st.integers(0, 1 << 42))
def test_record_with_a_time_is_encoded_as_in_a_batch(value, key, pairs, time_ms):
    expected = encoded(NewRecord(value, key, pairs), TIMED, time_ms)
    assert simplest_form(value, key, pairs, time_ms) == (expected, TIMED)


@pytest.mark.parametrize(
    ("value", "key", "headers"),
    [
        (None, b"k", ()),
        (NULL, b"k", ()),
        (bytearray(b"v"), None, ()),
        (b"v", "k", ()),
        (b"v", None, [("h", None)]),
        (b"v", None, [("h", NULL)]),
        (b"v", None, [["h", b""]]),
        (b"v", None, [("h", b"", b"")]),
        (b"v", None, [(b"h", b"")]),
        (b"v", None, {"ä": b""}),
        (b"v", None, {"h" * (NAME_LENGTH_MAX + 1): b""}),
        (b"v", None, {DELIVER_AT: b"1"}),
    ],
)
def test_other_record_is_left_alone(value, key, headers):
    assert usual_record(value, key, headers) is None


def test_iterator_of_headers_is_not_used_up():
    headers = iter([("h", b"")])
    assert usual_record(b"v", None, headers) is None
    assert list(headers) == [("h", b"")]


def test_cache_has_a_limit():
    for number in range(PREFIX_COUNT_MAX + 1):
        usual_record(b"v", None, {str(number): b""})
    assert len(usual_records._HEADER_PREFIXES) <= PREFIX_COUNT_MAX
