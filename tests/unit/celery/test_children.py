"""The flush of a real prefork pool, whose event loop the test turns by hand."""

import inspect
import os
import re
import signal
from functools import partial
from types import SimpleNamespace

import pytest
from billiard import get_context
from celery.concurrency.asynpool import AsynPool
from kombu.asynchronous import Hub

from distlog.celery.children import Flush, track

pytestmark = pytest.mark.slow

STEP_COUNT_MAX = 10_000


class Pool:
    """A pool of one child, and the tags of the tasks that its flushes have given back."""

    def __init__(self):
        self.hub = Hub()
        # The tests' process may have the threads of gRPC, so it must not fork.
        self.inner = AsynPool(1, threads=False, context=get_context("spawn"))
        self.outer = SimpleNamespace(_pool=self.inner, flush=self.inner.flush)
        self.given_back = []
        self._connect()
        self.turn_until(self.submit("first", "").ready)

    def _connect(self):
        self.inner.register_with_event_loop(self.hub)
        self._loop = self.hub.create_loop()

    def submit(self, tag, text):
        job = self.inner.apply_async(len, [text])
        channel = SimpleNamespace(give_back=self.given_back.append)
        track(self.outer, job, SimpleNamespace(channel=channel, delivery_tag=tag))
        return job

    def turn_until(self, is_done):
        for _ in range(STEP_COUNT_MAX):
            if is_done():
                return
            next(self._loop)
        pytest.fail("the pool makes no progress")

    def reconnect(self):
        self.hub.reset()
        self.outer.flush()
        self._connect()


@pytest.fixture
def pool():
    opened = Pool()
    yield opened
    for child in opened.inner._pool:
        os.kill(child.pid, signal.SIGKILL)
    opened.inner.terminate()
    opened.hub.close()


def is_written(job):
    return job._write_to is not None


def test_half_written_task_runs_and_the_next_returns(pool):
    (child,) = pool.inner._pool
    os.kill(child.pid, signal.SIGSTOP)
    large = pool.submit("large", "x" * 1_000_000)
    pool.submit("next", "")
    pool.turn_until(partial(is_written, large))
    os.kill(child.pid, signal.SIGCONT)
    pool.reconnect()
    pool.turn_until(large.ready)
    assert (large.get(), pool.given_back) == (1_000_000, ["next"])


def test_ended_child_leaves_neither_task_nor_descriptor(pool):
    (child,) = pool.inner._pool
    os.kill(child.pid, signal.SIGSTOP)
    pool.turn_until(partial(is_written, pool.submit("unread", "")))
    os.kill(child.pid, signal.SIGKILL)
    child.join()
    pool.reconnect()
    assert pool.given_back == ["unread"]
    assert list(pool.inner._fileno_to_outq.values()) == pool.inner._pool
    pool.turn_until(pool.submit("last", "").ready)


def test_pool_has_the_private_names_that_a_flush_uses(pool):
    job = pool.submit("task", "")
    pool.turn_until(job.ready)
    assert callable(job._writer)
    used = set(re.findall(r"\bpool\.(_\w+)", inspect.getsource(Flush.__call__)))
    assert "_flush_writer" in used
    assert used <= set(dir(pool.inner))
