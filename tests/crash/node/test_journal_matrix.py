"""Open the journal after a crash at every disk operation of a workload or a recovery."""

from functools import partial

from distlog.errors import DiskFailed
from tests.crash.node.crashes import crash_twice, fail_every_sync, kill_everywhere
from tests.crash.node.journal_life import (
    FilledLife,
    Life,
    UnsyncedLife,
    cut_journal,
)
from tests.support.crash_tally import CrashTally
from tests.support.damage import power_cuts


class KilledLife(UnsyncedLife):
    """The same workload, but the process is killed and the machine keeps running."""

    @property
    def kept_sequence(self) -> int:
        return self.history.journal.acknowledgeable_sequence


def test_survives_power_cut_at_any_operation(tally: CrashTally, first_seed: int) -> None:
    kind = "power cut at every operation, any part kept"
    for seed in tally.seeds(first_seed, 60, sample=range(10)):
        tally.count("journal", kind, cut_journal(Life(), seed, full=tally.full))
    tally.require("journal", kind, 800)


def test_survives_kill_then_power_cut(tally: CrashTally, first_seed: int) -> None:
    kind = "killed at every operation, power cut after the recovery"
    for seed in tally.seeds(first_seed, 100, sample=range(10)):
        tally.count("journal", kind, kill_everywhere(Life(), seed))
    tally.require("journal", kind, 200)


def test_os_mode_power_cut_keeps_synced_and_votes(tally: CrashTally, first_seed: int) -> None:
    """Recovery treats the lost part as a torn tail, never as corruption."""
    kind = "power cut at every operation, durability os"
    for seed in tally.seeds(first_seed, 60, sample=range(6)):
        tally.count("journal", kind, cut_journal(UnsyncedLife(), seed, full=tally.full))
    tally.require("journal", kind, 800)


def test_os_mode_kill_keeps_all_acknowledged(tally: CrashTally, first_seed: int) -> None:
    kind = "killed at every operation, durability os"
    for seed in tally.seeds(first_seed, 100, sample=range(10)):
        tally.count("journal", kind, kill_everywhere(KilledLife(), seed))
    tally.require("journal", kind, 150)


def test_survives_second_crash_during_recovery(tally: CrashTally, first_seed: int) -> None:
    kind = "second crash at every operation of the recovery"
    survivors = partial(power_cuts, count=1, full=tally.full)
    for seed in tally.seeds(first_seed, 20, sample=range(4)):
        tally.count("journal", kind, crash_twice(Life(), seed, survivors))
    tally.require("journal", kind, 800)


def test_failed_sync_data_is_not_trusted(tally: CrashTally, first_seed: int) -> None:
    kind = "every single sync fails, restart, power cut after it"
    for seed in tally.seeds(first_seed, 60, sample=range(12)):
        tally.count("journal", kind, fail_every_sync(Life, seed, (DiskFailed,)))
    tally.require("journal", kind, 100)


def test_filled_files_survive_every_crash(tally: CrashTally, first_seed: int) -> None:
    kind = "power cut, kill or failed sync at every operation, many pages of zeros"
    for seed in tally.seeds(first_seed, 20, sample=range(2)):
        tally.count("journal", kind, cut_journal(FilledLife(), seed, full=tally.full))
        tally.count("journal", kind, kill_everywhere(FilledLife(), seed))
        tally.count("journal", kind, fail_every_sync(FilledLife, seed, (DiskFailed,)))
    tally.require("journal", kind, 200)
