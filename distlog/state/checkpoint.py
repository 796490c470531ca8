"""The checkpoint: a snapshot of the replicated state at one raft index, without the records.

The checkpoint is one file (docs/change/formats.md).
Its body is replicated state, so nodes at the same index have the same body.
The header holds the only local value, the journal's durable sequence.

`StateMachine.capture` returns an immutable `CheckpointImage` on the event loop.  The image's
`syncs` then make the logs durable up to their marks, and a worker replaces the file with
`write_checkpoint`.  A crash at any point leaves either the old or the new checkpoint intact.
The journal may be compacted only after the new checkpoint is durable.
"""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace

import google_crc32c

from distlog.base.disk import Disk
from distlog.base.levels import FIRST_LEVEL, HIGHEST_LEVEL, MOVES_LEVEL
from distlog.errors import CorruptCheckpoint, DistlogError, EntryUnknown, FormatUnsupported
from distlog.records.block import crc32c
from distlog.records.partitions import log_name, split_log_name
from distlog.security.policy import NO_POLICY, Policy
from distlog.state.access import decode_rules, encode_rules
from distlog.state.configuration import (
    MEMBER_COUNT_MAX,
    STRING_SIZE,
    Configuration,
    decode_configuration,
    encode_configuration,
    encode_string,
)
from distlog.state.ids import first_owner_of
from distlog.state.image import (
    CheckpointImage,
    ForeignImage,
    HiddenLogImage,
    PartitionImage,
    Role,
    StableRows,
)
from distlog.state.producers import HEAD as PRODUCER_HEAD
from distlog.state.producers import row_size
from distlog.state.shards.moves import MoveTable, ParkedRow
from distlog.state.shards.ownership import OwnershipTable
from distlog.state.shards.table import decode_stored, own_number
from distlog.state.tables import MOVE_TABLE, OWNERSHIP, PARKED, SECTIONS, SHARD_TABLE
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.log_mark import EMPTY_MARK, LogMark
from distlog.storage.retention import Retention
from distlog.storage.segment_files import SegmentLimits
from distlog.storage.whole_files import read_whole

MAGIC = b"distlogC"
# Version 3 is the first released one.  Version 4 adds the configuration's target, version 5 the
# policy, and version 6 the cluster level (if above 1).  A node writes the oldest version that can
# hold its state.
VERSION = 6
VERSION_WITHOUT_LEVEL = 5
VERSION_WITHOUT_POLICY = 4
VERSION_WITHOUT_TARGET = 3
FIRST_VERSION = 3
# magic, version, zero, durable_sequence, body_size, body_crc32c; then the CRC32C of these.
HEADER = struct.Struct("<8sIIQQI")
HEADER_CRC = struct.Struct("<I")
# now_ms, zero, partition_count, producer_count, and the configuration's target, which is zero in
# version 3
BODY_HEAD = struct.Struct("<qIIII")
# raft_index, term, payload size; then the payload.
ENTRY_HEAD = struct.Struct("<QQQ")
# The raft index of the configuration's entry.
CONFIGURATION_HEAD = struct.Struct("<Q")
# partition_id; limits: store_size_max, row_count_max; mark: start_offset, next_offset,
# last_timestamp_ms, segment_base_offset, store_position; then the name, then the retention.
PARTITION = struct.Struct("<QQQQQqQQ")
# size, age_ms
RETENTION = struct.Struct("<QQ")
LEVEL = struct.Struct("<I")
# kind, zero, row_count, size of the rows in bytes; then the rows, each preceded by its size.
SECTION_HEAD = struct.Struct("<HHIQ")
ROW_SIZE = struct.Struct("<I")
# The section of hidden logs.  A row: log_id, partition_id, role; then the mark, as in PARTITION.
HIDDEN_LOGS = 9
HIDDEN_LOG = struct.Struct("<QQBQQqQQ")
# The section of the partitions whose log on this shard is not the first owner's.
# A row: partition_id, log_id.
LOG_IDS = 28
LOG_ID = struct.Struct("<QQ")
NO_LOG = 0
KNOWN_SECTIONS = {HIDDEN_LOGS, LOG_IDS, *(kind for each in SECTIONS for kind in each.kinds)}
# How many rows are joined at once: about 1 MiB, so that the worker never holds the GIL for
# milliseconds.
ROWS_PER_PART = 4096
TEMPORARY_SUFFIX = ".new"


# --- The file -----------------------------------------------------------------------------------


def write_checkpoint(disk: Disk, path: str, image: CheckpointImage) -> int:
    """Replace the checkpoint by `image`, whose logs are synced.  Blocks; durable on return.

    Returns the size of the file.
    Raises StorageFull, which leaves the old checkpoint intact, and DiskFailed, after which the
    process must stop.
    """
    temporary = path + TEMPORARY_SUFFIX
    _remove_if_there(disk, temporary)
    file = disk.open(temporary, create=True)
    try:
        file.write_at(0, encode_checkpoint(image))
        file.sync()
        size = file.size()
    except DistlogError:
        file.close()
        _remove_if_there(disk, temporary)
        raise
    file.close()
    disk.rename(temporary, path)
    disk.sync_directory(path.rpartition("/")[0] or ".")
    return size


def read_checkpoint(disk: Disk, path: str) -> CheckpointImage | None:
    """Return the checkpoint, or None if there never was one.

    Raises CorruptCheckpoint if the file is damaged, and FormatUnsupported if a newer version wrote
    it.
    """
    if not disk.exists(path):
        return None
    if disk.is_directory(path):
        raise CorruptCheckpoint(path, "it is a directory, not a file")
    return decode_checkpoint(read_whole(disk, path), path)


def _remove_if_there(disk: Disk, path: str) -> None:
    if disk.exists(path):
        disk.remove(path)


# --- The codec ----------------------------------------------------------------------------------


def encode_checkpoint(image: CheckpointImage) -> list[bytes]:
    """Return the file's bytes, in parts."""
    parts = list(_body_parts(image))
    checksum = 0
    for part in parts:
        checksum = google_crc32c.extend(checksum, part)
    size = sum(map(len, parts))
    header = HEADER.pack(MAGIC, _version(image), 0, image.durable_sequence, size, checksum)
    return [header, HEADER_CRC.pack(crc32c(header)), *parts]


def _version(image: CheckpointImage) -> int:
    """Return the oldest format version that can represent `image`."""
    if image.level > FIRST_LEVEL:
        return VERSION
    if image.policy.rules:
        return VERSION_WITHOUT_LEVEL
    return VERSION_WITHOUT_POLICY if image.configuration.target else VERSION_WITHOUT_TARGET


def _body_parts(image: CheckpointImage) -> Iterator[bytes]:
    partitions = image.partitions
    rows = image.producer_rows
    yield BODY_HEAD.pack(image.now_ms, 0, len(partitions), len(rows), image.configuration.target)
    for entry in (image.previous, image.last):
        yield ENTRY_HEAD.pack(entry.raft_index, entry.term, len(entry.payload))
        yield entry.payload
    yield CONFIGURATION_HEAD.pack(image.configuration.raft_index)
    yield encode_configuration(image.configuration)
    yield b"".join([_encode_partition(partition) for partition in partitions])
    for first in range(0, len(rows), ROWS_PER_PART):
        yield b"".join(rows[first : first + ROWS_PER_PART])
    if image.policy.rules or image.level > FIRST_LEVEL:
        yield encode_rules(image.policy.rules)
    if image.level > FIRST_LEVEL:
        yield LEVEL.pack(image.level)
        for kind, rows in image.sections.items():
            yield from _section_parts(kind, rows)
        if image.hidden_logs:
            rows = [
                HIDDEN_LOG.pack(log_id, partition_id, role, *mark)
                for log_id, partition_id, role, mark in image.hidden_logs
            ]
            yield from _section_parts(HIDDEN_LOGS, rows)
    if image.level >= MOVES_LEVEL and (rows := _log_id_rows(image)):
        yield from _section_parts(LOG_IDS, rows)


def _log_id_rows(image: CheckpointImage) -> list[bytes]:
    shard = own_number(image.sections.get(SHARD_TABLE, ()))
    rows = []
    for each in image.partitions:
        log_id = each.log_id if isinstance(each, PartitionImage) else NO_LOG
        if log_id != _first_log_id(each.partition_id, shard):
            rows.append(LOG_ID.pack(each.partition_id, log_id))
    return rows


def _first_log_id(partition_id: int, shard: int) -> int:
    return partition_id if first_owner_of(partition_id) == shard else NO_LOG


def ownership_in(image: CheckpointImage | None) -> OwnershipTable:
    """Return the ownership table of a checkpoint.  Raises ValueError."""
    table = OwnershipTable()
    table.restore(image.sections.get(OWNERSHIP, ()) if image else ())
    return table


def parked_in(image: CheckpointImage | None) -> dict[int, ParkedRow]:
    """Return the parked partitions of a checkpoint, by id.  Raises ValueError."""
    encoded = image.sections.get(PARKED, ()) if image else ()
    rows = (decode_stored(each, ParkedRow) for each in encoded)
    return {each.partition_id: each for each in rows}


def moves_in(image: CheckpointImage) -> MoveTable:
    """Return the table of moves in a checkpoint.  Raises ValueError."""
    table = MoveTable()
    table.restore(image.sections.get(MOVE_TABLE, ()))
    return table


def _section_parts(kind: int, rows: Sequence[bytes]) -> Iterator[bytes]:
    size = sum(map(len, rows)) + ROW_SIZE.size * len(rows)
    yield SECTION_HEAD.pack(kind, 0, len(rows), size)
    if isinstance(rows, StableRows):
        rows.joined = rows.joined or list(_joined(rows))
        yield from rows.joined
    else:
        yield from _joined(rows)


def _joined(rows: Sequence[bytes]) -> Iterator[bytes]:
    for first in range(0, len(rows), ROWS_PER_PART):
        some = rows[first : first + ROWS_PER_PART]
        yield b"".join([part for row in some for part in (ROW_SIZE.pack(len(row)), row)])


def _encode_partition(partition: PartitionImage | ForeignImage) -> bytes:
    limits = partition.limits
    mark = partition.mark if isinstance(partition, PartitionImage) else EMPTY_MARK
    retention = partition.retention
    head = PARTITION.pack(
        partition.partition_id,
        limits.store_size_max,
        limits.row_count_max,
        mark.start_offset,
        mark.next_offset,
        mark.last_timestamp_ms,
        mark.segment_base_offset,
        mark.store_position,
    )
    return (
        head
        + encode_string(log_name(*partition.name))
        + RETENTION.pack(retention.size, retention.age_ms)
    )


def decode_checkpoint(data: bytes, path: str) -> CheckpointImage:
    """Parse and check a checkpoint's bytes.

    Raises the same errors as `read_checkpoint`.  `path` only names the file in those errors.
    """
    body_start = HEADER.size + HEADER_CRC.size
    if len(data) < body_start or data[: len(MAGIC)] != MAGIC:
        raise CorruptCheckpoint(path, "it is not a distlog checkpoint")
    if crc32c(data[: HEADER.size]) != HEADER_CRC.unpack_from(data, HEADER.size)[0]:
        raise CorruptCheckpoint(path, "its header's checksum is wrong")
    _, version, zero, durable_sequence, body_size, checksum = HEADER.unpack_from(data)
    if not FIRST_VERSION <= version <= VERSION or zero:
        raise FormatUnsupported(path, str(version), str(VERSION))
    body = data[body_start:]
    if len(body) != body_size:
        raise CorruptCheckpoint(path, f"its body has {len(body)} bytes instead of {body_size}")
    if crc32c(body) != checksum:
        raise CorruptCheckpoint(path, "its checksum is wrong")
    try:
        return _decode_body(_Reader(body, version), durable_sequence)
    except _Unknown as error:
        found = f"{version} with {error}"
        raise FormatUnsupported(path, found, f"format {VERSION} {error.supported}") from error
    except (struct.error, ValueError) as error:
        raise CorruptCheckpoint(
            path, f"its checksum matches, but its content is invalid: {error}"
        ) from error


def _decode_body(reader: _Reader, durable_sequence: int) -> CheckpointImage:
    now_ms, _, partition_count, producer_count, target = reader.unpack(BODY_HEAD)
    previous = reader.entry()
    last = reader.entry()
    configuration = reader.configuration(target)
    partitions = tuple([reader.partition() for _ in range(partition_count)])
    _check_partitions(partitions)
    rows = [reader.producer_row() for _ in range(producer_count)]
    policy = reader.policy()
    level = reader.level()
    sections = reader.sections()
    hidden_logs = _decode_hidden_logs(sections.pop(HIDDEN_LOGS, ()), partitions)
    log_ids = _decode_log_ids(sections.pop(LOG_IDS, ()), partitions, hidden_logs)
    image = CheckpointImage(
        previous=previous,
        last=last,
        configuration=configuration,
        durable_sequence=durable_sequence,
        now_ms=now_ms,
        partitions=_with_logs(partitions, sections.get(SHARD_TABLE, ()), log_ids),
        producer_rows=rows,
        policy=policy,
        level=level,
        sections=sections,
        hidden_logs=hidden_logs,
    )
    # The offline commands rely on these checks.
    ownership_in(image)
    parked_in(image)
    moves_in(image)
    return image


def _decode_log_ids(
    rows: Sequence[bytes],
    partitions: Sequence[PartitionImage],
    hidden_logs: Sequence[HiddenLogImage],
) -> dict[int, int]:
    """Decode the section of log ids.  Raises ValueError unless each log has an id of its own."""
    log_ids: dict[int, int] = dict(map(LOG_ID.unpack, rows))
    partition_ids = {each.partition_id for each in partitions}
    later_ids = [each for each in log_ids.values() if each != NO_LOG]
    unused_ids = set(later_ids) - partition_ids - {each.log_id for each in hidden_logs}
    if len(unused_ids) != len(later_ids) or not log_ids.keys() <= partition_ids:
        raise ValueError("a log id appears twice, or has no partition")
    return log_ids


def _with_logs(
    partitions: tuple[PartitionImage, ...], shard_rows: Sequence[bytes], log_ids: dict[int, int]
) -> tuple[PartitionImage | ForeignImage, ...]:
    """Add the log ids, and replace the partitions without a log, which have an empty mark."""
    if not (shard_rows or log_ids):
        return partitions
    shard = own_number(shard_rows)
    images: list[PartitionImage | ForeignImage] = []
    for each in partitions:
        log_id = log_ids.get(each.partition_id, _first_log_id(each.partition_id, shard))
        if log_id == NO_LOG:
            images.append(ForeignImage(each.partition_id, each.name, each.limits, each.retention))
        elif log_id == each.partition_id:
            images.append(each)
        else:
            images.append(each._replace(later_log_id=log_id))
    return tuple(images)


def _decode_hidden_logs(
    rows: Sequence[bytes], partitions: Sequence[PartitionImage]
) -> tuple[HiddenLogImage, ...]:
    """Decode the section of hidden logs.

    Raises ValueError unless each log has a unique id and belongs to a partition, and no partition
    has two logs of the same role.
    """
    partition_ids = {each.partition_id for each in partitions}
    found = tuple(
        HiddenLogImage(log_id, partition_id, Role(role), LogMark(*mark))
        for log_id, partition_id, role, *mark in map(HIDDEN_LOG.unpack, rows)
    )
    log_ids = {each.log_id for each in found} - partition_ids
    partition_roles = {
        (each.partition_id, each.role) for each in found if each.partition_id in partition_ids
    }
    if not len(found) == len(log_ids) == len(partition_roles):
        raise ValueError("a hidden log appears twice, or has no partition")
    return found


def _check_partitions(partitions: Sequence[PartitionImage]) -> None:
    """Raise ValueError unless the partitions of each topic appear exactly once, in order."""
    counts: dict[str, int] = {}
    for each in partitions:
        topic, number = each.name
        if counts.get(topic, 0) != number:
            raise ValueError(f"partition {number} of {topic} does not follow the one before it")
        counts[topic] = number + 1


class _Unknown(Exception):
    """A newer version wrote this part of a checkpoint."""

    def __init__(self, found: str, supported: str) -> None:
        super().__init__(found)
        self.supported = supported


class _Reader:
    """A cursor over a body.

    Raises struct.error or ValueError if the body is truncated or malformed.
    """

    def __init__(self, body: bytes, version: int) -> None:
        self._body = body
        self._version = version
        self._position = 0

    def take(self, size: int) -> bytes:
        end = self._position + size
        if end > len(self._body):
            raise ValueError("it ends too early")
        taken = self._body[self._position : end]
        self._position = end
        return taken

    def unpack(self, layout: struct.Struct) -> tuple[int, ...]:
        return layout.unpack(self.take(layout.size))

    def entry(self) -> JournalEntry:
        raft_index, term, size = self.unpack(ENTRY_HEAD)
        return JournalEntry(self.take(size), raft_index, term)

    def string(self) -> str:
        (size,) = self.unpack(STRING_SIZE)
        return self.take(size).decode()

    def configuration(self, target: int) -> Configuration:
        if self._version < 4:
            target = 0
        if target > MEMBER_COUNT_MAX:
            raise ValueError(f"{target} voters")
        (raft_index,) = self.unpack(CONFIGURATION_HEAD)
        found, self._position = decode_configuration(self._body, self._position, raft_index)
        return replace(found, target=target)

    def partition(self) -> PartitionImage:
        partition_id, store_size_max, row_count_max, *mark = self.unpack(PARTITION)
        name = split_log_name(self.string())
        retention = Retention(*self.unpack(RETENTION))
        limits = SegmentLimits(store_size_max, row_count_max)
        return PartitionImage(partition_id, name, limits, LogMark(*mark), retention)

    def producer_row(self) -> bytes:
        if self._position + PRODUCER_HEAD.size > len(self._body):
            raise ValueError("it ends within a producer")
        return self.take(row_size(self._body, self._position))

    def policy(self) -> Policy:
        if self._version < VERSION_WITHOUT_LEVEL:
            return NO_POLICY
        try:
            rules, self._position = decode_rules(self._body, self._position)
        except EntryUnknown as error:
            raise ValueError(error.found) from error
        policy = Policy(rules)
        is_missing = not rules and self._version == VERSION_WITHOUT_LEVEL
        if is_missing or len(policy) != len(rules) or policy.problem:
            raise ValueError("the access policy is invalid")
        return policy

    def level(self) -> int:
        if self._version < VERSION:
            return FIRST_LEVEL
        (level,) = self.unpack(LEVEL)
        if level > HIGHEST_LEVEL:
            raise _Unknown(f"level {level}", f"with level {HIGHEST_LEVEL}")
        if level <= FIRST_LEVEL:
            raise ValueError(f"level {level} is invalid in this format version")
        return level

    def sections(self) -> dict[int, list[bytes]]:
        """Read the sections in the rest of the body, and return their rows by kind."""
        found: dict[int, list[bytes]] = {}
        while self._position < len(self._body):
            if self._version < VERSION:
                raise ValueError("bytes after its end")
            kind, zero, count, size = self.unpack(SECTION_HEAD)
            if kind not in KNOWN_SECTIONS or zero:
                raise _Unknown(f"a section of kind {kind}", "without that section")
            end = self._position + size
            found[kind] = [self.take(self.unpack(ROW_SIZE)[0]) for _ in range(count)]
            if self._position != end or not count:
                raise ValueError(f"the section of kind {kind} is not as long as it says")
        return found
