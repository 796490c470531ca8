"""The members of queues, which join, take records, and settle those records.

The callers check permissions, and set timeouts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain, islice
from typing import Any, NamedTuple

from distlog.base.runtime import Worker
from distlog.base.stalls import Stalls
from distlog.base.throttle import Throttle
from distlog.cluster.maintenance.job import Job, paced
from distlog.cluster.queues.capacity import Capacity, kept_ms
from distlog.cluster.queues.changes import CheckNewTopic, allow_new_topic
from distlog.cluster.queues.dead_letter_places import DeadLetterPlaces
from distlog.cluster.queues.dispatch import Delivery, Dispatcher, Lock, Member, Take, Wanted
from distlog.cluster.queues.folding import Folding
from distlog.cluster.queues.read_ahead import read_ahead
from distlog.cluster.queues.record_cache import CACHE_SIZE_MAX, Chunk, RecordCache
from distlog.cluster.queues.settling import WARN_INTERVAL_S, Settling
from distlog.cluster.queues.starts import Starts, appended_ms
from distlog.cluster.queues.unread_delays import Unread, UnreadDelays
from distlog.cluster.queues.wakeups import Feed, Waiter, Wakeups
from distlog.cluster.reads.remote_reads import Downloading
from distlog.cluster.reads.topic_reads import TopicReads
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.shards.shards import Shards
from distlog.cluster.writes import Writes
from distlog.errors import (
    DistlogError,
    GroupMemberUnknown,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    QueueNotFound,
)
from distlog.records.delays import DELAY_MS_MAX
from distlog.state.commands import ConfigureQueue
from distlog.state.queues.rows import Row, Status
from distlog.state.queues.settings import QueueSettings, parse_settings
from distlog.state.queues.table import Position, StoredQueue
from distlog.state.topics import Partition, Topic

logger = logging.getLogger("distlog.consensus.queues")

# The limits for all queues together.
MEMBER_COUNT_MAX = 10_000
LOCK_COUNT_MAX = 200_000
# The limits for one member.
TOPIC_COUNT_MAX = 100
ID_LENGTH_MAX = 300
# A take passes over about this many delayed records of a partition before it tries the next
# partition.
PASSED_COUNT_MAX = 4000
# Each ready partition of a topic gets its share of the cache, but at least this many bytes.
CHUNK_SIZE_MIN = 32 << 10
# In a queue with the setting `resumes`, a new leader gives the members this long to name their
# locks.
HOLD_BACK_S = 3.0
# An idle worker calls less often than a busy worker.
# After this time, even an idle worker has noticed a frozen leader, and has joined the new leader.
REJOIN_S = 10.0
# The pause before the next read of a record that is being downloaded from the object store.
DOWNLOAD_PAUSE_MS = 50
# The pause after a read has failed.
UNREADABLE_PAUSE_MS = 5000
# How often the leader drops the rows of trimmed records.
SWEEP_INTERVAL_S = 5.0
# How many positions a sweep checks in one step of the event loop.
SWEPT_PER_STEP = 256
# One command drops at most this many rows of trimmed records.
SWEPT_ROW_COUNT_MAX = 10_000
# How often the leader looks for new topics and partitions, and for delayed jobs to fold or read.
LOOK_INTERVAL_S = 1.0
# The reasons that the leader writes into dead letters.
REJECTED = "The record was rejected."
EXHAUSTED = "The record has reached its delivery limit."
LOCK_LOST = "The record has reached its delivery limit. Its worker stopped, or its lock expired."
BEYOND_RETENTION = "The topic would delete the record before its retry is due."


class Action(Enum):
    """The ways in which a member can settle a locked record."""

    ACCEPT = auto()
    # Deliver the record again, unless this was its last delivery.
    RETRY = auto()
    # Make the record a dead letter.
    REJECT = auto()
    # Restart the timeout of the record's lock.
    RENEW = auto()
    # The member has not begun the record, so the delivery does not count.
    RETURN = auto()


class Outcome(NamedTuple):
    """A member's decision about one record."""

    partition_id: int
    offset: int
    action: Action
    # For RETRY: how long the next delivery must wait.
    delay_ms: int = 0
    # The reason to write into the record's dead letter, if the record gets one.
    reason: str = ""


@dataclass(slots=True, eq=False)
class RunningQueue:
    """A queue that has had members in this term."""

    stored: StoredQueue
    # The object that `settings` was parsed from.
    configs: dict[str, str]
    settings: QueueSettings
    wakeups: Wakeups
    members: dict[str, Member] = field(default_factory=dict)
    # By partition id.
    dispatchers: dict[int, Dispatcher] = field(default_factory=dict)


class QueueCoordinator:
    """The queues of one cluster, on one node.

    The methods raise NotLeader, NoLeader or ShuttingDown unless this node leads.
    """

    def __init__(
        self,
        attachment: Attachment,
        reads: TopicReads,
        writes: Writes,
        clock: LeaderClock,
        worker: Worker,
        capacity: Capacity,
        shards: Shards,
    ) -> None:
        self._attachment = attachment
        self._reads = reads
        self._writes = writes
        self._clock = clock
        self.records = RecordCache(reads, worker)
        self.unread_delays = UnreadDelays(reads, worker)
        self._shards = shards
        self.starts = Starts(attachment, reads, writes, clock, shards.owners)
        places = DeadLetterPlaces(attachment, writes, shards)
        self.settling = Settling(attachment, writes, self.records, places, clock, self._update)
        self.capacity = capacity
        self._folding = Folding(writes, self.records, clock)
        self.running: dict[str, RunningQueue] = {}
        # The members of all queues, as an ordered set.
        self._members: dict[Member, None] = {}
        # The term that `running` belongs to; 0 if this node does not lead.
        self._term = 0
        # The last entry that was applied when the coordinator began to serve that term.
        self._first_index = 0
        # Until this time, queues with the setting `resumes` deliver nothing: see HOLD_BACK_S.
        self._held_until_s = 0.0
        self._elected_s = 0.0
        self._stalls = Stalls()
        # The total time for which this node was stalled.
        # `_now_s` leaves that time out, so that a stall shortens neither locks nor sessions.
        self._stalled_s = 0.0
        self._lock_count = 0
        # Identifies the state of the moves that the dispatchers reflect.
        self._move_stamp: Hashable = None
        # Set for an instant whenever that state changes.
        self.moved = asyncio.Event()
        self._sweeps = Job(clock, SWEEP_INTERVAL_S)
        self._looks = Job(clock, LOOK_INTERVAL_S)
        self._folds = Job(clock, LOOK_INTERVAL_S)
        self._reads_ahead = Job(clock, LOOK_INTERVAL_S)
        self._searches = Job(clock, LOOK_INTERVAL_S)
        self._throttle = Throttle(WARN_INTERVAL_S)
        self.delivered_count = 0
        # True if the node runs in the process of its workers.
        # A job that kills the workers then also kills the node, and no worker outlives the node.
        self.is_embedded = False

    # --- Members ---------------------------------------------------------------------------------

    async def join(
        self,
        name: str,
        member_id: str,
        topics: Sequence[str],
        *,
        subject: str,
        client_id: str = "",
        client_host: str = "",
        session_s: float | None = None,
        check_new_topic: CheckNewTopic = allow_new_topic,
    ) -> Member:
        """Add a member, or change the topics of an existing member.

        A missing queue is created.  On return, the queue has stored its cursors in the topics.
        A data shard instead raises GroupMemberUnknown unless the queue reads these topics.

        Args:
            session_s: The member is removed after this long without a call; None: the queue's
                setting.
            check_new_topic: Called before the member adds a topic to the queue, now or in a take.

        Raises GroupProtocolMismatch if the name belongs to a consumer group.  Also raises
        InvalidRequest, Overloaded, UpgradeNeeded, and the errors of a write.
        """
        self._lead()
        if not 0 < len(member_id) <= ID_LENGTH_MAX or len(topics) > TOPIC_COUNT_MAX:
            raise InvalidRequest(
                "member",
                f"needs an id of 1 to {ID_LENGTH_MAX} characters, and at most {TOPIC_COUNT_MAX} "
                "topics",
            )
        if self._shards.is_data_shard:
            # A member goes on after one of its topics was deleted.
            admitted = [self.admits(name, each.name) for each in self.find_topics(topics)]
            if not (admitted and all(admitted)):
                raise GroupMemberUnknown(name[:ID_LENGTH_MAX], member_id)
        elif name not in self._attachment.state.queues.by_name:
            await self._writes.execute(lambda: ConfigureQueue(name))
        await self.start(name, topics, check_new_topic)
        queue = self.queue(name)
        if session_s is None:
            session_s = queue.settings.session_ms / 1000
        if member_id not in queue.members:
            if len(self._members) >= MEMBER_COUNT_MAX:
                raise Overloaded("the members of all queues", MEMBER_COUNT_MAX)
            new = Member(
                queue=name,
                member_id=member_id,
                subject=subject,
                topics=(),
                client_id=client_id[:ID_LENGTH_MAX],
                client_host=client_host,
                session_s=session_s,
                heard_s=self._now_s,
            )
            queue.members[member_id] = new
            self._members[new] = None
        member = self.member(name, member_id, subject)
        member.topics = tuple(dict.fromkeys(topics))
        member.session_s = session_s
        member.check_new_topic = check_new_topic
        queue.wakeups.wake(member)
        return member

    def admits(self, name: str, topic: str) -> bool:
        """On a data shard: tell whether shard 0 has added a topic to a queue."""
        queue = self._attachment.state.queues.by_name.get(name)
        found = self._attachment.state.topic_by_name(topic)
        return queue is not None and found is not None and found.topic_id in queue.starts

    def find_topics(self, names: Iterable[str]) -> list[Topic]:
        """Return those of the topics that exist."""
        return list(filter(None, map(self._attachment.state.topic_by_name, names)))

    def note_foreign_jobs(self, member: Member, *, has_lost: bool, has_trial: bool) -> None:
        """Note which records of lost workers a member has from other shards (crashes.py)."""
        isolation = member.isolation
        if (isolation.has_foreign_lost, isolation.has_foreign_trial) != (has_lost, has_trial):
            isolation.has_foreign_lost = has_lost
            isolation.has_foreign_trial = has_trial
            self._queue_of(member).wakeups.offer(member)

    def member(self, name: str, member_id: str, subject: str) -> Member:
        """Return a member, and restart its session.

        Raises GroupMemberUnknown, also if another subject has joined with that id.
        """
        self._lead()
        queue = self.running.get(name)
        member = None if queue is None else queue.members.get(member_id)
        if member is None or member.subject != subject:
            raise GroupMemberUnknown(name[:ID_LENGTH_MAX], member_id[:ID_LENGTH_MAX])
        member.heard_s = self._now_s
        return member

    def leave(self, member: Member, *, is_lost: bool = False) -> None:
        """Remove a member and release its locks, unless the member has left already.

        Args:
            is_lost: The member has disappeared without asking to leave.
        """
        if not member.has_left:
            self.release(member, is_lost=is_lost)
            member.has_left = True
            queue = self.running[member.queue]
            del self._members[member]
            del queue.members[member.member_id]
            queue.wakeups.wake(member)

    def linger(self, member: Member, session_s: float) -> None:
        """Give a member that has lost its connection `session_s` to call again, or be removed."""
        member.heard_s = self._now_s
        member.session_s = session_s

    def renew(self, member: Member) -> None:
        """Restart the timeouts of all locks of a member, if its queue allows renewals.

        Raises GroupMemberUnknown.
        """
        settings = self._queue_of(member).settings
        if settings.may_renew:
            expires_s = self._now_s + settings.lock_ms / 1000
            for lock in member.locks:
                lock.expires_s = expires_s

    def release(self, member: Member, *, is_lost: bool) -> None:
        """Release all locks of a member.  The deliveries count towards the delivery limit.

        Args:
            is_lost: The member may have crashed.
        """
        if member.has_left:
            return
        queue = self.running[member.queue]
        if is_lost:
            self._lose(queue, member.locks)
        else:
            self._release(queue, member.locks)
        queue.wakeups.offer(member)

    def queue(self, name: str) -> RunningQueue:
        """Return a queue with its present settings.  Raises QueueNotFound."""
        self._lead()
        stored = self._attachment.state.queues.by_name.get(name)
        queue = self.running.get(name)
        if queue is not None and queue.stored is not stored:
            self.forget(name)
            queue = None
        if stored is None:
            raise QueueNotFound(name[:ID_LENGTH_MAX])
        if queue is None:
            tails = self._reads.tails
            wakeups = Wakeups(tails, self._clock, lambda: self._now_s, self._next_work_ms)
            queue = RunningQueue(stored, stored.configs, parse_settings(stored.configs), wakeups)
            self.running[name] = queue
        elif queue.configs is not stored.configs:
            # Parse first: if that fails, the next call must try again.
            queue.settings = parse_settings(stored.configs)
            queue.configs = stored.configs
            queue.wakeups.update_all()
        return queue

    def _queue_of(self, member: Member) -> RunningQueue:
        """Return a member's queue, and restart the member's session.  Raises GroupMemberUnknown."""
        self._lead()
        queue = None if member.has_left else self.queue(member.queue)
        # `queue` removes all members if the queue was deleted and created again.
        if queue is None or member.has_left:
            raise GroupMemberUnknown(member.queue, member.member_id)
        member.heard_s = self._now_s
        return queue

    async def start(self, name: str, topics: Iterable[str], check: CheckNewTopic) -> None:
        """Store a cursor for each partition of these topics in which the queue has none yet."""
        for each in topics:
            queue = self.queue(name)
            topic = self._attachment.state.topic_by_name(each)
            feed = queue.wakeups.feeds.get(each)
            if topic is None or (feed is not None and feed.stamp == _stamp(queue, topic)):
                continue
            await self.starts.begin(name, queue.stored, queue.settings, topic, check)

    def _end(self, queue: RunningQueue, partition: Partition) -> int:
        committed = queue.settings.reads_committed
        return self._attachment.state.readable_end(partition, committed=committed)

    def _dispatcher(self, name: str, queue: RunningQueue, partition_id: int) -> Dispatcher | None:
        """Return the dispatcher for the queue's present position in a partition, or None."""
        position = queue.stored.positions.get(partition_id)
        found = queue.dispatchers.get(partition_id)
        if found is not None and found.position is not position:
            # The queue was reset, the topic was deleted, or the partition has moved.
            del queue.dispatchers[partition_id]
            for lock in list(found.locks.values()):
                found.unlock(lock)
            queue.wakeups.remove(found)
            found = None
        if found is None and position is not None:
            partition = self._attachment.state.partition_by_id(partition_id)
            assert partition is not None, "a position goes with its partition"
            found = Dispatcher(name, partition, position)
            queue.dispatchers[partition_id] = found
            queue.wakeups.add(found)
        return found

    # --- Taking ----------------------------------------------------------------------------------

    async def take(
        self,
        member: Member,
        *,
        count_max: int,
        size_max: int,
        wait_s: float,
        partition_ids: Sequence[int] | None = None,
        overhead_size: int = 0,
    ) -> list[Delivery]:
        """Lock and return up to `count_max` records, in no particular order.

        Waits up to `wait_s` for the first record.
        If the call fails or is cancelled, it has locked nothing.

        Args:
            size_max: The limit on the bytes of the records.  Only a single record may exceed the
                limit.
            partition_ids: The partitions to take from; None: all partitions of the member's topics.
            overhead_size: The bytes that each record adds towards `size_max`, beyond its own size.

        Raises GroupMemberUnknown, and the errors of a write.
        """
        queue = self._queue_of(member)
        deadline_s = self._clock.monotonic() + wait_s
        take = Take(member, queue.settings, count_max, size_max, overhead_size)
        waiter = Waiter(member, None if partition_ids is None else frozenset(partition_ids))
        try:
            await self._collect(queue.wakeups, take, waiter, deadline_s)
            if take.taken:
                if self.is_embedded:
                    # The oldest lock may have been the member's only lock until now, so its crash
                    # row may change, too.
                    locks = list(islice(member.locks, 1))
                    locks += [lock for lock, _ in take.taken]
                    await self.stored(self._store_crash_rows(queue, locks))
                await self._reads.confirm()
                # This raises if the member has left in the meantime.
                self._queue_of(member)
        except BaseException:
            self._return([lock for lock, _ in take.taken if lock in member.locks])
            raise
        # A late accept may have finished a record meanwhile.
        deliveries = [delivery for lock, delivery in take.taken if lock in member.locks]
        self.delivered_count += len(deliveries)
        return deliveries

    async def has_work(self, member: Member, wait_s: float) -> bool:
        """Wait up to `wait_s` until a member could take a record, but leave that record free."""
        queue = self._queue_of(member)
        deadline_s = self._clock.monotonic() + wait_s
        take = Take(member, queue.settings, count=1, size=1)
        try:
            await self._collect(queue.wakeups, take, Waiter(member, None), deadline_s)
        finally:
            self._return([lock for lock, _ in take.taken if lock in member.locks])
        return bool(take.taken)

    async def _collect(
        self, wakeups: Wakeups, take: Take, waiter: Waiter, deadline_s: float
    ) -> None:
        """Fill a take.  Return once the take has records, or at the deadline."""
        member = take.member
        wakeups.enter(waiter)
        try:
            while True:
                waiter.watch.take()
                await self.start(member.queue, member.topics, member.check_new_topic)
                waiter.feeds = self._feeds_of(member)
                news_count = waiter.news_count
                take.now_s = self._now_s
                # Topics with a suspect for this member come first.
                for feed in sorted(waiter.feeds, key=lambda each: not any(each.urgent_for(take))):
                    await self._fill_from(wakeups, take, waiter, feed)
                wait_s = deadline_s - self._clock.monotonic()
                if take.taken or wait_s <= 0:
                    return
                if not take.has_room:
                    # The member is draining for a suspect, so other members must do the work.
                    for feed in waiter.feeds:
                        wakeups.pass_on(feed)
                elif waiter.news_count != news_count:
                    # New work has appeared while this take was reading.
                    waiter.wake()
                if waiter.watch.changed:
                    await asyncio.sleep(0)
                else:
                    await wakeups.sleep(waiter, wait_s)
        finally:
            wakeups.exit(waiter)

    def _feeds_of(self, member: Member) -> list[Feed]:
        """Return the feeds of a member's topics by priority.  Equal topics take turns."""
        queue = self._queue_of(member)
        member.take_count += 1
        turn = member.take_count % max(1, len(member.topics))
        names = [*member.topics[turn:], *member.topics[:turn]]
        if member.priorities:
            names.sort(key=lambda name: -member.priorities.get(name, 0))
        feeds = []
        for name in names:
            feed = queue.wakeups.feed(name)
            topic = self._attachment.state.topic_by_name(name)
            if feed.stamp != _stamp(queue, topic):
                partitions = () if topic is None else topic.own_partitions
                found = [
                    self._dispatcher(member.queue, queue, each.partition_id) for each in partitions
                ]
                has_begun = all(found)
                if topic is not None and not found:
                    has_begun = topic.topic_id in queue.stored.starts
                feed.stamp = _stamp(queue, topic) if has_begun else None
                feed.partition_count = len(found)
            feeds.append(feed)
        return feeds

    async def _fill_from(self, wakeups: Wakeups, take: Take, waiter: Waiter, feed: Feed) -> None:
        """Give each ready partition of a topic one turn, while the take has room."""
        tried: set[Dispatcher] = set()
        take.now_s = self._now_s
        while take.has_room and self._lock_count < LOCK_COUNT_MAX:
            turns = chain(feed.urgent_for(take), feed.ready)
            untried = (each for each in turns if each not in tried and waiter.wants(each))
            dispatcher = next(untried, None)
            if dispatcher is None:
                return
            tried.add(dispatcher)
            suspect_count = len(dispatcher.suspects)
            try:
                if not await self._fill(take, dispatcher, len(feed.ready)):
                    waiter.wake()
            finally:
                wakeups.classify(dispatcher)
            if len(dispatcher.suspects) > suspect_count:
                wakeups.update(dispatcher)

    async def _fill(self, take: Take, dispatcher: Dispatcher, ready_count: int) -> bool:
        """Lock records of one partition.

        Returns False if the partition's turn has ended although it has more work.
        """

        def chunk_at(offset: int, is_fresh: bool) -> Chunk | None:
            reader = (dispatcher, take.settings.reads_committed)
            if not is_fresh and (pick := self.records.find_pick(reader, offset)):
                return pick
            # A reader has one chunk of fresh records, and one of older records.  Either may do.
            find = self.records.find
            return find((*reader, is_fresh), offset) or find((*reader, not is_fresh), offset)

        passed_count = 0
        while take.has_room and self._lock_count < LOCK_COUNT_MAX:
            queue = self._queue_of(take.member)
            partition = dispatcher.partition
            if self._dispatcher(dispatcher.queue, queue, partition.partition_id) is not dispatcher:
                break
            if self._is_quiesced(partition) or self._held_back_ms(queue, dispatcher.position):
                break
            take.settings = queue.settings
            take.now_ms = self._clock.wall_ms()
            take.now_s = self._now_s
            take.expires_s = take.now_s + queue.settings.lock_ms / 1000
            before = len(take.taken)
            room = self.capacity.room(queue.stored)
            wanted = dispatcher.fill(take, self._end(queue, partition), room, chunk_at)
            self._lock_count += len(take.taken) - before
            reader = (dispatcher, take.settings.reads_committed)
            for lock, _ in take.taken[before:]:
                if lock.row.due_ms or lock.row.delivery_count:
                    self.records.drop_pick(reader, lock.row.first)
            passed_count += len(dispatcher.changes)
            if dispatcher.changes or dispatcher.failed:
                self.settling.store_findings(dispatcher, queue.settings)
            if wanted is None:
                break
            if passed_count >= PASSED_COUNT_MAX:
                return False
            dispatcher.is_reading = True
            try:
                await asyncio.sleep(0)
                if wanted.record_count:
                    await self._read(take, dispatcher, wanted, ready_count)
            finally:
                dispatcher.is_reading = False
        return True

    async def _read(
        self, take: Take, dispatcher: Dispatcher, wanted: Wanted, ready_count: int
    ) -> None:
        """Read the wanted records into the cache.  If that fails, pause their delivery."""
        committed = take.settings.reads_committed
        partition = dispatcher.partition
        usage = self._attachment.state.queues.usage
        try:
            if wanted.is_scattered:
                await self.records.pick(
                    (dispatcher, committed),
                    partition,
                    wanted.offset,
                    dispatcher.position.rows,
                    all_count=usage.delayed_count + usage.retry_row_count,
                    committed=committed,
                )
            else:
                chunk = await self.records.read(
                    partition,
                    wanted.offset,
                    wanted.record_count,
                    committed=committed,
                    size_max=max(CHUNK_SIZE_MIN, CACHE_SIZE_MAX // 2 // ready_count),
                )
                self.records.keep((dispatcher, committed, wanted.is_fresh), chunk)
        except Downloading:
            dispatcher.pause(wanted, self._clock.wall_ms() + DOWNLOAD_PAUSE_MS, keeps_turn=True)
        except DistlogError as error:
            self._lead()
            is_current = dispatcher.is_current(self._attachment.state.queues)
            if is_current and wanted.offset >= partition.start_offset:
                dispatcher.pause(wanted, self._clock.wall_ms() + UNREADABLE_PAUSE_MS)
                if self._throttle.allows(self._clock.monotonic()):
                    logger.warning(
                        "cannot read records of a queue, retrying: fix the reported problem "
                        "group=%r topic=%s partition=%d problem=%s",
                        dispatcher.queue,
                        *partition.name,
                        error,
                    )

    def _next_work_ms(self, dispatcher: Dispatcher, now_ms: int) -> int | None:
        """Return when a partition will have work; None if only an event can bring work."""
        queue = self.running[dispatcher.queue]
        partition = dispatcher.partition
        if queue.stored.positions.get(partition.partition_id) is not dispatcher.position:
            return None
        if self._attachment.attached is None or not dispatcher.is_open(queue.settings):
            return None
        if self._is_quiesced(partition):
            return None
        if held_ms := self._held_back_ms(queue, dispatcher.position):
            return now_ms + held_ms
        room = self.capacity.room(queue.stored)
        return dispatcher.next_work_ms(now_ms, self._end(queue, partition), room)

    def _held_back_ms(self, queue: RunningQueue, position: Position) -> int:
        """Return how much longer a new leader waits for members to name their locks."""
        if not queue.settings.resumes or position.version > self._first_index:
            return 0
        return max(0, math.ceil(1000 * (self._held_until_s - self._now_s)))

    def _update(self, dispatcher: Dispatcher) -> None:
        queue = self.running.get(dispatcher.queue)
        if queue is not None:
            queue.wakeups.update(dispatcher)

    def is_empty(self, member: Member) -> bool:
        """Tell whether all records that this shard has in the topics of a member are finished."""
        queue = self._queue_of(member)
        topics = self.find_topics(member.topics)
        return all(
            self.is_finished(queue, each) for topic in topics for each in topic.own_partitions
        )

    def is_finished(self, queue: RunningQueue, partition: Partition) -> bool:
        position = queue.stored.positions.get(partition.partition_id)
        if position is None:
            return False
        return not any(position.unfinished(partition.start_offset, self._end(queue, partition)))

    def resume(self, member: Member, records: Iterable[tuple[int, int]]) -> list[bool]:
        """Lock records that a member got earlier, each given as (partition id, offset).

        Returns for each record whether the member has its lock now.
        """
        queue = self._queue_of(member)
        now_ms = self._clock.wall_ms()
        held = []
        for partition_id, offset in records:
            dispatcher = self._own_dispatcher(member, queue, partition_id, offset)
            if dispatcher and offset not in dispatcher.locks and offset not in dispatcher.settling:
                row = dispatcher.position.row_at(offset)
                has_room = len(dispatcher.locks) < queue.settings.lock_count_max
                if (
                    row is not None
                    and row.status == Status.WAITING
                    and row.due_ms <= now_ms
                    and has_room
                ):
                    expires_s = self._now_s + queue.settings.lock_ms / 1000
                    dispatcher.lock(member, row, expires_s, queue.settings)
            lock = None if dispatcher is None else dispatcher.locks.get(offset)
            held.append(lock is not None and lock.member is member)
        return held

    def begin(
        self, member: Member, records: Iterable[tuple[int, int]]
    ) -> list[asyncio.Future[Any]]:
        """Note that a member begins records, each given as (partition id, offset).

        Returns the futures to pass to `stored`.
        Records that the member has not locked are ignored.
        """
        queue = self._queue_of(member)
        locks = []
        for partition_id, offset in records:
            dispatcher = self._dispatcher(member.queue, queue, partition_id)
            lock = None if dispatcher is None else dispatcher.locks.get(offset)
            if lock is not None and lock.member is member:
                lock.has_begun = True
                locks.append(lock)
        return self._store_crash_rows(queue, locks) if self.is_embedded else []

    def _store_crash_rows(
        self, queue: RunningQueue, locks: Iterable[Lock]
    ) -> list[asyncio.Future[Any]]:
        """Store now the rows that locked records would have after a crash.

        The outcomes of the records replace these rows later.
        """
        rows: defaultdict[Dispatcher, list[Row]] = defaultdict(list)
        for lock in locks:
            row = lock.row_after_crash(queue.settings)
            if lock in lock.member.locks and row != lock.crash_row:
                lock.crash_row = row
                rows[lock.dispatcher].append(row)
        return [
            self.settling.propose_rows(
                dispatcher.queue, dispatcher.partition, dispatcher.position.version, crash_rows
            )
            for dispatcher, crash_rows in rows.items()
        ]

    def has_lock(self, member: Member, partition_id: int, offset: int) -> bool:
        dispatcher = self._dispatcher(member.queue, self._queue_of(member), partition_id)
        return dispatcher is not None and dispatcher.locks.get(offset) in member.locks

    def _own_dispatcher(
        self, member: Member, queue: RunningQueue, partition_id: int, offset: int
    ) -> Dispatcher | None:
        """Return the dispatcher of a record; None if the member cannot have got that record."""
        found = self._dispatcher(member.queue, queue, partition_id)
        if found is None or found.partition.name.topic not in member.topics:
            return None
        return found if 0 <= offset < self._end(queue, found.partition) else None

    # --- Settling --------------------------------------------------------------------------------

    def settle(
        self, member: Member, outcomes: Sequence[Outcome], *, accepts_late: bool = False
    ) -> tuple[list[bool], Sequence[asyncio.Future[Any]]]:
        """Begin to store outcomes.  They are stored even if nobody waits for them.

        Returns for each outcome whether it counts, and the futures to pass to `stored`.
        An outcome counts only if the member has the record's lock.

        Args:
            accepts_late: An ACCEPT counts even without the lock.

        Raises GroupMemberUnknown and InvalidRequest, and has then changed nothing.
        """
        queue = self._queue_of(member)
        if any(not 0 <= each.delay_ms <= DELAY_MS_MAX for each in outcomes):
            raise InvalidRequest("delay", "must be from 0 to 30 days")
        counted = []
        ended = []
        returned = []
        accepted: defaultdict[Dispatcher, list[int]] = defaultdict(list)
        # A late accept may split a row, so it needs room below the limit of retries.
        accepts_late = accepts_late and self.capacity.retry_fullness(queue.stored) < 1
        partition_ids = dict.fromkeys([each.partition_id for each in outcomes])
        dispatchers = {each: self._dispatcher(member.queue, queue, each) for each in partition_ids}
        for outcome in outcomes:
            partition_id, offset, action, _, _ = outcome
            dispatcher = dispatchers[partition_id]
            lock = None if dispatcher is None else dispatcher.locks.get(offset)
            is_counted = lock is not None and lock.member is member
            if action is Action.ACCEPT:
                if not is_counted and accepts_late:
                    own = self._own_dispatcher(member, queue, partition_id, offset)
                    is_counted = own is not None
                if is_counted and dispatcher is not None:
                    accepted[dispatcher].append(offset)
                    if lock is not None:
                        dispatcher.unlock(lock)
            elif lock is None or not is_counted:
                # All other actions need the lock.
                pass
            elif action is Action.RENEW:
                is_counted = queue.settings.may_renew
                if is_counted:
                    lock.expires_s = self._now_s + queue.settings.lock_ms / 1000
            elif action is Action.RETURN:
                lock.dispatcher.unlock(lock)
                returned.append(lock)
            else:
                lock.dispatcher.unlock(lock)
                ended.append((lock.dispatcher, lock.row, outcome))
            counted.append(is_counted)
        pending = self._store(queue, ended) + self._offer_again(returned)
        for dispatcher, offsets in accepted.items():
            pending += self.settling.accept(dispatcher, offsets)
        if outcomes:
            for dispatcher in filter(None, dispatchers.values()):
                queue.wakeups.update(dispatcher)
            queue.wakeups.offer(member)
        return counted, pending

    @staticmethod
    async def stored(pending: Sequence[asyncio.Future[Any]]) -> None:
        """Wait until the outcomes of `settle` are applied.

        Raises the errors of a write; the records may then be delivered again.
        """
        if pending:
            await asyncio.wait(pending)
        for each in pending:
            if each.cancelled():
                raise OutcomeUnknown(cause="leadership was lost before the outcome was stored")
            each.result()

    def _store(
        self, queue: RunningQueue, ended: Iterable[tuple[Dispatcher, Row, Outcome]]
    ) -> list[asyncio.Future[Any]]:
        """Propose the retries and the dead letters of records that were locked."""
        rows: dict[Dispatcher, list[Row]] = {}
        pending = []
        counts = self.settling.counts
        now_ms = self._clock.wall_ms()
        for dispatcher, old, (_, offset, action, delay_ms, reason) in ended:
            count = min(old.delivery_count + 1, 0xFFFF)
            has_failed = action is Action.REJECT or count >= queue.settings.delivery_count_max
            if delay_ms and not has_failed:
                left_ms = _retention_left_ms(dispatcher.partition, offset, now_ms)
                if left_ms <= delay_ms and queue.settings.dead_letter_topic:
                    has_failed = True
                    reason = f"{BEYOND_RETENTION} {reason}".rstrip()
                elif left_ms <= delay_ms:
                    # Wait half of the record's remaining life, and leave the rest for its attempts.
                    delay_ms = max(0, left_ms // 2)
                    self.settling.report_early_retry(dispatcher)
            due_ms = now_ms + delay_ms if delay_ms else 0
            row = Row(offset, offset + 1, due_ms, count, old.lost_count)
            if has_failed and not queue.settings.dead_letter_topic:
                rows.setdefault(dispatcher, []).append(self.settling.discard(row))
            elif has_failed:
                reason = reason or (REJECTED if action is Action.REJECT else EXHAUSTED)
                pending.append(self.settling.fail(dispatcher, queue.settings, row, reason))
            else:
                counts["retried"] += 1
                rows.setdefault(dispatcher, []).append(row)
        for dispatcher, each in rows.items():
            pending += self.settling.store(dispatcher, each)
        return pending

    def _release(self, queue: RunningQueue, locks: Iterable[Lock]) -> None:
        """End locks as if their member had asked for an immediate retry."""
        ended = [
            (each.dispatcher, each.row, Outcome(0, each.row.first, Action.RETRY)) for each in locks
        ]
        for dispatcher, row, _ in ended:
            dispatcher.unlock(dispatcher.locks[row.first])
        self._store(queue, ended)

    def _lose(self, queue: RunningQueue, locks: Iterable[Lock]) -> None:
        """End locks of a member that may have crashed."""
        rows: defaultdict[Dispatcher, list[Row]] = defaultdict(list)
        # Compute all rows before the first unlock, because each row depends on the member's other
        # locks.
        crashed = [(lock, lock.row_after_crash(queue.settings)) for lock in locks]
        for lock, row in crashed:
            lock.dispatcher.unlock(lock)
            self.settling.counts["lock_lost"] += 1
            if row.status == Status.FAILED:
                self.settling.fail(lock.dispatcher, queue.settings, row, LOCK_LOST)
            else:
                self.settling.counts["retried"] += 1
                rows[lock.dispatcher].append(row)
        for dispatcher, each in rows.items():
            self.settling.store(dispatcher, each)

    def _return(self, locks: Sequence[Lock]) -> None:
        for lock in locks:
            lock.dispatcher.unlock(lock)
        self._offer_again(locks)

    def _offer_again(self, locks: Sequence[Lock]) -> list[asyncio.Future[Any]]:
        """Make the records of ended locks available, as if they had not been delivered."""
        restored: defaultdict[Dispatcher, list[Row]] = defaultdict(list)
        for lock in locks:
            if lock.crash_row is None:
                lock.dispatcher.schedule(0, lock.row.first, lock.row.end)
            else:
                restored[lock.dispatcher].append(lock.row)
        for dispatcher in dict.fromkeys([each.dispatcher for each in locks]):
            self._update(dispatcher)
        pending = []
        for dispatcher, rows in restored.items():
            pending += self.settling.store(dispatcher, rows)
        return pending

    # --- Moves -----------------------------------------------------------------------------------

    def running_jobs(self, partition_ids: Collection[int]) -> str:
        """Describe the jobs that would run twice if these partitions moved now; "" if none."""
        self._lead()
        moving_ids = set(partition_ids)
        for name, stored in self._attachment.state.queues.by_name.items():
            count = 0
            for partition_id in moving_ids.intersection(stored.positions):
                queue = self.queue(name)
                position = stored.positions[partition_id]
                if self._held_back_ms(queue, position):
                    return f"the workers of the queue {name!r} are still joining a new leader"
                dispatcher = queue.dispatchers.get(partition_id)
                if dispatcher is not None and dispatcher.position is position:
                    count += len(dispatcher.locks) + len(dispatcher.settling)
            if count:
                return f"the queue {name!r} has {count} running {'job' if count == 1 else 'jobs'}"
        return ""

    def _is_quiesced(self, partition: Partition) -> bool:
        return partition.partition_id in self._attachment.state.moves.quiesced_ids

    def _follow_moves(self) -> None:
        """Let all takes look again if partitions have come, gone, or may deliver again."""
        state = self._attachment.state
        stamp = state.topic_table.relocation_count, state.moves.last
        if stamp == self._move_stamp:
            return
        self._move_stamp = stamp
        for name in [each for each in self.running if each in state.queues.by_name]:
            queue = self.queue(name)
            for partition_id in list(queue.dispatchers):
                self._dispatcher(name, queue, partition_id)
            queue.wakeups.start_over()
        self.moved.set()
        self.moved.clear()

    # --- Leading ---------------------------------------------------------------------------------

    @property
    def _now_s(self) -> float:
        """The time of the engine, which stands still while the node is stalled."""
        return self._clock.monotonic() - self._stalled_s

    def _lead(self) -> None:
        """Raise unless this node leads, and has applied all entries of earlier terms.

        The first call in a new term drops the members and locks of the previous term.
        """
        term = self._attachment.leading_term()
        if term != self._term:
            self.abandon()
            self._term = term
            self._first_index = self._attachment.state.last_applied_index
            self._stalls = Stalls(self._clock.monotonic(), self._attachment.replica.tick_interval_s)
            self._elected_s = self._now_s
            self._held_until_s = self._elected_s + HOLD_BACK_S

    def rejoin_left_s(self, name: str) -> float:
        """Return how much longer members of an earlier leader may need to rejoin a queue."""
        queue = self.queue(name)
        is_old = any(each.version <= self._first_index for each in queue.stored.positions.values())
        if starts := queue.stored.starts:
            # Only the newest start has an index.
            is_old = is_old or len(starts) > 1 or queue.stored.started_index <= self._first_index
        if self.is_embedded or not is_old:
            return 0.0
        rejoin_s = max(REJOIN_S, queue.settings.heartbeat_ms / 1000 + HOLD_BACK_S)
        return max(0.0, self._elected_s + rejoin_s - self._now_s)

    def forget(self, name: str) -> None:
        """Drop the members and the locks of a queue, and store nothing."""
        queue = self.running.pop(name, None)
        if queue is not None:
            queue.wakeups.close()
            for member in queue.members.values():
                member.has_left = True
                del self._members[member]
        self.settling.problems.pop(name, None)

    def abandon(self) -> None:
        """Forget all members and locks, because this node no longer leads.

        Waiting takes then fail.
        """
        for name in list(self.running):
            self.forget(name)
        self._term = 0
        for job in (self._sweeps, self._looks, self._folds, self._reads_ahead, self._searches):
            job.stop()
        self.capacity.clear()
        self.settling.stop()
        self.records.clear()
        self.unread_delays.keep_only([])

    def tick(self) -> None:
        """End expired locks and sessions.  Call this often while this node leads."""
        self._lead()
        self._stalled_s += self._stalls.tick(self._clock.monotonic())
        self._follow_moves()
        now_s = self._now_s
        self._lock_count = 0
        for member in list(self._members):
            if now_s - member.heard_s > member.session_s:
                self.leave(member, is_lost=True)
            elif now_s >= member.next_expiry_s:
                expired = [each for each in member.locks if each.expires_s <= now_s]
                self._lose(self.running[member.queue], expired)
                self.running[member.queue].wakeups.offer(member)
                member.next_expiry_s = min(
                    (each.expires_s for each in member.locks), default=float("inf")
                )
            if now_s >= member.isolation.wake_s:
                member.isolation.plan_wake(now_s)
                self.running[member.queue].wakeups.offer(member)
            self._lock_count += len(member.locks)
        if self._attachment.state.queues.by_name:
            self._sweeps.tick(self._sweep)
        if self.running:
            self._looks.tick(self._look_for_changes)
            self._folds.tick(self._fold)
            self._reads_ahead.tick(self._read_ahead)
            self._searches.tick(self._search_unread)

    def _look_for_changes(self) -> None:
        """Wake takes for the changes of topics, settings and limits, which no event reports."""
        state = self._attachment.state
        for name in list(self.running):
            if name not in state.queues.by_name:
                self.forget(name)
                continue
            queue = self.queue(name)
            for topic, feed in queue.wakeups.feeds.items():
                if feed.sleepers and feed.stamp != _stamp(queue, state.topic_by_name(topic)):
                    oldest_waiter = next(iter(feed.sleepers))
                    oldest_waiter.wake()
                queue.wakeups.pass_on(feed)

    async def _fold(self) -> None:
        """Fold the surplus of the queues that are beyond their limit of delayed jobs."""
        for queue in list(self.running.values()):
            has_surplus = self.capacity.room(queue.stored).has_surplus
            for each in list(queue.dispatchers.values()):
                if not has_surplus:
                    each.surplus_from = None
                elif each.surplus_from is not None:
                    await self._folding.fold(each, committed=queue.settings.reads_committed)
                    queue.wakeups.update(each)

    async def _read_ahead(self) -> None:
        readers = [
            (dispatcher, queue.settings.reads_committed)
            for queue in self.running.values()
            if queue.members
            for dispatcher in queue.dispatchers.values()
            if dispatcher.position.rows.usage.delayed_count
        ]
        usage = self._attachment.state.queues.usage
        all_count = usage.delayed_count + usage.retry_row_count
        await read_ahead(self.records, readers, self._clock.wall_ms(), all_count)

    async def _search_unread(self) -> None:
        places = [each for queue in self.running.values() for each in self.unread_of(queue)]
        self.unread_delays.keep_only(places)
        await self.unread_delays.search(places)

    def unread_of(self, queue: RunningQueue) -> list[Unread]:
        """Return the partitions in which a queue may have delayed jobs that it has not read."""
        if not queue.settings.has_delays:
            return []
        places = []
        for partition_id, position in queue.stored.positions.items():
            partition = self._attachment.state.partition_by_id(partition_id)
            if partition is not None and position.cursor < (end := self._end(queue, partition)):
                places.append(Unread(partition, position, end, queue.settings.reads_committed))
        return places

    async def _sweep(self) -> None:
        """Finish and report the unfinished records that were trimmed.

        Also drop the locks of deleted topics, and store the cursors that the metadata has left
        open.
        """
        self.settling.clear_problems()
        self.capacity.sweep()
        state = self._attachment.state
        for name, running in self.running.items():
            for partition_id in running.dispatchers.keys() - running.stored.positions.keys():
                self._dispatcher(name, running, partition_id)
            running.wakeups.drop_unused_feeds()
        places = [
            (name, each) for name, queue in state.queues.by_name.items() for each in queue.positions
        ]
        async for name, partition_id in paced(places, SWEPT_PER_STEP):
            with contextlib.suppress(DistlogError):
                while await self._finish_trimmed(name, partition_id):
                    pass
        ordered = [name for name, queue in state.queues.by_name.items() if queue.starts]
        async for name in paced(ordered, SWEPT_PER_STEP):
            with contextlib.suppress(DistlogError):
                await self.starts.complete(name)

    async def _finish_trimmed(self, name: str, partition_id: int) -> bool:
        """Finish the first trimmed records of a position.  Tell whether there were any."""
        position = self._attachment.state.queues.position(name, partition_id)
        partition = self._attachment.state.partition_by_id(partition_id)
        if position is None or partition is None:
            return False
        if position.first_unfinished >= partition.start_offset:
            return False
        rows = list(islice(position.unfinished(0, partition.start_offset), SWEPT_ROW_COUNT_MAX))
        gone = Row(0, rows[-1].end, status=Status.FINISHED)
        await asyncio.shield(self.settling.propose_rows(name, partition, position.version, [gone]))
        self.settling.report_loss(name, partition, sum(each.job_count for each in rows))
        return True


def _stamp(queue: RunningQueue, topic: Topic | None) -> Hashable:
    """Return a value that changes whenever a topic of a queue may need other dispatchers."""
    if topic is None:
        return ()
    return topic.topic_id, topic.partition_count, queue.stored.generation


def _retention_left_ms(partition: Partition, offset: int, now_ms: int) -> int:
    """Return how much longer a record is safe from retention by age.

    If the topic has no age limit, the result is longer than any delay.
    """
    age_ms = kept_ms(partition.topic)
    if not age_ms:
        return DELAY_MS_MAX + 1
    written_ms = appended_ms(partition, offset) or now_ms
    return written_ms + age_ms - now_ms
