"""Reads a journal's operations in order, and distinguishes a torn tail from corruption.

This module changes no file.

The reader yields operations as long as each is intact (complete, with a valid checksum) and follows
the previous one.  The meaning of a damaged or missing operation depends on its location:

- Before the last file: CorruptJournal.  Each file was fully synced before the next began, so the
  operation was durable.  (The reader stops at the sequence in the next file's name.  Any further
  bytes are zeros, or the torn tail of an earlier crash, after which recovery left them alone and
  continued in a new file.)
- In the last file, if the operation is known to have been durable: CorruptJournal.  The evidence is
  a durable sequence at or above the operation's own, in the checkpoint, in the mark
  `journal.synced`, or in a later whole operation.  A later whole operation alone is no evidence,
  because unsynced pages reach the disk in any order.
- In the last file otherwise: the journal ends here.  The operation was not synced when the node
  stopped, so the node never acknowledged it.  A node with durability OS may have, but that setting
  accepts such a loss in a power cut.

A file may end in zeros that were filled ahead.  Damage can look the same, so the reader searches
the whole tail for evidence, also behind zeros.

A whole operation that does not fit also raises CorruptJournal: a wrong sequence, a wrong
predecessor, an unknown kind, or an entry that leaves a gap.
A crash never leaves an intact operation in the wrong place.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

import google_crc32c
import numpy as np

from distlog.base.disk import Disk, DiskFile
from distlog.errors import CorruptJournal
from distlog.storage.journal.format import (
    ALIGNMENT,
    HEADER,
    KIND_MAX,
    PAYLOAD_SIZE_MAX,
    SIZE_AND_CRC,
    Operation,
    OperationKind,
    decode_operation,
    file_path,
    operation_size,
    sequence_of_name,
)

READ_SIZE = 1 << 20


@dataclass(slots=True)
class JournalFile:
    """One file of the journal."""

    # The sequence of its first operation, which is also its name.
    first_sequence: int
    # The size in bytes, including zeros and any torn tail.
    size: int


class _NotIntact(Exception):
    """The bytes at `position` are not an intact operation."""

    def __init__(self, position: int, problem: str) -> None:
        super().__init__(problem)
        self.position = position
        self.problem = problem


def read_operations(disk: Disk, directory: str) -> Iterator[Operation]:
    """Yield the operations of a journal that no process has open.

    If a durable operation is missing, yields the operations before it and then raises
    CorruptJournal.
    """
    return iter(OperationReader(disk, directory))


class OperationReader:
    """One pass over a journal directory; its attributes are valid when the pass has ended."""

    def __init__(self, disk: Disk, directory: str, known_durable_sequence: int = 0) -> None:
        self._disk = disk
        self._directory = directory
        # Every operation up to here was durable once.  If one is missing, the journal is corrupt.
        self._known_durable_sequence = known_durable_sequence
        # The last operation that was yielded, and its checksum.  While the checksum is None, the
        # next operation may name any predecessor.
        self.sequence = 0
        self.crc32c: int | None = None
        # The files so far, oldest first.
        self.files: list[JournalFile] = []
        # Notes for the operator, as sentences.
        self.notes: list[str] = []
        # (sequence, position) of the operations in the last file that are not known to be durable.
        self._doubtful: deque[tuple[int, int]] = deque()
        # One past the last byte of the last whole operation of the last file.
        self._intact_size = 0

    def __iter__(self) -> Iterator[Operation]:
        firsts = self._file_sequences()
        if firsts:
            self.sequence = firsts[0] - 1
            self.crc32c = 0 if firsts[0] == 1 else None
            if firsts[0] > 1:
                # Compaction deleted the earlier files only after this file's first operation was
                # durable.
                self._known_durable_sequence = max(self._known_durable_sequence, firsts[0])
        elif self._known_durable_sequence:
            raise CorruptJournal(self._directory, 0, "the journal's files are missing")
        followings: list[int | None] = [*firsts[1:], None]
        for first, following in zip(firsts, followings, strict=False):
            yield from self._read_file(first, following)

    @property
    def doubtful_bytes(self) -> tuple[int, int]:
        """Return the range [start, end) of the last file that may exist only in the page cache.

        The range holds only whole operations.
        """
        first = self._doubtful[0][1] if self._doubtful else self._intact_size
        return first, self._intact_size

    @property
    def last_file_is_void(self) -> bool:
        """Whether there is a last file and it holds no intact operation."""
        return bool(self.files) and self.sequence < self.files[-1].first_sequence

    def _file_sequences(self) -> list[int]:
        sequences = []
        for name in self._disk.list_directory(self._directory):
            sequence = sequence_of_name(name)
            if sequence:
                sequences.append(sequence)
            else:
                self.notes.append(f"{self._directory}/{name} is not a journal file: left alone")
        return sorted(sequences)

    def _read_file(self, first: int, following: int | None) -> Iterator[Operation]:
        """Yield the operations of a file.

        Args:
            following: The sequence with which the next file begins; None for the last file.
        """
        path = file_path(self._directory, first)
        if self._disk.is_directory(path):
            raise CorruptJournal(path, 0, "it is a directory, not a file")
        with closing(self._disk.open(path, writable=False)) as file:
            size = file.size()
            self.files.append(JournalFile(first, size))
            position = size
            problem = "the file ends"
            self._doubtful.clear()
            self._intact_size = 0
            try:
                for operation in _intact_operations(file, first, size):
                    self._check_fits(path, operation)
                    self.sequence = operation.sequence
                    self.crc32c = operation.crc32c
                    self._note_doubt(operation)
                    yield operation
                    if operation.sequence + 1 == following:
                        return
            except _NotIntact as end:
                position = end.position
                problem = end.problem
            if following is not None:
                missing = f"operation {self.sequence + 1}, which was durable: {problem}"
                raise CorruptJournal(path, position, missing)
            self._end_in(file, position, problem)

    def _note_doubt(self, operation: Operation) -> None:
        self._doubtful.append((operation.sequence, operation.position))
        self._intact_size = operation.position + operation_size(len(operation.payload))
        durable = max(operation.durable_sequence, self._known_durable_sequence)
        while self._doubtful and self._doubtful[0][0] <= durable:
            self._doubtful.popleft()

    def _check_fits(self, path: str, operation: Operation) -> None:
        """Raise CorruptJournal if an intact operation cannot come after the one before."""
        if operation.sequence != self.sequence + 1:
            problem = f"operation {operation.sequence} follows {self.sequence}"
        elif self.crc32c is not None and operation.previous_crc32c != self.crc32c:
            problem = (
                f"operation {operation.sequence} does not match the checksum of the previous "
                "operation"
            )
        elif operation.durable_sequence >= operation.sequence:
            problem = (
                f"operation {operation.sequence} says that it was durable before it was written"
            )
        elif not OperationKind.ENTRY <= operation.kind <= KIND_MAX:
            problem = (
                f"operation {operation.sequence} is of kind {operation.kind}, which is unknown"
            )
        elif operation.position == 0 and operation.kind != OperationKind.TERM_VOTE:
            problem = "the file does not begin with term and vote"
        else:
            return
        raise CorruptJournal(path, operation.position, problem)

    def _end_in(self, file: DiskFile, position: int, problem: str) -> None:
        """Classify the end of the last file.

        Raise CorruptJournal if a durable operation is missing.  Otherwise note any torn tail.
        """
        tail = file.read_at(position, self.files[-1].size - position)
        durable = max(self._known_durable_sequence, durable_sequence_in(tail, self.sequence))
        if durable > self.sequence:
            missing = f"operation {self.sequence + 1}, which was durable: {problem}"
            raise CorruptJournal(file.path, position, missing)
        if tail.strip(b"\0"):
            self.notes.append(
                f"{file.path}: the last {len(tail)} bytes, from {position} on, do not begin with a "
                f"whole operation ({problem}). They were not synced when the node stopped, and it "
                "had not acknowledged them, unless it ran with --durability os: ignored"
            )


def _intact_operations(file: DiskFile, file_sequence: int, size: int) -> Iterator[Operation]:
    """Yield the operations of a file until it ends.  Raises _NotIntact at anything else."""
    position = 0
    # The bytes [start, start + len(window)) of the file.
    window = b""
    start = 0
    while position < size:
        end = start + len(window)
        if position + HEADER.size > end and end < size:
            window = file.read_at(position, READ_SIZE)
            start = position
            end = start + len(window)
        if position + SIZE_AND_CRC.size <= end:
            claimed_size, _ = SIZE_AND_CRC.unpack_from(window, position - start)
            exceeds_window = position + claimed_size > end
            if exceeds_window and claimed_size <= HEADER.size + PAYLOAD_SIZE_MAX and end < size:
                window = file.read_at(position, max(claimed_size, READ_SIZE))
                start = position
        operation = decode_operation(window, position - start, file_sequence, position)
        if isinstance(operation, str):
            raise _NotIntact(position, operation)
        yield operation
        position += operation_size(len(operation.payload))


def durable_sequence_in(tail: bytes, sequence: int) -> int:
    """Return the highest durable sequence in any intact operation in `tail`; 0 if there is none.

    `tail` starts at the position of the missing operation `sequence + 1`.  An operation counts only
    if all its predecessors from `sequence + 1` on would fit in the bytes before it.
    """
    slots = len(tail) // ALIGNMENT
    candidate_count = slots - HEADER.size // ALIGNMENT + 1
    if candidate_count <= 0:
        return 0
    # Item i of each array is the field of a header that would start at slot i.
    halves = np.frombuffer(tail, dtype="<u4", count=2 * slots).reshape(slots, 2)
    uint64s = np.frombuffer(tail, dtype="<u8", count=slots)
    sizes = halves[:candidate_count, 0]
    kinds = halves[1 : 1 + candidate_count, 1]
    sequences = uint64s[2 : 2 + candidate_count]
    durable = uint64s[3 : 3 + candidate_count]
    sequence_max = np.arange(candidate_count, dtype=np.uint64) * ALIGNMENT // HEADER.size
    sequence_max += sequence + 1
    plausible = (
        (sizes >= HEADER.size)
        & (sizes <= HEADER.size + PAYLOAD_SIZE_MAX)
        & (kinds >= OperationKind.ENTRY)
        & (kinds <= KIND_MAX)
        & (sequences > sequence + 1)
        & (sequences <= sequence_max)
        & (durable < sequences)
    )
    highest = 0
    end = 0
    for slot in np.flatnonzero(plausible).tolist():
        start = slot * ALIGNMENT
        # Bytes inside an intact operation are payload, even if they look like a header.
        if start < end:
            continue
        size, crc32c = SIZE_AND_CRC.unpack_from(tail, start)
        if google_crc32c.value(tail[start + SIZE_AND_CRC.size : start + size]) == crc32c:
            highest = max(highest, int(durable[slot]))
            end = start + size
    return highest
