"""Crashes at every disk operation of a workload.

Shared by the crash matrices of the journal and of the data directory.
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Protocol

import pytest

from distlog.errors import DistlogError
from tests.support.damage import READING, SYNCING, is_change, power_cuts
from tests.support.simulated_disk import Hook, SimulatedDisk

# The disk states that a second crash can leave, to be opened in turn.
Survivors = Callable[[SimulatedDisk, Random], Iterable[SimulatedDisk]]


class Life(Protocol):
    """A workload on a disk, and the invariants that must hold after any crash."""

    disk: SimulatedDisk

    def live(self, seed: int, hook: Hook | None) -> None:
        """Run the workload for `seed`; `hook` is called before each disk operation."""

    def check(self, disk: SimulatedDisk) -> None:
        """Open the crashed disk, and check it against everything acknowledged so far."""


def cut_everywhere(
    life: Life, seed: int, *, count: int, full: bool, singles_every: int = 1, step: int = 1
) -> int:
    """Run the workload, check the disk after every power cut, and return the number of cases.

    `count` is the number of random subsets of unsynced changes.
    Each single change is tried at every `singles_every`-th operation.
    The other cuts are tried at every `step`-th operation.
    """
    random = Random(seed)
    cases = operations = 0

    def cut(operation: str, path: str) -> None:
        nonlocal cases, operations
        if not is_change(life.disk, operation, path):
            return
        operations += 1
        if operations % step:
            return
        singles = full or operations % singles_every == 0
        none = step > 1 or operation in SYNCING
        for survivor in power_cuts(
            life.disk, random, count=count, full=full, singles=singles, none=none
        ):
            life.check(survivor)
            cases += 1

    life.live(seed, cut)
    return cases


def kill_everywhere(life: Life, seed: int) -> int:
    """Run the workload, check a kill before each operation, and return the number of cases."""
    cases = 0

    def kill(operation: str, path: str) -> None:
        nonlocal cases
        if is_change(life.disk, operation, path):
            life.check(life.disk.kill())
            cases += 1

    life.live(seed, kill)
    return cases


def crash_twice(life: Life, seed: int, survivors: Survivors, *, step: int = 1) -> int:
    """Crash at every `step`-th operation, and again during recovery; return the number of cases."""
    random = Random(seed)
    cases = operations = 0

    def crash(operation: str, path: str) -> None:
        nonlocal cases, operations
        operations += 1
        if operation not in READING and operations % step == 0:
            for disk in (life.disk.kill(), life.disk.crash(random)):
                cases += crash_again(life, disk, random, survivors)

    life.live(seed, crash)
    return cases


def crash_again(life: Life, disk: SimulatedDisk, random: Random, survivors: Survivors) -> int:
    """Crash at every operation of opening `disk`; return the number of cases."""
    cases = 0

    def again(operation: str, path: str) -> None:
        nonlocal cases
        if not is_change(disk, operation, path):
            return
        for survivor in survivors(disk, random):
            life.check(survivor)
            cases += 1

    disk.hook = again
    life.check(disk)
    return cases


def fail_every_sync(
    begin: Callable[[], Life], seed: int, raised: tuple[type[DistlogError], ...]
) -> int:
    """Fail each sync with `raised`, restart, and cut the power; return the number of cases."""
    whole = begin()
    syncs: list[int] = []

    def note(operation: str, path: str) -> None:
        if operation in SYNCING:
            syncs.append(whole.disk.operation_count)

    whole.live(seed, note)
    for number in syncs:
        life = begin()
        life.disk.fail_at = number
        with pytest.raises(raised):
            life.live(seed, None)
        life.check(life.disk.kill())
    return len(syncs)


def cut_node(life: Life, seed: int, *, full: bool) -> int:
    return cut_everywhere(life, seed, count=1, full=full, singles_every=6)
