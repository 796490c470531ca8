"""Hostile clients at real nodes: each costs bounded memory, and the next good client is served.

Memory means the memory of the node's process, as the kernel counts it.
Each bound is a few times the measured value, and a tenth of the cost without the limit under test.
"""

import asyncio
import gzip
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import product
from pathlib import Path
from random import Random

import grpc
import pytest

from distlog.api.log.v1 import log_pb2, log_pb2_grpc
from distlog.cluster.transport.connection import encode_message
from distlog.cluster.transport.handshake import Greeting, Hello
from distlog.server.common.limits import ServerLimits
from tests.support.process_cluster import ProcessCluster, until
from tests.system.commands import run
from tests.system.conftest import MakeCluster
from tests.system.refusals import EXIT_USAGE
from tests.system.security.http2 import (
    CONSUME,
    CONSUME_BATCH,
    CONSUME_STREAM,
    CONTINUATION,
    END_HEADERS,
    HEADERS,
    PING,
    PRODUCE,
    PRODUCE_STREAM,
    RST_STREAM,
    SETTINGS,
    BadClient,
    frame,
    header_block,
    message,
    text,
)

MIB = 1 << 20
# HTTP/2's initial stream window in bytes.  The server eventually refuses a stream that exceeds it.
WINDOW_SIZE = 65_535
LIMITS = ServerLimits()
Attack = Callable[["Victim"], Awaitable[None]]


class Victim:
    """A node as seen by its clients and by the kernel."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self.cluster = cluster
        self.node = cluster["n1"]
        self._clients: list[BadClient] = []

    @property
    def memory_size(self) -> int:
        return self._status("VmRSS:")

    @property
    def memory_peak(self) -> int:
        """The peak memory use so far."""
        return self._status("VmHWM:")

    def _status(self, name: str) -> int:
        status = Path(f"/proc/{self.node.process_id}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith(name))
        return int(line.split()[1]) << 10

    @property
    def descriptor_count(self) -> int:
        return len(list(Path(f"/proc/{self.node.process_id}/fd").iterdir()))

    async def connect(self, *, preface: bool = True) -> BadClient:
        client = await BadClient.connect(self.node.host, self.node.client_port, preface=preface)
        self._clients.append(client)
        return client

    async def serves(self) -> None:
        """Fail unless a good client soon gets a response and can write a record."""
        async with asyncio.timeout(5), self.cluster.channel("n1") as channel:
            log = log_pb2_grpc.LogStub(channel)
            produced = await log.Produce(log_pb2.ProduceRequest(record=b"good"))
            request = log_pb2.ConsumeRequest(offset=produced.offset)
            assert (await log.Consume(request)).record == b"good"

    async def settled(self) -> None:
        """Wait until all bad calls have started and the node's memory has stopped growing."""

        async def begun() -> bool:
            kinds = [kind for client in self._clients for kind, _ in client.received]
            return kinds.count(HEADERS) >= len(self._clients) * LIMITS.connection_stream_count_max

        await until(begun, "every call has begun")
        highest = 0
        unchanged_count = 0
        while unchanged_count < 30:
            await self.serves()
            unchanged_count = 0 if self.memory_size > highest + MIB else unchanged_count + 1
            highest = max(highest, self.memory_size)

    async def hang_up(self) -> None:
        for client in self._clients:
            await client.close()
        self._clients.clear()


@asynccontextmanager
async def attacked(
    make_cluster: MakeCluster, growth_max: int, files_max: int
) -> AsyncIterator[Victim]:
    """Yield a serving node.

    Afterwards it must still serve, within the memory bound and without leaked descriptors.
    """
    cluster = make_cluster(("n1",))
    cluster.start()
    await cluster.leader()
    victim = Victim(cluster)
    await victim.serves()
    descriptors = victim.descriptor_count
    memory_size = victim.memory_size
    try:
        yield victim
        await victim.serves()
        growth = victim.memory_size - memory_size
    finally:
        await victim.hang_up()
    print(f"{growth / MIB:.1f} MiB more")
    assert growth < growth_max, f"{growth / MIB:.1f} MiB more"

    async def all_closed() -> bool:
        return victim.descriptor_count <= descriptors + files_max

    await until(all_closed, "the descriptors of the attack are closed")
    await victim.serves()
    await cluster.terminate()


def attack(make_cluster: MakeCluster, body: Attack, *, growth_max: int, files_max: int = 2) -> None:
    """`files_max` is the number of extra file descriptors allowed afterwards."""

    async def main() -> None:
        async with attacked(make_cluster, growth_max, files_max) as victim:
            await body(victim)

    asyncio.run(main())


# --- Connections ---------------------------------------------------------------------------------


def test_idle_connections_cost_little(
    make_cluster: MakeCluster,
) -> None:
    async def body(victim: Victim) -> None:
        for _ in range(1000):
            await victim.connect()
        await victim.serves()

    attack(make_cluster, body, growth_max=64 * MIB)


def test_silent_connections_block_nobody(
    make_cluster: MakeCluster,
) -> None:
    async def body(victim: Victim) -> None:
        for place in range(600):
            client = await victim.connect(preface=False)
            client.send((b"", b"PRI * HTT", b"\x16\x03\x01\x02\x00\x01")[place % 3])
        await victim.serves()

    attack(make_cluster, body, growth_max=64 * MIB)


def test_ping_settings_and_reset_floods_leak_nothing(
    make_cluster: MakeCluster,
) -> None:
    async def body(victim: Victim) -> None:
        pinging = await victim.connect()
        await flood(pinging, lambda _: frame(PING, 0, 0, bytes(8)))
        # Two pings over the limit make the server disconnect.
        await asyncio.wait_for(pinging.closed(), 10)
        await flood(await victim.connect(), lambda _: frame(SETTINGS, 0, 0, b""))
        await flood(
            await victim.connect(),
            lambda number: (
                frame(HEADERS, END_HEADERS, 2 * number + 1, header_block(PRODUCE))
                + frame(RST_STREAM, 0, 2 * number + 1, b"\x00\x00\x00\x08")
            ),
        )

    attack(make_cluster, body, growth_max=64 * MIB)


async def flood(client: BadClient, make: Callable[[int], bytes], count: int = 20_000) -> None:
    for start in range(0, count, 100):
        if client.is_closed:
            return
        client.send(b"".join(map(make, range(start, start + 100))))
        await asyncio.wait_for(client.drain(), 10)


# --- Calls ---------------------------------------------------------------------------------------


def test_calls_per_connection_are_limited_to_100(
    make_cluster: MakeCluster,
) -> None:
    async def body(victim: Victim) -> None:
        client = await victim.connect()
        for number in range(1000):
            client.begin_call(2 * number + 1, PRODUCE_STREAM)
        await client.drain()

        async def refused() -> bool:
            resets = {stream for kind, stream in client.received if kind == RST_STREAM}
            return len(resets) == 1000 - LIMITS.connection_stream_count_max

        await until(refused, "all calls but a hundred are refused")

    attack(make_cluster, body, growth_max=32 * MIB)


def test_endless_metadata_is_not_buffered(make_cluster: MakeCluster) -> None:
    async def body(victim: Victim) -> None:
        header = b"\x00" + text(b"x-endless") + text(b"v" * 1000)
        frames = frame(CONTINUATION, 0, 1, header) * 100
        for _ in range(3):
            endless = await victim.connect()
            # gRPC applies its limit only after the client has acknowledged the settings.
            await endless.acknowledged_settings.wait()
            endless.send(frame(HEADERS, 0, 1, header_block(PRODUCE)))
            # 400 MB of one header block that never ends, faster than gRPC can parse it.
            await flood(endless, lambda _: frames, count=4000)

    attack(make_cluster, body, growth_max=32 * MIB)


def test_oversized_request_is_refused_by_its_header(
    make_cluster: MakeCluster,
) -> None:
    async def body(victim: Victim) -> None:
        sizes = (LIMITS.message_size_max + 1, (1 << 32) - 1)
        for path, claimed_size in product((PRODUCE, PRODUCE_STREAM, CONSUME_STREAM), sizes):
            client = await victim.connect()
            client.begin_call(1, path)
            client.send_data(1, message(bytes(64), claimed_size))

            async def refused(client: BadClient = client) -> bool:
                return bool({HEADERS, RST_STREAM} & client.kinds(1))

            await until(refused, "it is refused before it is there")
            # The client keeps sending, up to 32 MiB or until the server stops it.
            for _ in range(32):
                client.send_data(1, bytes(MIB))
                await asyncio.wait([asyncio.create_task(client.drain())], timeout=0.02)

    attack(make_cluster, body, growth_max=32 * MIB)


@pytest.mark.parametrize("encoding", ["gzip", "deflate"])
def test_decompression_stops_at_size_limit(encoding: str, make_cluster: MakeCluster) -> None:
    """Compressed to a thousandth of its size, the request fits into a stream's initial window."""
    zeros = bytes(60 * MIB)
    bomb = gzip.compress(zeros) if encoding == "gzip" else zlib.compress(zeros)
    assert len(bomb) < WINDOW_SIZE - 5

    async def body(victim: Victim) -> None:
        before = victim.memory_peak
        for path in (PRODUCE, PRODUCE_STREAM, CONSUME, "/grpc.health.v1.Health/Check"):
            client = await victim.connect()
            client.begin_call(1, path, [(b"grpc-encoding", encoding.encode())])
            client.send_data(1, message(bomb, is_compressed=True), end=True)

            async def refused(client: BadClient = client) -> bool:
                return bool({HEADERS, RST_STREAM} & client.kinds(1))

            await until(refused, "it is refused")
        await victim.serves()
        growth = victim.memory_peak - before
        print(f"{growth >> 20} MiB")
        # Two of them may be held at once.
        assert growth < 48 * MIB

    attack(make_cluster, body, growth_max=48 * MIB)


def test_incomplete_requests_cost_only_their_bytes(
    make_cluster: MakeCluster,
) -> None:
    async def body(victim: Victim) -> None:
        for _ in range(4):
            client = await victim.connect()
            for number in range(LIMITS.connection_stream_count_max):
                client.begin_call(2 * number + 1, PRODUCE)
                client.send_data(2 * number + 1, message(bytes(32 << 10), 12 * MIB))
            await client.drain()
        await victim.serves()

    # 12.5 MiB were sent.
    attack(make_cluster, body, growth_max=64 * MIB)


def test_stalled_readers_cost_bounded_memory(
    make_cluster: MakeCluster,
) -> None:
    async def body(victim: Victim) -> None:
        record_count = 20
        # Start at the first large record, because each stream blocks on its first response.
        requests = (
            (CONSUME_STREAM, log_pb2.ConsumeRequest(offset=1).SerializeToString()),
            (CONSUME_BATCH, log_pb2.ConsumeBatchRequest(offset=1).SerializeToString()),
        )
        async with victim.cluster.channel("n1") as channel:
            log = log_pb2_grpc.LogStub(channel)
            for _ in range(record_count):
                await log.Produce(log_pb2.ProduceRequest(record=bytes(LIMITS.record_size_max)))
            for _ in range(5):
                client = await victim.connect()
                for number in range(LIMITS.connection_stream_count_max):
                    path, request = requests[number % 2]
                    client.begin_call(2 * number + 1, path)
                    client.send_data(2 * number + 1, message(request), end=True)
                await client.drain()
            await victim.settled()
            async with asyncio.timeout(20):
                await whole_log(log, record_count)

    # 500 readers of 1 MiB records would take 2 GB, because gRPC holds four copies of each.
    attack(make_cluster, body, growth_max=600 * MIB, files_max=10)


async def whole_log(log: log_pb2_grpc.LogStub, record_count: int) -> None:
    """Read the whole log twice, as a well-behaved consumer."""
    for _ in range(2):
        seen = 0
        call = log.ConsumeStream(log_pb2.ConsumeRequest())
        async for _answer in call:
            seen += 1
            if seen == record_count:
                break
        call.cancel()


# --- The peer port -------------------------------------------------------------------------------

HALVES = {
    "nothing": b"",
    "half a size": b"\x40\x00",
    "half a frame": encode_message(Greeting(1, 1, Hello(node_id="n2", directory_id="d" * 32)))[:30],
    "half a hello of TLS": b"\x16\x03\x01\x02\x00\x01\x00\x01",
}


async def test_idle_peer_connections_disturb_no_election(running_cluster: ProcessCluster) -> None:
    cluster = running_cluster
    leader = await cluster.leader()
    before = await cluster.status(leader)
    assert before is not None
    victim = Victim(cluster)
    memory_size = victim.memory_size
    source = Random(1)
    writers = []
    for _ in range(1000):
        _, writer = await asyncio.open_connection(victim.node.host, victim.node.peer_port)
        writer.write(source.choice(list(HALVES.values())))
        writers.append(writer)
    await victim.cluster.leader()
    growth = victim.memory_size - memory_size
    descriptors = victim.descriptor_count
    for writer in writers:
        writer.transport.abort()
    after = await cluster.status(leader)
    assert after is not None
    assert (after.leader_id, after.term) == (before.leader_id, before.term)
    assert growth < 32 * MIB
    # At most 64 unidentified connections, plus those being closed.
    assert descriptors < 300


# --- Names ---------------------------------------------------------------------------------------

NAMES = (
    *(".", "..", "../../escape", "/etc/escape", "a/b", "a\\b", "\x00", "n\x00", "a b", "\n", "-\r"),
    *(
        "\u2024\u2024/",
        "\uff0e\uff0e",
        "t\u043epic",
        "caf\u00e9",
        "\u202e",
        "~",
        "%2e%2e%2f",
        "x" * 250,
        "x" * 100_000,
    ),
)


def test_no_topic_name_becomes_a_path(make_cluster: MakeCluster) -> None:
    async def body(victim: Victim) -> None:
        async with victim.cluster.channel("n1") as channel:
            cluster = log_pb2_grpc.ClusterStub(channel)
            log = log_pb2_grpc.LogStub(channel)
            for name in NAMES:
                for call, request in (
                    (cluster.CreateTopic, log_pb2.CreateTopicRequest(topic=name)),
                    (cluster.DeleteTopic, log_pb2.DeleteTopicRequest(topic=name)),
                    (log.Produce, log_pb2.ProduceRequest(topic=name, record=b"x")),
                    (log.Consume, log_pb2.ConsumeRequest(topic=name)),
                ):
                    with pytest.raises(grpc.aio.AioRpcError) as caught:
                        await call(request)
                    assert caught.value.code() in (
                        grpc.StatusCode.INVALID_ARGUMENT,
                        grpc.StatusCode.NOT_FOUND,
                    ), name
            # These names are legal, and just as harmless.
            for name in ("...", "-rf", ".hidden", "CON", "00000000000000000001"):
                await cluster.CreateTopic(log_pb2.CreateTopicRequest(topic=name))
                await log.Produce(log_pb2.ProduceRequest(topic=name, record=b"x"))
        topics = victim.node.data_dir / "groups" / "0" / "topics"
        assert all(path.name.isdecimal() and len(path.name) == 20 for path in topics.iterdir())
        beside = {path.name for path in victim.node.data_dir.parent.iterdir()}
        assert beside == {"n1", "n1.out"}

    attack(make_cluster, body, growth_max=64 * MIB, files_max=40)


def test_no_node_id_becomes_a_path() -> None:
    async def main() -> None:
        for name in ("../escape", "a/b", "..", "n\u0456", "x" * 64):
            finished = await run("serve", "--node-id", name, "--listen", "127.0.0.1:0")
            assert finished.status == EXIT_USAGE
            assert "--node-id: must be 1 to 63 of" in finished.complaint

    before = sorted(Path.cwd().iterdir())
    asyncio.run(main())
    assert sorted(Path.cwd().iterdir()) == before
