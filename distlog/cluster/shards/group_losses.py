"""Notices records that a trim deletes before a consumer group has committed them.

A group has lost records while its committed offset lies before the start of a partition.  The
offsets show that until the group commits again.  This module remembers what they do not show:

- when the start of a partition passed each offset, which dates a group's first loss;
- which deleted offsets had no records, and so are no loss;
- the commits that jumped over deleted records, as those of a slow consumer do;
- the consumers that went on without a commit, as librdkafka does in a quiet partition.

    trim on shard 0 ------------------------------> History of the partition
    trim on a data shard -> its leader -> TRIMMED ->      |
    commit on shard 0 --------------------------------> Loss of the group

A trim and a commit take constant time, however many groups there are.  Only the gaps are stored
(state/gaps.py).  A node that has not seen a trim dates the loss by the group's last advance, which
is never later.  Mirror topics have no losses, because their groups read at the source.
"""

import logging
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import Tasks, log_failure
from distlog.base.throttle import Throttle
from distlog.cluster.groups.group_progress import PartitionProgress
from distlog.cluster.replica.replica import Replica
from distlog.cluster.rounds import Job
from distlog.cluster.shards.links import Links, Method, Origin
from distlog.errors import DistlogError
from distlog.state.groups.stored import CommittedOffset
from distlog.state.machine import StateMachine
from distlog.state.tables import Trim
from distlog.state.topics import ForeignPartition, Partition, Topic

logger = logging.getLogger("distlog.consensus.group_losses")

# Trims and jumps are remembered for this long: one day.
MEMORY_MS = 24 * 3600 * 1000
# The trims of a partition within this time share the time of the first.
PRECISION_MS = 30 * 60 * 1000
WARN_INTERVAL_S = 60.0
# A data shard repeats a report that has failed after this time.
REPORT_INTERVAL_S = 5.0
REPORT_TIMEOUT_S = 3.0

# By partition id.
TRIMMED = Method("Trimmed", dict[int, Trim], bool)
# For partition ids: a trim from each start to itself, which tells where the deleted records end.
STARTS = Method("Starts", list[int], dict[int, Trim])


class Loss(NamedTuple):
    """The deleted offsets that a group had not committed."""

    offset_count: int
    first_ms: int
    # None until the group has gone on behind the deleted records.
    last_ms: int | None

    def plus(self, other: Loss | None) -> Loss:
        if other is None:
            return self
        if self.last_ms is None or other.last_ms is None:
            last_ms = None
        else:
            last_ms = max(self.last_ms, other.last_ms)
        offset_count = self.offset_count + other.offset_count
        return Loss(offset_count, min(self.first_ms, other.first_ms), last_ms)

    def age_ms(self, now_ms: int) -> int:
        """Return the time since the group has skipped the records; 0 until it has."""
        return 0 if self.last_ms is None else max(0, now_ms - self.last_ms)


@dataclass(slots=True)
class History:
    """The recent trims of one partition, without a gap between them."""

    # The offsets before this one were deleted at unknown times.
    first_offset: int
    start_offset: int
    # A pair for each trim, in ascending order: one past the last deleted record that readers could
    # see, and the time of the trim.
    steps: list[tuple[int, int]] = field(default_factory=list)
    # The time of the last step, without rounding; 0 if it is unknown.
    last_ms: int = 0

    @property
    def records_end(self) -> int:
        """One past the last deleted record.  The offsets up to `start_offset` had none."""
        return self.steps[-1][0] if self.steps else self.first_offset

    def add(self, trim: Trim, now_ms: int) -> None:
        self.start_offset = max(self.start_offset, trim.start_offset)
        if trim.records_end <= self.records_end:
            return
        self.last_ms = now_ms
        if self.steps and now_ms - self.steps[-1][1] < PRECISION_MS:
            _, now_ms = self.steps.pop()
        self.steps.append((trim.records_end, now_ms))
        while now_ms - self.steps[0][1] > MEMORY_MS:
            self.first_offset, _ = self.steps.pop(0)

    def loss(self, offset: int, advanced_ms: int) -> Loss | None:
        """Return the loss of a group that has been at an offset since `advanced_ms`."""
        if offset >= self.records_end:
            return None
        deleted_ms = 0
        if offset >= self.first_offset:
            deleted_ms = next(time_ms for end, time_ms in self.steps if offset < end)
        return Loss(self.records_end - offset, max(deleted_ms, advanced_ms), None)


class GroupLosses:
    """What one node knows about the losses of all groups."""

    def __init__(self, tasks: Tasks, clock: Clock, links: Links, *, is_data_shard: bool) -> None:
        self._clock = clock
        self._links = links
        self._is_data_shard = is_data_shard
        # Set by `attach`, before which the node neither applies entries nor takes calls.
        self._state: StateMachine
        # By partition id.
        self._histories: dict[int, History] = {}
        # The losses that each group has skipped.
        self._skipped: dict[str, Loss] = {}
        # By group and partition id: the start at which its members went on without a commit.
        self._resumed: dict[str, dict[int, int]] = {}
        # On a data shard, by partition id: the trims that shard 0 does not know yet.
        self._unreported: dict[int, Trim] = {}
        # Whether a trim has happened since the last attempt to report.
        self._has_news = False
        self._reports = Job(tasks.child(log_failure), clock, REPORT_INTERVAL_S)
        self._throttle = Throttle(WARN_INTERVAL_S)
        links.serve(TRIMMED, self._answer)
        links.serve(STARTS, self._answer_starts)

    def attach(self, replica: Replica) -> None:
        """Follow the state of a new replica."""
        state = replica.state_machine
        self._state = state
        self._histories.clear()
        self._skipped.clear()
        self._resumed.clear()
        self._unreported.clear()
        state.trimmed.append(self._queue_report if self._is_data_shard else self._trimmed)
        state.topic_deleted.append(self._topic_deleted)
        state.groups.moved.append(self._moved)
        state.groups.dropped.append(self._group_dropped)

    async def learn(self, progress: Iterable[PartitionProgress]) -> None:
        """Ask the owners about the trims that this node has not seen.  Await this before `of`."""
        unknown: dict[int, set[int]] = {}
        for each, partition in self._before_start(progress):
            if self._history(partition.partition_id, each.start_offset) is None:
                unknown.setdefault(partition.shard, set()).add(partition.partition_id)
        for shard, ids in unknown.items():
            # Without an answer, all deleted offsets count as records.
            with suppress(DistlogError):
                trims = await self._links.call(shard, STARTS, sorted(ids), REPORT_TIMEOUT_S)
                for partition_id, trim in trims.items():
                    self._add(partition_id, trim, 0)

    def of(self, group: str, progress: Iterable[PartitionProgress]) -> Loss | None:
        """Return a group's loss in these partitions, plus what it has skipped within a day."""
        total = None
        if group in self._skipped:
            total = self._recently_skipped(group, self._clock.wall_ms())
        for each, partition in self._before_start(progress):
            history = self._history(partition.partition_id, each.start_offset)
            history = history or History(each.start_offset, each.start_offset)
            topic_id = partition.topic.topic_id
            advanced_ms = self._state.groups.advanced_ms(group, topic_id, each.partition)
            if loss := history.loss(each.offset or 0, advanced_ms or 0):
                if self._has_resumed(group, each, partition.partition_id, history):
                    loss = loss._replace(last_ms=max(history.last_ms, loss.first_ms))
                total = loss.plus(total)
        return total

    def _before_start(
        self, progress: Iterable[PartitionProgress]
    ) -> Iterator[tuple[PartitionProgress, Partition | ForeignPartition]]:
        for each in progress:
            if each.offset is not None and each.offset < each.start_offset:
                topic = self._state.topic_by_name(each.topic)
                if partition := _unless_mirrored(topic, each.partition):
                    yield each, partition

    def _history(self, partition_id: int, start_offset: int) -> History | None:
        """Return a partition's history, if it reaches up to this start."""
        history = self._histories.get(partition_id)
        return history if history and history.start_offset >= start_offset else None

    def _has_resumed(
        self, group: str, progress: PartitionProgress, partition_id: int, history: History
    ) -> bool:
        """Tell whether a group has gone on behind the deleted records, without a commit.

        Its members have, if nothing is left to read, or if they have joined or committed since the
        trim.  Such a loss dates from the trim, so that no restart of a node renews it.
        """
        stored = self._state.groups.find(group)
        is_alive = self._state.groups.used_ms(group) > history.last_ms
        if stored and stored.members and (is_alive or not progress.lag):
            self._resumed.setdefault(group, {})[partition_id] = progress.start_offset
        return self._resumed.get(group, {}).get(partition_id, 0) >= history.records_end

    def _recently_skipped(self, group: str, now_ms: int) -> Loss | None:
        loss = self._skipped.get(group)
        return loss if loss and loss.age_ms(now_ms) <= MEMORY_MS else None

    # --- Events on shard 0 -----------------------------------------------------------------------

    def _trimmed(self, partition_id: int, trim: Trim) -> None:
        self._add(partition_id, trim, self._state.entry_ms)

    def _add(self, partition_id: int, trim: Trim, now_ms: int) -> None:
        history = self._history(partition_id, trim.old_start_offset)
        if history is None:
            first_offset = min(trim.old_start_offset, trim.records_end)
            history = History(first_offset, trim.old_start_offset)
            self._histories[partition_id] = history
        history.add(trim, now_ms)

    def _moved(self, group: str, new: CommittedOffset, old_offset: int, since_ms: int) -> None:
        partition = _unless_mirrored(self._state.topic_by_id(new.topic_id), new.partition)
        if partition is None:
            return
        history = self._histories.get(partition.partition_id)
        # A commit within the deleted offsets is for records that the consumer had fetched in time.
        if history is None or not 0 <= old_offset < history.records_end <= new.offset:
            return
        loss = history.loss(old_offset, since_ms)
        assert loss is not None
        # The entry's time, so that a replay of the journal does not renew an old loss.
        now_ms = self._state.entry_ms
        resumed_offset = self._resumed.get(group, {}).pop(partition.partition_id, 0)
        # The first commit of members that have resumed earlier is no new loss.
        is_known = resumed_offset >= history.records_end
        last_ms = max(history.last_ms, loss.first_ms) if is_known else now_ms
        loss = Loss(loss.offset_count, min(loss.first_ms, now_ms), last_ms)
        self._skipped[group] = loss.plus(self._recently_skipped(group, now_ms))
        if self._throttle.allows(self._clock.monotonic()):
            logger.warning(
                "records were deleted before a consumer group committed them: lengthen the "
                "retention, or add consumers group=%r topic=%s partition=%d offsets=%d",
                group,
                *partition.name,
                loss.offset_count,
            )

    def _group_dropped(self, group: str) -> None:
        self._skipped.pop(group, None)
        self._resumed.pop(group, None)

    def _topic_deleted(self, topic: Topic) -> None:
        for partition in topic.partitions:
            for starts in self._resumed.values():
                starts.pop(partition.partition_id, None)
            self._histories.pop(partition.partition_id, None)
            self._unreported.pop(partition.partition_id, None)

    async def _answer(self, _origin: Origin, trims: dict[int, Trim]) -> bool:
        for partition_id, trim in trims.items():
            if partition_id in self._state.topic_table.foreign:
                self._add(partition_id, trim, self._clock.wall_ms())
        return True

    async def _answer_starts(self, _origin: Origin, partition_ids: list[int]) -> dict[int, Trim]:
        trims = {}
        for partition_id in partition_ids:
            partition = self._state.partition_by_id(partition_id)
            # An answer that overtakes a report would take away the time of its trim.
            if partition is not None and partition_id not in self._unreported:
                start = partition.start_offset
                records_end = self._state.gaps.records_end(partition_id, start)
                trims[partition_id] = Trim(start, records_end, start)
        return trims

    # --- Reports of a data shard -----------------------------------------------------------------

    def _queue_report(self, partition_id: int, trim: Trim) -> None:
        if earlier := self._unreported.get(partition_id):
            records_end = max(earlier.records_end, trim.records_end)
            trim = Trim(earlier.old_start_offset, records_end, trim.start_offset)
        self._unreported[partition_id] = trim
        self._has_news = True

    def tick(self, *, is_leader: bool) -> None:
        """Report new trims to shard 0.  Call this often.

        A report must arrive before a slow consumer commits an offset beyond the deleted records.
        """
        if not is_leader:
            self._unreported.clear()
        elif self._unreported:
            self._reports.tick(self._report, is_urgent=self._has_news)

    async def _report(self) -> None:
        trims = dict(self._unreported)
        self._has_news = False
        with suppress(DistlogError):
            await self._links.call(CONTROLLER, TRIMMED, trims, REPORT_TIMEOUT_S)
            for partition_id, trim in trims.items():
                if self._unreported.get(partition_id) == trim:
                    del self._unreported[partition_id]


def _unless_mirrored(topic: Topic | None, number: int) -> Partition | ForeignPartition | None:
    if topic is None or topic.settings.mirror_source:
        return None
    return topic.partition_at(number)
