"""Starts, moves and removes members of a real cluster, and waits for the result."""

from collections.abc import Callable

from tests.support.process_cluster import ProcessCluster, free_ports, until
from tests.system.commands import run
from tests.system.writers import Writers

SIX = ("n1", "n2", "n3", "n4", "n5", "n6")
MakeGrowing = Callable[..., ProcessCluster]


def come_by(cluster: ProcessCluster, node_id: str, *way: str) -> None:
    """Make a node use this way of joining from its next start on, instead of a fixed set."""
    arguments = cluster[node_id].arguments
    for flag, width in (("--peers", 2), ("--join", 2), ("--bootstrap", 1)):
        if flag in arguments:
            place = arguments.index(flag)
            del arguments[place : place + width]
    arguments += way


async def members(cluster: ProcessCluster, *, voters: bool) -> list[str]:
    async def known() -> list[str] | None:
        status = await cluster.status(await cluster.leader_of_any())
        if status is None:
            return None
        return [member.node_id for member in status.members if member.learner is not voters]

    return await until(known, "the leader names the members", describe=cluster.describe)


async def all_vote(cluster: ProcessCluster, *node_ids: str) -> None:
    """Wait until exactly these nodes are voters and there are no learners."""

    async def voting() -> bool:
        is_quiet = await members(cluster, voters=False) == []
        return is_quiet and await members(cluster, voters=True) == sorted(node_ids)

    await until(voting, f"{', '.join(node_ids)} vote", describe=cluster.describe)


async def removed(cluster: ProcessCluster, node_id: str, *flags: str) -> None:
    finished = await run("cluster", "remove", node_id, "--server", cluster.addresses, *flags)
    assert (finished.status, finished.errors) == (0, "")
    assert f"{node_id} is no longer a member".encode() in finished.output


async def same_records(cluster: ProcessCluster, writers: Writers, *node_ids: str) -> None:
    """Check that each of these nodes has every acknowledged record at its offset."""
    count = len(writers.acknowledged)
    await cluster.reach(count, *node_ids)
    for node_id in node_ids:
        records = {value: offset for offset, value in await cluster.read_long_log(node_id, count)}
        assert records == writers.acknowledged


def move(cluster: ProcessCluster, node_id: str) -> None:
    """Give a stopped node new ports."""
    node = cluster[node_id]
    node.client_port, node.peer_port = free_ports(node.host, 2)
    for flag, address in (("--listen", node.address), ("--peer-listen", node.peer_address)):
        node.arguments[node.arguments.index(flag) + 1] = address
