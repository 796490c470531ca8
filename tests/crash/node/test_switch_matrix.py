"""Open a node after a crash at every disk operation of a snapshot's transfer and install.

The operations of the next start are tried too.
"""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from distlog.cluster.replica import checkpoints as recovery
from distlog.cluster.snapshot import install as switch
from distlog.errors import CorruptBatch, CorruptJournal, DiskFailed
from distlog.storage.incoming import Incoming
from distlog.storage.journal.journal import Journal
from distlog.storage.segment_files import SUFFIXES, segment_path
from tests.crash.faulty_disks import NoDirectorySync, NoSync, planted
from tests.crash.node.crashes import crash_twice, cut_everywhere, kill_everywhere
from tests.crash.node.switch_life import ORDERS, SwitchLife
from tests.support.crash_tally import CrashTally
from tests.support.simulated_disk import SimulatedDisk


def cut_switch(life: SwitchLife, seed: int, *, full: bool) -> int:
    return cut_everywhere(life, seed, count=1, full=full, singles_every=6)


def test_power_cut_leaves_old_or_new_state(tally: CrashTally, first_seed: int) -> None:
    kind = "power cut at every operation of copy and switch"
    for seed in tally.seeds(first_seed, 8, sample=range(1)):
        tally.count("switch", kind, cut_switch(SwitchLife(), seed, full=tally.full))
    tally.require("switch", kind, 600)


def test_kill_leaves_old_or_new_state(tally: CrashTally, first_seed: int) -> None:
    kind = "killed at every operation of copy and switch"
    for seed in tally.seeds(first_seed, 8, sample=range(2)):
        tally.count("switch", kind, kill_everywhere(SwitchLife(), seed))
    tally.require("switch", kind, 200)


@pytest.mark.full
def test_survives_second_crash_during_recovery(tally: CrashTally, first_seed: int) -> None:
    kind = "second crash at every operation of the start after a switch"
    for seed in tally.seeds(first_seed, 3, sample=range(1)):
        step = 1 if tally.full else 91
        tally.count("switch", kind, crash_twice(SwitchLife(), seed, two_cuts, step=step))
    tally.require("switch", kind, 300)


def two_cuts(disk: SimulatedDisk, random: Random) -> tuple[SimulatedDisk, SimulatedDisk]:
    return disk.crash_keeping([]), disk.crash(random)


def cut_some(begin: Callable[[], SwitchLife]) -> None:
    """Search for a planted fault.  Try every seventh operation first, which is usually quicker."""
    cut_everywhere(begin(), 0, count=1, full=False, singles_every=6, step=7)
    for seed in range(4):
        cut_switch(begin(), seed, full=False)


# --- Planted faults -------------------------------------------------------------------------------

FAULTS = {
    "staged segments are not synced before the switch": planted(
        NoSync, lambda path: "/incoming/parts/" in path
    ),
    "names of staged segments are not synced before the switch": planted(
        NoDirectorySync, lambda path: "/incoming/topics/" in path
    ),
    "the note of the switch is not synced": planted(NoSync, lambda path: path.endswith("/switch")),
    "the new checkpoint is not synced": planted(
        NoSync, lambda path: path.endswith("/node/checkpoint.new")
    ),
    "the names of the linked segments are not synced": planted(
        NoDirectorySync, lambda path: "/node/topics/" in path
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("fault", FAULTS)
def test_omitted_sync_is_found(fault: str) -> None:
    with pytest.raises(AssertionError):
        cut_some(lambda: SwitchLife(FAULTS[fault]))


def test_missing_hard_links_fail_before_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(disk: SimulatedDisk, path: str, new: str) -> None:
        raise DiskFailed(path=path, operation="link", problem="Operation not permitted")

    life = SwitchLife()
    monkeypatch.setattr(SimulatedDisk, "link", refuse)
    with pytest.raises(switch.SnapshotIncomplete, match="hard links"):
        life.live(0)
    life.check(life.disk)


def test_stale_staged_segment_replaces_no_longer_one_of_the_node() -> None:
    """An earlier transfer has staged the beginning of a segment, which the node then completed."""

    def with_leftovers(incoming: Incoming, path: str, image: Any, listings: Any, **options: Any):
        listing = listings[ORDERS][0]
        assert incoming.replace_segment(ORDERS, listing)
        for suffix in SUFFIXES:
            staged = segment_path(incoming.staged_path(ORDERS), listing.base_offset, suffix)
            incoming.disk.open(staged, create=True).close()
        switch.commit_snapshot(incoming, path, image, listings, **options)

    life = SwitchLife(put=with_leftovers)
    life.live(0)
    life.check(life.disk)


def test_install_without_marker_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(switch, "_write_install_marker", lambda *_: None)
    monkeypatch.setattr(switch, "_require_links", lambda *_: None)
    with pytest.raises(AssertionError):
        kill_everywhere(SwitchLife(), 0)


def test_segments_moved_too_early_are_found() -> None:
    def early(incoming: Incoming, checkpoint_path: str, *rest: Any, **options: Any) -> None:
        switch._link_staged(incoming, incoming.disk)
        switch.commit_snapshot(incoming, checkpoint_path, *rest, **options)

    with pytest.raises(AssertionError):
        cut_some(lambda: SwitchLife(put=early))


def test_term_and_vote_lost_in_install_are_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begin_anew = recovery.begin_anew_unless_fit

    def forgetful(journal: Journal, image: Any) -> None:
        begin_anew(journal, image)
        journal.term = image.term
        journal.vote = None

    monkeypatch.setattr(recovery, "begin_anew_unless_fit", forgetful)
    with pytest.raises(AssertionError, match="term or its vote"):
        kill_everywhere(SwitchLife(), 0)


def test_bytes_contradicting_table_are_not_reused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Careless(SwitchLife):
        def _copy_segment(self, incoming: Any, source: Any, topic_id: int, listing: Any) -> None:
            begin = incoming.begin

            def begin_with_rot(*arguments: Any) -> Any:
                part = begin(*arguments)
                write = part.write
                part.write = lambda suffix, position, data: write(suffix, position, rotten(data))
                return part

            monkeypatch.setattr(incoming, "begin", begin_with_rot)
            super()._copy_segment(incoming, source, topic_id, listing)

    with pytest.raises(CorruptBatch):
        Careless().live(0)
    # Without that check, the reader would find the damage.
    monkeypatch.setattr("distlog.storage.incoming.first_fault", lambda *_: None)
    with pytest.raises((AssertionError, CorruptBatch, CorruptJournal)):
        kill_everywhere(Careless(), 0)


def rotten(data: bytes) -> bytes:
    return bytes([data[0] ^ 1]) + data[1:] if data else data
