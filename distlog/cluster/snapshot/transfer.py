"""One round of a snapshot transfer: fetches a checkpoint, and the segments that this node lacks.

    checkpoint -> the peer's list of segments for each changed partition
               -> segments, several at once -> TransferredSnapshot

A peer may have lost a log or a segment of its checkpoint.  The round then still copies everything
else, and fails at its end.  Staged segments stay (storage/incoming.py).  The next round, perhaps
with another checkpoint from another peer, lists and copies only the missing data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from distlog.base.runtime import Worker
from distlog.base.task_group import RecoverableTaskGroup
from distlog.cluster.snapshot.messages import (
    PART_SIZE_MAX,
    TEXT_LENGTH_MAX,
    CheckpointPart,
    CheckpointRequest,
    Part,
    PartRequest,
    Reason,
    Requests,
    Segments,
    SegmentsRequest,
    TransferFailed,
    listings_of,
)
from distlog.errors import CorruptBatch, CorruptCheckpoint, FormatUnsupported
from distlog.state.checkpoint import CheckpointImage, decode_checkpoint
from distlog.storage.incoming import Incoming, SegmentPart, check_listing
from distlog.storage.listing import SegmentListing, is_table_of
from distlog.storage.log import Log
from distlog.storage.log_mark import EMPTY_MARK, LogMark
from distlog.storage.segment_files import INDEX, STORE, SUFFIXES, TABLE

# The number of segments that are copied at once, and of requests that wait for a response.  These
# numbers are enough to overlap network, disk and checksums.
SEGMENTS_AT_ONCE = 4
REQUESTS_AT_ONCE = 16
CHECKPOINT_SIZE_MAX = 1 << 30
TABLE_SIZE_MAX = 2 << 30
ALL_OFFSETS = range(1 << 64)


@dataclass(slots=True)
class Progress:
    """The progress of a transfer."""

    source: str = ""
    raft_index: int = 0
    # The bytes of the checkpoint's changed segments.
    size: int = 0
    # The part of `size` that this node has: staged, in its own log, or partly copied.
    done_size: int = 0
    # Bytes received from peers since the transfer began.
    fetched_size: int = 0
    # The reason why the transfer waits; "" while it proceeds.
    problem: str = ""
    # The number of rounds that have begun, and of the segments that they have listed.
    round_count: int = 0
    listed_count: int = 0
    # Why the transfer has made no progress for a long time; "" while it advances.
    stall: str = ""


# In place of a segment's greatest record time: the node had it already, and has not read it.
NOT_FETCHED = None


@dataclass(slots=True)
class LogCopy:
    """The work of a transfer on one log, which each round continues."""

    # The mark up to which `listings` has all segments.
    mark: LogMark = EMPTY_MARK
    listings: list[SegmentListing] = field(default_factory=list)
    # The listed segments that this node has.  The value is a segment's greatest record time, or
    # NOT_FETCHED.
    done: dict[SegmentListing, int | None] = field(default_factory=dict)

    def known_beginning(self, mark: LogMark) -> list[SegmentListing]:
        """Return the first segments up to another mark, as far as they are sealed and done."""
        end = min(self.mark.segment_base_offset, mark.segment_base_offset)
        known = []
        if mark.start_offset >= self.mark.start_offset:
            for each in self.listings:
                if each.next_offset <= mark.start_offset:
                    continue
                if each.next_offset > end or each not in self.done:
                    break
                known.append(each)
        return known

    def continued(self, mark: LogMark, listings: list[SegmentListing]) -> LogCopy:
        """Return the copy up to another mark."""
        done = {each: self.done[each] for each in listings if each in self.done}
        return LogCopy(mark, listings, done)


@dataclass(frozen=True, slots=True)
class OwnLogs:
    """The questions of a transfer about the logs that this node already has."""

    # Returns the log with an id, or None.
    find: Callable[[int], Log | None]
    # Returns the marks of this node's own checkpoint.  Blocks.
    checkpoint_marks: Callable[[], dict[int, LogMark]]
    # Takes a log's id and a base offset.  Tells whether the segment is set aside or damaged.
    is_suspect: Callable[[int, int], bool]


@dataclass(frozen=True, slots=True)
class TransferredSnapshot:
    """The result of a round: everything that the installation needs."""

    image: CheckpointImage
    # The segments of each partition whose log differs from this node's log.
    listings: dict[int, list[SegmentListing]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Staging:
    """The parts that stage segments from peers.  One transfer or repair uses them at a time."""

    incoming: Incoming
    # Held by the transfer or repair that uses `incoming`.
    lock: asyncio.Lock
    requests: Requests
    # The peers to ask, the best first.
    peers: Callable[[], Sequence[str]]
    # Writes received bytes.
    write_worker: Worker
    # Syncs segments, and checks them.
    check_worker: Worker


class SegmentFetcher:
    """Fetches lists of segments, and segments, from one peer."""

    def __init__(self, peer: str, staging: Staging, progress: Progress) -> None:
        self.peer = peer
        self.requests = staging.requests
        self.incoming = staging.incoming
        self.write_worker = staging.write_worker
        self.check_worker = staging.check_worker
        self.progress = progress
        self._request_slots = asyncio.Semaphore(REQUESTS_AT_ONCE)

    async def listing_of(
        self, partition_id: int, mark: LogMark, known: Sequence[SegmentListing] = ()
    ) -> list[SegmentListing]:
        """Return the segments of a partition up to a mark.  Raises TransferFailed.

        Args:
            known: The first segments, which the peer need not list again.
        """
        listing = list(known)
        while True:
            from_base = listing[-1].next_offset if listing else 0
            request = SegmentsRequest(
                self.requests.next_number(), partition_id, (*mark,), from_base
            )
            response = await self.requests.ask(self.peer, request, Segments)
            more = listings_of(response)
            listing += more
            self.progress.listed_count += len(more)
            if response.is_last:
                break
            if not more or more[0].base_offset < from_base:
                raise self.invalid_answer(
                    f"a list of the segments of log {partition_id} that has no end"
                )
        problem = await self.check_worker.submit(check_listing, listing, mark)
        if problem:
            raise self.invalid_answer(f"of the segments of log {partition_id}: {problem}")
        return listing

    def invalid_answer(self, problem: str) -> TransferFailed:
        """Return the error for an impossible answer."""
        return TransferFailed(self.peer, Reason.DAMAGED, f"it sent {problem}")

    async def segment(self, partition_id: int, listing: SegmentListing) -> int:
        """Stage a complete, checked segment, and return the greatest time of its records.

        Raises TransferFailed, StorageFull, DescriptorsExhausted, DiskFailed.
        """
        table = await self._table(partition_id, listing)
        problem = ""
        # Data that this node had is checked with the rest.  If the check fails, that data may be
        # the damaged part, so the second attempt does not reuse it.
        for reuses_data in (True, False):
            part = await self.write_worker.submit(
                self.incoming.begin, partition_id, listing, table, reuses_data
            )
            self.progress.done_size += sum(part.sizes)
            try:
                await self._fill(part, SUFFIXES.index(STORE))
                await self._fill(part, SUFFIXES.index(INDEX))
            except BaseException:
                # The worker closes the files after the running writes.
                self.write_worker.submit(part.close)
                raise
            try:
                return await self.check_worker.submit(self.incoming.finish, part)
            except CorruptBatch as error:
                self.progress.done_size -= sum(listing.sizes)
                problem = error.problem
        raise TransferFailed(self.peer, Reason.DAMAGED, f"what it sent is not whole: {problem}")

    async def _table(self, partition_id: int, listing: SegmentListing) -> bytes:
        size = listing.counts.table_size
        if size > TABLE_SIZE_MAX:
            raise self.invalid_answer("a list with a batch table of impossible size")
        parts: list[memoryview] = []
        position = 0
        while position < size:
            data = await self._part(partition_id, listing, SUFFIXES.index(TABLE), position, size)
            parts.append(data)
            position += len(data)
        table = b"".join(parts)
        if not is_table_of(listing, table):
            raise self.invalid_answer("a batch table with another checksum than it has listed")
        return table

    async def _fill(self, part: SegmentPart, file_number: int) -> None:
        """Copy the missing rest of a segment's file, several pieces at once.

        `file_number` is the position of the file's suffix in SUFFIXES.  Each piece is written when
        it arrives.
        """
        size = part.listing.sizes[file_number]
        try:
            async with RecoverableTaskGroup() as tasks:
                for position in range(part.sizes[file_number], size, PART_SIZE_MAX):
                    await self._request_slots.acquire()
                    end = min(size, position + PART_SIZE_MAX)
                    task = tasks.create_task(self._piece(part, file_number, position, end))
                    task.add_done_callback(lambda _: self._request_slots.release())
        except BaseExceptionGroup as errors:
            raise _cause(errors) from None

    async def _piece(self, part: SegmentPart, file_number: int, position: int, end: int) -> None:
        while position < end:
            data = await self._part(part.partition_id, part.listing, file_number, position, end)
            await self.write_worker.submit(part.write, SUFFIXES[file_number], position, data)
            position += len(data)
            self.progress.done_size += len(data)

    async def _part(
        self, partition_id: int, listing: SegmentListing, file_number: int, position: int, end: int
    ) -> memoryview:
        """Return at least one byte from `position` on, and no byte at or after `end`."""
        request = PartRequest(
            self.requests.next_number(),
            partition_id,
            listing.base_offset,
            file_number,
            position,
            min(end - position, PART_SIZE_MAX),
        )
        response = await self.requests.ask(self.peer, request, Part)
        data = response.data
        if not 0 < len(data) <= request.size:
            raise self.invalid_answer("another number of bytes than was asked for")
        self.progress.fetched_size += len(data)
        return data


class Round:
    """One round, from one peer."""

    def __init__(self, fetch: SegmentFetcher, own: OwnLogs, copies: dict[int, LogCopy]) -> None:
        """Prepare a round.

        Args:
            copies: The work of the earlier rounds, by log id.  This round updates it.
        """
        self._fetch = fetch
        self._own = own
        self._copies = copies
        self._own_marks: dict[int, LogMark] = {}
        # The first failure that concerned only one log or segment.
        self._failure: TransferFailed | None = None
        self._segment_slots = asyncio.Semaphore(SEGMENTS_AT_ONCE)

    async def run(self, index_min: int) -> TransferredSnapshot:
        """Copy everything that a checkpoint at `index_min` or later needs.

        Raises TransferFailed if the peer does not provide the data, StorageFull,
        DescriptorsExhausted, and DiskFailed, which must stop the process.
        """
        self._fetch.progress.round_count += 1
        self._own_marks = await self._fetch.check_worker.submit(self._own.checkpoint_marks)
        image = await self._checkpoint(index_min)
        self._fetch.progress.source = self._fetch.peer
        self._fetch.progress.raft_index = image.raft_index
        marks = {
            log_id: mark for log_id, mark in image.marks().items() if self._lacks(log_id, mark)
        }
        for log_id in self._copies.keys() - marks.keys():
            del self._copies[log_id]
        listed: dict[int, LogCopy] = {}
        for log_id, mark in marks.items():
            with self._failing_later():
                listed[log_id] = await self._list(log_id, mark)
        await self._fetch.write_worker.submit(self._remove_unwanted, marks, listed)
        await self._copy_all(listed)
        if self._failure is not None:
            raise self._failure
        return TransferredSnapshot(
            image, {log_id: copy.listings for log_id, copy in listed.items()}
        )

    @contextmanager
    def _failing_later(self) -> Iterator[None]:
        """Let the round go on if the peer lacks one log or segment."""
        try:
            yield
        except TransferFailed as error:
            if error.reason not in (Reason.GONE, Reason.DAMAGED):
                raise
            self._failure = self._failure or error

    # --- The checkpoint, and what it needs --------------------------------------------------------

    async def _checkpoint(self, index_min: int) -> CheckpointImage:
        parts: list[bytes] = []
        position = 0
        raft_index = 0
        stall = self._fetch.progress.stall[:TEXT_LENGTH_MAX]
        while True:
            request = CheckpointRequest(
                self._fetch.requests.next_number(), index_min, raft_index, position, stall
            )
            part = await self._fetch.requests.ask(self._fetch.peer, request, CheckpointPart)
            parts.append(part.data)
            position += len(part.data)
            raft_index = part.raft_index
            if not part.data or position > min(part.size, CHECKPOINT_SIZE_MAX):
                raise self._fetch.invalid_answer("a checkpoint of impossible size")
            if position == part.size:
                break
        data = b"".join(parts)
        try:
            image = await self._fetch.check_worker.submit(decode_checkpoint, data, "its checkpoint")
        except (CorruptCheckpoint, FormatUnsupported) as error:
            raise self._fetch.invalid_answer(str(error)) from error
        if image.raft_index < max(2, index_min):
            raise TransferFailed(
                self._fetch.peer, Reason.TOO_OLD, f"its checkpoint is at {image.raft_index}"
            )
        return image

    def _lacks(self, log_id: int, mark: LogMark) -> bool:
        log = self._own.find(log_id)
        # An empty log has nothing to copy.
        return mark != EMPTY_MARK and (log is None or log.mark() != mark)

    async def _list(self, log_id: int, mark: LogMark) -> LogCopy:
        copy = self._copies.get(log_id, LogCopy())
        if copy.mark != mark or len(copy.done) < len(copy.listings):
            # The lists of a long log would stall the event loop.
            in_worker = self._fetch.check_worker.submit
            known = await in_worker(copy.known_beginning, mark)
            listings = await self._fetch.listing_of(log_id, mark, known)
            copy = await in_worker(copy.continued, mark, listings)
            self._copies[log_id] = copy
        return copy

    def _remove_unwanted(self, marks: dict[int, LogMark], listed: dict[int, LogCopy]) -> None:
        """Remove the staged segments that the checkpoint does not need.  Blocks."""
        # The next round may need any segment of a log that the peer could not list.
        wanted: dict[int, Container[int]] = dict.fromkeys(marks, ALL_OFFSETS)
        for log_id, copy in listed.items():
            wanted[log_id] = {each.base_offset for each in copy.listings}
        self._fetch.incoming.keep_only(wanted)

    # --- Segments ---------------------------------------------------------------------------------

    async def _copy_all(self, listed: dict[int, LogCopy]) -> None:
        progress = self._fetch.progress
        progress.size, progress.done_size = await self._fetch.check_worker.submit(_sizes, listed)
        try:
            async with RecoverableTaskGroup() as tasks:
                for log_id, copy in listed.items():
                    for listing in copy.listings:
                        if listing not in copy.done:
                            await self._segment_slots.acquire()
                            task = tasks.create_task(self._segment(log_id, listing))
                            task.add_done_callback(lambda _: self._segment_slots.release())
        except BaseExceptionGroup as errors:
            raise _cause(errors) from None

    async def _segment(self, log_id: int, listing: SegmentListing) -> None:
        done = self._copies[log_id].done
        # No crash can have torn a segment that was sealed before this node's checkpoint.
        # The scrub finds any other damage, as on a node that was never away.
        sealed_end = self._own_marks.get(log_id, EMPTY_MARK).segment_base_offset
        is_synced = listing.next_offset <= sealed_end
        is_trusted = is_synced and not self._own.is_suspect(log_id, listing.base_offset)
        if await self._fetch.check_worker.submit(self._has_segment, log_id, listing, is_trusted):
            self._fetch.progress.done_size += sum(listing.sizes)
            done[listing] = NOT_FETCHED
            return
        with self._failing_later():
            done[listing] = await self._fetch.segment(log_id, listing)

    def _has_segment(self, log_id: int, listing: SegmentListing, is_trusted: bool) -> bool:
        incoming = self._fetch.incoming
        has_own = incoming.has_own_table if is_trusted else incoming.has_own_intact
        return incoming.has(log_id, listing) or has_own(log_id, listing)


def _sizes(listed: dict[int, LogCopy]) -> tuple[int, int]:
    """Return the bytes of all listed segments, and of those that are done."""
    size = sum(sum(each.sizes) for copy in listed.values() for each in copy.listings)
    done_size = sum(sum(each.sizes) for copy in listed.values() for each in copy.done)
    return size, done_size


def _cause(errors: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the error that has ended a group of tasks.

    If the caller is cancelled at the same moment, it gets this error instead of the cancellation.
    So the caller must remember the cancellation by other means.
    """
    # An error that must stop the process comes first.
    return next(
        (each for each in errors.exceptions if not isinstance(each, TransferFailed)),
        errors.exceptions[0],
    )
