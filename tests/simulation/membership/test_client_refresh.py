"""How often the Python client refreshes its list of nodes, on virtual time."""

import asyncio
from itertools import pairwise

from distlog.client.transport.member_name import MemberName
from distlog.client.transport.routing import POLL_INTERVAL_MAX_S, Routing
from tests.simulation.member_changes import GROWING, join
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated, wait_for_leader


@run_by(simulated, ("n1",))
async def test_idle_client_refreshes_with_backoff(cluster, *, monkeypatch):
    asked_at = []
    get_servers = Routing._get_servers

    def watched(*arguments, **options):
        asked_at.append(asyncio.get_running_loop().time())
        return get_servers(*arguments, **options)

    await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.produce(b"a")
        monkeypatch.setattr(Routing, "_get_servers", watched)
        await asyncio.sleep(3 * POLL_INTERVAL_MAX_S)
        pauses_s = [round(later - earlier, 1) for earlier, later in pairwise(asked_at)]
        assert pauses_s == [0.8, 1.6, 3.2, 6.4, 12.8, 25.6, POLL_INTERVAL_MAX_S]

        await client.produce(b"b")
        asked_at.clear()
        await asyncio.sleep(1)
        assert asked_at


@run_by(simulated, **GROWING)
async def test_active_client_learns_new_node_in_a_second(cluster):
    await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        await client.produce(b"a")
        new = await join(cluster, "n2")
        async with asyncio.timeout(1):
            while MemberName(new.address) not in client._routing._announced:
                await client.produce(b"in use")
                await asyncio.sleep(0.1)
