"""Copies the committed offsets of the selected groups, as far as their records are here."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from distlog.base.display import names_text
from distlog.base.runtime import Clock
from distlog.client import Client
from distlog.errors import DistlogError, GroupNotEmpty
from distlog.mirror import target
from distlog.mirror.concurrency import for_each
from distlog.mirror.report import MirrorReport
from distlog.mirror.topics import TopicCopier
from distlog.mirror.values import GroupPosition, MirrorOptions, SourceGroup, SourceGroups
from distlog.records.partitions import TopicPartition

if TYPE_CHECKING:
    from distlog.mirror.source import KafkaSource

Positions = Mapping[TopicPartition, GroupPosition]
# The target is asked this often about a group that stands still, whose offsets may have expired.
RECHECK_INTERVAL_S = 60.0
NO_GROUPS = (
    "the source shows no group, and it hides those that the login may not describe: give the login "
    "Describe on the groups, or pass --groups '' if there are none"
)


class GroupCopy(NamedTuple):
    """The outcome of the last copy of a group."""

    # The source's positions in the selected topics.
    there: Positions
    # Those in the copied partitions, and no further than the copy.
    wanted: Positions
    here: Positions
    time_s: float


class GroupCopier:
    """Moves the target's groups forward to the source's positions."""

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
        # The groups that have gone back at the source, for as long as they are further here.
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
                    "repeat records: stop its members on one side"
                )
            except DistlogError as error:
                remedy = "--groups can leave it out"
                found.failures.append(f"group {name!r} is not copied ({remedy}): {error}")
            else:
                if self._has_gone_back(name, group, copies[name]):
                    rewound.add(name)
                    self._report.warn(_rewound_text(name, copies[name]))
                if earlier and earlier.there == copies[name].there and not group.has_members:
                    self._announce(name, copies[name])

        await for_each(sorted(found.groups), copy_group)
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
        here = await target.fetch_positions(self._client, name) if wanted else {}
        changes = {
            partition: position
            for partition, position in wanted.items()
            if position != here.get(partition) and position.offset >= _offset(here, partition)
        }
        try:
            await target.commit_forward(self._client, name, changes)
        except GroupNotEmpty:
            # A group that has moved may have committed the same offset with other metadata.
            if further_topics(wanted, here):
                raise
        return GroupCopy(there, wanted, here | changes, now)

    def _has_gone_back(self, name: str, group: SourceGroup, copy: GroupCopy) -> bool:
        """Tell whether a group is further here because of the source, and not by moving here."""
        if not _topics_further_here(copy):
            return False
        if group.has_members or name in self.rewound:
            return True
        earlier = self.copies[name].there if name in self.copies else {}
        shared = {each: earlier[each] for each in earlier.keys() & copy.there.keys()}
        return bool(further_topics(shared, copy.there))

    def _announce(self, name: str, copy: GroupCopy) -> None:
        """Say once that a group which has stopped at the source has arrived."""
        has_arrived = copy.there and not further_topics(copy.there, copy.here)
        if not has_arrived or self._announced.get(name) == copy.there:
            return
        self._announced[name] = copy.there
        topics = names_text(sorted({partition.topic for partition in copy.there}))
        equal = f"group {name!r}: its positions are equal in {topics}"
        self._report.say(further_text(name, copy) or equal)


def _offset(positions: Positions, partition: TopicPartition) -> int:
    return positions[partition].offset if partition in positions else -1


def further_topics(positions: Positions, others: Positions) -> list[str]:
    """Return the topics in which a position is beyond the other one, or has no other one."""
    further = [each for each in positions if positions[each].offset > _offset(others, each)]
    return sorted({partition.topic for partition in further})


def _topics_further_here(copy: GroupCopy) -> list[str]:
    shared = {each: copy.here[each] for each in copy.wanted if each in copy.here}
    return further_topics(shared, copy.there)


def further_text(name: str, copy: GroupCopy) -> str | None:
    """Return a line if the group is further here than at the source."""
    topics = _topics_further_here(copy)
    if not topics:
        return None
    return (
        f"group {name!r} is further here in {names_text(topics)}: unless it has moved here, "
        f"it was reset at the source: {_reset_text(name, topics)}"
    )


def _rewound_text(name: str, copy: GroupCopy) -> str:
    topics = _topics_further_here(copy)
    return (
        f"group {name!r} has gone back at the source in {names_text(topics)}, and would skip "
        f"records here: unless it has moved here, {_reset_text(name, topics)}"
    )


def _reset_text(name: str, topics: list[str]) -> str:
    """Return the remedy.  The copy never lowers an offset, but it raises one to the source's."""
    command = f"distlog group reset {shlex.quote(name)} --topic {topics[0]} --to earliest"
    others = ", also for the other topics" if len(topics) > 1 else ""
    return f"run `{command}` here{others}, and a running mirror moves it to the source's offsets"


def readers_by_topic(groups: SourceGroups) -> dict[str, list[str]]:
    """Return the names of the groups that have offsets in each topic."""
    readers: dict[str, list[str]] = {}
    for name, group in sorted(groups.groups.items()):
        for topic in {partition.topic for partition in group.positions}:
            readers.setdefault(topic, []).append(name)
    return readers


def readers_text(names: list[str] | None) -> str:
    return f"read by {', '.join(map(repr, names))}" if names else "read by no group"
