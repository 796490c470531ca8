"""Raft's journal: entries, term and vote as one stream of operations, never overwritten.

    append, truncate_from, set_term_vote    loop: update the state in memory, queue an operation
    begin_sync -> ticket                    loop: takes all queued operations
    ticket.run()                            worker: one write and one sync for each file it touches;
                                            or ticket.write() on the loop, and a sync by the kernel
    finish_sync(ticket)                     loop: the ticket's operations become acknowledgeable

Operations are numbered by `sequence`.  An operation is *acknowledgeable* once the node may send a
vote or an acknowledgement that depends on it.  A sender notes the current `sequence`, and waits
until `acknowledgeable_sequence` reaches it.  Truncation is an operation too, so one sync covers all
changes in order.  After a power cut the journal holds a prefix of its operations, at least up to
`durable_sequence` (recovery.py).

With durability FSYNC, acknowledgeable means durable.  With durability OS it means written to the
page cache, which survives a kill of the process.  A ticket then syncs only if it changes the term
or vote, or begins a new file; that sync also covers all earlier operations.
A background flush syncs the other writes:

    begin_flush -> flush                    loop: takes written operations; the caller syncs them
    finish_flush(flush)                     loop: these operations are durable

Only one sync may run at a time, because the kernel reports a failed write only once, to one of the
syncs.

Files: a new file begins when the last has `file_size_max` bytes, after `roll`, and with the first
operation after `open`, so that a torn tail stays untouched.
Before the journal writes to a new file, it syncs the old file and the directory.
Each file begins with the term and vote, so that `compact` can delete older files.

Filling ahead: the sync of a file that has grown also commits the file system's own journal, which
takes two more disk writes.  So a small write that grows the file adds zeros, and the next writes
replace these zeros.  Operations themselves are never overwritten.

If `ticket.run()` (or `write`) raises StorageFull or DescriptorsExhausted, nothing is lost.
Run it again later, and it resumes where it stopped.
If it raises DiskFailed, stop the process, because the contents of the disk are unknown.
Until the ticket succeeds, its operations are not acknowledgeable, and no other ticket can begin.

Memory: 24 bytes per entry, plus the newest payloads: all that are not acknowledgeable yet, and
others up to `cache_size_max`.
The journal reads older payloads from their files, which blocks the loop.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Self

from distlog.base.disk import BLOCK_SIZE, Disk, DiskFile, rewrite
from distlog.errors import CorruptJournal, StorageFull
from distlog.storage.journal.durability import Durability
from distlog.storage.journal.format import (
    HEADER,
    PAYLOAD_SIZE_MAX,
    Operation,
    OperationKind,
    decode_operation,
    decode_vote,
    encode_header,
    encode_vote,
    file_path,
    operation_size,
    padding,
)
from distlog.storage.journal.recovery import JournalFile, OperationReader, read_operations

__all__ = ["Flush", "Journal", "JournalEntry", "SyncTicket", "read_operations"]

FILE_SIZE_MAX = 64 << 20
CACHE_SIZE_MAX = 32 << 20
# The `size_max` of a journal whose owner never refuses writes, such as an offline command.
UNLIMITED_SIZE = 1 << 63
# Positions in a file are kept in 32 bits; the last operation may begin just before the limit.
FILE_SIZE_LIMIT = 1 << 30
# The default for `Journal.entries`: in effect no limit.
ENTRIES_SIZE_MAX = 1 << 62
# Writes up to this size run on the loop instead of the worker.
# They reach the page cache in microseconds.
LOOP_WRITE_MAX = 128 << 10


@dataclass(frozen=True, slots=True)
class SyncTicket:
    """A sync in progress.

    Call `run` in a worker; when it returns, every operation up to `sequence` is durable.

    A small ticket also has `write`, which the loop may call instead.
    The operations are then durable once the caller has synced the file that `write` returns.
    If `syncs` is False, both functions only write, and the ticket needs no sync.
    """

    run: Callable[[], None]
    write: Callable[[], DiskFile] | None
    sequence: int
    syncs: bool
    # Bytes.
    size: int


class Flush(NamedTuple):
    """A sync of operations that are already written.

    Once `file` is synced, every operation up to `sequence` is durable.
    """

    file: DiskFile
    sequence: int


class Journal:
    """The journal of one Raft group.

    Use it from one thread.
    Only `SyncTicket.run` and the function that `compact` returns run in workers.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        file_size_max: int,
        cache_size_max: int,
        durability: Durability,
        fills_ahead: bool,
        size_max: int,
    ) -> None:
        assert 0 < file_size_max <= FILE_SIZE_LIMIT
        self._disk = disk
        self._directory = directory
        self.durability = durability
        self._file_size_max = file_size_max
        self._cache_size_max = cache_size_max
        # The current term and vote.
        # They are durable once acknowledgeable_sequence >= vote_sequence.
        self.term = 0
        self.vote: str | None = None
        # The operation that last changed term or vote.
        self.vote_sequence = 0
        # The raft indexes of the first and the last entry; 0 if there is none.
        self.first_index = 0
        self.last_index = 0
        # The last operation queued, and the last that a finished sync covers.
        self.sequence = 0
        self.durable_sequence = 0
        # The last entry that is synced and has not been truncated since; 0 if there is none.
        self.durable_index = 0
        # The last acknowledgeable operation, and the last acknowledgeable entry that has not been
        # truncated since.
        # Invariant: every term and vote up to acknowledgeable_sequence is durable.
        self.acknowledgeable_sequence = 0
        self.acknowledgeable_index = 0
        # The last operation before a call of `require_sync`.
        self._required_sequence = 0
        # The size of the retained files, including queued operations and zeros.
        self.size = 0
        # The size at which the owner refuses writes.  Zeros keep away from it.
        self.size_max = size_max
        # Bytes that are written but not yet synced.
        self.unsynced_size = 0
        # Notes from recovery for the operator, as sentences.
        self.recovery: list[str] = []
        # The value that acknowledgeable_index gets when the current ticket finishes.
        self._syncing_index = 0
        # The value that durable_index gets when the current flush finishes.
        self._flushing_index = 0
        # The bytes of the current ticket.
        self._syncing_size = 0
        # The last file that the current ticket writes to.
        self._syncing_file = JournalFile(0, 0)
        # The unsynced bytes that the current flush covers.
        self._flushing_size = 0
        self._under_way: SyncTicket | None = None
        self._flush: Flush | None = None
        self._table = EntryTable()
        # Oldest first.  Invariant: each file is durable before anything is written to the next.
        self._files: deque[JournalFile] = deque()
        # The file that operations are queued for; None until the first one after `open` or `roll`.
        self._tail: JournalFile | None = None
        # The position of the next operation in that file.  Only zeros follow it.
        self._position = 0
        # Operations that no ticket has taken yet.
        self.queue: list[PendingWrite] = []
        self._writer = JournalWriter(disk, directory, file_size_max if fills_ahead else 0)
        # Reads the entries that are not in memory.
        self._reader = EntryReader(disk, directory)
        # Files that no entry needs, oldest first.
        self._removable: deque[str] = deque()

    # --- Open -----------------------------------------------------------------------------------

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        *,
        known_durable_sequence: int = 0,
        file_size_max: int = FILE_SIZE_MAX,
        cache_size_max: int = CACHE_SIZE_MAX,
        durability: Durability = Durability.FSYNC,
        fills_ahead: bool = False,
        size_max: int = UNLIMITED_SIZE,
    ) -> Self:
        """Read the journal in `directory`, and create the directory if it is missing.  Blocks.

        `known_durable_sequence` is a sequence that a checkpoint or a mark recorded as durable.
        Entries below the index of the last `compact` may reappear.
        Set `fills_ahead` if callers will wait for many small syncs.

        Raises CorruptJournal, and changes no file, if a durable operation is missing.
        The node may have acknowledged that operation, so it must not continue as the same member.
        """
        disk.make_directory(directory)
        journal = cls(
            disk, directory, file_size_max, cache_size_max, durability, fills_ahead, size_max
        )
        reader = OperationReader(disk, directory, known_durable_sequence)
        for operation in reader:
            try:
                journal._replay(operation)
            except ValueError as error:
                path = file_path(directory, operation.file_sequence)
                raise CorruptJournal(path, operation.position, str(error)) from error
        journal._adopt(reader)
        return journal

    def _replay(self, operation: Operation) -> None:
        """Replay a recovered operation.  Raises ValueError if it is invalid."""
        if operation.kind == OperationKind.ENTRY:
            self._replay_entry(operation)
        elif operation.kind == OperationKind.TRUNCATE_FROM:
            self._table.truncate(operation.raft_index)
            self._ends_moved()
        else:
            self.vote = decode_vote(operation.payload)
            self.term = operation.term
            self.vote_sequence = operation.sequence

    def _replay_entry(self, operation: Operation) -> None:
        entry = JournalEntry(operation.payload, operation.raft_index, operation.term)
        if len(self._table) and entry.raft_index != self._table.end:
            raise ValueError(f"entry {entry.raft_index} follows entry {self._table.end - 1}")
        size = HEADER.size + len(entry.payload)
        self._table.append(entry, EntryLocation(operation.file_sequence, operation.position, size))
        self.first_index = self.first_index or entry.raft_index
        self.last_index = entry.raft_index
        self._table.evict(self._cache_size_max, self._table.end)

    def _adopt(self, reader: OperationReader) -> None:
        """Make the recovered operations durable, and continue after them."""
        if reader.files:
            last = file_path(self._directory, reader.files[-1].first_sequence)
            if reader.last_file_is_void:
                # The next file will have the same name.
                self._disk.remove(last)
                reader.notes.append(f"{last} holds no whole operation: removed")
                reader.files.pop()
            else:
                # A killed process can leave unsynced operations in the page cache, which a power
                # cut would lose.
                # If its sync had failed, those pages reach the disk only if they are written again.
                file = self._disk.open(last)
                rewrite(file, *reader.doubtful_bytes)
                file.sync()
                file.close()
            self._disk.sync_directory(self._directory)
        self._files.extend(reader.files)
        self.size = sum(file.size for file in reader.files)
        self.recovery = reader.notes
        self.sequence = reader.sequence
        self.durable_sequence = reader.sequence
        self.acknowledgeable_sequence = reader.sequence
        self.durable_index = self.last_index
        self.acknowledgeable_index = self.last_index
        self._writer.crc32c = reader.crc32c or 0

    # --- Entries --------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._table)

    def _ends_moved(self) -> None:
        table = self._table
        if len(table):
            self.first_index = table.first
            self.last_index = table.end - 1
        else:
            self.first_index = 0
            self.last_index = 0

    def term_at(self, raft_index: int) -> int | None:
        """Return the term of an entry; None if the journal does not hold it."""
        if self.first_index <= raft_index <= self.last_index and raft_index:
            return self._table.chunks[raft_index >> CHUNK_BITS].terms[raft_index & CHUNK_MASK]
        return None

    def entry(self, raft_index: int) -> JournalEntry:
        """Return an entry that the journal holds.

        Reads the entry from its file if it is not in memory.
        Raises CorruptJournal if the stored entry is damaged, and DiskFailed if the read fails.
        """
        assert self.first_index <= raft_index <= self.last_index
        entry = self._table.chunks[raft_index >> CHUNK_BITS].entries[raft_index & CHUNK_MASK]
        if entry is None:
            location = self._table.location(raft_index)
            term = self._table.term(raft_index)
            entry = self._reader.read(raft_index, term, location)
        return entry

    def entries(
        self, start: int, stop: int, size_max: int = ENTRIES_SIZE_MAX
    ) -> list[JournalEntry]:
        """Return the entries [start, stop) up to `size_max` bytes in total, but at least the first.

        The journal must hold these entries.  Raises the errors of `entry`.
        """
        found: list[JournalEntry] = []
        size = 0
        for raft_index in range(start, stop):
            entry = self.entry(raft_index)
            size += len(entry.payload)
            if size > size_max and found:
                break
            found.append(entry)
        return found

    # --- Changes --------------------------------------------------------------------------------

    def append(self, payload: bytes, raft_index: int, term: int) -> None:
        """Append an entry after the last one.  An empty journal accepts any index from 1."""
        assert len(payload) <= PAYLOAD_SIZE_MAX
        assert raft_index == self._table.end or (raft_index > 0 and not len(self._table))
        location = self._enqueue(Queued(OperationKind.ENTRY, raft_index, term, payload))
        self._table.append(JournalEntry(payload, raft_index, term), location)
        self.first_index = self.first_index or raft_index
        self.last_index = raft_index

    def require_sync(self) -> None:
        """Make the operations so far acknowledgeable only after a sync, at any durability."""
        self._required_sequence = self.sequence

    def roll(self) -> None:
        """Begin a new file with the next operation, so that `compact` can delete the last file."""
        self._tail = None

    def create_first_file(self) -> None:
        """Write the first operation of a new journal.

        A new journal then differs from a journal whose files are lost.  Blocks; durable on return.
        """
        assert not self.sequence
        self._begin_file()
        ticket = self.begin_sync()
        assert ticket is not None
        ticket.run()
        self.finish_sync(ticket)

    def truncate_from(self, raft_index: int) -> None:
        """Remove the entries from `raft_index`, which the journal holds, to the last."""
        assert self.first_index <= raft_index <= self.last_index
        # Recovery may bring back compacted entries before `first_index`.
        # Truncating all entries must remove those too.
        removes_all = raft_index == self.first_index
        self._enqueue(Queued(OperationKind.TRUNCATE_FROM, 0 if removes_all else raft_index, 0, b""))
        self._table.truncate(raft_index)
        self._ends_moved()
        # Entries with these indexes may be appended again before the current sync ends.  That sync
        # does not cover the new entries.
        last_index = self.last_index
        self.durable_index = min(self.durable_index, last_index)
        self.acknowledgeable_index = min(self.acknowledgeable_index, last_index)
        self._syncing_index = min(self._syncing_index, last_index)
        self._flushing_index = min(self._flushing_index, last_index)

    def set_term_vote(self, term: int, vote: str | None) -> None:
        """Remember the current term, which never falls, and whom this node voted for in it."""
        assert term >= self.term
        if (term, vote) == (self.term, self.vote):
            return
        self._enqueue(Queued(OperationKind.TERM_VOTE, 0, term, encode_vote(vote)))
        self.term = term
        self.vote = vote
        self.vote_sequence = self.sequence

    def _enqueue(self, operation: Queued) -> EntryLocation:
        """Queue an operation under the next sequence, and return its location in the file."""
        tail = self._tail
        if tail is None or self._position >= self._file_size_max:
            tail = self._begin_file()
        elif not self.queue:
            self.queue.append(PendingWrite(tail, self._position, self.sequence + 1, []))
        self.sequence += 1
        self.queue[-1].operations.append(operation)
        location = EntryLocation(
            tail.first_sequence, self._position, HEADER.size + len(operation.payload)
        )
        self._position += operation_size(len(operation.payload))
        self._grow(tail, self._position)
        return location

    def _grow(self, file: JournalFile, size: int) -> None:
        """Count a file with at least `size` bytes."""
        if size > file.size:
            self.size += size - file.size
            file.size = size

    def _begin_file(self) -> JournalFile:
        """Begin a new file with the current term and vote."""
        self.sequence += 1
        self._tail = JournalFile(self.sequence, 0)
        self._files.append(self._tail)
        vote = Queued(OperationKind.TERM_VOTE, 0, self.term, encode_vote(self.vote))
        self.queue.append(PendingWrite(self._tail, 0, self.sequence, [vote]))
        self._position = operation_size(len(vote.payload))
        self._grow(self._tail, self._position)
        return self._tail

    # --- Sync -----------------------------------------------------------------------------------

    @property
    def must_sync(self) -> bool:
        """Tell whether the queued operations need a sync, and not just a write."""
        return (
            self.durability is Durability.FSYNC
            or max(self.vote_sequence, self._required_sequence) > self.durable_sequence
            or any(batch.position == 0 for batch in self.queue)
        )

    def begin_sync(self) -> SyncTicket | None:
        """Return a ticket for the queued operations, or None if there are none.

        No other ticket may be in progress, and no flush either if `must_sync` is true.

        Run the ticket in the worker, and when that has returned call `finish_sync`.
        """
        assert self._under_way is None, "a sync is under way, or failed: then the process must stop"
        if not self.queue:
            return None
        syncs = self.must_sync
        assert self._flush is None or not syncs, "two syncs at a time"
        batches = self.queue
        self.queue = []
        writes = [self._writer.encode(batch, self.durable_sequence) for batch in batches]
        size = sum(write.size for write in writes)
        room_size = max(0, self.size_max - self.size)
        self._writer.zeros_size_max = min(FILL_SIZE_MAX, room_size // 2)
        is_small = len(writes) == 1 and writes[0].position > 0 and size <= LOOP_WRITE_MAX
        self._under_way = SyncTicket(
            run=partial(self._writer.write, deque(writes), syncs, self.unsynced_size > 0),
            write=partial(self._writer.write_small, writes[0]) if is_small else None,
            sequence=self.sequence,
            syncs=syncs,
            size=size,
        )
        self._syncing_index = self.last_index
        self._syncing_size = size
        self._syncing_file = batches[-1].file
        return self._under_way

    def finish_sync(self, ticket: SyncTicket) -> None:
        """Mark a ticket's operations as acknowledgeable, and as durable if it synced.

        Call only after its I/O has completed.
        """
        assert ticket is self._under_way
        self._under_way = None
        self._grow(self._syncing_file, self._writer.filled_size)
        self.acknowledgeable_sequence = ticket.sequence
        self.acknowledgeable_index = self._syncing_index
        if ticket.syncs:
            self.durable_sequence = ticket.sequence
            self.durable_index = self._syncing_index
            self.unsynced_size = 0
        else:
            self.unsynced_size += self._syncing_size
        self._table.evict(self._cache_size_max, self.acknowledgeable_index + 1)

    def begin_flush(self) -> Flush | None:
        """Return a flush for the written but unsynced operations, or None if there are none.

        No other sync may be in progress.

        Sync the flush's file, and then call `finish_flush`.
        """
        assert self._flush is None, "a sync is under way, or failed: then the process must stop"
        if not self.unsynced_size:
            return None
        self._flush = Flush(self._writer.file, self.acknowledgeable_sequence)
        self._flushing_index = self.acknowledgeable_index
        self._flushing_size = self.unsynced_size
        return self._flush

    def finish_flush(self, flush: Flush) -> None:
        """Mark the operations written before the flush began as durable.

        Call only after the sync of its file has returned.
        """
        assert flush is self._flush
        self._flush = None
        self.durable_sequence = flush.sequence
        self.durable_index = self._flushing_index
        self.unsynced_size -= self._flushing_size

    # --- Compaction and close -------------------------------------------------------------------

    def size_from(self, raft_index: int) -> int:
        """Return the total size of the file that holds entry `raft_index` and all later files.

        The entry must exist.
        """
        first_sequence = self._table.location(raft_index).file_sequence
        return sum(file.size for file in self._files if file.first_sequence >= first_sequence)

    def index_within(self, size_max: int) -> int:
        """Return the index of the first entry in the newest files that fit in `size_max` bytes.

        The last file always counts, even if it is larger.  If these files hold no entry, return the
        last index.  The journal must not be empty.
        """
        size = 0
        first_sequence = self._files[-1].first_sequence
        for file in reversed(self._files):
            size += file.size
            if size > size_max:
                break
            first_sequence = file.first_sequence
        entries = range(self._table.first, self._table.end)
        number = bisect_left(
            entries, first_sequence, key=lambda index: self._table.location(index).file_sequence
        )
        return entries[min(number, len(entries) - 1)]

    def compact(self, raft_index: int) -> Callable[[], None] | None:
        """Drop the entries before `raft_index`.

        The journal must hold that entry, and a durable checkpoint must cover it.

        Returns a blocking function that deletes the obsolete files, or None if there are none.
        Call all such functions in one worker, because deletions must happen in order.  Tickets may
        run meanwhile.  If the function fails or is never called, the files stay and do no harm.
        """
        # Until the entry is durable, recovery may need any file, because a crash could undo an
        # earlier truncation.
        # Once the entry is durable, so are the term and vote at the start of its file.
        may_remove = raft_index <= self.durable_index
        oldest_needed = self._table.location(raft_index).file_sequence if may_remove else 0
        self._table.drop_before(raft_index)
        self._ends_moved()
        files = self._files
        while files[0].first_sequence < oldest_needed:
            oldest = files.popleft()
            first_sequence = oldest.first_sequence
            self.size -= oldest.size
            self._reader.forget(first_sequence)
            self._removable.append(file_path(self._directory, first_sequence))
        return self._remove_files if self._removable else None

    def _remove_files(self) -> None:
        # Each removal is durable before the next begins, so that a crash leaves no gap between
        # files.
        while self._removable:
            path = self._removable[0]
            if self._disk.exists(path):
                self._disk.remove(path)
            self._disk.sync_directory(self._directory)
            self._removable.popleft()

    def close(self) -> None:
        """Close the files.

        No sync may be in progress.
        Queued operations are lost, which is safe: none of them was acknowledgeable.
        """
        self._reader.close()
        self._writer.close()


# --- Writing --------------------------------------------------------------------------------------
#
# The loop encodes the queued operations, and a worker writes and syncs them.
#
# encode         on the loop, in the order of the operations
# write          in the worker
# write_small    on the loop, instead of `write`, for small writes


# Payloads up to this size are joined with their header, because the copy is cheaper than a separate
# buffer.
JOINED_SIZE_MAX = 4096
# Only writes up to this size fill ahead, because the disk writes filled space twice.
FILLING_WRITE_MAX = 16 << 10
# The most zeros that one write adds, beside the rest of their last block.
FILL_SIZE_MAX = 256 << 10


class Queued(NamedTuple):
    """An operation that is numbered but not yet encoded."""

    kind: OperationKind
    raft_index: int
    term: int
    payload: bytes


@dataclass(slots=True)
class PendingWrite:
    """Queued operations that go into one file, in one write."""

    file: JournalFile
    position: int
    first_sequence: int
    operations: list[Queued]


class Write(NamedTuple):
    """An encoded batch.  At position 0 it begins a new file."""

    path: str
    position: int
    parts: list[bytes]
    size: int


class JournalWriter:
    """Encodes operations and writes them to the journal's last file."""

    def __init__(self, disk: Disk, directory: str, filled_size_max: int) -> None:
        """Begin without a file.  Zeros make no file larger than `filled_size_max`."""
        self._disk = disk
        self._directory = directory
        self._filled_size_max = filled_size_max
        # The most zeros that the next write may add, beside the rest of their last block.
        self.zeros_size_max = FILL_SIZE_MAX
        # The checksum of the last operation encoded.
        self.crc32c = 0
        # The open last file.  It belongs to the thread that is currently writing.
        self._file: DiskFile | None = None
        # The position at which the latest zeros of that file end.
        self.filled_size = 0
        # The bytes of its small writes, since a large write last grew the file.
        self._small_size = 0

    @property
    def file(self) -> DiskFile:
        """Return the current file.  It is valid only until a write begins a new file."""
        assert self._file is not None, "the first operation after `open` begins a file"
        return self._file

    def encode(self, batch: PendingWrite, durable_sequence: int) -> Write:
        """Encode a batch, and record `durable_sequence` in each operation's header."""
        parts: list[bytes] = []
        crc32c = self.crc32c
        for sequence, queued in enumerate(batch.operations, batch.first_sequence):
            kind, raft_index, term, payload = queued
            header, crc32c = encode_header(
                kind, sequence, durable_sequence, raft_index, term, payload, crc32c
            )
            if len(payload) <= JOINED_SIZE_MAX:
                parts.append(header + payload + padding(len(payload)))
            else:
                parts += (header, payload, padding(len(payload)))
        self.crc32c = crc32c
        path = file_path(self._directory, batch.file.first_sequence)
        return Write(path, batch.position, parts, sum(map(len, parts)))

    def write_small(self, write: Write) -> DiskFile:
        """Write into the open file, and return that file."""
        assert self._file is not None, "the first operation after `open` begins a file"
        self._file.write_at(write.position, write.parts)
        self._fill_after(write)
        return self._file

    def write(self, writes: deque[Write], syncs: bool, is_unsynced: bool) -> None:
        """Write the batches in order.  With `syncs`, each batch is durable before the next begins.

        Finished batches are removed from `writes`.  A write that ran out of space may be partial.
        The retry writes the same bytes to the same position, before any of them are
        acknowledgeable.

        Args:
            is_unsynced: The open file has bytes that are written but not synced.
        """
        while writes:
            write = writes[0]
            if write.position == 0:
                if self._file is None or self._file.path != write.path:
                    if is_unsynced:
                        self.file.sync()
                    file = self._disk.open(write.path, create=True)
                    self.close()
                    self._file = file
                    self.filled_size = 0
                    self._small_size = 0
                # Sync the directory on a retry too, because this sync may be the call that failed.
                self._disk.sync_directory(self._directory)
            self.file.write_at(write.position, write.parts)
            # The files before the last one get no further writes.
            if len(writes) == 1:
                self._fill_after(write)
            if syncs:
                self.file.sync()
                is_unsynced = False
            writes.popleft()

    def _fill_after(self, write: Write) -> None:
        """Add zeros after a small write that has grown the file, if the disk has space.

        Add only as many zeros as the recent small writes had bytes.  So the files of a quiet node
        stay small, and a small write between large ones does not double their bytes.
        """
        end = write.position + write.size
        if write.size > FILLING_WRITE_MAX:
            if end > self.filled_size:
                self._small_size = 0
            return
        self._small_size += write.size
        if not self.filled_size < end < self._filled_size_max:
            return
        wanted = end + min(self._small_size, self.zeros_size_max)
        wanted += -wanted % BLOCK_SIZE
        with suppress(StorageFull):
            # `reserve` takes the wanted bytes only from free space, never from the node's reserve.
            self.filled_size = self.file.reserve(end, min(wanted, self._filled_size_max))
            if self.filled_size > end:
                # Allocation is not enough: the first write to each block still changes metadata.
                self.file.write_at(end, [bytes(self.filled_size - end)])

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


# --- The entry table ------------------------------------------------------------------------------
#
# The table holds the term, file, position and size of each entry, and caches the newest payloads.
#
# It takes 24 bytes per entry, in chunks of fixed-size columns.  Appending, truncating and dropping
# take time proportional to the entries added or removed.  Dropping a chunk frees its memory.


CHUNK_BITS = 10
CHUNK_SIZE = 1 << CHUNK_BITS
CHUNK_MASK = CHUNK_SIZE - 1
# The memory that a cached entry takes besides its payload: two objects and their integers.
ENTRY_OVERHEAD = 200
# Files that are held open to read entries back.
OPEN_FILE_COUNT_MAX = 4


class JournalEntry(NamedTuple):
    """One entry.  A plain tuple in this order, as pysyncobj compares it with ==."""

    payload: bytes
    raft_index: int
    term: int


class EntryLocation(NamedTuple):
    """The location of an entry's operation on disk."""

    # The file, by the sequence of its first operation.
    file_sequence: int
    # The position of the operation's header in the file.
    position: int
    # The bytes of header and payload.
    size: int


class _Chunk:
    """The columns of CHUNK_SIZE neighbouring entries; the row is the low bits of the index."""

    __slots__ = ("cached_size", "entries", "files", "positions", "sizes", "terms")

    def __init__(self) -> None:
        self.terms = array("Q", bytes(8 * CHUNK_SIZE))
        self.files = array("Q", bytes(8 * CHUNK_SIZE))
        self.positions = array("I", bytes(4 * CHUNK_SIZE))
        self.sizes = array("I", bytes(4 * CHUNK_SIZE))
        # The entries that are in memory, and the bytes that they take.
        self.entries: list[JournalEntry | None] = [None] * CHUNK_SIZE
        self.cached_size = 0


class EntryTable:
    """A list of entries without gaps, `[first, end)` by raft index."""

    def __init__(self) -> None:
        self.first = 1
        self.end = 1
        # Entries [cached_from, end) are in memory; earlier entries are read from their files.
        self._cached_from = 1
        # Bytes that the entries in memory take.
        self.cached_size = 0
        # By raft_index >> CHUNK_BITS.  Exactly the chunks that [first, end) touches.
        self.chunks: dict[int, _Chunk] = {}

    def __len__(self) -> int:
        return self.end - self.first

    def append(self, entry: JournalEntry, location: EntryLocation) -> None:
        """Add the entry at index `end`.  An empty table accepts any index."""
        raft_index = entry.raft_index
        if self.first == self.end:
            self.first = raft_index
            self.end = raft_index
            self._cached_from = raft_index
        assert raft_index == self.end, "entries follow each other without gaps"
        chunk = self.chunks.get(raft_index >> CHUNK_BITS)
        if chunk is None:
            chunk = _Chunk()
            self.chunks[raft_index >> CHUNK_BITS] = chunk
        row = raft_index & CHUNK_MASK
        chunk.terms[row] = entry.term
        chunk.files[row], chunk.positions[row], chunk.sizes[row] = location
        chunk.entries[row] = entry
        size = len(entry.payload) + ENTRY_OVERHEAD
        chunk.cached_size += size
        self.cached_size += size
        self.end = raft_index + 1

    def term(self, raft_index: int) -> int:
        assert self.first <= raft_index < self.end
        return self.chunks[raft_index >> CHUNK_BITS].terms[raft_index & CHUNK_MASK]

    def location(self, raft_index: int) -> EntryLocation:
        assert self.first <= raft_index < self.end
        chunk = self.chunks[raft_index >> CHUNK_BITS]
        row = raft_index & CHUNK_MASK
        return EntryLocation(chunk.files[row], chunk.positions[row], chunk.sizes[row])

    def truncate(self, end: int) -> None:
        """Forget the entries from `end` on; all entries if `end` lies before the first."""
        end = max(end, self.first)
        while self.end > end:
            number = (self.end - 1) >> CHUNK_BITS
            chunk_first = max(number << CHUNK_BITS, self.first)
            if chunk_first >= end:
                self.cached_size -= self.chunks.pop(number).cached_size
                self.end = chunk_first
            else:
                for raft_index in range(max(end, self._cached_from), self.end):
                    self._release(self.chunks[number], raft_index & CHUNK_MASK)
                self.end = end
        self._cached_from = min(self._cached_from, self.end)

    def drop_before(self, first: int) -> None:
        """Forget the entries before index `first`."""
        assert self.first <= first < self.end
        self.evict(0, first)
        for number in range(self.first >> CHUNK_BITS, first >> CHUNK_BITS):
            del self.chunks[number]
        self.first = first

    def evict(self, size_max: int, end: int) -> None:
        """Drop the oldest entries from memory until the rest takes at most `size_max` bytes.

        Entries from `end` on always stay.
        """
        end = min(end, self.end)
        raft_index = self._cached_from
        while self.cached_size > size_max and raft_index < end:
            chunk = self.chunks[raft_index >> CHUNK_BITS]
            chunk_end = (raft_index | CHUNK_MASK) + 1
            if chunk_end <= end and self.cached_size - chunk.cached_size >= size_max:
                self.cached_size -= chunk.cached_size
                chunk.entries = [None] * CHUNK_SIZE
                chunk.cached_size = 0
                raft_index = chunk_end
            else:
                self._release(chunk, raft_index & CHUNK_MASK)
                raft_index += 1
        self._cached_from = raft_index

    def _release(self, chunk: _Chunk, row: int) -> None:
        entry = chunk.entries[row]
        assert entry is not None, "what is not in memory cannot leave it"
        size = len(entry.payload) + ENTRY_OVERHEAD
        chunk.cached_size -= size
        self.cached_size -= size
        chunk.entries[row] = None


class EntryReader:
    """Reads entries back from their files."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        # By file_sequence, least recently used first.
        self._files: dict[int, DiskFile] = {}

    def read(self, raft_index: int, term: int, location: EntryLocation) -> JournalEntry:
        """Return the entry at `location`.

        Raises CorruptJournal if that entry is damaged, or has another index or term.
        """
        data = self._file(location.file_sequence).read_at(location.position, location.size)
        operation = decode_operation(data, 0, location.file_sequence, location.position)
        if isinstance(operation, str):
            problem = f"entry {raft_index} cannot be read back: {operation}"
        elif (operation.raft_index, operation.term) != (raft_index, term):
            problem = f"entry {operation.raft_index} is where entry {raft_index} was written"
        else:
            return JournalEntry(operation.payload, raft_index, term)
        path = file_path(self._directory, location.file_sequence)
        raise CorruptJournal(path, location.position, problem)

    def forget(self, file_sequence: int) -> None:
        """Close a file that is going to be removed."""
        file = self._files.pop(file_sequence, None)
        if file is not None:
            file.close()

    def close(self) -> None:
        for file in self._files.values():
            file.close()
        self._files.clear()

    def _file(self, file_sequence: int) -> DiskFile:
        file = self._files.pop(file_sequence, None)
        if file is None:
            if len(self._files) == OPEN_FILE_COUNT_MAX:
                self.forget(next(iter(self._files)))
            file = self._disk.open(file_path(self._directory, file_sequence), writable=False)
        self._files[file_sequence] = file
        return file
