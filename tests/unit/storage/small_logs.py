"""Builds and reads logs with small segments."""

from distlog.records.block import Block
from distlog.storage.log import Log, SegmentLimits
from distlog.storage.log_mark import LogMark
from tests.support.simulated_disk import SimulatedDisk
from tests.support.synced_logs import synced_log

SMALL = SegmentLimits(store_size_max=100, row_count_max=5)
ALL = 1 << 40


def append(log: Log, *records: bytes, timestamp_ms: int = 1) -> int:
    return log.append(Block.from_records(records), timestamp_ms=timestamp_ms, raft_index=1, term=1)


def all_records(log: Log) -> list[bytes]:
    records: list[bytes] = []
    offset = log.start_offset
    while offset < log.next_offset:
        for batch in log.read(offset, 1 << 20):
            records += list(batch.records())[max(0, offset - batch.base_offset) :]
            offset = batch.next_offset
    return records


def marked_log(count: int = 12) -> tuple[SimulatedDisk, LogMark]:
    """Return a closed log of one-record batches, and its mark after twelve batches.

    The segments begin at 0, 5 and 10.
    """
    disk = SimulatedDisk()
    log = synced_log(disk, "/log", SMALL)
    for number in range(12):
        append(log, b"%d" % number)
    mark = log.mark()
    for number in range(12, count):
        append(log, b"%d" % number)
    log.close()
    return disk, mark
