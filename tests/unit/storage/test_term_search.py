"""Seek by term: where the records of later terms begin."""

from __future__ import annotations

from collections.abc import Sequence

from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.records.block import Block
from distlog.storage.log import Log, SegmentLimits
from tests.support.sample import examples
from tests.support.simulated_disk import SimulatedDisk

SMALL = SegmentLimits(store_size_max=1 << 20, row_count_max=3)


def reference(terms: Sequence[int], start: int, term: int) -> tuple[int, int]:
    """Return the expected result for a log whose records have these terms and that starts at `start`."""
    earlier = [offset for offset, each in enumerate(terms) if offset >= start and each <= term]
    return (terms[earlier[-1]], earlier[-1] + 1) if earlier else (term, start)


@given(
    batches=st.lists(st.tuples(st.integers(0, 2), st.integers(1, 3)), max_size=30),
    start=st.integers(0, 90),
    term=st.integers(0, 40),
)
@settings(max_examples=examples(200))
def test_search_matches_list_model(batches: list[tuple[int, int]], start: int, term: int) -> None:
    log = Log.create(SimulatedDisk(), "/log", SMALL)
    terms: list[int] = []
    current = 1
    for step, record_count in batches:
        current += step
        block = Block.from_records([b"x"] * record_count)
        log.append(block, timestamp_ms=1, raft_index=1, term=current)
        terms += [current] * record_count
    log.begin_sync()()
    log.trim(start)
    assert log.plan_term_search(term).run() == reference(terms, log.start_offset, term)
    log.close()
