"""A tiered topic on a simulated cluster."""

import asyncio

from distlog.cluster.archive.heartbeats import INTERVAL_MIN_S, MISSED_COUNT_MAX
from distlog.cluster.reads import download_lane, remote_reads
from distlog.cluster.reads.status import Consistency
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.records.partitions import TopicPartition
from tests.simulation import short_journals
from tests.simulation.short_journals import LIMITS
from tests.support.compacted import kafka_block, keyed, records_in
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.stories import wait_for_leader

EVENTS = TopicPartition("events", 0)
SETTINGS = ReplicatedLogSettings(
    journal_size_max=256 << 10, retention_interval_s=0.2, sweep_interval_s=1.0
)
# Three such values fill a segment.
VALUE = bytes(5000)
SETTLE_S = 4.0
# A new leader deletes no objects until the heartbeat of the former one has expired.
EXPIRY_S = MISSED_COUNT_MAX * INTERVAL_MIN_S


def simulated(
    story: short_journals.Story, store: FaultyStore, seed: int = 1, **own: FaultyStore
) -> None:
    stores = dict.fromkeys(("n1", "n2", "n3"), store) | own
    short_journals.simulated(story, seed=seed, replicated_log=SETTINGS, stores=stores)


def scale_cache(monkeypatch, scale: int) -> None:
    """Divide all sizes of the cache of archived records."""
    for module in (remote_reads, download_lane):
        for name, size in list(vars(module).items()):
            # The rows of a table keep their size, so its ranges must too.
            if "_SIZE" in name and not name.startswith("TABLE_RANGE"):
                monkeypatch.setattr(module, name, size // scale)


def keys(store: FaultyStore) -> list[str]:
    """Return the keys of the segments in a store."""
    return sorted(each.key for each in store.inner.list("") if "/0/" in each.key)


async def created(cluster: SimulatedCluster, count: int = 0) -> ReplicatedLog:
    log = await wait_for_leader(cluster)
    await log.admin.create_topic(EVENTS.topic, LIMITS, settings=TIERED)
    await put(log, *range(count))
    return log


async def put(log: ReplicatedLog, *times_ms: int) -> None:
    for time_ms in times_ms:
        await log.writes.propose_append(EVENTS, kafka_block([keyed(b"k", VALUE, time_ms)]))
        await asyncio.sleep(0.05)


async def times(log: ReplicatedLog) -> dict[int, int]:
    """Return the time of each committed record, by its offset."""
    found = {}
    extent = log.reads.extent(EVENTS)
    offset = extent.start_offset
    while offset < extent.stable_offset:
        batches = await log.reads.read(
            EVENTS, offset, size_max=1 << 20, consistency=Consistency.LOCAL
        )
        found |= {each.offset: each.timestamp_ms for each in records_in(batches, offset)}
        offset = batches[-1].next_offset
    return found
