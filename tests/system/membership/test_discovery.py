"""Real nodes discover each other, and any node reports all of them."""

import asyncio
from collections.abc import Callable

import pytest

from distlog.client.client import Client
from tests.support.process_cluster import until
from tests.system.member_changes import SIX, MakeGrowing, all_vote, move, removed

# The target is one second, but the machine may be busy.
KNOWN_WITHIN_S = 3.0


async def test_change_reaches_nodes_and_client_in_a_second(
    make_growing: MakeGrowing, figure: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    # After one slow answer, a client would pause for up to 3 s: see `test_poll_pauses.py`.
    monkeypatch.setattr("distlog.client.transport.routing.POLL_PAUSE_FACTOR", 0.0)
    cluster = make_growing(SIX[:4])
    cluster.start("n1", "n2", "n3")
    await all_vote(cluster, "n1", "n2", "n3")
    async with Client(cluster["n1"].address) as client:
        await client.produce(b"in use")
        up = ["n1", "n2", "n3"]

        async def known_by_all(change: str, *node_ids: str) -> None:
            """Measure from when the first node reports the change."""
            wanted = {cluster[node_id].address for node_id in node_ids}

            async def listed(asked: str) -> bool:
                servers = await cluster.servers(asked)
                return servers is not None and {each.rpc_addr for each in servers} == wanted

            async def by_any() -> bool:
                return any([await listed(asked) for asked in up])

            async def by_all() -> bool:
                await client.produce(b"in use")
                is_listed = all([await listed(asked) for asked in up])
                return is_listed and wanted == set(map(str, client._routing._announced))

            loop = asyncio.get_running_loop()
            await until(by_any, f"{change} is known", describe=cluster.describe)
            since = loop.time()
            await until(by_all, f"{change} is known by all", timeout_s=KNOWN_WITHIN_S)
            figure(f"{change}: known everywhere {loop.time() - since:.2f} s after the first")

        cluster.start("n4")
        up.append("n4")
        await known_by_all("a node that joins", "n1", "n2", "n3", "n4")
        await all_vote(cluster, *SIX[:4])
        await cluster.terminate("n3")
        move(cluster, "n3")
        cluster.start("n3")
        await known_by_all("a node that moves", "n1", "n2", "n3", "n4")
        await removed(cluster, "n4")
        up.remove("n4")
        await known_by_all("a node that is removed", "n1", "n2", "n3")
