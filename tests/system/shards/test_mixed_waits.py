"""A queue moves in both directions while one shard runs 0.6.0, which knows no --wait."""

import pytest

from distlog import Client
from distlog.errors import UpgradeNeeded
from tests.support.process_cluster import until
from tests.support.released import RELEASES, variables


@pytest.mark.parametrize("older", ["n1", "s1n1"])
async def test_running_job_moves_beside_an_older_shard(make_cluster, older):
    async def names_the_job():
        return "has 1 running" in (await client.describe_move()).problem

    cluster = make_cluster(("n1",), shards=2)
    cluster[older].variables = variables(RELEASES["0.6.0"].source)
    cluster.start()
    await cluster.all_ready()
    async with Client(cluster["n1"].address) as client:
        await client.create_topic("jobs", shards=1)
        with pytest.raises(UpgradeNeeded, match="--wait"):
            await client.drain_shard(1, wait_s=60)
        async with client.queue("jobs", group="q", dead_letters=None) as jobs:
            for target in 0, 1:
                offset = await client.produce("jobs", b"a")
                job = await anext(jobs)
                assert job.offset == offset
                plan = await client.move_topics("jobs", to=target, allow_leaving_first_shard=True)
                await until(names_the_job, "the wait for the job")
                with pytest.raises(UpgradeNeeded, match="--wait"):
                    await client.resume_move(plan.move_id, wait_s=60)
                await job.accept()
                assert (await client.wait_for_move(plan.move_id, timeout_s=60)).phase == "done"
