"""A node with a journal directory, after a crash at every disk operation.

Its two disks lose their unsynced data separately.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import pytest

from distlog.errors import DataDirectoryUnusable, DiskFailed
from tests.crash.faulty_disks import NoDirectorySync, NoSync, planted
from tests.crash.node import move_life
from tests.crash.node.crashes import crash_twice, cut_everywhere, fail_every_sync
from tests.crash.node.move_life import CommandLife
from tests.crash.node.node_life import Life
from tests.crash.node.switch_life import NODE, SwitchLife
from tests.support.crash_tally import CrashTally
from tests.support.damage import READING
from tests.support.two_disks import MOUNT, TwoDisks


def on_two_disks(life: Any, mount: str = MOUNT) -> Any:
    life.disk = TwoDisks(mount=mount)
    return life


# The workloads, and the distance between the crashes of the sample.
LIVES: dict[str, tuple[Callable[[], Any], int]] = {
    "first start, run": (lambda: on_two_disks(Life()), 23),
    "snapshot": (lambda: on_two_disks(SwitchLife(), f"{NODE}/journal"), 47),
    "move": (partial(CommandLife, move_life.move_out), 7),
    "move back": (partial(CommandLife, move_life.move_back), 7),
    "recover": (partial(CommandLife, move_life.recover_alone), 23),
    "lost journal": (partial(CommandLife, move_life.recover_without_journal), 23),
    "rejoin": (partial(CommandLife, move_life.come_back), 23),
}


def lose_one_everywhere(life: Any, seed: int, step: int = 1) -> int:
    """Kill the process before every `step`-th operation; return the number of cases.

    Each kill comes alone, or with a power cut of one of the two disks.
    """
    random = Random(seed)
    cases = operations = 0

    def lose(operation: str, path: str) -> None:
        nonlocal cases, operations
        if operation not in READING:
            operations += 1
        if operation not in READING and operations % step == 0:
            for disks in (life.disk.kill(), *life.disk.lose_one(random)):
                life.check(disks)
                cases += 1

    life.live(seed, lose)
    return cases


@pytest.mark.sampled
@pytest.mark.parametrize("name", LIVES)
def test_survives_loss_of_either_disks_cache(name: str, tally: CrashTally, first_seed: int) -> None:
    (begin, step) = LIVES[name]
    kind = f"{name}: one disk loses its power"
    tally.count(
        "two disks", kind, lose_one_everywhere(begin(), first_seed, 1 if tally.full else step)
    )
    tally.require("two disks", kind, 200 if tally.full else 10)


@pytest.mark.sampled
@pytest.mark.parametrize("name", LIVES)
def test_survives_power_cut_of_both(name: str, tally: CrashTally, first_seed: int) -> None:
    (begin, step) = LIVES[name]
    kind = f"{name}: both do, any part kept"
    cases = cut_everywhere(
        begin(), first_seed, count=1, full=tally.full, step=1 if tally.full else step
    )
    tally.count("two disks", kind, cases)
    tally.require("two disks", kind, 60 if tally.full else 3)


@pytest.mark.sampled
@pytest.mark.parametrize("name", LIVES)
def test_survives_failed_sync_of_either(name: str, tally: CrashTally) -> None:
    kind = f"{name}: every single sync fails"
    begin = LIVES[name][0]
    tally.count("two disks", kind, fail_every_sync(begin, 0, (DiskFailed, DataDirectoryUnusable)))
    tally.require("two disks", kind, 5)


@pytest.mark.full
def test_survives_loss_of_one_disk_during_recovery(tally: CrashTally, first_seed: int) -> None:
    kind = "first start, run: a second loss during the start"
    survivors: Any = TwoDisks.lose_one
    life = on_two_disks(Life())
    tally.count(
        "two disks", kind, crash_twice(life, first_seed, survivors, step=5 if tally.full else 123)
    )
    tally.require("two disks", kind, 300)


FAULTS = {
    "the copies are not synced": planted(NoSync, lambda path: path.endswith(".journal")),
    "their names are not synced": planted(NoDirectorySync, lambda path: path.endswith("/journal")),
    "the pairing is not synced": planted(NoSync, lambda path: "journal.json" in path),
    "FORMAT is not synced": planted(NoSync, lambda path: "FORMAT" in path),
}


@pytest.mark.sampled
@pytest.mark.parametrize("fault", FAULTS)
def test_omitted_sync_in_move_is_found(fault: str) -> None:
    with pytest.raises(AssertionError):
        lose_one_everywhere(CommandLife(move_life.move_out, FAULTS[fault]), 0, step=5)
