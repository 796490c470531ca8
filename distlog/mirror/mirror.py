"""Runs the copies of topics, groups, queues and schemas side by side, and reports the lag."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from enum import StrEnum
from typing import TYPE_CHECKING

from distlog.base.display import count_text, duration_text, names_text, size_text
from distlog.base.runtime import Clock
from distlog.base.shard_roles import CONTROLLER
from distlog.client import Client
from distlog.client.admin import routing_of
from distlog.errors import ConfigurationInvalid
from distlog.mirror.concurrency import together
from distlog.mirror.groups import GroupCopier
from distlog.mirror.obstacles import NO_TOPICS
from distlog.mirror.queues import QueueCopier
from distlog.mirror.report import MirrorReport
from distlog.mirror.share_groups import unplaced_share_groups, unplaced_text
from distlog.mirror.topics import TopicCopier, lacks_tombstones, problem_text, tombstones_text
from distlog.mirror.values import FAILURES, MirrorOptions, SourceTopic

if TYPE_CHECKING:
    from distlog.mirror.reader import SourceReader
    from distlog.mirror.source import KafkaSource

FOLLOW_INTERVAL_S = 5.0
REPORT_INTERVAL_S = 60.0
SCHEMA_INTERVAL_S = 60.0
# Kafka lists its share groups only together with the members of all groups.
SHARE_GROUP_INTERVAL_S = 60.0
# The lag counts as unknown after this long without a survey.
SURVEY_AGE_MAX_S = 30.0
# The limit of the text in MIRROR_BEHIND.
MISSING_LENGTH_MAX = 500
# Copies the source's schemas, and returns a line for each one that it could not copy.
CopySchemas = Callable[[], Awaitable[list[str]]]
# A pattern must match a whole name, and no name is empty.
MATCHES_NO_NAME = re.compile("")


class MirrorPart(StrEnum):
    """The things that a mirror copies in separate loops, by their words in its messages."""

    TOPICS = "topics"
    GROUPS = "groups"
    QUEUES = "queues"
    SHARE_GROUPS = "share groups"
    SCHEMAS = "schemas"


class Mirror:
    """The parts of one run of the command."""

    def __init__(
        self,
        client: Client,
        source: KafkaSource,
        reader: SourceReader,
        copy_schemas: CopySchemas,
        options: MirrorOptions,
        clock: Clock,
        report: MirrorReport,
    ) -> None:
        self.client = client
        self.source = source
        self.copy_schemas = copy_schemas
        self.options = options
        self.clock = clock
        self.report = report
        self.topics = TopicCopier(client, source, reader, options, clock, report)
        self.groups = GroupCopier(client, source, self.topics, options, clock, report)
        self.queues = QueueCopier(client, source, self.topics, options, clock, report)
        self._has_surveyed = asyncio.Event()
        # The parts whose latest round had a problem.
        self._failing: set[MirrorPart] = set()
        # The share groups that would skip jobs after a failover, as of their latest round.
        self._unplaced: list[str] = []
        # The finished rounds of each part but the topics.
        self._round_counts: Counter[str] = Counter()

    async def check_clusters(self) -> None:
        """Refuse a source that is the target.  Our remedies would advise deleting its topics."""
        source_id = (await self.source.topics(MirrorOptions(topics=MATCHES_NO_NAME))).cluster_id
        if source_id == routing_of(self.client).book.cluster_ids.get(CONTROLLER):
            problem = (
                "refers to the same cluster as SOURCE: give the nodes that are to get the copy"
            )
            raise ConfigurationInvalid("--server", problem)

    async def run(self) -> None:
        """Copy until cancelled, through the outages of both clusters."""
        await together(
            self._follow_topics,
            self._follow_groups,
            self._follow_queues,
            self._follow_share_groups,
            self._follow_schemas,
            self._report_lag,
        )

    async def run_until[Result](self, event: Awaitable[Result]) -> Result:
        """Copy until `event` is done, and return its result.  Another `Mirror` can then go on."""
        running = asyncio.create_task(self.run())
        waiting = asyncio.ensure_future(event)
        try:
            await asyncio.wait([running, waiting], return_when=asyncio.FIRST_COMPLETED)
            if running.done():
                # The copy ends only with an error.
                running.result()
            return waiting.result()
        finally:
            running.cancel()
            waiting.cancel()
            await asyncio.wait([running, waiting])

    async def unplaced_share_groups(self, topics: Iterable[SourceTopic]) -> list[str]:
        """Return the share groups that would skip jobs of these topics here.  Raises FAILURES."""
        names = await self.source.share_groups(self.options)
        uncopied = {name: set[str]() for name in names} | self.queues.refused
        return await unplaced_share_groups(self.client, uncopied, topics)

    def status(self) -> str:
        """Return the progress and the lag, as one line."""
        topics = self.topics
        text = f"copied {size_text(topics.copied_size)}"
        age_s = self.clock.monotonic() - topics.surveyed_at
        if age_s > SURVEY_AGE_MAX_S or MirrorPart.TOPICS in self._failing:
            return f"{text}; lag unknown for {duration_text(1000 * age_s)}"
        text += f"; lag {topics.lag():,} in {count_text(len(topics.copies), 'topic')}"
        if topics.problems:
            text += f"; {count_text(len(topics.problems), 'topic')} stopped or interrupted"
        for subject in sorted(self._failing):
            text += f"; not all {subject} are copied"
        return text

    async def _follow_topics(self) -> None:
        has_caught_up = False
        while True:
            try:
                await self.topics.survey()
            except FAILURES as error:
                self._failing.add(MirrorPart.TOPICS)
                self.report.warn(f"all topics are interrupted: {error}")
                await asyncio.sleep(FOLLOW_INTERVAL_S)
                continue
            self._failing.discard(MirrorPart.TOPICS)
            self._has_surveyed.set()
            self._warn_of_topics()
            # An earlier run's problem may last.  The first round of groups finds no topic copied.
            counts = self._round_counts
            has_all_parts = counts["queues"] and counts["share groups"] and counts["schemas"]
            if counts["groups"] > 1 and has_all_parts:
                await self.topics.note_missing(self._missing_text())
            await self.topics.copy(FOLLOW_INTERVAL_S)
            self._warn_of_topics()
            if not has_caught_up and self.topics.copies and self.topics.is_caught_up:
                has_caught_up = True
                self.report.say(f"caught up: {self.status()}")

    def _warn_of_topics(self) -> None:
        for name, error in self.topics.problems.items():
            self.report.warn(problem_text(name, error))
        for name in self.topics.copies:
            if lacks_tombstones(self.topics.here[name]):
                self.report.warn(tombstones_text(name))
        if not self.topics.copies and not self.topics.problems:
            self.report.warn(NO_TOPICS)

    def _missing_text(self) -> str:
        """Name what a failover would lack, apart from the records of mirror topics."""
        parts = [f"some {subject}" for subject in sorted(self._failing)]
        if names := self.topics.uncreated():
            parts.append(f"the topics {names_text(names)}")
        if names := self.queues.stopped:
            parts.append(f"the progress of the queues {names_text(names)}")
        if self._unplaced:
            parts.append(f"the positions of the share groups {names_text(self._unplaced)}")
        if names := sorted(self.groups.rewound):
            parts.append(f"the reset of the groups {names_text(names)}")
        # The setting holds only a short ASCII text.
        return ", ".join(parts).encode("ascii", "replace").decode()[:MISSING_LENGTH_MAX]

    async def _follow_groups(self) -> None:
        async def copy_groups() -> list[str]:
            return (await self.groups.copy()).failures

        await self._repeat(MirrorPart.GROUPS, copy_groups, FOLLOW_INTERVAL_S)

    async def _follow_queues(self) -> None:
        await self._has_surveyed.wait()
        await self._repeat(MirrorPart.QUEUES, self.queues.copy, FOLLOW_INTERVAL_S)

    async def _follow_share_groups(self) -> None:
        """Tell the operator in time, because a failover cannot ask the source."""

        async def check() -> list[str]:
            self._unplaced = await self.unplaced_share_groups(self.topics.there.values())
            for name in self._unplaced:
                self.report.warn(unplaced_text(name))
            return []

        await self._has_surveyed.wait()
        # The first round of queues finds those that the target refuses.
        await asyncio.sleep(FOLLOW_INTERVAL_S)
        await self._repeat(MirrorPart.SHARE_GROUPS, check, SHARE_GROUP_INTERVAL_S)

    async def _follow_schemas(self) -> None:
        await self._repeat(MirrorPart.SCHEMAS, self.copy_schemas, SCHEMA_INTERVAL_S)

    async def _repeat(
        self, subject: MirrorPart, copy: Callable[[], Awaitable[list[str]]], pause_s: float
    ) -> None:
        while True:
            try:
                problems = await copy()
            except FAILURES as error:
                problems = [f"the {subject} are not copied: {error}"]
            self._round_counts[subject] += 1
            self._failing.discard(subject)
            for problem in problems:
                self._failing.add(subject)
                self.report.warn(problem)
            await asyncio.sleep(pause_s)

    async def _report_lag(self) -> None:
        while True:
            await asyncio.sleep(REPORT_INTERVAL_S)
            self.report.say(self.status())
