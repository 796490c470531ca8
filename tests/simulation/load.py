"""A steady write load on a simulated cluster."""

import asyncio

from distlog.errors import (
    DistlogError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    ShuttingDown,
)
from tests.support.partitions import DEFAULT
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block


class Load:
    """A client that appends sequentially and follows redirects.

    It never retries a record that may have been written.
    """

    def __init__(self, cluster: SimulatedCluster, pause_s: float = 0.0) -> None:
        """`pause_s` is the time between an acknowledgement and the next record.

        It keeps long scenarios cheap.
        """
        self._cluster = cluster
        self._pause_s = pause_s
        self._stopping = False
        self._burst_end_s = 0.0
        self.acknowledged: list[bytes] = []
        self.refused: list[Exception] = []
        self.unknown: list[bytes] = []
        # The longest time between two acknowledgements.
        self.gap_s = 0.0

    async def run(self) -> None:
        loop = self._cluster.loop
        number = 0
        last = loop.time()
        names = list(self._cluster.machines)
        at = 0
        while not self._stopping:
            log = self._cluster.machines[names[at]].log
            record = b"r%d" % number
            try:
                if log is None:
                    raise NoLeader("down", 0.0)
                await log.writes.propose_append(DEFAULT, block(record))
            except NotLeader as error:
                self.refused.append(error)
                at = names.index(error.leader_id)
                await asyncio.sleep(0.001)
            except (NoLeader, ShuttingDown) as error:
                self.refused.append(error)
                at = (at + 1) % len(names)
                await asyncio.sleep(0.005)
            except OutcomeUnknown:
                self.unknown.append(record)
                number += 1
            else:
                self.acknowledged.append(record)
                number += 1
                self.gap_s = max(self.gap_s, loop.time() - last)
                if self._pause_s and loop.time() >= self._burst_end_s:
                    await asyncio.sleep(self._pause_s)
                last = loop.time()

    async def burst(self, duration_s: float) -> None:
        """Write without pauses for a while, so that the next step meets writes in flight."""
        self._burst_end_s = self._cluster.loop.time() + duration_s
        # Let the current pause end.
        await asyncio.sleep(2 * self._pause_s)

    async def stop(self, task: asyncio.Future[None]) -> None:
        self._stopping = True
        await task


class Trickle:
    """A client that occasionally appends a record at the leader.

    It never retries a record that may have been written.
    """

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._is_stopping = False
        self.acknowledged: list[bytes] = []

    async def run(self) -> None:
        number = 0
        while not self._is_stopping:
            number += 1
            machine = self._cluster.leader()
            if machine is not None and machine.log is not None:
                record = b"r%d" % number
                try:
                    async with asyncio.timeout(5.0):
                        await machine.log.writes.propose_append(DEFAULT, block(record))
                except DistlogError, TimeoutError:
                    pass
                else:
                    self.acknowledged.append(record)
            await asyncio.sleep(0.2)

    async def stop(self, task: asyncio.Future[None]) -> None:
        self._is_stopping = True
        await task
