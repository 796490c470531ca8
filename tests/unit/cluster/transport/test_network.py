"""PeerNetwork on virtual time: each pair has one connection, which can be replaced and closed.

Frames arrive in order.
"""

from functools import partial

import pytest

from distlog.cluster.transport.handshake import Hello
from distlog.cluster.transport.limits import Channel, ChannelLimits
from distlog.errors import AddressUnavailable, PeerRefused
from tests.support.peer_nodes import PORT, PeerNode, World, limits, simulate
from tests.support.running import run_by

MIB = 1 << 20


@pytest.mark.seeds(20)
def test_crossing_dials_leave_one_connection(seed: int) -> None:
    async def main(world: World) -> None:
        for name in ("n1", "n2", "n3"):
            await world.started(name)
        await world.connected("n1", "n2", "n3")
        # SYN, SYN-ACK, two greetings, Accepted: neither node had to dial twice.
        assert world.loop.time() <= 5 * 0.05
        await world.loop.pass_time(5)
        for node in world.nodes.values():
            assert len(node.owner.changes) == 2, "nobody was disconnected on the way"
            assert node.peers.counters["connections_opened"] == 2
        assert world.network.connection_count == 3

    simulate(main, seed, delay_s=(0.0001, 0.05))


@run_by(simulate, piece_size_max=100)
async def test_frames_keep_order_channel_and_group(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    frames = [
        (Channel((i % 3) + 1), i * 1_000_003 % 2**32, b"%d" % i * (i % 50)) for i in range(500)
    ]
    for frame in frames:
        assert first.peers.send("n2", *frame)
    await world.loop.until(lambda: len(second.owner.payloads("n1")) == 500)
    assert second.owner.received["n1"] == [frames]
    assert second.peers.counters["frames_received"] == 500
    assert first.peers.counters["frames_sent"] == 500


@run_by(simulate)
async def test_sends_of_one_step_share_one_write(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    arrivals: list[float] = []
    second.owner.on_frame = lambda *_: arrivals.append(world.loop.time())
    for number in range(100):
        first.send("n2", b"%d" % number)
    await world.loop.until(lambda: len(arrivals) == 100)
    assert len(set(arrivals)) == 1


@run_by(simulate)
async def test_flush_writes_before_end_of_step(world: World) -> None:
    first = await world.started("n1")
    _ = await world.started("n2")
    await world.connected("n1", "n2")
    before = first.peers.counters["bytes_sent"]
    first.send("n2", b"x" * 84)
    assert first.peers.counters["bytes_sent"] == before
    first.peers.flush()
    assert first.peers.counters["bytes_sent"] == before + 100


@run_by(simulate)
async def test_send_reports_no_peer_without_callbacks(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    assert not first.send("n2", b"too early")
    await world.connected("n1", "n2")
    assert not first.send("n1", b"to itself")
    assert not first.send("n9", b"to nobody")

    def echo(node_id: str, payload: bytes) -> None:
        assert second.send(node_id, b"echo " + payload)

    second.owner.on_frame = echo
    first.send("n2", b"one")
    first.send("n2", b"two")
    await world.loop.until(lambda: len(first.owner.payloads("n2")) == 2)
    assert first.owner.payloads("n2") == [b"echo one", b"echo two"]
    await second.peers.stop()
    await world.loop.until(lambda: not first.owner.connected)
    assert not first.send("n2", b"too late")


def test_redial_replaces_silently_dead_connection() -> None:
    async def main(world: World) -> None:
        first = await world.started("n1")
        second = await world.started("n2")
        await world.connected("n1", "n2")
        await world.loop.pass_time(2)
        world.network.host_down("n2")
        second.peers.abandon()
        await world.loop.pass_time(1)
        assert first.owner.connected == {"n2"}, "nobody told n1"
        world.network.host_up("n2")
        back = await world.started("n2")
        started_at = world.loop.time()
        await world.loop.until(lambda: back.owner.connected == {"n1"})
        await world.connected("n1", "n2")
        assert world.loop.time() - started_at < 0.05
        assert first.owner.changes == [
            ("connected", "n2"),
            ("disconnected", "n2"),
            ("connected", "n2"),
        ]
        first.send("n2", b"to the new one")
        await world.loop.until(lambda: back.owner.payloads("n1") == [b"to the new one"])
        assert not second.owner.payloads("n1")

    for seed in range(5):
        simulate(main, seed)


@pytest.mark.parametrize("loser", ["n1", "n2"])
def test_half_open_connection_is_replaced_at_once(loser: str) -> None:
    keeper = "n2" if loser == "n1" else "n1"

    async def main(world: World) -> None:
        await world.started("n1")
        await world.started("n2")
        await world.connected("n1", "n2")
        await world.loop.pass_time(2)
        world.nodes[keeper].send(loser, b"lost" * 100_000)
        world.network.break_connections("n1", "n2", noticed_by=[loser], notice_s=0.0)
        broken_at = world.loop.time()
        await world.loop.until(lambda: len(world.nodes[keeper].owner.changes) == 3)
        assert world.loop.time() - broken_at < 0.1
        await world.connected("n1", "n2")
        world.nodes[keeper].send(loser, b"new")
        await world.loop.until(lambda: world.nodes[loser].owner.payloads(keeper)[-1:] == [b"new"])
        assert len(world.nodes[loser].owner.received[keeper]) == 2

    for seed in range(5):
        simulate(main, seed)


def test_old_frames_never_follow_new_ones() -> None:
    """The bytes of the old connection wait in the network while the peer connects anew."""

    async def main(world: World) -> None:
        first = await world.started("n1")
        second = await world.started("n2")
        await world.connected("n1", "n2")
        world.network.block("n2", "n1")
        second.send("n1", b"old")
        await world.loop.pass_time(0.01)
        second.peers.restart_connections()
        await world.loop.pass_time(0.1)
        world.network.unblock("n2", "n1")
        await world.loop.until(lambda: second.owner.changes[2:] == [("connected", "n1")])
        second.send("n1", b"new")
        await world.loop.until(lambda: first.owner.payloads("n2")[-1:] == [b"new"])
        await world.loop.pass_time(5)
        # Old frames arrive in the old period or not at all.
        # The new period has only its own frames.
        assert [frame[2] for frame in first.owner.received["n2"][-1]] == [b"new"]

    for seed in range(10):
        simulate(main, seed)


@run_by(simulate)
async def test_silent_connection_times_out(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    await world.loop.pass_time(60)
    assert len(first.owner.changes) == 1, "quiet connections stay"
    world.network.break_connections("n1", "n2", noticed_by=[])
    await world.loop.until(lambda: len(first.owner.changes) == 3, limit_s=10)
    await world.connected("n1", "n2")
    counters = (first.peers.counters, second.peers.counters)
    assert sum(each["connections_silent"] for each in counters) >= 1


@run_by(simulate)
async def test_short_stall_loses_nothing(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    world.network.partition(["n1"], ["n2"])
    for number in range(40):
        first.send("n2", b"%d" % number)
        await world.loop.pass_time(0.1)
    world.network.heal()
    await world.loop.until(lambda: len(second.owner.payloads("n1")) == 40)
    assert second.owner.changes == [("connected", "n1")]


@run_by(simulate)
async def test_stalled_peer_costs_only_its_queue(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    world.network.block("n1", "n2")
    chunk = b"x" * MIB
    accepted = 0
    for _ in range(100):
        accepted += first.send("n2", chunk)
        await world.loop.pass_time(0.001)
    # The queue's limit plus the kernel's buffers.
    assert accepted == 49
    assert 48 * MIB < first.peers.waiting_size("n2") <= 49 * MIB
    assert first.peers.counters["frames_turned_away"] == 51
    assert first.peers.send("n2", Channel.RAFT, 0, b"small")
    assert not first.peers.send("n2", Channel.FILES, 0, b"small"), "bulk gives way to Raft"
    assert not first.peers.send("n2", Channel.GOSSIP, 0, b"small")
    world.network.unblock("n1", "n2")
    await world.loop.until(lambda: len(second.owner.payloads("n1")) == accepted + 1)
    assert first.peers.waiting_size("n2") == 0
    assert first.send("n2", chunk)


def test_queue_is_limited_within_one_step() -> None:
    small = limits(raft=ChannelLimits(frame_size_max=1000, queue_size_max=10_000))

    async def main(world: World) -> None:
        first = await world.started("n1", limits=small)
        second = await world.started("n2")
        await world.connected("n1", "n2")
        assert sum(first.send("n2", b"x" * 984) for _ in range(20)) == 10
        await world.loop.until(lambda: len(second.owner.payloads("n1")) == 10)
        assert sum(first.send("n2", b"x" * 984) for _ in range(20)) == 10

    simulate(main)


def test_queue_sized_frame_fits_empty_queue() -> None:
    small = limits(raft=ChannelLimits(frame_size_max=32 * MIB, queue_size_max=1000))

    async def main(world: World) -> None:
        first = await world.started("n1", limits=small)
        second = await world.started("n2")
        await world.connected("n1", "n2")
        assert first.send("n2", b"x" * (32 * MIB))
        assert not first.send("n2", b"y")
        await world.loop.until(lambda: len(second.owner.payloads("n1")) == 1)

    simulate(main)


@run_by(simulate)
async def test_unreachable_address_backs_off(world: World) -> None:
    node = await world.started("n1", "n1 n2")
    await world.loop.pass_time(1)
    assert 4 <= node.peers.counters["dials_failed"] <= 9
    await world.loop.pass_time(20)
    before = node.peers.counters["dials_failed"]
    await world.loop.pass_time(20)
    assert 20 <= node.peers.counters["dials_failed"] - before <= 41
    # The starting peer dials by itself, so neither node waits for the other's backoff.
    await world.started("n2")
    await world.loop.until(lambda: node.owner.connected == {"n2"}, limit_s=0.1)


@run_by(simulate)
async def test_unanswered_dial_times_out(world: World) -> None:
    world.network.block("n1", "n2")
    await world.started("n2", "n2")
    node = await world.started("n1", "n1 n2")
    await world.loop.pass_time(10)
    assert 3 <= node.peers.counters["dials_failed"] <= 5


@run_by(simulate)
async def test_peer_that_hangs_up_is_not_hammered(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    second.owner.peer_connected = lambda node_id: second.peers.refuse(
        node_id, PeerRefused(node_id, "I am leaving")
    )
    second.owner.peer_disconnected = lambda node_id: None  # type: ignore[method-assign]
    await world.loop.pass_time(20)
    assert len(first.owner.changes) <= 2 * 40
    assert first.peers.counters["refused_by_peer"] >= 10


@run_by(simulate)
async def test_refused_peer_gets_only_refusal(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")

    def on_frame(node_id: str, payload: bytes) -> None:
        second.peers.refuse(node_id, PeerRefused(node_id, "no such group"))
        assert node_id in second.owner.connected, "told in the next step, not in this event"

    second.owner.on_frame = on_frame
    for number in range(10):
        first.send("n2", b"%d" % number)
    await world.loop.until(lambda: len(first.owner.changes) == 2)
    assert second.owner.payloads("n1") == [b"0"]
    assert second.owner.changes[-1] == ("disconnected", "n1")
    assert first.peers.counters["refused_by_peer"] == 1
    refused_at = world.loop.time()
    await world.connected("n1", "n2")
    assert 0.9 < world.loop.time() - refused_at < 1.5


@run_by(simulate)
async def test_stop_flushes_closes_and_notifies(world: World) -> None:
    first, second, third = [await world.started(name) for name in ("n1", "n2", "n3")]
    await world.connected("n1", "n2", "n3")
    for number in range(100):
        first.send("n2", b"x" * 10_000 + b"%d" % number)
    began_at = world.loop.time()
    await first.peers.stop()
    assert world.loop.time() - began_at <= 1.0
    assert not first.owner.connected
    assert not first.peers.connected_ids
    await world.loop.until(lambda: len(second.owner.payloads("n1")) == 100)
    await world.loop.pass_time(5)
    assert second.owner.connected == third.owner.connected - {"n2"} | {"n3"}
    assert world.network.connection_count == 1


@run_by(simulate)
async def test_stop_does_not_wait_for_stalled_peer(world: World) -> None:
    first = await world.started("n1")
    _ = await world.started("n2")
    await world.connected("n1", "n2")
    world.network.block("n1", "n2")
    first.send("n2", b"x" * (4 * MIB))
    began_at = world.loop.time()
    await first.peers.stop()
    assert world.loop.time() - began_at <= 1.0
    assert not first.owner.connected


@run_by(simulate)
async def test_stop_during_handshakes_leaks_nothing(world: World) -> None:
    await world.started("n2")
    for delay_s in (0.0, 0.0005, 0.001, 0.0015, 0.002, 0.003):
        node = await world.started("n1")
        await world.loop.pass_time(delay_s)
        await node.peers.stop()
        assert not node.owner.connected
    await world.loop.pass_time(1)
    assert world.network.connection_count == 0


@run_by(simulate)
async def test_abandoned_network_is_silent(world: World) -> None:
    first = await world.started("n1")
    _ = await world.started("n2")
    await world.connected("n1", "n2")
    first.peers.abandon()
    assert not first.send("n2", b"x")
    await world.loop.pass_time(5)
    assert first.owner.changes == [("connected", "n2")]
    first.owner.connected.clear()


@pytest.mark.parametrize(
    "event", ["hello_received", "peer_connected", "peer_disconnected", "frame_received"]
)
@pytest.mark.parametrize("name", ["n1", "n2"])
@run_by(simulate)
async def test_network_may_be_abandoned_in_any_event(
    world: World, *, event: str, name: str
) -> None:
    nodes = [world.node("n1"), world.node("n2")]
    node = world.nodes[name]
    abandoned_at: list[int] = []

    def abandon(*_: object) -> None:
        node.peers.abandon()
        abandoned_at.append(len(node.owner.changes))

    setattr(node.owner, event, abandon)
    for each in nodes:
        await each.peers.start()
    for _ in range(3):
        await world.loop.pass_time(0.5)
        for sender, receiver in (("n1", "n2"), ("n2", "n1")):
            world.nodes[sender].send(receiver, b"one")
            world.nodes[sender].send(receiver, b"two")
        await world.loop.pass_time(0.5)
        world.network.break_connections("n1", "n2")
    assert abandoned_at == [len(node.owner.changes)], "abandoned once, and silent from then on"
    node.owner.connected.clear()


@run_by(simulate)
async def test_address_in_use_error_gives_remedy(world: World) -> None:
    await world.started("n1")
    with pytest.raises(AddressUnavailable) as raised:
        await world.started("n1")
    assert f"n1:{PORT}" in str(raised.value)
    assert "--peer-listen" in str(raised.value)


# --- Forming a cluster ----------------------------------------------------------------------------


@run_by(simulate)
async def test_unformed_nodes_exchange_only_hellos(world: World) -> None:
    nodes = [await world.started(name, cluster_id="") for name in ("n1", "n2", "n3")]
    await world.loop.pass_time(5)
    for node in nodes:
        assert {hello.node_id for hello in node.owner.hellos} == {"n1", "n2", "n3"} - {
            node.hello.node_id
        }
        assert not node.owner.changes
        assert not node.send("n1", b"x")
    assert nodes[0].peers.hello_of("n2") == nodes[1].hello
    assert world.network.connection_count == 3


@pytest.mark.seeds(20)
def test_cluster_formed_by_hellos_connects_all(seed: int) -> None:
    """Each node forms within `hello_received`, once it has heard all nodes or one formed node."""

    def form(node: PeerNode, _: Hello) -> None:
        heard = {hello.node_id for hello in node.owner.hellos}
        formed = any(hello.cluster_id for hello in node.owner.hellos)
        if (len(heard) == 2 or formed) and not node.hello.cluster_id:
            node.become(cluster_id="c")
            node.peers.restart_connections()

    async def main(world: World) -> None:
        for name in ("n1", "n2", "n3"):
            node = world.node(name, cluster_id="")
            node.owner.on_hello = partial(form, node)
            await world.loop.pass_time(world.random.random())
            await node.peers.start()
        began_at = world.loop.time()
        await world.connected("n1", "n2", "n3")
        assert world.loop.time() - began_at < 0.5
        await world.loop.pass_time(5)
        assert world.network.connection_count == 3

    simulate(main, seed)


@run_by(simulate)
async def test_restart_repeats_handshake_with_new_hello(world: World) -> None:
    first = await world.started("n1")
    second = await world.started("n2")
    await world.connected("n1", "n2")
    first.become(client_address="elsewhere:8400")
    first.peers.restart_connections()
    await world.loop.until(lambda: len(first.owner.changes) == 3)
    await world.connected("n1", "n2")
    hello = second.peers.hello_of("n1")
    assert hello is not None
    assert hello.client_address == "elsewhere:8400"
    assert second.owner.hellos[-1] == first.hello
