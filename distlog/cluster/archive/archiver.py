"""Tiered storage on the leader.

The archiver uploads sealed segments, drops their local copies, and deletes unneeded objects.

    round       a sealed segment -> the store has the mark -> check, upload, read back
                                 -> ArchiveSegment
                a segment beyond the local retention -> the leader checks the object
                                 -> every connected member reads from the object -> TrimLocal
    sweep       list the cluster's objects -> no other leader's heartbeat is in the store
                -> delete the objects that were already trimmed or deleted at the previous sweep
    inventory   list the cluster's objects -> upload lost segments again if the nodes have them
                -> report the other lost segments

Writes, retention and deletions never wait for the archiver: an upload holds no files, and fails if
its files are deleted.  After a failure the next round begins again from the replicated state, so a
lost answer or a deposed leader does no harm (docs/decisions/retention.md).
"""

import asyncio
import logging
import math
import struct
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import google_crc32c

from distlog.base.disk import Disk
from distlog.base.display import count_text
from distlog.base.object_store.directory import PARTIAL
from distlog.base.object_store.interface import (
    DAMAGED,
    KEY,
    UNAVAILABLE,
    Chunks,
    Deletions,
    ObjectStore,
    is_damage,
    missing_object,
    read_chunks,
)
from distlog.base.runtime import Worker
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import Tasks
from distlog.base.throttle import Throttle
from distlog.cluster.archive.heartbeats import Heartbeats, interval_for
from distlog.cluster.archive.inventory import LostSegment, lost_segments
from distlog.cluster.archive.store_mark import StoreMark, archived_rows, needs_store
from distlog.cluster.forwarding import ForwardedCall
from distlog.cluster.reads.remote_reads import no_store
from distlog.cluster.reads.store_workers import StoreWorkers
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.replica.replica import Replica
from distlog.cluster.rounds import Job, Round, paced
from distlog.errors import (
    CorruptBatch,
    DiskFailed,
    DistlogError,
    InvalidRequest,
    ObjectStoreFailed,
)
from distlog.state.archive import ARCHIVED_COUNT_MAX, ArchivedSegment
from distlog.state.commands import ArchiveSegment, Command, TrimLocal
from distlog.state.ids import first_owner_of, index_of, rank_of
from distlog.state.kinds.archiving import is_tiered
from distlog.state.machine import StateMachine
from distlog.state.topics import Partition
from distlog.storage.listing import SegmentListing, checksum_of, scan_segment
from distlog.storage.page_checksums import PAGES_SUFFIX, has_pages, put_checksums
from distlog.storage.remote_segment import check_object
from distlog.storage.segment import Segment
from distlog.storage.segment_files import TABLE, segment_path
from distlog.storage.segment_object import cluster_prefix, object_chunks, object_key, parse_key

logger = logging.getLogger("distlog.consensus.archive")

# The call with which the leader asks a member to read the last byte of an object.
PROBE = "archive.probe"
# A probe's request holds the object's size in this format, and then the object's key.
PROBE_HEAD = struct.Struct("<Q")
PROBE_TIMEOUT_S = 10.0
# One command drops the local copies of at most this many segments of a partition.
TRIMMED_COUNT_MAX = 16
PARTITIONS_PER_STEP = 256
SEGMENTS_PER_STEP = 1024
# A round ends after this many failures of the store, so that an outage costs few requests.
FAILURE_COUNT_MAX = 3
WARN_INTERVAL_S = 60.0
# A partition that waits this long has a problem even without an error, as in the alert.
STALL_S = 600.0
# A round begins early after this many appended bytes, because fast producers fill a small disk
# within one interval.
ROUND_SIZE = 32 << 20
# The check of an object counts for this long, so that a member that fails its probes does not cause
# a download in each round.
CHECK_KEPT_S = 600.0
# An inventory that has found a problem is repeated after this time, so that a repair shows soon.
RECOUNT_S = 60.0
# A heartbeat that has failed for this many intervals is reported, well before it expires.
UNWRITTEN_COUNT_MAX = 3


@dataclass(frozen=True, slots=True)
class ArchiveInterfaces:
    """The parts of a node that tiered storage uses."""

    store: ObjectStore | None
    disk: Disk
    data_dir: str
    make_worker: Callable[[], Worker]
    # Sends a call to another member, as `Forwarder.ask` does.
    ask: Callable[[str, ForwardedCall, float], Awaitable[bytes]]
    # Returns this node's address for clients.
    own_address: Callable[[], str]


class Horizon(NamedTuple):
    """The start offsets of all partitions, by log id, at one raft index.

    Records below these offsets never come back.
    """

    raft_index: int
    start_offsets: dict[int, int]
    # On a data shard: the newest partition that shard 0 had announced.
    newest_id: int = 0

    @classmethod
    def of(cls, state: StateMachine) -> Horizon:
        # With the parked logs: a move may activate one, and tiering may begin, during a sweep.
        logs = state.topic_table.partitions_by_log
        starts = {log_id: each.start_offset for log_id, each in logs.items()}
        return cls(state.last_applied_index, starts, state.shards.newest_id)

    def sparing(self, later: Horizon) -> Horizon:
        """Spare all newer partitions, because those that a recovery regains have old ids."""
        starts = dict.fromkeys(later.start_offsets, 0) | self.start_offsets
        return self._replace(start_offsets=starts)

    def is_garbage(self, log_id: int, next_offset: int) -> bool:
        if log_id in self.start_offsets:
            return next_offset <= self.start_offsets[log_id]
        # The log was deleted, unless a later entry has created it.
        if first_owner_of(log_id) != CONTROLLER:
            # A first log on a data shard has its partition's id, with an index of shard 0.
            return rank_of(log_id) <= rank_of(self.newest_id)
        # This shard has assigned the id itself.
        return index_of(log_id) <= self.raft_index


class Archiver:
    """Archives the tiered partitions while this node leads.  It lives as long as the node."""

    def __init__(
        self,
        tasks: Tasks,
        interfaces: ArchiveInterfaces,
        clock: LeaderClock,
        propose: Callable[[Command], asyncio.Future[Any]],
        interval_s: float,
        sweep_interval_s: float,
    ) -> None:
        """Schedule the rounds, the sweeps and the inventories.

        Args:
            propose: Proposes a command, and returns a future of its result, or raises at once.
            interval_s: The longest time between two rounds.
            sweep_interval_s: The time between two sweeps, and between two inventories.
        """
        self._interfaces = interfaces
        self._clock = clock
        self._propose = propose
        # One worker each for uploads, the sweep, the inventory, heartbeats and probes.
        self.workers = StoreWorkers(interfaces.make_worker, 5)
        self._mark: StoreMark | None = None
        if interfaces.store is not None:
            self._mark = StoreMark(
                tasks,
                interfaces.store,
                interfaces.disk,
                interfaces.data_dir,
                self.workers,
                clock,
                self._request_inventory,
            )
        first_s = min(interval_s, sweep_interval_s)
        self._rounds = Job(tasks, clock, interval_s, first_s)
        self._sweeps = Job(tasks, clock, sweep_interval_s, first_s)
        self._inventories = Job(tasks, clock, sweep_interval_s)
        self._beat_interval_s = interval_for(sweep_interval_s)
        self._beats = Job(tasks, clock, self._beat_interval_s, 0.0)
        # None unless this node leads, and has a store.
        self._heartbeats: Heartbeats | None = None
        # The start of the first beat since the last successful one, and why the last beat failed.
        self._beating_since: float | None = None
        self._beat_failure = ""
        # The time at which an inventory is due ahead of its interval.
        # A new leader takes an inventory at once.
        self._inventory_due_at = 0.0
        # The number of segments that the last inventory did not find, and a sentence about them.
        self.lost_count = 0
        self.loss = ""
        # The state's count of appended bytes when the last round began.
        self._appended_size = 0
        # Every node takes a horizon at each sweep interval, so that changes of the leader do not
        # delay deletions.
        self._horizon: Horizon | None = None
        # For each partition with a segment to archive or to drop, by id: the time since which the
        # partition has made no progress, and the bytes that wait for upload.
        self._waiting: dict[int, tuple[float, int]] = {}
        # By key: when the leader last checked an object whose segment is due to be dropped.
        self._checked_at: dict[str, float] = {}
        # Why the last round, sweep and inventory failed; "" if they did not.
        self._round_problem = ""
        self._sweep_problem = ""
        self._inventory_problem = ""
        # A sentence about a partition of a tiered topic that cannot be archived, or "".
        self._held_problem = ""
        self._throttle = Throttle(WARN_INTERVAL_S)
        self._loss_throttle = Throttle(WARN_INTERVAL_S)
        self.uploaded_size = 0
        self.deleted_count = 0
        self.failure_count = 0

    @property
    def problem(self) -> str:
        """Why segments are not archived, or objects are not deleted; "" if all is well."""
        problem = self._round_problem or self._sweep_problem or self._inventory_problem
        problem = problem or self._beat_problem() or self._held_problem
        if not problem and self.stalled_s >= STALL_S:
            return (
                f"a partition has waited for {self.stalled_s:.0f} s: the store hangs, or is too "
                "slow"
            )
        return problem

    @property
    def copies(self) -> list[str]:
        """The leaders of other clusters that have used this cluster's id and store."""
        return [] if self._heartbeats is None else self._heartbeats.copies

    @property
    def heartbeat_overdue_s(self) -> float:
        """For how long this leader has failed to write its heartbeat, or to read the others."""
        since = self._beating_since
        return 0.0 if since is None else self._clock.monotonic() - since

    def _beat_problem(self) -> str:
        if self.heartbeat_overdue_s < UNWRITTEN_COUNT_MAX * self._beat_interval_s:
            return ""
        return (
            "the leader's heartbeat keeps failing, so a booted copy of this cluster could delete "
            f"its history: {self._beat_failure or 'the store hangs'}"
        )

    @property
    def backlog_size(self) -> int:
        """The bytes of sealed segments that wait for their upload."""
        return sum(size for _, size in self._waiting.values())

    @property
    def stalled_s(self) -> float:
        """The longest time for which a partition has had work and made no progress."""
        now = self._clock.monotonic()
        return now - min((since for since, _ in self._waiting.values()), default=now)

    def tick(self, replica: Replica, *, is_leader: bool, may_delete: bool) -> None:
        """Start the work that is due.  Call it often, on every node.

        A leader that may not delete only writes its heartbeat.
        """
        store = self._interfaces.store
        size = replica.state_machine.appended_size

        def begin_rounds() -> Round:
            self._appended_size = size
            return self._run_rounds(replica)

        def begin_sweep() -> Round | None:
            if store is None:
                return None
            previous = self._horizon
            self._horizon = Horizon.of(replica.state_machine)
            if not may_delete or previous is None:
                return None
            return self._run_sweep(replica, previous)

        def begin_beat() -> Round | None:
            heartbeats = self._heartbeats_of(replica)
            if heartbeats.has_others or needs_store(replica.state_machine):
                return self._run_beat(replica, heartbeats)
            self._beating_since = None
            return None if heartbeats.has_looked else self._run_look(heartbeats)

        def begin_inventory() -> Round:
            self._inventory_due_at = math.inf
            return self._run_inventory(replica)

        if self._mark is not None:
            self._mark.tick(replica, is_leader=may_delete)
        if is_leader and store is not None:
            # A new leader looks at once: its own entries and terms can hide a foreign heartbeat.
            self._beats.tick(begin_beat, is_urgent=self._heartbeats is None)
        if may_delete and store is not None:
            is_due = self._clock.monotonic() >= self._inventory_due_at
            self._inventories.tick(begin_inventory, is_urgent=is_due)
        if may_delete:
            is_urgent = size >= self._appended_size + ROUND_SIZE and not self._round_problem
            self._rounds.tick(begin_rounds, is_urgent=is_urgent)
        self._sweeps.tick(begin_sweep)

    def stop(self) -> None:
        """Forget all work, because this node does not lead any more."""
        self._heartbeats = None
        self._beating_since = None
        self._beat_failure = ""
        if self._mark is not None:
            self._mark.stop()
        self._inventory_due_at = 0.0
        self.lost_count = 0
        self.loss = ""
        self._inventory_problem = ""
        self._waiting.clear()
        self._checked_at.clear()
        self._round_problem = ""
        self._sweep_problem = ""
        self._held_problem = ""

    def _request_inventory(self) -> None:
        self._inventory_due_at = 0.0

    def _failed(self, error: DistlogError | str) -> str:
        self.failure_count += 1
        if self._throttle.allows(self._clock.monotonic()):
            logger.warning(
                "tiered storage is held up, and records may stay on the nodes: fix the reported "
                "problem problem=%s",
                error,
            )
        return str(error)

    # --- Rounds ----------------------------------------------------------------------------------

    async def _run_rounds(self, replica: Replica) -> None:
        """Give each partition with work one turn, and repeat while some partition progresses."""
        state = replica.state_machine
        has_progressed = True
        while has_progressed:
            has_progressed = False
            problems = []
            due = await self._survey(state)
            # Without shuffling, three partitions that always fail would block all other partitions.
            replica.random.shuffle(due)
            for partition in due:
                before = _progress_of(partition)
                for step in (self._trim_local, self._archive):
                    try:
                        await step(replica, partition)
                    except (ObjectStoreFailed, CorruptBatch, DiskFailed) as error:
                        problems.append(self._failed(error))
                    except DistlogError as error:
                        # The state or the leader has changed meanwhile.
                        logger.info(
                            "archiving is retried topic=%s partition=%d problem=%s",
                            *partition.name,
                            error,
                        )
                if _progress_of(partition) != before:
                    has_progressed = True
                    del self._waiting[partition.partition_id]
                if len(problems) >= FAILURE_COUNT_MAX:
                    break
            self._round_problem = problems[0] if problems else ""

    async def _survey(self, state: StateMachine) -> list[Partition]:
        due = []
        waiting = {}
        now = self._clock.monotonic()
        tiered = [each for each in state.topics() if each.settings.tiering is not None]
        partitions = [partition for topic in tiered for partition in topic.own_partitions]
        held = (_held_problem(each) for each in partitions if each.clean is not None)
        self._held_problem = next(held, "")
        async for partition in paced(partitions, PARTITIONS_PER_STEP):
            unarchived = _unarchived(state, partition)
            if unarchived or self._expired(state, partition):
                since, _ = self._waiting.get(partition.partition_id, (now, 0))
                waiting[partition.partition_id] = since, sum(each.store_size for each in unarchived)
                due.append(partition)
        self._waiting = waiting
        self._checked_at = {
            key: checked_at
            for key, checked_at in self._checked_at.items()
            if now - checked_at < CHECK_KEPT_S
        }
        return due

    def _store(self) -> ObjectStore:
        if self._interfaces.store is None:
            raise no_store()
        return self._interfaces.store

    async def _archive(self, replica: Replica, partition: Partition) -> None:
        """Upload the partition's oldest unarchived segment, if it has such a segment."""
        state = replica.state_machine
        unarchived = _unarchived(state, partition)
        if not unarchived:
            return
        if state.archived_count >= ARCHIVED_COUNT_MAX:
            problem = (
                f"the cluster has reached its limit of {ARCHIVED_COUNT_MAX} archived segments per "
                "shard: shorten a retention"
            )
            raise ObjectStoreFailed(self._store().url, UNAVAILABLE, problem)
        cluster_id = replica.configuration.cluster_id
        archived = await self._upload(replica, partition, unarchived[0], cluster_id)
        await self._propose(ArchiveSegment(partition.partition_id, archived))
        if archived in self._expired(state, partition):
            # The nodes drop the segment at once, so reading the upload back counts as its check.
            self._checked_at[_key_of(partition, archived)] = self._clock.monotonic()

    async def _upload(
        self, replica: Replica, partition: Partition, segment: Segment, cluster_id: str
    ) -> ArchivedSegment:
        state = replica.state_machine
        store = self._store()
        disk = self._interfaces.disk
        path = partition.log.path
        frozen = segment.frozen()
        mark = await self._require_mark(replica)
        # An older release may have marked a store that it cannot list.  Such a cluster goes on, or
        # its disks would fill.  Its inventory reports the problem.
        if state.archived_count == 0:
            await mark.require_listing(replica, allows_unlistable=True)
        await self._heartbeats_of(replica).require_written()
        try:
            archived = await self.workers.submit(describe_segment, disk, path, frozen, cluster_id)
            chunks = Chunks(lambda: object_chunks(disk, path, archived.listing))
            key = _key_of(partition, archived)
            self.uploaded_size += await self.workers.submit(upload, store, key, chunks)
            if has_pages(archived.listing):
                await self.workers.submit(put_checksums, store, key, archived.listing)
        except (CorruptBatch, DiskFailed) as error:
            if not _is_current(state, partition) or frozen.next_offset <= partition.start_offset:
                raise InvalidRequest("archive", "the segment was deleted meanwhile") from error
            # This node then repairs the segment from another node.
            state.note_damaged(segment.path)
            raise
        # The volume may have gone during the upload.
        await self._require_mark(replica)
        return archived

    async def _require_mark(self, replica: Replica) -> StoreMark:
        if self._mark is None:
            raise no_store()
        await self._mark.require(replica)
        return self._mark

    def _expired(self, state: StateMachine, partition: Partition) -> Sequence[ArchivedSegment]:
        """Return the archived segments whose local copies lie beyond the local retention."""
        archive = partition.archive
        tiering = partition.topic.settings.tiering
        if archive is None or tiering is None or not _is_current(state, partition):
            return ()
        size_min, age_ms = tiering
        before_ms = self._clock.cutoff_ms(age_ms) if age_ms >= 0 else None
        first = archive.number_at(partition.log.start_offset)
        size = partition.log.size
        expired = []
        for each in archive.segments[first : first + TRIMMED_COUNT_MAX]:
            size -= each.listing.store_size
            is_beyond_size = 0 <= size_min <= size
            is_old = before_ms is not None and each.last_ms < before_ms
            if not is_beyond_size and not is_old:
                break
            expired.append(each)
        return expired

    async def _trim_local(self, replica: Replica, partition: Partition) -> None:
        state = replica.state_machine
        expired = self._expired(state, partition)
        for each in expired:
            key = _key_of(partition, each)
            request = PROBE_HEAD.pack(sum(each.listing.sizes)) + key.encode()
            call = ForwardedCall(PROBE, "", "", request)
            try:
                if key in self._checked_at:
                    await self.probe("", call)
                else:
                    await self.workers.submit(check_object, self._store(), key, each.listing)
            except ObjectStoreFailed as error:
                if not is_damage(error) or not _is_current(state, partition):
                    raise
                await self._upload_again(replica, partition, each, error)
            self._checked_at.setdefault(key, self._clock.monotonic())
            await self._require_readable(replica, call)
        if expired:
            await self._propose(TrimLocal(partition.partition_id, expired[-1].listing.next_offset))

    async def _upload_again(
        self,
        replica: Replica,
        partition: Partition,
        archived: ArchivedSegment,
        error: ObjectStoreFailed,
    ) -> None:
        """Replace an object that was lost or damaged.  Raises `error` if the segment is gone."""
        segments = partition.log.sealed_above(archived.listing.base_offset)
        if not segments or segments[0].base_offset != archived.listing.base_offset:
            raise error
        uploaded = await self._upload(replica, partition, segments[0], archived.cluster_id)
        self.failure_count += 1
        logger.warning(
            "uploaded a segment again: check that all nodes have the same store, and that "
            "nothing else changes objects problem=%s",
            error,
        )
        if uploaded.listing != archived.listing:
            raise error

    async def _require_readable(self, replica: Replica, call: ForwardedCall) -> None:
        """Raise unless every other connected member can read an object.

        This check catches a store that only some of the nodes share.  A member that is down must
        not fill the disks of the other nodes, so a connected majority is enough.
        """
        replicas = replica.raft.replicas
        others = sorted(
            set(replica.configuration.members) & set(replicas.reachable) - {replicas.node_id}
        )
        voters = replica.configuration.voters
        if 2 * len(voters.keys() & {replicas.node_id, *others}) <= len(voters):
            raise InvalidRequest("archive", "too few voters are connected")
        for node_id in others:
            try:
                await self._interfaces.ask(node_id, call, PROBE_TIMEOUT_S)
            except ObjectStoreFailed as error:
                problem = f"{node_id} cannot read it, and all nodes need the same store: {error}"
                raise ObjectStoreFailed(self._store().url, error.cause, problem) from error
            except DistlogError as error:
                problem = f"{node_id} has not confirmed that it can read it: {error}"
                raise ObjectStoreFailed(self._store().url, UNAVAILABLE, problem) from error

    async def probe(self, _sender: str, call: ForwardedCall) -> bytes:
        """Read the last byte of the object that the leader names.

        Raises ObjectStoreFailed, InvalidRequest.
        """
        key = call.request[PROBE_HEAD.size :].decode(errors="replace")
        size = PROBE_HEAD.unpack_from(call.request)[0] if KEY.fullmatch(key) else 0
        if not 0 < size < 1 << 62:
            raise InvalidRequest("archive", "the probe specifies no object")
        await self.workers.submit(self._store().get, key, size - 1, 1)
        return b""

    # --- Sweeps ----------------------------------------------------------------------------------

    def _heartbeats_of(self, replica: Replica) -> Heartbeats:
        if self._heartbeats is None or self._heartbeats.term != replica.raft.term:
            self._heartbeats = Heartbeats(
                self._store(),
                self.workers,
                replica,
                self._clock,
                self._beat_interval_s,
                self._interfaces.own_address,
            )
        return self._heartbeats

    async def _run_look(self, heartbeats: Heartbeats) -> None:
        # Sweeps report a store that cannot be listed.
        with suppress(DistlogError):
            await heartbeats.look()

    async def _run_beat(self, replica: Replica, heartbeats: Heartbeats) -> None:
        if self._beating_since is None:
            self._beating_since = self._clock.monotonic()
        try:
            if needs_store(replica.state_machine):
                await self._require_mark(replica)
            await heartbeats.beat(needs_write=True)
        except DistlogError as error:
            self._beat_failure = str(error)
            if problem := self._beat_problem():
                self._failed(problem)
        else:
            self._beating_since = None
            self._beat_failure = ""

    async def _run_sweep(self, replica: Replica, previous: Horizon) -> None:
        heartbeats = self._heartbeats_of(replica)
        try:
            is_done = await self._sweep(replica, previous, heartbeats)
            if not is_done and await heartbeats.wait_for_expiry():
                await self._sweep(replica, previous, heartbeats)
        except ObjectStoreFailed as error:
            self._sweep_problem = self._failed(error)
        except DistlogError as error:
            # The leader has changed meanwhile.
            logger.info("the sweep is put off problem=%s", error)
        else:
            self._sweep_problem = ""

    async def _sweep(self, replica: Replica, previous: Horizon, heartbeats: Heartbeats) -> bool:
        """Delete the garbage.  Return False if another leader's heartbeat has prevented that."""
        store = self._store()
        horizon = previous.sparing(Horizon.of(replica.state_machine))
        cluster_id = replica.configuration.cluster_id
        garbage = await self.workers.submit(garbage_of, store, cluster_id, horizon)
        if garbage:
            # After the listing: whoever has uploaded one of its objects wrote a heartbeat before.
            await heartbeats.beat(needs_write=False)
        deletions = Deletions(store.delete)
        for key in garbage:
            if heartbeats.has_others:
                return False
            if await self.workers.submit(deletions.delete, key):
                self.deleted_count += 1
        deletions.check()
        return True

    # --- Inventories -----------------------------------------------------------------------------

    async def _run_inventory(self, replica: Replica) -> None:
        """Find the archived segments that the store has lost, and upload the local ones again."""
        state = replica.state_machine
        problem = ""
        try:
            rows = archived_rows(state)
            lost = await self.workers.submit(lost_segments, self._store(), rows) if rows else []
            await self._report(state, lost)
            if needs_store(state):
                mark = await self._require_mark(replica)
                await mark.require_listing(replica)
            saved = {
                each
                async for each in paced(lost, SEGMENTS_PER_STEP)
                if await self._try_upload_again(replica, each)
            }
            if saved:
                await self._report(state, [each for each in lost if each not in saved])
        except DistlogError as error:
            problem = self._failed(error)
        self._inventory_problem = problem
        now = self._clock.monotonic()
        if self.loss and self._loss_throttle.allows(now):
            logger.error(
                "history is lost in the object store: put it back while versions or backups have "
                "it, with `distlog backup restore-history` problem=%s",
                self.loss,
            )
        if self.loss or problem:
            self._inventory_due_at = now + RECOUNT_S

    async def _try_upload_again(self, replica: Replica, lost: LostSegment) -> bool:
        """Upload a lost segment again, if this node has it.  Tell whether that has worked."""
        partition = replica.state_machine.partition_by_log(lost.log_id)
        if partition is None or lost.row.listing.next_offset <= partition.log.start_offset:
            return False
        error = missing_object(self._store().url, lost.key)
        try:
            await self._upload_again(replica, partition, lost.row, error)
        except ObjectStoreFailed as failure:
            if not is_damage(failure):
                raise
            return False
        except CorruptBatch, DiskFailed, InvalidRequest:
            # The local copy is damaged, or has just been deleted.
            return False
        return True

    async def _report(self, state: StateMachine, lost: Sequence[LostSegment]) -> None:
        """Report the `lost` segments, except for the segments that were deleted meanwhile."""
        needed = [
            (partition, each)
            async for each in paced(lost, SEGMENTS_PER_STEP)
            if (partition := state.partition_by_log(each.log_id)) is not None
            and each.row.listing.next_offset > partition.start_offset
        ]
        self.lost_count = len(needed)
        self.loss = ""
        if needed:
            partition, first = needed[0]
            topic, number = partition.name
            base_offset = first.row.listing.base_offset
            next_offset = first.row.listing.next_offset
            self.loss = (
                f"{self._store().url} has lost {count_text(len(needed), 'archived segment')}, "
                f"such as offsets {base_offset} to {next_offset - 1} of topic {topic}, "
                f"partition {number}: the object {first.key} is missing, or has the wrong size"
            )


def garbage_of(store: ObjectStore, cluster_id: str, horizon: Horizon) -> list[str]:
    """Return keys to delete, only from below this cluster's own prefix.  Blocks."""
    keys = []
    for key, _ in store.list(cluster_prefix(cluster_id)):
        # A node that crashes during an upload leaves a partial file in a directory.
        segment_key = key.partition(PARTIAL)[0].removesuffix(PAGES_SUFFIX)
        parsed = parse_key(cluster_id, segment_key)
        if parsed is not None and horizon.is_garbage(*parsed):
            keys.append(key)
            if len(keys) == ARCHIVED_COUNT_MAX:
                break
    return keys


def describe_segment(disk: Disk, path: str, segment: Segment, cluster_id: str) -> ArchivedSegment:
    """Check every byte of a sealed segment, and return its row.

    Blocks.  Raises CorruptBatch, DiskFailed.
    """
    base_offset = segment.base_offset
    listing = SegmentListing(
        base_offset,
        segment.next_offset,
        segment.store_size,
        segment.batch_count,
        checksum_of(disk, segment_path(path, base_offset, TABLE), segment.counts.table_size),
        segment.unindexed_count,
    )
    fault, scanned = scan_segment(disk, path, listing)
    if fault is not None:
        raise CorruptBatch(fault.path, fault.position, fault.problem)
    _, last_ms = segment.time_range()
    return ArchivedSegment(listing, last_ms, scanned.latest_ms, segment.ahead_s, cluster_id)


def upload(store: ObjectStore, key: str, chunks: Iterable[bytes]) -> int:
    """Write an object, read it back, and return its size.  Blocks.  Raises ObjectStoreFailed."""
    size = 0
    written_crc = 0

    def counted() -> Iterator[bytes]:
        # The store may iterate again, for a retry.
        nonlocal size, written_crc
        size = 0
        written_crc = 0
        for chunk in chunks:
            size += len(chunk)
            written_crc = google_crc32c.extend(written_crc, chunk)
            yield chunk

    store.put(key, Chunks(counted))
    read_crc = 0
    for chunk in read_chunks(store, key, size):
        read_crc = google_crc32c.extend(read_crc, chunk)
    if read_crc != written_crc:
        raise ObjectStoreFailed(store.url, DAMAGED, f"the object {key} differs from its upload")
    return size


def _unarchived(state: StateMachine, partition: Partition) -> list[Segment]:
    """Return the sealed segments that wait for their upload."""
    if not _is_current(state, partition):
        return []
    end_offset = partition.archive.end_offset if partition.archive else partition.start_offset
    return partition.log.sealed_above(end_offset)


def _key_of(partition: Partition, archived: ArchivedSegment) -> str:
    return object_key(archived.cluster_id, partition.log_id, archived.listing)


def _held_problem(partition: Partition) -> str:
    topic, number = partition.name
    return (
        f"partition {number} of {topic} has compacted records, and stays on the nodes until "
        f"retention or a trim has removed the offsets below {partition.log.start_offset}"
    )


def _is_current(state: StateMachine, partition: Partition) -> bool:
    return state.partition_by_id(partition.partition_id) is partition and is_tiered(partition)


def _progress_of(partition: Partition) -> tuple[int, int]:
    archived_end = partition.archive.end_offset if partition.archive else 0
    return partition.log.start_offset, archived_end
