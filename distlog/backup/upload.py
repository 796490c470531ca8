"""Takes a backup: pulls the state of one instant from a node, and writes the missing objects.

A cluster with shards gives one stream for each shard.  If any stream fails, all begin again.

Retention may delete archived segments before the backup copies them.  The backup then writes the
other segments, and takes a later instant, which needs only the records appended meanwhile.

If a node has damaged segments, the backup also writes the other segments, and asks the next node.
When no node is left, it returns to a node with damage, and repairs the segments that are still
missing.
"""

import contextlib
import threading
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import cast

import msgspec

from distlog.api.log.v1 import log_pb2
from distlog.backup.leases import BACKUP, Busy, Lease
from distlog.backup.manifest import (
    CLUSTER_ID,
    STATE_SIZE_MAX,
    AbsentShard,
    Digest,
    Manifest,
    SavedShard,
    encode_manifest,
    encode_remains,
    is_complete,
    manifest_key,
    segment_key,
    state_key,
)
from distlog.backup.node_choice import NodeChoice
from distlog.backup.node_stream import (
    NodeDamaged,
    NodeFailed,
    NodeStream,
    SegmentDamaged,
    SegmentDeleted,
)
from distlog.backup.repository import Meter, Progress, Repository, segment_objects
from distlog.backup.segment_repair import SegmentRepair
from distlog.backup.transfers import COPY_BUFFER_SIZE, Transfers, buffer_size, read_ahead
from distlog.base.object_store.interface import (
    DAMAGED,
    UNAVAILABLE,
    Chunks,
    ObjectStore,
    RetryPolicy,
    is_damage,
    is_intact,
    read_chunks,
)
from distlog.base.shard_roles import CONTROLLER
from distlog.client.transport.member_name import MemberName
from distlog.errors import (
    AnswerInvalid,
    DistlogError,
    InvalidRequest,
    LoginExpired,
    NotAuthenticated,
    NotAuthorized,
    ObjectStoreFailed,
)
from distlog.state.archive import decode_archives
from distlog.state.checkpoint import CheckpointImage, decode_checkpoint
from distlog.state.tables import ARCHIVES
from distlog.storage.remote_segment import check_object
from distlog.storage.segment_object import LOG_SEGMENT, LogSegment, decode_segments, encode_segments

RETRY_PAUSE_S = 0.5
GIVING_WAY_S = 5.0
# A run fails when retention has deleted segments of this many of its instants.
OVERTAKEN_COUNT_MAX = 5
# One failed check of an upload proves nothing: a transfer, a write or a read may have gone wrong.
PUT_COUNT_MAX = 2
# Segments up to this size wait in memory, so that several can be uploaded at a time.
BUFFERED_SEGMENT_SIZE_MAX = 16 << 20


class _InMemory:
    """The part of `ObjectStore` that reads, with the same bytes under every key."""

    url = "(memory)"
    endpoint_advice = ""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def get(self, _key: str, position: int, size: int) -> bytes:
        return self._data[position : position + size]


@dataclass(frozen=True, slots=True)
class _Pulled:
    """The state of one shard as its node describes it.  The segments' bytes are still to read."""

    stream: NodeStream
    head: log_pb2.BackupResponse
    checkpoint: bytes
    image: CheckpointImage
    segments: Sequence[LogSegment]

    @classmethod
    def of(cls, stream: NodeStream, retry_policy: RetryPolicy) -> _Pulled:
        """Read the checkpoint and the list of segments.  Raises NodeFailed."""
        head = stream.ask(log_pb2.BACKUP_STEP_DESCRIBE)
        list_size = head.segment_count * LOG_SEGMENT.size
        ids = (head.cluster_id, head.shard_ids.get(CONTROLLER, head.cluster_id))
        if not all(map(CLUSTER_ID.fullmatch, ids)) or list_size > STATE_SIZE_MAX:
            problem = (
                f"its cluster id is invalid, or its state has more than {STATE_SIZE_MAX} bytes"
            )
            raise NodeFailed(AnswerInvalid(stream.title, problem), stream.shard)
        checkpoint = stream.checkpoint(retry_policy)
        listed = b"".join(stream.chunks(log_pb2.BACKUP_STEP_LIST, list_size, retry_policy))
        image = decode_checkpoint(checkpoint, stream.title)
        return cls(stream, head, checkpoint, image, decode_segments(listed))


@dataclass(frozen=True, slots=True)
class _Destination:
    """The backups of one cluster, as an attempt finds them."""

    cluster_id: str
    # The size of each object, by key.
    sizes: Mapping[str, int]
    # The oldest first.
    earlier: Sequence[Manifest]
    # Keeps the lease and all streams.  Must be called often.
    stay_alive: Callable[[], None]


@dataclass(slots=True)
class Upload:
    """One run of `distlog backup`.  All methods block."""

    repository: Repository
    progress: Progress
    # Seconds since the Unix epoch.
    now: Callable[[], float] = time.time
    # The bytes written so far, in all attempts.
    uploaded_size: int = 0
    # The cluster's newest backup before this one.
    previous: Manifest | None = None
    # The problem of each segment that no node had intact.
    damages: list[str] = field(default_factory=list)
    # The last error of each shard that the run has given up.
    absent: dict[int, DistlogError] = field(default_factory=dict)
    # The segments that this run has read back, by the cluster id of their shard.
    _checked: dict[str, set[LogSegment]] = field(default_factory=dict)
    # Held by the transfer that adds to `uploaded_size`.
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def from_any(
        self,
        names: Mapping[int, Sequence[MemberName]],
        connect: Callable[[Mapping[int, MemberName]], Sequence[NodeStream]],
        timeout_s: float,
        failed: Callable[[DistlogError], None],
    ) -> Manifest:
        """Take the backup from the first node of each shard that can give one.

        If a node fails, the backup starts again with the next node, from a later instant.
        If all nodes of a shard fail, the backup goes on without that shard.
        Raises the last error of a node if no shard is left, or any error of the store.

        Args:
            names: The nodes of each shard, by its number.
            connect: Opens the streams of one instant, at the chosen node of each shard.
            failed: Called with each error before another attempt.
        """
        choices = {shard: NodeChoice(each, timeout_s) for shard, each in names.items()}
        # How often retention has deleted a segment before the backup copied it.
        overtaken_count = 0
        while True:
            try:
                with contextlib.ExitStack() as stack:
                    streams = connect({shard: each.name for shard, each in choices.items()})
                    for stream in streams:
                        stack.callback(stream.close)
                    repaired = {shard for shard, each in choices.items() if each.repairs}
                    return self.take(*streams, repaired=repaired)
            except NodeFailed as failure:
                error = failure.error
                is_expired = isinstance(error, LoginExpired)
                if isinstance(error, NotAuthorized | NotAuthenticated) and not is_expired:
                    raise error from None
                if not choices[failure.shard].move_on(failure, self.uploaded_size):
                    del choices[failure.shard]
                    self.absent[failure.shard] = error
                if not choices:
                    raise error from None
                failed(error)
                time.sleep(RETRY_PAUSE_S)
            except SegmentDeleted:
                overtaken_count += 1
                if overtaken_count == OVERTAKEN_COUNT_MAX:
                    problem = (
                        "retention deletes archived segments faster than the backup copies them: "
                        "use a faster line or store"
                    )
                    raise ObjectStoreFailed(
                        self.repository.store.url, UNAVAILABLE, problem
                    ) from None
                # The nodes are healthy, so try the same nodes again at once.
                for choice in choices.values():
                    choice.restart_deadline()

    def take(self, *streams: NodeStream, repaired: Collection[int] = ()) -> Manifest:
        """Save one instant.  Raises NodeFailed, SegmentDeleted and ObjectStoreFailed.

        Args:
            streams: One for each shard that answers, in the order of their numbers.
            repaired: The shards in which a damaged segment does not fail the backup, which may then
                be incomplete.
        """
        retry_policy = self.repository.retry_policy

        def keep_streams() -> None:
            for stream in streams:
                stream.keep_alive()

        shards = []
        for stream in streams:
            shards.append(_Pulled.of(stream, retry_policy))
            keep_streams()
        head = shards[0].head
        # The caller may have had the address of a shard that was removed.
        self.absent = {
            shard: each for shard, each in self.absent.items() if shard in head.shard_ids
        }
        cluster_id = head.shard_ids.get(CONTROLLER, head.cluster_id)
        lease = Lease(self.repository, cluster_id, BACKUP, self.now)

        own_thread = threading.current_thread()

        def stay_alive() -> None:
            # Transfers call this too, but the streams and the lease belong to one thread.
            if threading.current_thread() is own_thread:
                keep_streams()
                lease.renew()

        with (
            retry_policy.while_waiting(keep_streams),
            lease.held(),
            retry_policy.while_waiting(stay_alive),
        ):
            sizes = self.repository.sizes(cluster_id)
            found = self.repository.manifests(cluster_id).values()
            earlier = [each for each in found if isinstance(each, Manifest)]
            self.previous = earlier[-1] if earlier else None
            destination = _Destination(cluster_id, sizes, earlier, stay_alive)
            saved = self._write_shards(shards, destination, repaired)
            manifest = self._manifest(cluster_id, shards[0], saved)
            self._write_manifest(lease, manifest)
        if is_complete(manifest.name):
            for stream in streams:
                # The backup is complete even if the node does not learn of it.
                with contextlib.suppress(NodeFailed):
                    stream.ask(log_pb2.BACKUP_STEP_COMPLETE)
        return manifest

    def _manifest(self, cluster_id: str, lowest: _Pulled, saved: Sequence[SavedShard]) -> Manifest:
        """Describe the backup.  Its lowest saved shard says which shards belong to it."""
        absent = set(lowest.head.shard_ids) - {each.number for each in saved}
        indexes = self.previous.raft_indexes if self.previous else {}
        return Manifest(
            cluster_id=cluster_id,
            time_ms=lowest.head.time_ms,
            topic_count=len({each.name.topic for each in lowest.image.partitions}),
            shards=tuple(saved),
            absent=tuple(AbsentShard(each, indexes.get(each, 0)) for each in sorted(absent)),
        )

    def _write_shards(
        self, shards: Sequence[_Pulled], destination: _Destination, repaired: Collection[int]
    ) -> list[SavedShard]:
        self.damages = []
        saved = []
        for shard in shards:
            # The next instant is quick only if this attempt writes the rest of every shard.
            with contextlib.suppress(SegmentDeleted):
                repairs = shard.stream.shard in repaired
                saved.append(self._write_shard(shard, destination, repairs=repairs))
        if len(saved) < len(shards):
            raise SegmentDeleted
        return saved

    def _write_shard(
        self, shard: _Pulled, destination: _Destination, *, repairs: bool
    ) -> SavedShard:
        cluster_id = destination.cluster_id
        segments, remains = self._write_segments(shard, destination, repairs=repairs)
        listed = encode_segments(segments)
        damaged = encode_remains(remains, segments)
        objects = segment_objects(cluster_id, segments, remains)
        return SavedShard(
            number=shard.stream.shard,
            cluster_id=shard.head.cluster_id,
            raft_index=shard.head.raft_index,
            size=len(shard.checkpoint) + len(listed) + len(damaged) + sum(objects.values()),
            checkpoint=self._write_state(cluster_id, shard.checkpoint),
            segments=self._write_state(cluster_id, listed),
            damaged=self._write_state(cluster_id, damaged) if damaged else msgspec.UNSET,
        )

    def _write_segments(
        self, shard: _Pulled, destination: _Destination, *, repairs: bool
    ) -> tuple[list[LogSegment], dict[LogSegment, Digest]]:
        """Write the segments that the store lacks.

        Returns the shard's segments, and the digests of those that are remains of damaged ones.
        """
        retry_policy = self.repository.retry_policy
        stream = shard.stream
        segments = shard.segments
        cluster_id = destination.cluster_id
        sizes = destination.sizes
        stay_alive = destination.stay_alive
        earlier = [each for each in destination.earlier if stream.shard in each.saved]
        saved = self.repository.saved_segments(earlier[-1], stream.shard) if earlier else set()

        # A segment is skipped if its object has the right size, and was checked by this upload or
        # by the previous backup.
        # A killed backup has no manifest, so its objects never count as checked.
        read_back = self._checked.setdefault(shard.head.cluster_id, set())
        checked = {segment_key(cluster_id, each) for each in read_back | saved}
        keys = [segment_key(cluster_id, each) for each in segments]
        stored = {
            key for key, each in zip(keys, segments, strict=True) if sizes.get(key) == each.size
        }
        trusted = stored & checked
        stream.skip([number for number, key in enumerate(keys) if key in trusted])
        due = [number for number, key in enumerate(keys) if key not in trusted]

        meter = Meter(self.progress, sum(segments[each].size for each in due))
        # Whether retention has deleted a segment before this upload could copy it.
        is_overtaken = False
        repair = self._segment_repair(shard, destination) if repairs else None
        # By log id and base offset, so that repaired segments replace the listed ones.
        final = {(each.log_id, each.listing.base_offset): each for each in segments}
        damages = []

        def chunks(number: int) -> Iterator[bytes]:
            step = log_pb2.BACKUP_STEP_READ
            for chunk in stream.chunks(step, segments[number].size, retry_policy, number):
                stay_alive()
                meter.advance(len(chunk))
                yield chunk

        with Transfers(self.repository.transfer_count, stay_alive) as transfers:
            for number in due:
                key = keys[number]
                segment = segments[number]
                note_checked = partial(read_back.add, segment)
                try:
                    # An interrupted backup may have stored the object without checking it.  Or the
                    # object was checked earlier, and the store's listing has left it out.
                    may_exist = key in stored or key in checked
                    if may_exist and is_intact(self._check, key, segment, stay_alive):
                        meter.advance(segment.size)
                        note_checked()
                    else:
                        source = Chunks(partial(chunks, number))
                        self._write_segment(
                            key, segment, source, transfers, stay_alive, note_checked
                        )
                except SegmentDeleted:
                    is_overtaken = True
                except SegmentDamaged as damage:
                    damages.append(str(damage))
                    if repair is not None:
                        del final[segment.log_id, segment.listing.base_offset]
                        read_remains = partial(stream.remains, number, retry_policy)
                        for each in repair.save(segment, read_remains):
                            final[each.log_id, each.listing.base_offset] = each
                stream.skip([number])
        if is_overtaken:
            raise SegmentDeleted
        if damages and repair is None:
            problem = f"has no intact copy of a segment ({damages[0]})"
            raise NodeDamaged(InvalidRequest(stream.title, problem), stream.shard)
        self.damages += damages
        remains = repair.remains if repair else {}
        return list(final.values()), remains

    def _write_segment(
        self,
        key: str,
        segment: LogSegment,
        chunks: Chunks,
        transfers: Transfers,
        stay_alive: Callable[[], None],
        note_checked: Callable[[], None],
    ) -> None:
        """Write a segment and read it back.  A small one may still be on its way afterwards.

        The node releases a segment when the next is read.  So only a segment that is intact in
        memory can be left to a transfer: any other may need the node for a retry or a repair.
        """
        check = partial(self._check, key, segment, stay_alive)

        def write(source: Chunks) -> None:
            self._put_checked(key, source, segment.size, check)
            note_checked()

        def write_from(memory: ObjectStore) -> None:
            try:
                write(Chunks(partial(read_chunks, memory, key, segment.size)))
            except SegmentDamaged as damage:
                raise ObjectStoreFailed(self.repository.store.url, DAMAGED, str(damage)) from None

        if self.repository.transfer_count > 1 and segment.size <= BUFFERED_SEGMENT_SIZE_MAX:
            memory = transfers.stoppable(cast(ObjectStore, _InMemory(b"".join(chunks))))
            if is_intact(check_object, memory, key, segment.listing):
                size = buffer_size(segment.size, COPY_BUFFER_SIZE)
                transfers.start(partial(write_from, memory), size)
                return
        write(chunks)

    def _check(self, key: str, segment: LogSegment, stay_alive: Callable[[], None]) -> None:
        store = self.repository.store
        is_concurrent = self.repository.transfer_count > 1
        read_ranges = partial(read_ahead, store, stay_alive) if is_concurrent else None
        check_object(store, key, segment.listing, lambda _: stay_alive(), read_ranges)

    def _segment_repair(self, shard: _Pulled, destination: _Destination) -> SegmentRepair:
        cluster_id = destination.cluster_id
        head = shard.head
        copies = self._checked[head.cluster_id].copy()
        for manifest in destination.earlier:
            destination.stay_alive()
            for saved in manifest.shards:
                if saved.cluster_id == head.cluster_id and saved.raft_index <= head.raft_index:
                    copies |= self.repository.saved_segments(manifest, saved.number)
        archives = decode_archives(shard.image.sections.get(ARCHIVES, ()))
        archived = {
            LogSegment(log_id, row.listing)
            for log_id, archive in archives.items()
            for row in archive.segments
        }
        return SegmentRepair(
            self.repository,
            cluster_id,
            shard=shard.stream.shard,
            shard_id=head.cluster_id,
            copies=copies,
            archived=archived,
            put=self._put,
            stay_alive=destination.stay_alive,
        )

    def _put_checked(self, key: str, chunks: Chunks, size: int, check: Callable[[], None]) -> None:
        """Write a segment, and read it back.  Repeat that once if the check finds damage.

        Raises SegmentDamaged only if the store has kept exactly the bytes that the node sent.
        """
        for attempt in range(1, PUT_COUNT_MAX + 1):
            sent_crc32 = self._put(key, chunks)
            try:
                check()
                return
            except ObjectStoreFailed as error:
                if error.cause != DAMAGED:
                    raise
                try:
                    if attempt < PUT_COUNT_MAX:
                        continue
                    if self._stored_crc32(key, size) != sent_crc32:
                        problem = f"{error.problem}. The store returns other bytes than it was sent"
                        raise ObjectStoreFailed(error.url, DAMAGED, problem) from None
                    # A node checks its own files before it sends them, but passes archived objects
                    # on unchecked.
                    raise SegmentDamaged(f"after its upload, {error.problem}") from None
                finally:
                    # The next backup must not trust this object because an older manifest names it.
                    with contextlib.suppress(ObjectStoreFailed):
                        self.repository.store.delete(key)

    def _stored_crc32(self, key: str, size: int) -> int:
        crc32 = 0
        for chunk in read_chunks(self.repository.store, key, size):
            self.repository.retry_policy.waiting()
            crc32 = zlib.crc32(chunk, crc32)
        return crc32

    def _write_state(self, cluster_id: str, data: bytes) -> Digest:
        digest = Digest.of(data)
        # Reading an empty object sends no request, and so cannot show that the object exists.
        if not data or not is_intact(self.repository.read_state, cluster_id, digest):
            self._put(state_key(cluster_id, digest), [data])
        return digest

    def _write_manifest(self, lease: Lease, manifest: Manifest) -> None:
        """Complete the backup, if the store has all of it."""
        repository = self.repository
        data = encode_manifest(manifest)
        try:
            # A prune that has overlooked the lease is either still running, or has left objects
            # missing.
            try:
                lease.give_way()
            except Busy:
                # A prune that has seen the lease ends at once.
                time.sleep(GIVING_WAY_S)
                lease.give_way()
            shards = [repository.contents(manifest, each) for each in manifest.saved]
            repository.require_listed(*shards)
            lease.renew()
            self._put(manifest_key(manifest.name), [data])
            repository.read_manifest(manifest.name, len(data))
        except ObjectStoreFailed as error:
            if not is_damage(error):
                raise
            with contextlib.suppress(ObjectStoreFailed):
                repository.store.delete(manifest_key(manifest.name))
            raise ObjectStoreFailed(
                error.url, error.cause, f"{error.problem}: run the backup again"
            ) from None

    def _put(self, key: str, chunks: Iterable[bytes]) -> int:
        """Write an object, and return the CRC-32 of the bytes that were sent."""
        size = 0
        crc32 = 0

        def counted() -> Iterator[bytes]:
            nonlocal size, crc32
            size = 0
            crc32 = 0
            for chunk in chunks:
                size += len(chunk)
                crc32 = zlib.crc32(chunk, crc32)
                yield chunk

        self.repository.store.put(key, Chunks(counted))
        with self._lock:
            self.uploaded_size += size
        return crc32
