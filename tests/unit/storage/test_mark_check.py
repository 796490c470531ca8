"""A log's own mark is checked against the checkpoint's mark.

Any state after a crash passes, and another log's mark fails.
"""

import pytest

from distlog.records.block import Block
from distlog.storage.invariants import Invariant
from distlog.storage.log import Log, SegmentLimits
from distlog.storage.log_mark import EMPTY_MARK, LogMark, MarkFile
from distlog.storage.segment_files import SUFFIXES, segment_path
from distlog.storage.survey import LogSurvey, survey_log
from tests.support.simulated_disk import SimulatedDisk

LIMITS = SegmentLimits(store_size_max=1 << 16, row_count_max=5)
PATH = "/log"
SYNCED = f"{PATH}/synced"


def append(log: Log, count: int) -> None:
    for _ in range(count):
        number = log.next_offset
        block = Block.from_records([b"record %02d" % number])
        log.append(block, timestamp_ms=1000 + number, raft_index=number + 1, term=1)


def a_log(checkpointed: int, synced: int) -> tuple[SimulatedDisk, LogMark]:
    """Return a log that is synced beyond a checkpoint, and the checkpoint's mark.

    The log has one-record batches, in segments of five.
    """
    disk = SimulatedDisk()
    log = Log.create(disk, PATH, LIMITS)
    append(log, checkpointed)
    mark = log.mark()
    append(log, synced - checkpointed)
    log.close()
    return disk, mark


def own_mark(disk: SimulatedDisk) -> LogMark:
    marks = MarkFile.open(disk, PATH)
    assert marks is not None
    assert marks.mark is not None
    return marks.mark


def say(disk: SimulatedDisk, mark: LogMark) -> None:
    """Replace the log's mark file by one that holds `mark`."""
    disk.remove(SYNCED)
    MarkFile.create(disk, PATH).write(mark)


def problems(survey: LogSurvey) -> list[str]:
    assert {fault.invariant for fault in survey.faults} <= {Invariant.MARK_FITS}
    assert {fault.path for fault in survey.faults} <= {SYNCED}
    return [fault.problem for fault in survey.faults]


@pytest.mark.parametrize("deep", [False, True])
@pytest.mark.parametrize("content", [b"", bytes(64), bytes(128)])
def test_empty_mark_is_noted(content: bytes, deep: bool) -> None:
    disk, mark = a_log(7, 7)
    disk.open(SYNCED).truncate(0)
    disk.open(SYNCED).write_at(0, [content])
    survey = survey_log(disk, PATH, mark, deep=deep)
    assert problems(survey) == []
    assert survey.notes == [f"{SYNCED} says nothing: the next start writes it from the checkpoint"]


@pytest.mark.parametrize("deep", [False, True])
@pytest.mark.parametrize("checkpointed", [0, 1, 5, 7, 10, 12])
def test_mark_ahead_of_checkpoint_passes(checkpointed: int, deep: bool) -> None:
    for synced in range(checkpointed, 13):
        disk, mark = a_log(checkpointed, synced)
        survey = survey_log(disk, PATH, mark, deep=deep)
        assert (survey.faults, survey.notes, survey.next_offset) == ([], [], synced)


@pytest.mark.parametrize("deep", [False, True])
@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"next_offset": 6}, "it was synced up to offset 6, and the checkpoint says 7"),
        ({"start_offset": 1}, "it was trimmed up to offset 1, and the checkpoint says 2"),
        ({"segment_base_offset": 0}, "it continues in segment 0, and the checkpoint says 5"),
        (
            {"last_timestamp_ms": 1005},
            "it has a last batch of time 1005, and the checkpoint says 1006",
        ),
        (
            {"start_offset": 13},
            "it says start offset 13 and segment 10, and ends before, at offset 12",
        ),
        (
            {"segment_base_offset": 13},
            "it says start offset 2 and segment 13, and ends before, at offset 12",
        ),
        ({"next_offset": 13}, "it was synced up to offset 13, and the log is whole up to 12"),
        ({"segment_base_offset": 12}, None),
        (
            {"segment_base_offset": 11, "next_offset": 11},
            "it refers to segment 11, and there is none",
        ),
        ({"segment_base_offset": 9}, "it refers to segment 9, and there is none"),
        (
            {"store_position": 5},
            "no batch of segment 10 ends at offset 12 and byte 5",
        ),
        (
            {"segment_base_offset": 5},
            "no batch of segment 5 ends at offset 12 and byte 34",
        ),
        (
            {"last_timestamp_ms": 1012},
            "the batch that ends at offset 12 is not of time 1012",
        ),
    ],
)
def test_impossible_mark_is_a_fault(
    change: dict[str, int], problem: str | None, deep: bool
) -> None:
    disk = SimulatedDisk()
    log = Log.create(disk, PATH, LIMITS)
    append(log, 7)
    log.trim(2)
    mark = log.mark()
    append(log, 5)
    log.close()
    say(disk, own_mark(disk)._replace(**change))
    expected = [] if problem is None else [problem]
    assert problems(survey_log(disk, PATH, mark, deep=deep)) == expected


def test_trim_beyond_checkpoint_passes() -> None:
    """A crash between syncing the logs and writing their checkpoint leaves this state."""
    disk = SimulatedDisk()
    log = Log.create(disk, PATH, LIMITS)
    append(log, 7)
    mark = log.mark()
    append(log, 5)
    log.trim(12)
    log.close()
    assert own_mark(disk).start_offset > mark.next_offset
    survey = survey_log(disk, PATH, mark, deep=True)
    assert (survey.faults, survey.notes) == ([], [])


def test_segment_of_mark_may_be_trimmed() -> None:
    """The segment was sealed at the mark, and the checkpoint that released it has the same mark."""
    disk = SimulatedDisk()
    log = Log.create(disk, PATH, LIMITS)
    append(log, 5)
    log.trim(5)
    log.begin_sync()()
    checkpointed = log.mark()
    append(log, 1)
    for suffix in SUFFIXES:
        disk.remove(segment_path(PATH, 0, suffix))
        survey = survey_log(disk.kill(), PATH, checkpointed, deep=True)
        assert survey.faults == []


def test_log_outside_checkpoint_may_have_any_mark() -> None:
    """Removing a log deletes its segments first."""
    disk, _ = a_log(7, 7)
    for suffix in SUFFIXES:
        disk.remove(segment_path(PATH, 5, suffix))
    assert problems(survey_log(disk, PATH, EMPTY_MARK, is_removed=True)) == []
    assert problems(survey_log(disk, PATH, EMPTY_MARK)) == [
        "it was synced up to offset 7, and the log is whole up to 5"
    ]


def test_damaged_mark_counts_as_one_fault() -> None:
    disk, mark = a_log(7, 7)
    marks = MarkFile.open(disk, PATH)
    assert marks is not None
    marks.write(mark._replace(next_offset=6))
    marks.write(mark)
    for position in (0, 64):
        rotten = disk.kill()
        file = rotten.open(SYNCED)
        byte = file.read_at(position + 9, 1)
        file.write_at(position + 9, [bytes([byte[0] ^ 1])])
        (fault,) = survey_log(rotten, PATH, mark).faults
        assert (fault.invariant, fault.position) == (Invariant.MARK_READABLE, position)
