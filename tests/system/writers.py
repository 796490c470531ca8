"""Writers that keep appending to a real cluster while a test changes it."""

import asyncio
import math
from random import Random

from distlog.client.client import Client
from tests.support.process_cluster import ProcessCluster

WRITER_COUNT = 4
# Records acknowledged between two leader changes.
RECORDS_BETWEEN = 100
# The writers run at full speed while the test waits for records, and for this long after that.
FULL_SPEED_S = 0.5
# Then the writers pause this long between records, which spares the processor during long waits.
PAUSE_S = 0.05


class Writers:
    """Clients that write one record after the other; the first call that fails ends the test."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self._client = Client(cluster.addresses, random=Random(1))
        self._stopping = False
        self._count = asyncio.Condition()
        # Record -> offset.
        self.acknowledged: dict[bytes, int] = {}
        # The longest time between two acknowledgements since `gap_s` was last reset.
        self.gap_s = 0.0
        self._last = 0.0
        self._full_speed_until_s = 0.0
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Writers:
        self._last = asyncio.get_running_loop().time()
        self._full_speed_until_s = self._last + FULL_SPEED_S
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(WRITER_COUNT)]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._client.close()

    async def _write(self, writer: int) -> None:
        loop = asyncio.get_running_loop()
        number = 0
        while not self._stopping:
            record = b"%d-%d" % (writer, number)
            self.acknowledged[record] = await self._client.produce(record)
            number += 1
            self.gap_s = max(self.gap_s, loop.time() - self._last)
            self._last = loop.time()
            async with self._count:
                self._count.notify_all()
            if loop.time() > self._full_speed_until_s:
                await asyncio.wait([loop.create_future()], timeout=PAUSE_S)

    async def more(self, count: int = RECORDS_BETWEEN) -> None:
        """Wait for the given number of further acknowledgements.

        Raises the error of any failed call.
        """
        wanted = len(self.acknowledged) + count

        async def reached() -> None:
            async with self._count:
                await self._count.wait_for(lambda: len(self.acknowledged) >= wanted)

        self._full_speed_until_s = math.inf
        waiting = asyncio.create_task(reached())
        await asyncio.wait([waiting, *self._tasks], timeout=60, return_when="FIRST_COMPLETED")
        self._full_speed_until_s = asyncio.get_running_loop().time() + FULL_SPEED_S
        for task in self._tasks:
            if task.done():
                task.result()
        assert waiting.done(), f"{len(self.acknowledged)} of {wanted} records after a minute"

    async def finish(self) -> None:
        """Let every writer end its last call."""
        self._stopping = True
        await asyncio.gather(*self._tasks)
