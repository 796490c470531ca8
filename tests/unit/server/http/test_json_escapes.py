"""A search finds a text in every spelling of JSON."""

import json
from random import Random

import pytest

from distlog.records.kafka import KafkaRecord
from distlog.server.http.filters import filter_of
from distlog.server.http.schemas import FilterQuery


def finds(data: bytes, **query) -> bool:
    wanted = filter_of(FilterQuery(**query))
    is_found = bool(wanted.matches(KafkaRecord(0, data, data, (), 0)))
    for around in b"", b"\\", b"\xc3":
        assert wanted.may_match(around + data + around) or not is_found
    return is_found


@pytest.mark.parametrize("as_shown", [False, True])
def test_cases(as_shown: bool) -> None:
    for data, text, is_found in (
        (rb'"M\u00FCller"', "Müller", True),
        (rb'"M\u00fcller"', r"M\u00fcller", True),
        (rb'"M\u00dcller"', "Müller", False),
        (rb'INFO {"url": "a\/b?c\u0026d"}', "a/b?c&d", True),
        (rb'"C:\\new"', r"C:\new", True),
        (rb'"\ud83d \ud83d\ude00 \u12"', "😀", True),
        (rb'"\u00fcx"', "ü.", False),
        (rb"\u00fc" * 100, "ü" * 101, False),
    ):
        assert finds(data, q=text, as_shown=as_shown) == is_found, (data, text)


def test_options() -> None:
    data = rb'{"n":"M\u00fcller"}'
    assert finds(data, q="MÜLLER", ignore_case=True)
    assert finds(json.dumps("οδός").encode(), q="ΟΔΌΣ", ignore_case=True)
    assert finds(data, q='"n": "Müller"', as_shown=True)
    assert finds(data, q='{"n":"Müller"}', exact=True)
    assert not finds(data, q="Müller", exact=True)
    assert not finds(data, q="ü".encode().hex(), encoding="hex")
    assert not finds(data, key='{"n":"Müller"}')


@pytest.mark.seeds(20, sample=3)
def test_any_part_of_a_string_is_found(seed: int) -> None:
    random = Random(seed)
    for _ in range(100):
        text = "".join(random.choices('aun0 "\\/\n\0(*,üßЖ中😀', k=80))
        stored = text
        for _ in range(random.randint(1, 3)):
            stored = json.dumps(stored, ensure_ascii=random.random() < 0.7)
        data = random.randbytes(8) + b" " + stored.encode()
        start = random.randrange(len(text))
        part = text[start : start + random.randint(1, 70)]
        options = {name: random.random() < 0.5 for name in ("as_shown", "ignore_case")}
        assert finds(data, q=part, **options), (data, part)
        assert not finds(data, q=part + "€", **options)
