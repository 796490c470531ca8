"""Small batches of a busy node wait in memory, and neither readers nor synced files can tell."""

from random import Random

import pytest

from distlog.errors import StorageFull
from distlog.records.block import Block
from distlog.storage.log import Log, SegmentLimits
from distlog.storage.segment import SegmentCache
from distlog.storage.write_buffers import (
    BUFFER_SIZE_MAX,
    BUFFERED_BATCH_SIZE_MAX,
    BUFFERS_SIZE_MAX,
    IDLE_FLUSH_COUNT,
    TICKS_PER_ROUND,
)
from tests.support.busy_logs import make_busy
from tests.support.damage import content
from tests.support.kafka_batches import kafka_block
from tests.support.simulated_disk import SimulatedDisk
from tests.support.single_reads import read_record
from tests.support.synced_logs import synced_log

X = Block.from_records([b"x"])
LARGEST = Block.from_records([bytes(BUFFERED_BATCH_SIZE_MAX - 8)])


class BusyLogs:
    """Logs with one cache that buffers, and the paths that were written since."""

    def __init__(self, count: int) -> None:
        self.disk = SimulatedDisk()
        cache = SegmentCache(written_max=count)
        self.buffers = cache.buffers
        self.logs = [
            Log(self.disk, f"/{name}", SegmentLimits(), cache, ()) for name in range(count)
        ]
        for log in self.logs:
            # The first batch reserves the space for the next ones.
            append(log)
        self.writes: list[str] = []
        self.disk.hook = lambda operation, path: (
            self.writes.append(path) if operation == "write" else None
        )
        make_busy(self.buffers)


def append(log: Log, block: Block = X) -> int:
    return log.append(block, timestamp_ms=1, raft_index=1, term=1)


def random_block(random: Random) -> Block:
    sizes = [random.choice((0, 9, 100, 100, 700)) for _ in range(random.choice((1, 1, 3, 30)))]
    records = [random.randbytes(size) for size in sizes]
    if random.random() < 0.5:
        return Block.from_records(records)
    return kafka_block([[each] * random.randint(1, 2) for each in records], random.randrange(9_000))


@pytest.mark.parametrize("written_max", [1, 3])
def test_buffering_changes_no_read_and_no_file(written_max: int) -> None:
    random = Random(written_max)
    disks = (SimulatedDisk(), SimulatedDisk())
    cache = SegmentCache(written_max=written_max)
    limits = SegmentLimits(store_size_max=50_000)
    pairs = [
        (synced_log(disks[0], path, limits), Log.create(disks[1], path, limits, cache))
        for path in ("/a", "/b", "/c")
    ]
    buffered_count = 0
    for step in range(500):
        if step % 50 == 0:
            make_busy(cache.buffers)
        plain, buffered = random.choice(pairs)
        block = random_block(random)
        assert append(plain, block) == append(buffered, block)
        if cache.buffers.size > 0:
            buffered_count += 1
        offset = max(0, plain.next_offset - random.choice((1, 1, 1, 2, 5, 50, 500)))
        size_max = random.choice((0, 300, 9_000))
        assert buffered.read(offset, size_max) == plain.read(offset, size_max)
        if random.random() < 0.1:
            assert read_record(buffered, offset) == read_record(plain, offset)
        if random.random() < 0.03:
            frozen = buffered.frozen_segments()[-1]
            assert frozen.read(plain.next_offset - 1, 0) == plain.read(plain.next_offset - 1, 0)
        if random.random() < 0.03:
            buffered.begin_sync()()
    assert buffered_count > 250
    for plain, buffered in pairs:
        plain.close()
        buffered.close()
        for name in set(disks[0].list_directory(plain.path)) - {"synced"}:
            path = f"{plain.path}/{name}"
            assert content(disks[0], path) == content(disks[1], path)
    assert cache.buffers.size == 0


def test_batches_share_three_writes_table_last() -> None:
    busy = BusyLogs(1)
    for _ in range(20):
        append(busy.logs[0])
    assert busy.writes == []
    busy.logs[0].flush()
    assert [path.rpartition(".")[2] for path in busy.writes] == ["log", "idx", "batch"]


def test_read_at_the_end_touches_no_file() -> None:
    busy = BusyLogs(1)
    offsets = [append(busy.logs[0]) for _ in range(5)]
    before = busy.disk.operation_count
    assert [batch.base_offset for batch in busy.logs[0].read(offsets[2], 100)] == offsets[2:]
    assert busy.disk.operation_count == before


def test_buffer_takes_only_reserved_space() -> None:
    busy = BusyLogs(1)
    busy.disk.capacity = busy.disk.used
    log = busy.logs[0]
    with pytest.raises(StorageFull):  # noqa: PT012
        for _ in range(100):
            append(log, LARGEST)
    log.flush()
    assert len(log.read(0, 1 << 20)) == log.next_offset > 1


def test_busy_tick_writes_oldest_buffers() -> None:
    busy = BusyLogs(2 * TICKS_PER_ROUND)
    for log in busy.logs:
        append(log)
    make_busy(busy.buffers)
    assert {path.split("/")[1] for path in busy.writes} == {"0", "1"}


def test_idle_node_writes_everything() -> None:
    busy = BusyLogs(IDLE_FLUSH_COUNT + 50)
    for log in busy.logs:
        append(log)
    for _ in range(3):
        busy.buffers.tick(may_buffer=True)
    assert (busy.buffers.size, len(busy.writes)) == (0, 3 * len(busy.logs))
    append(busy.logs[0])
    assert busy.buffers.size == 0


def test_full_node_stops_buffering() -> None:
    busy = BusyLogs(1)
    for _ in range(100):
        append(busy.logs[0])
    busy.buffers.tick(may_buffer=False)
    append(busy.logs[0])
    assert busy.buffers.size == 0


def test_buffers_have_limits() -> None:
    busy = BusyLogs(700)
    slack = 2 * LARGEST.size
    for _ in range(30):
        append(busy.logs[0], LARGEST)
        assert busy.buffers.size < BUFFER_SIZE_MAX + slack
    for log in busy.logs * 6:
        append(log, LARGEST)
        assert busy.buffers.size < BUFFERS_SIZE_MAX + slack
    assert busy.buffers.size > BUFFERS_SIZE_MAX // 2


@pytest.mark.parametrize("suffix", [".log", ".idx", ".batch"])
def test_refused_flush_loses_nothing(suffix: str) -> None:
    def refuse(operation: str, path: str) -> None:
        if operation == "write" and path.endswith(suffix):
            raise StorageFull(path=path)

    busy = BusyLogs(1)
    log = busy.logs[0]
    records = [b"first", b"second"]
    busy.disk.hook = refuse
    for record in records:
        append(log, Block.from_records([record]))
        with pytest.raises(StorageFull):
            log.begin_sync()
    assert [next(batch.records()) for batch in log.read(1, 100)] == records
    busy.disk.hook = None
    log.begin_sync()()
    busy.disk.sync_directory("/")
    log = Log.open_at(busy.disk.crash_keeping([]), log.path, SegmentLimits(), log.mark())
    assert [read_record(log, offset) for offset in (1, 2)] == records


def test_discarded_log_drops_its_buffer() -> None:
    busy = BusyLogs(1)
    append(busy.logs[0])
    assert busy.logs[0].discard()
    busy.buffers.tick(may_buffer=True)
    assert (busy.buffers.size, busy.writes) == (0, [])
