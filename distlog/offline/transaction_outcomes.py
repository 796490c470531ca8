"""Finds out whether the Kafka batches of a stopped node were committed or aborted.

Logs have no transaction markers.  The checkpoint has the transactions that ended before it, and the
journal has the commands that end later transactions.  On a data shard, metadata records end them.
"""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

from distlog.base.disk import Disk
from distlog.errors import CorruptBatch, DistlogError, EntryCorrupt, EntryUnknown
from distlog.offline.journal_survey import entry_of, operations_of
from distlog.offline.shard_state import MetadataReplay
from distlog.offline.stopped_node import DirectorySurvey, PartitionSurvey
from distlog.offline.stored_records import (
    UNKNOWN_OUTCOME,
    ShownBatch,
    ShownKafkaBatch,
    batches_of,
)
from distlog.records.block import crc32c
from distlog.state.commands import Append, Command, ProducerStamp
from distlog.state.groups.stored import GroupTable
from distlog.state.kinds.shards import ApplyMetadata
from distlog.state.shards.moves import Parking
from distlog.state.shards.records import CloseCopy, MetadataRecord
from distlog.state.tables import TRANSACTION_SECTIONS
from distlog.state.transaction_commands import BeginTransaction, ProducerCommand, StageOffsets
from distlog.state.transactions.aborted import Aborted, spilled_ranges
from distlog.state.transactions.table import TransactionState, TransactionTable
from distlog.storage.journal.format import OperationKind
from distlog.storage.segment_files import STORE, segment_path
from distlog.storage.stored_batch import StoredBatch


class Joining(NamedTuple):
    """A write that may begin its transaction by itself (transaction.version=2)."""

    producer_id: int
    epoch: int


class TransactionOutcomes:
    """The outcomes of the transactions in one partition.

    It reads nothing until it meets a batch of a transaction.
    """

    def __init__(self, disk: Disk, survey: DirectorySurvey, partition: PartitionSurvey) -> None:
        self._disk = disk
        self._survey = survey
        self._partition = partition
        self._checkpoint_index = survey.checkpoint.raft_index if survey.checkpoint else 0

    def added_to(self, batch: ShownBatch) -> ShownBatch:
        """Return a batch with the outcomes of its Kafka batches.

        An outcome stays unknown if the files do not show it.
        """
        found = tuple(
            replace(each, transaction=self._outcome(each, batch.raft_index or 0))
            if each.transaction == UNKNOWN_OUTCOME
            else each
            for each in batch.kafka_batches
        )
        return replace(batch, kafka_batches=found)

    def _outcome(self, batch: ShownKafkaBatch, raft_index: int) -> str:
        producer_id = batch.producer_id or 0
        offset = batch.base_offset
        if self._partition.role is not None:
            # Compaction keeps only committed records.
            return "committed"
        if self._known is None:
            return UNKNOWN_OUTCOME
        open_from, aborted, ends = self._known
        if raft_index <= self._checkpoint_index and offset < open_from.get(producer_id, offset + 1):
            return "aborted" if aborted.covers(producer_id, offset) else "committed"
        # The node may not have known yet whether the cluster has committed the ending entry, so the
        # text names that entry.
        later = (
            f"{outcome} by entry {at}" for at, outcome in ends[producer_id] if at >= raft_index
        )
        return next(later, "open")

    @cached_property
    def _known(self) -> tuple[dict[int, int], Aborted, dict[int, list[tuple[int, str]]]] | None:
        """The facts about the partition's transactions; None if they cannot be read.

        They are the first offset of each transaction that is open in the checkpoint, the
        checkpoint's aborted ranges, and the result of `_ends`.
        """
        survey = self._survey
        partition_id = self._partition.partition_id
        if survey.directory is None or partition_id is None:
            return None
        if survey.checkpoint is None and (survey.journal is None or survey.journal.first_index > 1):
            return None
        if self._is_being_copied():
            return None
        table = TransactionTable(GroupTable(), ())
        try:
            sections = survey.checkpoint.sections if survey.checkpoint else {}
            table.restore(*(sections.get(kind, ()) for kind in TRANSACTION_SECTIONS))
            parked = self._partition.parked
            if parked is not None and parked.handover is not None:
                table.partitions.put_aborted(partition_id, parked.handover.aborted)
            log = self._partition.log
            aborted = Aborted(
                table.partitions.aborted(partition_id), log.start_offset, log.next_offset
            )
            while aborted.unread:
                offset = aborted.unread.pop()
                aborted.add(spilled_ranges(self._stored(offset), offset))
        except struct.error, ValueError, DistlogError:
            return None
        open_from = dict(table.partitions.open_in(partition_id))
        if survey.journal is None:
            return open_from, aborted, {}
        # Replaying adds ranges, but only for the offsets that the journal decides.
        return open_from, aborted, self._ends(table, survey.journal.path)

    def _is_being_copied(self) -> bool:
        """Tell whether a move brings the outcomes of the log's batches after the checkpoint."""
        partition = self._partition
        if partition.parked is not None:
            return partition.parked.cause is Parking.INCOMING
        journal = self._survey.journal
        return journal is not None and journal.later_log(partition.log_id or 0) is not None

    def _stored(self, offset: int) -> StoredBatch:
        """Return the batch with this offset.  Raises CorruptBatch, and the errors of the disk."""
        log = self._partition.log
        for batch in batches_of(self._disk, log, offset, offset + 1):
            file = self._disk.open(
                segment_path(log.path, batch.segment_base_offset, STORE), writable=False
            )
            try:
                frames = file.read_at(batch.position, batch.size)
            finally:
                file.close()
            if crc32c(frames) == batch.data_crc32c:
                return StoredBatch(
                    batch.base_offset, batch.record_count, batch.attributes, 0, 0, 0, 0, frames
                )
        raise CorruptBatch(log.path, 0, f"the aborted ranges at offset {offset} are unreadable")

    def _ends(self, table: TransactionTable, journal_path: str) -> dict[int, list[tuple[int, str]]]:
        """Apply the journal's commands about transactions.

        Return the entry and the outcome of each end, by producer id.
        """
        entries: list[tuple[int, list[ProducerCommand | Joining | ApplyMetadata]]] = []
        for operation in operations_of(self._disk, journal_path):
            if operation.kind == OperationKind.TRUNCATE_FROM:
                entries = [each for each in entries if each[0] < operation.raft_index]
            elif (
                operation.kind == OperationKind.ENTRY
                and operation.raft_index > self._checkpoint_index
            ):
                with suppress(EntryCorrupt, EntryUnknown):
                    commands = entry_of(operation.payload).commands
                    entries.append((operation.raft_index, list(_steps_of(commands))))
        ends: dict[int, list[tuple[int, str]]] = defaultdict(list)
        replay = MetadataReplay(self._survey.checkpoint)
        for raft_index, wanted in entries:
            for command in wanted:
                if isinstance(command, ApplyMetadata):
                    for producer_id, outcome in _closed_by(replay.effects_of(command)):
                        ends[producer_id].append((raft_index, outcome))
                    continue
                if isinstance(command, Joining):
                    row = table.by_producer(command.producer_id)
                    if row and row.is_joinable and row.epoch == command.epoch:
                        table.apply(BeginTransaction(row.producer, ()), 0)
                    continue
                before = table.find(command.producer.transactional_id)
                if table.check(command) is None:
                    table.apply(command, 0)
                after = table.find(command.producer.transactional_id)
                if not before or not after:
                    continue
                was_open = before.state is TransactionState.OPEN
                if was_open and after.state is not TransactionState.OPEN:
                    is_commit = after.state is TransactionState.COMMITTED
                    ends[before.producer_id].append(
                        (raft_index, "committed" if is_commit else "aborted")
                    )
        return ends


def _closed_by(records: Iterable[MetadataRecord]) -> Iterator[tuple[int, str]]:
    """Yield the producer id and the outcome of each transaction that these metadata records end."""
    for record in records:
        if isinstance(record, CloseCopy):
            yield record.producer_id, "committed" if record.is_commit else "aborted"


def _steps_of(commands: Iterable[Command]) -> Iterator[ProducerCommand | Joining | ApplyMetadata]:
    """Yield the steps that begin or end a transaction.

    Writes cannot be applied without their topics and groups.
    """
    for each in commands:
        match each:
            case Append(producer=ProducerStamp(may_join=True) as stamp):
                yield Joining(stamp.producer_id, stamp.epoch)
            case StageOffsets(may_join=True):
                yield Joining(each.producer.producer_id, each.producer.epoch)
            case _ if isinstance(each, ProducerCommand | ApplyMetadata):
                yield each
