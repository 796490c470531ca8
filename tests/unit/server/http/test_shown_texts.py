"""A text that the console shows finds its data, and little else."""

import json
from random import Random

import pytest

from distlog.server.http.shown_texts import shown_tests

# The data, a text, and whether the text finds the data.
CASES = (
    (b'{"id":7,"tags":["a","b"]}', '"id": 7', True),
    (b'{"id":7,"tags":["a","b"]}', '7,   "tags": [     "a",     "b"   ] }', True),
    (b'{"id": 7}', '"id":7', True),
    (b'{"n":0.10000000000000000001}', '"n": 0.10000000000000000001', True),
    (b'{"name":"AnnLee"}', '"name": "Ann Lee"', False),
    (b'{"at":"12:30"}', "12: 30", False),
    (b"a,b", "a, b", False),
    (b"[" * 100_000 + b"1,2", "1, 2", False),
    (b"a\nb", r"a\nb", True),
    (rb"a\nb", r"a\nb", True),
    ('["\\n\u202e"]'.encode(), r"\n\u202e", True),
    ("\U000e0001 ".encode(), r"\U000e0001\x20", True),
    (b"x", r"\ud800\U00110000", False),
    (b"\x01\xff\x00", "ff 00", True),
    (b"ab", "61 62", False),
    (b"\x17\x00", "17", False),
)


def test_cases():
    for data, text, is_found in CASES:
        tests = shown_tests(text.encode(), exact=False)
        assert bool(tests.field(data)) == is_found, (data[:50], text)
        assert tests.batch(b"\0" + data + b"\0") or not is_found


@pytest.mark.seeds(20, sample=3)
def test_any_part_of_indented_json_is_found(seed):
    random = Random(seed)

    def value(depth):
        items = [value(depth - 1) for _ in range(random.randrange(4))] if depth else []
        fields = {f"É{number}": each for number, each in enumerate(items)}
        return random.choice([items, fields, fields, "a, b: c", -1.5, None])

    for _ in range(100):
        document = [value(3)]
        data = json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()
        shown = json.dumps(document, indent=2, ensure_ascii=False)
        start = random.randrange(len(shown))
        # A pasted line break becomes a blank.
        text = shown[start : start + random.randrange(1, 60)].replace("\n", " ").strip()
        for tests in (
            shown_tests(text.encode(), exact=False),
            shown_tests(text.lower().encode(), exact=False, ignore_case=True),
            shown_tests(shown.encode(), exact=True),
        ):
            assert tests.field(data), text
            assert tests.batch(data), text
