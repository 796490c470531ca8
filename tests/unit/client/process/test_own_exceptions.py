"""An exception from a signal handler reaches the program, whatever its class."""

import asyncio
import signal
import sys
import threading
from functools import partial

import pytest

from distlog.client.consuming.job import Confirmation
from distlog.client.process.loop_thread import LoopThread
from tests.support.interruptions import handling, passing_through

KINDS = [TimeoutError, OSError, RuntimeError]


@pytest.fixture
def thread():
    started = LoopThread()
    started.run(asyncio.sleep(0))
    yield started
    started.end(partial(asyncio.sleep, 0))


def test_real_signal_ends_the_call_first(thread):
    has_ended = threading.Event()

    def give_up(*_):
        raise TimeoutError("mine")

    async def work():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR2)
        try:
            await asyncio.Event().wait()
        finally:
            has_ended.set()

    with handling(give_up, signal.SIGUSR2), pytest.raises(TimeoutError, match="mine"):
        thread.run(work())
    assert has_ended.is_set()


def test_two_signals_at_once_end_the_call(thread):
    numbers = signal.SIGUSR1, signal.SIGUSR2
    caller = threading.main_thread().ident
    has_ended = threading.Event()

    def give_up(*_):
        raise TimeoutError("mine")

    async def work():
        while sys._current_frames()[caller].f_code.co_name != "wait_briefly":  # noqa: ASYNC110
            await asyncio.sleep(0)
        for number in numbers:
            signal.pthread_kill(caller, number)
        try:
            await asyncio.Event().wait()
        finally:
            has_ended.set()

    with handling(give_up, *numbers), pytest.raises(TimeoutError, match="mine"):
        thread.run(work())
    assert has_ended.wait(20)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("function", "below"),
    [("get_ident", "_begin"), ("append", "schedule"), ("send", "schedule"), ("acquire", "wait")],
)
def test_call_is_cancelled_at_each_step(thread, kind, function, below):
    work = asyncio.Event().wait()
    with passing_through(kind("timed out"), function, below=below):
        thread.run(work)
    assert work.cr_frame is None
    assert thread.run(asyncio.sleep(0, "next")) == "next"


@pytest.mark.parametrize("kind", KINDS)
def test_callback_passes_it(thread, kind):
    with passing_through(kind(), "send", below="call_soon"):
        thread.call_soon(int)


def test_wait_for_an_outcome_passes_it():
    with passing_through(TimeoutError(), "acquire", below="wait"):
        Confirmation(None).wait()
