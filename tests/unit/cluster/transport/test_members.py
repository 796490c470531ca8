"""Peers that join, leave and move at run time, and two processes with one identity."""

import pytest

from tests.support.peer_nodes import PORT, PeerNode, World, simulate
from tests.support.running import run_by


@run_by(simulate)
async def test_new_peer_is_dialled_at_once(world: World) -> None:
    first = await world.started("n1", "n1 n2")
    second = await world.started("n2", "n2")
    second.expected["n1"] = ""
    third = await world.started("n3", "n3")
    third.expected["n1"] = first.expected["n3"] = ""
    await world.connected("n1", "n2")
    began_at = world.loop.time()
    first.peers.locate("n3", ("n3", PORT))
    await world.connected("n1", "n3")
    assert world.loop.time() - began_at < 0.1
    assert first.peers.directory_of("n3") == "directory-of-n3"


@run_by(simulate)
async def test_moved_peer_is_dialled_at_new_address(world: World) -> None:
    first = await world.started("n1", "n1 n2", at={"n2": "nowhere"})
    second = await world.started("n2", "n2")
    second.expected["n1"] = ""
    await world.loop.pass_time(5)
    assert not first.owner.connected
    first.peers.locate("n2", ("n2", PORT))
    await world.connected("n1", "n2")
    opened = first.peers.counters["connections_opened"]
    first.peers.locate("n2", ("n2", PORT))
    first.peers.locate("n2", ("elsewhere", PORT))
    await world.loop.pass_time(5)
    assert first.peers.counters["connections_opened"] == opened, "what is connected stays"


@run_by(simulate)
async def test_forgotten_peer_is_not_dialled(world: World) -> None:
    first = await world.started("n1", "n1 n2", at={"n2": "nowhere"})
    await world.loop.pass_time(2)
    first.peers.forget("n2")
    failed = first.peers.counters["dials_failed"]
    await world.loop.pass_time(10)
    assert first.peers.counters["dials_failed"] <= failed + 1
    first.peers.forget("n2")
    first.peers.forget("n9")


@run_by(simulate)
async def test_waiting_node_gets_new_hello_at_once(world: World) -> None:
    member = await world.started("n1")
    waiting = await world.started("n2", cluster_id="")
    await world.loop.pass_time(3)
    assert not waiting.owner.connected
    heard = len(waiting.owner.hellos)
    member.become(members={"n2": "directory-of-n2"})
    began_at = world.loop.time()
    member.peers.greet_again("n2")
    await world.loop.until(lambda: len(waiting.owner.hellos) > heard)
    assert waiting.owner.hellos[-1].members == {"n2": "directory-of-n2"}
    assert world.loop.time() - began_at < 0.1


@run_by(simulate)
async def test_open_connection_is_not_greeted_again(world: World) -> None:
    first = await world.started("n1")
    await world.started("n2")
    await world.connected("n1", "n2")
    first.peers.greet_again("n2")
    first.peers.greet_again("n9")
    await world.loop.pass_time(2)
    assert first.owner.changes == [("connected", "n2")]


async def second_process(world: World) -> PeerNode:
    """Start n2's data directory on another machine."""
    return await world.started("n2b", node_id="n2", directory_id="directory-of-n2")


@run_by(simulate)
async def test_copy_of_connected_member_stays_refused(
    world: World, *, caplog: pytest.LogCaptureFixture
) -> None:
    member = await world.started("n1")
    original = await world.started("n2")
    await world.connected("n1", "n2")
    copy = await second_process(world)
    await world.loop.pass_time(0.1)
    assert member.owner.changes == [("connected", "n2")]
    await original.peers.stop()
    await world.loop.pass_time(20)
    await world.started("n2")
    await world.connected("n1", "n2")
    assert not copy.owner.changes
    assert {hello.peer_address for hello in member.owner.hellos} == {f"n2:{PORT}"}
    told = {each.levelname for each in caplog.records if "came first" in each.getMessage()}
    assert told == {"WARNING", "ERROR"}, "both ends say why"


@pytest.mark.parametrize("dials", [True, False])
def test_copy_stays_out_after_peer_restarts(*, dials: bool) -> None:
    """The restarted peer has forgotten the copy, and meets it before the original."""

    async def main(world: World) -> None:
        member = await world.started("n1")
        await world.started("n2")
        await world.connected("n1", "n2")
        copy = await second_process(world)
        await world.loop.pass_time(5)
        await member.peers.stop()
        world.network.pause("n2")
        restarted = await world.started("n1")
        if dials:
            restarted.peers.locate("n2", ("n2b", PORT))
        await world.loop.pass_time(5)
        world.network.resume("n2")
        await world.connected("n1", "n2")
        assert not copy.owner.changes

    simulate(main)


@run_by(simulate)
async def test_only_the_copy_withdraws_if_peers_disagree(world: World) -> None:
    """A restarted peer admits the copy, and refuses the original."""
    member = await world.started("n1")
    original = await world.started("n2")
    await world.started("n3")
    await world.connected("n1", "n2")
    await world.connected("n2", "n3")
    await member.peers.stop()
    world.network.pause("n2")
    world.network.pause("n3")
    await world.started("n1")
    copy = await second_process(world)
    await world.loop.until(lambda: "n1" in copy.owner.connected)
    world.network.resume("n2")
    await world.loop.pass_time(3)
    world.network.resume("n3")
    await world.loop.pass_time(10)
    assert "n3" in original.owner.connected
    assert copy.owner.changes == [("connected", "n1"), ("disconnected", "n1")]


@pytest.mark.seeds(20)
def test_successor_of_vanished_machine_is_admitted(seed: int) -> None:
    """The last frame of the old process arrives after the greeting of the new one."""

    async def main(world: World) -> None:
        member = await world.started("n1")
        original = await world.started("n2")
        await world.connected("n1", "n2")
        await world.loop.pass_time(3 * world.random.random())
        world.network.set_delay("n2", "n1", 0.5, 0.5)
        original.send("n1", b"late")
        await world.loop.pass_time(0.01)
        world.network.host_down("n2")
        world.nodes.pop("n2").peers.abandon()
        successor = await second_process(world)
        await world.loop.pass_time(10)
        assert member.owner.payloads("n2") == [b"late"]
        assert "n1" in successor.owner.connected

    simulate(main, seed)


@run_by(simulate)
async def test_rebooted_machine_is_admitted_at_once(
    world: World, *, caplog: pytest.LogCaptureFixture
) -> None:
    await world.started("n1")
    original = await world.started("n2")
    await world.loop.pass_time(2)
    world.network.host_down("n2")
    original.peers.abandon()
    world.network.host_up("n2")
    successor = await world.started("n2")
    await world.loop.pass_time(0.1)
    assert "n1" in successor.owner.connected
    assert "still connected" not in caplog.text


def test_superseded_process_is_refused(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main(world: World) -> None:
        member = await world.started("n1")
        original = await world.started("n2")
        await world.connected("n1", "n2")
        world.network.pause("n2")
        copy = await second_process(world)
        await world.loop.until(lambda: "n1" in copy.owner.connected)
        world.network.resume("n2")
        await world.loop.pass_time(10)
        assert "n1" in copy.owner.connected, "the later one stays"
        assert "n1" not in original.owner.connected
        assert member.owner.changes.count(("connected", "n2")) == 2, "and nobody is let in in turns"
        await copy.peers.stop()
        del world.nodes["n2b"]
        await world.loop.pass_time(10)
        assert "n1" not in original.owner.connected, "only a new process may come now"

    simulate(main)
    told = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert any("one of the two directories is a copy" in each for each in told)


@run_by(simulate)
async def test_restarted_process_is_always_accepted(world: World) -> None:
    member = await world.started("n1")
    for count in range(1, 25):
        again = await world.started("n2")
        await world.connected("n1", "n2")
        assert member.owner.changes.count(("connected", "n2")) == count
        await again.peers.stop()
        await world.loop.until(lambda: not member.owner.connected)
