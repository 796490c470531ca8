"""A client in use refreshes its list of nodes within a second, and less often at a busy node."""

import asyncio

import pytest

from distlog.client.transport.routing import PollPauses
from tests.support.steady_cluster import on_virtual_time


@pytest.mark.parametrize(("poll_s", "pause_s"), [(0.01, 0.8), (0.1, 2), (0.15, 3), (2, 3)])
def test_pause_grows_with_the_last_poll(poll_s, pause_s):
    async def pause():
        use = asyncio.Event()
        use.set()
        pauses = PollPauses(use)
        pauses.poll_s = poll_s
        now = asyncio.get_running_loop().time
        began_at = now()
        await pauses.wait()
        return now() - began_at

    assert on_virtual_time(pause) == pytest.approx(pause_s)
