"""The table of shards: their groups, their metadata logs, and a shard's own progress."""

from collections import deque
from collections.abc import Collection, Sequence

import google_crc32c
import msgspec

from distlog.base.listeners import Listeners
from distlog.base.shard_roles import CONTROLLER
from distlog.errors import InvalidRequest
from distlog.state.shards.records import (
    ClusterIdentity,
    Count,
    Image,
    MetadataRecord,
    Part,
    ShardInfo,
    ShardNumber,
    Stored,
    encode_metadata,
)

# The next three limits are part of the replicated format.
# A log is full at this many metadata records, or bytes.
PENDING_COUNT_MAX = 10_000
PENDING_SIZE_MAX = 16 << 20
PART_SIZE_MAX = 256 << 10
# The most removed shards that a node names to clients.
REMOVED_COUNT_MAX = 16
# Stands for the number of the image that will replace the metadata records that a full log has
# left out.
NEXT_IMAGE = (1 << 63) - 1

# A *key* names the subject of a metadata record, so that a client waits only for the metadata
# records that concern it.
RIGHTS = "rights"
QUOTAS = "quotas"
SHARDS = "shards"
IDENTITY = "lineage"
NO_OPS = "no-op"
MOVES = "moves"


def topic_key(name: str) -> str:
    return f"topic {name}"


def deleted_key(topic_id: int) -> str:
    return f"deleted {topic_id}"


def replaced_key(shard: int) -> str:
    return f"replaced {shard}"


def chained(checksum: int, record: bytes) -> int:
    """Return the checksum of all metadata records up to this one."""
    return int(google_crc32c.extend(checksum, record))


class MetadataLog(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The metadata records for one shard, which are numbered from 1."""

    # The number of the last metadata record that was dropped, and the checksum up to it.
    truncated: Count = 0
    checksum: Count = 0
    # Each later metadata record, and the checksum up to it.
    pending: list[tuple[bytes, Count]] = []
    # The bytes of these metadata records.
    size: Count = 0
    # Key -> the number of its last pending metadata record that is awaited.  Shard 0 reports no
    # success for the key before the shard has applied that metadata record.
    awaited: dict[str, Count] = {}
    # Whether the log was full, and has left out changes of the cluster metadata since.
    needs_image: bool = False

    @property
    def published(self) -> int:
        """The number of the last metadata record."""
        return self.truncated + len(self.pending)

    @property
    def has_room(self) -> bool:
        return len(self.pending) < PENDING_COUNT_MAX and self.size < PENDING_SIZE_MAX

    @property
    def is_full(self) -> bool:
        """Tell whether the log leaves out changes of the cluster metadata."""
        return self.needs_image or not self.has_room

    def checksum_at(self, number: int) -> int | None:
        """Return the checksum up to a record; None if the log does not reach that record."""
        if number == self.truncated:
            return self.checksum
        if not self.truncated < number <= self.published:
            return None
        _, checksum = self.pending[number - self.truncated - 1]
        return checksum

    def add(self, encoded: bytes) -> None:
        """Add a metadata record, in parts if it is large."""
        if len(encoded) <= PART_SIZE_MAX:
            self.append(encoded)
            return
        for start in range(0, len(encoded), PART_SIZE_MAX):
            end = start + PART_SIZE_MAX
            self.append(encode_metadata(0, Part(encoded[start:end], is_last=end >= len(encoded))))

    def append(self, encoded: bytes) -> None:
        """Add a small metadata record, or one part."""
        previous = self.pending[-1][1] if self.pending else self.checksum
        self.pending.append((encoded, chained(previous, encoded)))
        self.size += len(encoded)

    def truncate(self, number: int) -> None:
        """Drop the metadata records up to `number`, which must be pending."""
        dropped = self.pending[: number - self.truncated]
        del self.pending[: len(dropped)]
        self.size -= sum(len(encoded) for encoded, _ in dropped)
        self.truncated = number
        _, self.checksum = dropped[-1]
        self.awaited = {key: each for key, each in self.awaited.items() if each > number}


class ShardTable:
    """The shards of the cluster, as one of them knows them."""

    def __init__(self) -> None:
        # The number of this shard.  A data shard has 0 here until its first image.
        self.number = 0
        # Empty without shards; otherwise it includes shard 0.  Each change notifies `changed`.
        self.by_number: dict[int, ShardInfo] = {}
        self.changed: Listeners[[]] = Listeners()
        self.identity = ClusterIdentity()
        # Counts the changes of the cluster metadata since the first shard.
        self.version = 0
        # The topics of which a data shard may have archived segments.
        self.tiered_ids: set[int] = set()
        # On shard 0: the log of each data shard.
        self.metadata_logs: dict[int, MetadataLog] = {}
        # On a data shard: the number of the last applied metadata record, and the checksum up to
        # it.
        self.applied = 0
        self.checksum = 0
        # On a data shard: the parts so far of a large metadata record.
        self.parts: list[bytes] = []
        # On a data shard: the newest partition that shard 0 has announced.
        self.newest_id = 0
        # On a data shard: the end of each partition that had records at the last `NoOp`, by id.
        self.ends_at_no_op: dict[int, int] | None = None
        # The id of the group that has fenced itself.  A recovered group has another id.
        self.fenced_id = ""
        # The commands since this state was opened that only carried metadata.  Not replicated.
        self.upkeep_count = 0
        # On shard 0: the groups that were last removed since this state was opened.  Not
        # replicated.  It only lets idle clients tell a reused number from a replaced shard.
        self.removed_ids: deque[str] = deque(maxlen=REMOVED_COUNT_MAX)
        # Notified whenever a log changes, or this shard applies a metadata record.
        self.progressed: Listeners[[]] = Listeners()

    @property
    def is_controller(self) -> bool:
        return self.number == CONTROLLER

    @property
    def is_data_shard(self) -> bool:
        return self.number != CONTROLLER

    def put(self, info: ShardInfo) -> None:
        if info.number == CONTROLLER and not self.identity.founder_id:
            self.identity = ClusterIdentity(info.cluster_id)
        self.by_number[info.number] = info
        self.changed.notify()

    def is_registered(self, number: int, cluster_id: str) -> bool:
        """Tell whether a shard is this group."""
        return number in self.by_number and self.by_number[number].cluster_id == cluster_id

    # --- Metadata records, on shard 0 ------------------------------------------------------------

    def announce(
        self,
        record: MetadataRecord,
        key: str,
        *,
        awaited_by: Collection[int] = (),
        is_forced: bool = False,
    ) -> None:
        """Tell all data shards of a change of the cluster metadata.

        Args:
            awaited_by: The shards that must apply the metadata record before a client is answered.
            is_forced: These shards get the metadata record even if their logs are full.
        """
        if key != SHARDS:
            self.version += 1
        encoded = encode_metadata(self.version, record)
        for shard, log in self.metadata_logs.items():
            is_awaited = shard in awaited_by
            if not log.is_full:
                log.add(encoded)
                if is_awaited:
                    log.awaited[key] = log.published
                continue
            log.needs_image = True
            if is_awaited and is_forced:
                self.send(shard, record, key)
            elif is_awaited:
                log.awaited[key] = NEXT_IMAGE
        self.progressed.notify()

    def send(self, shard: int, record: MetadataRecord, key: str) -> None:
        """Give one shard an awaited record, even if its log is full.  A removed one gets none."""
        log = self.metadata_logs.get(shard)
        if log is None:
            return
        log.add(encode_metadata(0, record))
        log.awaited[key] = log.published
        self.progressed.notify()

    def send_image(self, image: Image) -> None:
        """Give a shard the whole cluster metadata, in place of all records that were left out."""
        log = self.metadata_logs[image.shard]
        log.add(encode_metadata(self.version, image))
        log.needs_image = False
        log.awaited = {key: min(each, log.published) for key, each in log.awaited.items()}
        self.progressed.notify()

    # --- Checkpoint ------------------------------------------------------------------------------

    def capture(self) -> tuple[list[bytes], list[bytes]]:
        """Return the rows for the checkpoint: those of the table, and one for each log."""
        if not (self.by_number or self.applied or self.identity.retired_ids or self.fenced_id):
            return [], []
        head = _Head(
            number=self.number,
            shards=tuple(self.by_number.values()),
            version=self.version,
            tiered_ids=sorted(self.tiered_ids),
            applied=self.applied,
            checksum=self.checksum,
            parts=self.parts,
            newest_id=self.newest_id,
            identity=self.identity,
        )
        metadata_logs = [msgspec.msgpack.encode(each) for each in self.metadata_logs.items()]
        rows = [msgspec.msgpack.encode(head)]
        if self.ends_at_no_op is not None or self.fenced_id:
            rows.append(msgspec.msgpack.encode(_Fencing(self.ends_at_no_op, self.fenced_id)))
        return rows, metadata_logs

    def restore(self, heads: Sequence[bytes], metadata_logs: Sequence[bytes]) -> None:
        """Fill an empty table from the result of `capture`.  Raises ValueError."""
        for row in heads[:1]:
            head = decode_stored(row, _Head)
            self.number = head.number
            self.by_number = {each.number: each for each in head.shards}
            self.version = head.version
            self.tiered_ids = set(head.tiered_ids)
            self.applied = head.applied
            self.checksum = head.checksum
            self.parts = head.parts
            self.newest_id = head.newest_id
            self.identity = head.identity
        for row in heads[1:]:
            fencing = decode_stored(row, _Fencing)
            self.ends_at_no_op = fencing.ends_at_no_op
            self.fenced_id = fencing.fenced_id
        self.metadata_logs = dict(
            decode_stored(row, tuple[ShardNumber, MetadataLog]) for row in metadata_logs
        )


class _Head(Stored, frozen=True):
    number: ShardNumber
    shards: tuple[ShardInfo, ...]
    version: Count
    tiered_ids: list[Count]
    applied: Count
    checksum: Count
    parts: list[bytes]
    newest_id: Count
    identity: ClusterIdentity


class _Fencing(Stored, frozen=True):
    """The second row of the table.  Only level 7 has values for it."""

    ends_at_no_op: dict[Count, Count] | None
    fenced_id: str


def own_number(heads: Sequence[bytes]) -> int:
    """Return the number of the shard that has written a checkpoint.  Raises ValueError."""
    return decode_stored(heads[0], _Head).number if heads else 0


def encode_stored[Row](value: Row, row_type: type[Row]) -> bytes:
    """Encode the body of a command.  Raises InvalidRequest if no node could decode it."""
    try:
        data = msgspec.msgpack.encode(value)
        # msgspec checks types and ranges only when it decodes.
        decode_stored(data, row_type)
    except (OverflowError, ValueError) as error:
        raise InvalidRequest("request", f"a value is out of range ({error})") from None
    return data


def decode_stored[Row](data: bytes, row_type: type[Row]) -> Row:
    """Decode MessagePack from an entry or a checkpoint.  Raises ValueError."""
    try:
        return msgspec.msgpack.decode(data, type=row_type)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from error
