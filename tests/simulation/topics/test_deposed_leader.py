"""A leader that is cut off gives no refusal that a client would take for success."""

import asyncio

import pytest

from distlog.errors import InvalidRequest, NoLeader, NotLeader
from distlog.storage.segment_files import SegmentLimits
from tests.support.running import run_by
from tests.support.stories import cut_off, simulated, wait_for_leader


@pytest.mark.parametrize("count", [2, 3])
@run_by(simulated)
async def test_stale_partition_count_is_not_reported(cluster, *, count):
    leader = await wait_for_leader(cluster)
    await leader.admin.create_topic("t", SegmentLimits(), partition_count=3)
    with pytest.raises(InvalidRequest, match="which the topic has already"):
        await leader.admin.add_partitions("t", count)
    cut_off(cluster, cluster.leader())
    with pytest.raises((NoLeader, NotLeader)):
        async with asyncio.timeout(10):
            await leader.admin.add_partitions("t", count)
