"""A node's data directory: which node owns it, and where its parts are.

    FORMAT       1: the journal is in this directory; 2: it is in a journal directory.
                 Any other format is refused
    LOCK         held by the process that uses the directory
    node.json    node id, random directory id, and, once the cluster is formed, its id and voters;
                 on a data shard also the shard's number
    groups/0/    one Raft group: journal/, checkpoint, topics/PARTITION_ID/, and the marks of
                 journal_marks.py
    journal.json with format 2: names the journal directory (journal_directory.py)

The directory id is drawn when node.json is first written, and never changes.
A node that comes back with another id has lost its votes and entries.
FORMAT is written first, and node.json before the node votes or acknowledges.
So a node can distinguish an interrupted first start from a directory that lost files.

Only FORMAT says which journal counts.
A move copies the files, replaces FORMAT, and then deletes the old files.
Versions that know no journal directory refuse format 2, so they never begin an empty journal.
"""

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from random import Random

from distlog.base.disk import Disk, DiskLock
from distlog.errors import (
    CorruptCheckpoint,
    CorruptJournal,
    DataDirectoryInUse,
    DataDirectoryUnusable,
    DiskFailed,
    FormatUnsupported,
    JournalDirectoryUnusable,
)
from distlog.storage.journal.recovery import read_operations
from distlog.storage.journal_directory import (
    FILES_NAME,
    IF_LOST,
    PAIRING_NAME,
    JournalDirectory,
    Pairing,
    copy_journal,
    examine,
    journal_files,
    mismatch,
    read_pairing,
    remove_journal,
    require_empty,
)
from distlog.storage.segment_files import STORE
from distlog.storage.whole_files import (
    CHECKSUM_KEY,
    FORMAT_NAME,
    LOCK_NAME,
    RESERVE_NAME,
    TEMPORARY,
    empty_reserve,
    json_checksum,
    move,
    read_small,
    replace_file,
    replace_json,
)

FORMAT = 1
SPLIT_FORMAT = 2
FORMAT_TEXT = b"1\n"
SPLIT_FORMAT_TEXT = b"2\n"
# Marks the directory of a restore.  A restore cannot rename a temporary directory instead, because
# its target is often a mount point.
UNFINISHED = b"unfinished\n"
IDENTITY_NAME = "node.json"
GROUPS_NAME = "groups"
DIRECTORY_ID_SIZE = 16
IDENTITY_KEYS = frozenset({"node_id", "directory_id", "cluster_id", "voters"})
# A key of node.json while the node looks for others to form a cluster with
# (node/membership/formation.py).
PROPOSAL_KEY = "proposal"
# A key of node.json on all shards but shard 0.  Versions without shards refuse the directory then.
SHARD_KEY = "shard"
IS_JOURNAL_DIRECTORY = (
    "it is a journal directory: name the data directory, and this one with --journal-dir"
)
IDENTITY_MISSING = (
    f"{IDENTITY_NAME} is missing and {GROUPS_NAME}/ is not. If `distlog recover` or "
    f"`distlog cluster rejoin` did not finish, run it again. Do not copy {IDENTITY_NAME} from that "
    "command's backup: the node could forget votes and acknowledged records. If neither command "
    "ran, restore the file, or move the directory away and let the node come back as a new member"
)
# Names that may exist before FORMAT does.  An interrupted first start or the file system made them.
BEFORE_FORMAT = frozenset({LOCK_NAME, FORMAT_NAME + TEMPORARY, "lost+found"})


@dataclass(frozen=True, slots=True)
class DirectoryIdentity:
    """The content of node.json."""

    node_id: str
    # Random, hexadecimal.  It identifies this directory, not the node.
    directory_id: str
    # `cluster_id` and `voters` are None until the cluster is formed, and never change afterwards.
    cluster_id: str | None = None
    # The directory id of each voter, by node id.
    voters: dict[str, str] | None = None
    # Before the cluster is formed: the proposed voters, and whether the node has irrevocably agreed
    # to them.  None without a proposal.
    proposal: tuple[dict[str, str], bool] | None = None
    # The number of the node's shard.  It is stored with the cluster id, and never changes.
    shard: int = 0


class DataDirectory:
    """A data directory that this process holds."""

    def __init__(
        self,
        disk: Disk,
        path: str,
        lock: DiskLock | None,
        identity: DirectoryIdentity,
        version: int | None = FORMAT,
    ) -> None:
        """Use `open` or `open_offline`."""
        self._disk = disk
        self._lock = lock
        self._identity = identity
        self.path = path
        # Whether the journal is in a directory of its own.
        self.is_split = version == SPLIT_FORMAT
        # The journal's own directory, once it is checked and locked.
        self.journal_directory: JournalDirectory | None = None

    @classmethod
    def open(
        cls, disk: Disk, path: str, node_id: str, random: Random, journal_dir: str | None = None
    ) -> DataDirectory:
        """Open the directory for `node_id`, with its journal directory if it has one.

        Creates the files that a new node lacks.  Blocks.

        Raises DataDirectoryInUse, DataDirectoryUnusable, JournalDirectoryUnusable,
        FormatUnsupported or StorageFull, and then existing files are unchanged.
        """
        if journal_dir is not None and not cls.is_at(disk, path):
            # The data's disk may not be mounted, so check this before creating anything.
            require_empty(disk, journal_dir, path)
        directory = cls.open_without_journal(disk, path, node_id, random)
        try:
            directory._open_journal(journal_dir, random)
        except BaseException:
            directory.close()
            raise
        return directory

    @classmethod
    def open_without_journal(
        cls, disk: Disk, path: str, node_id: str, random: Random
    ) -> DataDirectory:
        """As `open`, but leave a journal directory alone."""
        return cls._open(disk, path, node_id, random, FORMAT_TEXT)

    @classmethod
    def _open(
        cls, disk: Disk, path: str, node_id: str, random: Random, format_text: bytes
    ) -> DataDirectory:
        try:
            _require_usable(disk, path)
            disk.make_directory(path)
            lock = _lock(disk, path)
            try:
                version = _read_format(disk, path)
                if version is None:
                    replace_file(disk, path, FORMAT_NAME, format_text)
                identity = _settle(disk, path, node_id, random)
            except BaseException:
                lock.release()
                raise
        except DiskFailed as error:
            raise DataDirectoryUnusable(path=path, problem=str(error)) from error
        return cls(disk, path, lock, identity, version)

    @classmethod
    def begin(
        cls,
        disk: Disk,
        path: str,
        node_id: str,
        random: Random,
        *,
        may_repeat: bool = False,
        shard: int = 0,
    ) -> DataDirectory:
        """Create a directory on which no node can start before `finish`.  Blocks.

        Raises DataDirectoryUnusable if the directory is not empty, and the errors of `open`.

        Args:
            may_repeat: Also accept a directory that was begun and never finished.  That directory
                keeps its identity and its logs, and loses everything else.
            shard: The shard that `form` stores.
        """
        if may_repeat and _is_unfinished(disk, path):
            lock = _lock(disk, path)
            try:
                # Another process may have finished the directory before the lock was taken.
                if _is_unfinished(disk, path):
                    identity = _settle(disk, path, node_id, random)
                    if identity.cluster_id is not None and identity.shard != shard:
                        problem = f"it was begun for shard {identity.shard}: name a new one"
                        raise DataDirectoryUnusable(path=path, problem=problem)
                    directory = cls(disk, path, lock, replace(identity, shard=shard))
                    for name in set(disk.list_directory(directory.group_path)) - {"topics"}:
                        _remove_tree(disk, f"{directory.group_path}/{name}")
                    disk.make_directory(directory.journal_path)
                    return directory
            except BaseException:
                lock.release()
                raise
            lock.release()
        if disk.is_directory(path) and not BEFORE_FORMAT.issuperset(disk.list_directory(path)):
            raise DataDirectoryUnusable(path=path, problem="it is not empty: name a new one")
        directory = cls._open(disk, path, node_id, random, UNFINISHED)
        directory._identity = replace(directory._identity, shard=shard)
        return directory

    def finish(self) -> None:
        """Allow nodes to start on a directory that `begin` created.  Blocks; durable on return."""
        replace_file(self._disk, self.path, FORMAT_NAME, FORMAT_TEXT)

    @classmethod
    def open_offline(cls, disk: Disk, path: str) -> DataDirectory:
        """Hold the directory of a stopped node for reading.  Changes nothing.

        Raises DataDirectoryInUse if the node runs, and DataDirectoryUnusable if this is no data
        directory.
        """
        try:
            _require_usable(disk, path)
            lock = _lock(disk, path) if disk.exists(f"{path}/{LOCK_NAME}") else None
            try:
                version = _read_format(disk, path)
                identity = _read_identity(disk, path)
                if identity is None:
                    problem = f"it has no {IDENTITY_NAME}: no node has used it"
                    if disk.exists(f"{path}/{GROUPS_NAME}"):
                        problem = IDENTITY_MISSING
                    raise DataDirectoryUnusable(path=path, problem=problem)
            except BaseException:
                if lock is not None:
                    lock.release()
                raise
        except DiskFailed as error:
            raise DataDirectoryUnusable(path=path, problem=str(error)) from error
        return cls(disk, path, lock, identity, version)

    @classmethod
    @contextmanager
    def hold(cls, disk: Disk, path: str) -> Iterator[DataDirectory]:
        """Hold the directory of a stopped node to change its owner.

        `identity_of` returns the previous owner.

        Raises DataDirectoryInUse if the node runs, and DataDirectoryUnusable if this is no data
        directory.
        """
        if not cls.is_at(disk, path):
            raise DataDirectoryUnusable(path=path, problem="it is no data directory of a node")
        _require_usable(disk, path)
        with closing(cls(disk, path, _lock(disk, path), DirectoryIdentity("", ""))) as directory:
            directory.is_split = _read_format(disk, path) == SPLIT_FORMAT
            yield directory

    def identity_of(self, backups: Sequence[str]) -> DirectoryIdentity | None:
        """Return the content of node.json, or None if it cannot be read.

        If this directory has no node.json, use the first of `backups` that has one.
        """
        for path in (self.path, *backups):
            try:
                identity = _read_identity(self._disk, path)
            except DataDirectoryUnusable:
                return None
            if identity is not None:
                return identity
        return None

    def become(self, identity: DirectoryIdentity) -> None:
        """Write a new identity to node.json.  Blocks; durable on return."""
        for name in ("journal", "topics"):
            self._disk.make_directory(f"{self.group_path}/{name}")
        if self._disk.exists(self.old_copy_path):
            # The mark does not hold for the new identity, but it would mislead an operator.
            self._disk.remove(self.old_copy_path)
        self._identity = identity
        self.begin_generation()
        _write_identity(self._disk, self.path, identity)

    @staticmethod
    def is_at(disk: Disk, path: str) -> bool:
        """Tell whether `path` looks like a data directory, complete or not."""
        return disk.exists(f"{path}/{FORMAT_NAME}") or disk.exists(f"{path}/{IDENTITY_NAME}")

    @property
    def node_id(self) -> str:
        return self._identity.node_id

    @property
    def directory_id(self) -> str:
        return self._identity.directory_id

    @property
    def cluster_id(self) -> str | None:
        """The cluster's id; None until it is formed."""
        return self._identity.cluster_id

    @property
    def shard(self) -> int:
        return self._identity.shard

    @property
    def voters(self) -> dict[str, str] | None:
        """Directory id by node id; None until the cluster is formed."""
        return self._identity.voters

    @property
    def group_path(self) -> str:
        return f"{self.path}/{GROUPS_NAME}/0"

    @property
    def format_path(self) -> str:
        return f"{self.path}/{FORMAT_NAME}"

    @property
    def reserve_path(self) -> str:
        return f"{self.path}/{RESERVE_NAME}"

    @property
    def journal_path(self) -> str:
        """The directory of the journal's files.

        For a split directory, `attach_journal` must have succeeded.
        """
        if not self.is_split:
            return self._inner_journal_path
        assert self.journal_directory is not None, "an unchecked journal must not be used"
        return self.journal_directory.files_path

    @property
    def _inner_journal_path(self) -> str:
        return f"{self.group_path}/journal"

    @property
    def checkpoint_path(self) -> str:
        return f"{self.group_path}/checkpoint"

    @property
    def synced_path(self) -> str:
        return f"{self.group_path}/journal.synced"

    @property
    def old_copy_path(self) -> str:
        return f"{self.group_path}/old-copy"

    @property
    def incoming_path(self) -> str:
        return f"{self.group_path}/incoming"

    @property
    def topics_path(self) -> str:
        return f"{self.group_path}/topics"

    def partition_path(self, partition_id: int) -> str:
        """Return the directory of a topic's log.

        The directory is named by the partition's id, since a topic's name may be used again.
        """
        return f"{self.topics_path}/{partition_id:020d}"

    def write_through(self, disk: Disk) -> None:
        """Use `disk` from now on: a running node passes the disk that draws on its reserves."""
        self._disk = disk

    def empty_reserves(self) -> None:
        """Free the space of a stopped node's reserves.  Its next start refills them.  Blocks."""
        empty_reserve(self._disk, self.path)
        if self.journal_directory is not None:
            empty_reserve(self._disk, self.journal_directory.path)

    def form(self, cluster_id: str, voters: Mapping[str, str], shard: int = 0) -> None:
        """Write the id and the voters of the cluster that this node belongs to, once and durably.

        Blocks.  A directory that has a data shard's number keeps it.
        """
        identity = replace(
            self._identity,
            cluster_id=cluster_id,
            voters=dict(voters),
            proposal=None,
            shard=self.shard or shard,
        )
        if identity == self._identity:
            return
        assert self.cluster_id is None, "a node belongs to one cluster for life"
        _write_identity(self._disk, self.path, identity)
        self._identity = identity

    @property
    def proposal(self) -> tuple[Mapping[str, str], bool]:
        """The voters that this node has proposed for a cluster, and whether it has agreed to them.

        Without a proposal, the voters are empty.
        """
        return self._identity.proposal or ({}, False)

    def propose(self, voters: Mapping[str, str], *, is_agreed: bool) -> None:
        """Write the proposed voters of a cluster, durably.

        Blocks.  Raises StorageFull, DiskFailed.
        """
        assert self.cluster_id is None, "a node that belongs to a cluster proposes no other"
        identity = replace(self._identity, proposal=(dict(voters), is_agreed))
        _write_identity(self._disk, self.path, identity)
        self._identity = identity

    def close(self) -> None:
        """Release the directory, and its journal directory."""
        if self.journal_directory is not None:
            self.journal_directory.close()
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    # --- The journal directory --------------------------------------------------------------------

    def _open_journal(self, journal_dir: str | None, random: Random) -> None:
        if journal_dir is None:
            if self.is_split:
                problem = (
                    f"its journal is in {self._pairing().journal_dir}: start `distlog serve` with "
                    "--journal-dir, or bring the journal back with `distlog move-journal "
                    f"--data-dir {shlex.quote(self.path)} --back`"
                )
                raise DataDirectoryUnusable(self.path, problem)
            return
        disk = self._disk
        if not self.is_split and self._has_journal_or_checkpoint():
            self._require_free(journal_dir, examine(disk, journal_dir, self.path))
            # The path may be mistyped or unmounted, so only the operator may move the journal
            # there.
            command = ["distlog", "move-journal", "--data-dir", self.path, "--to", journal_dir]
            problem = (
                "the journal is in the data directory: start without --journal-dir, or move it "
                f"with `{shlex.join(command)}`"
            )
            raise JournalDirectoryUnusable(journal_dir, problem)
        self.move_journal_to(journal_dir, random)
        if self.cluster_id is None and journal_files(disk, self.journal_path):
            problem = (
                "it is an older copy, from before its node had a cluster and began its journal: "
                "mount the latest data. If that is lost, run `distlog cluster rejoin`"
            )
            raise DataDirectoryUnusable(self.path, problem)

    def _has_journal_or_checkpoint(self) -> bool:
        disk = self._disk
        return bool(journal_files(disk, self.journal_path)) or disk.exists(self.checkpoint_path)

    def _pairing(self) -> Pairing:
        try:
            pairing = read_pairing(self._disk, self.path)
            if pairing is None:
                raise ValueError(f"{PAIRING_NAME} is missing")
        except ValueError as error:
            problem = (
                f"its {error}: replace it by the one in the journal directory, if you are sure "
                f"that this is the latest. {IF_LOST}"
            )
            raise DataDirectoryUnusable(self.path, problem) from error
        return pairing

    def _find_journal(self, own: Pairing) -> str:
        """Return the journal directory that a command uses if the operator names none."""
        found = examine(self._disk, own.journal_dir, self.path)
        is_own = found is not None and found.journal_id == own.journal_id
        if found is not None and is_own and found.data_dir != self._disk.real_path(self.path):
            # A command on a copy must not touch the journal of the original.
            problem = (
                f"it was last used with {found.data_dir}, and {self.path} may be a copy of that: "
                "name its journal with --journal-dir"
            )
            raise JournalDirectoryUnusable(own.journal_dir, problem)
        return own.journal_dir

    def attach_journal(self, journal_dir: str | None = None) -> None:
        """Check and hold the journal directory, if this directory has one.  Changes nothing.

        Raises JournalDirectoryUnusable, DataDirectoryUnusable or DataDirectoryInUse.

        Args:
            journal_dir: The directory's path; None for the path where it was last used.
        """
        if journal_dir and not self.is_split:
            # Otherwise a recover would use the journal of an older copy, although the operator has
            # named the latest.
            problem = (
                f"{self.path} has its own journal. If it is an older copy, mount the latest one. "
                "Otherwise omit --journal-dir"
            )
            raise JournalDirectoryUnusable(journal_dir, problem)
        if not self.is_split or self.journal_directory is not None:
            return
        disk = self._disk
        own = self._pairing()
        path = journal_dir or self._find_journal(own)
        identity = _read_identity(disk, self.path)
        directory_id = identity.directory_id if identity is not None else ""
        # The first check takes no lock, because locking would create a file in a wrong directory or
        # below a missing mount.
        if problem := mismatch(examine(disk, path, self.path), own, directory_id):
            raise JournalDirectoryUnusable(path, problem)
        journal = JournalDirectory(disk, path, self.path)
        problem = mismatch(journal.pairing, own, directory_id)
        if not problem and not disk.is_directory(journal.files_path):
            problem = (
                f"{journal.files_path} is missing: mount or copy the whole directory. {IF_LOST}"
            )
        if not problem and own.sequence and not journal_files(disk, journal.files_path):
            problem = f"{journal.files_path} is empty: mount or copy the whole directory. {IF_LOST}"
        if disk.real_path(self._inner_journal_path) == disk.real_path(journal.files_path):
            problem = f"{self._inner_journal_path} is a link to it: remove the link"
        if problem:
            journal.close()
            raise JournalDirectoryUnusable(path, problem)
        self.journal_directory = journal

    def require_journal_up_to(self, sequence: int) -> None:
        """Raise JournalDirectoryUnusable if the journal is shorter than at the last start or stop.

        Args:
            sequence: The journal's last operation.
        """
        if self.journal_directory is None:
            return
        known = self._pairing().sequence
        if sequence < known:
            problem = (
                f"its journal ends with operation {sequence}, but had {known}: mount or copy the "
                f"whole directory. {IF_LOST}"
            )
            raise JournalDirectoryUnusable(self.journal_directory.path, problem)

    @contextmanager
    def naming_older_copies(self) -> Iterator[None]:
        """Add the likely cause to an error that says that journal and checkpoint do not fit."""
        try:
            yield
        except (CorruptJournal, CorruptCheckpoint) as error:
            if self.journal_directory is None:
                raise
            pair = f"{self.path} or {self.journal_directory.path}"
            hint = f"if {pair} is an older copy, mount the latest one instead"
            raise replace(error, problem=f"{error.problem}; {hint}") from error

    def begin_generation(self, sequence: int = 0) -> None:
        """Increase the generation of a split directory, so that older journal copies are refused.

        Blocks.  Raises StorageFull and DescriptorsExhausted, and then both directories still fit.
        Raises JournalDirectoryUnusable if the journal directory was replaced.

        Args:
            sequence: The journal's last durable operation, if known.
        """
        journal = self.journal_directory
        disk = self._disk
        if journal is None:
            return
        own = self._pairing()
        last = examine(disk, journal.path, self.path)
        # The lock does not prevent a mount over the directory.
        # Adopting that pairing would let the node start with the wrong journal.
        if problem := mismatch(last, own, ""):
            raise JournalDirectoryUnusable(journal.path, problem)
        assert last is not None
        # An interrupted call may have left the data directory one generation behind.
        # It must never fall two behind, so complete that call first.
        disk.sync_directory(journal.path)
        if last != own:
            last.write(disk, self.path)
        disk.sync_directory(self.path)
        pairing = replace(
            last,
            directory_id=self.directory_id or last.directory_id,
            data_dir=disk.real_path(self.path),
            journal_dir=journal.path,
            generation=last.generation + 1,
            sequence=max(sequence, last.sequence),
        )
        journal.write(pairing, disk)
        pairing.write(disk, self.path)

    def move_journal_to(self, journal_dir: str, random: Random) -> None:
        """Move the journal to a journal directory, or finish an interrupted move.

        Blocks.  Raises the errors of `open`.
        """
        if not self.is_split:
            self._copy_journal_to(journal_dir, random)
        self.attach_journal(journal_dir)
        if self._pairing().generation == 0:
            # A killed process may have replaced FORMAT without a sync.
            self._disk.sync_directory(self.path)
            remove_journal(self._disk, self._inner_journal_path)
            self.begin_generation()

    def _copy_journal_to(self, journal_dir: str, random: Random) -> None:
        disk = self._disk
        with closing(JournalDirectory(disk, journal_dir, self.path)) as journal:
            self._require_free(journal_dir, journal.pairing)
            journal_id = random.randbytes(DIRECTORY_ID_SIZE).hex()
            paths = disk.real_path(self.path), journal.path
            pairing = Pairing(journal_id, self.node_id, self.directory_id, *paths)
            disk.sync_directory(journal.path.rpartition("/")[0] or "/")
            journal.write(pairing)
            pairing.write(disk, self.path)
            copy_journal(disk, self.journal_path, journal.files_path)
            replace_file(disk, self.path, FORMAT_NAME, SPLIT_FORMAT_TEXT)
            self.is_split = True

    def _require_free(self, journal_dir: str, found: Pairing | None) -> None:
        if found is not None and not self._is_obsolete(journal_dir, found):
            problem = (
                f"it holds a journal of node {found.node_id} in {found.data_dir}, and {self.path} "
                "does not name that journal. If the data directory is an older copy, do not start "
                "it: mount the latest one. Otherwise name an empty directory"
            )
            raise JournalDirectoryUnusable(journal_dir, problem)

    def _is_obsolete(self, journal_dir: str, found: Pairing) -> bool:
        """Tell whether an interrupted move has left this journal directory behind.

        The journal must be in the data directory.
        """
        disk = self._disk
        if found.generation == 0:
            return found.directory_id == self.directory_id
        if not disk.exists(f"{self.path}/{PAIRING_NAME}"):
            return False
        # Two things leave format 1 with a pairing that a node has used: a move back, and an edit of
        # FORMAT.  Only the move copies the journal's files.
        own = self._pairing()
        files = journal_files(disk, f"{journal_dir}/{FILES_NAME}")
        is_copied = not files or bool(journal_files(disk, self._inner_journal_path))
        return own.generation > 0 and own.journal_id == found.journal_id and is_copied

    def move_journal_back(self, journal_dir: str | None = None) -> None:
        """Move the journal into the data directory, or finish an interrupted move.

        Blocks.  Raises the errors of `attach_journal`.
        """
        disk = self._disk
        if self.is_split:
            self.attach_journal(journal_dir)
            if self._pairing().generation == 0:
                self.begin_generation()
            # The move discards the pairing, and with it the proof of how long the journal must be.
            sequences = (each.sequence for each in read_operations(disk, self.journal_path))
            self.require_journal_up_to(max(sequences, default=0))
            copy_journal(disk, self.journal_path, self._inner_journal_path)
            replace_file(disk, self.path, FORMAT_NAME, FORMAT_TEXT)
            self._release_journal()
        if not disk.exists(f"{self.path}/{PAIRING_NAME}"):
            return
        # A killed process may have replaced FORMAT without a sync.
        disk.sync_directory(self.path)
        path = journal_dir or self._find_journal(self._pairing())
        if examine(disk, path, self.path) is not None:
            with closing(JournalDirectory(disk, path, self.path)) as journal:
                found = journal.pairing
                if found is not None and found.directory_id == self.directory_id:
                    self._require_free(path, found)
                    journal.empty()
        _sync_if_present(disk, path)
        disk.remove(f"{self.path}/{PAIRING_NAME}")
        disk.sync_directory(self.path)

    def set_journal_aside(self, backup: str, journal_dir: str | None = None) -> str | None:
        """Give up the journal, wherever it is, and keep the next journal in the data directory.

        Blocks.  node.json must be absent.

        A journal directory gets its own backup directory, with the same name as `backup`.  Returns
        the path of that backup.  Returns None if there is no journal directory, or if it holds
        another journal and is therefore left alone.

        Args:
            backup: A directory inside the data directory.
        """
        disk = self._disk
        kept = None
        if self.is_split:
            with suppress(DataDirectoryUnusable, JournalDirectoryUnusable):
                own = self._pairing()
                path = journal_dir or self._find_journal(own)
                found = examine(disk, path, self.path)
                if found is not None and found.journal_id == own.journal_id:
                    with closing(JournalDirectory(disk, path, self.path)) as journal:
                        kept = journal.set_aside(backup.rpartition("/")[2])
                _sync_if_present(disk, path)
        move(disk, self._inner_journal_path, f"{backup}/journal")
        # Move the pairing before replacing FORMAT.  Otherwise the directory would look as after a
        # move back, which allows deleting the journal.
        move(disk, f"{self.path}/{PAIRING_NAME}", f"{backup}/{PAIRING_NAME}")
        if self.is_split:
            replace_file(disk, self.path, FORMAT_NAME, FORMAT_TEXT)
            self._release_journal()
        return kept

    def _release_journal(self) -> None:
        if self.journal_directory is not None:
            self.journal_directory.close()
        self.is_split = False
        self.journal_directory = None


def _require_usable(disk: Disk, path: str) -> None:
    """Refuse an existing directory that is no data directory, before anything is created in it."""
    if not disk.exists(path):
        return
    if not disk.is_directory(path):
        raise DataDirectoryUnusable(path=path, problem="it is a file, not a directory")
    names = disk.list_directory(path)
    if FORMAT_NAME in names or BEFORE_FORMAT.issuperset(names):
        return
    if PAIRING_NAME in names and GROUPS_NAME not in names:
        problem = IS_JOURNAL_DIRECTORY
    elif any(name.endswith(STORE) for name in names):
        problem = "it holds a log and no node: `distlog import` makes a data directory of it"
    elif inner := [name for name in names if disk.exists(f"{path}/{name}/{FORMAT_NAME}")]:
        problem = f"it contains the data directory {inner[0]}: name that one, or a new one"
    else:
        problem = f"it is not empty and has no {FORMAT_NAME} file: name an empty or a new one"
    raise DataDirectoryUnusable(path=path, problem=problem)


def _sync_if_present(disk: Disk, journal_dir: str) -> None:
    """Sync a journal directory, which an interrupted command may have emptied without a sync.

    The old journal must not reappear after a power cut, once no data directory names it.
    """
    if disk.exists(journal_dir):
        disk.sync_directory(journal_dir)


def _is_unfinished(disk: Disk, path: str) -> bool:
    format_path = f"{path}/{FORMAT_NAME}"
    return disk.exists(format_path) and read_small(disk, format_path) == UNFINISHED


def _remove_tree(disk: Disk, path: str) -> None:
    if disk.is_directory(path):
        for name in disk.list_directory(path):
            _remove_tree(disk, f"{path}/{name}")
    if disk.exists(path):
        disk.remove(path)


def _lock(disk: Disk, path: str) -> DiskLock:
    try:
        return disk.lock(f"{path}/{LOCK_NAME}")
    except DataDirectoryInUse as error:
        raise DataDirectoryInUse(path=path) from error


def _settle(disk: Disk, path: str, node_id: str, random: Random) -> DirectoryIdentity:
    """Return the identity of the directory, and create one if there is none."""
    identity = _read_identity(disk, path)
    # The process that wrote node.json may have been killed before the file's name was durable.
    # Nothing may rely on the identity before this sync.
    disk.sync_directory(path)
    if identity is None:
        if disk.exists(f"{path}/{GROUPS_NAME}"):
            raise DataDirectoryUnusable(path=path, problem=IDENTITY_MISSING)
        identity = DirectoryIdentity(node_id, random.randbytes(DIRECTORY_ID_SIZE).hex())
        _write_identity(disk, path, identity)
    if identity.node_id != node_id:
        problem = f"it belongs to node {identity.node_id}, not {node_id}: name that one's own"
        raise DataDirectoryUnusable(path=path, problem=problem)
    for name in ("journal", "topics"):
        disk.make_directory(f"{path}/{GROUPS_NAME}/0/{name}")
    return identity


def _read_format(disk: Disk, path: str) -> int | None:
    """Return the format version; None if there is none yet."""
    format_path = f"{path}/{FORMAT_NAME}"
    if not disk.exists(format_path):
        return None
    data = read_small(disk, format_path)
    if data == UNFINISHED:
        problem = (
            "it was being filled when that was interrupted: run the restore again, or remove it "
            "and begin anew"
        )
        raise DataDirectoryUnusable(path=path, problem=problem)
    if data in (FORMAT_TEXT, SPLIT_FORMAT_TEXT):
        return int(data)
    found = data[:100].decode("utf-8", "replace").removesuffix("\n")
    if not (found.isascii() and found.isdecimal()) or int(found) in (FORMAT, SPLIT_FORMAT):
        problem = f"its {FORMAT_NAME} file says {found!r}, which is no version"
        raise DataDirectoryUnusable(path=path, problem=problem)
    raise FormatUnsupported(path=path, found=found, supported=str(SPLIT_FORMAT))


def _read_identity(disk: Disk, path: str) -> DirectoryIdentity | None:
    """Return the content of node.json; None if there is no such file yet."""
    identity_path = f"{path}/{IDENTITY_NAME}"
    if not disk.exists(identity_path):
        return None
    try:
        return _decode_identity(read_small(disk, identity_path))
    except (ValueError, KeyError, RecursionError) as error:
        problem = (
            f"{IDENTITY_NAME} cannot be understood ({error}): restore it, or move the directory "
            "away and let the node come back as a new member"
        )
        raise DataDirectoryUnusable(path=path, problem=problem) from error


def _decode_identity(data: bytes) -> DirectoryIdentity:
    values = json.loads(data)
    if not isinstance(values, dict):
        raise ValueError("it is no object")
    # A file without a checksum was written by hand.
    checksum = values.pop(CHECKSUM_KEY, None)
    if checksum is not None and checksum != json_checksum(values):
        raise ValueError("its checksum is wrong")
    proposal = _decode_proposal(values.pop(PROPOSAL_KEY, None))
    shard = values.pop(SHARD_KEY, 0)
    if type(shard) is not int or shard < 0:
        raise ValueError("shard is a whole number")
    if values.keys() != IDENTITY_KEYS:
        raise ValueError(f"its keys are not {', '.join(sorted(IDENTITY_KEYS))}")
    node_id = values["node_id"]
    directory_id = values["directory_id"]
    cluster_id = values["cluster_id"]
    voters = values["voters"]
    if not (isinstance(node_id, str) and isinstance(directory_id, str) and node_id):
        raise ValueError("node_id and directory_id are strings")
    if len(bytes.fromhex(directory_id)) != DIRECTORY_ID_SIZE:
        raise ValueError(f"directory_id has {2 * DIRECTORY_ID_SIZE} digits")
    if cluster_id is None and voters is None:
        return DirectoryIdentity(node_id, directory_id, proposal=proposal, shard=shard)
    if not (isinstance(cluster_id, str) and cluster_id and isinstance(voters, dict) and voters):
        raise ValueError("cluster_id and voters are both null, or a string and an object")
    if not all(isinstance(voter, str) for voter in voters.values()):
        raise ValueError("voters are directory ids")
    return DirectoryIdentity(node_id, directory_id, cluster_id, voters, shard=shard)


def _decode_proposal(value: object) -> tuple[dict[str, str], bool] | None:
    if value is None:
        return None
    voters = None
    is_agreed = None
    if isinstance(value, list) and len(value) == 2:
        voters, is_agreed = value
    if not isinstance(voters, dict) or not isinstance(is_agreed, bool):
        raise ValueError("a proposal is an object and true or false")
    if not all(isinstance(voter, str) for voter in voters.values()):
        raise ValueError("voters are directory ids")
    return voters, is_agreed


def _write_identity(disk: Disk, path: str, identity: DirectoryIdentity) -> None:
    values = asdict(identity)
    if identity.proposal is None:
        del values[PROPOSAL_KEY]
    if not identity.shard:
        del values[SHARD_KEY]
    replace_json(disk, path, IDENTITY_NAME, values)
