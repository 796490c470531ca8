"""An append is on a majority's disks before its acknowledgement.  No majority, no acknowledgement.

A killed process keeps its unsynced writes, so only simulated disks can show a missing fsync.
"""

import pytest

from distlog.client import Client
from distlog.errors import NoLeader, OutcomeUnknown
from tests.replication.single_append import append_at
from tests.support.damage import files_of
from tests.support.directories import tree
from tests.support.partitions import DEFAULT
from tests.support.process_cluster import ProcessCluster
from tests.support.running import run_by
from tests.support.simulated_cluster import Machine, SimulatedCluster
from tests.support.stories import block, followers, simulated, wait_for_leader

MAJORITY = 2
JOURNAL = "groups/0/journal"


async def test_acknowledged_record_is_in_two_journals(cluster: ProcessCluster) -> None:
    value = b"an acknowledged record"
    cluster.start()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        await client.produce(value)
        cluster.kill()

    journals = [b"".join(tree(node.data_dir / JOURNAL).values()) for node in cluster]
    assert len([journal for journal in journals if value in journal]) >= MAJORITY


@pytest.mark.parametrize("stopped_count", [0, 1], ids=["three nodes", "two nodes"])
@run_by(simulated)
async def test_acknowledged_record_is_synced_on_two_disks(
    cluster: SimulatedCluster, *, stopped_count: int
) -> None:
    """Syncs take random times, so sometimes the leader's is the last, and sometimes not."""
    log = await wait_for_leader(cluster)
    for machine in followers(cluster)[:stopped_count]:
        await machine.stop()
    for number in range(100):
        value = b"record %03d" % number
        await log.writes.propose_append(DEFAULT, block(value))
        holders = [each.name for each in cluster.machines.values() if value in synced_journal(each)]
        assert len(holders) >= MAJORITY, f"only {holders} would keep {value} in a power cut"


def synced_journal(machine: Machine) -> bytes:
    """Return the journal that the worst power cut would leave now."""
    return b"".join(files_of(machine.disk.crash_keeping([]), f"/data/{JOURNAL}").values())


async def test_no_majority_no_acknowledgement(cluster: ProcessCluster) -> None:
    cluster.start()
    first, second = await cluster.followers()
    (leader,) = set(cluster.nodes) - {first, second}

    # Frozen followers keep their connections, so the leader takes the append and waits for them.
    cluster[first].pause()
    cluster[second].pause()
    with pytest.raises((OutcomeUnknown, NoLeader)):
        await append_at(cluster, leader, b"one of three")
    assert not await cluster.high_watermark(leader)

    cluster.kill(second)
    cluster[first].resume()
    await cluster.leader()
    async with Client(cluster.addresses) as client:
        offset = await client.produce(b"two of three")
    assert (offset, b"two of three") in await cluster.read_log(first, offset + 1)


@run_by(simulated)
async def test_no_majority_acks_nothing_and_leader_quits(cluster: SimulatedCluster) -> None:
    log = await wait_for_leader(cluster)
    leader = cluster.leader()
    assert leader is not None
    for machine in followers(cluster):
        machine.crash()
    future = log.writes.propose_append(DEFAULT, block(b"alone"))
    with pytest.raises(OutcomeUnknown):
        await future
    with pytest.raises(NoLeader):
        log.writes.propose_append(DEFAULT, block(b"later"))
    await cluster.restart_all()
    await wait_for_leader(cluster)
