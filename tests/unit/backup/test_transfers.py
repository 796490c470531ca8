"""The limits of concurrent transfers, and what a failure or an interruption leaves."""

import threading

import pytest

from distlog.backup import transfers as transfers_module
from distlog.backup.transfers import BUFFERS_SIZE_MAX, Transfers, read_ahead
from distlog.base.object_store.interface import Chunks
from tests.support.faulty_store import FaultyStore
from tests.support.stores import store_at

TIMEOUT_S = 20


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(transfers_module, "WAIT_STEP_S", 0.001)


@pytest.mark.parametrize(("size", "count"), [(1, 4), (BUFFERS_SIZE_MAX // 2, 2), (1 << 40, 1)])
def test_transfers_wait_for_room(size, count):
    released = threading.Event()
    started_count = 0
    counts_when_waiting = []

    def waiting():
        counts_when_waiting.append(started_count)
        released.set()

    with Transfers(4, waiting) as transfers:
        for _ in range(6):
            transfers.start(lambda: released.wait(TIMEOUT_S), size)
            started_count += 1
    assert counts_when_waiting[0] == count


def test_failure_lets_running_transfers_finish_and_begins_no_other():
    has_raised = threading.Event()
    finished = []

    def slow():
        finished.append(has_raised.wait(TIMEOUT_S))

    def start_all(transfers):
        try:
            for transfer in (slow, lambda: 1 / 0, lambda: finished.append("late")):
                transfers.start(transfer, 1)
        finally:
            has_raised.set()

    with pytest.raises(ZeroDivisionError), Transfers(2) as transfers:
        start_all(transfers)
    assert finished == [True]


def test_failure_of_the_last_transfer_is_raised():
    with pytest.raises(ZeroDivisionError), Transfers(2) as transfers:
        transfers.start(lambda: 1 / 0, 1)


def test_interruption_leaves_no_part_of_an_upload(tmp_path):
    store = store_at(str(tmp_path))
    has_begun = threading.Event()

    def endless():
        while True:
            yield b""
            has_begun.set()

    def interrupt():
        if has_begun.is_set():
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), Transfers(2, interrupt) as transfers:
        transfers.start(lambda: transfers.stoppable(store).put("key", Chunks(endless)), 1)
    assert list(tmp_path.iterdir()) == []


def test_interruption_does_not_wait_for_a_request_that_hangs(monkeypatch):
    monkeypatch.setattr(transfers_module, "STOP_S", 0.001)
    ended = threading.Event()
    outcomes = []

    def interrupt():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), Transfers(2, interrupt) as transfers:
        transfers.start(lambda: outcomes.append(ended.wait(TIMEOUT_S)), 1)
    assert outcomes == []
    ended.set()


def test_ranges_are_requested_together_and_yielded_in_order(tmp_path, monkeypatch):
    monkeypatch.setattr(transfers_module, "RANGE_SIZE", 10)
    store = FaultyStore(store_at(str(tmp_path)))
    data = bytes(range(130))
    store.put("key", [data])
    barrier = threading.Barrier(transfers_module.AHEAD_COUNT, timeout=TIMEOUT_S)
    store.hook = lambda *_: barrier.wait()
    assert b"".join(read_ahead(store, lambda: None, "key", 115, 5)) == data[5:120]
