"""/livez and /readyz in every state: one test for each row in the manual's table."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from distlog.cluster.reads.status import STATES, CopyStatus
from distlog.errors import DiskFailed, NoLeader
from distlog.records.block import Block
from distlog.storage.segment_files import SegmentLimits
from tests.support.partitions import DEFAULT
from tests.support.paths import ROOT
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.unit.node.monitoring.nodes import Monitored, monitored

PAGE = ROOT / "docs" / "operate" / "monitoring.md"
ALIVE = (200, "alive")
MIB = 1 << 20


def leader_of(nodes: dict[str, Monitored]) -> Monitored:
    (leader,) = [node for node in nodes.values() if node.machine.log.is_leader]
    return leader


def others(nodes: dict[str, Monitored], one: Monitored) -> list[Monitored]:
    return [node for node in nodes.values() if node is not one]


async def leading(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    assert leader_of(nodes).readyz() == (200, "ready: leading")
    assert leader_of(nodes).livez() == ALIVE


async def following(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    for node in others(nodes, leader_of(nodes)):
        await cluster.loop.until(lambda node=node: node.readyz()[0] == 200)  # type: ignore[misc]
        assert node.readyz() == (200, "ready: following")
        assert node.livez() == ALIVE


async def full_disk(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    (node, *_) = others(nodes, leader_of(nodes))
    await cluster.loop.until(lambda: node.readyz()[0] == 200)
    node.machine.disk.capacity = node.machine.disk.used
    node.machine.node.reserve.give_up(1)
    assert node.readyz() == (200, "ready: following: it takes no writes: its disk is full")
    assert node.livez() == ALIVE
    assert node.value("distlog_storage_full") == 1
    node.machine.disk.capacity = None
    await cluster.loop.until(lambda: node.readyz() == (200, "ready: following"))


async def slow_sync(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    await following(cluster, nodes)
    # A follower that still syncs a committed entry would be left behind.
    journals = [node.machine.replica.journal for node in nodes.values()]
    last_index = max(journal.last_index for journal in journals)
    await cluster.loop.until(lambda: all(each.durable_index == last_index for each in journals))
    for node in nodes.values():
        node.machine.steady_delay_s = 8.0
    appended = leader_of(nodes).machine.log.writes.propose_append(
        DEFAULT, Block.from_records([b"a"])
    )
    await cluster.loop.pass_time(6.5)
    for node in nodes.values():
        node.machine.steady_delay_s = 0.001
        status, words = node.readyz()
        assert status == 200
        assert words.endswith(": a sync of its journal has waited for 6 s")
    await appended


async def left_behind(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    leader = leader_of(nodes)
    (node, *_) = others(nodes, leader)
    await cluster.loop.until(lambda: node.readyz()[0] == 200)
    node.machine.steady_delay_s = 8.0
    await leader.machine.log.writes.propose_append(DEFAULT, Block.from_records([b"a"]))
    await cluster.loop.pass_time(6.5)
    node.machine.steady_delay_s = 0.001
    problem = "a sync of its journal has waited for 6 s, and the others commit without it"
    assert node.readyz() == (503, f"not ready: recovering: {problem}")
    assert node.livez() == ALIVE
    assert 6 < node.value("distlog_sync_wait_seconds", disk="journal") < 6.5
    await cluster.loop.until(lambda: node.readyz() == (200, "ready: following"))


async def forming(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    first, *missing = cluster.machines
    await cluster[first].start()
    node = Monitored(cluster, first)
    nodes[first] = node
    waiting = f"not ready: forming: the cluster is not formed yet: waiting for {', '.join(missing)}"
    assert node.readyz() == (503, waiting)
    assert node.livez() == ALIVE
    cluster[first].kill()


async def leaderless(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    leader = leader_of(nodes)
    for survivor in (leader, others(nodes, leader)[0]):
        gone = others(nodes, survivor)
        cluster.network.partition([survivor.name], [each.name for each in gone])
        await cluster.loop.until(lambda survivor=survivor: survivor.readyz()[0] == 503)
        # An isolated leader lasts two election timeouts, and so does a silent connection.
        _, words = survivor.readyz()
        assert words.startswith("not ready: leaderless: ")
        assert survivor.livez() == ALIVE
        await cluster.loop.until(lambda survivor=survivor: "no majority" in survivor.readyz()[1])
        names = ", ".join(sorted(each.name for each in gone))
        assert f"1 of 3 voters are reachable, 2 are needed; start {names}" in survivor.readyz()[1]
        cluster.network.heal()
        await cluster.loop.until(lambda: all(node.readyz()[0] == 200 for node in nodes.values()))


async def recovering(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    (away, *_) = others(nodes, leader_of(nodes))
    await cluster.loop.until(lambda: away.readyz()[0] == 200)
    leader = leader_of(nodes)
    await away.machine.stop()
    for _ in range(40):
        await leader.machine.log.writes.propose_append(DEFAULT, Block.from_records([b"x" * MIB]))
    await away.machine.start()
    again = Monitored(cluster, away.name)
    nodes[away.name] = again
    assert again.readyz()[0] == 503
    await cluster.loop.until(lambda: "recovering" in again.readyz()[1])
    _, words = again.readyz()
    found = re.fullmatch(r"not ready: recovering: (\d+) of (\d+) entries are applied", words)
    assert found is not None, words
    assert int(found[1]) < int(found[2])
    assert int(found[2]) == again.value("distlog_recovery_target_index")
    assert again.livez() == ALIVE
    await cluster.loop.until(lambda: again.readyz() == (200, "ready: following"))
    assert again.machine.replica.raft.last_applied >= int(found[2])


async def copying(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    (node, *_) = others(nodes, leader_of(nodes))
    copy = CopyStatus("n9", 70, 8 * MIB, 2 * MIB, MIB, "")
    node.machine.node.files.status = lambda: {"copy": copy}
    assert node.readyz() == (503, "not ready: copying: 2.0 of 8.0 MiB are copied from n9")
    # The moment between the two states.
    node.machine.log.detach("this node replaces its state by a copied checkpoint")
    assert node.readyz() == (
        503,
        "not ready: copying: this node replaces its state by a copied checkpoint",
    )
    assert node.livez() == ALIVE


async def starting(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    (node, *_) = others(nodes, leader_of(nodes))
    limits = SegmentLimits(store_size_max=4096, row_count_max=16)
    for name in ("one", "two"):
        await leader_of(nodes).machine.log.admin.create_topic(name, limits)
    await cluster.loop.until(lambda: node.value("distlog_topics") == 3)
    await cluster.loop.until(lambda: node.readyz()[0] == 200)
    await node.machine.stop()
    # Its disk takes its time.
    node.machine.steady_delay_s = 3.0
    begun = asyncio.ensure_future(node.machine.start())
    await cluster.loop.pass_time(1.0)
    assert not begun.done()
    again = Monitored(cluster, node.name)
    nodes[node.name] = again
    assert again.readyz() == (503, "not ready: starting: the node opens its files")
    assert again.livez() == ALIVE
    with pytest.raises(NoLeader, match="the node opens its files"):
        await again.machine.log.reads.read(DEFAULT, 0, size_max=1)
    shown = []
    tell = again.machine.node._report_opening

    def noted(words: str) -> None:
        tell(words)
        shown.append(again.readyz()[1])

    again.machine.node._report_opening = noted  # type: ignore[method-assign]
    await begun
    progress = [f"not ready: starting: {number} of 3 partitions are opened" for number in range(3)]
    assert [each for each in shown if "partitions" in each] == progress
    assert "starting" not in again.readyz()[1]
    again.machine.steady_delay_s = 0.001
    await cluster.loop.until(lambda: again.readyz()[0] == 200)


async def removed(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    (node, *_) = others(nodes, leader_of(nodes))
    # This is the view of a removed node that has received its removal entry.
    group = node.machine.replica
    before = group.configuration
    identity = (node.name, before.directory_of(node.name))
    voters = {name: each for name, each in before.voters.items() if name != node.name}
    without = replace(before, voters=voters, removed=(*before.removed, identity))
    group.raft.configuration = without
    assert node.readyz() == (
        503,
        "not ready: removed: this node is no longer a member of its cluster",
    )
    assert node.value("distlog_raft_is_voter") == 0
    assert node.livez() == ALIVE


async def stopping(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    node = leader_of(nodes)
    node.machine.log.refuse_new()
    assert node.readyz() == (503, "not ready: stopping: this node stops")
    assert node.livez() == ALIVE


async def failed(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
    node = leader_of(nodes)
    node.machine.node.fail(DiskFailed(path="p", operation="sync", problem="an I/O error"))
    for status, words in (node.livez(), node.readyz()):
        assert status == 503
        assert "this node stops because of an error" in words
        assert "an I/O error" in words
    node.machine.kill()


ROWS: dict[str, Callable[[SimulatedCluster, dict[str, Monitored]], Awaitable[None]]] = {
    "leading": leading,
    "following": following,
    "leading or following, with a full disk": full_disk,
    "leading or following, with a slow sync": slow_sync,
    "starting": starting,
    "forming": forming,
    "recovering": recovering,
    "copying": copying,
    "leaderless": leaderless,
    "removed": removed,
    "stopping": stopping,
    "failed": failed,
}


def test_node_is_unready_while_the_others_commit_without_it() -> None:
    monitored(left_behind)


def table() -> dict[str, tuple[str, ...]]:
    """Return each state's documented responses: two HTTP codes, and three gRPC yes-or-nos."""
    lines = PAGE.read_text("utf-8").partition("| state |")[2].partition("\n\n")[0].splitlines()
    rows = [[cell.strip() for cell in line.strip("| ").split("|")] for line in lines[2:]]
    return {state: tuple(row[1:6]) for row in rows for state in row[0].split("; ")}


@pytest.mark.sampled
@pytest.mark.parametrize("row", ROWS)
@pytest.mark.slow
def test_health_matches_docs_in_every_state(row: str) -> None:
    """Compare the answers of the probes in one state with that state's row in the manual."""
    observed: set[Monitored] = set()

    async def scenario(cluster: SimulatedCluster, nodes: dict[str, Monitored]) -> None:
        observed.update(nodes.values())
        await ROWS[row](cluster, nodes)
        # A scenario puts each node that it starts into `nodes`.
        observed.update(nodes.values())

    monitored(scenario, formed=row != "forming")
    answers: set[tuple[str, ...]] = set()
    for node in observed:
        for state in row.partition(", with")[0].split(" or "):
            answers |= node.seen.get(state, set())
    if row == "failed":
        # The node keeps its previous state, and its process ends at once.
        answers = set().union(*(each for node in observed for each in node.seen.values()))
        assert {each[:2] for each in answers} == {table()[row][:2]}
    elif ", with" in row:
        # A leader keeps leading for a moment.
        assert {each[:4] for each in answers} == {table()[row][:4]}
    else:
        assert answers == {table()[row]}


def test_each_state_has_a_row_and_a_test() -> None:
    assert list(table()) == list(ROWS)
    assert set(STATES) <= set(table())


class NoSpares:
    """Spare file descriptors, all of them in use."""

    is_used_up = True
    held = 0
    count = 4

    def refresh(self) -> bool:
        return False


@run_by(monitored)
async def test_descriptor_shortage_is_not_a_full_disk(
    cluster: SimulatedCluster, nodes: dict[str, Monitored]
) -> None:
    (node, *_) = others(nodes, leader_of(nodes))
    await cluster.loop.until(lambda: node.readyz()[0] == 200)
    reserve: Any = node.machine.node.reserve
    reserve.spares = NoSpares()
    reserve.refresh()
    words = "it takes no writes: no file can be opened, raise its limit"
    assert node.readyz() == (200, f"ready: following: {words}")
    assert node.status()["problem"] == words
    assert node.value("distlog_storage_full") == 1
    reserve.spares = None
    reserve.refresh()
    assert node.readyz() == (200, "ready: following")


@run_by(monitored)
async def test_new_leader_reports_apply_progress(
    cluster: SimulatedCluster, nodes: dict[str, Monitored]
) -> None:
    leader = leader_of(nodes)
    assert leader.readyz() == (200, "ready: leading")
    raft = leader.machine.replica.raft
    applied = raft.last_applied
    # The leader has committed entries that it has not applied.
    raft.last_applied = 0
    raft.is_ready_leader = False
    words = f"not ready: recovering: 0 of {raft.commit_index} entries are applied"
    assert leader.readyz() == (503, words)
    raft.commit_index = 0
    assert "leaderless: it leads, and is not ready yet" in leader.readyz()[1]
    raft.last_applied = raft.commit_index = applied
    raft.is_ready_leader = True
