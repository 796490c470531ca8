"""A log's mark: how far the log is known to be durable.

A checkpoint keeps the mark of each log, and each log keeps its own mark in the file `synced`.

That file has two slots of 64 bytes, little-endian.  They are written in turn, after the data that
they cover was synced.  The slot with the higher sequence and a right checksum counts:

    magic "DLOGMARK"   sequence u64   start_offset u64   next_offset u64   last_timestamp_ms i64
    segment_base_offset u64   store_position u64   zero u32   crc32c u32 of the 60 bytes before

A node goes by its checkpoint's mark.  `distlog verify` needs the log's own mark to tell corruption
from a torn tail: batches up to the mark were synced, and later ones may be missing in any part.
"""

import struct
from contextlib import closing
from typing import NamedTuple

from distlog.base.disk import Disk, rewrite
from distlog.records.block import crc32c

MARK_NAME = "synced"
_SLOT = struct.Struct("<8sQQQqQQI")
_CRC = struct.Struct("<I")
_SLOT_SIZE = 64
_MAGIC = b"DLOGMARK"
# A sequence counts writes one by one, so only damage exceeds this limit.  Counting on from a
# damaged sequence could overflow.
_SEQUENCE_MAX = 1 << 62


class LogMark(NamedTuple):
    """A point of a log: everything before it is durable.

    A plain tuple, since a checkpoint makes thousands.
    """

    start_offset: int
    next_offset: int
    last_timestamp_ms: int
    # The base offset of the active segment, and the size of its store.
    segment_base_offset: int
    store_position: int


EMPTY_MARK = LogMark(0, 0, 0, 0, 0)


class MarkFile:
    """The file `synced` of one log.

    It is opened only to be read or written, since there may be thousands of logs.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        mark: LogMark | None,
        sequence: int,
        *,
        previous: LogMark | None = None,
        problem: str = "",
    ) -> None:
        """Use `open` or `create`."""
        self._disk = disk
        self._path = f"{directory}/{MARK_NAME}"
        # What is wrong with the file, in a sentence; empty if nothing is.
        self.problem = problem
        # The mark in the file; None if there is no readable one.
        self.mark = mark
        self._sequence = sequence
        # The mark in the other slot, as `open` found it.  It counts if a power cut loses `mark`.
        self._previous = previous

    @classmethod
    def open(cls, disk: Disk, directory: str) -> MarkFile | None:
        """Read the mark of a log's directory; None if there is no such file."""
        path = f"{directory}/{MARK_NAME}"
        if not disk.exists(path):
            return None
        with closing(disk.open(path, writable=False)) as file:
            data = file.read_at(0, 2 * _SLOT_SIZE)
        slots = filter(None, (_decode_slot(data[:_SLOT_SIZE]), _decode_slot(data[_SLOT_SIZE:])))
        newest_first = sorted((each for each in slots if each[1]), key=lambda each: -each[1])
        mark, sequence = newest_first[0] if newest_first else (None, 0)
        previous = newest_first[1][0] if len(newest_first) == 2 else None
        problem = ""
        if mark is None:
            problem = f"{path} has no mark that can be read: the checkpoint's mark counts"
        elif _damaged_in(data):
            problem = f"{path} has a damaged mark: the checkpoint's mark counts"
        return cls(disk, directory, mark, sequence, previous=previous, problem=problem)

    @classmethod
    def create(cls, disk: Disk, directory: str) -> MarkFile:
        """Create the file, without a mark.  Its name is durable after `sync_directory`.

        A log gets this file with its first segment, not with its first sync.  Otherwise one
        checkpoint could need an inode for each new log, more than the disk has left.
        """
        disk.open(f"{directory}/{MARK_NAME}", create=True).close()
        return cls(disk, directory, None, 0)

    def settle_at(self, mark: LogMark, *, before_cut: bool) -> None:
        """Make a checkpoint's mark the log's own.  Blocks, unless the file already has that mark.

        Args:
            before_cut: The caller removes the data after the mark next.  No power cut may then
                bring back a later mark, because `distlog verify` would take the cut for damage.
        """
        if self.mark != mark:
            self.write(mark)
        elif before_cut and self._previous is not None and _end(self._previous) > _end(mark):
            # A start has lowered the mark, and may have been killed before its sync.
            self._confirm()

    def _confirm(self) -> None:
        """Sync the mark that was found: a killed process may have written it without a sync.

        Blocks.
        """
        position = self._sequence % 2 * _SLOT_SIZE
        with closing(self._disk.open(self._path)) as file:
            rewrite(file, position, position + _SLOT_SIZE)
            file.sync()

    def write(self, mark: LogMark) -> None:
        """Make `mark` durable.  Blocks.  The caller has synced everything before the mark."""
        if mark == self.mark:
            return
        data = _encode_slot(mark, self._sequence + 1)
        with closing(self._disk.open(self._path)) as file:
            file.write_at((self._sequence + 1) % 2 * _SLOT_SIZE, [data])
            file.sync()
        self._sequence += 1
        self.mark = mark


def _end(mark: LogMark) -> tuple[int, int]:
    return mark.next_offset, mark.segment_base_offset


def damaged_slots(disk: Disk, directory: str) -> list[int]:
    """Return the positions of the damaged slots in a mark file.  Unwritten slots do not count."""
    with closing(disk.open(f"{directory}/{MARK_NAME}", writable=False)) as file:
        data = file.read_at(0, 2 * _SLOT_SIZE)
    return _damaged_in(data)


def _damaged_in(data: bytes) -> list[int]:
    slots = {at: data[at : at + _SLOT_SIZE] for at in (0, _SLOT_SIZE)}
    return [at for at, slot in slots.items() if slot.strip(b"\0") and _decode_slot(slot) is None]


def _encode_slot(mark: LogMark, sequence: int) -> bytes:
    checked = _SLOT.pack(
        _MAGIC,
        sequence,
        mark.start_offset,
        mark.next_offset,
        mark.last_timestamp_ms,
        mark.segment_base_offset,
        mark.store_position,
        0,
    )
    return checked + _CRC.pack(crc32c(checked))


def _decode_slot(data: bytes) -> tuple[LogMark, int] | None:
    if len(data) != _SLOT_SIZE:
        return None
    (checksum,) = _CRC.unpack_from(data, _SLOT.size)
    if checksum != crc32c(data[: _SLOT.size]):
        return None
    magic, sequence, start, end, timestamp_ms, base, position, _ = _SLOT.unpack_from(data)
    if magic != _MAGIC or sequence > _SEQUENCE_MAX:
        return None
    return LogMark(start, end, timestamp_ms, base, position), sequence
