"""Takes unpack in turns, and only while the earlier takes hold little."""

import asyncio
from contextlib import closing

from distlog.base.runtime import ThreadWorker
from distlog.cluster.queues.unpacking import HELD_SIZE_MAX, Unpacking


async def test_large_jobs_wait_for_the_take_before_them():
    unpacked = []
    confirmed = asyncio.Semaphore(0)
    holds = asyncio.Semaphore(0)

    async def take(number):
        await unpacking.run(unpacked.append, number)
        with unpacking.holding(HELD_SIZE_MAX + 1):
            holds.release()
            await confirmed.acquire()

    with closing(ThreadWorker("unpacking")) as worker:
        unpacking = Unpacking(worker)
        takes = asyncio.gather(*map(take, range(3)))
        for count in (1, 2, 3):
            await holds.acquire()
            # The worker runs its calls in order.
            await worker.submit(int)
            assert len(unpacked) == count
            confirmed.release()
        await takes
