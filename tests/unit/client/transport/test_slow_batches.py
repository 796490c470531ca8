"""Behind a proxy, a reader waits for slow batches, and still leaves a frozen node quickly."""

import asyncio
import math

import pytest

from distlog.client.transport import streams
from distlog.client.transport.lines import LATE_MAX_S
from distlog.client.transport.timeouts import BatchGrace, SilenceTimeout
from tests.support.running import run_by
from tests.support.virtual_loop import VirtualLoop

HEARTBEAT = (4, BatchGrace.note_heartbeat)
FREEZE = (2 * LATE_MAX_S, BatchGrace.note_heartbeat)


def on_virtual_time(story):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(story())


def batch(duration_s):
    return duration_s, BatchGrace.note_batch


async def silence_s(grace, *messages):
    """Run a stream.  Return after which silence the reader cuts it; infinite if it does not."""
    now = asyncio.get_running_loop().time
    cut = asyncio.Event()
    timeout = SilenceTimeout(
        streams.HEARTBEAT_TIMEOUT_S, explains_delay=lambda *_: grace.explains_delay(), cut=cut.set
    )
    grace.begin_stream()
    grace.note_heartbeat()
    for duration_s, arrive in messages:
        began_at = now()
        timeout.begin_wait()
        try:
            await asyncio.wait_for(cut.wait(), duration_s)
        except TimeoutError:
            arrive(grace)
        else:
            grace.note_timeout()
            return round(now() - began_at)
    timeout.stop()
    return math.inf


@pytest.fixture
def grace():
    return BatchGrace(streams.HEARTBEAT_TIMEOUT_S)


@run_by(on_virtual_time)
async def test_wait_doubles_up_to_a_limit(*, grace):
    waits_s = [await silence_s(grace, FREEZE) for _ in range(11)]
    assert waits_s[:3] == [8, 16, 32]
    assert waits_s[-2:] == [LATE_MAX_S, LATE_MAX_S]


@pytest.mark.parametrize("quota_wait", [[], [HEARTBEAT] * 3])
@run_by(on_virtual_time)
async def test_slow_batches_arrive(*, grace, quota_wait):
    messages = [*quota_wait, batch(19), (0.1, BatchGrace.note_heartbeat), batch(19)]
    waits_s = [await silence_s(grace, *messages) for _ in range(3)]
    assert waits_s[-1] == math.inf


@pytest.mark.parametrize("before", [[HEARTBEAT] * 9, [batch(19), HEARTBEAT, HEARTBEAT]])
@run_by(on_virtual_time)
async def test_timely_heartbeats_end_the_grace(*, grace, before):
    for _ in range(2):
        await silence_s(grace, FREEZE)
    assert await silence_s(grace, *before, FREEZE) == 8
    assert await silence_s(grace, FREEZE) == 16


@run_by(on_virtual_time)
async def test_nodes_that_freeze_in_turn_earn_no_grace(*, grace):
    waits_s = [await silence_s(grace, batch(0.1), FREEZE) for _ in range(4)]
    assert waits_s == [8, 8, 8, 8]


@run_by(on_virtual_time)
async def test_quick_batch_after_a_slow_one_keeps_the_grace(*, grace):
    for _ in range(2):
        await silence_s(grace, batch(19))
    assert await silence_s(grace, batch(19), batch(0.1), batch(19)) == math.inf


@run_by(on_virtual_time)
async def test_only_a_stream_that_is_slow_at_once_ends_runs(*, grace):
    await silence_s(grace, HEARTBEAT, FREEZE)
    assert grace.allows_runs
    await silence_s(grace, FREEZE)
    assert not grace.allows_runs
    await silence_s(grace, batch(1), (3, BatchGrace.note_heartbeat))
    assert grace.allows_runs
