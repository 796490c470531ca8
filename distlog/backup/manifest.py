"""The manifest of a backup, and the keys of all its objects."""

import hashlib
import re
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated

import msgspec

from distlog.base.display import time_text
from distlog.base.shard_roles import CONTROLLER
from distlog.records.block import crc32c
from distlog.storage.segment_object import LogSegment, object_key

# A cluster without shards gets the first format.
PLAIN_FORMAT = 1
FORMAT = 2
MANIFEST_SIZE_MAX = 16 << 10
# The limit for the checkpoint and for the list of segments, which are read into memory.
STATE_SIZE_MAX = 1 << 30
# Nodes archive below their cluster's id, and not below this prefix, so both can share a URL.
ROOT = "backups/"
MANIFESTS = f"{ROOT}manifests/"
LEASES = f"{ROOT}leases/"
CLUSTER_ID = re.compile(r"[0-9a-f]{16}")
INCOMPLETE = "-incomplete"
NAME = re.compile(rf"[0-9]{{8}}T[0-9]{{6}}\.[0-9]{{3}}Z(?:{INCOMPLETE})?-({CLUSTER_ID.pattern})")
# The number of a damaged segment in the list of segments, and the size and SHA-256 of its remains.
REMAINS = struct.Struct("<QQ32s")
# The end of the year 9999.
TIME_MAX_MS = 253_402_300_799_999

Count = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]
ClusterId = Annotated[str, msgspec.Meta(pattern=rf"\A{CLUSTER_ID.pattern}\Z")]
Time = Annotated[int, msgspec.Meta(ge=0, le=TIME_MAX_MS)]


class Digest(msgspec.Struct, frozen=True):
    """The name and the size of a checkpoint, of a list, or of the remains of a segment."""

    sha256: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    size: Annotated[int, msgspec.Meta(ge=0, le=STATE_SIZE_MAX)]

    @classmethod
    def of(cls, data: bytes) -> Digest:
        return cls(hashlib.sha256(data).hexdigest(), len(data))

    @classmethod
    def of_chunks(cls, chunks: Iterable[bytes], advance: Callable[[int], None]) -> Digest:
        """Return the digest of a large object.  Calls `advance` with the size of each chunk."""
        hashed = hashlib.sha256()
        size = 0
        for chunk in chunks:
            hashed.update(chunk)
            size += len(chunk)
            advance(len(chunk))
        return cls(hashed.hexdigest(), size)


class SavedShard(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one shard in a backup.  A cluster without shards is shard 0.

    `size` counts the bytes of all its objects, including the objects that other backups share.
    """

    number: Count
    # The shard's own cluster id.  The keys of its objects have the id of shard 0 instead.
    cluster_id: ClusterId
    raft_index: Count
    size: Count
    checkpoint: Digest
    segments: Digest
    # The list of damaged segments, which only an incomplete backup has.
    damaged: Digest | msgspec.UnsetType = msgspec.UNSET


class AbsentShard(msgspec.Struct, frozen=True):
    """A shard that did not answer during a backup."""

    number: Count
    # Copied from the previous backup, so that the incomplete backup ranks after that one.
    raft_index: Count


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """One backup: all shards of a cluster at one instant."""

    format: int = FORMAT
    cluster_id: ClusterId
    time_ms: Time
    topic_count: Count
    shards: tuple[SavedShard, ...]
    absent: tuple[AbsentShard, ...] = ()
    crc32c: Count = 0

    @property
    def name(self) -> str:
        is_incomplete = self.absent or any(each.damaged for each in self.shards)
        kind = INCOMPLETE if is_incomplete else ""
        return f"{re.sub('[-:]', '', time_text(self.time_ms))}{kind}-{self.cluster_id}"

    @property
    def saved(self) -> dict[int, SavedShard]:
        """The shards that the backup has, by number."""
        return {each.number: each for each in self.shards}

    @property
    def is_sharded(self) -> bool:
        return len(self.shards) + len(self.absent) > 1

    @property
    def size(self) -> int:
        return sum(each.size for each in self.shards)

    @property
    def raft_indexes(self) -> dict[int, int]:
        """The raft index of each shard, saved or absent, in the order of their numbers."""
        shards: list[SavedShard | AbsentShard] = [*self.shards, *self.absent]
        return dict(sorted((each.number, each.raft_index) for each in shards))

    @property
    def rank(self) -> tuple[int, ...]:
        """Orders the backups of a cluster.

        Shard 0 counts first, because its index rises when another shard comes, goes or is replaced.
        """
        return tuple(self.raft_indexes.values())


class PlainManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The stored manifest of a cluster without shards."""

    format: int = PLAIN_FORMAT
    cluster_id: ClusterId
    raft_index: Count
    time_ms: Time
    topic_count: Count
    size: Count
    checkpoint: Digest
    segments: Digest
    damaged: Digest | msgspec.UnsetType = msgspec.UNSET
    crc32c: Count = 0

    @classmethod
    def of(cls, manifest: Manifest) -> PlainManifest:
        (shard,) = manifest.shards
        return cls(
            cluster_id=manifest.cluster_id,
            raft_index=shard.raft_index,
            time_ms=manifest.time_ms,
            topic_count=manifest.topic_count,
            size=shard.size,
            checkpoint=shard.checkpoint,
            segments=shard.segments,
            damaged=shard.damaged,
        )

    def as_manifest(self) -> Manifest:
        shard = SavedShard(
            number=0,
            cluster_id=self.cluster_id,
            raft_index=self.raft_index,
            size=self.size,
            checkpoint=self.checkpoint,
            segments=self.segments,
            damaged=self.damaged,
        )
        return Manifest(
            cluster_id=self.cluster_id,
            time_ms=self.time_ms,
            topic_count=self.topic_count,
            shards=(shard,),
        )


class _Versioned(msgspec.Struct):
    format: int


class NewerFormat(ValueError):
    """A newer version wrote the manifest."""


def encode_manifest(manifest: Manifest) -> bytes:
    return with_checksum(manifest if manifest.is_sharded else PlainManifest.of(manifest))


def with_checksum(stored: Manifest | PlainManifest) -> bytes:
    checked = msgspec.structs.replace(stored, crc32c=_checksum(stored))
    return msgspec.json.format(msgspec.json.encode(checked)) + b"\n"


def decode_manifest(data: bytes) -> Manifest:
    """Parse and check a manifest.  Raises ValueError."""
    stored = decode_unchecked(data)
    if stored.format < PLAIN_FORMAT or stored.crc32c != _checksum(stored):
        raise ValueError("its checksum is wrong")
    if isinstance(stored, PlainManifest):
        return stored.as_manifest()
    numbers = stored.raft_indexes.keys()
    has_repeats = len(numbers) < len(stored.shards) + len(stored.absent)
    if has_repeats or CONTROLLER not in numbers or not stored.shards:
        raise ValueError("its list of shards is invalid")
    return stored


def decode_unchecked(data: bytes) -> Manifest | PlainManifest:
    """Parse a manifest of either format, and ignore its checksum.  Raises ValueError."""
    try:
        version = msgspec.json.decode(data, type=_Versioned).format
        if version > FORMAT:
            raise NewerFormat(version)
        if version == FORMAT:
            return msgspec.json.decode(data, type=Manifest)
        return msgspec.json.decode(data, type=PlainManifest)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from None


def _checksum(manifest: Manifest | PlainManifest) -> int:
    return crc32c(msgspec.json.encode(msgspec.structs.replace(manifest, crc32c=0)))


def encode_remains(remains: Mapping[LogSegment, Digest], segments: Sequence[LogSegment]) -> bytes:
    return b"".join(
        REMAINS.pack(number, digest.size, bytes.fromhex(digest.sha256))
        for number, segment in enumerate(segments)
        if (digest := remains.get(segment))
    )


def decode_remains(data: bytes, segments: Sequence[LogSegment]) -> dict[LogSegment, Digest]:
    """Parse a list of damaged segments, and return the remains of each.  Raises ValueError."""
    if not data or len(data) % REMAINS.size:
        raise ValueError("it ends within a row")
    remains = {}
    for number, size, sha256 in REMAINS.iter_unpack(data):
        if number >= len(segments) or size > segments[number].size:
            raise ValueError("it does not match the list of segments")
        remains[segments[number]] = Digest(sha256.hex(), size)
    return remains


def is_complete(name: str) -> bool:
    """Tell whether the backup of this name has all shards, and every segment intact."""
    return INCOMPLETE not in name


def cluster_of(name: str) -> str:
    """Return the cluster id in the name of a backup."""
    return name.rpartition("-")[2]


def manifest_key(name: str) -> str:
    return f"{MANIFESTS}{name}.json"


def objects_prefix(cluster_id: str) -> str:
    return f"{ROOT}{cluster_id}/"


def state_key(cluster_id: str, digest: Digest) -> str:
    return f"{objects_prefix(cluster_id)}state/{digest.sha256}"


def segment_key(cluster_id: str, segment: LogSegment) -> str:
    return ROOT + object_key(cluster_id, *segment)
