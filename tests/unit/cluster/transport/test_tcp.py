"""Two PeerNetworks over real TCP."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from distlog.base.runtime import SystemClock, TcpNetwork
from distlog.client import Client
from distlog.cluster.transport.connection import encode_message
from distlog.cluster.transport.handshake import Greeting, Hello, Refused
from distlog.cluster.transport.limits import PeerLimits
from distlog.errors import Unreachable
from tests.support.peer_nodes import PeerNode
from tests.support.tcp_peers import Signal, observed
from tests.unit.cluster.transport.strangers import Stranger

MIB = 1 << 20
LOOPBACK = "127.0.0.1"


def node(name: str, peers: dict[str, tuple[str, int]], expected: str, **hello: str) -> PeerNode:
    """Return a node that listens on any free port."""
    described = {"directory_id": f"directory-of-{name}", "cluster_id": "c", **hello}
    made = PeerNode(
        TcpNetwork(),
        SystemClock(),
        0,
        Hello(node_id=name, **described),  # type: ignore[arg-type]
        peers,
        listen=(LOOPBACK, 0),
        limits=PeerLimits(),
    )
    made.expected = {expected: f"directory-of-{expected}"}
    return made


async def with_two_nodes(main: Callable[[PeerNode, PeerNode, Signal], Awaitable[None]]) -> None:
    signal = Signal()
    first = node("n1", {}, "n2")
    observed(first, signal)
    await first.peers.start()
    second = node("n2", {"n1": (LOOPBACK, first.peers.listening_port)}, "n1")
    observed(second, signal)
    await second.peers.start()
    try:
        await signal.until(lambda: bool(first.owner.connected and second.owner.connected))
        await main(first, second, signal)
    finally:
        await first.peers.stop()
        await second.peers.stop()
    assert not first.owner.connected
    assert not second.owner.connected


def test_mixed_frames_arrive_in_order_both_ways() -> None:
    source = Random(1)
    large = source.randbytes(8 * MIB)
    sizes = [source.choice([0, 1, 100, 5_000, 100_000]) for _ in range(998)]
    payloads = [large[:size] + b"%d" % number for number, size in enumerate(sizes)]
    payloads.insert(300, large)
    payloads.insert(700, large[::-1])

    async def main(first: PeerNode, second: PeerNode, signal: Signal) -> None:
        async def send_all(sender: PeerNode, receiver: PeerNode) -> None:
            name = receiver.hello.node_id
            own = sender.hello.node_id
            for number, payload in enumerate(payloads):
                while not sender.send(name, payload):
                    await signal.until(lambda: sender.peers.waiting_size(name) < 8 * MIB)
                if number % 50 == 0:
                    await asyncio.sleep(0)
            await signal.until(lambda: len(receiver.owner.payloads(own)) == len(payloads))
            assert receiver.owner.payloads(own) == payloads

        await asyncio.gather(send_all(first, second), send_all(second, first))
        assert first.peers.counters["frames_received"] == 1000
        assert second.peers.waiting_size("n1") == 0

    asyncio.run(with_two_nodes(main))


def test_stopped_node_is_noticed_and_can_return() -> None:
    async def main(first: PeerNode, second: PeerNode, signal: Signal) -> None:
        port = first.peers.listening_port
        await first.peers.stop()
        await signal.until(lambda: not second.owner.connected)
        back = PeerNode(
            TcpNetwork(),
            SystemClock(),
            1,
            first.hello,
            {},
            listen=(LOOPBACK, port),
            limits=PeerLimits(),
        )
        back.expected = {"n2": ""}
        observed(back, signal)
        await back.peers.start()
        try:
            await signal.until(lambda: bool(back.owner.connected and second.owner.connected))
        finally:
            await back.peers.stop()

    asyncio.run(with_two_nodes(main))


def test_refusal_carries_its_reason() -> None:
    async def main(first: PeerNode, second: PeerNode, signal: Signal) -> None:
        wiped = node("n2", {"n1": (LOOPBACK, first.peers.listening_port)}, "n1", directory_id="new")
        knock = Stranger()
        await TcpNetwork().connect(lambda: knock, LOOPBACK, first.peers.listening_port)
        knock.transport.write(greeting_of(wiped))
        async with asyncio.timeout(5):
            await knock.closed.wait()
        (refused,) = knock.messages()
        assert isinstance(refused, Refused)
        assert "the directory of n2 is not the one known" in refused.problem
        assert second.owner.changes == [("connected", "n1")]

    asyncio.run(with_two_nodes(main))


def greeting_of(made: PeerNode) -> bytes:
    return encode_message(Greeting(1, 1, made.hello))


def test_client_on_peer_port_gets_explanation() -> None:
    async def main(first: PeerNode, _second: PeerNode, _signal: Signal) -> None:
        port = first.peers.listening_port
        async with Client(f"{LOOPBACK}:{port}", timeout_s=0.5) as client:
            with pytest.raises(
                Unreachable, match=r"this port is for the other nodes: take the one"
            ):
                await client.servers()
        for request in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03"):
            reader, writer = await asyncio.open_connection(LOOPBACK, port)
            writer.write(request)
            assert b"This port is for the other nodes." in await reader.read()
            writer.close()

    asyncio.run(with_two_nodes(main))
