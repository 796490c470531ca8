"""Sorts unwritten records into new blocks, because their topic has another number of partitions.

A record with a key goes to the key's new partition.  A record without a key stays, unless its
partition is gone.  A record whose partition the program has named always stays.
"""

import heapq
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from itertools import chain, groupby
from operator import attrgetter
from typing import NamedTuple

from distlog.client.producing.window import ALONE_SIZE_MIN, BatchLimits, OpenBlock, PendingBlock
from distlog.client.records import stored_key
from distlog.records.block import PREFIX_SIZE
from distlog.records.partitions import partition_of_key


class Unit(NamedTuple):
    """The records of a block that share a serial, and so stay together: usually only one."""

    serial: int
    partition: int
    block: OpenBlock
    span: slice


class Regrouping:
    """The new blocks for the records of some old ones.

    Attributes:
        blocks: Each block with its partition, the oldest first.
        has_torn_batch: Whether the keys of an atomic batch now belong to several partitions.
    """

    def __init__(
        self,
        blocks: Sequence[PendingBlock],
        partition_count: int,
        named_serials: Container[int],
        limits: BatchLimits,
    ) -> None:
        self.blocks: list[tuple[OpenBlock, int]] = []
        self.has_torn_batch = False
        self._partition_count = partition_count
        self._named_serials = named_serials
        # A large record keeps a block of its own.
        self._size_max = min(limits.size_max, ALONE_SIZE_MIN)
        self._count_max = limits.record_count_max
        # The last block of each partition.
        self._last: dict[int, OpenBlock] = {}
        by_partition = defaultdict(list)
        for block in blocks:
            by_partition[block.partition].append(_units_of(block))
        # A merge keeps the order of each old partition, although its serials need not ascend.
        orders = map(chain.from_iterable, by_partition.values())
        for unit in heapq.merge(*orders, key=attrgetter("serial")):
            self._add(unit, self._partition_of(unit))

    def _partition_of(self, unit: Unit) -> int:
        if unit.serial in self._named_serials:
            return unit.partition
        keys = {stored_key(record, unit.block.form) for record in unit.block.records[unit.span]}
        count = self._partition_count
        partitions = {partition_of_key(key, count) for key in keys if key is not None}
        if len(partitions) > 1:
            self.has_torn_batch = True
        return min(partitions, default=unit.partition % count)

    def _add(self, unit: Unit, partition: int) -> None:
        source = unit.block
        records = source.records[unit.span]
        number = source.number + unit.span.start
        block = self._last.get(partition)
        if block is None or not self._fits(block, source, records):
            block = OpenBlock(source.form, number, unit.serial, is_batch=source.is_batch)
            self._last[partition] = block
            self.blocks.append((block, partition))
        block.number = min(block.number, number)
        block.first_serial = min(block.first_serial, unit.serial)
        block.extend(records, unit.serial)
        block.sinks[-len(records) :] = source.sinks[unit.span]

    def _fits(self, block: OpenBlock, source: OpenBlock, records: Sequence[bytes]) -> bool:
        if block.form != source.form or block.is_batch or source.is_batch:
            return False
        size = block.size + sum(map(len, records)) + PREFIX_SIZE * len(records)
        return size <= self._size_max and len(block.records) + len(records) <= self._count_max


def _units_of(pending: PendingBlock) -> Iterator[Unit]:
    for block in pending.contents.unmixed():
        start = 0
        for serial, group in groupby(block.serials):
            end = start + len(list(group))
            yield Unit(serial, pending.partition, block, slice(start, end))
            start = end
