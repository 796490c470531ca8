"""A writer and slow readers of a compacted topic under faults.

Each reader must end with the table that a dict gives.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from random import Random

from distlog.cluster.reads.status import Consistency
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import OffsetMismatch, TopicExists
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition
from distlog.state.configs import APPEND_TIME
from distlog.state.settings import SettingsChange
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.clients import ATTEMPT_S, UNANSWERED
from tests.support.compacted import compacted, kafka_block, keyed, records_in
from tests.support.simulated_cluster import Machine, SimulatedCluster

TABLE = TopicPartition("table", 0)
LIMITS = SegmentLimits(store_size_max=4096, row_count_max=16)
RETENTION_MS = 800
# The time between two surveys of the leader.
INTERVAL_S = 0.1
KEY_COUNT = 24
# The time that the writer gives its records.
OWN_TIME_MS = 1
# A reader pauses so long after its first read, so that passes run meanwhile.
PAUSES_S = (0.05, 0.3, 0.5)


def table_of(records: Iterable[KafkaRecord]) -> dict[bytes | None, bytes]:
    table = {record.key: record.value for record in records}
    return {key: value for key, value in table.items() if value is not None}


class TableClients:
    """The only writer of the topic, and its readers."""

    def __init__(self, cluster: SimulatedCluster, *, has_append_time: bool) -> None:
        self._cluster = cluster
        self._settings = compacted(
            delete_retention_ms=RETENTION_MS,
            max_compaction_lag_ms=1,
            **({"message_timestamp_type": APPEND_TIME} if has_append_time else {}),
        )
        # By offset: the append time that the first reader saw.
        # It must hold on all nodes, and after every pass.
        self._times: dict[int, int] = {}
        self._random = Random(cluster.random.getrandbits(64))
        # By offset.  The writer repeats each append until it is acknowledged.
        self._written: list[KafkaRecord] = []
        self._is_created = False
        self._seen_ends: set[int] = set()

    async def run(self, stopping: asyncio.Event) -> None:
        readers = (self._read_all(stopping, pause_s) for pause_s in PAUSES_S)
        await asyncio.gather(self._write_all(stopping), *readers)
        await self._finish()

    async def _write_all(self, stopping: asyncio.Event) -> None:
        random = self._random
        end = 0
        while not stopping.is_set() or end < len(self._written):
            await asyncio.sleep(0.06 * random.random())
            for offset in (
                range(end, end + random.randint(1, 4)) if end == len(self._written) else ()
            ):
                value = None if random.random() < 0.4 else b"%d." % offset * random.randrange(40)
                key = b"%d" % random.randrange(KEY_COUNT)
                self._written.append(keyed(key, value, OWN_TIME_MS)._replace(offset=offset))
            if (leader := self._cluster.leader()) is not None:
                with suppress(*UNANSWERED):
                    async with asyncio.timeout(ATTEMPT_S):
                        await self._append(leader, end)
                    end = len(self._written)

    async def _append(self, leader: Machine, offset: int) -> None:
        if not self._is_created:
            with suppress(TopicExists):
                await leader.ask(
                    lambda log: log.admin.create_topic(TABLE.topic, LIMITS, settings=self._settings)
                )
            self._is_created = True
        block = kafka_block(self._written[offset:], self._random.choice((0, 2)))
        # After a mismatch, an earlier attempt has succeeded.
        with suppress(OffsetMismatch):
            await leader.ask(lambda log: log.writes.propose_append(TABLE, block, None, offset))

    async def _read_all(self, stopping: asyncio.Event, pause_s: float) -> None:
        while not stopping.is_set():
            await asyncio.sleep(0.05)
            # No timeout: unlike a real worker, the simulated one skips a cancelled read, which then
            # holds its files for ever.
            with suppress(*UNANSWERED):
                await self._read(self._random.choice(self._cluster.used()), pause_s)

    async def _read(self, machine: Machine, pause_s: float) -> int:
        """Read all that one node has, and check it.  Return the end."""

        async def read(log: ReplicatedLog) -> int:
            state = log._attachment.state
            records = []
            offset = 0
            began_ms = state.producers.now_ms
            while offset < log.reads.extent(TABLE).high_watermark:
                batches = await log.reads.read(
                    TABLE, offset, size_max=1, consistency=Consistency.LOCAL
                )
                records += records_in(batches, offset)
                await asyncio.sleep(0 if offset else pause_s)
                offset = batches[-1].next_offset
            # Tombstones are kept by replicated time, which may jump.
            is_timely = (
                log._attachment.state is state and state.producers.now_ms - began_ms < RETENTION_MS
            )
            self._judge(machine.name, records, offset, is_timely)
            if (partition := log._attachment.state.partition_by_name(TABLE)) and partition.clean:
                self._seen_ends.add(partition.log.start_offset)
            return offset

        end: int = await machine.ask(read)
        self._cluster.counts["compactions"] = len(self._seen_ends)
        return end

    def _judge(self, name: str, records: list[KafkaRecord], end: int, is_timely: bool) -> None:
        if self._settings.configs.has_append_time:
            times = [each.timestamp_ms for each in records]
            first_seen = [self._times.setdefault(x.offset, x.timestamp_ms) for x in records]
            if not times == first_seen == sorted(times) or OWN_TIME_MS in times:
                self._cluster.watch.fail(f"compaction: {name} has wrong append times")
            records = [each._replace(timestamp_ms=OWN_TIME_MS) for each in records]
        written = self._written[:end]
        offsets = {record.offset for record in records}
        if records != [each for each in written if each.offset in offsets]:
            self._cluster.watch.fail(f"compaction: {name} has records that nobody wrote there")
        elif is_timely and table_of(records) != table_of(written):
            self._cluster.watch.fail(f"compaction: a reader of {name} has a wrong table at {end}")
        if is_timely:
            self._cluster.counts["tables read"] += 1

    async def check(self, machine: Machine) -> None:
        """Check a node that has applied everything."""
        if self._is_created and await self._read(machine, 0) != len(self._written):
            self._cluster.watch.fail(f"compaction: {machine.name} lacks acknowledged records")

    async def _finish(self) -> None:
        """Stop compaction, so that the nodes can be compared."""
        change = SettingsChange(configs=(("cleanup.policy", "delete"),))
        while self._is_created:
            await asyncio.sleep(INTERVAL_S)
            if (leader := self._cluster.leader()) is not None:
                with suppress(*UNANSWERED):
                    await leader.ask(lambda log: log.admin.change_settings(TABLE.topic, change))
                    # The leader deletes the output of an unfinished pass.
                    await asyncio.sleep(5 * INTERVAL_S)
                    return
