"""Stopping the leader of three real nodes, or transferring its leadership, fails no writes."""

from collections.abc import Callable

from tests.support.process_cluster import ProcessCluster
from tests.system.commands import run
from tests.system.writers import Writers


async def check_log(cluster: ProcessCluster, writers: Writers) -> None:
    """Check that every node has each acknowledged record once, at its offset."""
    count = len(writers.acknowledged)
    await cluster.reach(count)
    for node in cluster.running:
        log = dict(await cluster.read_long_log(node.node_id, count))
        assert {value: offset for offset, value in log.items()} == writers.acknowledged


async def test_rolling_restart_under_load_fails_no_call(
    cluster: ProcessCluster, figure: Callable[[str], None]
) -> None:
    cluster.start()
    await cluster.leader()
    gaps = []
    left = {node.node_id for node in cluster.running}
    async with Writers(cluster) as writers:
        await writers.more()
        while left:
            leader = await cluster.leader()
            # Always restart the current leader next, if it has not been restarted yet.
            node_id = leader if leader in left else min(left)
            left.remove(node_id)
            writers.gap_s = 0.0
            assert await cluster[node_id].terminate(timeout_s=5.0) == 0
            await writers.more()
            gaps.append(writers.gap_s)
            assert ("leadership handed over" in cluster[node_id].says()) == (node_id == leader)
            cluster.start(node_id)
            await cluster.all_answer()
        await writers.finish()
        await check_log(cluster, writers)
    listed = ", ".join(f"{1000 * gap:.0f}" for gap in gaps)
    figure(f"stop of each node in turn under load: {listed} ms without an acknowledgement")


async def test_leader_transfer_under_load_fails_no_call(
    cluster: ProcessCluster, figure: Callable[[str], None]
) -> None:
    cluster.start()
    await cluster.leader()
    async with Writers(cluster) as writers:
        await writers.more()
        writers.gap_s = 0.0
        for _ in range(3):
            target = (await cluster.followers())[0]
            arguments = ("--server", cluster.addresses, "--to", target)
            result = await run("cluster", "transfer-leadership", *arguments)
            assert result.output == f"{target} leads now\n".encode()
            assert await cluster.leader() == target
            await writers.more()
        await writers.finish()
        await check_log(cluster, writers)
    figure(f"hand-over by command: {1000 * writers.gap_s:.0f} ms without an acknowledgement")
