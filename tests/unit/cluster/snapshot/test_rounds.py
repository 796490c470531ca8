"""The work of a transfer grows only with the segments that it has not seen."""

from distlog.cluster.snapshot.transfer import LogCopy
from distlog.records.block import Block
from distlog.storage.listing import SegmentListing, list_log
from distlog.storage.log import Log
from distlog.storage.log_mark import LogMark
from distlog.storage.segment_files import SegmentLimits, list_segments
from distlog.storage.survey import survey_log
from tests.support.simulated_disk import SimulatedDisk
from tests.unit.cluster.snapshot.filled_logs import filled


class CountingDisk(SimulatedDisk):
    listed_count = 0

    def list_directory(self, path: str) -> list[str]:
        self.listed_count += 1
        return super().list_directory(path)


def test_all_pages_read_the_directory_once() -> None:
    disk = CountingDisk()
    mark = filled(disk, "log", 40)._replace(start_offset=1)
    whole, _ = list_log(disk, "log", mark, 0, 1000)
    assert len(whole) > 3
    disk.listed_count = 0
    for each in whole:
        assert list_log(disk, "log", mark, each.base_offset, 1) == ([each], each is whole[-1])
    assert disk.listed_count == 1


def test_next_round_keeps_only_sealed_and_done_segments() -> None:
    listings = [SegmentListing(base, base + 10, 100, 1, 0) for base in (10, 20, 30, 40)]
    copy = LogCopy(LogMark(10, 50, 0, 40, 100), listings, dict.fromkeys(listings))
    later = LogMark(25, 90, 0, 80, 100)
    assert copy.known_beginning(later) == listings[1:3]
    assert copy.known_beginning(LogMark(10, 25, 0, 20, 50)) == listings[:1]
    assert copy.known_beginning(LogMark(5, 25, 0, 20, 50)) == []
    del copy.done[listings[2]]
    assert copy.known_beginning(later) == listings[1:2]
    assert list(copy.continued(later, listings[1:3]).done) == listings[1:2]


def test_pins_keep_a_checkpoint_and_no_later_segments() -> None:
    disk = SimulatedDisk()
    log = Log.create(disk, "log", SegmentLimits(row_count_max=1))

    def append(count: int) -> None:
        for _ in range(count):
            log.append(Block.from_records([b"x"]), timestamp_ms=1, raft_index=1, term=1)
        log.begin_sync()()

    append(2)
    mark = log.mark()
    listed = list_log(disk, "log", mark, 0, 10)
    unpin = log.pin_all()
    append(4)
    log.trim(5)
    append(1)
    log.begin_remove_trimmed(5)()
    assert list(list_segments(disk, "log")) == [0, 1, 5, 6]
    assert list_log(disk, "log", mark, 0, 10) == listed
    assert not survey_log(disk, "log", deep=True).faults, "a crash may leave this gap"
    unpin()
    log.begin_remove_trimmed(5)()
    assert list(list_segments(disk, "log")) == [5, 6]
