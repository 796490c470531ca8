"""Disk damage: truncated, torn and flipped bytes, and power cuts that lose unsynced data.

Every function returns a new disk and leaves its argument unchanged.
"""

from collections.abc import Iterator
from itertools import combinations
from random import Random

from tests.support.simulated_disk import SimulatedDisk

# These operations change nothing, so a power cut before one of them equals a power cut before the
# next operation.
READING = frozenset({"read", "map"})
SYNCING = frozenset({"sync", "sync directory"})
# The full matrix tries all subsets of up to this many unsynced changes.
SUBSETS_MAX = 8


class PowerCut(Exception):
    """The machine stopped before this disk operation."""


def is_change(disk: SimulatedDisk, operation: str, path: str) -> bool:
    """Tell whether the operation that a hook announces changes the disk."""
    return operation not in READING and not (operation == "open" and disk.exists(path))


def files_of(disk: SimulatedDisk, path: str) -> dict[str, bytes]:
    """Return the bytes of every file below `path`."""
    found: dict[str, bytes] = {}
    for name in disk.list_directory(path):
        below = f"{path}/{name}"
        if disk.is_directory(below):
            found |= files_of(disk, below)
        else:
            found[below] = content(disk, below)
    return found


def content(disk: SimulatedDisk, path: str) -> bytes:
    file = disk.open(path, writable=False)
    return file.read_at(0, file.size())


def flipped(disk: SimulatedDisk, path: str, position: int, bit: int) -> SimulatedDisk:
    """Return the disk with one bit of a file changed, durably."""
    twin = disk.kill()
    file = twin.open(path)
    file.write_at(position, [bytes([file.read_at(position, 1)[0] ^ 1 << bit])])
    file.sync()
    return twin


def cut(disk: SimulatedDisk, path: str, size: int) -> SimulatedDisk:
    """Return the disk with a file that ends after `size` bytes."""
    twin = disk.kill()
    twin.open(path).truncate(size)
    return twin


def torn(disk: SimulatedDisk, path: str, position: int, before: bytes) -> SimulatedDisk:
    """Return the disk with a file torn at `position`.

    From there on, the bytes revert to `before`, or to zeros beyond the end of `before`.
    """
    twin = disk.kill()
    file = twin.open(path)
    size = file.size()
    rest = before[position:size]
    file.write_at(position, [rest + bytes(size - position - len(rest))])
    return twin


def power_cuts(
    disk: SimulatedDisk,
    random: Random,
    *,
    count: int,
    full: bool,
    singles: bool = True,
    none: bool = True,
) -> Iterator[SimulatedDisk]:
    """Yield the disks that a power cut may leave.

    The disks keep no unsynced change, all changes, each change alone, and `count` random subsets.
    The full matrix also loses each change alone, and tries every subset if the changes are few.

    The disk that keeps no change rarely differs between two syncs, so a sample asks for `none` only
    before syncs.
    """
    items = disk.unsynced()
    if none or full or not items:
        yield disk.crash_keeping([])
    if not items:
        return
    yield disk.crash_keeping(items)
    if full and len(items) <= SUBSETS_MAX:
        for size in range(1, len(items)):
            for kept in combinations(items, size):
                yield disk.crash_keeping(kept)
        return
    if singles and len(items) > 1:
        for place, item in enumerate(items):
            yield disk.crash_keeping([item])
            if full:
                yield disk.crash_keeping([*items[:place], *items[place + 1 :]])
    for _ in range(count):
        yield disk.crash(random)
