"""The limits on the unfinished jobs of a queue, and the check of new delayed jobs.

Delays and retries have separate limits, so that delayed jobs do not stop other jobs.
Only the limit of retries stops deliveries, and only in the queue that has reached the limit.

An ordered queue has one limit instead of those of retries and of folding: its *look-ahead*, which
is the weight of its lines (key_lines.py).  Blocked jobs have rows, so the limit of retries could
stop the very jobs that they wait for.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from distlog.cluster.queues.key_lines import KeyLines
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.writes import FollowUp
from distlog.errors import InvalidRequest, TooManyDelayedJobs
from distlog.records.block import Block
from distlog.records.delays import DELAY_MS_MAX
from distlog.records.partitions import TopicPartition
from distlog.state.commands import Append
from distlog.state.queues.settings import has_order
from distlog.state.queues.table import ALL_DELAYED_COUNT_MAX, StoredQueue
from distlog.state.topics import Partition, Topic

# At this number of rows for retried, failed and overtaken jobs, a queue begins no new jobs.
RETRY_ROW_COUNT_MAX = 100_000
# gRPC and HTTP refuse further delayed jobs once a queue has this many.
DELAYED_COUNT_MAX = 1_000_000
# The same for an ordered queue, whose delayed jobs could otherwise fill its look-ahead for 30 days.
ORDERED_DELAYED_COUNT_MAX = 50_000
# The limit for all queues does not apply to a queue with fewer delayed jobs than this.
SPARED_DELAYED_COUNT = 10_000
# From this share of the limit on, further delayed jobs are surplus (folding.py).
# The share is above 1, so that the last batches before a refusal are delivered on time.
SURPLUS_FULLNESS = 1.1
# Folded jobs get their own rows again while the rows are below this share of the limit.
UNFOLDING_FULLNESS_MAX = 1.2
# A producer's clock may be this far ahead.
CLOCK_SKEW_MS = 60_000
# Small batches of delayed jobs share one `Written`, until that has this many jobs.
WRITTEN_COUNT_MIN = 250
# An ordered queue reads no further in a partition whose lines have this weight.
LOOK_AHEAD_MAX = 2_000_000
# The same for all partitions of all queues.  It does not apply below the spared weight.
ALL_LOOK_AHEAD_MAX = 5_000_000
SPARED_LOOK_AHEAD = 10_000


class Room(NamedTuple):
    """The actions that the limits allow a queue now."""

    may_begin_jobs: bool
    may_unfold: bool
    # Newly found delayed jobs are beyond the limit.
    has_surplus: bool
    # False if an ordered queue is at the limit of its look-ahead.
    may_look_ahead: bool = True


@dataclass(slots=True)
class Written:
    """Delayed jobs that this leader has proposed.

    The limits must count these jobs, but a queue has rows only for the jobs that it has read.
    """

    # The offsets are estimates, because other batches may be in flight.
    first: int
    end: int
    count: int
    # The delivery time of the latest job.
    due_ms: int


class Capacity:
    """Compares the queues with their limits, on the leader."""

    def __init__(self, attachment: Attachment, clock: LeaderClock) -> None:
        self._attachment = attachment
        self._clock = clock
        # By partition id, in the order of their offsets.
        self._written: dict[int, list[Written]] = {}
        # The number of all jobs in `_written`.
        self._written_count = 0
        # The weight of the lines of all ordered queues, about a second ago.
        self.all_look_ahead = 0
        # The number of their active heads at that time, which share the cache of records.
        self.active_head_count = 0

    def room_of(self, queue: StoredQueue, lines: KeyLines | None) -> Room:
        """Return the room of one partition.  `lines` is None unless the queue is ordered."""
        if lines is None:
            return self.room(queue)
        return Room(
            may_begin_jobs=True,
            may_unfold=True,
            has_surplus=False,
            may_look_ahead=self.look_ahead_fullness(lines) < 1,
        )

    def room(self, queue: StoredQueue) -> Room:
        """Return the room of an unordered queue."""
        own = queue.usage
        all_count = self._attachment.state.queues.usage.delayed_count
        with_folded_count = own.delayed_count + own.folded_count
        return Room(
            may_begin_jobs=own.retry_row_count < RETRY_ROW_COUNT_MAX,
            may_unfold=_fullness(own.delayed_count, all_count) < UNFOLDING_FULLNESS_MAX,
            has_surplus=_fullness(with_folded_count, all_count) >= SURPLUS_FULLNESS,
        )

    @staticmethod
    def retry_fullness(queue: StoredQueue) -> float:
        """Return the used share of the limit of retries."""
        return queue.usage.retry_row_count / RETRY_ROW_COUNT_MAX

    def look_ahead_fullness(self, lines: KeyLines) -> float:
        """Return the used share of the look-ahead of one partition."""
        all_share = self.all_look_ahead / ALL_LOOK_AHEAD_MAX
        return _share(lines.weight, LOOK_AHEAD_MAX, all_share, SPARED_LOOK_AHEAD)

    def delay_fullness(self, queue: StoredQueue) -> float:
        """Return the used share of the limit of delayed jobs."""
        count = self.delayed_count(queue)
        fullness = _fullness(count, self._attachment.state.queues.usage.delayed_count)
        if has_order(queue.configs):
            return max(fullness, count / ORDERED_DELAYED_COUNT_MAX)
        return fullness

    def delayed_count(self, queue: StoredQueue) -> int:
        """Count the delayed jobs that a queue has read, or that this leader has proposed."""
        return queue.usage.delayed_count + queue.usage.folded_count + sum(self._unread(queue))

    def _unread(self, queue: StoredQueue) -> Iterator[int]:
        """Yield the counts of the written delayed jobs that a queue has not read yet."""
        for partition_id in self._written.keys() & queue.positions.keys():
            cursor = queue.positions[partition_id].cursor
            for each in reversed(self._written[partition_id]):
                if each.first < cursor:
                    break
                yield each.count

    def check_delays(
        self, partition: Partition, append: Append, _is_kafka: bool, is_retry: Callable[[], bool]
    ) -> FollowUp | None:
        """The `AppendCheck` of a block's delays.  Its follow-up counts the delayed jobs."""
        block = append.block
        if block.due_ms <= 0 or is_retry():
            return None
        self._require_allowed_delays(partition, block)
        return partial(self._count_delays, partition, block)

    def _require_allowed_delays(self, partition: Partition, block: Block) -> None:
        """Raise InvalidRequest or TooManyDelayedJobs unless a block's delays are allowed."""
        topic = partition.topic
        delay_ms = self._delay_ms(block.due_ms)
        if delay_ms > DELAY_MS_MAX + CLOCK_SKEW_MS:
            problem = (
                f"{delay_ms / 86_400_000:.2f} days are more than 30: "
                "check the unit of the time, and the clocks"
            )
            raise InvalidRequest("delay", problem)
        if 0 < kept_ms(topic) <= delay_ms:
            problem = (
                f"{topic.name} keeps records for {kept_ms(topic) / 1000:.0f} s, so it would delete "
                f"the job before its time in {delay_ms / 1000:.0f} s: lengthen its retention"
            )
            raise InvalidRequest("delay", problem)
        table = self._attachment.state.queues
        all_count = table.usage.delayed_count + table.usage.folded_count + self._written_count
        if delay_ms <= 0 or all_count < min(DELAYED_COUNT_MAX, ORDERED_DELAYED_COUNT_MAX):
            return
        for each in table.by_name.values():
            if partition.partition_id in each.positions:
                may_be_full = all_count >= DELAYED_COUNT_MAX or has_order(each.configs)
                if may_be_full and self.delay_fullness(each) >= 1:
                    raise TooManyDelayedJobs(topic.name)

    def _delay_ms(self, due_ms: int) -> int:
        """Return the time until a job is due.

        While the leader distrusts a forward jump, the producer may have either time.
        """
        delay_ms = due_ms - self._clock.latest_ms()
        return delay_ms if delay_ms >= -CLOCK_SKEW_MS else due_ms - self._clock.wall_ms()

    def job_expiry_ms(self, name: TopicPartition) -> int:
        """Return when retention deletes a job that is written now; 0 if never, or it is no job."""
        replica = self._attachment.attached
        if replica is None or not (read_ids := replica.state_machine.queues.reader_counts):
            return 0
        partition = replica.state_machine.partition_by_name(name)
        if not isinstance(partition, Partition) or not (age_ms := kept_ms(partition.topic)):
            return 0
        # A topic has the id of its first partition.  A queue may not have reached a new one yet.
        if partition.partition_id in read_ids or partition.topic.topic_id in read_ids:
            return self._clock.wall_ms() + age_ms
        return 0

    def _count_delays(self, partition: Partition, block: Block) -> None:
        """Count the delayed jobs of a block that was proposed."""
        if block.due_ms <= self._clock.wall_ms() or not self._attachment.state.queues.by_name:
            return
        written = self._written.setdefault(partition.partition_id, [])
        first = max(partition.log.next_offset, written[-1].end if written else 0)
        if not written or written[-1].count >= WRITTEN_COUNT_MIN:
            written.append(Written(first, first, 0, 0))
        last = written[-1]
        last.end = first + block.record_count
        last.count += block.delayed_count
        last.due_ms = max(last.due_ms, block.due_ms)
        self._written_count += block.delayed_count

    def sweep(self) -> None:
        """Forget the written jobs that are due, or that all queues have read."""
        cursors: dict[int, int] = {}
        for queue in self._attachment.state.queues.by_name.values():
            for partition_id in self._written.keys() & queue.positions.keys():
                cursor = queue.positions[partition_id].cursor
                cursors[partition_id] = min(cursor, cursors.get(partition_id, cursor))
        now_ms = self._clock.wall_ms()
        earlier = self._written
        self.clear()
        for partition_id, cursor in cursors.items():
            kept = [
                each
                for each in earlier[partition_id]
                if each.first >= cursor and each.due_ms > now_ms
            ]
            if kept:
                self._written[partition_id] = kept
                self._written_count += sum(each.count for each in kept)

    def clear(self) -> None:
        self._written = {}
        self._written_count = 0


def _fullness(count: int, all_count: int) -> float:
    """Return the used share of the limit for a queue with `count` of `all_count` delayed jobs."""
    all_share = all_count / ALL_DELAYED_COUNT_MAX
    return _share(count, DELAYED_COUNT_MAX, all_share, SPARED_DELAYED_COUNT)


def _share(count: int, count_max: int, all_share: float, spared_count: int) -> float:
    """Return the used share of an own limit, or of a common limit that spares small counts."""
    return max(count / count_max, min(all_share, count / spared_count))


def kept_ms(topic: Topic) -> int:
    """Return the age at which a topic deletes its records; 0 if the topic has no age limit."""
    return topic.retention.age_ms if topic.settings.retention_deletes else 0
