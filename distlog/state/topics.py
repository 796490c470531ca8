"""Topics, the logs of their partitions, and the lifetime of their files.

Each log's directory is named after its id (ids.py), in 20 digits.  Ids are never reused, so a
topic that is recreated under an old name is a different topic.  Deleting or trimming a topic only
hides its name or offsets.  The files are removed once a checkpoint that does not need them is
durable.  Until then a crash would restore an older state, which needs the files.

A partition above 0 gets its directory with its first append, so that one entry can create thousands
of partitions.  So does every partition of a data shard, which cannot refuse a new topic.

A partition may also own *hidden logs*, which clients cannot name.  Each has an id and a directory
like a partition's own log, so checkpoints, copying and scrubbing treat all logs alike.

The ownership table names a partition's owner.  Whether this shard has logs of the partition is a
fact of its own.  A move *parks* the logs that the shard keeps, but must not serve (state/moves/).
"""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import msgspec

from distlog.base.disk import Disk
from distlog.errors import ShardUnavailable, WrongShard
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition, log_name
from distlog.state.archive import Archive, decode_archives
from distlog.state.image import CheckpointImage, ForeignImage, HiddenLogImage, PartitionImage, Role
from distlog.state.settings import (
    NO_SETTINGS,
    TopicConfiguration,
    TopicSettings,
    decode_settings_rows,
    encode_settings_row,
)
from distlog.state.shards.moves import Handover, ParkedRow, Parking
from distlog.state.shards.ownership import OwnershipTable
from distlog.state.shards.records import Ownership, PutOwnership
from distlog.state.shards.table import decode_stored
from distlog.state.tombstones import NO_TOMBSTONES, Tombstones, decode_tombstones, encode_tombstones
from distlog.storage.log import Log, remove_log
from distlog.storage.log_mark import LogMark, MarkFile
from distlog.storage.retention import KEEP_ALL, Retention
from distlog.storage.segment import SegmentCache
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.stored_times import StoredTimes
from distlog.storage.write_buffers import WriteBuffers

LOG_NAME = re.compile(r"[0-9]{20}")
# At shutdown, at most this many logs release their preallocated space, the largest spaces first.
# Each log may wait 20 ms for the file system's journal, and a node has 30 s to stop.
GIVING_BACK_MAX = 256
OFFLINE_RETRY_DELAY_S = 0.2
CUTOVER_RETRY_DELAY_S = 0.05


@dataclass(slots=True, eq=False)
class Topic:
    """A named list of partitions, and the settings that apply to each of them."""

    # In the stored formats, a topic shares its id with its partition 0.
    topic_id: int
    name: str
    limits: SegmentLimits
    retention: Retention = KEEP_ALL
    settings: TopicSettings = NO_SETTINGS
    # Indexed by partition number.  There is at least one.
    partitions: list[Partition | ForeignPartition] = field(default_factory=list)
    # The partitions that this shard stores.  Without shards, these are all.
    own_partitions: list[Partition] = field(default_factory=list)
    # The shards that own any of the partitions, sorted.
    shards: tuple[int, ...] = ()

    @property
    def configuration(self) -> TopicConfiguration:
        """All settings."""
        return TopicConfiguration(self.limits, self.retention, self.settings)

    @property
    def partition_count(self) -> int:
        return len(self.partitions)

    @property
    def stored_partitions(self) -> list[Partition]:
        """The partitions of which this shard has logs, served or parked."""
        foreign = (each for each in self.partitions if isinstance(each, ForeignPartition))
        return self.own_partitions + [each.parked.partition for each in foreign if each.parked]

    def partition_at(self, number: int) -> Partition | ForeignPartition | None:
        """Return the partition with this number; None if there is none."""
        return self.partitions[number] if 0 <= number < len(self.partitions) else None


@dataclass(slots=True, eq=False)
class Partition:
    """One log of a topic."""

    # Unique among the partitions of all topics.
    partition_id: int
    topic: Topic = field(repr=False)
    name: TopicPartition
    # A copy of the partition's row in the ownership table.
    ownership: Ownership
    # Names the log's directory, and its objects in a store.  With an id of its own, a deleted log
    # can lose its files late, even after its partition has returned to this shard.
    log_id: int
    log: Log
    # The cached image for checkpoints; None if the partition has changed since the last capture.
    image: PartitionImage | None = None
    hidden: dict[Role, HiddenLog] = field(default_factory=dict)
    # Empty unless there is a clean log.
    tombstones: Tombstones = NO_TOMBSTONES
    # None unless segments are in the object store.
    archive: Archive | None = None

    @property
    def shard(self) -> int:
        return self.ownership.shard

    @property
    def clean(self) -> Log | None:
        """The log of the records that compaction has kept; None if there are none.

        These records lie below the start of `log` (kinds/cleaning.py).
        """
        hidden = self.hidden.get(Role.CLEAN) if self.hidden else None
        return None if hidden is None else hidden.log

    @property
    def logs(self) -> tuple[Log, ...]:
        """The local logs that clients read, in the order of their offsets."""
        return (self.log,) if self.clean is None else (self.clean, self.log)

    @property
    def start_offset(self) -> int:
        """The first offset that clients can read."""
        return (self.archive or self.clean or self.log).start_offset

    @property
    def uncleaned_offset(self) -> int:
        """The first offset that neither a trim nor compaction has passed.

        Aborted batches may exist from here on.
        """
        return (self.archive or self.log).start_offset

    @property
    def remote_size(self) -> int:
        """The size of the store files that only the object store has."""
        return 0 if self.archive is None else self.archive.size_below(self.log.start_offset)

    @property
    def size(self) -> int:
        """The size of the store files in `logs` and in the object store, each counted once."""
        return self.log.size + (self.remote_size if self.clean is None else self.clean.size)

    def is_remote(self, offset: int) -> bool:
        """Tell whether only the object store has an offset."""
        return self.archive is not None and self.start_offset <= offset < self.log.start_offset

    def log_at(self, offset: int) -> Log:
        """Return the local log that holds `offset`, which must not be remote."""
        if offset >= self.log.start_offset:
            return self.log
        return self.clean or self.log


@dataclass(slots=True, eq=False)
class Parked:
    """A partition whose logs this shard keeps, but does not serve."""

    partition: Partition
    cause: Parking
    # 0 for a stale copy.
    move_id: int
    # None until an incoming copy is complete.
    handover: Handover | None = None


@dataclass(slots=True, eq=False)
class ForeignPartition:
    """A partition that this shard does not serve.  It has no log, so nobody takes it for empty."""

    partition_id: int
    topic: Topic = field(repr=False)
    name: TopicPartition
    ownership: Ownership
    parked: Parked | None = None

    @property
    def shard(self) -> int:
        return self.ownership.shard

    @property
    def image(self) -> ForeignImage:
        return ForeignImage(self.partition_id, self.name, self.topic.limits, self.topic.retention)

    def refusal(self, own_shard: int) -> WrongShard | ShardUnavailable:
        """Return the error for a request that needs the log."""
        if self.parked is not None and self.parked.cause is Parking.SEALED:
            # Until the target serves, it would only send the client back.
            problem = f"{log_name(*self.name)} is moving to another shard"
            return ShardUnavailable(problem, CUTOVER_RETRY_DELAY_S, shard=own_shard)
        if self.shard == own_shard:
            problem = f"it has no log of {log_name(*self.name)}"
            return ShardUnavailable(problem, OFFLINE_RETRY_DELAY_S, shard=own_shard)
        return WrongShard(self.name.topic, self.name.partition, self.shard)


@dataclass(slots=True, eq=False)
class HiddenLog:
    """An additional log of a partition, which clients cannot name.

    The log has the topic's segment limits, and is deleted with the topic.
    """

    # Unique among partitions and hidden logs.
    log_id: int
    partition: Partition = field(repr=False)
    role: Role
    log: Log


class _Deleted(NamedTuple):
    """A deleted log whose files crash recovery or a reader may still need."""

    raft_index: int
    partition_id: int
    topic: str
    log: Log


class Topics:
    """All topics of one Raft group, on one node."""

    def __init__(self, disk: Disk, path: str) -> None:
        """Start with no topics.  The directory `path` must exist."""
        self._disk = disk
        self._path = path
        self._times = StoredTimes(disk, path)
        # All logs share one cache, so that many topics do not exhaust the file descriptors.
        self._cache = SegmentCache.within(disk.open_max(), self._times)
        # These five mappings are in the order of creation.
        self.by_id: dict[int, Topic] = {}
        self.by_name: dict[str, Topic] = {}
        self.partitions: dict[int, Partition] = {}
        self.foreign: dict[int, ForeignPartition] = {}
        self.partitions_by_name: dict[TopicPartition, Partition | ForeignPartition] = {}
        # By partition id: those of `foreign` that have logs here.
        self.parked: dict[int, Parked] = {}
        # The raft index at which parked logs were last deleted.  Not replicated.
        self.released_at = 0
        # Change it by `put_ownership`, which updates the partitions, too.
        self.ownership = OwnershipTable()
        # Counts the calls that change the owners or the logs of partitions.  Not replicated.
        self.relocation_count = 0
        # These three mappings are by log id.
        # `logs` has the partitions' own logs and the hidden logs.
        self.partitions_by_log: dict[int, Partition] = {}
        self.hidden: dict[int, HiddenLog] = {}
        self.logs: dict[int, Log] = {}
        # Log id -> raft index of the log's last change.
        # Invariant: every log not here is durable up to its mark.
        self._dirty: dict[int, int] = {}
        # Ids of the partitions that have grown, were trimmed or deleted, or have gained or lost
        # their key index, since `take_changed`.
        self._changed_ids: set[int] = set()
        self._deleted: list[_Deleted] = []
        # True if the last `checkpointed` had to keep obsolete files because a reader held them.
        self.are_files_held = False
        # Raft index at which a log directory was last created, if the parent directory still needs
        # a sync; otherwise 0.
        self._created_at = 0

    def restore(
        self,
        checkpoint: CheckpointImage | None,
        report_progress: Callable[[str], None] = lambda _message: None,
    ) -> None:
        """Open the topics of a checkpoint, and cut their logs back to the checkpoint's marks.

        The files of all other logs are removed.

        Raises CorruptBatch if a log's last segment does not match the checkpoint.
        The log sets aside earlier segments that are missing or cut short.
        """
        images = checkpoint.partitions if checkpoint else ()
        kept = checkpoint.marks() if checkpoint else {}
        for name in self._disk.list_directory(self._path):
            if LOG_NAME.fullmatch(name) and int(name) not in kept:
                remove_log(self._disk, f"{self._path}/{name}")
        self._times.remove_orphans()
        cuts: list[Callable[[], None]] = []

        def open_log(log_id: int, limits: SegmentLimits, mark: LogMark) -> Log:
            path = self._log_path(log_id)
            return Log.open_at(self._disk, path, limits, mark, self._cache, cuts.append)

        for number, image in enumerate(images):
            report_progress(f"{number} of {len(images)} partitions are opened")
            self._restore(image, open_log)
        hidden_images = checkpoint.hidden_logs if checkpoint else ()
        for log_id, partition_id, role, mark in hidden_images:
            partition = self.partitions[partition_id]
            log = open_log(log_id, partition.topic.limits, mark)
            self._add_hidden(HiddenLog(log_id, partition, role, log))
        self._disk.run_together(cuts)

    def _restore(
        self,
        image: PartitionImage | ForeignImage,
        open_log: Callable[[int, SegmentLimits, LogMark], Log],
    ) -> None:
        name, number = image.name
        if number == 0:
            self._add_topic(Topic(image.partition_id, name, image.limits, image.retention))
        if isinstance(image, ForeignImage):
            self._add_foreign(self.by_name[name], image.partition_id)
            return
        if image.has_files:
            log = open_log(image.log_id, image.limits, image.mark)
        else:
            log = self._log_without_files(image.log_id, image.limits)
        partition = self._add_partition(self.by_name[name], image.partition_id, image.log_id, log)
        partition.image = image

    # --- Changes ---------------------------------------------------------------------------------

    def create(
        self,
        topic_id: int,
        name: str,
        limits: SegmentLimits,
        raft_index: int,
        retention: Retention = KEEP_ALL,
        settings: TopicSettings = NO_SETTINGS,
    ) -> Topic:
        """Add an empty topic with one partition.  The id and the name must be unused.

        This syncs nothing.  Until a checkpoint includes the topic, a restart removes its files and
        recreates it from the journal.
        """
        log = self._create_log(topic_id, limits, raft_index)
        topic = Topic(topic_id, name, limits, retention, settings)
        self._add_topic(topic)
        self._add_partition(topic, topic_id, topic_id, log)
        return topic

    def create_empty(self, topic_id: int, name: str, configuration: TopicConfiguration) -> Topic:
        """Add a topic without files.  The caller must add its partitions at once."""
        topic = Topic(topic_id, name, *configuration)
        self._add_topic(topic)
        return topic

    def add_partitions(
        self, topic: Topic, partition_ids: Sequence[int], own_shard: int = 0
    ) -> None:
        """Add partitions with these new ids to a topic.  This creates no files."""
        for partition_id in partition_ids:
            if self.begins_on(partition_id, own_shard):
                log = self._log_without_files(partition_id, topic.limits)
                self._add_partition(topic, partition_id, partition_id, log)
            else:
                self._add_foreign(topic, partition_id)

    def begins_on(self, partition_id: int, shard: int) -> bool:
        """Tell whether a shard that learns of a partition gives it an empty log.

        A partition that has changed its owner may have records, so no shard does.
        """
        ownership = self.ownership.of(partition_id)
        return ownership.shard == shard and ownership.epoch == 0

    def _log_without_files(self, log_id: int, limits: SegmentLimits) -> Log:
        return Log(self._disk, self._log_path(log_id), limits, self._cache, ())

    def append(
        self, partition: Partition, block: Block, *, timestamp_ms: int, raft_index: int, term: int
    ) -> None:
        """Append a block to a partition's log: see `Log.append`."""
        if not partition.log.has_files:
            self._created_at = raft_index
        partition.log.append(block, timestamp_ms=timestamp_ms, raft_index=raft_index, term=term)
        self._changed_ids.add(partition.partition_id)
        self._changed(partition, raft_index)

    def trim(self, partition: Partition, start_offset: int, raft_index: int) -> None:
        """Make the records of a partition before `start_offset` unreadable."""
        self._changed_ids.add(partition.partition_id)
        clean = partition.hidden.get(Role.CLEAN)
        if clean is not None and start_offset < clean.log.next_offset:
            self.trim_hidden(clean, start_offset, raft_index)
        elif clean is not None:
            self.delete_hidden(clean, raft_index)
            partition.tombstones = NO_TOMBSTONES
        if partition.archive is not None and start_offset < partition.archive.end_offset:
            partition.archive.trim(start_offset)
        else:
            partition.archive = None
        self.trim_local(partition, start_offset, raft_index)

    def trim_local(self, partition: Partition, start_offset: int, raft_index: int) -> None:
        """Move the start of a partition's own log."""
        if partition.log.next_offset:
            partition.log.trim(start_offset)
            self._changed(partition, raft_index)

    def _changed(self, partition: Partition, raft_index: int) -> None:
        partition.image = None
        self._dirty[partition.log_id] = raft_index

    def archives(self) -> dict[int, Archive]:
        """Return the archives, by log id."""
        return {each.log_id: each.archive for each in self.partitions.values() if each.archive}

    @property
    def archived_count(self) -> int:
        """The number of archived segments of all partitions."""
        return sum([len(each.segments) for each in self.archives().values()])

    def restore_archives(self, rows: Iterable[bytes]) -> None:
        """Restore the checkpoint's section of archives.  Raises struct.error or ValueError."""
        for log_id, archive in decode_archives(rows).items():
            partition = self.partitions_by_log.get(log_id)
            if partition is None or not (
                archive.start_offset <= partition.log.start_offset <= archive.end_offset
            ):
                raise ValueError(f"the archive of partition {log_id} does not reach its log")
            partition.archive = archive

    def restore_settings(self, rows: Sequence[bytes]) -> None:
        """Restore the result of `settings_rows`.

        Raises struct.error, ValueError or EntryUnknown.
        """
        for topic_id, each in decode_settings_rows(rows).items():
            topic = self.by_id.get(topic_id)
            if topic is None:
                raise ValueError(f"there is no topic {topic_id}")
            topic.settings = each

    def settings_rows(self) -> list[bytes]:
        """Return a row for the checkpoint for each topic whose `TopicSettings` are not empty."""
        return [
            encode_settings_row(topic.topic_id, topic.settings)
            for topic in self.by_id.values()
            if topic.settings != NO_SETTINGS
        ]

    def configure(self, topic: Topic, configuration: TopicConfiguration) -> None:
        """Apply these settings to every partition of a topic."""
        limits, retention, settings = configuration
        for partition in topic.stored_partitions:
            if limits != topic.limits:
                partition.log.limit(limits)
                for hidden in partition.hidden.values():
                    hidden.log.limit(limits)
            if settings.configs.has_key_index != topic.settings.configs.has_key_index:
                self._changed_ids.add(partition.partition_id)
            partition.image = None
        topic.limits = limits
        topic.retention = retention
        topic.settings = settings

    def delete(self, topic: Topic, raft_index: int) -> None:
        """Delete a topic with all its partitions; the files stay until `checkpointed`."""
        del self.by_id[topic.topic_id], self.by_name[topic.name]
        for stored in topic.stored_partitions:
            self._delete_logs(stored, raft_index)
        for partition in topic.partitions:
            del self.partitions_by_name[partition.name]
            self.ownership.rows.pop(partition.partition_id, None)
            if isinstance(partition, ForeignPartition):
                del self.foreign[partition.partition_id]
                self.parked.pop(partition.partition_id, None)
            else:
                del self.partitions[partition.partition_id]

    def _delete_logs(self, partition: Partition, raft_index: int) -> None:
        del self.partitions_by_log[partition.log_id]
        self._changed_ids.add(partition.partition_id)
        self._delete_log(partition.log_id, partition, raft_index)
        for hidden in list(partition.hidden.values()):
            self.delete_hidden(hidden, raft_index)

    def _delete_log(self, log_id: int, partition: Partition, raft_index: int) -> None:
        self._dirty.pop(log_id, None)
        log = self.logs.pop(log_id)
        self._deleted.append(
            _Deleted(raft_index, partition.partition_id, partition.topic.name, log)
        )

    def take_changed(self) -> set[int]:
        """Return the ids of the partitions that have changed since the last call."""
        changed = self._changed_ids
        self._changed_ids = set()
        return changed

    def last_name(self, partition_id: int) -> str:
        """Return the topic's name for a deleted partition, or "id N" once its files are released.

        The name may be in use again.
        """
        names = (each.topic for each in self._deleted if each.partition_id == partition_id)
        return next(names, f"id {partition_id}")

    def _add_topic(self, topic: Topic) -> None:
        self.by_id[topic.topic_id] = topic
        self.by_name[topic.name] = topic

    def _add_partition(self, topic: Topic, partition_id: int, log_id: int, log: Log) -> Partition:
        name = TopicPartition(topic.name, topic.partition_count)
        ownership = self.ownership.of(partition_id)
        partition = Partition(partition_id, topic, name, ownership, log_id, log)
        self._add_log(partition)
        self.partitions[partition_id] = partition
        topic.own_partitions.append(partition)
        self._add_to_topic(partition)
        return partition

    def _add_log(self, partition: Partition) -> None:
        self.partitions_by_log[partition.log_id] = partition
        self.logs[partition.log_id] = partition.log

    def _add_foreign(self, topic: Topic, partition_id: int) -> None:
        name = TopicPartition(topic.name, topic.partition_count)
        partition = ForeignPartition(partition_id, topic, name, self.ownership.of(partition_id))
        self.foreign[partition_id] = partition
        self._add_to_topic(partition)

    def _add_to_topic(self, partition: Partition | ForeignPartition) -> None:
        self.partitions_by_name[partition.name] = partition
        topic = partition.topic
        topic.partitions.append(partition)
        if partition.shard not in topic.shards:
            topic.shards = tuple(sorted((*topic.shards, partition.shard)))

    def _log_path(self, log_id: int) -> str:
        return f"{self._path}/{log_id:020d}"

    def close_idle_files(self) -> None:
        """Close idle files when the process runs out of descriptors.  Any thread may call this."""
        self._cache.close_idle()

    def drop_idle_files(self, path: str) -> None:
        """Close the idle files of a segment that was replaced on disk.

        `path` is the segment's store file.  Any thread may call this.
        """
        self._cache.drop(path)

    def note_damaged(self, path: str) -> None:
        """Add a store to the result of `take_damaged`."""
        self._cache.damaged.add(path)

    def take_damaged(self) -> set[str]:
        """Return the stores in which a read found damage since the last call."""
        damaged = self._cache.damaged
        self._cache.damaged = set()
        return damaged

    @property
    def write_buffers(self) -> WriteBuffers:
        return self._cache.buffers

    @property
    def is_short_of_files(self) -> bool:
        """Tell whether a checkpoint is due because too many unsynced logs need open files."""
        return self._cache.wants_checkpoint

    # --- Owners and their logs -------------------------------------------------------------------

    def put_ownership(self, record: PutOwnership) -> None:
        """Apply a change of the ownership table.  This creates no log, and deletes none."""
        self.ownership.put(record)
        self._copy_ownership(partition_id for partition_id, _ in record.rows)

    def restore_ownership(self, rows: Sequence[bytes]) -> None:
        """Restore the checkpoint's section of the ownership table.  Raises ValueError."""
        self.ownership.restore(rows)
        self._copy_ownership(self.ownership.rows)

    def _copy_ownership(self, partition_ids: Iterable[int]) -> None:
        topics = set()
        for partition_id in partition_ids:
            if parked := self.parked.get(partition_id):
                parked.partition.ownership = self.ownership.of(partition_id)
            if partition := self.find(partition_id):
                partition.ownership = self.ownership.of(partition_id)
                topics.add(partition.topic)
        for topic in topics:
            topic.shards = tuple(sorted({each.shard for each in topic.partitions}))
        if topics:
            self.relocation_count += 1

    def find(self, partition_id: int) -> Partition | ForeignPartition | None:
        return self.partitions.get(partition_id) or self.foreign.get(partition_id)

    def create_parked(
        self, partition_id: int, log_id: int, start_offset: int, move_id: int, raft_index: int
    ) -> Parked:
        """Give a foreign partition an empty incoming log, in place of any parked logs.

        Like `create`, this syncs nothing.
        """
        foreign = self.foreign[partition_id]
        if foreign.parked is not None:
            self.delete_parked([foreign.parked], raft_index)
        topic = foreign.topic
        log = self._create_log(log_id, topic.limits, raft_index, start_offset)
        partition = Partition(partition_id, topic, foreign.name, foreign.ownership, log_id, log)
        self._add_log(partition)
        foreign.parked = Parked(partition, Parking.INCOMING, move_id)
        self.parked[partition_id] = foreign.parked
        return foreign.parked

    def park(self, parked: Sequence[Parked]) -> None:
        """Turn served partitions into foreign ones, and keep their logs."""
        for each in parked:
            old = self.partitions.pop(each.partition.partition_id)
            self.parked[old.partition_id] = each
            self.foreign[old.partition_id] = ForeignPartition(
                old.partition_id, old.topic, old.name, old.ownership, each
            )
        self._replace([self.foreign[each.partition.partition_id] for each in parked])

    def unpark(self, parked: Sequence[Parked]) -> None:
        """Serve parked partitions."""
        partitions = [each.partition for each in parked]
        for partition in partitions:
            del self.parked[partition.partition_id], self.foreign[partition.partition_id]
            self.partitions[partition.partition_id] = partition
        self._replace(partitions)

    def delete_parked(self, parked: Sequence[Parked], raft_index: int) -> None:
        """Delete parked logs; the files stay until `checkpointed`."""
        for each in parked:
            del self.parked[each.partition.partition_id]
            self.foreign[each.partition.partition_id].parked = None
            self._delete_logs(each.partition, raft_index)
            self.released_at = raft_index

    def parked_rows(self) -> list[bytes]:
        return [
            msgspec.msgpack.encode(ParkedRow(partition_id, each.cause, each.move_id, each.handover))
            for partition_id, each in self.parked.items()
        ]

    def restore_parked(self, rows: Sequence[bytes]) -> None:
        """Park the partitions in the result of `parked_rows`.  Raises ValueError."""
        parked = {}
        for row in (decode_stored(each, ParkedRow) for each in rows):
            partition = self.partitions.get(row.partition_id)
            if partition is None:
                raise ValueError(f"partition {row.partition_id} has no log")
            parked[row.partition_id] = Parked(partition, row.cause, row.move_id, row.handover)
        if parked:
            self.park(list(parked.values()))

    def _replace(self, partitions: Sequence[Partition | ForeignPartition]) -> None:
        """Put partitions in the places of their namesakes."""
        for partition in partitions:
            self.partitions_by_name[partition.name] = partition
            partition.topic.partitions[partition.name.partition] = partition
            self._changed_ids.add(partition.partition_id)
        for topic in {each.topic for each in partitions}:
            topic.own_partitions = [
                each for each in topic.partitions if isinstance(each, Partition)
            ]
        # A node that starts from a checkpoint has the order of creation, and all nodes must agree.
        for each in self.partitions_by_name.values():
            if isinstance(each, Partition):
                self.partitions[each.partition_id] = self.partitions.pop(each.partition_id)
            else:
                self.foreign[each.partition_id] = self.foreign.pop(each.partition_id)
        self.relocation_count += 1

    def _create_log(
        self, log_id: int, limits: SegmentLimits, raft_index: int, start_offset: int = 0
    ) -> Log:
        path = self._log_path(log_id)
        log = Log.create(self._disk, path, limits, self._cache, start_offset=start_offset)
        self._created_at = raft_index
        self._dirty[log_id] = raft_index
        return log

    # --- Hidden logs -----------------------------------------------------------------------------

    def create_hidden(
        self, partition: Partition, role: Role, log_id: int, raft_index: int, start_offset: int = 0
    ) -> HiddenLog:
        """Give a partition an empty hidden log.

        The id and the role must be unused.  Like `create`, this syncs nothing.
        """
        log = self._create_log(log_id, partition.topic.limits, raft_index, start_offset)
        return self._add_hidden(HiddenLog(log_id, partition, role, log))

    def _add_hidden(self, hidden: HiddenLog) -> HiddenLog:
        assert hidden.role not in hidden.partition.hidden, "a partition has one log of each role"
        self.hidden[hidden.log_id] = hidden
        hidden.partition.hidden[hidden.role] = hidden
        self.logs[hidden.log_id] = hidden.log
        return hidden

    def append_hidden(
        self, hidden: HiddenLog, block: Block, *, timestamp_ms: int, raft_index: int, term: int
    ) -> int:
        """Append a block to a hidden log, and return its base offset: see `Log.append`."""
        self._dirty[hidden.log_id] = raft_index
        return hidden.log.append(block, timestamp_ms=timestamp_ms, raft_index=raft_index, term=term)

    def trim_hidden(self, hidden: HiddenLog, start_offset: int, raft_index: int) -> None:
        """Make the records of a hidden log before `start_offset` unreadable."""
        hidden.log.trim(start_offset)
        self._dirty[hidden.log_id] = raft_index

    def delete_hidden(self, hidden: HiddenLog, raft_index: int) -> None:
        """Delete a hidden log; the files stay until `checkpointed`, and while a read holds them."""
        del self.hidden[hidden.log_id], hidden.partition.hidden[hidden.role]
        self._delete_log(hidden.log_id, hidden.partition, raft_index)

    def tombstone_rows(self) -> list[bytes]:
        """Return the rows of the checkpoint's section of tombstones, one for each clean log."""
        return [
            encode_tombstones(each.partition.partition_id, each.partition.tombstones)
            for each in self.hidden.values()
            if each.role is Role.CLEAN
        ]

    def restore_tombstones(self, rows: Iterable[bytes]) -> None:
        """Restore the result of `tombstone_rows`.  Raises struct.error or ValueError."""
        for partition_id, tombstones in map(decode_tombstones, rows):
            partition = self.partitions.get(partition_id)
            if partition is None or partition.clean is None:
                raise ValueError(f"partition {partition_id} has no clean log")
            partition.tombstones = tombstones

    def hidden_images(self) -> tuple[HiddenLogImage, ...]:
        """Return the images of all hidden logs.  The syncs from `capture` cover these logs, too."""
        return tuple(
            HiddenLogImage(each.log_id, each.partition.partition_id, each.role, each.log.mark())
            for each in self.hidden.values()
        )

    # --- Checkpoint ------------------------------------------------------------------------------

    def capture(
        self,
    ) -> tuple[tuple[PartitionImage | ForeignImage, ...], list[Callable[[], Callable[[], None]]]]:
        """Return the images of all partitions, and the functions that start to sync their logs.

        See `CheckpointImage.syncs`.  This method must be fast: it handles up to thousands of
        partitions in one step of the event loop.
        """
        self._cache.begin_checkpoint()
        syncs: list[Callable[[], Callable[[], None]]] = [
            self.logs[log_id].begin_sync for log_id in self._dirty
        ]
        if self._created_at:
            syncs.append(lambda: partial(self._disk.sync_directory, self._path))
        images: list[PartitionImage | ForeignImage] = []
        for each in self.partitions_by_name.values():
            if isinstance(each, Partition):
                partition = each
            elif each.parked is not None:
                partition = each.parked.partition
            else:
                images.append(each.image)
                continue
            image = partition.image
            if image is None:
                image = PartitionImage(
                    partition.partition_id,
                    partition.name,
                    partition.topic.limits,
                    partition.log.mark(),
                    partition.topic.retention,
                    0 if partition.log_id == partition.partition_id else partition.log_id,
                )
                partition.image = image
            images.append(image)
        return tuple(images), syncs

    def checkpointed(self, image: CheckpointImage) -> Callable[..., None]:
        """Release obsolete files, now that the checkpoint `image` is durable.

        Returns a function that stores the segments' new times, and unlinks the files: run it once,
        in a worker.  That function takes an optional callback, which it calls after each step.

        Files that a reader holds stay, and `are_files_held` becomes true.
        A later call, which may pass the same image, releases those files.
        """
        unlinks: list[Callable[[], None]] = []
        self.are_files_held = False
        raft_index = image.raft_index
        for log_id, mark in image.marks().items():
            start_offset = mark.start_offset
            if start_offset > 0:
                log = self.logs.get(log_id)
                if log is not None and log.has_trimmed(start_offset):
                    unlinks.append(log.begin_remove_trimmed(start_offset))
                    if log.has_trimmed(start_offset):
                        self.are_files_held = True
        self._dirty = {
            log_id: changed_at
            for log_id, changed_at in self._dirty.items()
            if changed_at > raft_index
        }
        if self._created_at <= raft_index:
            self._created_at = 0
        kept: list[_Deleted] = []
        for deleted in self._deleted:
            if deleted.raft_index > raft_index:
                kept.append(deleted)
                continue
            is_closed = deleted.log.discard()
            if is_closed and not deleted.log.is_pinned:
                if deleted.log.has_files:
                    unlinks.append(partial(remove_log, self._disk, deleted.log.path))
            else:
                if is_closed:
                    unlinks.append(deleted.log.begin_remove_unpinned())
                kept.append(deleted)
                self.are_files_held = True
        if len(kept) < len(self._deleted):
            unlinks.append(self._times.remove_orphans)
        self._deleted = kept

        def unlink(progressed: Callable[[], None] = lambda: None) -> None:
            self._times.write(progressed)
            for each in unlinks:
                each()
                progressed()

        return unlink

    def pin_all(self) -> list[Callable[[], None]]:
        """Pin all segments that the last checkpoint has.  Return the functions that unpin them."""
        deleted = [each.log for each in self._deleted]
        return [log.pin_all() for log in (*self.logs.values(), *deleted)]

    def close(self) -> None:
        """Close every log.

        Entries after the last checkpoint are applied again at the next start.
        """
        logs = sorted(self.logs.values(), key=lambda log: log.spare_size, reverse=True)
        for log in logs[:GIVING_BACK_MAX]:
            log.cut_spare_space()
        self._disk.run_together([self.logs[log_id].begin_sync() for log_id in self._dirty])
        for log in logs:
            log.close(gives_back=False)
        for deleted in self._deleted:
            deleted.log.discard()
        self._times.write()


def synced_log(disk: Disk, path: str) -> str | None:
    """Return the path of any log under `path` that was synced with records in it, or None.

    Only a checkpoint syncs a log, and by then the journal has the log's entries.
    So if such a log exists without a checkpoint and a journal, both were lost.
    """
    for name in disk.list_directory(path):
        if not LOG_NAME.fullmatch(name):
            continue
        marks = MarkFile.open(disk, f"{path}/{name}")
        if marks is not None and marks.mark is not None and marks.mark.next_offset > 0:
            return f"{path}/{name}"
    return None
