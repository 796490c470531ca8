"""Overload is refused at once and costs no memory.

A slow voter delays no other voter, and a paused voter catches up without excess traffic.
"""

import asyncio
import gc
import statistics
import tracemalloc
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from distlog.base.runtime import Network
from distlog.cluster.raft.messages import LeadershipQuery, encode
from distlog.cluster.replica import replica as group_module
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.transport.connection import FrameDecoder
from distlog.cluster.transport.limits import PeerLimits
from distlog.errors import Overloaded
from distlog.records.block import Block
from distlog.state.commands import COMMAND_COUNT_MAX
from tests.support import simulated_disk, simulated_medium
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine
from tests.support.simulated_network import SimulatedNetwork
from tests.support.steady_cluster import (
    DISK_DELAY_S,
    append,
    on_virtual_time,
    started_cluster,
)
from tests.support.stories import followers

pytestmark = pytest.mark.slow

RECORD_SIZE = 10_000
RESERVE_SIZE = 32 << 20


class _Meter(asyncio.Protocol):
    """Forwards and counts the traffic that arrives at a node."""

    def __init__(self, inner: asyncio.Protocol, counts: Counter[str]) -> None:
        self._inner = inner
        self._counts = counts
        self._decoder = FrameDecoder(PeerLimits().payload_size_max())
        self.connection_made = inner.connection_made  # type: ignore[method-assign]
        self.connection_lost = inner.connection_lost  # type: ignore[method-assign]

    def data_received(self, data: bytes) -> None:
        self._counts["bytes"] += len(data)
        self._decoder.receive_data(data)
        while self._decoder.next_frame() is not None:
            self._counts["frames"] += 1
        self._inner.data_received(data)


class MeteredHost:
    """A simulated host that counts its incoming traffic."""

    def __init__(self, host: Any, counts: Counter[str]) -> None:
        self._host = host
        self._counts = counts

    def _metered(self, factory: Callable[[], asyncio.Protocol]) -> Callable[[], asyncio.Protocol]:
        return lambda: _Meter(factory(), self._counts)

    async def listen(self, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> Any:
        return await self._host.listen(self._metered(factory), host, port)

    def identity_problem(self, transport: asyncio.BaseTransport, node_id: str | None) -> str | None:
        return None

    async def connect(self, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> None:
        await self._host.connect(self._metered(factory), host, port)


def block(size: int = RECORD_SIZE) -> Block:
    return Block.from_records([b"x" * size])


def on_its_way(machine: Machine, others: list[Machine]) -> int:
    """Return the bytes in this node's send queues."""
    return sum(int(machine.node.peers.waiting_size(each.name)) for each in others)


# --- Overload ------------------------------------------------------------------------------------


def test_overload_is_refused_at_once_and_nothing_grows() -> None:
    """Followers do not answer and the client keeps sending.

    Memory stays the same in every round.
    """
    limit = 1 << 20

    async def main() -> list[int]:
        cluster = await started_cluster(
            replicated_log=ReplicatedLogSettings(proposals_size_max=limit)
        )
        leader = cluster.leader()
        others = followers(cluster)
        for machine in cluster.machines.values():
            # The journal's cache has its own limit.  Lower it, so that the test reaches it early.
            machine.replica.journal._cache_size_max = 1 << 20
        sizes = []
        for _ in range(6):
            # The network holds everything back, until just before the leader would give up.
            cluster.network.partition([leader.name], [each.name for each in others])
            taken = []
            refused = 0
            refusals = set()
            for _ in range(400):
                try:
                    taken.append(leader.log.writes.propose_append(DEFAULT, block()))
                except Overloaded as error:
                    refusals.add(error.queue)
                    refused += 1
            assert refusals == {"bytes of proposals waiting"}
            assert len(taken) * RECORD_SIZE <= limit
            assert refused == 400 - len(taken) > 200
            await asyncio.sleep(0)
            assert on_its_way(leader, others) <= 2 * (limit + (1 << 16))
            await cluster.loop.pass_time(0.3)
            cluster.network.heal()
            await asyncio.gather(*taken)
            # The slower follower may not have everything yet.
            await cluster.loop.pass_time(0.3)
            sizes.append(memory_beside_the_disks())
        await cluster.stop_all()
        return sizes

    tracemalloc.start()
    try:
        sizes = on_virtual_time(main)
    finally:
        tracemalloc.stop()
    assert max(sizes[2:]) - min(sizes[2:]) < 1 << 20, sizes


def memory_beside_the_disks() -> int:
    """Return the bytes in use, excluding the simulated disks."""
    gc.collect()
    disks = [
        tracemalloc.Filter(False, each.__file__) for each in (simulated_disk, simulated_medium)
    ]
    snapshot = tracemalloc.take_snapshot().filter_traces(disks)
    return sum(each.size for each in snapshot.statistics("filename"))


@run_by(on_virtual_time)
async def test_small_records_are_limited_by_count() -> None:
    cluster = await started_cluster()
    leader = cluster.leader()
    cluster.network.partition([leader.name], [each.name for each in followers(cluster)])
    refusals: Counter[str] = Counter()
    for _ in range(COMMAND_COUNT_MAX + 100):
        try:
            leader.log.writes.propose_append(DEFAULT, block(1)).add_done_callback(forget)
        except Overloaded as error:
            refusals[error.queue] += 1
    assert refusals == {"proposals waiting": 100}
    cluster.network.heal()
    await cluster.stop_all()


def forget(done: asyncio.Future[Any]) -> None:
    if not done.cancelled():
        done.exception()


# --- A slow voter
# ----------------------------------------------------------------------------------


def median_of_appends(slowness: float, count: int = 300) -> float:
    """Return the median latency of sequential appends while one follower's disk is slowed down."""

    async def main() -> float:
        cluster = await started_cluster()
        followers(cluster)[0].steady_delay_s = slowness * DISK_DELAY_S
        log = cluster.leader().log
        times = []
        for _ in range(count):
            began_at = cluster.loop.time()
            await log.writes.propose_append(DEFAULT, block(1000))
            times.append(cluster.loop.time() - began_at)
        assert cluster.leader().log is log
        await cluster.stop_all()
        return statistics.median(times)

    median: float = on_virtual_time(main)
    return median


def test_slow_follower_does_not_delay_appends() -> None:
    even = median_of_appends(1)
    slow = median_of_appends(100)
    assert slow < 1.5 * even, f"{1000 * slow:.2f} ms with it, {1000 * even:.2f} ms without"


def test_slow_follower_does_not_delay_streams() -> None:
    """With much data in flight, the slow follower's window fills and the others continue."""

    def duration(slowness: float) -> float:
        async def main() -> float:
            cluster = await started_cluster(in_flight_size_max=64 << 10)
            followers(cluster)[0].steady_delay_s = slowness * DISK_DELAY_S
            began_at = cluster.loop.time()
            for _ in range(40):
                await append(cluster, *[RECORD_SIZE] * 20)
            took = cluster.loop.time() - began_at
            slow = followers(cluster)[0]
            leader = cluster.leader()
            assert on_its_way(leader, [slow]) < 1 << 20
            await cluster.stop_all()
            return took

        took: float = on_virtual_time(main)
        return took

    even = duration(1)
    slow = duration(100)
    assert slow < 1.5 * even, f"{slow:.3f} s with it, {even:.3f} s without"


# --- A paused voter
# --------------------------------------------------------------------------------


@pytest.mark.sampled
@pytest.mark.parametrize("pause_s", [3, 20], ids=["connection kept", "connection lost"])
def test_paused_follower_catches_up_without_flood(pause_s: int) -> None:
    arrived: dict[str, Counter[str]] = {}

    def host(network: SimulatedNetwork, name: str) -> Network:
        arrived[name] = Counter()
        return MeteredHost(network.host(name), arrived[name])

    async def main() -> None:
        # As on a real node, the reserve is much larger than a message.
        # Otherwise messages would be accepted in parts.
        cluster = await started_cluster(host=host, reserve_size=RESERVE_SIZE)
        await append(cluster, 100)
        await cluster.loop.pass_time(1)
        paused = followers(cluster)[0]
        leader = cluster.leader()
        before = paused.replica.journal.last_index
        cluster.network.pause(paused.name)
        arrived[paused.name].clear()
        for _ in range(200):
            await append(cluster, *[RECORD_SIZE] * 5)
        await cluster.loop.pass_time(pause_s)
        end = leader.replica.journal.last_index
        lacks = sum(
            len(leader.replica.journal.entry(index).payload) for index in range(before + 1, end + 1)
        )
        assert lacks > 10_000_000 - RECORD_SIZE
        began_at = cluster.loop.time()
        cluster.network.resume(paused.name)
        await cluster.loop.until(lambda: paused.replica.raft.last_applied >= end, limit_s=20)
        took_s = cluster.loop.time() - began_at
        counts = arrived[paused.name]
        assert counts["bytes"] <= 1.2 * lacks, f"{counts['bytes']} bytes for {lacks}"
        # Allow for the entries, and for heartbeats and notices during the catch-up and the pause.
        allowed = 1.2 * (end - before) + 100 * took_s + 25 * pause_s + 50
        assert counts["frames"] <= allowed, f"{counts['frames']} frames for {end - before} entries"
        assert cluster.leader() is leader, "nobody lost the leadership over it"
        await cluster.stop_all()

    on_virtual_time(main)


@run_by(on_virtual_time)
async def test_queue_for_stalled_peer_is_bounded() -> None:
    cluster = await started_cluster(in_flight_size_max=256 << 10)
    leader = cluster.leader()
    paused = followers(cluster)[0]
    cluster.network.pause(paused.name)
    most = 0
    for _ in range(300):
        await append(cluster, *[RECORD_SIZE] * 5)
        most = max(most, on_its_way(leader, [paused]))
    assert most < 2 << 20, "a window, one message more, and heartbeats"
    cluster.network.resume(paused.name)
    await cluster.loop.until(
        lambda: paused.replica.raft.last_applied == leader.replica.raft.last_applied, limit_s=20
    )
    await cluster.stop_all()


@run_by(on_virtual_time)
async def test_overload_ends_when_queue_drains() -> None:
    limit = 1 << 20
    cluster = await started_cluster(replicated_log=ReplicatedLogSettings(proposals_size_max=limit))
    log = cluster.leader().log
    taken = [log.writes.propose_append(DEFAULT, block()) for _ in range(limit // RECORD_SIZE)]
    with pytest.raises(Overloaded):
        log.writes.propose_append(DEFAULT, block())
    await asyncio.gather(*taken)
    await log.writes.propose_append(DEFAULT, block())
    await cluster.stop_all()


def test_step_takes_only_part_of_inbox(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_module, "INBOX_SIZE_PER_STEP", 100)

    async def main() -> None:
        cluster = await started_cluster()
        replica = cluster.leader().replica
        sender = followers(cluster)[0].name
        question = encode(LeadershipQuery(1, 1))
        for _ in range(50):
            replica.frame_received(sender, question)
        waiting = len(replica.inbox)
        replica.schedule_step()
        replica._step()
        taken = waiting - len(replica.inbox)
        assert 100 <= taken * len(question) < 100 + len(question)
        await cluster.loop.until(lambda: not len(replica.inbox))
        await cluster.stop_all()

    on_virtual_time(main)
