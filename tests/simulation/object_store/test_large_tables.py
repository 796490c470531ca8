"""Reads of an archived segment whose batch table is larger than a read may download."""

import asyncio
from functools import cache
from types import SimpleNamespace

import pytest

from distlog.cluster.archive.archiver import describe_segment
from distlog.cluster.reads.remote_reads import Downloading, RemoteReads
from distlog.errors import ObjectStoreFailed
from distlog.records.block import Block
from distlog.state.archive import Archive
from distlog.state.settings import SettingsChange
from distlog.storage import page_checksums
from distlog.storage.log import Log
from distlog.storage.page_checksums import PAGES_SUFFIX, put_checksums
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.segment_object import object_chunks, object_key
from tests.simulation.object_store.replays import SLOW, MemoryStore, PacedWorker
from tests.simulation.object_store.tiered import SETTLE_S, created, keys, simulated, times
from tests.support.faulty_store import FaultyStore
from tests.support.simulated_disk import SimulatedDisk
from tests.support.virtual_loop import VirtualClock, VirtualLoop

BATCH_COUNT = 45_000
EXTRA_SIZE_MAX = 5 << 19


@cache
def segment_of(batch_count, value):
    """Return the row and the object of a segment whose batches have their offsets as times."""
    disk = SimulatedDisk()
    log = Log.create(disk, "/log", SegmentLimits(64 << 20, batch_count))
    block = Block.from_records([value])
    for number in range(batch_count + 1):
        log.append(block, timestamp_ms=number, raft_index=1, term=1)
    archived = describe_segment(disk, "/log", log.sealed_above(0)[0], "cluster")
    return archived, b"".join(object_chunks(disk, "/log", archived.listing))


class Stored:
    """A segment in a store, with the checksums of its pages."""

    def __init__(self, batch_count, value=b"right"):
        self.archived, self.data = segment_of(batch_count, value)
        self.key = object_key("cluster", 1, self.archived.listing)
        self.store = FaultyStore(MemoryStore())
        self.store.put(self.key, [self.data])
        put_checksums(self.store, self.key, self.archived.listing)
        _, size = next(each for each in self.store.list("") if each.key != self.key)
        self.checksums = self.store.get(self.key + PAGES_SUFFIX, 0, size)
        self._partition = SimpleNamespace(
            partition_id=1, log_id=1, archive=Archive(0, [self.archived])
        )

    def read(self, offset):
        batches = self._on_new_node(lambda remote: remote.read(self._partition, offset, 1))
        assert batches[0].base_offset == offset
        return next(batches[0].records())

    def find_time(self, time_ms):
        arguments = (self._partition, self.archived, time_ms, 0)
        return self._on_new_node(lambda remote: remote.find_time(*arguments)).base_offset

    def _on_new_node(self, read):
        async def run():
            clock = VirtualClock(asyncio.get_running_loop())
            remote = RemoteReads(self.store, lambda: PacedWorker(self.store, SLOW), clock)
            for _ in range(20):
                try:
                    return read(remote)
                except Downloading as downloading:
                    await downloading.wait()
            raise AssertionError("the read does not end")

        self.store.counts.clear()
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(run())


@pytest.fixture
def all_tables_are_large(monkeypatch):
    monkeypatch.setattr(page_checksums, "WHOLE_SIZE_MAX", 0)


def test_first_read_downloads_a_part_of_the_table():
    stored = Stored(BATCH_COUNT)
    assert stored.archived.listing.counts.table_size > EXTRA_SIZE_MAX
    for offset in (0, 2047, 30_001, BATCH_COUNT - 1):
        assert stored.read(offset) == b"right"
        assert stored.store.counts["get_size"] < 300_000
        assert stored.find_time(offset) == offset
        assert stored.store.counts["get_size"] < EXTRA_SIZE_MAX / 2


@pytest.mark.parametrize("checksums", [None, b"short", bytes(1000)])
def test_table_without_right_checksums_is_checked_whole(checksums, all_tables_are_large):
    stored = Stored(3000)
    stored.store.delete(stored.key + PAGES_SUFFIX)
    if checksums is not None:
        stored.store.put(stored.key + PAGES_SUFFIX, [checksums])
    assert stored.read(2999) == b"right"
    assert stored.store.counts["get_size"] > stored.archived.listing.counts.table_size


@pytest.mark.parametrize("with_its_checksums", [False, True])
def test_another_segment_is_refused(with_its_checksums, all_tables_are_large):
    stored = Stored(3000)
    other = Stored(3000, b"wrong")
    assert len(other.data) == len(stored.data)
    stored.store.put(stored.key, [other.data])
    if with_its_checksums:
        stored.store.put(stored.key + PAGES_SUFFIX, [other.checksums])
    for offset in (0, 2999):
        with pytest.raises(ObjectStoreFailed, match="the checksum of its batch table is wrong"):
            stored.read(offset)


def test_checksums_come_and_go_with_their_segments(all_tables_are_large):
    store = FaultyStore()

    async def story(cluster):
        log = await created(cluster, 7)
        await asyncio.sleep(SETTLE_S)
        segments = keys(store)[::2]
        assert len(segments) == 2
        assert keys(store)[1::2] == [key + PAGES_SUFFIX for key in segments]
        assert len(await times(log)) == 7
        await log.admin.change_settings("events", SettingsChange(retention_age_ms=1000))
        await asyncio.sleep(2 * SETTLE_S)
        assert keys(store) == []

    simulated(story, store)
