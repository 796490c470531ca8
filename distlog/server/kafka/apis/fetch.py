"""Fetch: returns whole batches of the requested partitions, or waits for new records.

    offset below the end        read the batches, and write their offsets into them
    offset at the end           wait for all such partitions together, without polling
    offset in the object store  start the download; respond with the other partitions unless the
                                download finishes first
    any other offset            "out of range", after this node has confirmed that it still leads

After "out of range", a client jumps to the start or the end of the log.  So only the leader sends
that error.  Other nodes send "not leader", and the client goes to the leader.  `follower_reads.py`
decides which node serves a client.

For `read_committed`, a partition ends at its last stable offset.
The node removes aborted batches itself, so it lists no aborted transactions.

Every request belongs to a session, and reads only its due partitions (`fetch_sessions.py`).
For partitions in which its client is behind, it waits for a turn (`backlog_turns.py`).
"""

import asyncio
from collections import defaultdict
from collections.abc import Hashable, Iterable
from contextlib import closing
from functools import partial
from operator import attrgetter

import numpy as np

from distlog.cluster.reads.remote_reads import Downloading
from distlog.cluster.reads.status import Consistency
from distlog.errors import DistlogError, OffsetOutOfRange
from distlog.records.block import ATTRIBUTE_KAFKA
from distlog.records.kafka.fetching import converted_together, kafka_frames, worth_converting
from distlog.records.kafka.header import PREFIX_SIZE
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import RefusalConfirmer
from distlog.server.common.quotas import PARTITION_S
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.fetch_sessions import (
    INT32_MAX,
    FetchSession,
    Rows,
    SessionPartition,
    SessionTopic,
    TopicKey,
)
from distlog.server.kafka.handling.pacing import paced
from distlog.server.kafka.handling.request import Api, Parts, Request
from distlog.server.kafka.handling.throttling import fetch_size_max, fetched
from distlog.server.kafka.steps import follower_reads
from distlog.server.kafka.steps.brokers import NO_BROKER_ID
from distlog.server.kafka.steps.fetch_encoding import (
    PACKED_FETCH,
    PackedFetchRequest,
    ResponseWriter,
    row_type,
)
from distlog.server.kafka.steps.topic_ids import FETCH_BY_ID, resolve
from distlog.server.kafka.wire.codec import INT32, INT64
from distlog.server.kafka.wire.error_codes import Code, code_of
from distlog.storage.stored_batch import StoredBatch

# The position of the last offset delta in a batch.
LAST_OFFSET_DELTA_POSITION = 23
# A request with one of these two epochs is *full*: it names all its partitions, and ends the
# session whose id it carries.  OPENING_EPOCH also asks for a new session.
OPENING_EPOCH = 0
FINAL_EPOCH = -1
READ_COMMITTED = 1
# Records of gRPC clients up to this size are converted on the event loop.
CONVERTED_SIZE_MAX = 64 << 10
# The size of the records in a response while clients leave too many responses unread.
SMALL_FETCH_SIZE = 64 << 10
# Only reading a batch shows whether it fits, and a batch that does not fit is dropped.  A request
# reads no further partitions once the dropped bytes exceed both DROPPED_PART_MAX of the delivered
# bytes and DROPPED_SIZE_MIN.  The client gets the skipped partitions with its next requests.
DROPPED_PART_MAX = 1 / 4
DROPPED_SIZE_MIN = 64 << 10
# A request also stops reading if less than this fraction of the response is free, and the records
# of the last partition would not fit again.
UNUSED_PART_MAX = 1 / 8
# A read takes at most this many bytes more than fit, to allow for the prefixes in the store.
READ_MARGIN_MAX = 8 << 10
# A request lets other tasks run after reading for this long.
STEP_S = 0.002


async def fetch(context: KafkaContext, request: Request, body: PackedFetchRequest) -> Parts:
    sessions = context.fetch_sessions
    session = _session_of(context, request, body)
    if isinstance(session, Code):
        return ResponseWriter(request).finish(request.note(session), 0)
    session.is_in_use = True
    try:
        with closing(Fetch(context, request, body, session)) as running:
            return await running.run()
    except BaseException:
        # The session may have counted data as sent that the client will never get.
        sessions.remove(session.key)
        raise
    finally:
        session.is_in_use = False
        if session.key is None:
            session.close()


def _session_of(
    context: KafkaContext, request: Request, body: PackedFetchRequest
) -> FetchSession | Code:
    """Return the session of a request, which may be new, or the error of the request."""
    sessions = context.fetch_sessions
    subject = request.caller.subject
    version = request.version
    session = sessions.find(body.session_id, subject)
    if body.session_epoch in (OPENING_EPOCH, FINAL_EPOCH):
        if session is not None:
            sessions.remove(session.key)
        session = sessions.find(request.caller, subject)
        if session is None or session.version != version or body.session_epoch == OPENING_EPOCH:
            return FetchSession(context.log.reads.tails, subject, version)
    elif session is None:
        return Code.FETCH_SESSION_ID_NOT_FOUND
    elif session.epoch != body.session_epoch or session.is_in_use:
        return Code.INVALID_FETCH_SESSION_EPOCH
    elif (session.version >= FETCH_BY_ID) != (version >= FETCH_BY_ID):
        return Code.FETCH_SESSION_TOPIC_ID_ERROR
    else:
        session.epoch = session.epoch % INT32_MAX + 1
    return session


class Fetch:
    """One request, from its partitions to its response."""

    def __init__(
        self,
        context: KafkaContext,
        request: Request,
        body: PackedFetchRequest,
        session: FetchSession,
    ) -> None:
        self._context = context
        self._request = request
        self._body = body
        self._session = session
        self._by_id = request.version >= FETCH_BY_ID
        self._is_full = body.session_epoch in (OPENING_EPOCH, FINAL_EPOCH)
        self._is_committed = body.isolation_level == READ_COMMITTED
        self._access = request.access()
        # The name and the error of each topic that was checked under the present conditions.
        self._resolved: dict[SessionTopic, tuple[str, int]] = {}
        # The partitions that were due, in the order of their first read.
        self._read: dict[SessionPartition, None] = {}
        # The partitions that wait for the object store.
        self._cold: list[SessionPartition] = []
        # Bytes of records so far.  Only the first batch may exceed `_size_max`.
        self._size = 0
        self._size_max = min(context.limits.fetch_size_max, body.max_bytes)
        # Since when the request has its turn; None: it has none.
        self._turn_began_at_s: float | None = None
        # The turn is over, or has not come in time.  The request reads no more backlog.
        self._is_turn_over = False
        # When the request next lets other tasks run.
        self._step_ends_at_s = 0.0
        # The client has used up a quota, so the response has no records.
        self._is_throttled = False
        # The request waits no longer: its time is over, or a partition has an error or more records
        # than fit.
        self._is_ready = False
        # This node leads, or may serve the client as a follower.
        self._serves = False
        # The follower to which the leader sends the client.
        self._replica = NO_BROKER_ID

    async def run(self) -> Parts:
        context = self._context
        body = self._body
        session = self._session
        wait_s = min(body.max_wait_ms / 1000, context.limits.fetch_wait_max_s)
        if self._request.meter is not None:
            self._size_max = await fetch_size_max(self._request, max(self._size_max, 1), wait_s)
            self._is_throttled = not self._size_max
        if self._is_full:
            await self._name_all()
        else:
            await self._name_changes()
        request = self._request
        rack = body.rack_id
        positions = session.positions()
        self._replica = follower_reads.preferred_replica(context, request, rack, positions)
        await self._read_due()
        self._keep_session()
        deadline_s = self._request.began_at_s + (wait_s if session.partition_count else 0)
        loop = asyncio.get_running_loop()
        while self._size < body.min_bytes and loop.time() < deadline_s:
            if self._is_ready or context.is_stopping:
                break
            await self._wait(deadline_s)
            await self._read_due()
        if self._replica != NO_BROKER_ID and any(
            each.preferred_replica >= 0 for each in self._read
        ):
            context.stats.redirect_count += 1
        await self._check_again()
        return await self._respond()

    def close(self) -> None:
        """Release the turn and the memory.  From now on, the connection counts the response."""
        self._release_turn()
        self._context.stats.unread_size -= self._size

    # --- The session ---

    async def _name_all(self) -> None:
        """Replace the partitions of the session by the partitions of the request."""
        session = self._session
        row = row_type(self._request.version)
        named: defaultdict[TopicKey, list[bytes]] = defaultdict(list)
        for each in self._body.topics:
            named[each.topic_id if self._by_id else each.topic].append(each.partitions)
        async for key in paced([key for key in session.topics if key not in named]):
            session.forget(key)
        async for position, (key, mentions) in paced(enumerate(named.items())):
            rows = session.name_all(key, position, b"".join(mentions), row)
            if len(rows):
                await self._update(session.topics[key], rows)

    async def _name_changes(self) -> None:
        """Add, change and remove the partitions that an incremental request names."""
        session = self._session
        row = row_type(self._request.version)
        async for each in paced(self._body.topics):
            if each.partitions:
                topic = session.topic(each.topic_id if self._by_id else each.topic)
                await self._update(topic, np.frombuffer(each.partitions, row))
        async for gone in paced(self._body.forgotten_topics_data):
            session.forget(gone.topic_id if self._by_id else gone.topic, gone.partitions)

    async def _update(self, topic: SessionTopic, rows: Rows) -> None:
        columns = [
            rows[name].tolist() for name in ("partition", "fetch_offset", "partition_max_bytes")
        ]
        # All rows of a full request come in the order of their slots.
        has_all = rows is topic.rows
        async for slot, row in paced(enumerate(zip(*columns, strict=True))):
            partition = self._session.update(topic, *row)
            if has_all:
                partition.slot = slot

    def _keep_session(self) -> None:
        sessions = self._context.fetch_sessions
        session = self._session
        key: Hashable = session.key
        if key is None and all(code for _, code in self._resolved.values()):
            # The node keeps no session for a client that may read none of its topics.
            return
        if self._body.session_epoch == OPENING_EPOCH:
            key = sessions.new_id()
        elif self._is_full:
            key = self._request.caller
        if not session.partition_count:
            sessions.remove(session.key)
        elif key is not None:
            sessions.keep(key, session, self._request.began_at_s)

    # --- Reading ---

    def _conditions(self) -> object:
        """Return everything that a partition's response depends on, apart from its log."""
        context = self._context
        role = context.log.is_leader, context.role_change_count, self._serves, self._replica
        rights = context.gate.change_count, self._request.caller.aliases
        return role, rights, self._is_committed, self._request.version

    def _take_due(self) -> Iterable[SessionPartition]:
        """Return the partitions to read now, in the order in which they may fill the response."""
        session = self._session
        conditions = self._conditions()
        if session.conditions != conditions:
            self._access = self._request.access()
            session.conditions = conditions
            self._resolved.clear()
            session.make_all_due()
        due = session.watch.take()
        due.update(dict.fromkeys(self._cold))
        self._cold = []
        return sorted(due, key=SessionPartition.request_order) if self._is_full else due

    async def _read_due(self) -> None:
        """Read more of every due partition, up to the limit."""
        context = self._context
        self._serves = await follower_reads.serves(context, self._request, self._body.rack_id)
        refusals = RefusalConfirmer(context.log, context.limits.read_timeout_s)
        dropped_size = 0
        last_size = 0
        self._step_ends_at_s = context.clock.monotonic() + STEP_S
        async for each in paced(self._take_due()):
            self._read[each] = None
            size_before = each.size
            each.download = None
            size_left = self._size_left()
            is_nearly_full = size_left < min(last_size, self._size_max * UNUSED_PART_MAX)
            drops_too_much = dropped_size > max(DROPPED_SIZE_MIN, self._size * DROPPED_PART_MAX)
            if is_nearly_full or drops_too_much:
                size_left = 0
            is_leader = context.log.is_leader
            try:
                if self._may_read(each):
                    dropped_size += await self._read_one(each, size_left)
            except Downloading as downloading:
                each.download = downloading.done
                each.has_more = False
                self._cold.append(each)
            except DistlogError as error:
                # The confirmation may take seconds.
                self._release_turn()
                each.code = code_of(await refusals.confirmed(error) if is_leader else error)
            if each.code and not is_leader:
                # A follower may lack the topic, the permission or an intact copy, so only the
                # leader reports such errors.
                each.refuse(Code.NOT_LEADER_OR_FOLLOWER)
            added_size = each.size - size_before
            if added_size:
                last_size = added_size
            if each.code or each.has_more or each.preferred_replica >= 0:
                self._is_ready = True
            if added_size and context.clock.monotonic() >= self._step_ends_at_s:
                await self._end_step()
        self._release_turn()

    def _size_left(self) -> int:
        """Return the room in the response, which shrinks if all responses take much memory."""
        if self._context.stats.unread_size >= self._context.limits.unread_size_max:
            return min(self._size_max, SMALL_FETCH_SIZE) - self._size
        return self._size_max - self._size

    def _may_read(self, wanted: SessionPartition) -> bool:
        """Check the topic, the permission and this node's role; on failure, set `wanted.code`."""
        topic = wanted.topic
        if topic not in self._resolved:
            self._resolved[topic] = resolve(self._context.log, topic.key, self._access)
        name, code = self._resolved[topic]
        if wanted.partition < 0:
            wanted.refuse(Code.UNKNOWN_TOPIC_OR_PARTITION)
        elif code:
            wanted.refuse(code)
        elif not self._serves:
            wanted.code = Code.NOT_LEADER_OR_FOLLOWER
        elif wanted.log.topic != name:
            wanted.log = TopicPartition(name, wanted.partition)
        return not wanted.code

    async def _read_one(self, wanted: SessionPartition, response_left: int) -> int:
        """Add the next batches of a partition to the response.

        Return the size of the batches that were read but did not fit.
        """
        context = self._context
        is_first = not self._size and not self._is_throttled
        extent = context.log.reads.extent(wanted.log)
        # In the same step as `extent`, so that no change is missed.
        self._session.follow(wanted, extent.partition_id)
        start_offset = extent.start_offset
        end = extent.high_watermark
        wanted.start_offset = start_offset
        wanted.high_watermark = end
        if wanted.offset > end and not context.log.is_leader:
            follower_reads.note_ahead(self._request, wanted.log, wanted.offset)
        elif not start_offset <= wanted.offset <= end:
            raise OffsetOutOfRange(wanted.offset, start_offset, end)
        wanted.stable_offset = extent.stable_offset
        if self._replica != NO_BROKER_ID:
            wanted.preferred_replica = self._replica
            return 0
        if self._is_committed:
            end = wanted.stable_offset
        is_behind = wanted.known_end is None or wanted.offset < wanted.known_end
        wanted.known_end = end
        if wanted.offset >= end:
            return 0
        size_left = min(response_left, wanted.size_max - wanted.size)
        wanted.has_more = True
        if size_left <= 0 and not is_first:
            return 0
        if is_behind and self._is_turn_over:
            return 0
        if is_behind and self._turn_began_at_s is None:
            await self._take_turn()
            # The log and the free memory may have changed meanwhile.
            return await self._read_one(wanted, self._size_left())
        # The store adds less than an eighth to the smallest Kafka batch.
        size_max = max(size_left + min(size_left // 8, READ_MARGIN_MAX), 1)
        batches = await context.log.reads.read(
            wanted.log,
            wanted.offset,
            size_max=context.backlog_turns.read_size(size_max) if is_behind else size_max,
            consistency=Consistency.LOCAL,
            uncommitted=not self._is_committed,
            waits=False,
        )
        # A full batch of distlog's producer is a little larger than Kafka's default limit for a
        # partition.  So the partition's first batch may exceed that limit.
        room = size_left if wanted.size else response_left
        fits = is_first or len(batches[0].frames) <= room
        converted = await _converted_together(context, batches) if fits else {}
        for number, batch in enumerate(batches):
            if number and context.clock.monotonic() >= self._step_ends_at_s:
                await self._end_step()
                if is_behind and self._is_turn_over:
                    return 0
            if batch.attributes & ATTRIBUTE_KAFKA:
                with batch.guard():
                    parts = kafka_frames(
                        batch,
                        wanted.offset,
                        size_left,
                        at_least_one=is_first,
                        epoch_offset=extent.epoch_offset,
                    )
            else:
                parts = await _converted(
                    context,
                    batch,
                    wanted,
                    size_left if wanted.size else response_left,
                    converted.get(number),
                    is_first=is_first,
                    epoch_offset=extent.epoch_offset,
                )
            if not parts:
                return sum(len(each.frames) for each in batches[number:])
            if wanted.size and INT64.unpack_from(parts[0])[0] < wanted.offset:
                # Compaction has merged batches since the last read.
                # Some clients would deliver the records of the overlap twice.
                return 0
            size = sum(map(len, parts))
            if size < len(batch.frames) // 2:
                # A view would keep the whole stored batch in memory, uncounted.
                parts = [bytes(each) for each in parts]
            self._size += size
            context.stats.unread_size += size
            wanted.parts += parts
            wanted.size += size
            wanted.offset = end_of(parts)
            size_left = size_left - size
            is_first = False
            if wanted.offset < batch.base_offset + batch.record_count:
                return 0
        wanted.has_more = wanted.offset < end
        return 0

    async def _wait(self, deadline_s: float) -> None:
        """Wait until a partition may have more records, the node's role changes, or time is up."""
        context = self._context
        session = self._session
        if session.conditions != self._conditions():
            return
        watch = session.watch
        downloads = [each.download for each in self._cold if each.download]
        loop = asyncio.get_running_loop()
        if not context.log.is_leader and loop.time() + follower_reads.STALE_MAX_S < deadline_s:
            # A follower that is cut off gets no event, so it checks itself from time to time.
            timer = loop.call_later(follower_reads.STALE_MAX_S, watch.wake)
        else:
            timer = loop.call_at(deadline_s, self._time_out)
        context.fetch_waits[watch] = None
        for download in downloads:
            download.add_done_callback(watch.wake)
        try:
            await context.log.reads.tails.wait_for_change(watch, session.partition_count)
        finally:
            timer.cancel()
            del context.fetch_waits[watch]
            for download in downloads:
                download.remove_done_callback(watch.wake)

    def _time_out(self) -> None:
        self._is_ready = True
        self._session.watch.wake()

    # --- Sharing the node ---

    async def _take_turn(self) -> None:
        context = self._context
        limits = context.limits

        def has_memory() -> bool:
            return context.stats.unread_size < limits.backlog_unread_size_max

        if await context.backlog_turns.take(limits.read_timeout_s, has_memory):
            self._turn_began_at_s = context.clock.monotonic()
        else:
            self._is_turn_over = True

    async def _end_step(self) -> None:
        """Let other tasks run, and note whether the turn is over."""
        await asyncio.sleep(0)
        now_s = self._context.clock.monotonic()
        self._step_ends_at_s = now_s + STEP_S
        if self._turn_began_at_s is not None:
            self._is_turn_over = self._context.backlog_turns.is_over(now_s - self._turn_began_at_s)

    def _release_turn(self) -> None:
        if self._turn_began_at_s is not None:
            self._turn_began_at_s = None
            self._context.backlog_turns.release()

    # --- The response ---

    async def _check_again(self) -> None:
        """Refuse partitions whose permission or topic has changed since they were read.

        The policy may have changed, or a topic's name may have passed to a new topic.
        """
        is_outdated = self._session.conditions != self._conditions()
        if not self._by_id and not is_outdated:
            return
        access = self._request.access() if is_outdated else None
        codes = {}
        async for topic in paced(self._resolved):
            _, code = resolve(self._context.log, topic.key, access)
            if code:
                codes[topic] = code if self._context.log.is_leader else Code.NOT_LEADER_OR_FOLLOWER
        if not codes:
            return
        for each in self._read:
            if each.topic in codes:
                each.refuse(codes[each.topic])

    async def _respond(self) -> Parts:
        session = self._session
        writer = ResponseWriter(self._request)
        changed: defaultdict[SessionTopic, list[SessionPartition]] = defaultdict(list)
        read = (
            sorted(self._read, key=SessionPartition.request_order) if self._is_full else self._read
        )
        async for each in paced(read):
            if self._request.note(each.code):
                # After an error, the client reads these records again, from the leader.
                each.parts = []
                each.size = 0
            if writer.note_head(each) or each.size or each.code or each.preferred_replica >= 0:
                changed[each.topic].append(each)
        if self._is_full:
            topics = sorted(session.topics.values(), key=attrgetter("position"))
            async for topic in paced(topics):
                writer.add_all(topic, changed.get(topic, ()))
        else:
            async for topic, partitions in paced(changed.items()):
                writer.add_some(topic, partitions)
        fetched(self._request, self._size > 0, PARTITION_S * len(self._read))
        session.end_request(self._read)
        return writer.finish(Code.NONE, session.key if isinstance(session.key, int) else 0)


async def _converted_together(
    context: KafkaContext, batches: list[StoredBatch]
) -> dict[int, bytes]:
    """As `converted_together`.  The worker converts many bytes."""
    groups = worth_converting(batches)
    size = sum([len(batch.frames) for group in groups.values() for batch in group.values()])
    if size < CONVERTED_SIZE_MAX:
        return converted_together(groups)
    return await context.worker.submit(converted_together, groups)


async def _converted(
    context: KafkaContext,
    batch: StoredBatch,
    wanted: SessionPartition,
    size_max: int,
    converted: bytes | None,
    *,
    is_first: bool,
    epoch_offset: int,
) -> list[bytes | memoryview]:
    """Return records of gRPC clients as a Kafka batch.  The worker converts large batches."""
    has_append_time = context.log.reads.settings(wanted.log.topic).configs.has_append_time
    frames = partial(
        kafka_frames,
        batch,
        wanted.offset,
        size_max,
        at_least_one=is_first,
        has_append_time=has_append_time,
        epoch_offset=epoch_offset,
        converted=converted,
    )
    with batch.guard():
        if converted or len(batch.frames) < CONVERTED_SIZE_MAX:
            return frames()
        return await context.worker.submit(frames)


def end_of(parts: Parts) -> int:
    """Return the offset after the last Kafka batch in `parts`.

    `parts` holds either one batch in one piece, or batches in two pieces each.
    """
    if len(parts) == 1:
        head = parts[0]
        delta_position = LAST_OFFSET_DELTA_POSITION
    else:
        head = parts[-2]
        delta_position = LAST_OFFSET_DELTA_POSITION - PREFIX_SIZE
    base_offset = INT64.unpack_from(head)[0]
    last_offset_delta = INT32.unpack_from(parts[-1], delta_position)[0]
    return int(base_offset + last_offset_delta) + 1


APIS = (Api(PACKED_FETCH, 4, 18, Operation.READ_RECORDS, fetch, waits=True),)
