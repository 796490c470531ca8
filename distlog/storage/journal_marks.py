"""What a node knows about its journal, and the journal itself cannot show.

    groups/0/journal.synced   the journal's durable sequence, as of about a second ago
    groups/0/old-copy         the journal's last entry when a member proved that it had been longer

A journal that has lost its end looks like one whose last write was torn by a crash.  The first mark
tells them apart.  It is written after the journal's sync, so it is never too high, and no
acknowledgement waits for it.

Each file holds one number.  Its checksum also covers the ids of the cluster and the directory, so
a mark means nothing after a rejoin or a recovery.  A missing or torn mark means nothing either.
"""

import struct
from contextlib import closing

from distlog.base.disk import Disk
from distlog.records.block import crc32c
from distlog.storage.data_directory import DataDirectory
from distlog.storage.whole_files import read_small

# The number, and the checksum.
MARK = struct.Struct("<QI")
IS_OLD_COPY = (
    "a member has found that it lacks entries which this node had acknowledged, so it is an old "
    "copy or a snapshot, and must not vote. Mount the latest directory, or run `distlog cluster "
    "rejoin`; if no other node has the records, `distlog recover --force-new-cluster`"
)


class JournalMark:
    """One mark of the member that owns a data directory.  Its methods block."""

    def __init__(self, disk: Disk, directory: DataDirectory, path: str) -> None:
        self._disk = disk
        self._member = f"{directory.cluster_id} {directory.directory_id}"
        self._group_path = directory.group_path
        self._path = path
        # Whether this object has made the file's name durable.
        self._is_named = False

    def read(self) -> int | None:
        """Return the number; None if this member has no intact mark."""
        data = read_small(self._disk, self._path) if self._disk.exists(self._path) else b""
        return decode_mark(self._member, data)

    def write(self, number: int) -> None:
        """Store a number durably, in place: a full disk has no space for a second file."""
        disk = self._disk
        with closing(disk.open(self._path, create=not disk.exists(self._path))) as file:
            file.write_at(0, [encode_mark(self._member, number)])
            file.sync()
        if not self._is_named:
            disk.sync_directory(self._group_path)
            self._is_named = True


def encode_mark(member: str, number: int) -> bytes:
    """Return the bytes of a mark.  `member` is the cluster's id, a blank, and the directory's."""
    return MARK.pack(number, crc32c(f"{member} {number}".encode()))


def decode_mark(member: str, data: bytes) -> int | None:
    """Return the number of a mark; None if the mark is torn, or is another member's."""
    if len(data) < MARK.size:
        return None
    number: int = MARK.unpack_from(data)[0]
    return number if data.startswith(encode_mark(member, number)) else None


def synced_sequence(disk: Disk, directory: DataDirectory) -> int:
    """Return a sequence that was durable in this member's journal; 0 if none is known.  Blocks."""
    return JournalMark(disk, directory, directory.synced_path).read() or 0


def mark_old_copy(disk: Disk, directory: DataDirectory, last_index: int) -> None:
    """Record that a member has refused the journal that ends with entry `last_index`.  Blocks."""
    JournalMark(disk, directory, directory.old_copy_path).write(last_index)


def is_old_copy(disk: Disk, directory: DataDirectory, last_index: int) -> bool:
    """Tell whether a member has refused the journal that ends with entry `last_index`.  Blocks.

    The refusal does not hold for a longer journal.  The operator has then mounted the latest
    journal directory, or the node has caught up under a version without this mark.
    """
    refused_index = JournalMark(disk, directory, directory.old_copy_path).read()
    return refused_index is not None and last_index <= refused_index
