"""The search for the greatest timestamp looks in the last batches.

It still works if producers write old timestamps.
"""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distlog.records.block import Block
from distlog.storage import read_plan
from distlog.storage.log import FoundRecord, Log, SegmentLimits
from tests.support.kafka_batches import kafka_batch
from tests.support.sample import examples
from tests.support.simulated_disk import SimulatedDisk

# A few batches in each segment.
SMALL = SegmentLimits(store_size_max=400)
# Each batch's leader time and producer timestamps.
# No timestamps means a gRPC batch of two records.
Batches = Sequence[tuple[int, Sequence[int]]]


def log_of(batches: Batches) -> tuple[Log, list[int]]:
    """Return a log and the time of each of its records."""
    log = Log.create(SimulatedDisk(), "/log", SMALL)
    times = []
    now_ms = 0
    for step_ms, given_ms in batches:
        now_ms += step_ms
        block = Block.from_records([b"x", b"y"])
        if given_ms:
            block = Block.from_kafka(kafka_batch([b"z"] * len(given_ms), given_ms))
        log.append(block, timestamp_ms=now_ms, raft_index=1, term=1)
        times += given_ms or [now_ms] * 2
    return log, times


def found_in(log: Log) -> FoundRecord:
    search = log.plan_latest_search()
    found = None
    while found is None:
        found = search.step()
    return found


@pytest.mark.parametrize("last_count", [1, 100])
@given(
    batches=st.lists(
        st.tuples(st.integers(0, 2000), st.lists(st.integers(0, 30_000), max_size=3)), max_size=12
    ),
    trimmed=st.integers(0, 30),
)
@settings(max_examples=examples(60))
def test_result_matches_list_maximum(last_count: int, batches: Batches, trimmed: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(read_plan, "LAST_COUNT", last_count)
        log, times = log_of(batches)
        log.trim(trimmed)
        kept = times[log.start_offset :]
        # The second search reuses the first one's findings.
        for _ in range(2):
            offset, timestamp_ms = found_in(log)
            assert timestamp_ms == (max(kept) if kept else None)
            assert timestamp_ms is None or times[offset] == timestamp_ms


def test_ordered_timestamps_need_one_read() -> None:
    disk = SimulatedDisk()
    log = Log.create(disk, "/log", SegmentLimits(store_size_max=1 << 20))
    for now_ms in range(0, 300_000, 1000):
        block = Block.from_kafka(kafka_batch([b"z"], [now_ms]))
        log.append(block, timestamp_ms=now_ms, raft_index=1, term=1)
    search = log.plan_latest_search()
    # One step completes the search.
    assert search.step() == (299, 299_000)
