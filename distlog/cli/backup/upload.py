"""Takes a backup: pulls one instant from a node, and writes the objects that the store lacks."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from distlog.api.log.v1 import log_pb2
from distlog.base.object_store.interface import DAMAGED, MISSING
from distlog.cli.backup.leases import BACKUP, Lease
from distlog.cli.backup.manifest import (
    CLUSTER_ID,
    STATE_SIZE_MAX,
    Digest,
    Manifest,
    encode_manifest,
    manifest_key,
    segment_key,
    state_key,
)
from distlog.cli.backup.node_stream import NodeFailed, NodeStream
from distlog.cli.backup.repository import Meter, Progress, Repository, is_intact
from distlog.client.transport.attempts import RETRIED
from distlog.errors import (
    AnswerInvalid,
    DistlogError,
    NotAuthenticated,
    NotAuthorized,
    ObjectStoreFailed,
)
from distlog.state.checkpoint import decode_checkpoint
from distlog.storage.segment_object import LOG_SEGMENT, LogSegment, decode_segments

RETRY_PAUSE_S = 0.5
# An attempt that uploads something renews the time limit for the next ones, but only so often.
RENEWAL_COUNT_MAX = 10


@dataclass(slots=True)
class Upload:
    """One run of `distlog backup`.  All methods block."""

    repository: Repository
    progress: Progress
    # Seconds since the Unix epoch.
    now: Callable[[], float] = time.time
    # The bytes written so far, in all attempts.
    uploaded_size: int = 0

    def from_any(
        self,
        addresses: Sequence[str],
        connect: Callable[[str], NodeStream],
        timeout_s: float,
        failed: Callable[[DistlogError], None],
    ) -> Manifest:
        """Take the backup from the first node that can give one.  If a node fails, begin a later instant at the next.

        failed: called with each error before another attempt.  Raises the last error of a node, or any error of the store.
        """
        waiting, renewal_count = list(addresses), 0
        deadline = time.monotonic() + timeout_s
        while True:
            address, size_before = waiting.pop(0), self.uploaded_size
            try:
                with contextlib.closing(connect(address)) as stream:
                    return self.take(stream)
            except NodeFailed as failure:
                error = failure.error
            if isinstance(error, RETRIED) and not isinstance(error, ObjectStoreFailed):
                waiting.append(address)
            if self.uploaded_size > size_before and renewal_count < RENEWAL_COUNT_MAX:
                deadline, renewal_count = time.monotonic() + timeout_s, renewal_count + 1
            is_denied = isinstance(error, NotAuthorized | NotAuthenticated)
            if is_denied or not waiting or time.monotonic() >= deadline:
                raise error
            failed(error)
            time.sleep(RETRY_PAUSE_S)

    def take(self, stream: NodeStream) -> Manifest:
        """Take a backup from one node.  Raises NodeFailed and ObjectStoreFailed."""
        head = stream.ask(log_pb2.BACKUP_STEP_DESCRIBE)
        cluster_id, list_size = head.cluster_id, head.segment_count * LOG_SEGMENT.size
        if (
            not CLUSTER_ID.fullmatch(cluster_id)
            or max(head.checkpoint_size, list_size) > STATE_SIZE_MAX
        ):
            problem = (
                f"its cluster id is invalid, or its state has more than {STATE_SIZE_MAX} bytes"
            )
            raise NodeFailed(AnswerInvalid(stream.address, problem))
        checkpoint = b"".join(stream.chunks(log_pb2.BACKUP_STEP_CHECKPOINT, head.checkpoint_size))
        listed = b"".join(stream.chunks(log_pb2.BACKUP_STEP_LIST, list_size))
        image, segments = decode_checkpoint(checkpoint, stream.address), decode_segments(listed)
        manifest = Manifest(
            cluster_id=cluster_id,
            raft_index=head.raft_index,
            time_ms=head.time_ms,
            topic_count=sum(each.name.partition == 0 for each in image.partitions),
            size=len(checkpoint) + len(listed) + sum(each.size for each in segments),
            checkpoint=Digest.of(checkpoint),
            segments=Digest.of(listed),
        )
        repository = self.repository
        with Lease(repository.store, cluster_id, BACKUP, self.now).held() as lease:
            self._write_segments(stream, lease, cluster_id, segments)
            for data in (checkpoint, listed):
                self._write_state(cluster_id, data)
            repository.contents(manifest)
            for problem in repository.absent(cluster_id, segments):
                raise ObjectStoreFailed(
                    repository.store.url, MISSING, f"{problem}: run the backup again"
                )
            lease.renew()
            data = encode_manifest(manifest)
            self._put(manifest_key(manifest.name), [data])
            repository.read_manifest(manifest.name, len(data))
        # The backup is complete even if the node does not learn of it.
        with contextlib.suppress(NodeFailed):
            stream.ask(log_pb2.BACKUP_STEP_COMPLETE)
        return manifest

    def _write_segments(
        self, stream: NodeStream, lease: Lease, cluster_id: str, segments: Sequence[LogSegment]
    ) -> None:
        sizes, checked = self.repository.sizes(cluster_id), self._checked(cluster_id)
        due = [
            (number, each, is_there)
            for number, each in enumerate(segments)
            if not (is_there := sizes.get(segment_key(cluster_id, each)) == each.size)
            or each not in checked
        ]
        meter = Meter(self.progress, sum(each.size for _, each, _ in due))

        def advance(size: int = 0) -> None:
            stream.keep_alive()
            lease.renew()
            meter.advance(size)

        def chunks(number: int, size: int) -> Iterator[bytes]:
            for chunk in stream.chunks(log_pb2.BACKUP_STEP_READ, size, number):
                advance(len(chunk))
                yield chunk

        for number, segment, is_there in due:
            key = segment_key(cluster_id, segment)
            # An interrupted backup has left the object, perhaps before it had checked it.
            if is_there and is_intact(
                self.repository.check, key, segment.listing, lambda _: advance()
            ):
                advance(segment.size)
                continue
            self._put(key, chunks(number, segment.size))
            try:
                self.repository.check(key, segment.listing, lambda _: advance())
            except ObjectStoreFailed as error:
                if error.cause != DAMAGED:
                    raise
                # A node checks its own files before it sends them, but passes archived objects on as they are.
                problem = f"{error.problem}. Either this store has damaged it, or the original in the nodes' object store is damaged"
                raise ObjectStoreFailed(error.url, DAMAGED, problem) from None

    def _checked(self, cluster_id: str) -> set[LogSegment]:
        """Return the segments of the cluster's previous backup."""
        backups = self.repository.manifests(cluster_id).values()
        for manifest in [each for each in backups if isinstance(each, Manifest)][-1:]:
            with contextlib.suppress(ObjectStoreFailed):
                return set(self.repository.segments(manifest))
        return set()

    def _write_state(self, cluster_id: str, data: bytes) -> None:
        digest = Digest.of(data)
        # Reading an empty object asks the store nothing.
        if not data or not is_intact(self.repository.read_state, cluster_id, digest):
            self._put(state_key(cluster_id, digest), [data])

    def _put(self, key: str, chunks: Iterable[bytes]) -> None:
        size = 0

        def counted() -> Iterator[bytes]:
            nonlocal size
            for chunk in chunks:
                size += len(chunk)
                yield chunk

        self.repository.store.put(key, counted())
        self.uploaded_size += size
