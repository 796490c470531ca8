"""A queue of results keeps what exceeds its memory in files.  Other private queues drop it."""

import asyncio
import io
import tempfile
from collections import deque
from contextlib import closing
from random import Random

import pytest

from distlog.celery.bridge import private_queues
from distlog.celery.bridge.overflow import Overflow
from distlog.celery.bridge.private_queues import PrivateQueue


@pytest.fixture
def queue(monkeypatch):
    monkeypatch.setattr(private_queues, "QUEUE_SIZE_MAX", 2)
    with closing(PrivateQueue("q")) as made:
        made.overflow_s = 60
        yield made


def put(queue, letters):
    for letter in letters:
        queue.put(letter.encode())


def taken(queue):
    return "".join(job.value.decode() for job in iter(queue.take, None))


@pytest.mark.seeds(20, sample=3)
def test_overflow_is_a_queue_in_two_files(seed):
    random = Random(seed)
    overflow = Overflow()
    model = deque()
    for now in range(300):
        if random.random() < 0.55:
            model.append((now, random.randbytes(random.randrange(20))))
            overflow.append(model[-1][1], now)
        elif model and random.random() < 0.9:
            assert overflow.take() == model.popleft()[1]
        else:
            overflow.drop_before(now - 30)
            model = deque(each for each in model if each[0] >= now - 30)
        assert overflow.count == len(model)
        assert len(overflow._files) <= min(2, len(model))
    overflow.clear()


async def test_results_keep_their_order(queue):
    put(queue, "abcd")
    first = queue.take()
    put(queue, "e")
    first.give_back()
    assert (await queue.counts()).message_count == 5
    assert taken(queue) == "abcde"
    put(queue, "abcd")
    assert (await queue.purge(), taken(queue)) == (4, "")


async def test_expired_results_leave_the_file(queue, monkeypatch):
    loop = asyncio.get_running_loop()
    for now, letters in (0, "abc"), (30, "d"), (61, "e"):
        with monkeypatch.context() as clock:
            clock.setattr(loop, "time", lambda now=now: now)
            put(queue, letters)
    assert taken(queue) == "abde"


async def test_full_disk_is_logged_and_spoils_no_other_result(queue, monkeypatch, caplog):
    with monkeypatch.context() as full:
        full.setattr(tempfile, "TemporaryFile", lambda **_: io.FileIO("/dev/full", "r+"))
        put(queue, "abcd")
    put(queue, "e")
    assert taken(queue) == "abe"
    assert caplog.text.count("unread results are lost") == 1


def test_events_drop_the_oldest(queue):
    queue.overflow_s = 0
    put(queue, "abcd")
    assert taken(queue) == "cd"
