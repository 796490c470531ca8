"""A writer that follows the leader, and measures how long the cluster makes no progress."""

import asyncio
from contextlib import suppress
from itertools import count

from distlog.errors import DistlogError
from tests.support.partitions import DEFAULT
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, log_of, records_of, settled


class SteadyWriter:
    """Appends one record after the other while its `async with` block runs."""

    def __init__(self, cluster: SimulatedCluster, interval_s: float = 0.05) -> None:
        self._cluster = cluster
        self._interval_s = interval_s
        # The acknowledged records.
        self.offsets: dict[bytes, int] = {}
        # The longest time without an acknowledgement, including the time after the last one.
        self.longest_pause_s = 0.0
        self._acknowledged_at = cluster.loop.time()

    async def __aenter__(self) -> SteadyWriter:
        self._task = asyncio.ensure_future(self._write())
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task.done():
            self._task.result()
        self._task.cancel()
        self._end_pause()

    async def _write(self) -> None:
        for number in count():
            with suppress(DistlogError, ConnectionError):
                await self._append(b"%d" % number + b"." * 1000)
            await asyncio.sleep(self._interval_s)

    async def _append(self, record: bytes) -> None:
        leader = self._cluster.leader()
        if leader is not None:
            result = await leader.ask(lambda log: log.writes.propose_append(DEFAULT, block(record)))
            self.offsets[record] = result.base_offset
            self._end_pause()

    def _end_pause(self) -> None:
        now = self._cluster.loop.time()
        self.longest_pause_s = max(self.longest_pause_s, now - self._acknowledged_at)
        self._acknowledged_at = now

    async def check_all_nodes(self) -> None:
        """Wait until every node has caught up, and check that it has all acknowledged records."""
        # The writer goes on meanwhile, and a follower need not have its newest records.
        offsets = dict(self.offsets)
        await settled(self._cluster, max(offsets.values()) + 1)
        for machine in self._cluster.members():
            records = await records_of(log_of(machine))
            assert all(records[offset] == record for record, offset in offsets.items())
