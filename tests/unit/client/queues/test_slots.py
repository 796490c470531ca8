"""Handlers of `run` that hang, crash or leave state behind, and the delays of their retries."""

import asyncio
import contextlib
import contextvars
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

import distlog as package
from distlog import Client, SyncClient
from distlog.api.log.v1 import log_pb2
from distlog.client.consuming.job import Job, WorkerSettings
from distlog.client.queues import slots
from distlog.client.queues.session import QueueSession
from distlog.client.results.backlog import UnacknowledgedRecords
from distlog.errors import WorkerStuck
from tests.support.running import TEST_TIMEOUT_S, run

pytestmark = pytest.mark.slow

QUICK = {"time_limit_s": 0.1, "retry_delay_s": 0}
USER = contextvars.ContextVar("user", default="nobody")


@pytest.fixture
def log(distlog):
    with SyncClient(distlog.address) as client:
        client.produce(distlog.topic, b"first")
        yield client


@pytest.fixture
def short_timeouts(monkeypatch):
    monkeypatch.setattr(slots, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(slots, "HANG_S", 0.3)


@pytest.fixture
def hang():
    """Block until the test ends."""
    ended = threading.Event()
    yield lambda _job=None: ended.wait(TEST_TIMEOUT_S)
    ended.set()


def run_async(distlog, handler, concurrency=1, **options):
    async def scenario():
        async with Client(distlog.address) as client:
            jobs = client.queue(distlog.topic, group=distlog.topic, until_empty=True, **options)
            await jobs.run(handler, concurrency=concurrency)

    run(scenario())


def test_hanging_job_takes_one_thread(log, distlog, short_timeouts, hang):
    attempts = []
    jobs = log.queue(distlog.topic, group=distlog.topic, attempts=3, until_empty=True, **QUICK)
    jobs.run(lambda job: (attempts.append(job.attempt), hang()), concurrency=2)
    assert attempts == [1]
    assert log.describe_queue(distlog.topic).dead_count == 1


class Gate:
    """Blocks calls of `asyncio.to_thread` until it opens."""

    def __init__(self):
        self.opened = threading.Event()
        self.entered = threading.Semaphore(0)

    def block(self):
        self.entered.release()
        self.opened.wait(TEST_TIMEOUT_S)

    def start(self):
        """Return the future of a blocked call, which no cancellation can prevent any more."""
        self.call = asyncio.to_thread(self.block)
        future = self.call.send(None)
        assert self.entered.acquire(timeout=TEST_TIMEOUT_S)
        return future


@contextlib.asynccontextmanager
async def gated_worker(distlog, thread_count, **options):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(thread_count))
    gate = Gate()
    async with Client(distlog.address) as client:
        try:
            yield gate, client.queue(distlog.topic, group=distlog.topic, **options)
        finally:
            gate.opened.set()


async def test_job_that_hangs_in_to_thread_takes_one_thread(log, distlog):
    async def handle(job):
        attempts.append(job.attempt)
        await gate.start()

    attempts = []
    async with gated_worker(distlog, 4, attempts=3, until_empty=True, **QUICK) as (gate, jobs):
        await jobs.run(handle)
    assert attempts == [1]
    assert log.describe_queue(distlog.topic).dead_count == 1


async def test_retry_runs_when_its_orphan_has_ended(log, distlog, monkeypatch):
    def begin(slots, job, task):
        has_slot = real_begin(slots, job, task)
        if not has_slot:
            gate.opened.set()
        return has_slot

    async def handle(job):
        attempts.append((job.attempt, gate.opened.is_set()))
        if job.attempt == 1:
            await asyncio.wait_for(gate.start(), 0)

    attempts = []
    real_begin = slots.HandlerSlots.begin
    monkeypatch.setattr(slots.HandlerSlots, "begin", begin)
    async with gated_worker(distlog, 2, retry_delay_s=0, until_empty=True) as (gate, jobs):
        await jobs.run(handle)
    assert attempts == [(1, False), (2, True)]


async def test_worker_ends_when_orphans_fill_their_pool(log, distlog, short_timeouts):
    log.produce(distlog.topic, b"second")
    async with gated_worker(distlog, 2, **QUICK) as (gate, jobs):
        with pytest.raises(WorkerStuck):
            await jobs.run(lambda _job: gate.start(), concurrency=5)


@pytest.mark.parametrize("concurrency", [1, 2])
def test_worker_ends_when_all_places_hang(log, distlog, short_timeouts, hang, concurrency):
    log.produce(distlog.topic, b"second")
    with pytest.raises(WorkerStuck, match="start the process again"):
        log.queue(distlog.topic, group=distlog.topic, **QUICK).run(hang, concurrency=concurrency)
    found = log.describe_queue(distlog.topic)
    assert (found.worker_count, found.waiting_count + found.delayed_count) == (0, 2)
    assert signal.getsignal(signal.SIGVTALRM) is signal.SIG_DFL


def test_worker_ends_when_a_handler_blocks_the_loop(log, distlog, short_timeouts, hang):
    with pytest.raises(WorkerStuck):
        run_async(distlog, hang, concurrency=5, **QUICK)


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_worker_ends_when_a_handler_keeps_the_gil(log, distlog, short_timeouts, kind):
    def spin(job):
        # This takes many seconds, but not for ever.
        re.match("(a+)+$", "a" * 29 + "b")

    def work():
        if kind == "async":
            run_async(distlog, spin, concurrency=5, **QUICK)
        else:
            log.queue(distlog.topic, group=distlog.topic, until_empty=True, **QUICK).run(spin)

    with pytest.raises(WorkerStuck):
        work()
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0, 0)
    with log.queue(distlog.topic, group=distlog.topic) as jobs:
        assert next(jobs).attempt == 2


async def test_embedded_log_counts_a_job_that_blocks_its_loop(tmp_path, short_timeouts, hang):
    async with package.open(tmp_path) as log:
        await log.create_topic("jobs")
        await log.produce("jobs", b"bad")
        with pytest.raises(WorkerStuck):
            await log.queue("jobs", group="g", attempts=1, **QUICK).run(hang)
        assert (await log.describe_queue("g")).dead_count == 1


def test_job_waits_unbegun_while_handlers_block_the_loop(log, distlog):
    """A job that is taken uses up its time limit, and no other worker can get it."""

    async def scenario():
        async with Client(distlog.address) as client:
            jobs = client.queue(distlog.topic, group=distlog.topic, until_empty=True)

            def handle(job):
                held = list(jobs._session._flow.streams[0].held.values())
                begun.append([each for each in held if each.is_taken and not each.confirmation])

            await jobs.run(handle, concurrency=5)

    begun = []
    for _ in range(9):
        log.produce(distlog.topic, b"more")
    run(scenario())
    assert [len(each) for each in begun] == [1] * 10


@pytest.mark.parametrize("where", ["handler", "its task"])
def test_job_that_blocks_the_loop_fails_alone(log, distlog, short_timeouts, hang, where):
    async def block():
        hang()

    async def handle(job):
        if job.value == b"first":
            await asyncio.Event().wait()
        await (block() if where == "handler" else asyncio.create_task(block()))

    log.produce(distlog.topic, b"bad")
    with pytest.raises(WorkerStuck, match="offset=1"):
        run_async(distlog, handle, concurrency=2, attempts=1, time_limit_s=1)
    letters = log.consume(f"{distlog.topic}.dead", end="latest")
    assert [each.value for each in letters] == [b"bad"]
    assert log.describe_queue(distlog.topic).waiting_count == 1


def test_worker_ends_when_handlers_ignore_their_cancellation(
    log, distlog, short_timeouts, monkeypatch
):
    async def stubborn(job):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        has_ignored.set()
        await asyncio.Event().wait()

    def watch_later(self):
        # With such short timeouts, the watchdog's cancellation could come before the time limit's.
        # The handler would then ignore the wrong one, and the process would exit.
        has_ignored.wait(TEST_TIMEOUT_S)
        watch(self)

    has_ignored = threading.Event()
    watch = slots.HandlerSlots._watch
    monkeypatch.setattr(slots.HandlerSlots, "_watch", watch_later)
    with pytest.raises(WorkerStuck):
        run_async(distlog, stubborn, **QUICK)


@pytest.mark.parametrize("kind", ["sync", "threads", "async"])
def test_job_sees_only_the_callers_context(log, distlog, kind):
    seen = []

    def handle(job):
        seen.append(USER.get())
        USER.set("job")

    def work():
        USER.set("caller")
        if kind == "async":
            run_async(distlog, handle)
        else:
            jobs = log.queue(distlog.topic, group=distlog.topic, until_empty=True)
            jobs.run(handle, concurrency=2 if kind == "threads" else 1)

    for _ in range(2):
        log.produce(distlog.topic, b"more")
    contextvars.copy_context().run(work)
    assert seen == ["caller"] * 3


def test_job_that_cancels_its_task_keeps_the_place(log, distlog):
    async def handle(job):
        if job.attempt == 1:
            asyncio.current_task().cancel()
            await asyncio.Event().wait()
        attempts.append(job.attempt)

    attempts = []
    run_async(distlog, handle, retry_delay_s=0)
    assert attempts == [2]


@pytest.mark.parametrize(("starter", "next_attempt"), [("job", 2), ("program", 1)])
def test_exit_in_a_task_counts_for_the_job_that_started_it(log, distlog, starter, next_attempt):
    began = asyncio.Event()

    async def tool():
        await began.wait()
        sys.exit(0)

    async def handle(job):
        began.set()
        await asyncio.gather(tool() if starter == "job" else asyncio.Event().wait())

    async def main():
        async with Client(distlog.address) as client:
            work = client.queue(distlog.topic, group=distlog.topic, retry_delay_s=0).run(handle)
            others = [tool()] if starter == "program" else []
            await asyncio.gather(work, *others)

    with pytest.raises(SystemExit):
        asyncio.run(main())
    with log.queue(distlog.topic, group=distlog.topic) as jobs:
        assert next(jobs).attempt == next_attempt


CRASHING = """
import os, signal, sys, time, distlog

def handle(job):
    os.write(1, job.value + b" ")
    if job.value == b"bad":
        {crash}

place, topic = sys.argv[1:]
with distlog.SyncClient(place) if ":" in place else distlog.open(place) as log:
    log.queue(topic, group=topic, attempts=1, prefetch=9, until_empty=True, {options}).run(handle)
"""


@pytest.mark.sampled
@pytest.mark.parametrize("where", ["server", "directory"])
def test_sudden_crash_ends_only_its_own_job(distlog, tmp_path, where):
    def opened():
        return SyncClient(place) if where == "server" else package.open(place)

    place = distlog.address if where == "server" else str(tmp_path)
    with opened() as log:
        log.create_topic(distlog.topic, exist_ok=True)
        for value in (b"bad", b"a", b"b"):
            log.produce(distlog.topic, value)
    program = CRASHING.format(crash="os._exit(9)", options="")
    ran = []
    for _ in range(5):
        command = [sys.executable, "-c", program, place, distlog.topic]
        ended = subprocess.run(command, capture_output=True, timeout=TEST_TIMEOUT_S, check=False)
        ran += ended.stdout.split()
        if ended.returncode == 0:
            break
    assert (ended.returncode, set(ran)) == (0, {b"bad", b"a", b"b"})
    with opened() as log:
        letters = log.consume(f"{distlog.topic}.dead", end="latest")
        assert [each.value for each in letters] == [b"bad"]


def test_process_exits_if_its_main_thread_cannot_be_interrupted(distlog):
    with SyncClient(distlog.address) as log:
        log.produce(distlog.topic, b"bad")
    short_timeouts = "import distlog.client.queues.slots as h; h.HANG_S = h.EXIT_S = 0.5\n"
    hanging = "signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()); time.sleep(99)"
    program = short_timeouts + CRASHING.format(crash=hanging, options="time_limit_s=0.1")
    command = [sys.executable, "-c", program, distlog.address, distlog.topic]
    ended = subprocess.run(command, capture_output=True, timeout=TEST_TIMEOUT_S, check=False)
    assert (ended.returncode, b"its handlers hang" in ended.stderr) == (1, True)


ORPHANING = """
import asyncio, concurrent.futures, sys, threading, distlog
from distlog.client.queues import slots

async def main(address, topic):
    asyncio.get_running_loop().set_default_executor(concurrent.futures.ThreadPoolExecutor(1))
    async with distlog.Client(address) as log:
        jobs = log.queue(topic, group=topic, time_limit_s=0.1)
        await jobs.run(lambda job: asyncio.to_thread(threading.Event().wait))

slots.HANG_S = slots.EXIT_S = 0.5
asyncio.run(main(*sys.argv[1:]))
"""


def test_process_exits_if_orphans_keep_it_from_ending(log, distlog):
    command = [sys.executable, "-c", ORPHANING, distlog.address, distlog.topic]
    ended = subprocess.run(command, capture_output=True, timeout=TEST_TIMEOUT_S, check=False)
    assert (ended.returncode, b"its handlers hang" in ended.stderr) == (1, True)


def settings_of(**options):
    return WorkerSettings.of("t", "g", options, timeout_s=1, outage_timeout_s=1, is_embedded=False)


@pytest.mark.parametrize(("attempt", "low_s", "high_s"), [(1, 1, 1.25), (3, 4, 5), (99, 480, 600)])
def test_retries_have_jitter(attempt, low_s, high_s):
    delays_s = {settings_of().delay_s(attempt) for _ in range(20)}
    assert len(delays_s) == 20
    assert low_s <= min(delays_s) < max(delays_s) <= high_s


def test_durations_take_a_timedelta():
    minute = timedelta(minutes=1)
    settings = settings_of(retry_delay_s=minute, lock_s=minute, time_limit_s=minute, retry_jitter=0)
    assert (settings.delay_s(2), settings.lock_s, settings.time_limit_s) == (120, 60, 60)


def test_times_take_a_datetime(log, distlog):
    topic = distlog.topic
    past = datetime(2020, 1, 1, tzinfo=UTC)
    log.produce(topic, b"", deliver_at_ms=past, timestamp_ms=past)
    log.produce(topic, b"", deliver_at_ms=past.astimezone().replace(tzinfo=None))
    before_ms = time.time() * 1000
    log.produce(topic, b"", delay_s=timedelta(hours=1))
    records = list(log.consume(topic, end="latest"))[1:]
    due_ms = [int(dict(each.headers)["distlog-deliver-at"]) for each in records]
    assert [records[0].timestamp_ms, *due_ms[:2]] == [1_577_836_800_000] * 3
    assert 0 <= due_ms[2] - before_ms - 3_600_000 < 1000 * TEST_TIMEOUT_S
    with log.queue(topic, group=topic) as jobs:
        next(jobs).retry(timedelta(hours=1)).wait()
    assert log.reset_queue(topic, timestamp_ms=past)[0].new_offset == 0


def test_failed_session_hands_out_no_job_before_its_loop_runs():
    settings = WorkerSettings.of(
        "jobs", "mail", {}, timeout_s=1.0, outage_timeout_s=1.0, is_embedded=False
    )
    session = QueueSession(None, settings, "worker", lambda: None, UnacknowledgedRecords())
    session._flow.ready.append(Job(session.program, "jobs", 0, 1, log_pb2.Job(offset=0)))
    session.program.fail(WorkerStuck("mail", "a job"))
    assert session.program.take() is None
