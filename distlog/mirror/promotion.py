"""Turns mirror topics into ordinary ones: after checks against the source, or without it."""

from collections.abc import Collection, Sequence

from distlog.api.log.v1.log_pb2 import QueueSummary
from distlog.base.concurrency import map_concurrently
from distlog.base.derived_topics import DEAD_ENDING
from distlog.base.display import count_text, names_text, time_text
from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle
from distlog.client import Client, TopicRange
from distlog.client.topic_admin import list_available
from distlog.errors import DistlogError, NotAuthorized
from distlog.mirror import obstacles, target
from distlog.mirror.concurrency import RUNNING_COUNT_MAX
from distlog.mirror.group_range import move_groups_into_range
from distlog.mirror.groups import (
    NO_GROUPS,
    moved_text,
    readers_by_topic,
    readers_text,
    rewound_text,
)
from distlog.mirror.mirror import FOLLOW_INTERVAL_S, REPORT_INTERVAL_S, Mirror
from distlog.mirror.omissions import omission_lines, settings_text, uncopied_groups_text
from distlog.mirror.report import MirrorReport
from distlog.mirror.schema_ids import skip_schema_ids
from distlog.mirror.share_groups import unplaced_text
from distlog.mirror.topics import lacks_tombstones, problem_text, tombstones_text
from distlog.mirror.values import MirrorOptions, SourceGroups, TopicStopped
from distlog.state.configs import (
    MIRROR_BEHIND,
    MIRROR_PROMOTED,
    MIRROR_SOURCE,
    MIRROR_SYNCED,
    MirrorBehind,
)
from distlog.state.kinds.mirroring import is_distlog
from distlog.state.queues.settings import dead_letter_topics

# The source must stand still for this long.
QUIET_S = 5.0
# A promotion gives up when the copy has made no progress for this long.
STALL_S = 30.0
# The change of settings that promotes a topic.
PROMOTION: dict[str, int | None] = {MIRROR_SOURCE: None, MIRROR_SYNCED: None}
UNCOPIED_QUEUES = (
    "a queue that was not copied redelivers the jobs that its topics hold, but a share group skips "
    "them: give it share.auto.offset.reset=earliest before it starts here"
)


class PromotionRefused(Exception):
    """Nothing was promoted.  Each argument is a reason with its remedy."""


def _refuse(reasons: Collection[str]) -> None:
    if reasons:
        raise PromotionRefused(*reasons)


class Promotion:
    """Copies the rest, and promotes the selected topics if nothing would be lost."""

    def __init__(self, mirror: Mirror, *, has_schemas: bool) -> None:
        self._mirror = mirror
        self._has_schemas = has_schemas
        self._topics = mirror.topics
        self._clock = mirror.clock
        self._report = mirror.report
        # The source's ends of each topic when the promotion first saw it.
        self._ends: dict[str, Sequence[int]] = {}
        # When the latest of these topics will have stood still for long enough.
        self._quiet_at = 0.0
        # The target's starts of each topic when its groups were last moved into range.
        self._starts: dict[str, list[int]] = {}

    async def run(self) -> list[str]:
        """Return a line for each topic that the target has failed to promote.

        Raises PromotionRefused or FAILURES before it promotes any topic.
        """
        mirror = self._mirror
        await self._survey()
        if not self._topics.copies and not self._problems():
            # The only problems left are those of topics that an earlier run has promoted.
            if not self._topics.problems:
                raise PromotionRefused(obstacles.NO_TOPICS)
            self._list_omissions()
            await self._skip_schema_ids()
            self._report.say("all topics are promoted already")
            return []
        before = await mirror.groups.copy(is_thorough=True)
        if mirror.options.wants_groups and not before.groups:
            _refuse(before.failures or [NO_GROUPS])
        self._quiet_at = self._clock.monotonic() + QUIET_S
        await self._copy_rest()
        _refuse(await mirror.copy_schemas())
        groups = await mirror.groups.copy(is_thorough=True)
        _refuse([*groups.failures, *self._moving_groups(before, groups)])
        _refuse(await mirror.queues.copy())
        _refuse(await self._skipping_groups())
        await self._move_groups_into_range()
        await self._skip_schema_ids()
        # These steps took time, in which a producer may have returned.
        await self._survey()
        if not self._is_complete():
            _refuse(self._unfinished())
        # The survey may have copied another trim.
        await self._move_groups_into_range()
        self._list_groups(groups)
        self._list_omissions()
        topics = [self._topics.here[name] for name in sorted(self._topics.copies)]
        return await _promote_topics(mirror.client, topics, self._clock, self._report)

    async def _skip_schema_ids(self) -> None:
        """Skip ids after a copy from distlog.  No import shows the ids that it has skipped."""
        sources = self._topics.there.values()
        if self._has_schemas and any(is_distlog(each.source_id) for each in sources):
            remedy = "let the command skip these ids, or promote without --schema-registry"
            _refuse(await _skip_schema_ids(self._mirror.client, self._clock, self._report, remedy))

    # --- Topics ---

    async def _survey(self) -> None:
        """Follow the source's topics, and refuse for each reason that waiting does not remove."""
        await self._topics.survey()
        reasons = self._lasting_problems()
        sources = [copy.source for copy in self._topics.copies.values()]
        new = [each for each in sources if each.name not in self._ends]
        if new:
            self._ends |= {each.name: each.ends for each in new}
            self._quiet_at = self._clock.monotonic() + QUIET_S
            for name in await self._mirror.source.in_transaction(new):
                remedy = "let its producer end it, or wait for its timeout"
                reasons.append(f"topic {name} has an open transaction at the source: {remedy}")
        for each in sources:
            if each.ends != self._ends[each.name]:
                reasons.append(f"topic {each.name} still grows at the source: stop its producers")
            if lacks_tombstones(self._topics.here[each.name]):
                reasons.append(tombstones_text(each.name))
        _refuse(reasons)

    def _problems(self) -> dict[str, Exception]:
        """Return the problems of the topics that no earlier run has promoted."""
        topics = self._topics
        shared = topics.there.keys() & topics.here.keys()
        done = {n for n in shared if obstacles.is_promoted(topics.there[n], topics.here[n])}
        return {name: error for name, error in topics.problems.items() if name not in done}

    def _lasting_problems(self) -> list[str]:
        return [
            problem_text(name, error)
            for name, error in self._problems().items()
            if isinstance(error, TopicStopped | NotAuthorized)
        ]

    def _is_complete(self) -> bool:
        is_quiet = self._clock.monotonic() >= self._quiet_at
        return is_quiet and self._topics.is_caught_up and not self._problems()

    def _unfinished(self) -> list[str]:
        problems = [problem_text(name, error) for name, error in self._problems().items()]
        behind = [name for name, copy in self._topics.copies.items() if not copy.is_caught_up]
        return problems or [f"the source has not sent all records of {names_text(behind)}"]

    async def _copy_rest(self) -> None:
        progressed_at = self._clock.monotonic()
        throttle = Throttle(REPORT_INTERVAL_S)
        throttle.hold(progressed_at + REPORT_INTERVAL_S)
        while not self._is_complete():
            size = self._topics.copied_size
            await self._topics.copy(FOLLOW_INTERVAL_S)
            _refuse(self._lasting_problems())
            now = self._clock.monotonic()
            if self._topics.copied_size > size:
                progressed_at = now
            elif now - progressed_at > STALL_S and not self._is_complete():
                _refuse(self._unfinished())
            if throttle.allows(now):
                self._report.say(self._mirror.status())
            await self._survey()

    # --- Groups ---

    def _moving_groups(self, before: SourceGroups, after: SourceGroups) -> list[str]:
        reasons = []
        for name, group in sorted(after.groups.items()):
            earlier = before.groups[name].positions if name in before.groups else {}
            moved = {
                partition.topic
                for partition, position in group.positions.items()
                if partition not in earlier or earlier[partition].offset != position.offset
            }
            if topics := sorted(moved & self._topics.copies.keys()):
                problem = f"still commits in {names_text(topics)} at the source"
                reasons.append(f"group {name!r} {problem}: stop its consumers")
        return reasons

    async def _move_groups_into_range(self) -> None:
        client = self._mirror.client
        # A survey describes the topics before it trims them.
        listed, unavailable = await list_available(client)
        if names := sorted(unavailable.keys() & self._topics.copies.keys()):
            raise PromotionRefused(f"a shard of {names_text(names)} is down: see `distlog doctor`")
        changed = []
        for topic in listed:
            starts = [int(each.start_offset) for each in topic.partitions]
            if topic.name in self._topics.copies and starts != self._starts.get(topic.name):
                self._starts[topic.name] = starts
                changed.append(topic)
        _refuse(await move_groups_into_range(client, changed, self._clock.wall_ms(), self._report))

    async def _skipping_groups(self) -> list[str]:
        """Return a reason for each consumer group and share group that would skip records."""
        groups = self._mirror.groups
        unplaced = await self._mirror.unplaced_share_groups(self._topics.there.values())
        reasons = list(map(unplaced_text, unplaced))

        async def check(name: str) -> None:
            if topics := await groups.skipped_topics(name):
                reasons.append(rewound_text(name, topics))

        await map_concurrently(check, groups.copies, RUNNING_COUNT_MAX)
        return sorted(reasons)

    def _list_groups(self, groups: SourceGroups) -> None:
        readers = readers_by_topic(groups)
        for name, topic in sorted(self._topics.copies.items()):
            left_out = settings_text(topic.source, self._mirror.options)
            self._report.say(f"topic {name}: {readers_text(readers.get(name))}{left_out}")
        for name, copy in sorted(self._mirror.groups.copies.items()):
            if text := moved_text(name, copy):
                self._report.say(text)
            if copy.wanted and groups.groups[name].has_members:
                self._report.warn(f"group {name!r} still has members at the source: stop them")
        queues = self._mirror.queues.copied
        for name in sorted(queues):
            if queues[name].has_workers:
                self._report.warn(f"queue {name!r} still has workers at the source: stop them")
            targets = dead_letter_topics(queues[name].configs, sorted(queues[name].topics))
            for dead in filter(None, map(self._topics.here.get, targets)):
                if MIRROR_SOURCE in dead.configs and dead.name not in self._topics.copies:
                    self._report.warn(
                        f"queue {name!r} cannot work while its dead-letter topic {dead.name} is a "
                        "mirror: promote that topic too"
                    )
        if uncopied := uncopied_groups_text(groups, queues):
            self._report.say(uncopied)

    def _list_omissions(self) -> None:
        sources = [copy.source for copy in self._topics.copies.values()]
        for line in omission_lines(sources, self._topics.left_out, self._mirror.options):
            self._report.say(line)


async def fail_over(
    client: Client, options: MirrorOptions, clock: Clock, report: MirrorReport
) -> list[str]:
    """Promote mirror topics as they are, whatever else fails.

    Return a line for each topic that may still be a mirror, and for each known loss beyond the lag.
    """

    def is_selected(name: str) -> bool:
        # An earlier run may have selected internal topics too.
        return options.topics is None or options.topics.fullmatch(name) is not None

    listed, unavailable = await list_available(client)
    selected = set(filter(is_selected, [*(each.name for each in listed), *unavailable]))
    if options.topics is not None:
        selected = await _with_dead_letter_topics(client, selected, report)
    mirrors = [each for each in listed if MIRROR_SOURCE in each.configs and each.name in selected]
    unknown = [name for name in unavailable if name in selected]
    if not mirrors and not unknown:
        report.warn("found no mirror topic: unless all are promoted, check --server and --topics")
    failures = []
    for topic in mirrors:
        if synced := topic.configs.get(MIRROR_SYNCED):
            time = time_text(int(synced))
            report.say(f"topic {topic.name}: created or last noted as caught up at {time}")
        if behind := MirrorBehind.parse(topic.configs.get(MIRROR_BEHIND)):
            failures.append(f"not copied since {time_text(behind.since_ms)}: {behind.missing}")
    if queues := await _queues_in(client, mirrors):
        names = [queue.name for queue in queues]
        report.say(f"queues that keep their place: {names_text(names)}")
    # Only the lost source knows whether it had other queues, so every failover says this.
    report.say(UNCOPIED_QUEUES)
    # Programs may register schemas as soon as they can write.
    remedy = "register none until another --failover has skipped these ids"
    failures += await _skip_schema_ids(client, clock, report, remedy)
    failures += await move_groups_into_range(client, mirrors, clock.wall_ms(), report)
    failures += await _promote_topics(client, mirrors, clock, report)
    for name in unknown:
        failures.append(f"topic {name} may still be a mirror: one of its shards is down")
    return failures


async def _with_dead_letter_topics(
    client: Client, topics: Collection[str], report: MirrorReport
) -> set[str]:
    """Add the dead-letter topics of these topics' queues.  No queue can write to a mirror."""
    found = set(topics)
    # For each dead-letter topic of a queue: the queue, the topics of the jobs, and that topic.
    routes: list[tuple[str, Sequence[str], str]] = []
    for queue in await _list_queues(client):
        try:
            described = await client.describe_queue(queue.name)
        except DistlogError as error:
            report.warn(f"queue {queue.name!r} may need its dead-letter topic too: {error}")
        else:
            targets = described.dead_letter_topics or dead_letter_topics(described.configs, ())
            for dead in targets:
                # Unless the topics share one, or a new copy has none yet, its name tells its topic.
                is_shared = len(targets) == 1 and queue.topics
                sources = queue.topics if is_shared else [dead.removesuffix(DEAD_ENDING)]
                routes.append((queue.name, sources, dead))
    # Another queue may read a dead-letter topic.
    while added := {dead for _, read, dead in routes if found.intersection(read)} - found:
        report.say(f"dead-letter topics of the selected queues: {names_text(sorted(added))}")
        found |= added
    for name, read, dead in routes:
        if list(read) == [dead] and dead not in found:
            report.warn(f"if queue {name!r} reads one of these topics, fail over {dead} too")
    return found


async def _queues_in(client: Client, topics: Collection[TopicRange]) -> list[QueueSummary]:
    """Return the queues that read these topics."""
    names = {topic.name for topic in topics}
    return [queue for queue in await _list_queues(client) if names.intersection(queue.topics)]


async def _list_queues(client: Client) -> Sequence[QueueSummary]:
    """Return all queues; none if the cluster does not tell."""
    try:
        return await target.list_queues(client)
    except DistlogError:
        return []


async def _skip_schema_ids(
    client: Client, clock: Clock, report: MirrorReport, remedy: str
) -> list[str]:
    """Skip the ids that the source may have given.  Return the failure, if there is one."""
    try:
        last_id = await skip_schema_ids(client, clock.wall_ms())
    except DistlogError as error:
        problem = "new schemas may get ids that the source has given to others"
        return [f"{problem}, so {remedy}: {error}"]
    report.say(f"schemas: new ones get ids above {last_id}")
    return []


async def _promote_topics(
    client: Client, topics: Sequence[TopicRange], clock: Clock, report: MirrorReport
) -> list[str]:
    """Remove the configs of mirror topics, and print their ends.  Return the failures."""
    failures = []

    async def promote(topic: TopicRange) -> None:
        name = topic.name
        # The leader replaces this time by its own, except for a copy from Kafka below level 12.
        configs = PROMOTION | {MIRROR_PROMOTED: clock.wall_ms()}
        try:
            await client.configure_topic(name, configs=configs)
            ends = obstacles.ends_of(await client.describe_topic(name))
        except DistlogError as error:
            failures.append(f"topic {name} may still be a mirror: {error}")
        else:
            report.say(f"topic {name}: writable; its partitions end at {' '.join(map(str, ends))}")

    await map_concurrently(promote, topics, RUNNING_COUNT_MAX)
    # The standby has placed the topics by itself, so a queue's may be on different shards.
    for queue in await _queues_in(client, topics):
        if queue.dead_letter_risk:
            remedy = f"run `{queue.dead_letter_remedy}`"
            report.warn(f"in queue {queue.name!r}, {queue.dead_letter_risk}: {remedy}")
    report.say(f"promoted {count_text(len(topics) - len(failures), 'topic')}")
    return failures
