"""One round of a snapshot transfer: fetches a checkpoint, and the segments that this node lacks.

    checkpoint -> the peer's list of segments for each changed partition, several at once
               -> segments, several at once, and small ones in groups -> TransferredSnapshot

A peer may have lost a log or a segment of its checkpoint.  The round then still copies everything
else, and fails at its end.  Staged segments stay (storage/incoming.py).  The next round, perhaps
with another checkpoint from another peer, lists and copies only the missing data.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from distlog.base.concurrency import shielded
from distlog.base.disk import WRITE_BACK_SIZE
from distlog.base.runtime import Worker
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
from distlog.storage.incoming import Incoming, SegmentPart, check_listing, is_small
from distlog.storage.listing import SegmentListing, is_table_of
from distlog.storage.log import Log
from distlog.storage.log_mark import EMPTY_MARK, LogMark
from distlog.storage.segment_files import INDEX, STORE, SUFFIXES, TABLE

# The number of groups of segments that are copied at once, and of requests that wait for a
# response.  These numbers are enough to overlap network, disk and checksums.
GROUPS_AT_ONCE = 4
REQUESTS_AT_ONCE = 16
# The most small segments in a group, which shares its syncs.  A large segment is a group of one.
GROUP_COUNT_MAX = 32
# A group has at most one segment for this many descriptors of the process.  So all groups together
# keep less than a tenth of them open.
DESCRIPTORS_PER_SEGMENT = 128
# A worker handles a log's list from this many segments on, which would stall the event loop.
LONG_LIST_COUNT = 100
CHECKPOINT_SIZE_MAX = 1 << 30
TABLE_SIZE_MAX = 2 << 30
ALL_OFFSETS = range(1 << 64)


class LogSegment(NamedTuple):
    """A segment of a peer's log."""

    log_id: int
    listing: SegmentListing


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
    # The reason why the transfer waits; "" as soon as a later round advances.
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
        problem = await self.on_list(len(listing), check_listing, listing, mark)
        if problem:
            raise self.invalid_answer(f"of the segments of log {partition_id}: {problem}")
        return listing

    async def on_list[Result](
        self, count: int, function: Callable[..., Result], *args: object
    ) -> Result:
        """Run a function that walks a list of `count` segments."""
        if count < LONG_LIST_COUNT:
            return function(*args)
        return await self.check_worker.submit(function, *args)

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
            part = await self._receive(partition_id, listing, table, reuses_data)
            try:
                return await self.check_worker.submit(self.incoming.finish, part)
            except CorruptBatch as error:
                self.progress.done_size -= sum(listing.sizes)
                problem = error.problem
        raise TransferFailed(self.peer, Reason.DAMAGED, f"what it sent is not whole: {problem}")

    async def segments(self, group: Sequence[LogSegment]) -> dict[LogSegment, int]:
        """Stage small segments together, and return the greatest record time of each.

        The result lacks the segments that are gone or damaged: `segment` tries again, and tells
        why.  Raises the other errors of `segment`.
        """
        parts: dict[SegmentPart, LogSegment] = {}

        async def receive(segment: LogSegment) -> None:
            with _unless_lacking(lambda _error: None):
                table = await self._table(*segment)
                parts[await self._receive(*segment, table, reuses_data=True)] = segment

        try:
            await _for_each(group, receive, len(group))
        except BaseException:
            for part in parts:
                self.write_worker.submit(part.close)
            raise
        latest = await self.check_worker.submit(self.incoming.finish_all, list(parts))
        self.progress.done_size -= sum(sum(each.listing.sizes) for each in parts.keys() - latest)
        return {parts[part]: latest_ms for part, latest_ms in latest.items()}

    async def _receive(
        self, partition_id: int, listing: SegmentListing, table: bytes, reuses_data: bool
    ) -> SegmentPart:
        """Write all bytes of a segment.  The caller must finish or close the result."""
        begun = self.write_worker.submit(
            self.incoming.begin, partition_id, listing, table, reuses_data
        )
        try:
            part = await shielded(begun)
        except asyncio.CancelledError:
            begun.add_done_callback(_close_begun)
            raise
        self.progress.done_size += sum(part.sizes)
        try:
            await self._fill(part, SUFFIXES.index(STORE))
            await self._fill(part, SUFFIXES.index(INDEX))
        except BaseException:
            # The worker closes the files after the running writes.
            self.write_worker.submit(part.close)
            raise
        return part

    async def _table(self, partition_id: int, listing: SegmentListing) -> bytes:
        size = listing.counts.table_size
        if size > TABLE_SIZE_MAX:
            raise self.invalid_answer("a list with a batch table of impossible size")
        file_number = SUFFIXES.index(TABLE)
        parts: list[memoryview] = []
        position = 0
        while position < size:
            async with self._request_slots:
                data = await self._part(partition_id, listing, file_number, position, size)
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

        async def piece(position: int) -> None:
            end = min(size, position + PART_SIZE_MAX)
            # The slot also covers the write, which limits the bytes that wait for the disk.
            async with self._request_slots:
                while position < end:
                    data = await self._part(
                        part.partition_id, part.listing, file_number, position, end
                    )
                    await self.write_worker.submit(
                        part.write, SUFFIXES[file_number], position, data
                    )
                    position += len(data)
                    self.progress.done_size += len(data)
                    self.progress.problem = ""

        positions = range(part.sizes[file_number], size, PART_SIZE_MAX)
        await _for_each(positions, piece, REQUESTS_AT_ONCE)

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
        listed = await self._list_all(marks)
        await self._fetch.write_worker.submit(self._remove_unwanted, marks, listed)
        await self._copy_all(listed)
        if self._failure is not None:
            raise self._failure
        return TransferredSnapshot(
            image, {log_id: copy.listings for log_id, copy in listed.items()}
        )

    def _fail_later(self, error: TransferFailed) -> None:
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

    async def _list_all(self, marks: dict[int, LogMark]) -> dict[int, LogCopy]:
        """Return the copies of the logs that the peer can list, in the order of `marks`."""
        listed: set[int] = set()

        async def list_one(log_id: int) -> None:
            with _unless_lacking(self._fail_later):
                await self._list(log_id, marks[log_id])
                listed.add(log_id)

        await _for_each(list(marks), list_one, REQUESTS_AT_ONCE)
        return {log_id: self._copies[log_id] for log_id in marks if log_id in listed}

    async def _list(self, log_id: int, mark: LogMark) -> None:
        fetch = self._fetch
        copy = self._copies.get(log_id, LogCopy())
        if copy.mark != mark or len(copy.done) < len(copy.listings):
            known = await fetch.on_list(len(copy.listings), copy.known_beginning, mark)
            listings = await fetch.listing_of(log_id, mark, known)
            if log_id not in self._copies:
                fetch.progress.problem = ""
            self._copies[log_id] = await fetch.on_list(
                len(listings), copy.continued, mark, listings
            )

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
        open_max = self._fetch.incoming.disk.open_max()
        count_max = min(GROUP_COUNT_MAX, open_max // DESCRIPTORS_PER_SEGMENT)
        groups = await self._fetch.check_worker.submit(_missing_groups, listed, count_max)
        await _for_each(groups, self._copy_group, GROUPS_AT_ONCE)

    async def _copy_group(self, group: Sequence[LogSegment]) -> None:
        fetch = self._fetch
        trusted = {each for each in group if self._is_trusted(*each)}
        present = await fetch.check_worker.submit(self._present, group, trusted)
        for log_id, listing in present:
            fetch.progress.done_size += sum(listing.sizes)
            fetch.progress.problem = ""
            self._copies[log_id].done[listing] = NOT_FETCHED
        missing = [each for each in group if each not in present]
        staged = await fetch.segments(missing) if len(missing) > 1 else {}
        for (log_id, listing), latest_ms in staged.items():
            self._copies[log_id].done[listing] = latest_ms
        for log_id, listing in (each for each in missing if each not in staged):
            with _unless_lacking(self._fail_later):
                self._copies[log_id].done[listing] = await fetch.segment(log_id, listing)

    def _is_trusted(self, log_id: int, listing: SegmentListing) -> bool:
        # No crash can have torn a segment that was sealed before this node's checkpoint.
        # The scrub finds any other damage, as on a node that was never away.
        sealed_end = self._own_marks.get(log_id, EMPTY_MARK).segment_base_offset
        is_synced = listing.next_offset <= sealed_end
        return is_synced and not self._own.is_suspect(log_id, listing.base_offset)

    def _present(
        self, group: Sequence[LogSegment], trusted: Container[LogSegment]
    ) -> list[LogSegment]:
        """Return the segments that are staged, or in this node's own logs.  Blocks."""
        incoming = self._fetch.incoming
        present = []
        for each in group:
            has_own = incoming.has_own_table if each in trusted else incoming.has_own_intact
            if incoming.has(*each) or has_own(*each):
                present.append(each)
        return present


def _missing_groups(listed: dict[int, LogCopy], count_max: int) -> list[list[LogSegment]]:
    """Return the segments that are not done: large ones alone, and small ones in groups.

    A group sends no more bytes to the disk at once than a large segment does in one step.
    """
    groups: list[list[LogSegment]] = []
    small: list[LogSegment] = []
    small_size = 0
    for log_id, copy in listed.items():
        for listing in (each for each in copy.listings if each not in copy.done):
            if not is_small(listing):
                groups.append([LogSegment(log_id, listing)])
                continue
            small_size += sum(listing.sizes)
            if not small or len(small) >= count_max or small_size > WRITE_BACK_SIZE:
                small = []
                small_size = sum(listing.sizes)
                groups.append(small)
            small.append(LogSegment(log_id, listing))
    return groups


def _sizes(listed: dict[int, LogCopy]) -> tuple[int, int]:
    """Return the bytes of all listed segments, and of those that are done."""
    size = sum(sum(each.sizes) for copy in listed.values() for each in copy.listings)
    done_size = sum(sum(each.sizes) for copy in listed.values() for each in copy.done)
    return size, done_size


def _close_begun(begun: asyncio.Future[SegmentPart]) -> None:
    """Close the files of a segment whose copy was cancelled while a worker opened them."""
    if not begun.cancelled() and begun.exception() is None:
        begun.result().close()


@contextmanager
def _unless_lacking(lacks: Callable[[TransferFailed], None]) -> Iterator[None]:
    """Go on if the peer lacks one log or segment, and pass that error to `lacks`."""
    try:
        yield
    except TransferFailed as error:
        if error.reason not in (Reason.GONE, Reason.DAMAGED):
            raise
        lacks(error)


async def _for_each[Item](
    items: Sequence[Item], action: Callable[[Item], Awaitable[None]], count_max: int
) -> None:
    """Run an action for each item, up to `count_max` at once.  The first error ends them all."""
    waiting = iter(items)

    async def work() -> None:
        for item in waiting:
            await action(item)

    if len(items) < 2:
        await work()
        return
    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(min(count_max, len(items))):
                tasks.create_task(work())
    except BaseExceptionGroup as errors:
        raise _cause(errors) from None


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
