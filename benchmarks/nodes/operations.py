"""How long failover, membership changes and restarts take, and what a node needs at rest.

failover  From kill -9 of the leader until the next record is acknowledged.
          This includes the election and the client's search.
form      From the start of three empty nodes until a record is acknowledged; then from kill -9 of
          one node until the leader sees it fail.
members   From the start of a fourth node until it votes; the longest time without an
          acknowledgement in a rolling restart.
copy      From the start of a node that is far behind until it has caught up, less the time of a
          start with nothing to copy.
history   CPU time of an idle node; memory and the time to restart with much data.
"""

import asyncio
import os
import shutil
import socket
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from benchmarks.harness.cluster import (
    HOST,
    NAMES,
    SPARE,
    TIMEOUT_S,
    BenchCluster,
    fill,
    running_cluster,
    until,
)
from benchmarks.harness.figures import Figure, percentile, with_range
from benchmarks.harness.pages import write_table
from benchmarks.harness.processes import resident_mb
from benchmarks.harness.program import Bench, run
from distlog.client import Client

MIB = 1 << 20
GIB = 1 << 30
RECORD = b"x" * 100
WARM_UP_COUNT = 20
WRITER_COUNT = 4
LARGE_RECORD_SIZE = 16 << 10
COPY_TIMEOUT_S = 1800.0
# Journals and logs of three nodes, for each byte of records.
SPACE_FACTOR = 9
# The manual leaves out the figures whose names begin like this.
DETAIL = "detail: "


def size_text(size: int) -> str:
    return f"{size // GIB} GiB" if size >= GIB else f"{size // MIB} MiB"


def failover(bench: Bench) -> list[Figure]:
    cluster = bench.cluster

    async def trial(client: Client) -> float:
        leader = await cluster.settled(client)
        for _ in range(WARM_UP_COUNT):
            await client.produce(RECORD)
        began_at = time.perf_counter()
        cluster.kill(leader)
        await client.produce(RECORD)
        seconds = time.perf_counter() - began_at
        cluster.start(leader)
        await cluster.settled(client)
        return seconds

    async def trials(client: Client) -> list[float]:
        return [await trial(client) for _ in range(bench.size(1, 10, 50))]

    times = cluster.call(trials)
    return [
        Figure("pause of writes when the leader crashes", "s", times, at_most=0.5),
        Figure(f"{DETAIL}the same, p99", "s", [percentile(times, 0.99)], at_most=1.5),
    ]


def form(bench: Bench) -> list[Figure]:
    formed = []
    detected = []
    for _ in range(bench.runs):
        with running_cluster(bench.directory, formation="expect", is_started=False) as cluster:
            began_at = time.perf_counter()
            for name in NAMES:
                cluster.start(name)
            cluster.call(lambda client: client.produce(RECORD))
            formed.append(time.perf_counter() - began_at)
            detected.append(asyncio.run(_detection_s(cluster)))
    return [
        Figure("three empty nodes form a cluster and acknowledge a record", "s", formed),
        Figure("the leader notices a dead follower", "s", detected),
    ]


async def _detection_s(cluster: BenchCluster) -> float:
    async with cluster.client() as client:
        leader = await cluster.settled(client)
        dead = next(name for name in NAMES if name != leader)

        async def is_seen_as(status: str) -> bool:
            seen = (await client.membership(cluster.address(leader))).seen
            return any(each.node_id == dead and each.status == status for each in seen)

        await until(lambda: is_seen_as("alive"), f"{leader} sees {dead}")
        cluster.kill(dead)
        began_at = time.perf_counter()
        await until(lambda: is_seen_as("failed"), f"{leader} sees that {dead} has failed")
        return time.perf_counter() - began_at


def members(bench: Bench) -> list[Figure]:
    size = bench.size(MIB, 256 * MIB)

    async def measure(client: Client) -> list[Figure]:
        for name in NAMES:
            await start_voter(cluster, client, name)
        empty = [await join_s(cluster, client) for _ in range(bench.runs)]
        await fill(client, size, LARGE_RECORD_SIZE)
        await cluster.settled(client)
        # A node writes a checkpoint when it stops.
        # So after these restarts, a new node has to copy segments.
        pauses = [await _rolling_pause_s(cluster, client) for _ in range(bench.runs)]
        full = [await join_s(cluster, client) for _ in range(bench.runs)]
        return [
            Figure("longest pause of writes in a rolling restart", "s", pauses),
            Figure("a new node joins an empty cluster and votes", "s", empty),
            Figure(f"the same with {size_text(size)} of data, at the default copy rate", "s", full),
        ]

    with running_cluster(bench.directory, formation="bootstrap", is_started=False) as cluster:
        return cluster.call(measure)


async def start_voter(cluster: BenchCluster, client: Client, name: str) -> None:
    async def votes() -> bool:
        return any(each.node_id == name and each.is_voter for each in await client.members())

    cluster.start(name)
    await until(votes, f"{name} votes")


async def join_s(cluster: BenchCluster, client: Client) -> float:
    began_at = time.perf_counter()
    await start_voter(cluster, client, SPARE)
    seconds = time.perf_counter() - began_at
    await client.remove_member(SPARE)
    cluster.kill(SPARE)
    shutil.rmtree(cluster.root / SPARE)
    return seconds


async def _rolling_pause_s(cluster: BenchCluster, client: Client) -> float:
    async with _writing(client) as writes:
        for name in NAMES:
            await asyncio.to_thread(cluster.stop, name)
            await _catch_up_s(cluster, client, name)
    ends = [ended_at for _, ended_at in writes]
    return max(after - before for before, after in zip([writes[0][0], *ends], ends, strict=False))


@asynccontextmanager
async def _writing(client: Client) -> AsyncIterator[list[tuple[float, float]]]:
    """Write single records in the background; yield the list of their start and end times.

    A failed write ends the program.
    """
    writes = []
    is_done = False

    async def write() -> None:
        while not (is_done and writes):
            began_at = time.perf_counter()
            await client.produce(RECORD)
            writes.append((began_at, time.perf_counter()))

    async with asyncio.TaskGroup() as tasks:
        for _ in range(WRITER_COUNT):
            tasks.create_task(write())
        yield writes
        is_done = True


async def _catch_up_s(cluster: BenchCluster, client: Client, name: str) -> float:
    """Start a node; return the time until it has applied what the others have now."""

    async def applied(node: str) -> int:
        return (await client.node_status(cluster.address(node))).applied_index

    async def has_caught_up() -> bool:
        return await applied(name) >= end

    end = max([await applied(other) for other in cluster.pids])
    began_at = time.perf_counter()
    cluster.start(name)
    await until(has_caught_up, f"{name} catches up", COPY_TIMEOUT_S)
    return time.perf_counter() - began_at


def copy(bench: Bench) -> list[Figure]:
    size = bench.size(8 * MIB, GIB, 10 * GIB)
    bench.require_space(SPACE_FACTOR * size)
    journal_size = bench.size(MIB, 64 * MIB)
    settings = ("--copy-rate-max", "0", "--journal-size-max", str(journal_size))
    settings += ("--checkpoint-journal-size", str(journal_size // 4))

    async def measure(client: Client) -> float:
        cluster.kill(NAMES[-1])
        start_s = await _catch_up_s(cluster, client, NAMES[-1])
        cluster.kill(NAMES[-1])
        await fill(client, size, LARGE_RECORD_SIZE)
        # The checkpoints and the write-back of the load must not count as part of the copy.
        await asyncio.sleep(bench.size(0, 2))
        await asyncio.to_thread(cluster.settle)
        total_s = await _catch_up_s(cluster, client, NAMES[-1])
        # On a busy machine, starts can differ by more than a small copy takes.
        # The total is then an upper bound.
        return total_s - start_s if total_s > start_s else total_s

    with running_cluster(bench.directory, settings=settings) as cluster:
        seconds = cluster.call(measure)
    name = f"a node copies {size_text(size)} without a rate limit"
    raw_s = _raw_copy_s(bench.directory, size)
    return [Figure(name, "s", [seconds], [raw_s], "socket to disk", at_most=2.0)]


def _raw_copy_s(directory: Path, size: int) -> float:
    """Return the time to copy `size` bytes over a socket into a file, syncing every 64 MiB."""

    def send() -> None:
        piece = os.urandom(MIB)
        for _ in range(size // MIB):
            sender.sendall(piece)

    with (
        ThreadPoolExecutor(1) as pool,
        socket.create_server((HOST, 0)) as server,
        socket.create_connection(server.getsockname(), TIMEOUT_S) as sender,
        server.accept()[0] as receiver,
        tempfile.TemporaryFile(dir=directory) as file,
    ):
        began_at = time.perf_counter()
        buffer = bytearray(MIB)
        sent = pool.submit(send)
        for count in range(1, size // MIB + 1):
            receiver.recv_into(buffer, MIB, socket.MSG_WAITALL)
            os.write(file.fileno(), buffer)
            if count % 64 == 0:
                os.fdatasync(file.fileno())
        os.fdatasync(file.fileno())
        sent.result()
        return time.perf_counter() - began_at


def history(bench: Bench) -> list[Figure]:
    cluster = bench.cluster
    size = bench.size(2 * MIB, GIB, 10 * GIB)
    bench.require_space(SPACE_FACTOR * size)
    idle = [_idle_percent(cluster, bench.size(0.1, 3.0)) for _ in range(bench.runs)]
    memory = []
    for _ in range(2):
        cluster.call(lambda client: fill(client, size // 2))
        memory.append(max(map(resident_mb, cluster.pids.values())))
    restarts = [restart_s(cluster) for _ in range(bench.runs)]
    data = f"with {size_text(size)} of data"
    return [
        Figure(f"a crashed node {data} starts and is ready", "s", restarts, at_most=3.0),
        Figure(f"memory of a node {data}, without mapped files", "MB", memory[1:], at_most=150),
        Figure(
            f"{DETAIL}growth of this memory",
            "MB",
            memory[1:],
            memory[:1],
            "half the data",
            at_most=1.1,
        ),
        Figure("CPU time of an idle node", "% of a core", idle, at_most=1.0),
    ]


def _idle_percent(cluster: BenchCluster, seconds: float) -> float:
    cluster.settle()
    before = cluster.processor_s()
    time.sleep(seconds)
    return max(100 * (now - before[name]) / seconds for name, now in cluster.processor_s().items())


def restart_s(cluster: BenchCluster) -> float:
    async def is_ready() -> bool:
        # A new connection each time, because one that was refused waits a second before it tries
        # again.
        options = [("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.insecure_channel(cluster.address(name), options=options) as channel:
            request = health_pb2.HealthCheckRequest(service="log.v1.Log")
            try:
                response = await health_pb2_grpc.HealthStub(channel).Check(request, timeout=1)
            except grpc.RpcError:
                return False
        return bool(response.status == health_pb2.HealthCheckResponse.SERVING)

    cluster.settle()
    name = cluster.roles()["follower"]
    cluster.kill(name)
    began_at = time.perf_counter()
    cluster.start(name)
    asyncio.run(until(is_ready, f"{name} is ready"))
    return time.perf_counter() - began_at


def write(figures: Sequence[Figure], method: str) -> None:
    """Write the table of the manual."""
    rows = [
        (each.name, with_range(each.runs, each.unit))
        for each in figures
        if not each.name.startswith(DETAIL)
    ]
    method += (
        f" The leader crashes {len(figures[0].runs)} times; the copy and the memory are measured "
        "once."
    )
    write_table("nodes.operations", method, ("", "distlog"), rows)


SECTIONS = {
    "failover": failover,
    "history": history,
    "form": form,
    "members": members,
    "copy": copy,
}

if __name__ == "__main__":
    run(__doc__, SECTIONS, write=write)
