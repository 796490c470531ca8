"""The routes that read records: pages, searches, and the latest record of a key.

A search takes one step for each request, partition after partition.  The cursor holds its whole
state, so the node keeps nothing, a search stops when its client does, and any node can continue it.
"""

import asyncio
import base64
import codecs
from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from distlog.errors import InvalidRequest, OffsetOutOfRange, TopicNotFound
from distlog.records.kafka import KafkaRecord
from distlog.records.partitions import TopicPartition, partition_of_key
from distlog.security.operations import Operation
from distlog.server.common.gate import Access
from distlog.server.grpc.handling.requests import check_topic
from distlog.server.http import schemas
from distlog.server.http.decoding import RecordDecoder
from distlog.server.http.filters import EVERYTHING, Filter, bytes_of
from distlog.server.http.gateway import Gateway
from distlog.server.http.history import check_history, history_mark
from distlog.server.http.limits import ConsoleLimits, Quota
from distlog.server.http.merge import Merge, MergeCursor, distance, firsts_at, parse_merge_cursor
from distlog.server.http.routing import Call, Route
from distlog.server.http.scan import Budget, Scan, Scanner
from distlog.server.http.schemas import INT64_MAX, int64
from distlog.server.http.shown_sizes import LargeRecords
from distlog.server.http.throttling import begin_reading

Unsigned = Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]
AHEAD = "is ahead of this node: continue at the node that gave it to you, or later"
PARTITIONS_PER_STEP = 1000


class SearchCursor(msgspec.Struct, array_like=True):
    """The position of a search."""

    topic_id: Unsigned
    # The number of partitions at the start of the search.
    partition_count: Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)]
    # The number of partitions that are done.
    done_count: Unsigned = 0
    # The offsets that are left in the next partition; None if the search has not begun there.
    rest: tuple[Unsigned, Unsigned] | None = None
    # In a search for the latest record: the partition and the offset of the best match so far.
    best: tuple[Unsigned, Unsigned] | None = None
    # See `history_mark`.
    history: str = ""

    def text(self) -> str:
        return base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")

    def advance(self, rest: range) -> None:
        """Note the offsets that are left in the current partition.  If none are, it is done."""
        if rest:
            self.rest = (rest.start, rest.stop)
        else:
            self.rest = None
            self.done_count += 1


def parse_cursor(text: str) -> SearchCursor:
    """Return the cursor that `SearchCursor.text` has encoded.  Raises InvalidRequest."""
    try:
        return msgspec.msgpack.decode(base64.urlsafe_b64decode(text + "=="), type=SearchCursor)
    except ValueError, msgspec.DecodeError, RecursionError:
        raise InvalidRequest("cursor", "is not from a response of this search") from None


class ReadRoutes:
    def __init__(
        self, gateway: Gateway, scanner: Scanner, large_records: LargeRecords, limits: ConsoleLimits
    ) -> None:
        self._gateway = gateway
        self._log = gateway.log
        self._scanner = scanner
        self._decoder = RecordDecoder(gateway)
        self._limits = limits
        self._reads = Quota("the number of pages and searches under way", limits.read_count_max)
        self._large_records = large_records
        self.routes = [
            Route("GET", "/v1/topics/{topic}/records", self.read_records),
            Route("GET", "/v1/topics/{topic}/search", self.search_records),
            Route("GET", "/v1/topics/{topic}/latest", self.find_latest),
        ]

    async def read_records(
        self, call: Call, topic: str, query: schemas.PageQuery
    ) -> schemas.RecordPage | schemas.MergedPage:
        """Read a page of one partition, or with `merge` of all.

        A page of one partition begins at `offset`, at `time_ms` or at the start, or it ends at
        `before`. A merged page begins at `cursor`, at `time_ms`, or at the end that `order`
        specifies. A page may have fewer records than `limit`.
        """
        if query.merge:
            return await self._read_merged(call, topic, query)
        if query.cursor or query.order != "oldest":
            raise InvalidRequest("query", "cursor and order need merge=true")
        if [query.offset, query.time_ms, query.before].count(UNSET) < 2:
            raise InvalidRequest("query", "name only one of offset, time_ms and before")
        wanted = self._decoder.filter_of(call, query)
        access, scanner = await self._admit(call, topic, query.partition or 0)
        name = one_partition(self._gateway, topic, query.partition)
        start = await _start_at(scanner, name, query.time_ms)
        stop = INT64_MAX
        if query.offset is not UNSET:
            start = int64("offset", query.offset)
            # The offset 0 stands for the start.
            if start:
                scanner.check_offset(name, start)
        if query.before is not UNSET and query.before != "end":
            stop = int64("before", query.before)
        readable = scanner.readable(name)
        is_backward = query.before is not UNSET
        budget = self._budget(query.limit, query.size_max)
        offsets = range(start, min(stop, readable.stop))
        scan = await scanner.scan(name, offsets, wanted, budget, is_backward=is_backward)
        in_order = reversed(scan.records) if is_backward else scan.records
        found = [(name.partition, each) for each in in_order]
        records = await self._show(call, found, query)
        access.check_response()
        return schemas.RecordPage(
            partition=name.partition,
            records=records,
            from_offset=str(scan.covered.start),
            to_offset=str(scan.covered.stop),
            start_offset=str(readable.start),
            end_offset=str(readable.stop),
        )

    async def _read_merged(
        self, call: Call, topic: str, query: schemas.PageQuery
    ) -> schemas.MergedPage:
        if query.offset is not UNSET or query.before is not UNSET:
            raise InvalidRequest("query", "a merged page begins at a cursor, not at an offset")
        if query.cursor and query.time_ms is not UNSET:
            raise InvalidRequest("query", "name only one of cursor and time_ms")
        wanted = self._decoder.filter_of(call, query)
        is_backward = query.order == "newest"
        access, scanner = await self._admit(call, topic, query.partition)
        topic_id = self._log.reads.topic_id(topic)
        history = history_mark(self._log, topic, query.partition)
        readable = await readable_ranges(self._gateway, scanner, topic, query.partition)
        starts = [each.start for each in readable.values()]
        stops = [each.stop for each in readable.values()]
        if query.time_ms is UNSET:
            firsts = []
            offsets = self._origin(query, topic_id, readable)
        else:
            firsts = await firsts_at(scanner, readable, query.time_ms)
            offsets = [each.offset for each in firsts]
        # Where the page begins in each partition, limited to the readable offsets.
        origin = [
            max(start, min(offset, stop))
            for start, offset, stop in zip(starts, offsets, stops, strict=True)
        ]
        ranges = (
            map(range, starts, origin, strict=False)
            if is_backward
            else map(range, origin, stops, strict=False)
        )
        merge = Merge(
            scanner,
            dict(zip(readable, ranges, strict=True)),
            wanted,
            is_backward=is_backward,
            is_gapless=bool(query.cursor) and not is_backward,
            times_ms=() if is_backward else [each.timestamp_ms for each in firsts],
        )
        found = await merge.step(self._budget(query.limit, query.size_max))
        records = await self._show(call, found, query)
        access.check_response()
        if self._log.reads.topic_id(topic) != topic_id:
            raise TopicNotFound(f"{topic} with id {topic_id}")
        reached = merge.offsets()
        partition = None if query.partition is UNSET else query.partition
        return schemas.MergedPage(
            records=records,
            cursor=MergeCursor.at(topic_id, partition, reached, history).text(),
            back_cursor=MergeCursor.at(topic_id, partition, origin, history).text(),
            passed_count=distance(origin, stops if is_backward else starts),
            scanned_count=distance(origin, reached),
            remaining_count=distance(reached, starts if is_backward else stops),
            held_count=_held_count(scanner, readable),
            undecoded=call.undecoded,
        )

    async def search_records(
        self, call: Call, topic: str, query: schemas.SearchQuery
    ) -> schemas.SearchStep:
        """Take one step of a search, partition after partition.

        Send the request again with the cursor of the response until that is null. The search covers
        each partition up to the end that it has when the search reaches it.
        """
        # Without an end, `from_time_ms` only says where to begin, and late records still match.
        from_time_ms = UNSET if query.to_time_ms is UNSET else query.from_time_ms
        tested = msgspec.structs.replace(query, from_time_ms=from_time_ms)
        wanted = self._decoder.filter_of(call, tested)
        if wanted is EVERYTHING:
            raise InvalidRequest("query", 'is missing the parameter "q", or another filter')
        access, scanner = await self._admit(call, topic, query.partition)
        cursor = self._cursor(topic, query.partition, query.cursor)
        partitions = (
            range(cursor.partition_count) if query.partition is UNSET else [query.partition]
        )
        step = schemas.SearchStep([], [], 0, 0, None)
        budget = self._budget(query.limit, query.size_max)
        while cursor.done_count < len(partitions):
            name = TopicPartition(topic, partitions[cursor.done_count])
            start = 0 if cursor.rest else await _start_at(scanner, name, query.from_time_ms)
            scan = await _continue(
                scanner, cursor, name, start, wanted, budget, query.order == "newest"
            )
            cursor.advance(scan.rest)
            found = [(name.partition, each) for each in scan.records]
            step.records += await self._show(call, found, query)
            if covered := scan.covered:
                step.covered.append(
                    schemas.Covered(name.partition, str(covered.start), str(covered.stop))
                )
                step.scanned_count += len(covered)
            if budget.is_spent:
                break
        step.remaining_count, step.cursor = _outlook(scanner, topic, partitions, cursor)
        step.held_count = _held_count(scanner, (TopicPartition(topic, each) for each in partitions))
        step.undecoded = call.undecoded
        access.check_response()
        return step

    async def find_latest(
        self, call: Call, topic: str, query: schemas.LatestQuery
    ) -> schemas.Latest:
        """Take one step of a search for the latest record with a key.

        Send the request again with the cursor of the response until that is null. The search covers
        all partitions, because clients differ in where they put a key. Among partitions, the time
        of the records decides.
        """
        key = bytes_of("key", query.key, query.encoding)
        access, scanner = await self._admit(call, topic, UNSET)
        cursor = self._cursor(topic, UNSET, query.cursor)
        conditions = schemas.FilterQuery(
            key=query.key,
            encoding=query.encoding,
            decode=query.decode and query.as_shown and query.encoding == "text",
            as_shown=query.as_shown,
        )
        wanted = self._decoder.filter_of(call, conditions)
        count = cursor.partition_count
        # Begin with the partition in which most clients would put the key.
        usual = partition_of_key(key, count)
        partitions = [*range(usual, count), *range(usual)]
        budget = self._budget(1, UNSET)
        best = None
        if cursor.best is not None:
            partition, offset = cursor.best
            name = TopicPartition(topic, partition)
            offsets = range(offset, offset + 1)
            found = await scanner.scan(name, offsets, wanted, self._budget(1, UNSET))
            best = next(iter(found.records), None)
            if best is None:
                # Retention or compaction has removed the best match, so the search begins again.
                cursor = self._cursor(topic, UNSET, "")
        while cursor.done_count < count:
            name = TopicPartition(topic, partitions[cursor.done_count])
            budget = Budget(1, budget.size, budget.ends_at_s)
            scan = await _continue(scanner, cursor, name, 0, wanted, budget, is_backward=True)
            cursor.advance(range(0) if scan.records else scan.rest)
            for record in scan.records:
                if best is None or record.timestamp_ms > best.timestamp_ms:
                    best = record
                    cursor.best = (name.partition, record.offset)
            if asyncio.get_running_loop().time() >= budget.ends_at_s:
                break
        latest = [(cursor.best[0], best)] if best and cursor.best else []
        shown = next(iter(await self._show(call, latest, query)), None)
        access.check_response()
        remaining_count, next_cursor = _outlook(scanner, topic, partitions, cursor)
        held_count = _held_count(scanner, (TopicPartition(topic, each) for each in partitions))
        return schemas.Latest(shown, remaining_count, next_cursor, held_count, call.undecoded)

    async def _admit(
        self, call: Call, topic: str, partition: int | UnsetType
    ) -> tuple[Access, Scanner]:
        access = await admit_reader(self._gateway, call, topic)
        call.held.enter_context(self._reads.hold(call.caller.subject))
        return access, await self._scanner.across_shards(call, topic, partition)

    async def _show(
        self,
        call: Call,
        found: Sequence[tuple[int, KafkaRecord]],
        query: schemas.PageQuery | schemas.SearchQuery | schemas.LatestQuery,
    ) -> list[schemas.Record]:
        """As `show`, within the memory for large records.  Raises InvalidRequest, Overloaded."""
        memory = self._large_records.hold_json(call.caller.subject, found, query.size_max)
        call.held.enter_context(memory)
        return await show(self._decoder, call, found, query)

    def _budget(self, count: int, size_max: int | UnsetType) -> Budget:
        return budget_for(self._limits, count, size_max)

    def _cursor(self, topic: str, partition: int | UnsetType, text: str) -> SearchCursor:
        first = SearchCursor(
            self._log.reads.topic_id(topic), self._log.reads.partition_count(topic)
        )
        cursor = parse_cursor(text) if text else first
        if cursor.topic_id != first.topic_id or cursor.partition_count > first.partition_count:
            raise TopicNotFound(f"{topic} with id {cursor.topic_id}")
        check_history(self._log, "cursor", cursor.history)
        cursor.history = history_mark(self._log, topic, partition)
        return cursor

    def _origin(
        self, query: schemas.PageQuery, topic_id: int, readable: dict[TopicPartition, range]
    ) -> list[int]:
        """Return the offset at which a merged page without a time begins in each partition."""
        if not query.cursor:
            return [INT64_MAX if query.order == "newest" else 0] * len(readable)
        cursor = parse_merge_cursor(query.cursor)
        if cursor.topic_id != topic_id:
            raise TopicNotFound(f"{next(iter(readable)).topic} with id {cursor.topic_id}")
        check_history(self._log, "cursor", cursor.history)
        partition = UNSET if cursor.partition is None else cursor.partition
        if partition != query.partition or len(cursor.differences) > len(readable):
            raise InvalidRequest("cursor", "is from a page of other partitions")
        # All records of a new partition come after the cursor.
        offsets = cursor.offsets + [0] * (len(readable) - len(cursor.differences))
        for offset, kept in zip(offsets, readable.values(), strict=True):
            if offset > kept.stop:
                raise InvalidRequest("cursor", AHEAD)
            # Going backward, a reader ends at the start, and so skips nothing.
            if offset < kept.start and query.order == "oldest":
                raise OffsetOutOfRange(offset, kept.start, kept.stop)
        return offsets


async def _start_at(scanner: Scanner, name: TopicPartition, time_ms: int | UnsetType) -> int:
    return 0 if time_ms is UNSET else (await scanner.first_at(name, time_ms)).offset


async def _continue(
    scanner: Scanner,
    cursor: SearchCursor,
    name: TopicPartition,
    start: int,
    wanted: Filter,
    budget: Budget,
    is_backward: bool,
) -> Scan:
    await asyncio.sleep(0)
    if cursor.rest and cursor.rest[1] > scanner.readable(name).stop:
        raise InvalidRequest("cursor", AHEAD)
    if cursor.rest and not is_backward:
        scanner.check_offset(name, cursor.rest[0])
    offsets = range(*cursor.rest) if cursor.rest else range(start, INT64_MAX)
    return await scanner.scan(name, offsets, wanted, budget, is_backward=is_backward)


def _outlook(
    scanner: Scanner, topic: str, partitions: Sequence[int], cursor: SearchCursor
) -> tuple[int, str | None]:
    """Return the number of offsets that are left, and the next cursor, if there is one."""
    if cursor.done_count >= len(partitions):
        return 0, None
    later = partitions[cursor.done_count :]
    count = 0
    if cursor.rest is not None:
        count = len(range(*cursor.rest))
        later = later[1:]
    count += sum(len(scanner.readable(TopicPartition(topic, each))) for each in later)
    return count, cursor.text()


def _held_count(scanner: Scanner, names: Iterable[TopicPartition]) -> int:
    extents = map(scanner.reads.extent, names)
    return sum([each.high_watermark - each.stable_offset for each in extents])


async def admit_reader(
    gateway: Gateway, call: Call, topic: str, *, is_stream: bool = False
) -> Access:
    """Catch up, and check that the caller's rules and quotas let it read a topic."""
    check_topic(topic)
    await gateway.confirm()
    access = gateway.access(call.caller, call.method, Operation.READ_RECORDS)
    access.check(topic)
    await begin_reading(gateway, call, access, is_stream)
    return access


def one_partition(gateway: Gateway, topic: str, partition: int | UnsetType) -> TopicPartition:
    """Return the named partition, or the only one.  Raises InvalidRequest and TopicNotFound."""
    if partition is not UNSET:
        return TopicPartition(topic, partition)
    count = gateway.log.reads.partition_count(topic)
    if count > 1:
        problem = f"{topic} has {count} partitions, each with offsets of its own: name one"
        raise InvalidRequest("partition", problem)
    return TopicPartition(topic, 0)


async def readable_ranges(
    gateway: Gateway, scanner: Scanner, topic: str, partition: int | UnsetType
) -> dict[TopicPartition, range]:
    """Return the readable offsets of one partition, or of all.  Raises TopicNotFound."""
    count = gateway.log.reads.partition_count(topic)
    ranges = {}
    for number in range(count) if partition is UNSET else [partition]:
        name = TopicPartition(topic, number)
        ranges[name] = scanner.readable(name)
        if len(ranges) % PARTITIONS_PER_STEP == 0:
            await asyncio.sleep(0)
    return ranges


def budget_for(limits: ConsoleLimits, count: int, size_max: int | UnsetType) -> Budget:
    """Return the budget of one response that begins now."""
    budget = Budget(
        count, limits.page_size_max, asyncio.get_running_loop().time() + limits.step_timeout_s
    )
    if size_max is not UNSET:
        budget.field_size_max = size_max
    return budget


async def show(
    decoder: RecordDecoder,
    call: Call,
    found: Sequence[tuple[int, KafkaRecord]],
    query: schemas.PageQuery
    | schemas.SearchQuery
    | schemas.LatestQuery
    | schemas.TailQuery
    | schemas.HistoryQuery,
) -> list[schemas.Record]:
    """Return records with their partitions as the query asks for them: cut, and decoded."""
    shown = [shown_records(partition, [each], query.size_max)[0] for partition, each in found]
    if query.decode and found:
        await decoder.add_to(call, shown, [each for _, each in found], query.size_max)
    return shown


def shown_records(
    partition: int, records: Iterable[KafkaRecord], size_max: int | UnsetType
) -> list[schemas.Record]:
    cut = None if size_max is UNSET else size_max
    return [
        schemas.Record(
            partition,
            str(record.offset),
            record.timestamp_ms,
            shown_data(record.key, cut),
            shown_data(record.value, cut),
            [schemas.Header(name, shown_data(value, cut)) for name, value in record.headers],
        )
        for record in records
    ]


def shown_data(data: bytes | None, size_max: int | None) -> schemas.Data | None:
    if data is None:
        return None
    part = data[:size_max]
    is_cut = len(part) < len(data)
    try:
        # A cut may split the last character.
        text, _ = codecs.utf_8_decode(part, "strict", not is_cut)
    except UnicodeDecodeError:
        return schemas.Data(len(data), base64=part, truncated=is_cut)
    return schemas.Data(len(data), text, truncated=is_cut)
