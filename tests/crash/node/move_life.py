"""Offline commands on a node with two disks, and the invariants after a crash."""

from collections.abc import Callable
from contextlib import closing
from functools import cache
from random import Random
from typing import Any

from distlog.cluster.replica.checkpoints import recover
from distlog.cluster.snapshot.offline import force_new_cluster, move_journal, rejoin
from distlog.errors import DataDirectoryUnusable, DistlogError
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal_directory import examine, journal_files
from tests.crash.node.node_life import JOURNAL_DIR, PATH, Life, state_of
from tests.support.damage import content
from tests.support.simulated_disk import Hook
from tests.support.two_disks import TwoDisks

Command = Callable[[Any, Random], object]


def move_out(disk: Any, random: Random) -> None:
    move_journal(disk, PATH, JOURNAL_DIR, random=random)


def move_back(disk: Any, random: Random) -> None:
    move_journal(disk, PATH, None, random=random)


def moment(disk: Any) -> str:
    """Return a name that sorts after those of all backups so far."""
    return f"{sum(name.startswith('backup-') for name in disk.list_directory(PATH)):03d}"


def recover_alone(disk: Any, random: Random) -> None:
    force_new_cluster(disk, PATH, random=random, now=moment(disk))


def recover_without_journal(disk: Any, random: Random) -> None:
    force_new_cluster(disk, PATH, random=random, now=moment(disk), without_journal=True)


def come_back(disk: Any, random: Random) -> None:
    # With the id, because a power cut may lose both names of node.json while it moves.
    rejoin(disk, PATH, random=random, now=moment(disk), node_id="n1", progress=lambda size: None)


@cache
def _lived(seed: int) -> Any:
    life: Any = Life()
    life.disk = TwoDisks()
    life.live(seed)
    return life.disk.crash_keeping(life.disk.unsynced())


def stopped_node(seed: int = 0) -> Any:
    """Return the two disks of a node that has run with a journal directory."""
    return _lived(seed).kill()


def journal_dir_of(disk: Any) -> str | None:
    """Return the --journal-dir that the data directory asks for."""
    return JOURNAL_DIR if content(disk, f"{PATH}/FORMAT") == b"2\n" else None


def start(
    disk: Any, journal_dir: str | None, node_id: str = "n1", path: str = PATH
) -> tuple[Any, ...]:
    """Open the directories as a node does.  Return its identity, its promises and its records."""
    with closing(DataDirectory.open(disk, path, node_id, Random(7), journal_dir)) as directory:
        with directory.naming_older_copies():
            recovered = recover(
                disk,
                journal_path=directory.journal_path,
                checkpoint_path=directory.checkpoint_path,
                topics_path=directory.topics_path,
            )
        with closing(recovered.journal) as journal, closing(recovered.state_machine) as machine:
            directory.require_journal_up_to(journal.durable_sequence)
            directory.begin_generation(journal.durable_sequence)
            entries = (
                journal.entries(journal.first_index, journal.last_index + 1) if len(journal) else []
            )
            return directory.directory_id, (journal.term, journal.vote, entries), state_of(machine)


class CommandLife:
    """One command on a stopped node.  The disk's hook can interrupt `live` anywhere."""

    def __init__(self, command: Command, through: Callable[[Any], Any] = lambda disk: disk) -> None:
        self.command = command
        self.through = through
        self.disk = stopped_node()
        if command is move_out:
            move_back(self.disk, Random(1))
            self.disk = self.disk.kill()
        self.before = start(self.disk.kill(), journal_dir_of(self.disk))
        self.random = Random(0)

    def live(self, seed: int, hook: Hook | None = None) -> None:
        self.random = Random(seed)
        self.disk.hook = hook
        self.command(self.through(self.disk), self.random)
        self.disk.hook = None
        self.check(self.disk.crash_keeping([]))

    def check(self, disk: Any) -> None:
        try:
            if self.command in (move_out, move_back):
                self._check_move(disk)
            else:
                self._check_new_member(disk)
        except DistlogError as error:
            raise AssertionError(f"it does not open: {error}") from error

    def _check_move(self, disk: Any) -> None:
        """The node starts with all that it had.

        Both commands then work, whichever was interrupted.
        """
        started = disk.kill()
        assert start(started, journal_dir_of(started)) == self.before
        started = started.crash_keeping([])
        assert start(started, journal_dir_of(started)) == self.before
        for command in (move_out, move_back):
            again = disk.kill()
            command(again, self.random)
            again = again.crash_keeping([])
            is_out = command is move_out
            assert start(again, JOURNAL_DIR if is_out else None) == self.before
            if command is self.command:
                old = f"{PATH}/groups/0/journal" if is_out else f"{JOURNAL_DIR}/journal"
                assert not journal_files(again, old), "the old files stay"
                assert is_out or examine(again, JOURNAL_DIR, PATH) is None

    def _check_new_member(self, disk: Any) -> None:
        """The old member starts with all its promises, or not at all.

        The command can be repeated.
        """
        started = disk.kill()
        try:
            found = start(started, journal_dir_of(started))
        except DataDirectoryUnusable as error:
            assert "node.json is missing" in error.problem  # noqa: PT017 (a start may succeed too)
        else:
            assert found[0] != self.before[0] or found == self.before
        self.command(disk, self.random)
        disk = disk.crash_keeping([])
        is_recovering = self.command is recover_without_journal
        directory_id, promises, state = start(disk, None if is_recovering else JOURNAL_DIR)
        assert directory_id != self.before[0]
        if self.command is come_back:
            assert promises == (0, None, [])
        else:
            assert state == self.before[2]
            assert promises[0] > self.before[1][0]
