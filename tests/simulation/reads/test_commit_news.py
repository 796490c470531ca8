"""Followers learn of a commit at once if a reader waits there.

Otherwise they learn of it with the next entry, or after a short delay.
"""

from __future__ import annotations

import asyncio
from itertools import permutations

import pytest

from distlog.cluster.replica.replica import ANNOUNCE_COMMIT_DELAY_S
from distlog.cluster.replicated_log import ReplicatedLog
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import THREE, block, followers, log_of, simulated, wait_for_leader

# The time of a message, and of a sync.
STEP_S = ANNOUNCE_COMMIT_DELAY_S / 50


@pytest.fixture(autouse=True)
def fast_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Machine, "disk_delay_s", lambda _: STEP_S)


async def leader_and_followers(cluster: SimulatedCluster) -> list[ReplicatedLog]:
    for link in permutations(THREE, 2):
        cluster.network.set_delay(*link, STEP_S, STEP_S)
    leader = await wait_for_leader(cluster)
    await asyncio.sleep(0.52)
    return [leader, *map(log_of, followers(cluster))]


@run_by(simulated)
async def test_only_follower_with_reader_learns_at_once(cluster: SimulatedCluster) -> None:
    leader, read, unread = await leader_and_followers(cluster)
    reader = asyncio.ensure_future(read.reads.wait_for(DEFAULT, 0))
    await leader.writes.propose_append(DEFAULT, block(b"x"))
    await asyncio.sleep(2 * STEP_S)
    assert reader.done()
    assert unread.reads.extent(DEFAULT).high_watermark == 0
    await asyncio.sleep(ANNOUNCE_COMMIT_DELAY_S)
    assert unread.reads.extent(DEFAULT).high_watermark == 1
    # The reader has left.
    await leader.writes.propose_append(DEFAULT, block(b"y"))
    await asyncio.sleep(2 * STEP_S)
    assert read.reads.extent(DEFAULT).high_watermark == 1
