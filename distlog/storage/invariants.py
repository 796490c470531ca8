"""The invariants of stored files, and faults, which are violations of these invariants.

`distlog verify` prints the names of the invariants.  They are part of the output of `--json`, so
they never change.  docs/change/formats.md explains each invariant.
"""

from dataclasses import dataclass
from enum import StrEnum

from distlog.errors import CorruptBatch, DiskFailed


class Invariant(StrEnum):
    """One rule that the files must obey."""

    # The files themselves.
    FILE_PRESENT = "file-present"
    FILE_SIZE = "file-size"
    READABLE = "readable"
    # One segment.
    ROW_CHECKSUM = "row-checksum"
    OFFSETS_CHAIN = "offsets-chain"
    POSITIONS_CHAIN = "positions-chain"
    TIMES_ORDERED = "times-ordered"
    BATCH_CHECKSUM = "batch-checksum"
    FRAMES_MATCH = "frames-match"
    INDEX_MATCHES = "index-matches"
    # One log.
    SEGMENTS_CHAIN = "segments-chain"
    MARK_READABLE = "mark-readable"
    MARK_FITS = "mark-fits"
    # A data directory.
    IDENTITY_READABLE = "identity-readable"
    IDENTITY_FITS = "identity-fits"
    CHECKPOINT_READABLE = "checkpoint-readable"
    JOURNAL_CHAIN = "journal-chain"
    JOURNAL_PAIRED = "journal-paired"
    JOURNAL_FITS = "journal-fits"
    JOURNAL_LATEST = "journal-latest"
    ENTRY_READABLE = "entry-readable"
    PROVENANCE = "provenance"
    # Two directories.
    EQUAL = "equal"


@dataclass(frozen=True, slots=True)
class Fault:
    """A violation of an invariant: the byte of a file, and the first offset that it affects."""

    path: str
    position: int
    # None if no record is affected: journal, checkpoint, node.json.
    offset: int | None
    problem: str
    invariant: Invariant = Invariant.FILE_SIZE

    def error(self) -> CorruptBatch:
        return CorruptBatch(path=self.path, position=self.position, problem=self.problem)


def unreadable(error: DiskFailed, invariant: Invariant) -> Fault:
    """Return the fault for a file that cannot be read.

    Args:
        invariant: The invariant to report if the path has no usable target, such as a broken link.
    """
    cause = error.__cause__
    if isinstance(cause, FileNotFoundError):
        # The name exists, or it would not have been opened.
        return Fault(error.path, 0, None, "it is a link to what does not exist", invariant)
    if isinstance(cause, NotADirectoryError):
        return Fault(error.path, 0, None, "it is a file, not a directory", invariant)
    return Fault(error.path, 0, None, str(error), Invariant.READABLE)
