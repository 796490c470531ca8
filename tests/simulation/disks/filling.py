"""Fills the disks of a simulated cluster with records."""

import asyncio

from distlog.cluster.replica.checkpoints import RELIEF_INTERVAL_S
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import NoLeader, NotLeader, StorageFull
from distlog.storage.segment_files import SegmentLimits
from tests.support.partitions import partition_named
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import block, wait_for_leader

LARGE = partition_named("large")
RECORD = bytes(20_000)


async def fill_with_records(cluster: SimulatedCluster, left: int = 1 << 20) -> ReplicatedLog:
    """Write records until no checkpoint makes room for another.  Return the leader's log."""
    await (await wait_for_leader(cluster)).admin.create_topic("large", SegmentLimits())
    for machine in cluster.machines.values():
        if machine.disk.capacity is None:
            machine.fill_disk(left)
    refusal_count = 0
    while refusal_count < 4 * RELIEF_INTERVAL_S:
        try:
            await (await wait_for_leader(cluster)).writes.propose_append(LARGE, block(RECORD))
            refusal_count = 0
        except StorageFull, NotLeader, NoLeader:
            refusal_count += 1
            await asyncio.sleep(1)
    return await wait_for_leader(cluster)
