"""Writes checkpoints, deletes the files that they make obsolete, and recovers a replica at startup.

    due -> capture the state                                            (event loop)
        -> sync the logs, sync the journal if needed, write the file    (worker)
        -> compact the journal, unlink obsolete files                   (worker)

None of this work runs inside a Raft tick, and only one checkpoint is in progress at a time.

Deleted records must leave the journal too, but the journal removes only whole files.  So within
half an interval after any entry, the leader makes all members begin a new journal file (a *roll*).
Each member's next checkpoint then frees the older files
(docs/decisions/retention.md).  A full cluster rolls by size instead, so
that checkpoints give its allowance back.
"""

import asyncio
import contextlib
import logging
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from functools import partial

from distlog.base.disk import TOGETHER_COUNT_MAX, WRITE_BACK_SIZE, Disk
from distlog.base.runtime import Worker
from distlog.base.tasks import Failed, Tasks
from distlog.cluster.raft.space import Space
from distlog.cluster.raft.voter import Raft
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.errors import (
    CorruptBatch,
    CorruptCheckpoint,
    CorruptJournal,
    DescriptorsExhausted,
    StorageFull,
)
from distlog.state.checkpoint import CheckpointImage, read_checkpoint, write_checkpoint
from distlog.state.commands import NO_OP
from distlog.state.entry import entry_time_ms
from distlog.state.machine import StateMachine
from distlog.storage.journal.durability import Durability
from distlog.storage.journal.journal import FILE_SIZE_MAX, UNLIMITED_SIZE, Journal, JournalEntry
from distlog.storage.segment import LogSync

logger = logging.getLogger("distlog.consensus.checkpoints")

# Minimum interval between checkpoints that are written to free disk space or file descriptors.
RELIEF_INTERVAL_S = 5.0
# The same while a full node has journaled a quarter of its allowance since the last checkpoint.
ALLOWANCE_INTERVAL_S = 0.5
# The number of log syncs started in one step of the event loop.
# Starting that many syncs takes about 2 ms, because each sync first writes its log's buffer.
SYNCS_PER_STEP = 64
# The most logs that sync at the same time.  They share the commits of the file system's journal.
# Each takes a descriptor, and together they must leave two thirds of the node's spare ones.
SYNC_THREAD_COUNT_MAX = 8
# The journal keeps entries for an absent member at most this long, because the entries may hold
# records that were deleted meanwhile.
KEPT_AGE_MS_MAX = 24 * 3600 * 1000
# A new cluster's first checkpoint would compact the journal to this index.  That gains nothing,
# and the nodes that join next would need a snapshot.
OPENING_INDEX = 2


@dataclass(frozen=True, slots=True)
class CheckpointInterfaces:
    """The disk, clock, workers and callbacks that `Checkpoints` uses."""

    disk: Disk
    path: str
    clock: LeaderClock
    # Syncs logs, writes checkpoints, and unlinks obsolete files.
    # It is not the journal's worker, because an unlink can take 250 ms.
    worker: Worker
    # Waits until all entries that this node may acknowledge are durable.
    flush_journal: Callable[[], Awaitable[None]]
    # Stops the node.
    failed: Failed


class Checkpoints:
    """The checkpoints of one replica."""

    def __init__(
        self,
        *,
        raft: Raft,
        state_machine: StateMachine,
        space: Space,
        index: int,
        interval_s: float,
        journal_size: int,
        interfaces: CheckpointInterfaces,
    ) -> None:
        """Schedule the checkpoints.

        Args:
            index: The raft index of the checkpoint that this node started from, or 1.
            interval_s: A checkpoint is due this long after the previous checkpoint.
            journal_size: A checkpoint is due when the journal has grown by this many bytes.
                It is due earlier if the journal would exceed its `size_max`.
        """
        self._raft = raft
        self._state_machine = state_machine
        self._space = space
        # Raft index of the newest durable checkpoint.
        self.index = index
        self._interval_s = interval_s
        self._journal_size = journal_size
        # The journal keeps at most this many bytes of its newest entries for lagging voters.
        self._journal_kept_size = raft.journal.size_max // 4 * 3
        # The limit on the journal bytes after the checkpoint, which compaction cannot remove.
        self._journal_behind_max = raft.journal.size_max // 2
        self._interfaces = interfaces
        # At most one checkpoint or cleanup runs.
        self._tasks = Tasks(interfaces.failed)
        # The number of tasks that have ended.
        self.finished_count = 0
        # The number of disk operations that the tasks have finished.  The worker counts them, so
        # that the disk watch can tell a long checkpoint from a checkpoint that hangs.
        self.step_count = 0
        self._begun_at = interfaces.clock.monotonic()
        # When this node last proposed a roll.
        self._rolled_at = self._begun_at
        # When this node last looked for expired entries.
        self._expiry_checked_at = self._begun_at
        # The entries below this raft index have expired: they are too old to keep for an absent
        # member.
        self._unexpired_from = 0
        # The size of the journal after the last checkpoint.
        self._journal_size_at_checkpoint = raft.journal.size
        # The newest durable checkpoint, without its large fields.
        # Set only while readers hold obsolete files open.
        self._held: CheckpointImage | None = None
        # A node that copies this node's state has asked for a checkpoint at or after this index.
        self._requested_index = 0
        # Whether the latest checkpoint has rules or users.  After a restart, a node knows only its
        # checkpoint until it hears a leader.  So the first rule or user causes a checkpoint at
        # once.  Otherwise a restarted node would treat its cluster as open to everyone.
        self._has_access_control = state_machine.has_access_control
        # The first checkpoint is due at once.
        # Until a checkpoint exists, a node cannot tell a lost journal from an empty journal.
        self._is_first = index == 1
        # Whether the replica stops, so that no journal and no client shares the disk.
        self.is_stopping = False
        self._is_closed = False
        if interfaces.disk.exists(interfaces.path):
            space.checkpointed(interfaces.disk.size_of(interfaces.path))

    @property
    def _journal(self) -> Journal:
        return self._raft.journal

    @property
    def is_running(self) -> bool:
        """Tell whether a checkpoint or the removal of obsolete files is in progress."""
        return self._tasks.is_running

    @property
    def is_awaited(self) -> bool:
        """Tell whether writes wait for a checkpoint, because the journal has reached its limit."""
        journal = self._journal
        # A single entry may exceed the limit.  So writes do not wait if the checkpoint already
        # covers all entries.
        return journal.size >= journal.size_max and self.index < journal.last_index

    def tick(self) -> None:
        """Write buffered batches, compact the journal, and start a checkpoint if one is due.

        Call it on every timer tick.
        """
        # On a full disk, a later tick retries.
        # Until then no checkpoint succeeds, so the journal keeps the buffered batches.
        with contextlib.suppress(StorageFull):
            self._state_machine.write_buffers.tick(may_buffer=self._space.can_write_later)
        self.compact()
        self.write_if_due()

    def roll_if_due(self) -> None:
        """As leader, roll the journals of all members if that is due.

        Call it on timer ticks, while this node may propose.
        """
        raft = self._raft
        now = self._interfaces.clock.monotonic()
        if raft.has_rolled or not raft.is_ready_leader:
            return
        is_old = now - self._rolled_at >= self._interval_s / 2
        if (is_old and not self._space.is_full) or self._holds_allowance():
            self._rolled_at = now
            raft.propose_roll()

    def _holds_allowance(self) -> bool:
        """Tell whether the last journal file of a full cluster is worth a roll."""
        space = self._space
        if not space.refuses_writes or not space.allowance_size:
            return False
        file_size = self._journal.size_from(self._journal.last_index)
        return 4 * file_size >= space.allowance_size and space.pays_for(len(NO_OP))

    def write_if_due(self) -> None:
        """Start a checkpoint if one is due."""
        if self.is_running:
            return
        elapsed = self._interfaces.clock.monotonic() - self._begun_at
        if self._raft.last_applied <= self.index:
            # A node with a full disk accepts no writes, so there may be no next checkpoint to
            # delete the obsolete files.
            if self._held is not None and elapsed >= RELIEF_INTERVAL_S:
                self._begun_at = self._interfaces.clock.monotonic()
                self._start(self._unlink_obsolete(self._held))
            return
        due = (
            self._is_first
            or elapsed >= self._interval_s
            or self._journal.size - self._journal_size_at_checkpoint >= self._journal_size
            or self._is_journal_near_limit()
            # The journal keeps the last two entries of a checkpoint, and they can fill it.
            or self.is_awaited
            or (self._state_machine.has_access_control and not self._has_access_control)
            or self.index < self._requested_index <= self._raft.last_applied
            or (elapsed >= RELIEF_INTERVAL_S and self._keeps_moved_logs())
            or (elapsed >= RELIEF_INTERVAL_S and self._lacks_resources())
            or (elapsed >= ALLOWANCE_INTERVAL_S and self._uses_allowance_fast())
        )
        if due and self._is_possible():
            self._begin()

    def _is_journal_near_limit(self) -> bool:
        """Tell whether the entries after the checkpoint bring the journal near its size limit."""
        journal = self._journal
        if journal.size < self._journal_behind_max:
            return False
        first = min(max(self.index, journal.first_index), journal.last_index)
        return journal.size_from(first) >= self._journal_behind_max

    def _keeps_moved_logs(self) -> bool:
        """Tell whether a checkpoint would free the space that a move has given up."""
        return self.index < self._state_machine.topic_table.released_at

    def _lacks_resources(self) -> bool:
        """Tell whether the node is short of disk space or file descriptors.

        A checkpoint frees both by deleting obsolete files.
        """
        return self._space.is_full or self._state_machine.is_short_of_files

    def _uses_allowance_fast(self) -> bool:
        """Tell whether a full node must not wait the usual time to get its allowance back."""
        space = self._space
        # After a failed checkpoint, the journal must grow again before the next attempt.
        grown = min(space.growth, self._journal.size - self._journal_size_at_checkpoint)
        return space.is_full and 4 * grown > space.allowance_size > 0

    def _is_possible(self) -> bool:
        # The journal must not end before the checkpoint, or recovery could not tell whether the
        # journal has lost its tail.
        applied = self._raft.last_applied
        return applied >= 2 and self._journal.acknowledgeable_index >= applied > self.index

    def _begin(self) -> None:
        applied = self._raft.last_applied
        self._is_first = False
        self._has_access_control = self._state_machine.has_access_control
        image = self._state_machine.capture(
            previous=self._journal.entry(applied - 1),
            last=self._journal.entry(applied),
            configuration=self._raft.configurations.at(applied),
            durable_sequence=self._journal.durable_sequence,
        )
        self._start(self._write(image, self._space.growth))

    def _start(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.start(work).add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self.finished_count += 1
        self._count_step()
        if task.cancelled():
            # Unless the replica has stopped, the worker may still be replacing the checkpoint.
            self._interfaces.failed(asyncio.CancelledError())

    def _count_step(self) -> None:
        self.step_count += 1

    def _run_step(self, action: Callable[[], None]) -> None:
        """Run a step of a checkpoint.  Blocks."""
        action()
        self._count_step()

    async def _sync_logs(self, syncs: Sequence[Callable[[], None]]) -> None:
        """Run the syncs, those of about the same size together."""
        count_max = 1 if self._lacks_resources() else SYNC_THREAD_COUNT_MAX
        if self.is_stopping and not self._space.is_full:
            count_max = TOGETHER_COUNT_MAX
        steps: dict[int, list[Callable[[], None]]] = {}
        for sync in syncs:
            thread_count = min(count_max, _thread_count_for(sync))
            steps.setdefault(thread_count, []).append(partial(self._run_step, sync))
        for thread_count, actions in steps.items():
            await self._interfaces.worker.submit_all(actions, thread_count)

    async def _unlink_obsolete(self, image: CheckpointImage) -> None:
        """Unlink the files that the durable checkpoint `image` has made obsolete.

        Files that readers still hold stay.
        """
        unlink = self._state_machine.checkpointed(image)
        is_held = self._state_machine.are_files_held
        self._held = replace(image, producer_rows=(), syncs=()) if is_held else None
        await self._interfaces.worker.submit(unlink, self._count_step)

    async def _write(self, image: CheckpointImage, growth: int) -> None:
        interfaces = self._interfaces
        self._begun_at = interfaces.clock.monotonic()
        try:
            for first in range(0, len(image.syncs), SYNCS_PER_STEP):
                # Logs may have grown since the capture.  Syncing the extra records is harmless.
                begun = [begin() for begin in image.syncs[first : first + SYNCS_PER_STEP]]
                await self._sync_logs(begun)
            if self._journal.durable_index < image.raft_index:
                # The entries are written but not synced.
                # All entries that a checkpoint covers must survive any crash.
                await interfaces.flush_journal()
                image = replace(image, durable_sequence=self._journal.durable_sequence)
            size = await interfaces.worker.submit(self._write_and_refill, image)
        except (StorageFull, DescriptorsExhausted) as error:
            # The previous checkpoint is intact, so the node can continue.
            # The journal grows meanwhile.
            logger.warning(
                "cannot write a checkpoint, retrying later: free disk space, or raise the limit "
                "of open files problem=%s",
                error,
            )
            self._journal_size_at_checkpoint = self._journal.size
            return
        if self._is_closed:
            return
        self.index = image.raft_index
        self._space.checkpointed(size, growth)
        self._raft.configurations.forget_before(self.index)
        self.compact()
        self._journal_size_at_checkpoint = self._journal.size
        logger.info(
            "checkpoint written raft_index=%d journal_size=%d", self.index, self._journal.size
        )
        with contextlib.suppress(DescriptorsExhausted):
            # The next startup deletes any leftover files.
            await self._unlink_obsolete(image)

    def _write_and_refill(self, image: CheckpointImage) -> int:
        """Replace the checkpoint, and return its size.  Blocks."""
        size = write_checkpoint(self._interfaces.disk, self._interfaces.path, image)
        # On a full disk the reserve has paid for the new file, and needs the space of the old one.
        self._space.refill()
        return size

    def compact(self) -> None:
        """Drop the journal entries that no voter needs.

        Also drop the entries that other members need, if those entries are too many or too old.

        Call it regularly, not only after a checkpoint: a voter for which the entries were kept may
        have caught up.
        """
        # A single voter needs nothing older than its checkpoint.
        # Other members still need the entries that they lack.
        kept = self._raft.retain_from if self._raft.replicas.others else self.index
        if self._journal.size > self._journal_kept_size:
            # A member that lags further must fetch a snapshot: an absent member must not block the
            # others.
            kept = max(kept, self._journal.index_within(self._journal_kept_size))
        if self._space.is_allowance_low:
            # Otherwise the commits that a lagging member lacks would use up the allowance.
            kept = max(kept, self._journal.index_within(self._space.allowance_size // 2))
        if kept < self.index - 1:
            kept = max(kept, self._first_unexpired(kept))
        first_kept = min(self.index - 1, kept)
        if first_kept <= max(self._journal.first_index, OPENING_INDEX):
            return
        remove_files = self._journal.compact(first_kept)
        if remove_files is not None:
            removed = self._interfaces.worker.submit(self._remove_and_refill, remove_files)
            removed.add_done_callback(self._removed)

    def _removed(self, done: asyncio.Future[None]) -> None:
        error = None if done.cancelled() else done.exception()
        # If file descriptors ran out, the journal's files stay, which is harmless.
        if error is not None and not isinstance(error, DescriptorsExhausted):
            self._interfaces.failed(error)

    def _remove_and_refill(self, remove_files: Callable[[], None]) -> None:
        remove_files()
        self._space.refill()

    def _first_unexpired(self, start: int) -> int:
        """Return the first entry that has not expired, from `start` up to the checkpoint.

        The search runs at most twice in a checkpoint interval.  Other calls get its last result.
        """
        clock = self._interfaces.clock
        if clock.monotonic() - self._expiry_checked_at < self._interval_s / 2:
            return self._unexpired_from
        self._expiry_checked_at = clock.monotonic()
        cutoff_ms = clock.cutoff_ms(KEPT_AGE_MS_MAX)
        indexes = range(max(start, self._journal.first_index), self.index)
        # Usually nothing has expired, and one read shows that.
        if cutoff_ms is not None and indexes and not self._is_unexpired(indexes[0], cutoff_ms):
            is_unexpired = partial(self._is_unexpired, cutoff_ms=cutoff_ms)
            self._unexpired_from = indexes[0] + bisect_left(indexes, True, key=is_unexpired)
        return self._unexpired_from

    def _is_unexpired(self, raft_index: int, cutoff_ms: int) -> bool:
        """Tell whether an entry is recent enough to keep for an absent member.

        A no-op has no time, and takes the time of the next entry that has one.  A damaged entry
        counts as expired, because no member can use it.
        """
        try:
            for each in range(raft_index, self.index + 1):
                if (time_ms := entry_time_ms(self._journal.entry(each).payload)) is not None:
                    return time_ms >= cutoff_ms
        except CorruptJournal:
            return False
        except DescriptorsExhausted:
            return True
        return True

    def request(self, raft_index: int) -> None:
        """Request a checkpoint at or after `raft_index`, as soon as possible."""
        self._requested_index = max(self._requested_index, raft_index)

    async def write_last(self, *, another: bool = True) -> None:
        """Wait for the checkpoint in progress.

        Args:
            another: Also write one more checkpoint, if entries were applied since the last.
        """
        await self._tasks.wait()
        if another and self._is_possible() and not self._is_closed:
            self._begin()
        elif another and self._held is not None and not self._is_closed:
            # Otherwise the files that a peer was copying would stay until the next start.
            self._start(self._unlink_obsolete(self._held))
        await self._tasks.wait()

    def close(self) -> None:
        """Cancel the checkpoint in progress."""
        self._is_closed = True
        self._tasks.cancel()


def _thread_count_for(sync: Callable[[], None]) -> int:
    """Return how many syncs of this size may run at the same time.

    The journal's sync may wait behind their bytes.  So together they send no more to the disk than
    one large log does in one step.
    """
    size = sync.size if isinstance(sync, LogSync) else 0
    return max(1, WRITE_BACK_SIZE // max(1, size))


# --- Recovery -------------------------------------------------------------------------------------
#
# Recovery opens the checkpoint, the journal and the topic logs of a data directory, in that order.
#
# The checkpoint records the state that was applied and durable, and recovery cuts every topic log
# back to that state.  The journal must hold the checkpoint's last entry and all later entries.  The
# node applies the later entries again when a leader confirms that they are committed.
#
# If journal and checkpoint do not match, the node may have lost entries that it acknowledged.  It
# then refuses to start as this member, and keeps its files.  Recovery does not need sealed
# segments: other nodes also have the committed records, and the node fetches them from those nodes.


@dataclass(frozen=True, slots=True)
class Recovered:
    """The recovered state from which a replica starts."""

    journal: Journal
    state_machine: StateMachine
    image: CheckpointImage | None
    # Findings and repairs of the recovery, for the node's log output.
    notes: tuple[str, ...]


def recover(
    disk: Disk,
    *,
    journal_path: str,
    checkpoint_path: str,
    topics_path: str,
    journal_file_size_max: int = FILE_SIZE_MAX,
    journal_size_max: int = UNLIMITED_SIZE,
    durability: Durability = Durability.FSYNC,
    is_checkpoint_transferred: bool = False,
    synced_sequence: int = 0,
    report: Callable[[str], None] = lambda _message: None,
) -> Recovered:
    """Open the checkpoint, journal and topic logs of one replica.  Blocks.

    A missing or truncated sealed segment does not keep the node from starting.  The log sets the
    segment aside, and the notes report it.

    Args:
        journal_file_size_max: The size of a journal file, in bytes.  Compaction removes whole
            files, so this should be a small part of `journal_size_max`.
        journal_size_max: To stay below this size, the journal drops even entries that an absent
            voter still needs.
        is_checkpoint_transferred: Whether the checkpoint was copied from another node after the
            journal was written.  A journal that does not match such a checkpoint is reset to start
            at the checkpoint, with the same term and vote.
        synced_sequence: The journal must reach this sequence, as well as the checkpoint's.
        report: Called on the calling thread with the current phase and its progress.

    Raises CorruptJournal, CorruptCheckpoint, DiskFailed, StorageFull.  A failed attempt loses no
    data.
    """
    if disk.exists(checkpoint_path):
        # After a kill, the rename of the new checkpoint may not be durable yet.
        # The code below deletes files that the old checkpoint needs.
        disk.sync_directory(checkpoint_path.rpartition("/")[0] or ".")
    image = read_checkpoint(disk, checkpoint_path)
    report("reading the journal")
    journal = Journal.open(
        disk,
        journal_path,
        known_durable_sequence=max(synced_sequence, image.durable_sequence if image else 0),
        file_size_max=journal_file_size_max,
        size_max=journal_size_max,
        durability=durability,
        fills_ahead=durability is Durability.FSYNC,
    )
    if image is not None and is_checkpoint_transferred:
        begin_anew_unless_fit(journal, image)
    if image is not None:
        _require_fit(journal, image, journal_path)
    try:
        state_machine = StateMachine.open(
            disk,
            topics_path,
            image,
            journal_first_index=journal.first_index,
            report_progress=report,
        )
    except CorruptBatch as error:
        # The damage is in an active segment, which the node needs: the journal continues exactly
        # where the checkpoint ends.
        problem = f"corrupt at byte {error.position} ({error.problem}), in the active segment"
        raise CorruptCheckpoint(path=error.path, problem=problem) from error
    notes = list(journal.recovery)
    for log in state_machine.logs().values():
        notes += log.recovery
    return Recovered(journal, state_machine, image, tuple(notes))


def _require_fit(journal: Journal, image: CheckpointImage, journal_path: str) -> None:
    problem = journal_mismatch(
        journal.first_index, journal.last_index, image, partial(_is_held, journal)
    )
    if problem:
        raise CorruptJournal(path=journal_path, position=0, problem=problem)


def begin_anew_unless_fit(journal: Journal, image: CheckpointImage) -> None:
    """Replace the journal's entries with the checkpoint's two, unless the journal holds those two.

    Blocks.  The change is durable on return.

    All dropped entries are obsolete: the checkpoint covers the entries up to its index, and the
    later entries follow an entry that conflicts with a committed entry.  The term and the vote
    stay, because a node must never forget them.
    """
    is_held = partial(_is_held, journal)
    if not journal_mismatch(journal.first_index, journal.last_index, image, is_held) or is_held(
        image.last
    ):
        # This node may have acknowledged the entries after a matching entry, so it must never drop
        # them.
        return
    if journal.first_index > image.raft_index:
        # The journal has gone on since the install, so the checkpoint is from an older copy of the
        # data directory.
        return
    if len(journal):
        journal.truncate_from(journal.first_index)
    if image.term > journal.term:
        # This node cannot have voted in a term that it has not seen.
        journal.set_term_vote(image.term, None)
    journal.append(*image.previous)
    if image.last.payload == NO_OP:
        # It may be the first entry of a roll.
        journal.roll()
    journal.append(*image.last)
    ticket = journal.begin_sync()
    assert ticket is not None, "two entries wait for it"
    ticket.run()
    journal.finish_sync(ticket)
    remove_files = journal.compact(image.previous.raft_index)
    if remove_files is not None:
        remove_files()


def _is_held(journal: Journal, entry: JournalEntry) -> bool:
    # Comparing terms is enough: the entry's checksum was verified when the journal was read.
    return journal.term_at(entry.raft_index) == entry.term


def journal_mismatch(
    first_index: int,
    last_index: int,
    image: CheckpointImage,
    is_held: Callable[[JournalEntry], bool],
) -> str:
    """Return why a node cannot start from this journal and checkpoint; "" if it can.

    Args:
        first_index, last_index: The range of the journal; both are 0 if it is empty.
        is_held: Tells whether the journal holds an entry of the checkpoint.  It is called only for
            indexes within the range.
    """
    if last_index < image.raft_index:
        return f"it ends before the checkpoint at entry {image.raft_index}"
    if first_index > image.previous.raft_index:
        return f"it begins at entry {first_index}, after the checkpoint at {image.raft_index}"
    for entry in (image.previous, image.last):
        if entry.raft_index and not is_held(entry):
            return f"its entry {entry.raft_index} does not match the checkpoint"
    return ""
