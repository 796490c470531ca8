"""Every parser quickly accepts hostile input or refuses it with an allowed error.

Half of the inputs are valid except for one field: sizes, checksums and encoding are repaired.
`make fuzz` gives each parser 100,000 inputs.
In a short run, file parsers get fewer inputs than the others.
"""

import time
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.fuzz.mutations import mutated
from tests.fuzz.parsers.frames import SCALAR, TOKENS, frame_parsers
from tests.fuzz.parsers.parser import Parser, mutated_text
from tests.fuzz.parsers.table import parsers
from tests.support.bounded_memory import bounded_memory

# Inputs of a short run, for a parser of cost 1.
SHORT_COUNT = 500
# The limit for one input of at most a few hundred kilobytes: a thousand times the usual time.
PARSE_S_MAX = 2.0
MEMORY_SIZE_MAX = 1 << 30


def made(parser: Parser[Any], source: Random) -> Any:
    """Return an input.  Half of them are valid except for one field."""
    example = source.choice(parser.examples)
    if source.random() < 0.5:
        return parser.one_field(example, source)
    return mutated_text(example, source) if isinstance(example, str) else mutated(example, source)


def is_taken(parser: Parser[Any], data: Any) -> bool:
    try:
        parser.parse(data)
    except parser.refusals:
        return False
    return True


def shown(data: Any) -> str:
    text = repr(data)
    return text if len(text) < 2000 else f"{text[:1000]} ... {text[-200:]} ({len(data)})"


# The library warns about certificates with a serial number below 1.
# A model is a Python expression.
@pytest.mark.filterwarnings("ignore::cryptography.utils.CryptographyDeprecationWarning")
@pytest.mark.filterwarnings("ignore::SyntaxWarning")
def test_every_parser_accepts_or_refuses_any_input(
    request: pytest.FixtureRequest, tmp_path: Path, first_seed: int
) -> None:
    inputs = int(request.config.getoption("--inputs"))
    found: list[str] = []
    # Before the limit of memory: Arrow reserves addresses at its first use.
    for parser in parsers(tmp_path).values():
        assert any(map(partial(is_taken, parser), parser.examples)), parser.name
    with bounded_memory(MEMORY_SIZE_MAX):
        for parser in parsers(tmp_path).values():
            count = inputs or max(50, SHORT_COUNT // parser.cost)
            began = time.process_time()
            refused, problem = given(parser, range(first_seed, first_seed + count))
            elapsed = time.process_time() - began
            print(f"{parser.name:50} {count:7} inputs {refused:7} refused {elapsed:7.1f} s")
            if problem:
                found.append(problem)
            elif parser.refusals and parser.cost == 1 and count >= SHORT_COUNT and not refused:
                found.append(f"{parser.name}: nothing is refused")
    assert not found, "\n".join(found)


def test_inputs_that_long_runs_found_are_handled(tmp_path: Path) -> None:
    by_name = {parser.name: parser for parser in parsers(tmp_path).values()}
    for name, seed in (
        # It claims 554 million records.
        ("Kafka batch with gaps", 1369),
        # A row marks short records as Kafka batches.
        ("log, 00000000000000000000.batch", 1076),
        ("log with Kafka batches, 00000000000000000000.batch", 4500),
        # The last row counts more frames than the batches have.
        ("log with Kafka batches, 00000000000000000000.batch", 661116060),
        # A row begins at the offset 2**64 - 1.
        ("log, 00000000000000000000.batch", 19693),
    ):
        with bounded_memory(MEMORY_SIZE_MAX):
            assert given(by_name[name], range(seed, seed + 1)) == (1, "")
    # A scan refuses nothing.  Both of its paths must give the same rows.
    by_name["JSON value in a scan"].parse(b'{"c16": {"a": NaN}}')
    by_name["header with types"].parse(b'{"c13":"decimal128(38, 90)"}')
    by_name["header with types"].parse(b'{"c1":"date32[day]"}')


def test_scan_has_one_row_for_each_doubtful_spelling() -> None:
    """A short run rarely draws the one column in which a spelling matters."""
    parser = next(each for each in frame_parsers() if each.name == "JSON value in a scan")
    for example in parser.examples:
        place = next(SCALAR.finditer(example))
        for token in TOKENS:
            parser.parse(example[: place.start(1)] + token + example[place.end(1) :])


def given(parser: Parser[Any], seeds: range) -> tuple[int, str]:
    """Return how many inputs a parser refused, and the first on which it failed or was too slow."""
    refused = 0
    for seed in seeds:
        data = made(parser, Random(f"{parser.name} {seed}"))
        started = time.process_time()
        try:
            parser.parse(data)
        except parser.refusals:
            refused += 1
        except Exception as error:
            return refused, f"{parser.name}, seed {seed}: {error!r:.300} for {shown(data)}"
        spent = time.process_time() - started
        if spent > PARSE_S_MAX:
            return refused, f"{parser.name}, seed {seed}: {spent:.1f} s for {shown(data)}"
    return refused, ""
