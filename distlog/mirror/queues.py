"""Copies the selected queues of another distlog: their settings, and their first unfinished jobs.

The target decides whether it may move a queue (cluster/queues/mirrored.py).  A queue that it or the
source permanently refuses causes only a warning.  share_groups.py decides whether it would skip
jobs.

A refusal does not stop the mirror, so that credentials without permissions on queues keep working.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from distlog.api.log.v1 import log_pb2
from distlog.base.concurrency import map_concurrently
from distlog.base.display import names_text
from distlog.base.runtime import Clock
from distlog.client import Client, TopicRange
from distlog.errors import (
    DistlogError,
    GroupProtocolMismatch,
    InvalidRequest,
    NotAuthorized,
    UpgradeNeeded,
    causes,
)
from distlog.mirror import target
from distlog.mirror.concurrency import RUNNING_COUNT_MAX
from distlog.mirror.groups import RECHECK_INTERVAL_S
from distlog.mirror.report import MirrorReport
from distlog.mirror.topics import TopicCopier
from distlog.mirror.values import MirrorOptions, SourceQueue, TopicStopped
from distlog.state.configs import MIRROR_SOURCE

if TYPE_CHECKING:
    from distlog.mirror.source import KafkaSource

# Another attempt gets the same answer, until the operator changes something.
REFUSALS = (GroupProtocolMismatch, InvalidRequest, NotAuthorized, UpgradeNeeded)


class QueueCopy(NamedTuple):
    """The last request for a queue."""

    request: log_pb2.MirrorQueueRequest
    time_s: float
    is_refused: bool


class QueueCopier:
    """Moves the target's queues to the source's positions, in both directions."""

    def __init__(
        self,
        client: Client,
        source: KafkaSource,
        topics: TopicCopier,
        options: MirrorOptions,
        clock: Clock,
        report: MirrorReport,
    ) -> None:
        self._client = client
        self._source = source
        self._topics = topics
        self._options = options
        self._clock = clock
        self._report = report
        self._copies: dict[str, QueueCopy] = {}
        # The queues that the last round has copied, as the source has them.
        self.copied: dict[str, SourceQueue] = {}
        # The topics of each queue that the target has refused in the last round, or in the preview.
        self.refused: dict[str, set[str]] = {}
        # The queues that any round has copied, or that have had a worker here, and that the source
        # may still have.  The target remembers the worker, so a new run finds such a queue again.
        self._expected: set[str] = set()

    @property
    def stopped(self) -> list[str]:
        """The queues that should follow the source, but that the target refuses."""
        return sorted(self._expected.intersection(self.refused))

    async def copy(self) -> list[str]:
        """Copy all queues once, after a survey of the topics.  Return the failures.

        Raises SourceFailed.
        """
        found = await self._source.queues(self._options)
        mirrors = self._mirror_topics()
        copies = {}

        async def copy_queue(name: str) -> None:
            queue = found.queues[name]
            self._warn_of_ordinary_topics(name, queue)
            if queue.topics and not queue.topics & mirrors.keys():
                return
            try:
                copies[name] = await self._copy_queue(name, queue, mirrors)
            except DistlogError as error:
                found.failures.append(_not_copied_text(name, error))

        await map_concurrently(copy_queue, sorted(found.queues), RUNNING_COUNT_MAX)
        copied = {name: found.queues[name] for name in copies if not copies[name].is_refused}
        if names := sorted(copied.keys() - self.copied.keys()):
            self._report.say(f"queues that follow the source: {names_text(names)}")
        self._expected.update(copied)
        if not found.failures:
            self._expected.intersection_update(found.queues)
        self._copies = copies
        self.copied = copied
        self.refused = {name: found.queues[name].topics for name in copies.keys() - copied.keys()}
        return found.failures

    async def preview(self, topics: Collection[str]) -> tuple[list[str], list[str]]:
        """Return the queues that a copy of these topics would include, and the failures."""
        found = await self._source.queues(self._options)
        names = []
        for name, queue in sorted(found.queues.items()):
            if not queue.topics or queue.topics.intersection(topics):
                request = log_pb2.MirrorQueueRequest(group=name, configs=queue.configs)
                request.dry_run = True
                if await self._send(request) is None:
                    self.refused[name] = queue.topics
                else:
                    names.append(name)
        return names, found.failures

    def _warn_of_ordinary_topics(self, name: str, queue: SourceQueue) -> None:
        here = self._topics.here
        shared = filter(self._options.selects_topic, queue.topics & here.keys())
        if topics := sorted(each for each in shared if MIRROR_SOURCE not in here[each].configs):
            problem = "which are no mirror topics here"
            self._report.warn(f"queue {name!r} is not moved in {names_text(topics)}, {problem}")

    def _mirror_topics(self) -> dict[str, TopicRange]:
        """Return the selected mirror topics that have not stopped, by name."""
        return {
            name: topic
            for name, topic in self._topics.here.items()
            if MIRROR_SOURCE in topic.configs
            and self._options.selects_topic(name)
            and not isinstance(self._topics.problems.get(name), TopicStopped)
        }

    def _entry(self, here: TopicRange, offsets: Mapping[int, int]) -> log_pb2.MirroredQueueTopic:
        copy = self._topics.copies.get(here.name)
        ends = copy.ends if copy else {}
        count = len(here.partitions)
        entry = log_pb2.MirroredQueueTopic(topic=here.name, source=here.configs[MIRROR_SOURCE])
        entry.only_back = len(ends) < count
        for number in range(count):
            # Without an offset, the source's queue has finished no job of the partition.
            offset = offsets.get(number, 0)
            entry.offsets[number] = min(offset, ends.get(number, offset))
        return entry

    async def _copy_queue(
        self, name: str, queue: SourceQueue, mirrors: Mapping[str, TopicRange]
    ) -> QueueCopy:
        request = log_pb2.MirrorQueueRequest(group=name, configs=queue.configs)
        for topic in sorted(queue.topics & mirrors.keys()):
            request.topics.append(self._entry(mirrors[topic], queue.offsets[topic]))
        now_s = self._clock.monotonic()
        earlier = self._copies.get(name)
        is_recent = earlier is not None and now_s - earlier.time_s < RECHECK_INTERVAL_S
        if earlier and is_recent and (earlier.is_refused or earlier.request == request):
            return earlier
        response = await self._send(request)
        # The source has deleted the queue's progress in these topics, or the whole queue.
        if response and (dropped := (mirrors.keys() & set(response.topics)) - queue.topics):
            dropping = log_pb2.MirrorQueueRequest(group=name, configs=queue.configs)
            for topic in dropped:
                source = mirrors[topic].configs[MIRROR_SOURCE]
                dropping.topics.add(topic=topic, source=source, drops=True)
            response = await self._send(dropping)
        return QueueCopy(request, now_s, is_refused=response is None)

    async def _send(
        self, request: log_pb2.MirrorQueueRequest
    ) -> log_pb2.MirrorQueueResponse | None:
        """Return the target's response; after a refusal, warn and return None."""
        try:
            return await target.mirror_queue(self._client, request)
        except REFUSALS as error:
            self._report.warn(_not_copied_text(request.group, error))
            cause = error.cause if isinstance(error, InvalidRequest) else None
            if request.topics and cause == causes.QUEUE_HAS_WORKED:
                self._expected.add(request.group)
            return None


def _not_copied_text(name: str, error: DistlogError) -> str:
    return f"queue {name!r} is not copied: {error}"
