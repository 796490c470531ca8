"""A log with several segments, for the snapshot tests."""

from random import Random

from distlog.records.block import Block
from distlog.storage.log import Log
from distlog.storage.log_mark import LogMark
from distlog.storage.segment_files import SegmentLimits
from tests.support.kafka_batches import kafka_block
from tests.support.simulated_disk import SimulatedDisk

LIMITS = SegmentLimits(store_size_max=4 << 10, row_count_max=16)


def filled(
    disk: SimulatedDisk, path: str, count: int, *, closed: bool = True, has_kafka: bool = False
) -> LogMark:
    """Write `count` batches to a new log; the same count gives the same bytes."""
    log = Log.create(disk, path, LIMITS)
    random = Random(1)
    for number in range(count):
        records = [random.randbytes(random.choice((10, 300, 900))) for _ in range(2)]
        block = Block.from_records(records)
        if has_kafka and number % 3:
            block = kafka_block([records[:1] * 5, records[1:]])
        log.append(block, timestamp_ms=number, raft_index=number, term=1)
    mark = log.mark()
    if closed:
        log.close()
    else:
        log.begin_sync()()
    return mark
