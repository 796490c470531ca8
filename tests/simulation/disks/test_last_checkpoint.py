"""An orderly stop waits for its checkpoint while the disk advances, up to a deadline."""

import asyncio

import pytest

from distlog.node.serve import run_while_advancing
from tests.support.virtual_loop import VirtualLoop


@pytest.mark.parametrize(
    ("steps_s", "end_s", "cause"),
    [
        ([1.5] * 10, 15, ""),
        ([1.5, 60], 3.5, "the disk has finished no sync for 2 s"),
        ([1.5] * 30, 24, "it was not complete 24 s after the request to stop"),
    ],
)
def test_last_checkpoint_goes_on_while_it_advances(steps_s, end_s, cause):
    finished = []

    async def checkpoint():
        for step_s in steps_s:
            await asyncio.sleep(step_s)
            finished.append(step_s)

    async def stop():
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        found = await run_while_advancing(checkpoint(), lambda: len(finished), began_at + 24)
        return found, loop.time() - began_at

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        assert runner.run(stop()) == (cause, pytest.approx(end_s, abs=0.25))
