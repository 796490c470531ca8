"""Open a data directory after a crash at every disk operation of a workload or a recovery."""

from random import Random

import pytest

from distlog.errors import DataDirectoryUnusable, DiskFailed
from tests.crash.node.crashes import (
    crash_twice,
    cut_node,
    fail_every_sync,
    kill_everywhere,
)
from tests.crash.node.node_life import Life
from tests.support.crash_tally import CrashTally
from tests.support.simulated_disk import SimulatedDisk


def test_survives_power_cut_at_any_operation(tally: CrashTally, first_seed: int) -> None:
    kind = "power cut at every operation, any part kept"
    for seed in tally.seeds(first_seed, 8, sample=range(1)):
        tally.count("data directory", kind, cut_node(Life(), seed, full=tally.full))
    tally.require("data directory", kind, 750)


def test_survives_kill_then_power_cut(tally: CrashTally, first_seed: int) -> None:
    kind = "killed at every operation, power cut after the start"
    for seed in tally.seeds(first_seed, 8, sample=range(1)):
        tally.count("data directory", kind, kill_everywhere(Life(), seed))
    tally.require("data directory", kind, 150)


@pytest.mark.full
def test_survives_second_crash_during_recovery(tally: CrashTally, first_seed: int) -> None:
    kind = "second crash at every operation of the start"
    for seed in tally.seeds(first_seed, 3, sample=range(1)):
        step = 1 if tally.full else 61
        tally.count("data directory", kind, crash_twice(Life(), seed, two_cuts, step=step))
    tally.require("data directory", kind, 300)


def two_cuts(disk: SimulatedDisk, random: Random) -> tuple[SimulatedDisk, SimulatedDisk]:
    return disk.crash_keeping([]), disk.crash(random)


def test_failed_sync_data_is_not_trusted(tally: CrashTally, first_seed: int) -> None:
    kind = "every single sync fails, restart, power cut after it"
    for seed in tally.seeds(first_seed, 8, sample=range(1)):
        tally.count("data directory", kind, fail_syncs(seed))
    tally.require("data directory", kind, 60)


def fail_syncs(seed: int) -> int:
    return fail_every_sync(Life, seed, (DiskFailed, DataDirectoryUnusable))
