"""A schema that needs longer than one attempt gets the node's verdict."""

import asyncio

import pytest

from distlog.cluster.schemas.job_queue import JobQueue
from distlog.errors import SchemaInvalid
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.stories import simulated, wait_for_leader


@pytest.mark.parametrize("is_refused", [True, False])
@run_by(simulated)
async def test_slow_job_ends_with_its_result(cluster, *, monkeypatch, is_refused):
    run = JobQueue.run

    async def run_slowly(*arguments):
        await asyncio.sleep(6)
        if is_refused:
            raise SchemaInvalid("it needs more than 5 s")
        return await run(*arguments)

    monkeypatch.setattr(JobQueue, "run", run_slowly)
    await wait_for_leader(cluster)
    async with client_of(cluster) as client:
        if is_refused:
            with pytest.raises(SchemaInvalid, match="more than 5 s"):
                await client.register_schema("s", '"string"')
        else:
            assert (await client.register_schema("s", '"string"')).version == 1
