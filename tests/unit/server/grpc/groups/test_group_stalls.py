"""A group is stalled while a record waits for it and it commits nothing."""

import asyncio

from distlog.server.grpc.groups.group_stalls import behind_in, stalled_ms
from tests.support.simulated_client import client_of
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.virtual_loop import VirtualLoop


def test_stall_counts_from_the_later_of_record_and_commit() -> None:
    async def story() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = SimulatedCluster(loop, 1)
        await cluster.start()
        await cluster.wait_until(lambda: cluster.leader() is not None, "a leader")

        def stall(log):
            view = log.groups.describe("g")
            return stalled_ms(log, behind_in(log, "g", log.groups.progress(view)))

        async def stalled_s_after(pause_s: float) -> int:
            await loop.pass_time(pause_s)
            return round(await cluster.leader().ask(stall) / 1000)

        async with client_of(cluster) as client:
            await client.create_topic("jobs")
            await client.produce(b"first", topic="jobs")
            async with client.consume("jobs", group="g") as consumer:
                await anext(consumer)
                await consumer.commit()
                assert await stalled_s_after(20) == 0, "a quiet topic"
                for value in (b"second", b"third"):
                    await client.produce(value, topic="jobs")
                assert await stalled_s_after(8) == 8
                await anext(consumer)
                await consumer.commit()
                assert await stalled_s_after(2) == 2, "a group that catches up"

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(story())
