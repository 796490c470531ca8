"""Completes the progress of consumer groups with the ends of other shards' partitions."""

from collections.abc import Iterable, Sequence

from distlog.cluster.groups.group_progress import (
    ForeignProgress,
    PartitionProgress,
    progress_in,
)
from distlog.cluster.reads.status import PartitionDescription
from distlog.cluster.shards.owners import Owners
from distlog.records.partitions import TopicPartition


class ForeignEnds:
    """Asks for each partition once, however many groups of one request read it."""

    def __init__(self, owners: Owners, *, is_partial: bool = False) -> None:
        """`is_partial` leaves out the partitions of shards that do not answer."""
        self._owners = owners
        self._is_partial = is_partial
        self._known: dict[int, PartitionDescription] = {}
        self._unavailable: set[int] = set()

    async def complete(
        self, progress: Sequence[PartitionProgress | ForeignProgress]
    ) -> tuple[list[PartitionProgress], list[int]]:
        """Return the progress, and the shards that it lacks.  Raises ShardUnavailable."""
        await self.fetch(progress)
        return self.known(progress)

    async def fetch(self, progress: Iterable[PartitionProgress | ForeignProgress]) -> None:
        """Ask for the partitions that are not known yet, with one call for each shard."""
        self._known |= await self._owners.foreign(
            each.partition_id
            for each in progress
            if isinstance(each, ForeignProgress)
            and each.partition_id not in self._known
            and each.shard not in self._unavailable
        )

    def known(
        self, progress: Iterable[PartitionProgress | ForeignProgress]
    ) -> tuple[list[PartitionProgress], list[int]]:
        """As `complete`, after `fetch`."""
        completed = []
        lacking = set()
        for each in progress:
            if isinstance(each, PartitionProgress):
                completed.append(each)
            elif found := self._known.get(each.partition_id):
                name = TopicPartition(each.topic, each.partition)
                extent = found.start_offset, found.stable_offset, found.high_watermark
                completed.append(progress_in(name, each.committed, *extent))
            elif self._is_partial:
                lacking.add(each.shard)
            else:
                raise self._owners.unavailable(each.shard)
        self._unavailable |= lacking
        return completed, sorted(lacking)
