"""The cache of archived records: how much it downloads for readers that compete for it."""

import asyncio
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from distlog.cluster.archive.archiver import describe_segment
from distlog.cluster.reads.remote_reads import Downloading, RemoteReads
from distlog.records.block import Block
from distlog.state.archive import Archive
from distlog.storage.log import Log
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.segment_object import object_chunks
from tests.simulation.object_store.tiered import scale_cache
from tests.support.simulated_disk import SimulatedDisk
from tests.support.virtual_loop import VirtualClock, VirtualLoop

# All sizes are the real ones, divided by this.
SCALE = 64
MIB = (1 << 20) // SCALE
LATENCY_S = 0.05


class SlowWorker:
    def __init__(self) -> None:
        self._random = Random(1)

    def submit(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        delay_s = LATENCY_S * (0.5 + self._random.random())
        return asyncio.ensure_future(asyncio.sleep(delay_s, function(*args)))


async def read_in_turns(partition_count: int, batch_size: int) -> tuple[float, float]:
    """Read a segment of each partition as Fetch does.

    Return the downloads for each byte read, and the rate in MIB a second.
    """
    disk = SimulatedDisk()
    loop = asyncio.get_running_loop()
    log = Log.create(disk, "/log", SegmentLimits(8 * MIB, 1 << 20))
    while not log.sealed_above(0):
        log.append(Block.from_records([bytes(batch_size)]), timestamp_ms=1, raft_index=1, term=1)
    archived = describe_segment(disk, "/log", log.sealed_above(0)[0], "cluster")
    data = b"".join(object_chunks(disk, "/log", archived.listing))
    archive = Archive(0, [archived])
    store = SimpleNamespace(url="store", get=lambda _key, at, size: data[at : at + size])
    remote = RemoteReads(store, SlowWorker, VirtualClock(loop))
    offsets = dict.fromkeys(range(partition_count), 0)
    began_at = loop.time()
    while offsets:
        downloads = []
        for number, offset in list(offsets.items()):
            partition = SimpleNamespace(partition_id=number, log_id=number, archive=archive)
            try:
                batches = remote.read(partition, offset, MIB, is_stream=True)
            except Downloading as downloading:
                downloads.append(downloading.done)
                continue
            # Clients move a partition that had records to the end of their next request.
            del offsets[number]
            if batches[-1].next_offset < archive.end_offset:
                offsets[number] = batches[-1].next_offset
        if len(downloads) == len(offsets) > 0:
            await asyncio.wait(downloads, return_when=asyncio.FIRST_COMPLETED)
        else:
            await asyncio.sleep(LATENCY_S / 20)
        assert remote.downloaded_size < 20 * partition_count * len(data), "the readers starve"
    size = partition_count * len(data)
    return remote.downloaded_size / size, size / MIB / (loop.time() - began_at)


@pytest.mark.parametrize(
    ("partition_count", "batch_size"),
    [(1, MIB // 10), (12, MIB // 10), (70, MIB * 9 // 10), (3, 33 * MIB)],
)
def test_competing_readers_download_little_twice(
    partition_count: int, batch_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    scale_cache(monkeypatch, SCALE)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        ratio, rate = runner.run(read_in_turns(partition_count, batch_size))
    assert ratio < 1.05
    assert rate > 1.5 / LATENCY_S, "downloads overlap"
