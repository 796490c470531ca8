"""The lag of consumer groups in the partitions of a data shard.

Shard 0 has the committed offsets, and a scrape cannot wait for it.  So each scrape of the data
shard's leader starts a fetch, and reports the result of the fetch before.
"""

import contextlib
from collections.abc import Iterable

import msgspec

from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import Tasks
from distlog.cluster.groups.group_progress import (
    ForeignProgress,
    PartitionProgress,
    progress_in,
)
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.cluster.shards.links import Method, Origin
from distlog.errors import DistlogError, GroupNotFound, TopicNotFound
from distlog.node.monitoring.labels import Candidate, labelled
from distlog.state.groups.stored import CommittedOffset

FETCH_TIMEOUT_S = 3.0
# Shard 0 ends a page once it has looked at this many groups and offsets.
PAGE_WORK_MAX = 2000

# By partition id.  None: a member has the partition, but nothing is committed.
Offsets = dict[int, CommittedOffset | None]


class OffsetsPage(msgspec.Struct, array_like=True):
    # Only the groups that use the asking shard.
    by_group: dict[str, Offsets]
    # The group with which the next page begins, or "".
    next_group: str = ""
    # Whether each group has members, and when it was last used.
    activity: dict[str, tuple[bool, int]] = {}


# Takes the name of the first group.
GROUP_OFFSETS = Method("GroupOffsets", str, OffsetsPage)


class ShardLags:
    """Both ends of the fetch.  As on shard 0, many groups take several scrapes."""

    def __init__(self, log: ReplicatedLog) -> None:
        self._log = log
        self._fetches = Tasks()
        # The pass through all groups that is under way.
        self._next_group = ""
        self._adding: list[Candidate] = []
        # The result of the last complete pass.
        self._found: list[Candidate] = []
        log.shards.links.serve(GROUP_OFFSETS, self._answer)

    def scrape(self) -> list[Candidate]:
        """Return the last known lags of the groups that get a label, and fetch the next page."""
        if not self._log.is_leader:
            self._end_pass([])
        elif not self._fetches.is_running:
            self._fetches.start(self._fetch())
        return self._found

    async def _fetch(self) -> None:
        links = self._log.shards.links
        try:
            page = await links.call(CONTROLLER, GROUP_OFFSETS, self._next_group, FETCH_TIMEOUT_S)
            for group, offsets in page.by_group.items():
                has_members, used_ms = page.activity.get(group, (False, 0))
                lag, mirrored = lags_of(self._log, self._progress(offsets))
                self._adding.append(Candidate((lag,), group, has_members, used_ms, mirrored))
        except DistlogError:
            # An old lag must not pass for the present one.
            self._end_pass([])
            return
        self._next_group = page.next_group
        if not page.next_group:
            self._end_pass(labelled(self._adding, self._log.clock.wall_ms()))

    def _end_pass(self, found: list[Candidate]) -> None:
        self._found = found
        self._next_group = ""
        self._adding = []

    def _progress(self, offsets: Offsets) -> list[PartitionProgress]:
        progress = []
        for partition_id, committed in offsets.items():
            with contextlib.suppress(TopicNotFound):
                name = self._log.reads.partition_name(partition_id)
                extent = self._log.reads.extent(name)
                bounds = extent.start_offset, extent.stable_offset, extent.high_watermark
                progress.append(progress_in(name, committed, *bounds))
        return progress

    async def _answer(self, origin: Origin, first_group: str) -> OffsetsPage:
        groups = self._log.groups
        by_group: dict[str, Offsets] = {}
        activity: dict[str, tuple[bool, int]] = {}
        work = 0
        for name in sorted(each for each in groups.names() if each >= first_group):
            if work >= PAGE_WORK_MAX:
                return OffsetsPage(by_group, name, activity)
            try:
                view = groups.describe(name)
            except GroupNotFound:
                continue
            progress = groups.progress(view)
            work += 1 + len(progress)
            for each in progress:
                if isinstance(each, ForeignProgress) and each.shard == origin.shard:
                    by_group.setdefault(name, {})[each.partition_id] = each.committed
            if name in by_group:
                activity[name] = bool(view.members), groups.used_ms(name)
        return OffsetsPage(by_group, "", activity)


def lags_of(log: ReplicatedLog, progress: Iterable[PartitionProgress]) -> tuple[int, int]:
    """Return the lag in all these partitions, and in those of mirror topics."""
    total = 0
    mirrored = 0
    for each in progress:
        if lag := each.lag:
            total += lag
            if log.reads.settings(each.topic).mirror_source:
                mirrored += lag
    return total, mirrored
