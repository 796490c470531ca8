"""The offsets that open transactions have staged.

Committing a transaction publishes its offsets, and aborting it drops them.

Offsets take effect in the order in which they were sent, as in Kafka.
So a committed offset supersedes all offsets that were staged before it.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from distlog.errors import DistlogError, Overloaded
from distlog.state.fields import FieldReader, encode_text
from distlog.state.groups.stored import CommittedOffset, encode_offset, read_offset
from distlog.state.transactions.limits import TransactionLimits

# Topic id and partition number.
PartitionKey = tuple[int, int]


class _Staged(NamedTuple):
    offset: CommittedOffset
    # The row for the checkpoint.
    row: bytes


class StagedOffsets:
    """The staged offsets of all groups."""

    def __init__(self, limits: TransactionLimits) -> None:
        self._limits = limits
        # Group -> partition -> transactional id -> offset, in the order of staging.
        # Invariant: no dictionary is empty.
        self._groups: dict[str, dict[PartitionKey, dict[str, _Staged]]] = {}
        # The same offsets by transactional id.
        self._by_id: dict[str, set[tuple[str, PartitionKey]]] = {}
        self._count = 0
        self._size = 0

    def restore(self, rows: Iterable[bytes]) -> None:
        """Fill an empty table with the rows of `capture`.

        Raises struct.error or ValueError for invalid rows.
        """
        for row in rows:
            fields = FieldReader(row)
            self.stage(fields.text(), fields.text(), [read_offset(fields)])
            fields.finish()

    def capture(self) -> list[bytes]:
        return [
            staged.row
            for _, partitions in sorted(self._groups.items())
            for _, owners in sorted(partitions.items())
            for staged in owners.values()
        ]

    def partitions_of(self, group: str) -> Iterable[PartitionKey]:
        """Return the partitions for which a transaction may still change the group's offset."""
        return self._groups.get(group, {}).keys()

    def offsets_at(self, group: str, partition: PartitionKey) -> list[int]:
        """Return the offsets that transactions have staged for a group in one partition."""
        owners = self._groups.get(group, {}).get(partition, {})
        return [each.offset.offset for each in owners.values()]

    def readers(self, topic_ids: set[int]) -> Iterator[tuple[str, int]]:
        """Yield (group, topic id) for each partition of these topics that has a staged offset."""
        for group, partitions in self._groups.items():
            for topic_id, _ in partitions:
                if topic_id in topic_ids:
                    yield group, topic_id

    def groups_of(self, transactional_id: str) -> list[str]:
        """Return the groups for which a transaction has staged offsets, sorted."""
        return sorted({group for group, _ in self._by_id.get(transactional_id, ())})

    def check(
        self, transactional_id: str, group: str, offsets: Sequence[CommittedOffset]
    ) -> DistlogError | None:
        limits = self._limits
        if self._count + len(offsets) > limits.staged_count_max:
            return Overloaded("offsets of open transactions", limits.staged_count_max)
        size = sum(len(_row(transactional_id, group, offset)) for offset in offsets)
        if self._size + size > limits.staged_size_max:
            return Overloaded("bytes of the offsets of open transactions", limits.staged_size_max)
        return None

    def stage(self, transactional_id: str, group: str, offsets: Iterable[CommittedOffset]) -> None:
        for offset in offsets:
            partition = offset.topic_id, offset.partition
            if (group, partition) in self._by_id.get(transactional_id, ()):
                self._remove(transactional_id, group, partition)
            staged = _Staged(offset, _row(transactional_id, group, offset))
            self._groups.setdefault(group, {}).setdefault(partition, {})[transactional_id] = staged
            self._by_id.setdefault(transactional_id, set()).add((group, partition))
            self._count += 1
            self._size += len(staged.row)

    def end(self, transactional_id: str, *, is_commit: bool) -> dict[str, list[CommittedOffset]]:
        """Remove the offsets of a transaction.

        Returns the offsets to commit, by group, in the same order on every node.
        """
        committed: dict[str, list[CommittedOffset]] = {}
        for group, partition in sorted(self._by_id.get(transactional_id, ())):
            if is_commit:
                owners = list(self._groups[group][partition])
                for earlier in owners[: owners.index(transactional_id)]:
                    self._remove(earlier, group, partition)
            offset = self._remove(transactional_id, group, partition)
            if is_commit:
                committed.setdefault(group, []).append(offset)
        return committed

    def supersede(self, group: str, partitions: Iterable[PartitionKey]) -> None:
        """Drop the offsets that are staged for a group in these partitions.

        Call this when a later command has committed or deleted the group's offsets there.
        """
        if group in self._groups:
            for partition in list(partitions):
                for owner in list(self._groups.get(group, {}).get(partition, ())):
                    self._remove(owner, group, partition)

    def topic_deleted(self, topic_id: int) -> None:
        for group in list(self._groups):
            self.supersede(group, self._partitions_in(group, topic_id))

    def _partitions_in(self, group: str, topic_id: int) -> Iterator[PartitionKey]:
        return (partition for partition in self._groups[group] if partition[0] == topic_id)

    def _remove(
        self, transactional_id: str, group: str, partition: PartitionKey
    ) -> CommittedOffset:
        partitions = self._groups[group]
        own = self._by_id[transactional_id]
        staged = partitions[partition].pop(transactional_id)
        own.remove((group, partition))
        if not own:
            del self._by_id[transactional_id]
        if not partitions[partition]:
            del partitions[partition]
        if not partitions:
            del self._groups[group]
        self._count -= 1
        self._size -= len(staged.row)
        return staged.offset


def _row(transactional_id: str, group: str, offset: CommittedOffset) -> bytes:
    return encode_text(transactional_id) + encode_text(group) + encode_offset(offset)
