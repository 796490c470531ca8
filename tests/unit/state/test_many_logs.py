"""A start and a close wait for no series of syncs, however many logs have changed."""

import pytest

from distlog.state.commands import CreateTopic
from distlog.storage.segment_files import SegmentLimits
from tests.support.entries import append
from tests.support.states import Replica, topic_id
from tests.support.sync_waits import SyncWaits

NAMES = [f"t{number}" for number in range(120)]


def busy_replica():
    """Return a node with one record in each log before its checkpoint, and one after."""
    replica = Replica()
    for name in NAMES:
        replica.apply(CreateTopic(name, SegmentLimits()))
    for value in (b"old", b"new"):
        replica.apply(*(append(value, partition_id=topic_id(replica, name)) for name in NAMES))
        if value == b"old":
            replica.checkpoint()
    return replica


@pytest.mark.parametrize(
    ("has_synced", "descriptor_max", "wait_count", "sync_count_max"),
    # The one sync is for the directory of the empty topic `default`.
    [(False, None, 1, 1), (True, None, 1, 1 + len(NAMES)), (False, 512, 3, 3 * len(NAMES))],
    ids=["killed", "killed during a checkpoint", "short of descriptors"],
)
def test_start_shares_its_waits(has_synced, descriptor_max, wait_count, sync_count_max):
    replica = busy_replica()
    if has_synced:
        replica.capture().sync_logs()
    disk = replica.disk.kill()
    disk.descriptor_max = descriptor_max
    waits = SyncWaits(disk)
    started = Replica(disk, replica.journal)
    assert waits.count == wait_count
    assert waits.sync_count <= sync_count_max
    assert all(started.records(name) == [b"old", b"new"] for name in NAMES)


def test_close_shares_its_waits():
    replica = busy_replica()
    waits = SyncWaits(replica.disk)
    replica.machine.close()
    assert waits.count == 1
