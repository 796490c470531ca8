"""Every way in which a data directory and its journal directory can disagree."""

from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from distlog.base.disk import RealDisk
from distlog.base.reserve import Reserve, ReservedDisk, ReservePair
from distlog.cluster.raft.space import Space
from distlog.cluster.replica.checkpoints import recover
from distlog.cluster.snapshot.offline import force_new_cluster, move_journal, rejoin
from distlog.errors import (
    CorruptJournal,
    DataDirectoryInUse,
    DataDirectoryUnusable,
    DistlogError,
    JournalDirectoryUnusable,
    StorageFull,
)
from distlog.offline.stopped_node import survey_directory
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal.journal import Journal
from distlog.storage.journal_directory import journal_files
from distlog.storage.whole_files import replace_file
from tests.crash.node.move_life import (
    come_back,
    move_back,
    move_out,
    recover_alone,
    recover_without_journal,
    start,
    stopped_node,
)
from tests.crash.node.node_life import JOURNAL_DIR, PATH, Life
from tests.support.damage import files_of, flipped
from tests.support.journal_history import sync
from tests.support.simulated_disk import SimulatedDisk
from tests.support.two_disks import MOUNT, TwoDisks


def mounted(data: Any, journal: Any) -> Any:
    """Return a machine with the data's disk of one machine, and the journal's disk of another."""
    return TwoDisks(data.first.kill(), journal.second.kill())


def refusal(disk: Any, journal_dir: str | None = JOURNAL_DIR, **options: str) -> str:
    """Return the error of a start, which must change no file."""
    before = files_of(disk.first, ""), files_of(disk.second, "")
    with pytest.raises(DistlogError) as caught:
        start(disk, journal_dir, **options)
    assert (files_of(disk.first, ""), files_of(disk.second, "")) == before
    return str(caught.value)


def new_node(node_id: str) -> Any:
    disk: Any = TwoDisks()
    DataDirectory.open(disk, PATH, node_id, Random(9), JOURNAL_DIR).close()
    return disk


def test_without_flag_nothing_is_added() -> None:
    disk = SimulatedDisk()
    start(disk, None)
    assert disk.list_directory(PATH) == ["FORMAT", "LOCK", "groups", "node.json"]
    assert files_of(disk, PATH)[f"{PATH}/FORMAT"] == b"1\n"


def test_unmounted_journal_is_refused() -> None:
    disk = mounted(stopped_node(), TwoDisks())
    assert "Mount the journal's disk" in refusal(disk)
    disk.make_directory(JOURNAL_DIR)
    assert "empty or missing" in refusal(disk)


def test_unmounted_data_is_refused() -> None:
    assert "Mount the data's disk" in refusal(mounted(TwoDisks(), stopped_node()))


def test_other_journals_are_refused() -> None:
    assert "of node n2, not n1" in refusal(mounted(stopped_node(), new_node("n2")))
    assert "another data directory" in refusal(mounted(stopped_node(), new_node("n1")))


def test_swapped_paths_are_refused() -> None:
    assert "swapped" in refusal(stopped_node(), PATH, path=JOURNAL_DIR)
    assert "it is a journal directory" in refusal(stopped_node(), None, path=JOURNAL_DIR)


def test_forgotten_flag_is_refused() -> None:
    assert f"its journal is in {JOURNAL_DIR}" in refusal(stopped_node(), None)


def test_added_flag_names_the_command() -> None:
    disk = stopped_node()
    move_back(disk, Random(1))
    assert f"distlog move-journal --data-dir {PATH} --to {JOURNAL_DIR}" in refusal(disk)


def test_foreign_files_are_refused() -> None:
    disk: Any = TwoDisks()
    replace_file(disk, MOUNT, "notes.txt", b"mine")
    assert "not empty" in refusal(disk, MOUNT)
    assert "not a directory" in refusal(disk, f"{MOUNT}/notes.txt")


@pytest.mark.parametrize("journal", ["data", "data/journal", ".", "link/journal", "other/../data/"])
def test_overlapping_paths_are_refused(tmp_path: Path, journal: str) -> None:
    (tmp_path / "link").symlink_to("data")
    with pytest.raises(JournalDirectoryUnusable, match="overlaps"):
        DataDirectory.open(RealDisk(), f"{tmp_path}/data", "n1", Random(1), f"{tmp_path}/{journal}")
    assert not (tmp_path / "data").exists()


def test_link_to_journal_directory_is_refused(tmp_path: Path) -> None:
    data = tmp_path / "data"
    journal = tmp_path / "data-journal"
    DataDirectory.open(RealDisk(), str(data), "n1", Random(1), str(journal)).close()
    (data / "groups/0/journal").rmdir()
    (data / "groups/0/journal").symlink_to(journal / "journal")
    with pytest.raises(JournalDirectoryUnusable, match="remove the link"):
        move_journal(RealDisk(), str(data), None, random=Random(2))


def copy_data(disk: Any, path: str) -> None:
    for name, data in files_of(disk, PATH).items():
        directory, _, file = name.replace(PATH, path, 1).rpartition("/")
        disk.make_directory(directory)
        replace_file(disk, directory, file, data)


def test_second_process_on_one_journal_is_refused() -> None:
    disk = stopped_node()
    copy_data(disk, "/copy")
    with (
        closing(DataDirectory.open(disk, PATH, "n1", Random(1), JOURNAL_DIR)),
        pytest.raises(DataDirectoryInUse, match="its own --journal-dir"),
    ):
        start(disk, JOURNAL_DIR, path="/copy")


def test_commands_on_a_copy_leave_the_journal_alone() -> None:
    disk = stopped_node()
    copy_data(disk, "/copy")
    before = files_of(disk, JOURNAL_DIR)
    with pytest.raises(JournalDirectoryUnusable, match="may be a copy"):
        move_journal(disk, "/copy", None, random=Random(1))
    with pytest.raises(JournalDirectoryUnusable, match="may be a copy"):
        force_new_cluster(disk, "/copy", random=Random(1), now="1")
    done = rejoin(disk, "/copy", random=Random(1), now="2", progress=lambda size: None)
    assert (done.was_split, done.journal_backup_path) == (True, None)
    assert files_of(disk, JOURNAL_DIR) == before


def test_copies_from_before_a_start_are_refused() -> None:
    old = stopped_node()
    disk = stopped_node()
    start(disk, JOURNAL_DIR)
    assert "it is an older copy" in refusal(mounted(disk, old))
    start(disk, JOURNAL_DIR)
    assert "the data directory is an older copy" in refusal(mounted(old, disk))


@pytest.mark.parametrize("other", [TwoDisks, stopped_node, lambda: new_node("n2")])
def test_stop_adopts_no_journal_mounted_meanwhile(other: Any) -> None:
    disk = stopped_node()
    with closing(DataDirectory.open(disk, PATH, "n1", Random(1), JOURNAL_DIR)) as directory:
        directory.begin_generation()
        disk.second = other().second
        before = files_of(disk.first, ""), files_of(disk.second, "")
        with pytest.raises(JournalDirectoryUnusable):
            directory.begin_generation()
    assert (files_of(disk.first, ""), files_of(disk.second, "")) == before


def test_recover_never_ignores_the_named_journal() -> None:
    old = stopped_node()
    move_back(old, Random(1))
    disk = old.kill()
    move_out(disk, Random(2))
    mixed = mounted(old, disk)
    with pytest.raises(JournalDirectoryUnusable, match="has its own journal"):
        force_new_cluster(mixed, PATH, random=Random(3), now="1", journal_dir=JOURNAL_DIR)
    assert files_of(mixed, PATH) == files_of(old, PATH)


def test_move_to_a_full_disk_leaves_no_copy() -> None:
    disk = stopped_node()
    before = files_of(disk, PATH)
    disk.first.capacity = disk.first.used + 1
    with pytest.raises(StorageFull):
        move_back(disk, Random(1))
    assert files_of(disk, PATH) == before


def test_data_one_generation_behind_keeps_all_promises() -> None:
    old = stopped_node()
    disk = stopped_node()
    before = start(disk, JOURNAL_DIR)
    both = mounted(old, disk)
    assert start(both, JOURNAL_DIR) == before
    assert "it is an older copy" in refusal(mounted(both, disk))


def copies_of_one_run() -> tuple[Any, Any]:
    """Return the disks of a running node after its first checkpoint, and after its last."""
    copies = []

    class Copied(Life):
        def checkpoint(self, opened: Any) -> None:
            super().checkpoint(opened)
            copies.append(self.disk.kill())

    life: Any = Copied()
    life.disk = TwoDisks()
    life.live(0)
    return copies[0], copies[-1]


def test_copies_from_before_a_checkpoint_are_refused() -> None:
    old, new = copies_of_one_run()
    for disk in (mounted(new, old), mounted(old, new)):
        assert "is an older copy, mount the latest" in refusal(disk)


def test_move_back_refuses_copies_from_before_a_checkpoint() -> None:
    old, new = copies_of_one_run()
    for disk in (mounted(new, old), mounted(old, new)):
        before = files_of(disk, PATH), files_of(disk, JOURNAL_DIR)
        with pytest.raises(CorruptJournal, match="is an older copy, mount the latest"):
            move_back(disk, Random(1))
        assert (files_of(disk, PATH), files_of(disk, JOURNAL_DIR)) == before


def test_old_snapshot_install_keeps_a_later_journal() -> None:
    disk = mounted(*copies_of_one_run())
    before = files_of(disk, JOURNAL_DIR)
    with pytest.raises(CorruptJournal, match="after the checkpoint"):
        recover(
            disk,
            journal_path=f"{JOURNAL_DIR}/journal",
            checkpoint_path=f"{PATH}/groups/0/checkpoint",
            topics_path=f"{PATH}/groups/0/topics",
            is_checkpoint_transferred=True,
        )
    assert files_of(disk, JOURNAL_DIR) == before


def test_data_from_before_the_cluster_is_refused() -> None:
    old = new_node("n1")
    disk = old.kill()
    with closing(Journal.open(disk, f"{JOURNAL_DIR}/journal")) as journal:
        journal.set_term_vote(1, "n2")
        sync(journal)
    assert "before its node had a cluster" in refusal(mounted(old, disk))


def test_lost_last_file_with_a_vote_is_refused() -> None:
    disk = stopped_node()
    files = f"{JOURNAL_DIR}/journal"
    with closing(Journal.open(disk, files)) as journal:
        journal.set_term_vote(99, "n2")
        sync(journal)
    start(disk, JOURNAL_DIR)
    disk.remove(f"{files}/{journal_files(disk, files)[-1]}")
    assert "copy the whole directory" in refusal(disk)
    with pytest.raises(JournalDirectoryUnusable, match="copy the whole directory"):
        move_back(disk, Random(1))


@pytest.mark.parametrize("command", [recover_alone, come_back])
def test_directories_of_the_old_member_are_refused(command: Any) -> None:
    old = stopped_node()
    disk = stopped_node()
    command(disk, Random(1))
    start(disk, JOURNAL_DIR)
    for mixed in (mounted(old, disk), mounted(disk, old)):
        assert "a rejoin or a recover" in refusal(mixed)


def test_older_data_never_overwrites_a_moved_journal() -> None:
    disk = stopped_node()
    move_back(disk, Random(1))
    copies = []
    disk.hook = lambda operation, path: copies.append(disk.kill())
    move_out(disk, Random(2))
    disk.hook = None
    start(disk, JOURNAL_DIR)
    before = files_of(disk, JOURNAL_DIR)
    for old in copies[::3]:
        if files_of(old, PATH)[f"{PATH}/FORMAT"] == b"1\n":
            mixed = mounted(old, disk)
            assert "older copy, do not start it" in refusal(mixed)
            with pytest.raises(JournalDirectoryUnusable):
                move_out(mixed, Random(3))
            assert files_of(mixed, JOURNAL_DIR) == before


@pytest.mark.parametrize("command", [move_out, move_back])
def test_edited_format_never_costs_the_journal(command: Any) -> None:
    disk = stopped_node()
    replace_file(disk, PATH, "FORMAT", b"1\n")
    before = files_of(disk, JOURNAL_DIR)
    with pytest.raises(JournalDirectoryUnusable):
        command(disk, Random(1))
    assert files_of(disk, JOURNAL_DIR) == before


def test_damaged_pairing_is_refused_and_can_be_replaced() -> None:
    disk = stopped_node()
    pairing = files_of(disk, PATH)[f"{PATH}/journal.json"]
    data = TwoDisks(flipped(disk.first, f"{PATH}/journal.json", 30, 1), disk.second.kill())
    journal = TwoDisks(
        disk.first.kill(), flipped(disk.second, f"{JOURNAL_DIR}/journal.json", 30, 1)
    )
    for damaged, path in ((data, PATH), (journal, JOURNAL_DIR)):
        assert "journal.json is damaged" in refusal(damaged)
        replace_file(damaged, path, "journal.json", pairing)
        assert start(damaged, JOURNAL_DIR) == start(disk.kill(), JOURNAL_DIR)


def test_lost_journal_needs_the_operators_word() -> None:
    whole = stopped_node()
    disk = mounted(whole, TwoDisks())
    with pytest.raises(JournalDirectoryUnusable, match="--without-journal"):
        recover_alone(disk, Random(1))
    survey = survey_directory(disk, PATH, deep=True)
    assert "journal-paired" in [fault.invariant for fault in survey.all_faults()]
    assert survey.partitions
    recover_without_journal(disk, Random(1))
    assert start(disk, None)[2] == start(whole, JOURNAL_DIR)[2]


def test_interrupted_command_is_named_instead_of_its_backup() -> None:
    disk = stopped_node()
    disk.remove(f"{PATH}/node.json")
    (fault,) = survey_directory(disk, PATH, deep=True).faults
    for problem in (refusal(disk), fault.problem):
        assert "did not finish, run it again" in problem


def test_survey_finds_the_journal() -> None:
    survey = survey_directory(stopped_node(), PATH, deep=True)
    assert survey.journal is not None
    assert survey.journal.path == f"{JOURNAL_DIR}/journal"
    assert survey.journal.terms
    assert not [note for note in survey.notes if "journal" in note]
    with pytest.raises(DataDirectoryUnusable, match="it is a journal directory"):
        survey_directory(stopped_node(), JOURNAL_DIR, deep=False)


@pytest.mark.parametrize("command", [come_back, recover_alone, recover_without_journal, move_out])
def test_offline_command_uses_the_reserves(command: Any) -> None:
    disk = stopped_node()
    directories = [PATH, JOURNAL_DIR]
    if command is move_out:
        move_back(disk, Random(1))
        directories = [PATH]
    for path in directories:
        Reserve(disk, f"{path}/reserve", 1 << 20).close()
        disk.disk_of(path).capacity = disk.disk_of(path).used
    command(disk, Random(1))
    journal_dir = None if command is recover_without_journal else JOURNAL_DIR
    DataDirectory.open(disk, PATH, "n1", Random(1), journal_dir).close()


@pytest.mark.parametrize("full", [PATH, JOURNAL_DIR])
def test_reserve_of_the_full_disk_pays(full: str) -> None:
    disk = new_node("n1")
    size = 1 << 20
    reserves = {path: Reserve(disk, f"{path}/reserve", size) for path in (PATH, JOURNAL_DIR)}
    pair = ReservePair(*reserves.values())
    space = Space(pair, ())
    space.taken(1, bytes(100_000))
    disk.disk_of(full).capacity = disk.disk_of(full).used
    ReservedDisk(disk, pair).open(f"{full}/file", create=True).write_at(0, [bytes(size - 4096)])
    assert [path for path, each in reserves.items() if not each.is_intact] == [full]
    assert (space.is_full, space.room()) == (True, 0)
    assert full + "/reserve" in str(space.refusal())
    # Applying needs only the data's disk.
    assert space.applicable(1) == (0 if full == PATH else 1)
    disk.disk_of(full).capacity = None
    assert pair.restore()
    assert not space.is_full
