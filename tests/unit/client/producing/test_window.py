"""The producer's window under any stream failures.

Each block is sent in order and unchanged, and is acknowledged once.
"""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.api.log.v1 import log_pb2
from distlog.client.producing.futures import RecordFuture
from distlog.client.producing.pages import Page
from distlog.client.producing.window import (
    ALONE_SIZE_MIN,
    IN_FLIGHT_COUNT_MAX,
    IN_FLIGHT_SIZE_MAX,
    PARTIAL_IN_FLIGHT_MAX,
    RECORD_COST,
    BatchLimits,
    PendingBlock,
    Window,
)
from distlog.records.block import ATTRIBUTE_STRUCTURED, Block

MIB = 1 << 20


def window_of(count: int = 0, **limits: int) -> Window:
    """Return a window with the given number of one-record blocks."""
    window = Window("t", 9, 2, BatchLimits(**{"record_count_max": 1, **limits}), now=lambda: 0.0)
    for number in range(count):
        window.add(b"%d" % number)
    return window


def take_all_that_fit(window: Window) -> list[int]:
    sequences = []
    while (block := window.take_next()) is not None:
        sequences.append(block.sequence)
    return sequences


def request_of(block: PendingBlock) -> log_pb2.ProduceBatchRequest:
    return log_pb2.ProduceBatchRequest.FromString(block.request)


def records_of(block: PendingBlock) -> list[bytes]:
    return list(Block.decode(request_of(block).block).records())


# --- Streams ---


@given(
    steps=st.lists(
        st.sampled_from(["add", "add", "key", "cut", "send", "answer", "break"]), max_size=200
    ),
    record_count_max=st.integers(1, 4),
)
def test_new_stream_resends_unacknowledged_blocks(steps: list[str], record_count_max: int) -> None:
    window = window_of(record_count_max=record_count_max)
    added: list[bytes] = []
    acknowledged: list[bytes] = []
    # The bytes of each sequence as first sent.
    sent: dict[int, bytes] = {}
    on_stream: list[int] = []
    first_on_stream = 0
    for step in steps:
        if step in ("add", "key"):
            added.append(b"%d" % len(added))
            window.add(added[-1], ATTRIBUTE_STRUCTURED if step == "key" else 0)
        elif step == "cut":
            window.cut()
        elif step == "send" and (block := window.take_next()) is not None:
            assert sent.setdefault(block.sequence, block.request) == block.request
            assert request_of(block).sequence == block.sequence
            on_stream.append(block.sequence)
        elif step == "answer" and window.in_flight_count:
            assert window.oldest().sequence == window.first_sequence
            acknowledged += records_of(window.take_answered())
        elif step == "break":
            window.restart(may_be_written=True)
            on_stream = []
            first_on_stream = window.first_sequence
        assert on_stream == list(range(first_on_stream, first_on_stream + len(on_stream)))
        assert acknowledged == added[: len(acknowledged)]
        assert window.in_flight_count <= IN_FLIGHT_COUNT_MAX
        assert (window.acknowledged_count, window.record_count) == (len(acknowledged), len(added))
        assert len(window) == len(added) - len(acknowledged)


def test_request_names_its_producer() -> None:
    window = window_of(2)
    window.take_next()
    block = window.take_next()
    assert block is not None
    request = request_of(block)
    assert (request.topic, request.producer_id, request.producer_epoch) == ("t", 9, 2)
    assert (request.sequence, records_of(block)) == (1, [b"1"])


def test_in_flight_blocks_fit_dedup_window() -> None:
    window = window_of(40)
    assert take_all_that_fit(window) == list(range(16))
    window.take_answered()
    assert take_all_that_fit(window) == [16]


def test_in_flight_bytes_are_limited() -> None:
    window = window_of()
    for _ in range(5):
        window.add(bytes(10 * MIB))
    assert take_all_that_fit(window) == [0, 1, 2]


def test_oversized_block_is_sent_alone() -> None:
    window = window_of(1)
    window.add(bytes(IN_FLIGHT_SIZE_MAX + 1))
    window.add(b"2")
    for sequence in range(3):
        assert take_all_that_fit(window) == [sequence]
        window.take_answered()


def test_only_in_flight_blocks_are_uncertain() -> None:
    window = window_of(3)
    window.take_next()
    window.restart(may_be_written=False)
    window.take_next()
    window.take_next()
    window.restart(may_be_written=True)
    window.take_next()
    window.restart(may_be_written=False)
    assert [block.may_be_written for block in window.take_all()] == [True, True, False]


def test_stopping_keeps_acknowledged_results() -> None:
    window = window_of(5)
    take_all_that_fit(window)
    window.take_answered()
    window.restart(may_be_written=True)
    assert len(window.take_all()) == 4
    assert (window.first_sequence, window.acknowledged_count) == (1, 1)
    assert (len(window), window.take_next(), window.is_full) == (0, None, False)


# --- Blocks ---


def block_counts(window: Window) -> list[int]:
    return [block.record_count for block in window.take_all()]


def test_block_is_cut_at_record_limit() -> None:
    window = window_of(7, record_count_max=3)
    assert block_counts(window) == [3, 3, 1]


def test_block_is_cut_at_size_limit() -> None:
    window = window_of(record_count_max=100, size_max=50)
    # Each takes 20 bytes with its prefix, so a third does not fit.
    # A record at the limit fills a block; a larger one goes alone.
    for size in (12, 12, 12, 22, 1, 43, 1):
        window.add(bytes(size))
    assert block_counts(window) == [2, 2, 1, 1, 1]


def test_a_large_record_has_a_block_of_its_own() -> None:
    window = window_of(record_count_max=100)
    for size in (1, 1, ALONE_SIZE_MIN, 1, ALONE_SIZE_MIN - 8, 1):
        window.add(bytes(size))
    assert block_counts(window) == [2, 1, 3]


def test_batch_stays_one_block_and_in_order() -> None:
    window = window_of(1, record_count_max=2)
    window.add_batch([b"b"] * 5, 0, Page())
    window.add(b"c")
    assert [records_of(block)[0] for block in window.take_all()] == [b"0", b"b", b"c"]


def test_add_reports_when_to_wake_sender() -> None:
    window = window_of(record_count_max=3)
    assert [window.add(b"x") for _ in range(4)] == [True, False, True, True]


def test_partial_block_is_cut_if_few_in_flight() -> None:
    window = window_of(record_count_max=100)
    cut = 0
    for _ in range(2 * PARTIAL_IN_FLIGHT_MAX):
        window.add(b"x")
        if window.may_cut:
            cut += window.cut()
            window.take_next()
    assert cut == PARTIAL_IN_FLIGHT_MAX
    window.take_answered()
    assert window.may_cut
    window.cut()
    # This record would wait behind the block that was just cut.
    window.add(b"x")
    assert not window.may_cut


async def test_futures_get_offset_of_each_record() -> None:
    window = window_of(record_count_max=100)
    first, cancelled, whole = RecordFuture(), RecordFuture(), RecordFuture()
    window.add(b"nobody waits")
    window.add(b"1", 0, first)
    window.add(b"2", 0, cancelled)
    cancelled.cancel()
    window.cut()
    window.add_batch([b"3", b"4"], 0, whole)
    take_all_that_fit(window)
    window.take_answered().settle(70)
    window.take_answered().settle(100)
    assert (first.result(), cancelled.cancelled()) == (71, True)
    assert whole.result() == range(100, 102)


# --- Memory ---


def test_full_window_frees_on_acknowledgement() -> None:
    cost = 1 + 8 + RECORD_COST
    window = window_of(record_count_max=2, memory_size_max=5 * cost)
    for _ in range(5):
        assert not window.is_full
        window.add(b"x")
    assert window.is_full
    take_all_that_fit(window)
    window.take_answered()
    assert not window.is_full
    window.add(b"x")
    window.add(b"x")
    assert window.is_full


def test_fill_makes_the_same_blocks_as_add(seed: int) -> None:
    random = Random(seed)
    limits = BatchLimits(random.randint(1, 900), random.randint(1, 30), random.randint(1, 50_000))
    values = [random.randbytes(random.choice((0, 9, 9, 70))) for _ in range(300)]
    slow, fast = (Window(limits=limits, now=float) for _ in range(2))
    index = 0
    while index < len(values):
        slow.add(values[index])
        fast.add(values[index])
        start = index + 1
        index = fast.fill(values, start, size_max=50, serial=0)
        for value in values[start:index]:
            assert len(value) <= 50
            assert not slow.is_full
            assert not slow.add(value)
        assert (len(fast), fast.cost) == (len(slow), slow.cost)
    assert [each.request for each in fast.take_all()] == [each.request for each in slow.take_all()]


@pytest.mark.parametrize(("partition_count", "count"), [(1, 16), (3, 48), (64, 256)])
def test_each_partition_has_its_own_window(partition_count: int, count: int) -> None:
    window = window_of()
    for number in range(300):
        window.add(b"x", partition=number % partition_count)
    assert len(take_all_that_fit(window)) == count
    window.take_answered()
    assert len(take_all_that_fit(window)) == 1
    window.restart(may_be_written=True)
    assert len(take_all_that_fit(window)) == count
