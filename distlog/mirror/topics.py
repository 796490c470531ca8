"""Copies the selected topics: their partitions, settings, trims and records.

`survey` and `copy` take turns, so no append is in flight while a survey asks for the target's ends.

    survey:  describe both sides -> create or change each topic -> assign its new partitions
    copy:    read -> confirm the topics' ids or last records -> append, while the next read runs

An error drops only its topic.  The next survey takes the topic up again, unless it has stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from distlog.base.concurrency import map_concurrently
from distlog.base.config_names import KEY_INDEX
from distlog.base.display import count_text
from distlog.base.runtime import Clock
from distlog.client import Client, TopicRange
from distlog.client.topic_admin import list_available
from distlog.errors import DistlogError, InvalidRequest, UpgradeNeeded, causes
from distlog.mirror import obstacles, target
from distlog.mirror.concurrency import RUNNING_COUNT_MAX, together
from distlog.mirror.report import MirrorReport
from distlog.mirror.settings import (
    COPIED_CONFIGS,
    MirrorSettings,
    is_compacted,
    settings_of,
    tombstone_retention_ms,
)
from distlog.mirror.values import (
    FAILURES,
    MirrorOptions,
    ReadBatches,
    ResumePoint,
    SourceFailed,
    SourceTopic,
    TopicStopped,
    has_topic_id,
)
from distlog.records.kafka.header import ATTRIBUTES, CONTROL, HEADER, LAST_DELTA, RECORD_COUNT
from distlog.records.partitions import TopicPartition
from distlog.state.configs import (
    MIRROR_BEHIND,
    MIRROR_SOURCE,
    MIRROR_SYNCED,
    TAKES_DEAD_LETTERS,
    MirrorBehind,
)

if TYPE_CHECKING:
    from distlog.mirror.reader import SourceReader
    from distlog.mirror.source import KafkaSource

# After a read that found no further records, the next ones gather for this long.
GATHER_S = 0.1
SYNCED_INTERVAL_MS = 600_000
# A copy that keeps up is caught up at least this often.
STEADY_INTERVAL_MS = 15_000
# A new topic does not store this default.  Tools could not copy it to Kafka, which may not know it.
IMPLIED_CONFIGS = {TAKES_DEAD_LETTERS: "false"}
# A note in MIRROR_BEHIND that begins like this stays until the operator removes it.
TOMBSTONES = "some tombstones of "


class Goal(NamedTuple):
    """The source's ends at some time.  A topic that reaches them is caught up as of that time."""

    time_ms: int
    ends: Sequence[int]


@dataclass(slots=True)
class TopicCopy:
    """A topic that is being copied."""

    # The topic in the latest survey, but with the source id that the target has stored.
    source: SourceTopic
    # The settings that the target has, or has refused.
    configs: dict[str, str]
    # Whether its id confirms the topic.  Otherwise the reader confirms its last record.
    has_id: bool
    # The notes on its settings that were printed.
    notes: Sequence[str] = ()
    # The number of partitions that the reader reads.
    assigned_count: int = 0
    # The target's end of each partition whose last record was compared.
    ends: dict[int, int] = field(default_factory=dict)
    goal: Goal | None = None
    # The time that this copy has last stored in MIRROR_SYNCED.
    synced_ms: int = 0
    # Whether the source may have removed tombstones that the copy has not reached yet.
    is_late: bool = False

    @property
    def is_caught_up(self) -> bool:
        return self.has_reached(self.source.ends)

    def has_reached(self, ends: Sequence[int]) -> bool:
        return all(self.ends.get(number, -1) >= end for number, end in enumerate(ends))


class TopicCopier:
    """Keeps the target's mirror topics equal to the source's topics."""

    def __init__(
        self,
        client: Client,
        source: KafkaSource,
        reader: SourceReader,
        options: MirrorOptions,
        clock: Clock,
        report: MirrorReport,
    ) -> None:
        self._client = client
        self._source = source
        self._reader = reader
        self._options = options
        self._clock = clock
        self._report = report
        # Both sides in the latest survey, by name.
        self.here: dict[str, TopicRange] = {}
        self.there: dict[str, SourceTopic] = {}
        self.left_out: Sequence[str] = ()
        self.copies: dict[str, TopicCopy] = {}
        # Why each of the other selected topics is not being copied.
        self.problems: dict[str, Exception] = {}
        # The target's topic id -> why that topic has stopped.  A later survey may miss the reason.
        self._stops: dict[int, str] = {}
        # The target's topic id -> the last goal that the topic has reached in this run.
        self._reached: dict[int, Goal] = {}
        # The bytes of the batches that the target has acknowledged.
        self.copied_size = 0
        self.surveyed_at = clock.monotonic()

    @property
    def is_caught_up(self) -> bool:
        """Whether all copies have reached the source's ends in the latest survey."""
        return all(copy.is_caught_up for copy in self.copies.values())

    def lag(self) -> int:
        """Return how many offsets the copies lack, as of the latest survey."""
        lag = 0
        for name, copy in self.copies.items():
            ends = dict(enumerate(obstacles.ends_of(self.here[name]))) | copy.ends
            for number, end in enumerate(copy.source.ends):
                first = max(ends.get(number, 0), copy.source.starts[number])
                lag += max(0, end - first)
        return lag

    # --- Surveys ---

    async def survey(self) -> None:
        """Follow the source's topics.  Raises FAILURES if a cluster does not list its topics."""
        now_ms = self._clock.wall_ms()
        try:
            listed, unavailable = await list_available(self._client)
            found = await self._source.topics(self._options)
        except FAILURES:
            # A cluster may return from an outage with other records.
            await map_concurrently(self._drop, list(self.copies), RUNNING_COUNT_MAX)
            # The library's log would grow for as long as nobody reads.
            await self._reader.read({})
            raise
        here = {topic.name: topic for topic in listed}
        problems: dict[str, Exception] = {}
        for name, text in found.failures.items():
            problems[name] = SourceFailed(text)
        for name in obstacles.orphans(found, listed, self._options):
            problems[name] = TopicStopped(obstacles.NOT_SHOWN)
        for name in unavailable.keys() & found.topics.keys():
            problems[name] = ConnectionError("one of its shards is down here: see `distlog doctor`")
        for name in list(self.copies):
            if name not in found.topics or not self._is_intact(name, here.get(name)):
                await self._drop(name)
        self.here = here
        self.there = found.topics
        self.left_out = found.left_out
        if not unavailable:
            ids = {topic.topic_id for topic in listed}
            self._stops = {key: text for key, text in self._stops.items() if key in ids}
            self._reached = {key: goal for key, goal in self._reached.items() if key in ids}
        self.problems = problems
        self.surveyed_at = self._clock.monotonic()

        async def follow(source: SourceTopic) -> None:
            if source.name not in problems and not obstacles.is_unused_default(source):
                async with self._guarding(source.name):
                    await self._follow(source, now_ms)

        await map_concurrently(follow, found.topics.values(), RUNNING_COUNT_MAX)

    def _is_intact(self, name: str, here: TopicRange | None) -> bool:
        """Tell whether the target still has all that was copied to it."""
        if here is None or here.topic_id != self.here[name].topic_id:
            return False
        ends = dict(enumerate(obstacles.ends_of(here)))
        return all(ends.get(number, 0) >= end for number, end in self.copies[name].ends.items())

    async def _follow(self, source: SourceTopic, now_ms: int) -> None:
        name = source.name
        settings = settings_of(source.configs, self._options.configs)
        is_new = name not in self.here
        if is_new:
            await self._create(source, settings, now_ms)
        here = self.here[name]
        stored_id = here.configs.get(MIRROR_SOURCE, "")
        # The remedy of an earlier stop would be wrong for a topic that was promoted since.
        earlier_stop = self._stops.get(here.topic_id) if stored_id else None
        if obstacle := earlier_stop or obstacles.obstacle_of(source, here, now_ms):
            raise TopicStopped(obstacle)
        is_late = self._is_late(source, here, now_ms)
        has_id = has_topic_id(stored_id) and has_topic_id(source.source_id)
        copy = self.copies.setdefault(name, TopicCopy(source, _configs_of(here), has_id))
        copy.source = replace(source, source_id=stored_id)
        copy.is_late = is_late and not lacks_tombstones(here)
        copy.goal = copy.goal or Goal(now_ms, source.ends)
        await self._configure(copy, settings)
        await self._assign(copy, is_new=is_new)
        await self._trim(copy)

    def _is_late(self, source: SourceTopic, here: TopicRange, now_ms: int) -> bool:
        """Tell whether a topic is behind for longer than the source keeps its tombstones."""
        stored = Goal(int(here.configs.get(MIRROR_SYNCED, 0)), obstacles.ends_of(here))
        reached = self._reached.get(here.topic_id, stored)
        limit_ms = tombstone_retention_ms(source.configs)
        if source.name in self.copies:
            limit_ms = max(limit_ms, STEADY_INTERVAL_MS)
        return reached.ends != source.ends and now_ms - reached.time_ms > limit_ms

    async def _create(self, source: SourceTopic, settings: MirrorSettings, now_ms: int) -> None:
        marks = {MIRROR_SOURCE: source.source_id, MIRROR_SYNCED: str(now_ms)}
        followed = dict(sorted(settings.followed.items() - IMPLIED_CONFIGS.items()))
        try:
            await self._create_topic(source, followed | settings.own | marks)
        except InvalidRequest as error:
            raise TopicStopped(f"it cannot be created: {error}") from None
        self.here[source.name] = await self._client.describe_topic(source.name)
        partitions = count_text(len(source.ends), "partition")
        self._report.say(f"topic {source.name}: created with {partitions}")

    async def _create_topic(self, source: SourceTopic, configs: dict[str, str]) -> None:
        try:
            await self._client.create_topic(
                source.name,
                partition_count=len(source.ends),
                configs=configs,
                shards=self._options.shards,
                exist_ok=True,
            )
        except DistlogError as error:
            if not _may_refuse_index(error, configs):
                raise
            # The records matter more than their index.  `_configure` warns of the difference.
            others = {name: value for name, value in configs.items() if name != KEY_INDEX}
            await self._create_topic(source, others)

    async def _configure(self, copy: TopicCopy, settings: MirrorSettings) -> None:
        """Follow the source's settings, and its number of partitions."""
        name = copy.source.name
        count = len(copy.source.ends)
        grows = count > len(self.here[name].partitions)
        changes = dict(sorted(settings.followed.items() - copy.configs.items()))
        for note in settings.notes:
            if note not in copy.notes:
                self._report.say(f"topic {name}: {note}")
        copy.notes = settings.notes
        if copy.configs.get(KEY_INDEX) == "true" and settings.followed.get(KEY_INDEX) != "true":
            # The source no longer checks keys, and an indexed topic could not grow with it.
            await self._change(copy.source, {KEY_INDEX: "false"})
            copy.configs[KEY_INDEX] = "false"
            changes.pop(KEY_INDEX, None)
        if grows:
            await self._client.add_partitions(name, partition_count=count, force=True)
            self._report.say(f"topic {name}: grown to {count} partitions")
        if changes:
            await self._change(copy.source, changes)
            copy.configs |= changes
        if grows or changes:
            self.here[name] = await self._client.describe_topic(name)

    async def _change(self, source: SourceTopic, changes: dict[str, str]) -> None:
        """Change settings.  The topic may be unable to have one, as a tiered one cannot compact."""
        refusal = await self._refusal(source, changes)
        if refusal is None:
            pairs = ", ".join(f"{key}={value}" for key, value in changes.items())
            self._report.say(f"topic {source.name}: set {pairs}, as at the source")
        elif len(changes) > 1:
            for key, value in changes.items():
                await self._change(source, {key: value})
        else:
            ((key, value),) = changes.items()
            keeping = COPIED_CONFIGS[key]
            is_refused = await self._refusal(source, {key: keeping})
            outcome = "it stays as it is" if is_refused else f"it is {keeping!r}"
            self._report.warn(
                f"topic {source.name} cannot have {key}={value} here, so {outcome}: {refusal}"
            )

    async def _refusal(self, source: SourceTopic, configs: dict[str, str]) -> DistlogError | None:
        """Change settings, or return why the topic cannot have them."""
        try:
            await self._set(source, configs)
        except InvalidRequest as error:
            if error.cause == causes.MIRROR_SOURCE_DIFFERS:
                raise
            return error
        except UpgradeNeeded as error:
            if not _may_refuse_index(error, configs):
                raise
            return error
        return None

    async def _set(self, source: SourceTopic, configs: Mapping[str, str | None]) -> None:
        # With the source's id, the target refuses the change if the topic was promoted meanwhile.
        configs = {**configs, MIRROR_SOURCE: source.source_id}
        await self._client.configure_topic(source.name, configs=configs)

    async def _assign(self, copy: TopicCopy, *, is_new: bool) -> None:
        name = copy.source.name
        ranges = self.here[name].partitions
        points = {}
        for number in range(copy.assigned_count, len(copy.source.ends)):
            end = int(ranges[number].high_watermark)
            source_start = copy.source.starts[number]
            if end < source_start and not is_new:
                # The copy would have followed this trim, so it lacks nothing that the source has.
                self._report.say(
                    f"topic {name}: the source deleted the offsets {end} to {source_start - 1} of "
                    f"partition {number} before they were copied"
                )
            start = max(int(ranges[number].start_offset), source_start)
            partition = TopicPartition(name, number)
            last = await target.last_fingerprint(self._client, partition, start, end)
            points[number] = ResumePoint(end, source_start, last, is_compacted(copy.source.configs))
        if points:
            await self._reader.assign(name, points)
            copy.assigned_count += len(points)
            if not copy.has_id:
                await self._reader.watch(name, points)

    async def _trim(self, copy: TopicCopy) -> None:
        """Follow the source's starts, which otherwise arrive only with new records."""
        name = copy.source.name
        ranges = self.here[name].partitions
        for number, end in copy.ends.items():
            start = min(copy.source.starts[number], end)
            if start > ranges[number].start_offset:
                await self._client.trim_topic(name, partition=number, start_offset=start)

    # --- Records ---

    async def copy(self, duration_s: float) -> None:
        """Copy records for about this long.  Call it only after a survey has succeeded."""
        until = self._clock.monotonic() + duration_s
        parts: list[ReadBatches] = []
        while self._clock.monotonic() < until:
            next_parts: list[ReadBatches] = []
            appending = partial(map_concurrently, self._append, parts, RUNNING_COUNT_MAX)
            await together(appending, partial(self._read_into, next_parts))
            parts = next_parts
        await map_concurrently(self._append, parts, RUNNING_COUNT_MAX)
        await map_concurrently(self._note_caught_up, list(self.copies.values()), RUNNING_COUNT_MAX)

    async def _read_into(self, parts: list[ReadBatches]) -> None:
        reading = await self._reader.read({name: copy.source for name, copy in self.copies.items()})
        for name, error in reading.errors.items():
            await self._fail(name, error)
        # The library reads on in a new topic that has the name of a deleted one.
        read = {part.partition.topic for part in reading.parts}
        names = sorted(name for name in read & self.copies.keys() if self.copies[name].has_id)
        source_ids = await self._source.source_ids(names)
        for name in names:
            if name in self.copies and source_ids.get(name) != self.copies[name].source.source_id:
                await self._fail(name, SourceFailed("the source did not confirm the topic's id"))
        parts += reading.parts
        if reading.is_drained:
            await asyncio.sleep(GATHER_S)

    async def _append(self, part: ReadBatches) -> None:
        name, number = part.partition
        if copy := self.copies.get(name):
            async with self._guarding(name):
                if copy.is_late and any(map(_has_gap, part.batches)):
                    await self._note_tombstones(copy)
                copy.ends[number] = await target.append(self._client, copy.source, part)
                self.copied_size += sum(map(len, part.batches))

    async def _note_tombstones(self, copy: TopicCopy) -> None:
        """Note that a gap may have held tombstones.  After its append, no later run could tell.

        The copy goes on, because a standby without the later records would lose more.
        """
        note = MirrorBehind(self._clock.wall_ms(), TOMBSTONES + copy.source.name)
        await self._set(copy.source, {MIRROR_BEHIND: str(note)})
        copy.is_late = False

    async def _note_caught_up(self, copy: TopicCopy) -> None:
        if copy.goal is None or not copy.has_reached(copy.goal.ends):
            return
        time_ms = copy.goal.time_ms
        self._reached[self.here[copy.source.name].topic_id] = copy.goal
        copy.goal = None
        # With an older time, the next run would take a short pause for a loss of tombstones.
        brief_ms = max(tombstone_retention_ms(copy.source.configs) // 2, STEADY_INTERVAL_MS)
        if abs(time_ms - copy.synced_ms) >= min(SYNCED_INTERVAL_MS, brief_ms):
            async with self._guarding(copy.source.name):
                await self._set(copy.source, {MIRROR_SYNCED: str(time_ms)})
                copy.synced_ms = time_ms

    # --- Monitoring ---

    def uncreated(self) -> list[str]:
        """Return the selected topics that have no mirror topic, and so no time that could age."""
        mirrors = {name for name, topic in self.here.items() if MIRROR_SOURCE in topic.configs}
        return sorted(self.problems.keys() - mirrors)

    async def note_missing(self, missing: str) -> None:
        """Tell the target what else is not being copied; "" if nothing.  One topic has the note."""
        notes = {
            name: MirrorBehind.parse(self.here[name].configs.get(MIRROR_BEHIND))
            for name in self.here.keys() & self.there.keys()
            if not lacks_tombstones(self.here[name])
        }
        since_ms = min([self._clock.wall_ms(), *(each.since_ms for each in notes.values() if each)])
        wanted = MirrorBehind(since_ms, missing) if missing else None
        for name, copy in sorted(self.copies.items()):
            if name not in notes:
                continue
            if notes[name] != wanted:
                # The next survey tries again.
                with suppress(*FAILURES):
                    await self._set(copy.source, {MIRROR_BEHIND: str(wanted) if wanted else None})
            wanted = None

    # --- Errors ---

    @asynccontextmanager
    async def _guarding(self, name: str) -> AsyncIterator[None]:
        try:
            yield
        except (TopicStopped, *FAILURES) as error:
            await self._fail(name, error)

    async def _fail(self, name: str, error: Exception) -> None:
        if isinstance(error, TopicStopped) and name in self.here:
            self._stops[self.here[name].topic_id] = str(error)
        self.problems[name] = error
        await self._drop(name)

    async def _drop(self, name: str) -> None:
        if self.copies.pop(name, None):
            await self._reader.unassign(name)


def problem_text(name: str, error: Exception) -> str:
    """Return an item of `TopicCopier.problems` as a line."""
    state = "has stopped" if isinstance(error, TopicStopped) else "is interrupted"
    return f"topic {name} {state}: {error}"


def lacks_tombstones(topic: TopicRange) -> bool:
    """Tell whether any run has noted that a mirror topic may have missed tombstones."""
    note = MirrorBehind.parse(topic.configs.get(MIRROR_BEHIND))
    return note is not None and note.missing.startswith(TOMBSTONES)


def tombstones_text(name: str) -> str:
    """Return the problem of such a topic, with the remedies."""
    return (
        f"topic {name} was behind for longer than its delete.retention.ms, so it may keep keys "
        "that the source has deleted: raise that setting at the source, and delete the topic here "
        f"to copy it again; or accept it with `distlog topic configure {name} --unset "
        f"{MIRROR_BEHIND}`"
    )


def _may_refuse_index(error: DistlogError, configs: Mapping[str, str]) -> bool:
    """Tell whether the key index may have caused this error, as below its cluster level."""
    return KEY_INDEX in configs and isinstance(error, InvalidRequest | UpgradeNeeded)


def _has_gap(batch: bytes) -> bool:
    """Tell whether a batch covers an offset without a record."""
    header = HEADER.unpack_from(batch)
    return bool(header[ATTRIBUTES] & CONTROL or header[RECORD_COUNT] <= header[LAST_DELTA])


def _configs_of(topic: TopicRange) -> dict[str, str]:
    return {
        "cleanup.policy": topic.cleanup_policy,
        "message.timestamp.type": "CreateTime",
        "max.message.bytes": str(topic.record_size_max),
        "retention.bytes": str(topic.retention_size or -1),
        "retention.ms": str(topic.retention_age_ms or -1),
        **IMPLIED_CONFIGS,
        **topic.configs,
    }
