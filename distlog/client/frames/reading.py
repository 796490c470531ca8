"""Reads ranges of offsets as tables of raw records, partition by partition, and filters them."""

import math
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from distlog.client.batches import Received, Run
from distlog.client.consuming.partition_reader import PartitionReader, ReadSettings
from distlog.client.frames import SAMPLE_COUNT
from distlog.client.frames.bounds import Bounds, Extent
from distlog.client.frames.columns import RAW, TABLE_COUNT, TABLE_SIZE, TIME, TableBuilder
from distlog.client.transport.attempts import Deadline
from distlog.client.transport.placement import describe_shard_part
from distlog.client.transport.read_ahead import Share
from distlog.client.transport.routing import Routing
from distlog.errors import InvalidRequest
from distlog.records.kafka.reading import is_compacted
from distlog.records.pieces import Numbers

Tables = AsyncGenerator[pa.Table]
# A large topic is sampled at both ends of this many partitions.
# More would be costly, because a node sends ahead on each stream.
SAMPLED_PARTITION_COUNT = 2
# The most bytes of a sample of up to SAMPLE_COUNT rows.  A larger sample gets more in proportion.
SAMPLE_SIZE_MAX = 8 * TABLE_SIZE
# How often `latest_by_key` reads up to the present ends before it gives up.
ROUND_COUNT_MAX = 10
# If a key occurs in several partitions, its latest record is the greatest by these columns.
RANK = ("time_ms", "has_value", "_partition")


@dataclass(frozen=True, slots=True)
class Source:
    """The rows of a scan.  Use it in the event loop of its routing."""

    routing: Routing
    settings: ReadSettings
    extents: Sequence[Extent] = ()
    bounds: Bounds = field(default_factory=Bounds)
    # The only offsets to return, by partition and ascending; None for all offsets.
    chosen: dict[int, Numbers] | None = None
    # If the caller needs only about this many rows, the first table is not much larger.
    needed_count: int | None = None
    # If given, it collects the partitions in which a read has met the gaps of compaction.
    compacted: set[int] | None = None

    async def read(self, extent: Extent) -> Tables:
        """Yield the records of an extent with the schema RAW.

        No table is empty.  Raises the errors of a consumer.
        """
        builder = TableBuilder(extent.partition, self.needed_count)
        reader = PartitionReader(
            self.routing,
            self.settings,
            extent.partition,
            start=None if extent.follows_trim else extent.start,
            # With the end 0, the reader of an empty extent stops before its first request.
            end=extent.end if extent.start < extent.end else 0,
            share=Share.alone(1 if self.needed_count else self.settings.prefetch_size),
        )
        try:
            while (batch := await reader.next()) is not None:
                assert isinstance(batch, Received), "the reader does not count partitions"
                for table in filter(len, builder.add(batch)):
                    yield table
                if self.compacted is not None:
                    stored = batch.rows if isinstance(batch, Run) else (batch,)
                    if any(is_compacted(each, extent.end) for each in stored):
                        self.compacted.add(extent.partition)
        finally:
            reader.close()
        table = builder.take()
        if len(table):
            yield table

    async def tables(self) -> Tables:
        """Yield all rows."""
        left_count = self.bounds.limit
        if left_count == 0:
            return
        for extent in self.extents:
            async with aclosing(self._selected(extent)) as tables:
                async for table in tables:
                    if left_count is not None and len(table) >= left_count:
                        yield table.slice(0, left_count)
                        return
                    if left_count is not None:
                        left_count -= len(table)
                    yield table

    async def _selected(self, extent: Extent) -> Tables:
        """Yield the rows of an extent that lie within the time bounds and are in `chosen`."""
        since_ms = self.bounds.earliest_ms
        until_ms = self.bounds.before_ms
        chosen = None
        found_count = 0
        if self.chosen is not None:
            chosen = _within(self.chosen[extent.partition], extent.start, extent.end)
            if not len(chosen):
                return
            extent = Extent(extent.partition, int(chosen[0]), int(chosen[-1]) + 1)
        async with aclosing(self.read(extent)) as tables:
            async for table in tables:
                if chosen is not None:
                    offsets = table["_offset"].to_numpy()
                    nearby = _within(chosen, offsets[0], offsets[-1] + 1)
                    table = table.filter(np.isin(offsets, nearby))
                # Producers choose the times, so the offsets alone do not bound them.
                if since_ms is not None:
                    table = table.filter(
                        pc.greater_equal(table["_timestamp"], pa.scalar(since_ms, TIME))
                    )
                if until_ms is not None:
                    table = table.filter(pc.less(table["_timestamp"], pa.scalar(until_ms, TIME)))
                found_count += len(table)
                if len(table):
                    yield table
        if chosen is not None and found_count < len(chosen):
            problem = (
                "compaction has removed values that were the latest when the scan was created: "
                "scan again"
            )
            raise InvalidRequest("latest_by_key", problem)

    async def sample(self, count: int) -> pa.Table:
        """Return about `count` rows that have a value.

        These are all rows of a small scan, or the first and last rows of its largest partitions.
        """
        parts = self._sample_parts(count)
        found = [RAW.empty_table()]
        size_max = SAMPLE_SIZE_MAX * max(count, SAMPLE_COUNT) // SAMPLE_COUNT
        for source, left_count in parts:
            left_size = size_max // len(parts)
            async with aclosing(replace(source, needed_count=left_count).tables()) as tables:
                async for table in tables:
                    with_values = table.filter(table["_value"].is_valid().combine_chunks())
                    rows = with_values.slice(0, left_count)
                    found.append(rows)
                    left_count -= len(rows)
                    left_size -= rows.nbytes
                    if left_count <= 0 or left_size <= 0:
                        break
        return pa.concat_tables(found)

    def _sample_parts(self, count: int) -> list[tuple[Source, int]]:
        """Return the sources of a sample, each with the number of rows to take from its start."""
        extents = [each for each in self.extents if each.start < each.end]
        offset_count = sum(each.end - each.start for each in extents)
        if self.bounds.limit is not None or offset_count <= count:
            return [(self, count)]
        extents.sort(key=lambda each: each.end - each.start, reverse=True)
        share = math.ceil(count / (2 * SAMPLED_PARTITION_COUNT))
        parts = []
        for number, extent in enumerate(extents[:SAMPLED_PARTITION_COUNT]):
            # A partition may hold only gaps and tombstones, so the sample of its head continues in
            # smaller partitions.  The stride gives each of those to only one head.
            head = extents[number::SAMPLED_PARTITION_COUNT]
            tail = []
            if extent.end - share > extent.start:
                tail.append(Extent(extent.partition, extent.end - share, extent.end))
            parts.append((replace(self, extents=head), share))
            parts.append((replace(self, extents=tail), share))
        return parts

    async def latest_by_key(self) -> Source:
        """Read all keys, and return a source with the latest record of each key.

        Leaves out keys whose latest record is a tombstone.  Chooses the same records as `Table`.
        """
        kept = [_keys(RAW.empty_table())]
        new_count = 0
        extents = {extent.partition: extent for extent in self.extents}
        async with aclosing(self._tables_behind_compaction(extents)) as tables:
            async for table in tables:
                kept.append(_last(_keys(table), "_partition", "_key"))
                new_count += len(kept[-1])
                if new_count > max(TABLE_COUNT, len(kept[0])):
                    kept = [_last(pa.concat_tables(kept), "_partition", "_key")]
                    new_count = 0
        latest = _last(pa.concat_tables(kept), "_partition", "_key")
        if len(self.extents) > 1:
            latest = _last(latest.sort_by([(name, "ascending") for name in RANK]), "_key")
        latest = latest.filter(latest["has_value"]).select(["_partition", "_offset"])
        latest = latest.sort_by([("_partition", "ascending"), ("_offset", "ascending")])
        partitions = latest["_partition"].to_numpy()
        offsets = latest["_offset"].to_numpy()
        chosen = {}
        for extent in self.extents:
            first, end = np.searchsorted(partitions, [extent.partition, extent.partition + 1])
            chosen[extent.partition] = offsets[first:end]
        return replace(self, extents=list(extents.values()), chosen=chosen)

    async def _tables_behind_compaction(self, extents: dict[int, Extent]) -> Tables:
        """Yield the rows of `extents`, and extend those that compaction may have overtaken.

        Compaction removes a key's record for the sake of a later one, which may lie behind the end.
        """
        unread = list(extents.values())
        for _ in range(ROUND_COUNT_MAX):
            compacted: set[int] = set()
            source = replace(self, compacted=compacted)
            for extent in unread:
                async with aclosing(source._selected(extent)) as tables:
                    async for table in tables:
                        yield table
            ends = await self._present_ends(compacted) if self.bounds.is_open else {}
            unread = [
                Extent(partition, extents[partition].end, end)
                for partition, end in ends.items()
                if end > extents[partition].end
            ]
            if not unread:
                return
            for extent in unread:
                extents[extent.partition] = extents[extent.partition]._replace(end=extent.end)
        raise InvalidRequest("latest_by_key", "compaction keeps overtaking the scan: scan again")

    async def _present_ends(self, partitions: set[int]) -> dict[int, int]:
        """Return the ends of these partitions; none unless the topic is compacted."""
        ends: dict[int, int] = {}
        for partition in partitions:
            if partition not in ends:
                deadline = Deadline(self.settings.timeout_s)
                topic = self.settings.topic
                part = await describe_shard_part(self.routing, topic, partition, deadline)
                if not part.is_compacted:
                    return {}
                ends |= {each.partition: each.stable_offset for each in part.partitions}
        return {partition: ends[partition] for partition in sorted(partitions)}


def _within(offsets: Numbers, start: int, end: int) -> Numbers:
    return offsets[np.searchsorted(offsets, start) : np.searchsorted(offsets, end)]


def _keys(table: pa.Table) -> pa.Table:
    """Return the columns that decide which record is the latest, for the rows with a key."""
    keys = {
        "_partition": table["_partition"],
        "_offset": table["_offset"],
        # All keys together may have more than 2 GiB.
        "_key": table["_key"].cast(pa.large_binary()),
        "time_ms": table["_timestamp"].cast(pa.int64()).fill_null(-1),
        "has_value": table["_value"].is_valid(),
    }
    return pa.table(keys).filter(table["_key"].is_valid())


def _last(table: pa.Table, *names: str) -> pa.Table:
    """Return the last row of each group of rows that agree in these columns."""
    numbered = table.select(names).append_column("row", pa.array(np.arange(len(table))))
    return table.take(numbered.group_by(names).aggregate([("row", "max")])["row_max"])
