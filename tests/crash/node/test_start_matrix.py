"""Crash at every disk operation of a start that cuts many logs, and syncs none of the cuts."""

from random import Random

import pytest

from distlog.state.checkpoint import read_checkpoint
from distlog.state.commands import CreateTopic
from distlog.storage.log_mark import MARK_NAME, MarkFile
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.survey import survey_log
from tests.crash.faulty_disks import NoSync
from tests.crash.node.node_life import state_of
from tests.support.damage import is_change, power_cuts
from tests.support.entries import append
from tests.support.states import CHECKPOINT, TOPICS, Replica, topic_id

SMALL = SegmentLimits(store_size_max=6 << 10, row_count_max=16)
# By topic: the sizes of its records before and after the checkpoint.
SIZES = {
    "grown": ([3000], [2000]),
    "rolled": ([3000], [2000, 3000]),
    "empty": ([], [5000]),
    "synced": ([3000], [2000, 3000]),
}


def interrupted(random):
    """Return a node whose second checkpoint has synced only the last topic."""
    replica = Replica()
    for name in SIZES:
        replica.apply(CreateTopic(name, SMALL))
    for is_later in (False, True):
        for name, sizes in SIZES.items():
            for size in sizes[is_later]:
                replica.apply(append(random.randbytes(size), partition_id=topic_id(replica, name)))
        if not is_later:
            replica.checkpoint()
    replica.partition("synced").log.begin_sync()()
    return replica


def check(disk, replica):
    for log_id, mark in read_checkpoint(disk, CHECKPOINT).marks().items():
        assert not survey_log(disk, f"{TOPICS}/{log_id:020d}", mark=mark, deep=True).faults
    assert state_of(Replica(disk, replica.journal).machine) == state_of(replica.machine)


def cut_start(seed, *, full, through=lambda disk: disk):
    """Cut the power during a start, its replay and its first checkpoint.  Count the cases."""
    random = Random(seed)
    replica = interrupted(random)
    disk = replica.disk.crash(random) if seed % 2 else replica.disk.kill()
    cases = 0

    def cut(operation, path):
        nonlocal cases
        if is_change(disk, operation, path):
            for survivor in power_cuts(disk, random, count=3, full=full, singles=full, none=True):
                check(survivor, replica)
                cases += 1

    disk.hook = cut
    Replica(through(disk), replica.journal).checkpoint()
    return cases


def test_power_cut_during_start_loses_nothing(tally, first_seed):
    kind = "power cut at every operation of a start with many cuts"
    for seed in tally.seeds(first_seed, 8, sample=range(2)):
        tally.count("data directory", kind, cut_start(seed, full=tally.full))
    tally.require("data directory", kind, 300)


def test_cut_before_durable_mark_is_found():
    with pytest.raises(AssertionError, match="synced up to"):
        cut_start(0, full=False, through=lambda disk: NoSync(disk, lambda path: MARK_NAME in path))


def test_mark_lowered_by_killed_start_is_synced():
    replica = interrupted(Random(0))
    path = replica.partition("synced").log.path
    mark = read_checkpoint(replica.disk, CHECKPOINT).marks()[topic_id(replica, "synced")]
    disk = replica.disk.kill()
    MarkFile.open(NoSync(disk, lambda _path: True), path).write(mark)
    Replica(disk, replica.journal)
    assert MarkFile.open(disk.crash_keeping([]), path).mark == mark
