"""Non-urgent frames wake no node, arrive in time, and delay no other frame."""

from distlog.cluster.transport.limits import Channel, PeerLimits
from tests.support.peer_nodes import World, simulate
from tests.support.running import run_by

MIB = 1 << 20


@run_by(simulate)
async def test_deferred_frame_goes_with_next_or_on_timer(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    assert first.peers.send_later("n2", Channel.GOSSIP, 0, b"when you can")
    await world.loop.pass_time(0.1)
    assert second.owner.payloads("n1") == []
    assert first.send("n2", b"now")
    await world.loop.until(lambda: second.owner.payloads("n1") == [b"when you can", b"now"])
    assert first.peers.send_later("n2", Channel.GOSSIP, 0, b"alone")
    queued_at = world.loop.time()
    await world.loop.until(lambda: second.owner.payloads("n1")[-1] == b"alone")
    assert world.loop.time() - queued_at <= PeerLimits().silence_max_s / 4 + 0.1
    assert not first.peers.send_later("n3", Channel.GOSSIP, 0, b"to nobody")


@run_by(simulate)
async def test_deferred_frame_blocks_no_other(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    assert first.peers.send_later("n2", Channel.GOSSIP, 0, b"small")
    assert first.send("n2", b"x" * (32 * MIB)), "as it would be with an empty queue"
    await world.loop.until(lambda: len(second.owner.payloads("n1")) == 2)
