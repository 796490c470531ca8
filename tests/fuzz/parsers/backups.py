"""The manifest of a backup, its list of segments, and the errors of buckets."""

from random import Random

import msgspec

from distlog.backup.manifest import (
    NAME,
    AbsentShard,
    Digest,
    Manifest,
    SavedShard,
    decode_manifest,
    decode_remains,
    decode_unchecked,
    encode_manifest,
    encode_remains,
    segment_key,
    state_key,
    with_checksum,
)
from distlog.base.object_store.bucket_errors import RequestFailed
from distlog.base.object_store.interface import KEY, MISSING
from distlog.base.object_store.provider import MACHINE, Access, Bucket
from distlog.base.object_store.urls import PROVIDERS
from distlog.storage.listing import SegmentListing
from distlog.storage.segment_object import LogSegment, decode_segments, encode_segments
from tests.fuzz.parsers.parser import Parser, changed_bytes, json_field

CLUSTER_ID = "0123456789abcdef"
SEGMENTS = encode_segments(
    [
        LogSegment(1, SegmentListing(0, 9, 900, 3, 7)),
        LogSegment(5, SegmentListing(4, 9, 99, 1, 8, 4)),
    ]
)
SHARD = SavedShard(
    number=0,
    cluster_id=CLUSTER_ID,
    raft_index=17,
    size=2000,
    checkpoint=Digest.of(b"checkpoint"),
    segments=Digest.of(SEGMENTS),
)


def manifest_of(*shards: SavedShard, absent: tuple[AbsentShard, ...] = ()) -> bytes:
    manifest = Manifest(
        cluster_id=CLUSTER_ID,
        time_ms=1_700_000_000_000,
        topic_count=2,
        shards=shards,
        absent=absent,
    )
    return encode_manifest(manifest)


def read_manifest(data: bytes) -> None:
    manifest = decode_manifest(data)
    assert NAME.fullmatch(manifest.name)
    assert manifest.rank[0] == manifest.raft_indexes[0]
    assert len(manifest.saved) == len(manifest.shards) > 0
    for shard in manifest.shards:
        for digest in (shard.checkpoint, shard.segments):
            assert KEY.fullmatch(state_key(manifest.cluster_id, digest))


def manifest_field(data: bytes, source: Random) -> bytes:
    """Change one value, and repair the checksum."""
    changed = json_field(data, source)
    try:
        return with_checksum(decode_unchecked(changed))
    except ValueError:
        return changed


def read_segments(data: bytes) -> None:
    for segment in decode_segments(data):
        assert KEY.fullmatch(segment_key(CLUSTER_ID, segment))
        assert min(segment.listing.sizes) > 0


def read_remains(data: bytes) -> None:
    for segment, digest in decode_remains(data, decode_segments(SEGMENTS)).items():
        assert KEY.fullmatch(state_key(CLUSTER_ID, digest))
        assert digest.size <= segment.size


BUCKET_ERRORS = [
    b"Bulk delete request failed for key k: a secret (code: 403)",
    b"Error performing token request: a secret - status code: 400 Bad Request: a secret",
    b"Server returned non-2xx status code: 403 Forbidden: "
    b"<Error><Code>AccessDenied</Code><Message>a secret</Message></Error>",
    b"Server returned non-2xx status code: 404 Not Found: \n\nDebug source:",
    b"error sending request for a secret: TimedOut",
]


def read_bucket_error(data: bytes) -> None:
    for scheme, provider in PROVIDERS.items():
        failure = RequestFailed(OSError(data.decode(errors="replace")), provider)
        error = failure.translated(
            Bucket(scheme, "b", "", {}), Access({}, "", MACHINE), "get", "k", 1
        )
        assert "a secret" not in str(error)
        assert error.cause != MISSING or b"404" in data or b"NoSuchKey" in data


def backup_parsers() -> list[Parser[bytes]]:
    segments = decode_segments(SEGMENTS)
    remains = encode_remains(dict.fromkeys(segments, Digest.of(b"remains")), segments)
    manifests = [
        manifest_of(SHARD),
        manifest_of(msgspec.structs.replace(SHARD, damaged=Digest.of(remains))),
        manifest_of(SHARD, msgspec.structs.replace(SHARD, number=2), absent=(AbsentShard(1, 9),)),
    ]
    return [
        Parser("manifest of a backup", manifests, read_manifest, (ValueError,), manifest_field),
        Parser("segments of a backup", [SEGMENTS], read_segments, (ValueError,), changed_bytes),
        Parser("remains of a backup", [remains], read_remains, (ValueError,), changed_bytes),
        Parser("error of a bucket", BUCKET_ERRORS, read_bucket_error, (), changed_bytes),
    ]
