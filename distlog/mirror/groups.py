"""Copies the committed offsets of the selected groups, as far as their records are here."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from distlog.base.concurrency import map_concurrently
from distlog.base.display import names_text
from distlog.base.runtime import Clock
from distlog.client import Client
from distlog.errors import DistlogError, GroupNotEmpty
from distlog.mirror import target
from distlog.mirror.concurrency import RUNNING_COUNT_MAX
from distlog.mirror.report import MirrorReport
from distlog.mirror.topics import TopicCopier
from distlog.mirror.values import GroupPosition, MirrorOptions, SourceGroup, SourceGroups
from distlog.records.partitions import TopicPartition
from distlog.state.groups.mirror_marks import MirrorMark

if TYPE_CHECKING:
    from distlog.mirror.source import KafkaSource

Positions = Mapping[TopicPartition, GroupPosition]
# The target is asked this often about a group that stands still, whose offsets may have expired.
RECHECK_INTERVAL_S = 60.0
NO_GROUPS = (
    "the source shows no group, and it hides those that the mirror's principal may not describe: "
    "give that principal Describe on the groups, or pass --groups '' if there are none"
)


class GroupCopy(NamedTuple):
    """The outcome of the last copy of a group."""

    # The source's positions in the selected topics.
    there: Positions
    # Those in the copied partitions, and no further than the copy.
    wanted: Positions
    here: Positions
    mark: MirrorMark
    time_s: float


class GroupCopier:
    """Moves the target's groups to the source's positions, and back if only it has moved them."""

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
        # The groups that the last round has copied, by name.
        self.copies: dict[str, GroupCopy] = {}
        # Each group's positions at the source when its arrival was last printed.
        self._announced: dict[str, Positions] = {}
        # The groups that may have gone back at the source, and that the mirror may not lower.
        self.rewound: set[str] = set()

    async def copy(self, *, is_thorough: bool = False) -> SourceGroups:
        """Copy all groups once.  Return the source's groups, with the failures of both sides.

        Raises SourceFailed.
        """
        if not self._options.wants_groups:
            return SourceGroups({}, [])
        found = await self._source.groups(self._options, is_thorough=is_thorough)
        copies = {}
        rewound = set()

        async def copy_group(name: str) -> None:
            group = found.groups[name]
            earlier = None if is_thorough else self.copies.get(name)
            try:
                copies[name] = await self._copy_group(name, group, earlier)
            except GroupNotEmpty:
                found.failures.append(
                    f"group {name!r} has members here, but is further at the source, so it can "
                    "process records twice: stop its members on one side"
                )
            except DistlogError as error:
                remedy = "--groups can leave it out"
                found.failures.append(f"group {name!r} is not copied ({remedy}): {error}")
            else:
                if self._has_gone_back(name, group, copies[name]):
                    rewound.add(name)
                    if not is_thorough:
                        self._report.warn(rewound_text(name, _topics_further_here(copies[name])))
                elif earlier and earlier.there == copies[name].there and not group.has_members:
                    self._announce(name, copies[name])

        await map_concurrently(copy_group, sorted(found.groups), RUNNING_COUNT_MAX)
        self.copies = copies
        # A group whose round has failed is still further here.
        unknown = self.rewound - copies.keys() if found.failures else set()
        self.rewound = rewound | unknown
        for name in list(self._announced):
            if name not in found.groups or found.groups[name].has_members:
                del self._announced[name]
        return found

    async def _copy_group(
        self, name: str, group: SourceGroup, earlier: GroupCopy | None
    ) -> GroupCopy:
        there = {}
        wanted = {}
        for partition, position in group.positions.items():
            if self._options.selects_topic(partition.topic):
                there[partition] = position
            copy = self._topics.copies.get(partition.topic)
            if copy and partition.partition in copy.ends:
                offset = min(position.offset, copy.ends[partition.partition])
                wanted[partition] = position._replace(offset=offset)
        now = self._clock.monotonic()
        if earlier and earlier.wanted == wanted and now - earlier.time_s < RECHECK_INTERVAL_S:
            return earlier._replace(there=there)
        if not wanted:
            return GroupCopy(there, wanted, {}, MirrorMark.NONE, now)
        here = await target.fetch_group(self._client, name)
        changes = {
            partition: position
            for partition, position in wanted.items()
            if _replaces(position, there[partition], here.positions.get(partition), here.mark)
        }
        try:
            await target.commit_positions(self._client, name, changes)
        except GroupNotEmpty:
            # A group that has moved may have committed the same offset with other metadata.
            if further_topics(wanted, here.positions):
                raise
        if further_topics(_shared(here.positions, changes), changes):
            # The target has lowered nothing if the group has lost its mark in the meantime.
            here = await target.fetch_group(self._client, name)
        else:
            here.positions.update(changes)
        return GroupCopy(there, wanted, here.positions, here.mark, now)

    def _has_gone_back(self, name: str, group: SourceGroup, copy: GroupCopy) -> bool:
        """Tell whether a group may be further here because of a reset at the source."""
        if not _topics_further_here(copy):
            return False
        if copy.mark is not MirrorMark.MOVED or group.has_members or name in self.rewound:
            return True
        earlier = self.copies[name].there if name in self.copies else {}
        return bool(further_topics(_shared(earlier, copy.there), copy.there))

    async def skipped_topics(self, name: str) -> list[str]:
        """Return the topics in which a group would skip records that it has not read."""
        if name not in self.rewound:
            return []
        copy = self.copies[name]
        topics = set()
        for partition, position in _shared(copy.here, copy.wanted).items():
            # An earlier promotion may have raised the group past trimmed offsets, or past a gap.
            start = self._topics.copies[partition.topic].source.starts[partition.partition]
            ranges = self._topics.here[partition.topic].partitions
            start = max(start, ranges[partition.partition].start_offset)
            first = max(copy.there[partition].offset, start)
            if await target.first_record(self._client, partition, first, position.offset):
                topics.add(partition.topic)
        return sorted(topics)

    def _announce(self, name: str, copy: GroupCopy) -> None:
        """Say once that a group which has stopped at the source has arrived."""
        has_arrived = copy.there and not further_topics(copy.there, copy.here)
        if not has_arrived or self._announced.get(name) == copy.there:
            return
        self._announced[name] = copy.there
        topics = names_text(sorted({partition.topic for partition in copy.there}))
        equal = f"group {name!r}: its positions are equal in {topics}"
        self._report.say(moved_text(name, copy) or equal)


def _replaces(
    wanted: GroupPosition, there: GroupPosition, here: GroupPosition | None, mark: MirrorMark
) -> bool:
    """Tell whether to commit `wanted`, which is the source's position up to the end of the copy."""
    if here is None or wanted.offset > here.offset:
        return True
    if wanted.offset == here.offset:
        return wanted != here and mark is not MirrorMark.MOVED
    # Another run of the command may have copied more records than this one knows.
    return mark is MirrorMark.FOLLOWS and there.offset < here.offset


def _shared(positions: Positions, others: Positions) -> Positions:
    """Return the positions in those partitions that `others` has too."""
    return {partition: positions[partition] for partition in positions.keys() & others.keys()}


def _offset(positions: Positions, partition: TopicPartition) -> int:
    return positions[partition].offset if partition in positions else -1


def further_topics(positions: Positions, others: Positions) -> list[str]:
    """Return the topics in which a position is beyond the other one, or has no other one."""
    further = [each for each in positions if positions[each].offset > _offset(others, each)]
    return sorted({partition.topic for partition in further})


def _topics_further_here(copy: GroupCopy) -> list[str]:
    return further_topics(_shared(copy.here, copy.wanted), copy.there)


def moved_text(name: str, copy: GroupCopy) -> str | None:
    """Return a line if the group has moved here, and is further than at the source."""
    topics = _topics_further_here(copy)
    if not topics or copy.mark is not MirrorMark.MOVED:
        return None
    return f"group {name!r} has moved here, and keeps its offsets in {names_text(topics)}"


def rewound_text(name: str, topics: list[str]) -> str:
    """Return the problem of a group that the mirror may not lower, with the remedies."""
    return (
        f"group {name!r} is further here than at the source in {names_text(topics)}, and can skip "
        "records: if it has moved here, leave it out with --groups; if it was reset at the source, "
        f"run `distlog group delete {shlex.quote(name)}` here, and the mirror copies it again"
    )


def readers_by_topic(groups: SourceGroups) -> dict[str, list[str]]:
    """Return the names of the groups that have offsets in each topic."""
    readers: dict[str, list[str]] = {}
    for name, group in sorted(groups.groups.items()):
        for topic in {partition.topic for partition in group.positions}:
            readers.setdefault(topic, []).append(name)
    return readers


def readers_text(names: list[str] | None) -> str:
    return f"read by {', '.join(map(repr, names))}" if names else "read by no group"
