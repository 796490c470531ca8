"""Damage to every byte and bit of a small journal.

Recovery refuses damage in the provably durable part.  Damage after that part ends the journal.
"""

from dataclasses import dataclass

from distlog.errors import CorruptJournal
from distlog.storage.journal.format import Operation, file_path, operation_size
from distlog.storage.journal.journal import Journal
from distlog.storage.journal.recovery import read_operations
from tests.support.crash_tally import CrashTally
from tests.support.damage import content, cut, files_of, flipped, torn
from tests.support.journal_history import DIRECTORY, History, state
from tests.support.simulated_disk import SimulatedDisk


@dataclass
class Small:
    """A small journal of several files, including bytes that nothing reads."""

    disk: SimulatedDisk
    history: History
    operations: list[Operation]
    # The sequence that a checkpoint proves durable.
    known_durable_sequence: int

    def operation_at(self, path: str, position: int) -> Operation | None:
        """Return the operation that holds a byte; None for padding and an earlier crash's tail."""
        for operation in self.operations:
            if path == file_path(DIRECTORY, operation.file_sequence):
                offset = position - operation.position
                if 0 <= offset < 48 + len(operation.payload):
                    return operation
        return None

    def proves_durable(self, operation: Operation) -> bool:
        """Tell whether anything other than the operation itself proves that it was durable."""
        last_file = self.operations[-1].file_sequence
        if operation.file_sequence < last_file:
            return True
        later = [other for other in self.operations if other.sequence > operation.sequence]
        return operation.sequence <= max(
            self.known_durable_sequence, *(other.durable_sequence for other in later), 0
        )


def small_journal(known_durable_sequence: int) -> Small:
    """Return a journal of three files: one with a torn tail, one with a truncation, one more."""
    disk = SimulatedDisk()
    history = History(Journal.open(disk, DIRECTORY))
    history.set_term_vote(1, "n1")
    history.append(b"first")
    history.sync()
    history.append(b"this one was being written when the power went")
    history.sync()
    torn_path = file_path(DIRECTORY, 1)
    disk = cut(disk, torn_path, len(content(disk, torn_path)) - 10)
    history = History(Journal.open(disk, DIRECTORY, file_size_max=180, fills_ahead=True))
    history.append(b"second!!")
    history.append(b"to be truncated")
    history.truncate_from(3)
    history.set_term_vote(2, None)
    history.sync()
    history.append(b"third")
    history.sync()
    history.append(b"fourth")
    history.sync()
    history.append(b"not proven durable")
    history.sync()
    return Small(
        disk, history, list(read_operations(disk.kill(), DIRECTORY)), known_durable_sequence
    )


def check(small: Small, disk: SimulatedDisk, path: str, position: int, *, is_cut: bool) -> str:
    """Open a journal that is damaged at one byte or from it on; return the kind of that byte."""
    operation = small.operation_at(path, position)
    files = files_of(disk, DIRECTORY)
    lost = operation
    if operation is None and is_cut:
        # The rest of the file is gone too.
        file_sequence = int(path.rpartition("/")[2].partition(".")[0])
        lost = next(
            (
                other
                for other in small.operations
                if other.file_sequence == file_sequence and other.position >= position
            ),
            None,
        )
    journal = None
    refusal = ""
    try:
        journal = Journal.open(disk, DIRECTORY, known_durable_sequence=small.known_durable_sequence)
    except CorruptJournal as error:
        refusal = str(error)
    if journal is None:
        assert lost is not None, f"{path} at {position}: {refusal}"
        assert small.proves_durable(lost), f"{path} at {position}: {refusal}"
        assert path in refusal
        assert files_of(disk, DIRECTORY) == files, "what is left is evidence"
        return "refused"
    if lost is None:
        assert state(journal) == small.history.now
        return "nothing"
    assert not small.proves_durable(lost), f"{path} at {position}: cut away in silence"
    assert journal.sequence == lost.sequence - 1
    assert state(journal) == small.history.at(journal.sequence)
    is_clean_end = not any(files[path][lost.position :])
    assert journal.recovery or is_clean_end, "it ends before where it did, and does not say so"
    return "end"


def small_journals() -> list[Small]:
    small = small_journal(0)
    return [small, small_journal(small.operations[-1].sequence)]


def test_every_significant_bit_flip_is_detected(tally: CrashTally) -> None:
    kinds = {
        "refused": "bit flipped in what is proven durable",
        "end": "bit flipped in what nothing proves: the end, and said",
        "nothing": "bit flipped where bytes mean nothing",
    }
    meaningless = 0
    for small in small_journals():
        for path, data in files_of(small.disk, DIRECTORY).items():
            for position in range(len(data)):
                # With a checkpoint's proof, vary the flipped bit from byte to byte.
                bits = (
                    range(8) if tally.full or not small.known_durable_sequence else (position % 8,)
                )
                if small.operation_at(path, position) is None:
                    meaningless += len(bits)
                for bit in bits:
                    disk = flipped(small.disk, path, position, bit)
                    found = check(small, disk, path, position, is_cut=False)
                    tally.count("journal", kinds[found])
    assert tally.cases("journal", kinds["nothing"]) == meaningless
    tally.require("journal", kinds["refused"], 5_000)
    tally.require("journal", kinds["end"], 400)
    # Padding, and the torn tail of an earlier crash in a file that has a successor.
    padding = sum(
        operation_size(len(operation.payload)) - 48 - len(operation.payload)
        for operation in small_journals()[0].operations
    )
    assert meaningless > 8 * padding > 0


def test_truncated_or_torn_file_is_detected(tally: CrashTally) -> None:
    kind = "every file cut, and torn, at every byte"
    for small in small_journals():
        for path, data in files_of(small.disk, DIRECTORY).items():
            for position in range(len(data)):
                check(small, cut(small.disk, path, position), path, position, is_cut=True)
                tally.count("journal", kind)
                disk = torn(small.disk, path, position, b"")
                if content(disk, path) != data:
                    first = next(k for k in range(len(data)) if content(disk, path)[k] != data[k])
                    check(small, disk, path, first, is_cut=True)
                    tally.count("journal", kind)
    tally.require("journal", kind, 2_000)


def test_missing_file_is_detected(tally: CrashTally) -> None:
    for small in small_journals():
        paths = list(files_of(small.disk, DIRECTORY))
        for path in paths:
            disk = small.disk.kill()
            disk.remove(path)
            lost = next(
                operation
                for operation in small.operations
                if path == file_path(DIRECTORY, operation.file_sequence)
            )
            before = files_of(disk, DIRECTORY)
            try:
                journal = Journal.open(
                    disk, DIRECTORY, known_durable_sequence=small.known_durable_sequence
                )
            except CorruptJournal:
                assert files_of(disk, DIRECTORY) == before
            else:
                # The first files may have been compacted, and the last file's name may never have
                # been durable.
                assert path == paths[0] or not small.proves_durable(lost)
                assert set(state(journal).entries) <= set(small.history.now.entries)
            tally.count("journal", "each file missing")
